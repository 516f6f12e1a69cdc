//! What is wrong with nodes that are Ready. The crate `why` explains the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::value::Read as _;
use client::JsonApi;
use futures::StreamExt as _;
use liveness::report::Report;
use membership::version::skew_of_machine;
use serde_json::Value;
use tokio::time::Instant;
use why::words::count;
use why::{Object, Step, Verdict};

use crate::absence::{RollCall, silence_reports};
use crate::disks;
use crate::findings::Findings;
use crate::limits::{self, Limit, neighbour_prefix};
use crate::node::Node;

const NODES_AT_ONCE: usize = 32;
/// For all nodes together.
const KUBELETS_TIMEOUT: Duration = Duration::from_secs(45);

/// The kubelets' lists of their local volumes, by node.
pub type Listings = BTreeMap<String, Value>;
/// By their names.
type ReadyNodes<'a> = BTreeMap<&'a str, &'a Node>;

/// What the kubelets have said beyond their problems.
#[derive(Default)]
pub struct Answers {
    pub listings: Listings,
    pub limits: Vec<Limit>,
}

pub async fn check(api: &JsonApi, nodes: &[Node], roll: &RollCall) -> (Findings, Answers) {
    let mut findings = Findings::default();
    let mut ready = ReadyNodes::new();
    for node in nodes {
        let name = node.name();
        if node.has_readiness("True") && !roll.absent.contains_key(name) {
            ready.insert(name, node);
            crate::own_faults::check(node, &mut findings);
        } else {
            findings.notices.undecided.extend([
                format!("disk/{name}/"),
                format!("node/{name}/"),
                neighbour_prefix(name),
            ]);
        }
    }

    if ready.is_empty() {
        return (findings, Answers::default());
    }

    if let Some(version) = findings.read("versions", "node/", api.get("/version").await) {
        add_version_skew(version.text("gitVersion"), &ready, &mut findings);
    }
    if ready.len() > 1 {
        let reports = findings.read("pod network", "node/", silence_reports(api).await).unwrap_or_default();
        add_pod_network(&reports, &ready, &mut findings);
    }

    ready.retain(|name, node| node.has_kubelet() && !roll.unasked.contains(*name));
    add_unasked(&roll.unasked, &mut findings);
    let answers = ask_kubelets(api, &ready, &mut findings).await;
    (findings, answers)
}

fn add_unasked(unasked: &BTreeSet<String>, findings: &mut Findings) {
    if unasked.is_empty() {
        return;
    }

    findings.unobserved.push(format!(
        "In a cluster of this size, nodes take turns: the kubelets and disks of {} were not checked this time.",
        count(unasked.len(), "node")
    ));
    for name in unasked {
        let prefixes = [
            format!("disk/{name}/"),
            format!("object/Node {name}/kubelet-unreachable/"),
            neighbour_prefix(name),
        ];
        findings.notices.undecided.extend(prefixes);
    }
}

fn add_version_skew(server: &str, ready: &ReadyNodes<'_>, findings: &mut Findings) {
    const CAUSE: &str = "version-skew";
    for (name, node) in ready.iter().filter(|(_, node)| !node.ignores(CAUSE)) {
        if let Some(skew) = skew_of_machine(node.kubelet_version(), node.is_server(), server) {
            let text = format!("The version of Node {name} does not fit that of the servers.");
            let step = Step::broken(CAUSE, Object::new("Node", None, name), text);
            findings.add(format!("node/{name}/{CAUSE}/"), step.with([skew]));
        }
    }
}

