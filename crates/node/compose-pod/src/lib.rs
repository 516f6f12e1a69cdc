//! What the objects of `isopod compose` ask of the kubelet and of cluster DNS, beyond Kubernetes' API. Pure.
//!
//! Stored objects hold these names and formats, so they must never change.
//!
//! They ask for devices, another pod's network, or another project's volume. The kubelet's `pod/compose` and
//! cluster DNS's `networks` act on them.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// On the namespace and all objects: the namespace's name.
pub const PROJECT_LABEL: &str = "compose.isopod.io/project";
/// As a label, the name of the service's workload; as a pod's annotation, the service's name in the file.
pub const SERVICE_LABEL: &str = "compose.isopod.io/service";
/// On a Service: its [`Networks`] as JSON.
pub const NETWORKS: &str = "compose.isopod.io/networks";
/// On a pod: the [`Extras`] of its first container, as JSON.
pub const EXTRAS: &str = "compose.isopod.io/extras";

/// A `hostPath` that the kubelet provides itself. Only a pod with this volume may ask for more of its machine, so every
/// admission policy on host paths covers those requests too. Other kubelets miss the path, and do not start the pod.
pub const HOST_ACCESS: &str = "/run/isopod-compose/host-access";
/// Followed by `NAMESPACE/CLAIM`, a `hostPath` that stands for that claim's `local-path` volume.
const CLAIMS: &str = "/run/isopod-compose/claims/";
/// The driver of a `flexVolume` that mounts its option `device`, with the key `options` of its Secret.
pub const MOUNT_DRIVER: &str = "isopod.io/mount";

/// The names of a service on each of its networks, in lower case.
pub type Networks = BTreeMap<String, BTreeSet<String>>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Extras {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<Device>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cdi_devices: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub device_rules: Vec<DeviceRule>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids_limit: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_of: Option<NetworkOwner>,
    /// The service's fixed addresses, by the label of the pods that see it there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
}

impl Extras {
    /// Whether the pod must have [`HOST_ACCESS`].
    pub fn need_host_access(&self) -> bool {
        *self != Extras { pids_limit: self.pids_limit, ..Extras::default() }
    }
}

/// A device of the host, or a directory of devices.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Device {
    pub source: String,
    pub target: String,
    pub permissions: String,
}

/// Devices that a container may use, with the field names of an OCI spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DeviceRule {
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub major: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minor: Option<u32>,
    pub access: String,
}

/// The service on the same node in whose network namespace a container runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NetworkOwner {
    /// `None` for the pod's own.
    pub project: Option<String>,
    pub service: String,
    /// With this, the container reaches the outside only through the owner's tunnel.
    pub vpn: Option<Vpn>,
}

/// What the clients of a VPN reach without its tunnel, besides the pods of their node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Vpn {
    /// The ranges of cluster IPs. They get routes past the tunnel.
    pub services: Vec<IpNet>,
    /// The VPN itself decides how these are routed.
    pub bypass: Vec<IpNet>,
}

/// The `hostPath` by which other projects mount a claim.
pub fn claim_path(namespace: &str, claim: &str) -> String {
    format!("{CLAIMS}{namespace}/{claim}")
}

/// The namespace and the claim in a [`claim_path`].
pub fn claim_at(path: &str) -> Option<(&str, &str)> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    path.strip_prefix(CLAIMS)?
        .split_once('/')
        .filter(|(namespace, claim)| is_name(namespace) && is_name(claim))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_extras_are_read_whole_and_all_but_a_limit_need_host_access() {
        for (stored, needs_access) in [
            (r#"{"pidsLimit":5}"#, false),
            (r#"{"devices":[{"source":"/dev/a","target":"/dev/b","permissions":"r"}]}"#, true),
            (r#"{"cdiDevices":["nvidia.com/gpu=0"]}"#, true),
            (r#"{"deviceRules":[{"type":"c","major":189,"access":"rw"}]}"#, true),
            (
                r#"{"networkOf":{"project":null,"service":"a","vpn":{"services":["10.96.0.0/16"],"bypass":[]}}}"#,
                true,
            ),
            (r#"{"addresses":{"lan":["172.20.0.2"]}}"#, true),
        ] {
            let extras: Extras = serde_json::from_str(stored).unwrap();
            assert_eq!(serde_json::to_string(&extras).unwrap(), stored);
            assert_eq!(extras.need_host_access(), needs_access, "{stored}");
        }
    }

    #[test]
    fn a_path_names_exactly_one_claim() {
        assert_eq!(claim_at("/run/isopod-compose/claims/shop/data"), Some(("shop", "data")));
        for claim in ["", "..", "a/b", "a?b"] {
            assert_eq!(claim_at(&claim_path("shop", claim)), None);
        }
    }
}
