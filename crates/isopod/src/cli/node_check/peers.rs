//! Whether flannel carries packets from this node to the pods of other nodes and back.
//!
//! Any answer from a node's pod range shows that the backend works. Silence shows a fault only if it includes a pod
//! that no policy can protect: a host's firewall may well drop pings to the host's own addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, anyhow};
use host::run_dir::{self, Record};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use network_policy::verdict::{ClusterKind, GROUP};

use super::Finding;
use super::ping::{self, Echo, Echoes};
use crate::cli::status::is_ready;
use crate::settings::{Part, ServerFlags, flannel_files};

const PEERS_MAX: usize = 128;
const PODS_PER_PEER: usize = 3;

/// Another node's pod range of one IP family.
struct Peer {
    name: String,
    backend: String,
    range: IpNet,
    /// Running pods that no policy can protect.
    open_pods: Vec<IpAddr>,
}

/// Checks from the node that has the run directory `directory`. Finds nothing where flannel is not its network.
pub async fn check(
    flags: &ServerFlags,
    directory: &Path,
    client: &kube::Client,
    nodes: &[Node],
    pods: &[Pod],
) -> Result<Vec<Finding>> {
    let Some(Record { node: Some(own), data_dir, .. }) = Record::read(directory)? else {
        return Ok(Vec::new());
    };
    let Some(pid) = run_dir::server(directory) else { return Ok(Vec::new()) };
    let mut network = flannel_files(&own.name, &data_dir, directory);
    let mut peers = peers_of(&own.name, nodes);
    if peers.is_empty() || !flags.has(Part::Flannel) || !network.subnet_env.exists() {
        return Ok(Vec::new());
    }
    if !nix::unistd::geteuid().is_root() {
        return Ok(vec![Finding::Note("other nodes were not tried, as that needs root".into())]);
    }
    if let Some(endpoint) = &own.container_runtime_endpoint {
        node::place_for_runtime(&mut network, endpoint).await?;
    }
    if flannel::conflist::third_party_plugins(&network).is_some() {
        let note = "other nodes were not tried, as the network has third-party plugins";
        return Ok(vec![Finding::Note(note.into())]);
    }

    let total = peers.len();
    peers.truncate(PEERS_MAX);
    if let Some(protected) = namespaces_with_policies(client).await {
        peers.iter_mut().for_each(|peer| peer.choose_pods(pods, &protected));
    }

    let mut findings = tokio::task::spawn_blocking(move || probe(pid, &peers)).await??;
    let reached = total.min(PEERS_MAX) - findings.len();
    findings.insert(
        0,
        Finding::Note(format!("node {} reaches {reached} of {total} pod ranges of other nodes", own.name)),
    );
    if total > PEERS_MAX {
        findings.push(Finding::Note(format!("only the first {PEERS_MAX} were tried")));
    }
    Ok(findings)
}

/// Pings from the network of the process `pid`: the nodes of `--nodes` have namespaces of their own.
fn probe(pid: i32, peers: &[Peer]) -> Result<Vec<Finding>> {
    let in_namespace = || {
        let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)?;

        let findings = |echoes: &Echoes| Vec::from_iter(peers.iter().filter_map(|peer| peer.judge(echoes)));
        let addresses =
            peers.iter().flat_map(|peer| [peer.host_addresses(), peer.open_pods.clone()].concat());
        Ok(findings(&ping::all(addresses, |echoes| findings(echoes).is_empty())?))
    };
    std::thread::scope(|scope| scope.spawn(in_namespace).join()).map_err(|_| anyhow!("the probe panicked"))?
}

/// The ranges of Ready nodes, in the IP families for which both they and the node `own` announce a flannel lease.
fn peers_of(own: &str, nodes: &[Node]) -> Vec<Peer> {
    let annotation = |node: &Node, name: &str| {
        node.annotations().get(&format!("flannel.alpha.coreos.com/{name}")).cloned()
    };
    let (own, others): (Vec<&Node>, Vec<&Node>) =
        nodes.iter().filter(|node| is_ready(node)).partition(|node| node.name_any() == own);
    let [own] = own[..] else { return Vec::new() };

    let mut peers = Vec::new();
    for node in others {
        let Some(backend) = annotation(node, "backend-type") else { continue };
        let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        for range in ranges.filter_map(|range| range.parse::<IpNet>().ok()) {
            let address = if range.addr().is_ipv4() { "public-ip" } else { "public-ipv6" };
            if annotation(own, address).is_some() && annotation(node, address).is_some() {
                peers.push(Peer {
                    name: node.name_any(),
                    backend: backend.clone(),
                    range,
                    open_pods: Vec::new(),
                });
            }
        }
    }
    peers
}

/// `None` if any pod may be protected: there are cluster-wide policies, or policies cannot be read.
async fn namespaces_with_policies(client: &kube::Client) -> Option<BTreeSet<String>> {
    for kind in ClusterKind::ALL {
        let gvk = GroupVersionKind::gvk(GROUP, kind.version(), kind.name());
        let resource = ApiResource::from_gvk_with_plural(&gvk, kind.plural());
        let cluster_wide = kube::Api::<DynamicObject>::all_with(client.clone(), &resource);
        match cluster_wide.list(&ListParams::default().limit(1)).await {
            Ok(policies) if policies.items.is_empty() => {}
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            _ => return None,
        }
    }

    let policies = kube::Api::<NetworkPolicy>::all(client.clone()).list(&ListParams::default()).await.ok()?;
    Some(policies.items.into_iter().filter_map(|policy| policy.metadata.namespace).collect())
}

