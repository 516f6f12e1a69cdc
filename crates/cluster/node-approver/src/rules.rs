//! Which certificates a node may have without an administrator's approval. Pure.
//!
//! One CA signs for the API servers and for the kubelets, so a serving certificate lets its holder pose as whatever it
//! names. A node writes its own Node object; what that lists is therefore necessary, but proves nothing.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use apimachinery::validation::is_dns1123_subdomain;
use ipnet::IpNet;
use joining::identities::{CLUSTER_DNS, FLANNEL, JOINERS, KUBE_PROXY, NETWORK_POLICY, NODES};
use k8s_openapi::api::certificates::v1::CertificateSigningRequestSpec;
use k8s_openapi::api::core::v1::Node;
use terminal::command;
use x509::{AlternativeNames, Request};

const BOOTSTRAP_USER: &str = "system:bootstrap:";
const NODE_USER: &str = "system:node:";
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const CLIENT_KUBELET: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";

#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    Approve(&'static str),
    Deny(String),
    /// Neither provably the node's own nor somebody else's: an administrator may approve it, or the node may change.
    Wait(String),
    /// Left to other approvers.
    None,
}

/// The kinds of request that are decided here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted<'a> {
    /// The client certificate of this node, for the holder of a token.
    Join(&'a str),
    /// The serving certificate of this node, for itself.
    Serving(&'a str),
    /// The client certificate of a component that runs on every node.
    Component,
}

pub fn wanted<'a>(spec: &CertificateSigningRequestSpec, request: &'a Request) -> Option<Wanted<'a>> {
    let (user, subject) = (spec.username.as_deref().unwrap_or_default(), &request.subject);
    let is_in = |wanted: &str| spec.groups.iter().flatten().any(|group| group == wanted);
    let by_node = user.starts_with(NODE_USER) && is_in(NODES);
    // Tokens of other groups may be meant for nodes that an administrator approves.
    let by_token = user.starts_with(BOOTSTRAP_USER) && is_in(JOINERS);
    let node = subject.common_name().strip_prefix(NODE_USER).filter(|_| subject.organizations().eq([NODES]));
    let component = [KUBE_PROXY, FLANNEL, CLUSTER_DNS, NETWORK_POLICY].contains(&subject.common_name())
        && subject.organizations().next().is_none();
    let nameless = request.names.issued().is_none();
    match spec.signer_name.as_str() {
        CLIENT_KUBELET if by_token && nameless => node.map(Wanted::Join),
        KUBELET_SERVING if by_node && user == subject.common_name() => node.map(Wanted::Serving),
        CLIENT if by_node && component && nameless => Some(Wanted::Component),
        _ => None,
    }
}

/// Names and addresses that are no node's.
#[derive(Clone, Debug, Default)]
pub struct Reserved {
    /// What the API servers' certificates name, wildcards included.
    server_names: Vec<String>,
    server_addresses: Vec<IpAddr>,
    /// Of services and pods.
    networks: Vec<IpNet>,
    balancers: Vec<RangeInclusive<IpAddr>>,
    cluster_domain: String,
}

impl Reserved {
    /// `networks` are the address ranges of Services and pods, and `balancers` are the load balancers' pools.
    /// `server_names` are the names and addresses by which clients know this server.
    pub fn new(
        networks: Vec<IpNet>,
        balancers: Vec<RangeInclusive<IpAddr>>,
        cluster_domain: String,
        server_names: &BTreeSet<String>,
    ) -> Reserved {
        let mut reserved = Reserved { networks, balancers, cluster_domain, ..Reserved::default() };
        server_names.iter().for_each(|name| reserved.add_server(name));
        reserved
    }

    /// Adds a name or an address of a server.
    pub fn add_server(&mut self, text: &str) {
        match text.parse::<IpAddr>() {
            Ok(address) => self.server_addresses.push(address.to_canonical()),
            Err(_) => self.server_names.push(text.trim_end_matches('.').to_lowercase()),
        }
    }

