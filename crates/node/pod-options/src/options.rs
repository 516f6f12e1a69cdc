//! The content of a pod's annotation, and who may ask for what.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Not;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::ulimits::Ulimit;
use crate::{ANNOTATION, EARLIER_ANNOTATION, HOST_ACCESS};

/// Why a pod does not get its options.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to read the annotation {key}: {reason}")]
    Unreadable { key: &'static str, reason: String },
    #[error("the annotations {ANNOTATION} and {EARLIER_ANNOTATION} differ. Set only one of them")]
    Ambiguous,
    #[error("the pod asks for access to its machine, which needs the hostPath volume {HOST_ACCESS}")]
    NoHostAccess,
}

/// The options of a pod's first container. A kubelet refuses a pod with an option that it does not know.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Options {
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
    /// A member's fixed addresses, by the label of the pods that see it there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
    /// By the resource's name, such as `nofile`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Restarts the container after 100 ms, doubling up to a minute, and forgets that after a run of ten seconds.
    /// Members of a group have this anyway.
    #[serde(skip_serializing_if = "Not::not")]
    pub quick_restarts: bool,
    /// Holds the container back for a moment, until the pod's status has its address. Cluster DNS knows by that address
    /// whose [`NAMESERVERS`](crate::NAMESERVERS) to ask.
    #[serde(skip_serializing_if = "Not::not")]
    pub await_address: bool,
    /// As `allowPrivilegeEscalation: false`, which the API refuses for a privileged container.
    #[serde(skip_serializing_if = "Not::not")]
    pub no_new_privileges: bool,
}

impl Options {
    /// Reads either spelling of the annotation. `annotation` looks up a key of the pod.
    ///
    /// This does not check [`Options::need_host_access`].
    pub fn read<'a>(annotation: impl Fn(&str) -> Option<&'a str>) -> Result<Options, Error> {
        let (key, text) = match (annotation(ANNOTATION), annotation(EARLIER_ANNOTATION)) {
            (None, None) => return Ok(Options::default()),
            (Some(text), Some(earlier)) if text != earlier => return Err(Error::Ambiguous),
            (Some(text), _) => (ANNOTATION, text),
            (None, Some(text)) => (EARLIER_ANNOTATION, text),
        };

        let unreadable = |reason: String| Error::Unreadable { key, reason };
        let options: Options = serde_json::from_str(text).map_err(|error| unreadable(error.to_string()))?;
        let problem = options.ulimits.iter().find_map(|(name, limit)| limit.problem(name));
        problem.map_or(Ok(options), |reason| Err(unreadable(reason)))
    }

    /// Whether the pod must have [`HOST_ACCESS`]. An option needs it unless it is named here.
    pub fn need_host_access(&self) -> bool {
        let mut lowered = self.ulimits.clone();
        lowered.retain(|name, limit| !limit.may_raise(name));

        let harmless = Options {
            pids_limit: self.pids_limit,
            ulimits: lowered,
            quick_restarts: self.quick_restarts,
            await_address: self.await_address,
            no_new_privileges: self.no_new_privileges,
            ..Options::default()
        };
        *self != harmless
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

/// The member on the same node in whose network namespace a container runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NetworkOwner {
    /// The owner's group; `None` for the pod's own.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_options_are_read_whole_and_those_that_reach_beyond_the_pod_need_host_access() {
        for (stored, needs_access) in [
            (r#"{"pidsLimit":5}"#, false),
            (r#"{"quickRestarts":true,"awaitAddress":true}"#, false),
            (r#"{"ulimits":{"core":{"soft":0,"hard":0},"nofile":{"soft":1024,"hard":65536}}}"#, false),
            (r#"{"ulimits":{"memlock":{"soft":-1,"hard":-1}}}"#, true),
            (r#"{"ulimits":{"rtprio":{"soft":0,"hard":1}}}"#, true),
            (r#"{"devices":[{"source":"/dev/a","target":"/dev/b","permissions":"r"}]}"#, true),
            (r#"{"cdiDevices":["nvidia.com/gpu=0"]}"#, true),
            (r#"{"deviceRules":[{"type":"c","major":189,"access":"rw"}]}"#, true),
            (
                r#"{"networkOf":{"project":null,"service":"a","vpn":{"services":["10.96.0.0/16"],"bypass":[]}}}"#,
                true,
            ),
            (r#"{"addresses":{"lan":["172.20.0.2"]}}"#, true),
        ] {
            for spelling in ["isopod.io/pod-options", "compose.isopod.io/extras"] {
                let options = Options::read(|key| (key == spelling).then_some(stored)).unwrap();

                assert_eq!(serde_json::to_string(&options).unwrap(), stored);
                assert_eq!(options.need_host_access(), needs_access, "{stored}");
            }
        }
    }

    #[test]
    fn unknown_invalid_or_contradictory_options_are_refused() {
        for text in [r#"{"later":1}"#, r#"{"ulimits":{"nofile":{"soft":2,"hard":1}}}"#, ""] {
            assert!(matches!(Options::read(|_| Some(text)), Err(Error::Unreadable { .. })), "{text}");
        }

        let differing =
            Options::read(|key| Some(if key == ANNOTATION { "{}" } else { r#"{"pidsLimit":5}"# }));
        std::assert_matches!(differing, Err(Error::Ambiguous));
    }
}