fn add_pod_network(reports: &[Report], ready: &ReadyNodes<'_>, findings: &mut Findings) {
    const CAUSE: &str = "pod-network";
    // A server that is down or removed cannot withdraw its report.
    let reports = Vec::from_iter(reports.iter().filter(|report| ready.contains_key(report.server.as_str())));
    let witnesses = |node: &str| {
        let about_it = reports
            .iter()
            .filter(|report| !report.returning.contains(node))
            .filter(|report| report.silent.contains(node) || report.pod_network.contains_key(node));
        Vec::from_iter(about_it.map(|report| report.server.as_str()))
    };

    for (name, node) in ready {
        let servers = witnesses(name);
        // A server that is cut off finds all others silent, but more of them find it silent.
        let is_credible = servers.iter().any(|server| witnesses(server).len() <= servers.len());
        if is_credible && !node.ignores(CAUSE) {
            let text = format!("Node {name} does not answer {} over the pod network.", servers.join(" and "));
            let diagnoses = reports.iter().filter_map(|report| report.pod_network.get(*name));
            let diagnoses = BTreeSet::from_iter(diagnoses.flatten().cloned());
            let step = Step::broken(CAUSE, Object::new("Node", None, name), text);
            let step = if diagnoses.is_empty() {
                step.fix("If the machine runs, let flannel's packets pass between the nodes: with VXLAN, UDP port 8472.")
            } else {
                step.with(diagnoses)
            };
            findings.add(format!("node/{name}/{CAUSE}/"), step);
        } else if reports.iter().any(|report| report.returning.contains(*name)) {
            let text =
                format!("Node {name} answers again, and gets traffic once that has lasted a few seconds.");
            let step = Step::broken("node-returning", Object::new("Node", None, name), text);
            findings.list(Step { verdict: Verdict::Waiting, ..step });
        }
    }
}

/// Checks the disks and the neighbour tables.
async fn ask_kubelets(api: &JsonApi, ready: &ReadyNodes<'_>, findings: &mut Findings) -> Answers {
    let api = &api.with_deadline(Instant::now() + KUBELETS_TIMEOUT);
    let mut checks = Vec::new();
    for (position, &node) in ready.values().enumerate() {
        checks.push(async move {
            (position, tokio::join!(disks::check(api, node), limits::ask_for_neighbours(api, node.name())))
        });
    }
    let checked: BTreeMap<_, _> =
        futures::stream::iter(checks).buffer_unordered(NODES_AT_ONCE).collect().await;

    let (mut listings, mut tables, mut unknown) = (Listings::new(), Vec::new(), Vec::new());
    for (&node, ((of_disks, listing), neighbours)) in ready.values().zip(checked.into_values()) {
        findings.merge(of_disks);
        match neighbours {
            Ok(own) => tables.push((node, own)),
            Err(_) => {
                findings.notices.undecided.push(neighbour_prefix(node.name()));
                // The check of disks reports a kubelet that gives no answer at all.
                unknown.extend((!listing.is_null()).then_some(node.name()));
            }
        }
        if !listing.list("volumes").is_empty() {
            listings.insert(node.name().to_owned(), listing);
        }
    }

    if !unknown.is_empty() {
        findings
            .unobserved
            .push(format!("The neighbour tables of {} could not be read.", terminal::names(unknown)));
    }
    Answers { listings, limits: limits::neighbour_tables(&tables) }
}

#[cfg(test)]
mod tests {
    use membership::version::SERVER_LABEL;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_servers_node_may_be_one_version_ahead_of_the_server_that_answers() {
        let (server, agent) = (json!({SERVER_LABEL: ""}), json!({}));
        for (labels, version, problems) in [
            (&server, "0.2.0", 1),
            (&server, "0.3.0", 0),
            (&server, "0.5.0", 0),
            (&server, "0.6.0", 1),
            (&agent, "0.3.0", 0),
            (&agent, "0.5.0", 1),
        ] {
            let info = json!({"kubeletVersion": format!("v1.37.0+isopod.{version}")});
            let node = json!({"metadata": {"labels": labels}, "status": {"nodeInfo": info}});
            let node = serde_json::from_value(node).unwrap();

            let mut findings = Findings::default();
            add_version_skew("v1.37.0+isopod.0.4.0", &ReadyNodes::from([("a", &node)]), &mut findings);
            assert_eq!(findings.problems.len(), problems, "{labels} {version}");
        }
    }
}
