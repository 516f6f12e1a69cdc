//! Host ports of pods.

use k8s_openapi::api::core::v1::Pod;

use crate::resources::is_sidecar;

const ANY: &str = "0.0.0.0";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    pub address: String,
    pub protocol: String,
    pub port: i32,
}

impl HostPort {
    /// `None` if no host port is set.
    pub fn new(address: &str, protocol: &str, port: i32) -> Option<HostPort> {
        let or = |text: &str, default: &str| if text.is_empty() { default.into() } else { text.into() };
        (port > 0).then(|| HostPort { address: or(address, ANY), protocol: or(protocol, "TCP"), port })
    }

    /// As in upstream's scheduler and kubelet, only 0.0.0.0 is a wildcard; `::` is an ordinary address.
    pub fn conflicts(&self, other: &HostPort) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.address == ANY || other.address == ANY || self.address == other.address)
    }
}

/// The host ports of app containers and sidecars; other init containers have exited by the time the pod runs.
pub fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let sidecars = spec.init_containers.iter().flatten().filter(|c| is_sidecar(c));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten());
    ports
        .filter_map(|p| {
            let text = |t: &Option<String>| t.clone().unwrap_or_default();
            HostPort::new(&text(&p.host_ip), &text(&p.protocol), p.host_port?)
        })
        .collect()
}