impl Peer {
    fn choose_pods(&mut self, pods: &[Pod], protected_namespaces: &BTreeSet<String>) {
        self.open_pods = pods
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_none())
            .filter(|pod| {
                pod.metadata.namespace.as_ref().is_some_and(|name| !protected_namespaces.contains(name))
            })
            .filter_map(|pod| pod.status.as_ref())
            .filter(|status| status.phase.as_deref() == Some("Running"))
            .flat_map(|status| status.pod_ips.iter().flatten())
            .filter_map(|address| address.ip.parse::<IpAddr>().ok())
            .filter(|address| self.range.contains(address))
            .take(PODS_PER_PEER)
            .collect();
    }

    /// The addresses of the node's tunnel and of its bridge. Network policies do not apply to them.
    fn host_addresses(&self) -> Vec<IpAddr> {
        let tunnel = self.range.network();
        let bridge = self.range.hosts().find(|address| *address != tunnel);
        std::iter::once(tunnel).chain(bridge).collect()
    }

    /// `None` if the range is reachable.
    fn judge(&self, echoes: &Echoes) -> Option<Finding> {
        let Peer { name, range, open_pods, .. } = self;
        let any = |addresses: &[IpAddr], echo: Echo| addresses.iter().any(|ip| echoes.get(ip) == Some(&echo));
        let host_addresses = self.host_addresses();
        let host_answers = any(&host_addresses, Echo::Answered);
        if any(open_pods, Echo::Answered) || (host_answers && open_pods.is_empty()) {
            return None;
        }

        let remedy = self.remedy();
        Some(if host_answers {
            Finding::Unknown(format!(
                "node {name} answers pings to {range}, but its pods do not. Check that its firewall forwards to them"
            ))
        } else if any(open_pods, Echo::Silent) {
            Finding::Problem(format!(
                "pods on node {name} ({range}) are unreachable from this node. {remedy}"
            ))
        } else if any(&host_addresses, Echo::Forbidden) {
            Finding::Unknown(format!(
                "this host's firewall forbids pings to the pods of node {name}. Let it accept output to {range}"
            ))
        } else {
            Finding::Unknown(format!(
                "node {name} does not answer pings to {range}, and no pod there is known to admit them. {remedy}"
            ))
        })
    }

    fn remedy(&self) -> String {
        let wireguard = flannel::WireguardSettings::default();
        let port = match (self.backend.as_str(), flannel::Backend::default()) {
            ("vxlan", flannel::Backend::Vxlan { port, .. }) => port,
            ("wireguard", _) if self.range.addr().is_ipv4() => wireguard.port,
            ("wireguard", _) => wireguard.port_v6,
            _ => return "Check that both nodes are in one network, which passes pods' addresses".into(),
        };
        format!("Check that {port}/udp ({}) is open between both nodes, in both directions", self.backend)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn node(number: u8, ready: &str, plugin: &str) -> Node {
        let annotations =
            json!({format!("{plugin}/backend-type"): "vxlan", format!("{plugin}/public-ip"): "192.0.2.1"});
        from_value(json!({"metadata": {"name": format!("n{number}"), "annotations": annotations},
            "spec": {"podCIDRs": [format!("10.244.{number}.0/24"), format!("fd00:{number}::/64")]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}}))
        .unwrap()
    }

    fn nodes() -> [Node; 4] {
        let flannel = "flannel.alpha.coreos.com";
        [
            node(0, "True", flannel),
            node(1, "True", flannel),
            node(2, "Unknown", flannel),
            node(3, "True", "other"),
        ]
    }

    #[test]
    fn only_ready_nodes_with_leases_are_tried() {
        let ranges = |own| Vec::from_iter(peers_of(own, &nodes()).iter().map(|peer| peer.range.to_string()));
        assert_eq!(ranges("n0"), ["10.244.1.0/24"]);
        assert!(ranges("n2").is_empty() && ranges("n3").is_empty());
    }

    #[test]
    fn silence_is_a_problem_only_with_a_pod_that_no_policy_protects() {
        use Echo::{Answered, Forbidden, Silent};
        let judge = |namespace: &str, tunnel: Echo, pod: Echo| {
            let object = json!({"metadata": {"namespace": namespace},
                "status": {"phase": "Running", "podIPs": [{"ip": "10.244.1.5"}]}});
            let mut peer = peers_of("n0", &nodes()).remove(0);
            peer.choose_pods(&[from_value(object).unwrap()], &BTreeSet::from(["protected".to_owned()]));
            peer.judge(&Echoes::from([([10, 244, 1, 0].into(), tunnel), ([10, 244, 1, 5].into(), pod)]))
        };

        assert!(
            matches!(judge("open", Silent, Silent), Some(Finding::Problem(text)) if text.contains("8472/udp"))
        );
        assert_eq!(judge("open", Silent, Answered), None);
        assert_eq!(judge("protected", Answered, Silent), None);
        for (namespace, tunnel, pod) in
            [("protected", Silent, Silent), ("open", Answered, Silent), ("open", Forbidden, Forbidden)]
        {
            assert!(matches!(judge(namespace, tunnel, pod), Some(Finding::Unknown(_))), "{tunnel:?}");
        }
    }
}
