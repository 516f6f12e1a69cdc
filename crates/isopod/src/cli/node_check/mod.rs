//! Whether this machine's node can run a pod that reaches a Service, DNS and other nodes, for `up` and `status`.

mod dns;
pub mod peers;
pub mod pods;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use host::run_dir::Record;
use k8s_openapi::api::core::v1::{Node, Service};
use kubelet::runtime::containerd::Report;
use kubelet::trial;

use crate::settings::{Part, flannel_files};

/// Services that nodes serve themselves. With network policies, a sandbox without a pod reaches only its own node.
const SERVICES: [(&str, &str, u16); 2] = [("kube-system", "kube-dns", 53), ("default", "kubernetes", 443)];

/// The outcome of a check, as a line for the user.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
#[serde(tag = "level", content = "text", rename_all = "camelCase")]
pub enum Finding {
    /// What works. JSON has one level for this and for a note.
    #[serde(rename = "note")]
    Works(String),
    /// What was not tried, and why.
    Note(String),
    /// Something did not answer, which may be harmless.
    Unknown(String),
    /// A fault, with its remedy.
    Problem(String),
}

impl Finding {
    /// Whether the check was made, and has passed.
    pub fn has_passed(&self) -> bool {
        matches!(self, Finding::Works(_))
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Finding::Works(text) | Finding::Note(text) => write!(formatter, "{text}"),
            Finding::Unknown(text) => write!(formatter, "NOT KNOWN: {text}"),
            Finding::Problem(text) => write!(formatter, "PROBLEM: {text}"),
        }
    }
}

/// The conditions that keep pods off a node, each with its remedy.
pub fn conditions(node: &Node) -> Vec<String> {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let problems =
        conditions.filter_map(|condition| match (condition.type_.as_str(), condition.status == "True") {
            ("Ready", false) => condition.message.clone(),
            ("DiskPressure", true) => {
                Some("its disk is almost full. Free space, or change --kubelet-arg eviction-hard".into())
            }
            ("MemoryPressure", true) => {
                Some("it is short of memory. Stop other programs, or add memory".into())
            }
            ("PIDPressure", true) => {
                Some("it has too many processes. Stop some, or raise kernel.threads-max".into())
            }
            _ => None,
        });
    problems.collect()
}

/// The shim and runtime that the node with this run directory has chosen. `None` with an external runtime.
pub fn runtime_report(record: &Record, run_dir: &Path) -> Option<Report> {
    let node = record.node.as_ref().filter(|node| node.container_runtime_endpoint.is_none())?;
    kubelet::Config::new(&node.name, &record.data_dir, run_dir).containerd.report()
}

/// Says what works, or fails with the cause and the remedy. `None` where there is nothing to try: without a node, or
/// with another network plugin, which may need a pod's object. A Service may take `within` to answer.
pub async fn try_pod(
    run_dir: &Path,
    disabled: &[Part],
    record: &Record,
    client: &kube::Client,
    within: Duration,
) -> Result<Option<Finding>> {
    let Some(node) = &record.node else { return Ok(None) };
    let mut network = flannel_files(&node.name, &record.data_dir, run_dir);
    if disabled.contains(&Part::Flannel) || !network.subnet_env.exists() {
        return Ok(None);
    }
    if !nix::unistd::geteuid().is_root() {
        return Ok(Some(Finding::Note("not tried, as that needs root".into())));
    }
    if let Some(endpoint) = &node.container_runtime_endpoint {
        node::place_for_runtime(&mut network, endpoint).await?;
    }
    if let Some(reason) = reason_not_to_try(&network)? {
        return Ok(Some(Finding::Note(reason)));
    }

    let mut services = Vec::new();
    let mut dns_check = None;
    for (namespace, name, port) in SERVICES.into_iter().filter(|_| !disabled.contains(&Part::KubeProxy)) {
        let service = kube::Api::<Service>::namespaced(client.clone(), namespace).get_opt(name).await?;
        if let Some(service) =
            service.as_ref().filter(|_| name == "kube-dns" && !disabled.contains(&Part::ClusterDns))
        {
            let object = kube::Api::<Node>::all(client.clone()).get(&node.name).await?;
            dns_check = dns::Check::prepare(service, &object)?;
        }
        let addresses = service.and_then(|service| service.spec?.cluster_ips).unwrap_or_default();
        services.extend(addresses.iter().filter_map(|ip| Some(SocketAddr::new(ip.parse().ok()?, port))));
    }
    let own = kubelet::Config::new(&node.name, &record.data_dir, run_dir).containerd.endpoint();
    match trial::run(
        node.container_runtime_endpoint.as_ref().unwrap_or(&own),
        &node.cgroup_root,
        services,
        within,
        move || dns_check?.run(within),
    )
    .await
    {
        Ok(Some((_, Some(Finding::Problem(problem))))) => Err(anyhow!(problem)),
        Ok(Some((_, Some(finding)))) => Ok(Some(finding)),
        Ok(Some((service, None))) => {
            Ok(Some(Finding::Works(format!("a pod starts, and reaches the Service at {service}"))))
        }
        Ok(None) => Ok(Some(Finding::Works("a pod starts".into()))),
        Err(error @ trial::Error::Unreachable { .. }) => Err(anyhow!(
            "{error}. Look for errors of kube-proxy in isopod logs, and let the host's firewall accept traffic from the interface cni0"
        )),
        Err(error) => {
            Err(anyhow!("{error}. Check the runtime, its sandbox image and the pod network; see isopod logs"))
        }
    }
}

/// Plugins such as Multus look for the sandbox's Pod, and the trial has none. Fails if such a plugin is not installed.
fn reason_not_to_try(network: &flannel::Config) -> Result<Option<String>> {
    let Some((file, plugins)) = flannel::conflist::third_party_plugins(network) else { return Ok(None) };
    if let Some(missing) = plugins.iter().find(|plugin| !network.cni_bin_dir.join(plugin).is_file()) {
        anyhow::bail!(
            "{} names the network plugin {missing}, which is not in {}. Install it, or remove its configuration",
            file.display(),
            network.cni_bin_dir.display()
        );
    }
    Ok(Some(format!("no pod was tried, as the network has third-party plugins: {}", plugins.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_that_keep_pods_off_a_node_are_named() {
        let node = serde_json::json!({"status": {"conditions": [
            {"type": "MemoryPressure", "status": "False"},
            {"type": "DiskPressure", "status": "True"},
            {"type": "Ready", "status": "False", "message": "container runtime is down"},
        ]}});
        let problems = conditions(&apimachinery::object::typed(&node).unwrap());
        assert!(
            matches!(&problems[..], [disk, ready] if disk.contains("Free space") && ready.ends_with("is down")),
            "{problems:?}"
        );
    }

    #[test]
    fn a_third_party_plugin_is_a_fault_only_if_it_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let network = flannel_files("n", directory.path(), directory.path());
        flannel::conflist::write(&network).unwrap();
        assert_eq!(reason_not_to_try(&network).unwrap(), None);

        std::fs::write(network.cni_conf_dir.join("00-multus.conf"), r#"{"type": "multus"}"#).unwrap();
        assert!(reason_not_to_try(&network).unwrap_err().to_string().contains("00-multus.conf"));
        atomic_file::replace(&network.cni_bin_dir.join("multus"), b"").unwrap();
        assert!(reason_not_to_try(&network).unwrap().unwrap().ends_with("multus"));
    }
}