    /// Why no node may have this name, which its serving certificate would carry.
    pub fn unfit_for_node(&self, name: &str) -> Option<String> {
        self.unfit(name).map(|why| format!("no node may be called {name}: {why}"))
    }

    fn unfit(&self, name: &str) -> Option<&'static str> {
        let within = |zone: &str| name.ends_with(&format!(".{zone}.{}", self.cluster_domain));
        if !is_dns1123_subdomain(name) {
            Some("it is not a host name")
        } else if matches!(name.split('.').next(), Some("localhost" | "kubernetes")) {
            Some("clients know the API server by that name")
        } else if name.ends_with(".svc") || within("svc") || within("pod") {
            Some("such names are those of services and pods")
        } else {
            None
        }
    }

    fn names_server(&self, name: &str) -> bool {
        self.server_names.iter().any(|server| server == name)
    }

    fn has_wildcard_for(&self, name: &str) -> bool {
        name.split_once('.').is_some_and(|(_, parent)| self.names_server(&format!("*.{parent}")))
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.server_addresses.contains(&address)
            || self.networks.iter().any(|network| network.contains(&address))
            || self.balancers.iter().any(|pool| pool.contains(&address))
            || address.is_loopback()
            || address.is_unspecified()
            || address.is_multicast()
    }
}

/// The status of the condition Ready. The node controller makes it Unknown when the kubelet is silent.
fn readiness(node: &Node) -> Option<&str> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|c| c.type_ == "Ready").map(|c| c.status.as_str())
}

/// Whether a name or an address that `node` lists is still its own. DHCP gives a silent machine's address to others.
pub fn still_owns(node: &Node, text: &str) -> bool {
    let is_address = text.parse::<IpAddr>().is_ok() && node.metadata.name.as_deref() != Some(text);
    !is_address || readiness(node) != Some("Unknown")
}

/// Whether a machine with a token may become the node `name`; `present` is the node that has the name. A lost agent
/// may be replaced: that is how a machine returns with an empty disk. `is_stale` says that the node's kubelet has not
/// been heard lately, so that its condition may be left over from before a power cut.
pub fn joins(name: &str, present: Option<&Node>, is_stale: bool, reserved: &Reserved) -> Decision {
    let state = match present.map(readiness) {
        Some(Some("True" | "False")) if is_stale && !reserved.names_server(name) => {
            return Decision::Wait(format!("it is not known yet whether node {name} still runs"));
        }
        Some(Some("True")) => "it is Ready",
        Some(Some("False")) => "its kubelet is running",
        Some(_) if reserved.names_server(name) => "it is a server",
        _ => return Decision::Approve("Approved automatically: a node is joining with a valid token."),
    };
    Decision::Deny(format!(
        "the cluster has a node {name} already, and {state}. Choose another name (--node-name), or remove that node \
         first: stop its agent, then {}",
        command!("kubectl delete node", name)
    ))
}

