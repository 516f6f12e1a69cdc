//! Approves or denies the nodes' certificate signing requests (CSRs). A bootstrap token can add a new node, but can
//! never impersonate a running node or a server, and a node gets certificates only for itself.
//!
//! [`run`] gathers the facts about each request, and `rules` decides. [`node_holders`] records the key of each join, so
//! that the API server refuses the node's earlier certificates. [`returning_nodes`] renews an expired certificate.
//!
//! Renewals of a node's own client certificate are approved by upstream's standard CSR approver.

#![forbid(unsafe_code)]

pub mod node_holders;
pub mod returning_nodes;
mod rules;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use apimachinery::object::Encoded;
use client::{Client, Delta, WorkQueue, run_workers};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::PostParams;
use kube_apiserver::authentication::node_holder::Holder;
use membership::claims::{Claims, Subject};
use membership::members;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;
use x509::Request;

pub use rules::Reserved;
use rules::{Decision, Wanted};

/// The interval at which the approver looks again at a CSR that waits for its node or for an administrator.
const WAIT: Duration = Duration::from_secs(5);
/// The age at which a node's Lease counts as stale. A running kubelet renews its Lease several times in this interval.
const HEARD_WITHIN: Duration = Duration::from_secs(40);

/// Approves or denies the nodes' CSRs until `shutdown`. `reserved` has the names and addresses that no node may get,
/// and `claims` gives the other servers' names, which are reserved too.
pub async fn run(
    client: Client,
    reserved: Reserved,
    claims: Claims,
    shutdown: CancellationToken,
) -> Result<()> {
    let started = Timestamp::now();
    let queue = WorkQueue::<String>::new();
    let requests = client.informer::<CertificateSigningRequest>();
    let q = queue.clone();
    requests.subscribe(move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });

    requests.synced().await;
    client.informer::<Node>().synced().await;
    client.informer::<Service>().synced().await;
    client.informer::<EndpointSlice>().synced().await;

    run_workers(queue, 1, shutdown, move |key| {
        let (csr, client, reserved) = (requests.get_key_typed(&key), client.clone(), reserved.clone());
        let claims = claims.clone();
        async move {
            let Some(csr) = csr else { return Ok(None) };
            node_holders::keep_renewal(&client, &csr).await?;

            let decision = decide(&client, &csr, reserved, &claims, started).await?;
            if let Decision::Wait(why) = &decision {
                tracing::debug!(csr = key, "not approved automatically: {why}");
                return Ok(Some(WAIT));
            }
            carry_out(&client, csr, decision).await?;
            Ok::<_, kube::Error>(None)
        }
    })
    .instrument(tracing::error_span!("controller", name = %"kubelet-csr-approver"))
    .await;
    Ok(())
}

/// Writes an approval or a denial into the CSR. Any other decision changes nothing.
async fn carry_out(
    client: &Client,
    mut csr: CertificateSigningRequest,
    decision: Decision,
) -> kube::Result<()> {
    let (type_, reason, message) = match decision {
        Decision::Approve(message) => {
            record_join(client, &csr).await;
            ("Approved", "AutoApproved", message.to_owned())
        }
        Decision::Deny(message) => {
            let user = csr.spec.username.as_deref().unwrap_or_default();
            tracing::warn!(
                request = csr.metadata.name.as_deref(),
                user,
                "denied a node's certificate signing request: {message}"
            );
            ("Denied", "NotAllowed", message)
        }
        Decision::None | Decision::Wait(_) => return Ok(()),
    };

    let name = csr.metadata.name.clone().unwrap_or_default();
    let conditions = csr.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.push(CertificateSigningRequestCondition {
        type_: type_.into(),
        status: "True".into(),
        reason: Some(reason.into()),
        message: Some(message),
        ..CertificateSigningRequestCondition::default()
    });

    let requests = client.all::<CertificateSigningRequest>();
    let answer: kube::Result<CertificateSigningRequest> =
        requests.replace_subresource("approval", &name, &PostParams::default(), &csr).await;
    match answer {
        // Deleted, or already handled by another server.
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
        answer => answer.map(drop),
    }
}

