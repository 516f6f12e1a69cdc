//! Leases as stored on Node objects: the pod CIDR in the spec, the backend data in annotations. Names and values
//! match upstream flannel, so that nodes running either form one network.

use std::collections::BTreeMap;
use std::net::IpAddr;

use apimachinery::object::Encoded;
use ip_family::IpFamily;
use ipnet::IpNet;
use netlink::route::{Key, Mac};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::Backend;

const PREFIX: &str = "flannel.alpha.coreos.com";
/// The label whose value the nodes behind one router share.
pub const SITE_LABEL: &str = "isopod.io/site";
pub const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The Node fields that flannel uses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Metadata {
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(rename = "podCIDR")]
    pod_cidr: String,
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    addresses: Vec<Address>,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

#[derive(Serialize, Deserialize)]
struct VxlanData {
    #[serde(rename = "VNI")]
    vni: u32,
    #[serde(rename = "VtepMAC")]
    vtep_mac: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct WireguardData {
    public_key: String,
    #[serde(default)]
    port: u16,
}

/// The annotation with a node's backend data for one family, without its prefix.
fn backend_data_key(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "backend-data",
        IpFamily::V6 => "backend-v6-data",
    }
}

/// The annotation with a node's public address of one family, without its prefix.
fn public_ip_key(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "public-ip",
        IpFamily::V6 => "public-ipv6",
    }
}

/// How to reach the pods of another node, those of one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub subnet: IpNet,
    /// Unspecified for a node behind NAT, whose address WireGuard learns from its packets.
    pub public_ip: IpAddr,
    /// The node's end of the tunnel, where the backend has one.
    pub end: Option<End>,
}

impl Peer {
    pub fn has_key(&self, wanted: Key) -> bool {
        matches!(self.end, Some(End::Wireguard { key, .. }) if key == wanted)
    }
}

/// A tunnel endpoint as announced to other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Vxlan(Mac),
    Wireguard { key: Key, port: u16 },
}

impl Node {
    pub fn decode(object: &Encoded) -> Option<Node> {
        serde_json::from_slice(&object.body).ok()
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        self.metadata.annotations.get(&format!("{PREFIX}/{name}")).map(String::as_str)
    }

    pub fn site(&self) -> Option<&str> {
        self.metadata.labels.get(SITE_LABEL).map(String::as_str)
    }

    pub fn is_server(&self) -> bool {
        self.metadata.labels.contains_key(SERVER_LABEL)
    }

    /// Whether the node has stopped sending heartbeats.
    pub fn is_lost(&self) -> bool {
        self.status.conditions.iter().any(|c| c.kind == "Ready" && c.status == "Unknown")
    }

    /// The pod CIDR of a family.
    pub fn subnet(&self, family: IpFamily) -> Option<IpNet> {
        let all = self.spec.pod_cidrs.iter().chain([&self.spec.pod_cidr]);
        all.filter_map(|c| c.parse::<IpNet>().ok())
            .find(|c| IpFamily::of(c.addr()) == family)
            .map(|c| c.trunc())
    }

    pub fn internal_ip(&self, family: IpFamily) -> Option<IpAddr> {
        self.address("InternalIP", family)
    }

    pub fn external_ip(&self, family: IpFamily) -> Option<IpAddr> {
        self.address("ExternalIP", family)
    }

    fn address(&self, kind: &str, family: IpFamily) -> Option<IpAddr> {
        let of_kind = self.status.addresses.iter().filter(|a| a.kind == kind);
        of_kind.filter_map(|a| a.address.parse().ok()).find(|ip| IpFamily::of(*ip) == family)
    }

