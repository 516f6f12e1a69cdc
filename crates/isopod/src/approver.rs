//! Approves or denies node CSRs: a bootstrap token can add a new node but never impersonate another, and a node gets
//! certificates only for itself.
//!
//! Renewals of a node's own client certificate are approved by upstream's standard CSR approver.

use std::net::IpAddr;

use anyhow::Result;
use apimachinery::object::Encoded;
use client::{Client, Delta, Informer, WorkQueue, run_workers};
use ipnet::IpNet;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::PostParams;
use tokio_util::sync::CancellationToken;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::*;

use crate::cluster_info::{CLUSTER_DNS, FLANNEL, KUBE_PROXY, NETWORK_POLICY, NODES};

const BOOTSTRAP_USER: &str = "system:bootstrap:";
const NODE_USER: &str = "system:node:";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const CLIENT_KUBELET: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";

/// DNS names of the API server.
const SERVER_NAMES: [&str; 2] = ["localhost", "kubernetes"];

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Approve(&'static str),
    Deny(String),
    /// Left to other approvers.
    None,
}

/// Addresses that no node may have a certificate for: those of the API servers and of services.
#[derive(Clone, Debug)]
pub struct Reserved {
    pub servers: Vec<IpAddr>,
    pub services: Vec<IpNet>,
}

/// Runs until `shutdown`.
pub async fn run(client: Client, reserved: Reserved, shutdown: CancellationToken) -> Result<()> {
    let queue = WorkQueue::<String>::new();
    let requests = client.informer::<CertificateSigningRequest>();
    let nodes = client.informer::<Node>();
    let slices = client.informer::<EndpointSlice>();
    let q = queue.clone();
    requests.subscribe(move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(delta.key());
        }
    });
    requests.synced().await;
    nodes.synced().await;
    slices.synced().await;
    run_workers(queue, 1, shutdown, move |key| {
        let request = requests.get_key_typed(&key);
        let mut reserved = reserved.clone();
        let others =
            slices.get_typed("default", "kubernetes").map(|slice| slice.endpoints.unwrap_or_default());
        let others = others.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
        reserved.servers.extend(others.filter_map(|address| address.parse::<IpAddr>().ok()));
        let decision = request.as_ref().map_or(Decision::None, |csr| decide(csr, &nodes, &reserved));
        let client = client.clone();
        async move {
            let Some(csr) = request else { return Ok(None) };
            carry_out(&client, csr, decision).await?;
            Ok::<_, kube::Error>(None)
        }
    })
    .await;
    Ok(())
}

