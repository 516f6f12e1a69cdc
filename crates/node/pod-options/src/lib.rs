//! The annotations and labels by which a pod asks the kubelet and cluster DNS for features that Kubernetes' API lacks.
//! `isopod compose` uses them. The crate only defines names and formats, and does no I/O.
//!
//! - [`Options`] are in the annotation [`ANNOTATION`]: devices, limits, or another pod's network. The API server keeps
//!   the annotation immutable, and options that reach beyond the pod need the volume [`HOST_ACCESS`].
//! - A *group* is a namespace with [`GROUP_LABEL`], such as a Compose project, and a *member* is one of the group's
//!   workloads. Members of all groups meet on named [`Networks`], and can mount each other's claims by a
//!   [`claim_path`].
//! - A member's first container keeps its files from one pod to the next, until a [`FilesRecord`] ends that. Its tmpfs
//!   mounts are new at each start, and get their modes from [`TMPFS_ROOTS`].
//!
//! Stored objects hold these names and formats, so they must never change.

#![forbid(unsafe_code)]

mod files;
mod options;
mod stored;
pub mod ulimits;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use crate::files::{FilesRecord, TMPFS_ROOTS, TmpfsRoot};
pub use crate::options::{Device, DeviceRule, Error, NetworkOwner, Options, Vpn};
use crate::stored::CLAIMS;
pub use crate::stored::{
    ADDRESSES_FILE, EARLIER_ANNOTATION, GROUP_LABEL, HOST_ACCESS, INIT_IMAGE_REPOSITORY, JOINED_SANDBOX,
    MEMBER_LABEL, NETWORKS, ONE_OFF, REVISION,
};

/// The pod annotation that holds the pod's [`Options`] as JSON.
pub const ANNOTATION: &str = "isopod.io/pod-options";
/// The annotation on the Service of a member (a workload of a Compose project) that lists its [`Nameserver`]s as JSON.
/// They resolve names outside the cluster for the member's pods.
pub const NAMESERVERS: &str = "isopod.io/nameservers";
/// The DSCP with which the kubelet marks the DNS queries of a VPN's clients. Cluster DNS forwards no such query, because it
/// would ask from outside the tunnel. The address cannot tell, since the VPN shares it and must resolve its own server.
/// RFC 2474 reserves this value for local use.
pub const NO_FORWARDING_DSCP: u8 = 0b00_0111;
/// The name of the `flexVolume` driver that mounts the device given in the volume's option `device`. The mount options
/// come from the key `options` of the volume's Secret.
pub const MOUNT_DRIVER: &str = "isopod.io/mount";

/// The Compose networks that one workload is on. The key is a network's name, and the value has the workload's DNS
/// names on that network, in lower case.
pub type Networks = BTreeMap<String, BTreeSet<String>>;

/// A DNS server on port 53.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Nameserver {
    /// A DNS server at this IP address.
    Address(IpAddr),
    /// A DNS server that runs as a member (a workload of a Compose project). It is identified by its Service, because a
    /// member's fixed addresses exist only inside pods.
    Member { namespace: String, service: String },
}

/// Returns the special `hostPath` by which the pods of other groups (Compose projects) mount a PersistentVolumeClaim.
pub fn claim_path(namespace: &str, claim: &str) -> String {
    format!("{CLAIMS}{namespace}/{claim}")
}

/// Parses a [`claim_path`] into its namespace and claim name; `None` for any other path.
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
    fn a_path_names_exactly_one_claim() {
        assert_eq!(claim_at("/run/isopod-compose/claims/shop/data"), Some(("shop", "data")));
        for claim in ["", "..", "a/b", "a?b"] {
            assert_eq!(claim_at(&claim_path("shop", claim)), None);
        }
    }

    #[test]
    fn stored_nameservers_are_read_whole() {
        const STORED: &str = r#"["192.0.2.53",{"namespace":"home","service":"pihole"}]"#;
        let servers: Vec<Nameserver> = serde_json::from_str(STORED).unwrap();

        assert_eq!(servers[0], Nameserver::Address([192, 0, 2, 53].into()));
        assert_eq!(serde_json::to_string(&servers).unwrap(), STORED);
    }
}