/// Whether the node `name` may have a serving certificate for `names`. `owner` finds another node that has a name or
/// an address.
pub fn serves(
    name: &str,
    names: &AlternativeNames,
    node: Option<&Node>,
    owner: impl Fn(&str) -> Option<String>,
    reserved: &Reserved,
) -> Decision {
    let dns: Vec<String> = names.dns.iter().map(|name| name.to_lowercase()).collect();
    for other in &dns {
        if let Some(why) = reserved.unfit(other) {
            return Decision::Deny(format!("{other} is not a name of node {name}: {why}"));
        }
        if reserved.names_server(other) {
            return Decision::Deny(format!("{other} is a name of the API server, not of node {name}"));
        }
    }
    // Some clients compare an address with the names, too.
    let mut addresses =
        names.addresses.iter().copied().chain(dns.iter().filter_map(|name| name.parse().ok()));
    if let Some(address) = addresses.find(|address| reserved.has_address(*address)) {
        return Decision::Deny(format!(
            "{address} is an address of the API server, of a service or of a pod, not of node {name}"
        ));
    }
    for text in dns.iter().cloned().chain(names.addresses.iter().map(IpAddr::to_string)) {
        if let Some(other) = owner(&text) {
            return Decision::Deny(format!("{text} belongs to node {other}, not to node {name}"));
        }
    }
    if let Some(other) = dns.iter().find(|other| *other != name || reserved.has_wildcard_for(other)) {
        return Decision::Wait(format!("{other} may be somebody else's name"));
    }
    // An agent asks before its kubelet starts, so a new or silent node has not listed its addresses yet.
    let reporting = node.filter(|node| readiness(node) != Some("Unknown"));
    let listed = reporting.and_then(|node| node.status.as_ref()?.addresses.as_deref()).unwrap_or_default();
    let is_listed = |address: &IpAddr| listed.iter().any(|one| one.address.parse() == Ok(*address));
    match names.addresses.iter().find(|address| !listed.is_empty() && !is_listed(address)) {
        Some(address) => Decision::Wait(format!("node {name} does not list the address {address}")),
        None => Decision::Approve("Approved automatically: serving certificate for the node's own names."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(ready: &str) -> Node {
        let addresses = ["192.0.2.3", "10.96.0.7", "example.org"].map(|a| json!({"type": "t", "address": a}));
        let status = json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": ready}]});
        apimachinery::object::typed(&json!({"metadata": {}, "status": status})).unwrap()
    }

    fn reserved() -> Reserved {
        let mut reserved = Reserved {
            networks: vec!["10.96.0.0/16".parse().unwrap()],
            cluster_domain: "cluster.local".into(),
            ..Reserved::default()
        };
        ["192.0.2.1", "server-1", "API.example.com", "*.api.example.com"]
            .iter()
            .for_each(|s| reserved.add_server(s));
        reserved
    }

    fn word(decision: &Decision) -> &str {
        match decision {
            Decision::Approve(_) => "approve",
            Decision::Deny(_) => "deny",
            Decision::Wait(_) => "wait",
            Decision::None => "none",
        }
    }

    #[test]
    fn a_token_cannot_claim_a_running_node_or_a_server() {
        for (name, ready, want) in [
            ("a", None, "approve"),
            ("a", Some("Unknown"), "approve"),
            ("a", Some("True"), "deny"),
            ("a", Some("False"), "deny"),
            ("server-1", Some("Unknown"), "deny"),
        ] {
            assert_eq!(
                word(&joins(name, ready.map(node).as_ref(), false, &reserved())),
                want,
                "{name} {ready:?}"
            );
        }
    }

    #[test]
    fn a_stale_condition_neither_refuses_a_machine_nor_admits_it() {
        for (name, ready, want) in [
            ("a", "True", "wait"),
            ("a", "False", "wait"),
            ("a", "Unknown", "approve"),
            ("server-1", "True", "deny"),
        ] {
            assert_eq!(word(&joins(name, Some(&node(ready)), true, &reserved())), want, "{name} {ready}");
        }
    }

    #[test]
    fn a_silent_node_loses_its_addresses_and_keeps_its_names() {
        assert!(still_owns(&node("True"), "192.0.2.3"));
        assert!(still_owns(&node("False"), "192.0.2.3"));
        assert!(!still_owns(&node("Unknown"), "192.0.2.3"));
        assert!(still_owns(&node("Unknown"), "example.org"));
    }

    #[test]
    fn no_node_has_the_name_of_something_else() {
        for name in ["kubernetes-1", "a.cluster.local", "svc"] {
            assert_eq!(reserved().unfit_for_node(name), None);
        }
        for name in
            ["", "*.example.com", "A", "localhost", "kubernetes.default", "a.b.svc", "a.b.svc.cluster.local"]
        {
            assert!(reserved().unfit_for_node(name).is_some(), "{name}");
        }
    }

    #[test]
    fn a_serving_certificate_names_only_its_node() {
        let owner = |text: &str| ["b", "192.0.2.2"].contains(&text).then(|| "b".to_owned());
        for (name, dns, address, ready, want) in [
            ("a", "a", "192.0.2.3", Some("True"), "approve"),
            ("a", "A", "192.0.2.4", None, "approve"),
            ("a", "a", "192.0.2.4", Some("Unknown"), "approve"),
            ("a", "a", "192.0.2.4", Some("True"), "wait"),
            ("a", "example.org", "192.0.2.3", Some("True"), "wait"),
            ("a.api.example.com", "a.api.example.com", "192.0.2.3", None, "wait"),
            ("a", "B", "192.0.2.3", None, "deny"),
            ("a", "*.default.svc", "192.0.2.3", None, "deny"),
            ("a", "kube-dns.kube-system.svc", "192.0.2.3", None, "deny"),
            ("a", "kubernetes.", "192.0.2.3", None, "deny"),
            ("api.example.com", "api.example.com", "192.0.2.3", None, "deny"),
            ("192.0.2.1", "192.0.2.1", "192.0.2.3", None, "deny"),
            ("a", "a", "192.0.2.1", None, "deny"),
            ("a", "a", "192.0.2.2", None, "deny"),
            ("a", "a", "127.0.0.1", None, "deny"),
            ("a", "a", "10.96.0.7", Some("True"), "deny"),
        ] {
            let mut names = AlternativeNames::default();
            names.dns.push(dns.into());
            names.addresses.push(address.parse().unwrap());
            let decision = serves(name, &names, ready.map(node).as_ref(), owner, &reserved());
            assert_eq!(word(&decision), want, "{name} {dns} {address} {ready:?}: {decision:?}");
        }
    }

    #[test]
    fn requests_count_as_those_of_the_user_that_they_would_authenticate() {
        const NODE: &str = "system:node:a";
        for (user, signer, users, group, dns, want) in [
            ("system:bootstrap:t", CLIENT_KUBELET, &[NODE][..], Some(NODES), None, Some(Wanted::Join("a"))),
            ("system:bootstrap:t", CLIENT_KUBELET, &[NODE], Some("system:masters"), None, None),
            ("system:bootstrap:other", CLIENT_KUBELET, &[NODE], Some(NODES), None, None),
            (NODE, CLIENT_KUBELET, &["system:node:b"], Some(NODES), None, None),
            (NODE, KUBELET_SERVING, &[NODE], Some(NODES), Some("a"), Some(Wanted::Serving("a"))),
            (NODE, KUBELET_SERVING, &[NODE, "system:node:b"], Some(NODES), Some("a"), None),
            (NODE, CLIENT, &[KUBE_PROXY], None, None, Some(Wanted::Component)),
            (NODE, CLIENT, &[KUBE_PROXY, "admin"], None, None, None),
            (NODE, CLIENT, &[KUBE_PROXY], Some("dev"), None, None),
            (NODE, CLIENT, &[KUBE_PROXY], None, Some("a"), None),
        ] {
            let mut params = rcgen::CertificateParams::new(Vec::from_iter(dns.map(str::to_owned))).unwrap();
            let common_names = [rcgen::DnType::CommonName, rcgen::DnType::CustomDnType(vec![2, 5, 4, 3])];
            let attributes = common_names.into_iter().zip(users.iter().copied());
            for (kind, text) in attributes.chain(group.map(|group| (rcgen::DnType::OrganizationName, group)))
            {
                params.distinguished_name.push(kind, text);
            }
            let pem = params
                .serialize_request(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap()
                .pem()
                .unwrap();
            let spec = CertificateSigningRequestSpec {
                username: Some(user.into()),
                groups: Some(vec![if user == "system:bootstrap:t" { JOINERS } else { NODES }.into()]),
                signer_name: signer.into(),
                ..Default::default()
            };
            assert_eq!(
                wanted(&spec, &Request::parse(pem.as_bytes()).unwrap()),
                want,
                "{user} {signer} {users:?}"
            );
        }
    }
}