/// If `csr` is a node's request to join, records its key as the holder of the node's name, so that the API server
/// refuses that node's earlier certificates.
///
/// Must be called before the approval, so that two machines never hold a name at once. The record has the time of the
/// request, so that the late approval of an abandoned request does not refuse the certificate of a later request.
async fn record_join(client: &Client, csr: &CertificateSigningRequest) {
    if let Ok(request) = Request::parse(&csr.spec.request.0)
        && let Some(Wanted::Join(node)) = rules::wanted(&csr.spec, &request)
        && let Some(requested) = &csr.metadata.creation_timestamp
    {
        node_holders::record(client, node, &Holder::since(requested.0).with_key(&request.public_key)).await;
    }
}

/// Gathers the facts about `csr`, and decides on it by `rules`. `started` is when this approver started.
async fn decide(
    client: &Client,
    csr: &CertificateSigningRequest,
    mut reserved: Reserved,
    claims: &Claims,
    started: Timestamp,
) -> kube::Result<Decision> {
    let conditions = csr.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    let (true, Ok(request)) = (conditions.is_empty(), Request::parse(&csr.spec.request.0)) else {
        return Ok(Decision::None);
    };
    let Some(wanted) = rules::wanted(&csr.spec, &request) else { return Ok(Decision::None) };
    if let Some(why) = request.ambiguity() {
        return Ok(Decision::Deny(why.to_owned()));
    }
    let (Wanted::Join(name) | Wanted::Serving(name)) = wanted else {
        return Ok(Decision::Approve("Approved automatically: client certificate of a node component."));
    };
    if let Some(why) = reserved.unfit_for_node(name) {
        return Ok(Decision::Deny(why));
    }

    add_servers(client, claims, &mut reserved).await?;
    // The node is read from the API, because a node that has just joined may be missing in the cache.
    let node = client.all::<Node>().get_opt(name).await?;
    if matches!(wanted, Wanted::Join(_)) {
        let is_stale = is_stale(client, name, started).await?;
        return Ok(rules::joins(name, node.as_ref(), is_stale, &reserved));
    }

    // Pods reach services by `SERVICE.NAMESPACE`.
    let service =
        name.split_once('.').and_then(|(name, namespace)| client.informer::<Service>().get(namespace, name));
    if service.is_some() {
        return Ok(Decision::Deny(format!("{name} is the name of a service, not of a node")));
    }

    let nodes = client.informer::<Node>();
    // The index is added only at the first request, because it decodes every change of a node.
    nodes.add_index(CLAIMED, claimed);
    let owner = |text: &str| {
        nodes
            .by_index(CLAIMED, text)
            .iter()
            .filter(|other| other.name() != name)
            .find(|other| other.decode::<Node>().ok().is_none_or(|other| rules::still_owns(&other, text)))
            .map(|other| other.name().to_owned())
    };
    Ok(rules::serves(name, &request.names, node.as_ref(), owner, &reserved))
}

/// Whether a node's Lease was last renewed more than [`HEARD_WITHIN`] ago, or before this approver `started`. False if
/// the node has no Lease.
async fn is_stale(client: &Client, node: &str, started: Timestamp) -> kube::Result<bool> {
    let lease = client.namespaced::<Lease>("kube-node-lease").get_opt(node).await?;
    let renewed = lease.and_then(|lease| lease.spec?.renew_time);
    Ok(renewed.is_some_and(|time| time.0 < started.max(Timestamp::now() - HEARD_WITHIN)))
}