    /// All addresses from which the node may send to other nodes: those in its status, and those that it announces.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.status.addresses.iter().filter(|a| matches!(&*a.kind, "InternalIP" | "ExternalIP"));
        let announced =
            IpFamily::ALL.into_iter().filter_map(move |family| self.annotation(public_ip_key(family)));
        listed.map(|a| a.address.as_str()).chain(announced).filter_map(|address| address.parse().ok())
    }

    /// The public IP set by an administrator, which overrides the interface's address.
    pub fn public_ip_overwrite(&self, family: IpFamily) -> Option<IpAddr> {
        let ip = self.annotation(&format!("{}-overwrite", public_ip_key(family)))?.parse().ok()?;
        (IpFamily::of(ip) == family).then_some(ip)
    }

    /// The address of this node's tunnel end, as the other nodes know it.
    pub fn tunnel_mac(&self, family: IpFamily) -> Option<Mac> {
        let data: VxlanData = serde_json::from_str(self.annotation(backend_data_key(family))?).ok()?;
        data.vtep_mac.parse().ok()
    }

    /// How to reach this node's pods of a family over `backend`; `None` while it has no lease of that kind.
    pub fn peer(&self, backend: Backend, family: IpFamily) -> Option<Peer> {
        if self.annotation("kube-subnet-manager") != Some("true")
            || self.annotation("backend-type") != Some(backend.name())
        {
            return None;
        }
        let end = match backend {
            Backend::HostGw => None,
            Backend::Vxlan { vni, .. } => {
                let data: VxlanData =
                    serde_json::from_str(self.annotation(backend_data_key(family))?).ok()?;
                if data.vni != vni {
                    return None;
                }
                Some(End::Vxlan(data.vtep_mac.parse().ok()?))
            }
            Backend::Wireguard(settings) => {
                let data: WireguardData =
                    serde_json::from_str(self.annotation(backend_data_key(family))?).ok()?;
                // Older flannel releases do not announce their port.
                let port = if data.port == 0 { settings.port(family) } else { data.port };
                Some(End::Wireguard { key: Key::from_base64(&data.public_key)?, port })
            }
        };
        let public_ip =
            self.annotation(public_ip_key(family))?.parse().ok().filter(|ip| IpFamily::of(*ip) == family)?;
        Some(Peer { subnet: self.subnet(family)?, public_ip, end })
    }

    /// The node status patch that announces `own` (one per IP family) and marks the network as available; `None` if
    /// the node is up to date.
    pub fn patch(&self, backend: Backend, own: &[Peer], answers_probes: bool, now: &str) -> Option<Value> {
        let mut wanted =
            vec![("backend-type", backend.name().to_owned()), ("kube-subnet-manager", "true".to_owned())];
        for own in own {
            let data = match (backend, own.end) {
                (Backend::Vxlan { vni, .. }, Some(End::Vxlan(mac))) => {
                    serde_json::to_string(&VxlanData { vni, vtep_mac: mac.to_string() }).unwrap_or_default()
                }
                (_, Some(End::Wireguard { key, port })) => {
                    serde_json::to_string(&WireguardData { public_key: key.to_base64(), port })
                        .unwrap_or_default()
                }
                _ => "null".to_owned(),
            };
            let data = if answers_probes { announcing_probes(&data) } else { data };
            let family = IpFamily::of(own.public_ip);
            wanted.push((backend_data_key(family), data));
            wanted.push((public_ip_key(family), own.public_ip.to_string()));
        }
        let mut patch = json!({});
        for (name, value) in wanted {
            if self.annotation(name) != Some(&value) {
                patch["metadata"]["annotations"][format!("{PREFIX}/{name}")] = json!(value);
            }
        }
        let up = self.status.conditions.iter().any(|c| c.kind == "NetworkUnavailable" && c.status == "False");
        if !up {
            patch["status"]["conditions"] = json!([{
                "type": "NetworkUnavailable",
                "status": "False",
                "reason": "FlannelIsUp",
                "message": "Flannel is running on this node",
                "lastTransitionTime": now,
                "lastHeartbeatTime": now,
            }]);
        }
        (patch != json!({})).then_some(patch)
    }
}