async fn carry_out(
    client: &Client,
    mut csr: CertificateSigningRequest,
    decision: Decision,
) -> kube::Result<()> {
    let (type_, reason, message) = match decision {
        Decision::Approve(message) => ("Approved", "AutoApproved", message.to_owned()),
        Decision::Deny(message) => {
            let user = csr.spec.username.as_deref().unwrap_or_default();
            tracing::warn!(user, "denied a node's certificate: {message}");
            ("Denied", "NotAllowed", message)
        }
        Decision::None => return Ok(()),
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

fn decide(csr: &CertificateSigningRequest, nodes: &Informer<Node>, reserved: &Reserved) -> Decision {
    let conditions = csr.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    if !conditions.is_empty() {
        return Decision::None;
    }
    let Ok(subject) = Requested::parse(&csr.spec.request.0) else { return Decision::None };
    let user = csr.spec.username.as_deref().unwrap_or_default();
    let in_group = |name: &str| csr.spec.groups.iter().flatten().any(|g| g == name);
    match csr.spec.signer_name.as_str() {
        CLIENT_KUBELET if user.starts_with(BOOTSTRAP_USER) => {
            let Some(name) = subject.node() else { return Decision::None };
            joins(name, nodes.get_typed("", name).as_ref())
        }
        KUBELET_SERVING if in_group(NODES) && user == subject.common_name => {
            let Some(name) = subject.node() else { return Decision::None };
            let addresses = subject.addresses.iter().map(IpAddr::to_string);
            let requested = subject.names.iter().cloned().chain(addresses);
            // Not before the first request: the index decodes every change of a node.
            nodes.add_index(CLAIMED, claimed);
            let others: Vec<Node> = requested.flat_map(|text| nodes.by_index_typed(CLAIMED, &text)).collect();
            let others = others.iter().filter(|n| n.metadata.name.as_deref() != Some(name));
            serves(name, &subject, others, reserved)
        }
        CLIENT if in_group(NODES) && user.starts_with(NODE_USER) => {
            let component =
                [KUBE_PROXY, FLANNEL, CLUSTER_DNS, NETWORK_POLICY].contains(&subject.common_name.as_str());
            if component && subject.organizations.is_empty() {
                Decision::Approve("Approved automatically: client certificate of a node component.")
            } else {
                Decision::None
            }
        }
        _ => Decision::None,
    }
}

/// The index of nodes by their names and addresses.
const CLAIMED: &str = "names and addresses";

fn claimed(node: &Encoded) -> Vec<String> {
    let status = node.decode::<Node>().ok().and_then(|node| node.status).unwrap_or_default();
    let addresses = status.addresses.into_iter().flatten().map(|a| a.address);
    // An IPv6 address has several notations.
    let plain = |text: String| text.parse::<IpAddr>().map_or(text, |address| address.to_string());
    addresses.map(plain).chain([node.name().to_owned()]).collect()
}

/// Whether a machine with a token may become the node `name`; `present` is the node that has the name.
fn joins(name: &str, present: Option<&Node>) -> Decision {
    if is_server_name(name) {
        return Decision::Deny(format!(
            "no node may be called {name}: clients know the API server by that name"
        ));
    }
    match present {
        Some(node) if crate::status::is_ready(node) => Decision::Deny(format!(
            "the cluster has a node {name} already, and it is Ready. Choose another name (--node-name), or remove that node \
             first: stop its agent, then kubectl delete node {name}"
        )),
        _ => Decision::Approve("Approved automatically: a node is joining with a valid token."),
    }
}

/// Whether a node may have a serving certificate for the requested names.
fn serves<'a>(
    name: &str,
    subject: &Requested,
    others: impl Iterator<Item = &'a Node>,
    reserved: &Reserved,
) -> Decision {
    if let Some(other) = subject.names.iter().find(|n| is_server_name(n)) {
        return Decision::Deny(format!("{other} is a name of the API server, not of node {name}"));
    }
    let is_reserved = |a: &&IpAddr| {
        reserved.servers.contains(*a)
            || reserved.services.iter().any(|s| s.contains(*a))
            || a.is_unspecified()
    };
    if let Some(address) = subject.addresses.iter().find(is_reserved) {
        return Decision::Deny(format!(
            "{address} is an address of the API server or of a service, not of node {name}"
        ));
    }
    for other in others {
        let other_name = other.metadata.name.as_deref().unwrap_or_default();
        let addresses = other.status.iter().flat_map(|s| s.addresses.iter().flatten());
        let mut claimed = addresses.map(|a| a.address.as_str()).chain([other_name]);
        let requested = |text: &str| {
            subject.names.iter().any(|n| n == text)
                || text.parse().is_ok_and(|address: IpAddr| subject.addresses.contains(&address))
        };
        if let Some(claimed) = claimed.find(|text| requested(text)) {
            return Decision::Deny(format!("{claimed} belongs to node {other_name}, not to node {name}"));
        }
    }
    Decision::Approve("Approved automatically: serving certificate for the node's own names.")
}

fn is_server_name(name: &str) -> bool {
    SERVER_NAMES.iter().any(|s| name == *s || name.strip_prefix(s).is_some_and(|rest| rest.starts_with('.')))
}

/// The subject and SANs of a CSR.
#[derive(Debug, Default)]
struct Requested {
    common_name: String,
    organizations: Vec<String>,
    names: Vec<String>,
    addresses: Vec<IpAddr>,
}

impl Requested {
    fn parse(pem: &[u8]) -> Result<Requested> {
        let (_, block) = parse_x509_pem(pem)?;
        let (_, request) = X509CertificationRequest::from_der(&block.contents)?;
        let subject = &request.certification_request_info.subject;
        let mut requested = Requested {
            common_name: subject
                .iter_common_name()
                .next()
                .map(|n| n.as_str())
                .transpose()?
                .unwrap_or_default()
                .into(),
            ..Requested::default()
        };
        for organization in subject.iter_organization() {
            requested.organizations.push(organization.as_str()?.to_owned());
        }
        for extension in request.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(names) = extension else { continue };
            for name in &names.general_names {
                match name {
                    GeneralName::DNSName(name) => requested.names.push((*name).to_lowercase()),
                    GeneralName::IPAddress(bytes) => {
                        let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                        let v6 = <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
                        requested.addresses.push(v4.or(v6)?);
                    }
                    _ => anyhow::bail!("this type of subject alternative name is not allowed for nodes"),
                }
            }
        }
        Ok(requested)
    }

    /// The node name in the subject, if it is a node's user.
    fn node(&self) -> Option<&str> {
        let own = self.organizations.iter().map(String::as_str).eq([NODES]);
        self.common_name.strip_prefix(NODE_USER).filter(|name| own && !name.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(name: &str, ready: &str, address: &str) -> Node {
        serde_json::from_value(json!({"metadata": {"name": name}, "status": {
            "addresses": [{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}],
            "conditions": [{"type": "Ready", "status": ready}]}}))
        .unwrap()
    }

    #[test]
    fn a_bootstrap_token_cannot_claim_a_ready_node_or_reserved_name() {
        let (ready, lost) = (node("a", "True", "192.0.2.1"), node("a", "Unknown", "192.0.2.1"));
        for (name, present, allowed) in [
            ("a", None, true),
            ("a", Some(&lost), true),
            ("a", Some(&ready), false),
            ("kubernetes", None, false),
            ("kubernetes.default", None, false),
            ("kubernetes-1", None, true),
            ("localhost", None, false),
        ] {
            assert_eq!(matches!(joins(name, present), Decision::Approve(_)), allowed, "{name} {present:?}");
        }
    }

    #[test]
    fn nodes_are_found_by_names_and_addresses() {
        let object = serde_json::to_value(node("b", "True", "2001:DB8:0::2")).unwrap();
        let encoded = Encoded::with_value(object.to_string().into(), 1, &object, vec![]);
        assert_eq!(claimed(&encoded), ["2001:db8::2", "b", "b"]);
    }

    #[test]
    fn serving_csrs_are_approved_only_for_the_nodes_own_names() {
        let others = [node("b", "True", "192.0.2.2")];
        let reserved = Reserved {
            servers: vec!["192.0.2.1".parse().unwrap()],
            services: vec!["10.96.0.0/16".parse().unwrap()],
        };
        for (names, address, why) in [
            (&["a"][..], "192.0.2.3", ""),
            (&["a", "b"], "192.0.2.3", "b belongs to node b"),
            (&["a"], "192.0.2.2", "192.0.2.2 belongs to node b"),
            (&["a"], "192.0.2.1", "192.0.2.1 is an address of the API server"),
            (&["a"], "10.96.0.1", "10.96.0.1 is an address of the API server"),
            (&["a", "kubernetes"], "192.0.2.3", "kubernetes is a name of the API server"),
        ] {
            let subject = Requested {
                names: names.iter().map(|n| (*n).to_owned()).collect(),
                addresses: vec![address.parse().unwrap()],
                ..Requested::default()
            };
            match serves("a", &subject, others.iter(), &reserved) {
                Decision::Approve(_) => assert_eq!(why, ""),
                Decision::Deny(got) => assert!(!why.is_empty() && got.starts_with(why), "{got}"),
                Decision::None => panic!("undecided"),
            }
        }
    }

    #[test]
    fn parses_node_name_and_sans_from_a_csr() {
        let (names, addresses) = (["a".to_owned()], ["192.0.2.3".parse().unwrap()]);
        let subject = crate::pki::Subject {
            common_name: "system:node:a",
            organizations: &[NODES],
            dns_names: &names,
            addresses: &addresses,
            server: true,
            ..crate::pki::Subject::default()
        };
        let (request, _) = crate::pki::request(&subject).unwrap();
        let requested = Requested::parse(request.as_bytes()).unwrap();
        assert_eq!(requested.node(), Some("a"));
        assert_eq!((&requested.names[..], &requested.addresses[..]), (&names[..], &addresses[..]));
    }
}