/// Adds the other servers' names and addresses to `reserved`, so that no node gets a certificate for them. They come
/// from the servers' own records in the store. A server may have no record yet, so the endpoints of the Service
/// `kubernetes` and the store's members are added too.
async fn add_servers(client: &Client, claims: &Claims, reserved: &mut Reserved) -> kube::Result<()> {
    let claimed =
        claims.of_others(Subject::Names).await.map_err(|error| kube::Error::Service(error.into()))?;
    claimed.values().flatten().flatten().chain(claimed.keys()).for_each(|name| reserved.add_server(name));

    let slice = client.informer::<EndpointSlice>().get_typed("default", "kubernetes");
    let endpoints = slice.and_then(|slice| slice.endpoints).unwrap_or_default();
    endpoints
        .iter()
        .flat_map(|endpoint| &endpoint.addresses)
        .for_each(|address| reserved.add_server(address));

    let request = http::Request::get(members::PATH).body(Vec::new()).map_err(kube::Error::HttpError)?;
    let servers: Vec<members::Server> = match client.kube().request(request).await {
        // A single server.
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        servers => servers?,
    };
    for server in &servers {
        add_member(server, reserved);
    }
    Ok(())
}

fn add_member(server: &members::Server, reserved: &mut Reserved) {
    reserved.add_server(&server.name);
    let url = server.url.parse::<http::Uri>().unwrap_or_default();
    reserved.add_server(url.host().unwrap_or_default().trim_matches(['[', ']']));
    server.about.names.iter().for_each(|name| reserved.add_server(name));
}

/// The name of the informer index of nodes by their names and addresses. It finds another node that already has a name
/// or address for which a serving certificate is requested.
const CLAIMED: &str = "names and addresses";

/// A node's keys in the index [`CLAIMED`]: its addresses in canonical form, and its name.
fn claimed(node: &Encoded) -> Vec<String> {
    let status = node.decode::<Node>().ok().and_then(|node| node.status).unwrap_or_default();
    let addresses = status.addresses.into_iter().flatten().map(|a| a.address);
    // An IPv6 address has several notations.
    let plain =
        |text: String| text.parse::<IpAddr>().map_or(text.to_lowercase(), |a| a.to_canonical().to_string());
    addresses.map(plain).chain([node.name().to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_by_names_and_addresses() {
        let addresses =
            ["2001:DB8:0::2", "B.example.com"].map(|a| serde_json::json!({"type": "t", "address": a}));
        let object = serde_json::json!({"metadata": {"name": "b"}, "status": {"addresses": addresses}});
        let encoded = Encoded::with_value(object.to_string().into(), 1, &object, vec![]);
        assert_eq!(claimed(&encoded), ["2001:db8::2", "b.example.com", "b"]);
    }

    #[test]
    fn no_node_gets_a_name_that_only_another_server_has() {
        let names = ["api.example.com", "192.0.2.7"].map(String::from).to_vec();
        let about = membership::about::About { names, ..Default::default() };
        let mut reserved = Reserved::default();
        add_member(&members::Server { about, ..members::Server::default() }, &mut reserved);
        for (name, address, is_denied) in
            [("a", "192.0.2.3", false), ("api.example.com", "192.0.2.3", true), ("a", "192.0.2.7", true)]
        {
            let mut names = x509::AlternativeNames::default();
            names.dns.push(name.into());
            names.addresses.push(address.parse().unwrap());
            let decision = rules::serves(name, &names, None, |_| None, &reserved);
            assert_eq!(matches!(decision, Decision::Deny(_)), is_denied, "{name} {address}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_names_of_a_stopped_server_are_reserved_until_it_is_removed() {
        let servers = two_servers::TwoServers::start().await;
        let [a, b] = &servers.claims;
        let names = std::collections::BTreeSet::from(["b", "192.0.2.2", "api.example.com"].map(String::from));
        b.set(Subject::Names, &names).await.unwrap();
        let is_denied = async || {
            let (mut reserved, mut names) = (Reserved::default(), x509::AlternativeNames::default());
            add_servers(&servers.admin, a, &mut reserved).await.unwrap();
            names.dns.push("api.example.com".into());
            matches!(rules::serves("api.example.com", &names, None, |_| None, &reserved), Decision::Deny(_))
        };
        assert!(is_denied().await);
        a.keyring.leave_out("b").await.unwrap();
        assert!(!is_denied().await);
    }
}