/// Adds a key to the backend's `data`, which other flannels ignore.
fn announcing_probes(data: &str) -> String {
    let mut data: Value = serde_json::from_str(data).unwrap_or_default();
    data[liveness::gateway::ANNOUNCEMENT] = json!(true);
    data.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(value: Value) -> Node {
        apimachinery::object::typed(&value).unwrap()
    }

    const VXLAN: Backend = Backend::Vxlan { vni: 1, port: 8472 };

    #[test]
    fn a_node_announces_how_to_reach_its_pods() {
        let mut value = json!({"metadata": {"name": "n2", "annotations": {
            "flannel.alpha.coreos.com/backend-data": "{\"VNI\":1,\"VtepMAC\":\"0e:11:22:33:44:55\"}",
            "flannel.alpha.coreos.com/backend-type": "vxlan",
            "flannel.alpha.coreos.com/kube-subnet-manager": "true",
            "flannel.alpha.coreos.com/public-ip": "192.0.2.2"}},
            "spec": {"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]}});
        let peer = node(value.clone()).peer(VXLAN, IpFamily::V4).unwrap();
        assert_eq!(peer.public_ip.to_string(), "192.0.2.2");
        assert_eq!(peer.end, Some(End::Vxlan("0e:11:22:33:44:55".parse().unwrap())));
        assert_eq!(node(value.clone()).peer(Backend::HostGw, IpFamily::V4), None);
        assert_eq!(node(value.clone()).peer(Backend::Vxlan { vni: 2, port: 8472 }, IpFamily::V4), None);
        value["metadata"]["annotations"]["flannel.alpha.coreos.com/backend-data"] = json!("nonsense");
        assert_eq!(node(value.clone()).peer(VXLAN, IpFamily::V4), None);
        value["spec"] = json!({});
        assert_eq!(node(value).peer(VXLAN, IpFamily::V4), None);
    }

    #[test]
    fn lease_annotations_round_trip_and_are_patched_once() {
        let peer = |subnet: &str, public_ip: &str| Peer {
            subnet: subnet.parse().unwrap(),
            public_ip: public_ip.parse().unwrap(),
            end: Some(End::Vxlan("0e:11:22:33:44:55".parse().unwrap())),
        };
        let (four, six) = (peer("10.244.1.0/24", "192.0.2.1"), peer("fd00:0:0:1::/64", "2001:db8::1"));
        for own in [vec![four.clone()], vec![six.clone()], vec![four, six]] {
            let cidrs: Vec<String> = own.iter().map(|o| o.subnet.to_string()).collect();
            let bare = json!({"metadata": {"name": "n1"}, "spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs},
                "status": {"conditions": [{"type": "NetworkUnavailable", "status": "True"}]}});
            let patch = node(bare.clone()).patch(VXLAN, &own, false, "2026-01-01T00:00:00Z").unwrap();
            assert_eq!(patch["status"]["conditions"][0]["reason"], "FlannelIsUp");
            for peer in &own {
                let data = match IpFamily::of(peer.public_ip) {
                    IpFamily::V4 => "flannel.alpha.coreos.com/backend-data",
                    IpFamily::V6 => "flannel.alpha.coreos.com/backend-v6-data",
                };
                let text = r#"{"VNI":1,"VtepMAC":"0e:11:22:33:44:55"}"#;
                assert_eq!(patch["metadata"]["annotations"][data], text);
            }
            let mut after = bare;
            after["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
            after["status"] = patch["status"].clone();
            let read = node(after);
            let peers: Vec<Peer> = IpFamily::ALL.iter().filter_map(|f| read.peer(VXLAN, *f)).collect();
            assert_eq!(peers, own);
            assert_eq!(read.patch(VXLAN, &own, false, ""), None);
        }
    }
    #[test]
    fn wireguards_keys_and_ports_are_announced_as_flannel_does() {
        let text = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
        let backend = Backend::Wireguard(Default::default());
        let own = Peer {
            subnet: "10.244.1.0/24".parse().unwrap(),
            public_ip: "192.0.2.1".parse().unwrap(),
            end: Some(End::Wireguard { key: Key::from_base64(text).unwrap(), port: 4000 }),
        };
        let mut value = json!({"metadata": {"name": "n1"}, "spec": {"podCIDR": "10.244.1.0/24"}});
        let patch = node(value.clone()).patch(backend, std::slice::from_ref(&own), false, "").unwrap();
        let annotations = &patch["metadata"]["annotations"];
        assert_eq!(annotations["flannel.alpha.coreos.com/backend-type"], "wireguard");
        let data = format!(r#"{{"PublicKey":"{text}","Port":4000}}"#);
        assert_eq!(annotations["flannel.alpha.coreos.com/backend-data"], data);
        value["metadata"]["annotations"] = annotations.clone();
        assert_eq!(node(value.clone()).peer(backend, IpFamily::V4), Some(own));
        assert_eq!(node(value.clone()).peer(VXLAN, IpFamily::V4), None);
        value["metadata"]["annotations"]["flannel.alpha.coreos.com/backend-data"] =
            json!(format!(r#"{{"PublicKey":"{text}"}}"#));
        let end = node(value).peer(backend, IpFamily::V4).unwrap().end;
        std::assert_matches!(end, Some(End::Wireguard { port: 51820, .. }));
    }
}
