//! The part of the status that says which machines run which release.

use std::collections::BTreeMap;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::ListParams;
use membership::about::About;
use membership::version::{self, Running};
use serde::Serialize;

const LEASES: &str = "kube-node-lease";

/// The machines that run one release.
#[derive(Serialize)]
pub struct Release {
    #[serde(flatten)]
    running: Running,
    machines: Vec<String>,
}

/// Empty if the nodes' Leases cannot be read.
pub async fn read(client: &kube::Client, nodes: &[Node], servers: &[(&str, &About)]) -> Vec<Release> {
    let leases = kube::Api::<Lease>::namespaced(client.clone(), LEASES);
    let leases = match nodes {
        // An agent may read only its own.
        [only] => leases.get_opt(&only.name_any()).await.map(Vec::from_iter),
        _ => leases.list(&ListParams::default()).await.map(|list| list.items),
    };
    leases.map(|leases| group(nodes, &leases, servers)).unwrap_or_default()
}

fn group(nodes: &[Node], leases: &[Lease], servers: &[(&str, &About)]) -> Vec<Release> {
    let mut by_machine = BTreeMap::new();
    for (name, about) in servers {
        if let Some(version) = about.version.clone() {
            by_machine.insert(name.to_string(), Running { version, installed: about.installed.clone() });
        }
    }

    let published =
        BTreeMap::from_iter(leases.iter().map(|lease| (lease.name_any(), Running::of_lease(lease))));
    for node in nodes {
        let name = node.name_any();
        let running = published.get(&name).cloned().flatten();
        if let Some(running) = running.or_else(|| unpublished(node, by_machine.get(&name))) {
            by_machine.insert(name, running);
        }
    }

    let mut by_release = BTreeMap::<Running, Vec<String>>::new();
    for (machine, running) in by_machine {
        by_release.entry(running).or_default().push(machine);
    }
    by_release.into_iter().map(|(running, machines)| Release { running, machines }).collect()
}

/// The release of a node that does not publish it, unless the node is not Isopod's.
fn unpublished(node: &Node, as_server: Option<&Running>) -> Option<Running> {
    let kubelet = &node.status.as_ref()?.node_info.as_ref()?.kubelet_version;
    let version = as_server.map(|running| running.version.as_str()).or(version::within(kubelet))?;

    // This build publishes its release, so the node runs another.
    let remark = if version == env!("CARGO_PKG_VERSION") { " (another build)" } else { "" };
    Some(Running { version: format!("{version}{remark}"), installed: None })
}

/// Nothing while all machines run one installed release.
pub fn lines(releases: &[Release]) -> Vec<String> {
    let has_trial = releases.iter().any(|release| release.running.installed.is_some());
    if releases.len() <= 1 && !has_trial {
        return Vec::new();
    }

    let describe = |Release { running, machines }: &Release| {
        let trial = running.installed.as_ref().map(|installed| format!(" on trial in place of {installed}"));
        format!("{}{}: {}", running.version, trial.unwrap_or_default(), terminal::names(machines))
    };
    let advice = match has_trial {
        true => "backups wait during a trial, which ends by itself unless isopod upgrade is running",
        false => "to bring all machines to one release, run: isopod upgrade FILE",
    };
    releases.iter().map(describe).chain([advice.to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OWN: &str = env!("CARGO_PKG_VERSION");

    /// Each machine has its kubelet's version, and what its Lease says.
    fn shown(machines: &[(&str, &str, Option<&str>)], servers: &[(&str, &About)]) -> Vec<String> {
        let mut nodes = Vec::new();
        let mut leases = Vec::new();
        for (name, kubelet, published) in machines {
            let mut node: Node = apimachinery::object::typed(&json!({"metadata": {"name": name}})).unwrap();
            node.status.get_or_insert_default().node_info.get_or_insert_default().kubelet_version =
                format!("v1.37.0{kubelet}");
            nodes.push(node);

            let annotations = published.map(|text| json!({version::ANNOTATION: text}));
            let lease = json!({"metadata": {"name": name, "annotations": annotations},
                "spec": {"acquireTime": "2027-01-01T00:00:00.000000Z"}});
            leases.push(apimachinery::object::typed(&lease).unwrap());
        }
        lines(&group(&nodes, &leases, servers))
    }

    #[test]
    fn one_installed_release_is_not_mentioned_even_beside_other_kubelets() {
        let published = Some(r#"{"version": "9.0.0"}"#);
        let machines =
            [("a", "+isopod.9.0.0", published), ("b", "+isopod.9.0.0", published), ("c", "", None)];
        assert_eq!(shown(&machines, &[]), [""; 0]);
    }

    #[test]
    fn two_builds_of_one_version_are_told_apart() {
        let kubelet = format!("+isopod.{OWN}");
        let published = json!({"version": OWN}).to_string();

        let lines = shown(&[("a", &kubelet, Some(&published)), ("b", &kubelet, None)], &[]);
        assert_eq!(lines[..2], [format!("{OWN}: a"), format!("{OWN} (another build): b")]);
    }

    #[test]
    fn a_trial_is_shown_even_on_all_machines_and_on_a_server_without_a_node() {
        let about =
            About { version: Some("9.0.0".into()), installed: Some("8.0.0".into()), ..About::default() };
        let published = Some(r#"{"version": "9.0.0", "installed": "8.0.0"}"#);

        let lines = shown(&[("a", "+isopod.9.0.0", published)], &[("s", &about)]);
        assert_eq!(lines[0], "9.0.0 on trial in place of 8.0.0: a, s");
    }
}
