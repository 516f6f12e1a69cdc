//! The part of the status about nodes, pods and their data.

use std::time::Duration;

use anyhow::Result;
use application::items::{self, Item};
use client::JsonApi;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::ListParams;
use membership::members::Server;
use membership::version::{SERVER_LABEL, skew_of_machine};
use node::readiness::is_ready;
use serde::Serialize;

use super::redundancy::Redundancy;
use super::releases::{self, Release};
use super::{print_details, print_section, summary};
use crate::cli::installation::Local;
use crate::cli::node_check::{self, Finding};
use crate::cli::{backup, secrets_encrypt, trash};

/// Without `--verbose`, more nodes than this are named on one line, and more findings about the network are counted.
const DETAILS_MAX: usize = 5;
const SERVICE_WITHIN: Duration = Duration::from_secs(2);
/// The problems that can also make the trial pod or the probes fail.
const CAUSES_OF_FAILED_TRIALS: [&str; 5] =
    ["dns-unresponsive", "node-down", "pod-network", "resolvers-unresponsive", "server-down"];

#[derive(Serialize)]
pub struct Cluster {
    #[serde(skip)]
    pub applications: Option<String>,
    nodes: Vec<NodeStatus>,
    pods: PodCounts,
    /// What runs the containers, followed by any warnings.
    runtime: Vec<String>,
    network: Vec<Finding>,
    trash: Option<String>,
    pub backups: Vec<String>,
    pub redundancy: Option<Redundancy>,
    releases: Vec<Release>,
    #[serde(skip)]
    node_objects: Vec<Node>,
    /// What the trial pod and the probes have found, which only this machine knows.
    #[serde(skip)]
    tried: Vec<Finding>,
    secrets: Option<String>,
}

#[derive(Serialize)]
struct NodeStatus {
    name: String,
    ready: bool,
    findings: Vec<Finding>,
}

#[derive(Default, Serialize)]
struct PodCounts {
    total: usize,
    running: usize,
}

impl Cluster {
    pub async fn read(
        local: &Local,
        own_node: &node::Config,
        config: kube::Config,
        server_version: &str,
    ) -> Result<Cluster> {
        let client = client::connect(config.clone())?;
        let record = local.first().record.as_ref();
        let own_name = local.first().name.as_deref();
        let nodes = readable_nodes(&client, own_name).await?;
        let pods = count_pods(&client, own_name).await?;

        // The nodes of --nodes are in namespaces of their own.
        let is_own = |node: &Node| node.metadata.name.as_deref() == own_name;
        let can_try = local.plan.is_none() && nodes.iter().any(|node| is_own(node) && is_ready(node));
        let trying_pod = async {
            let record = record.filter(|_| can_try)?;
            let tried = node_check::try_pod(
                &own_node.run_dir,
                &own_node.cluster.disable,
                record,
                &client,
                SERVICE_WITHIN,
            )
            .await;
            tried.unwrap_or_else(|error| Some(Finding::Problem(format!("{error:#}"))))
        };
        let trying_peers = async {
            let absent = health::absent_nodes(&client).await;
            let present =
                Vec::from_iter(nodes.iter().filter(|node| !absent.contains_key(&node.name_any())).cloned());
            node_check::peers::check(&own_node.run_dir, &own_node.cluster.disable, &present)
                .await
                .unwrap_or_else(|error| vec![Finding::Unknown(format!("cannot try other nodes: {error:#}"))])
        };

        // Each of these may wait for a dead machine.
        let (mut trial, network, trash, applications) = tokio::join!(
            trying_pod,
            trying_peers,
            recovery::trash::summary(&client, trash::find_down_nodes),
            Box::pin(summary::applications(&client))
        );
        let tried = trial.iter().chain(&network).cloned().collect();
        let runtime = record.and_then(|record| node_check::runtime_report(record, &own_node.run_dir));

        let describe = |node: &Node| NodeStatus::of(node, trial.take_if(|_| is_own(node)), server_version);
        Ok(Cluster {
            applications,
            nodes: nodes.iter().map(describe).collect(),
            pods,
            runtime: runtime
                .map(|report| [vec![report.summary], report.warnings].concat())
                .unwrap_or_default(),
            network,
            trash,
            backups: backup::summary(config).await?,
            tried,
            redundancy: None,
            releases: Vec::new(),
            secrets: secrets_encrypt::status(&own_node.data_dir).await,
            node_objects: nodes,
        })
    }

    /// Adds which release each node and each of the `servers` runs.
    pub async fn read_releases(&mut self, client: &kube::Client, servers: &[Server]) {
        let servers = Vec::from_iter(servers.iter().map(|server| (server.name.as_str(), &server.about)));
        self.releases = releases::read(client, &self.node_objects, &servers).await;
    }

    /// What this machine has found, unless a problem in the report may account for it. The details show it in any case.
    pub fn findings_beyond(&self, report: &health::Report) -> &[Finding] {
        let mut causes = report.problems().filter_map(|problem| problem.step.cause);
        if causes.any(|cause| CAUSES_OF_FAILED_TRIALS.contains(&cause)) { &[] } else { &self.tried }
    }

    pub fn node_names(&self) -> Vec<&str> {
        self.nodes.iter().map(|node| node.name.as_str()).collect()
    }

    fn print_nodes(&self, is_verbose: bool) {
        for (is_ready, state) in [(false, "NotReady"), (true, "Ready")] {
            let is_notable = |node: &&NodeStatus| {
                node.ready == is_ready
                    && (is_verbose || !is_ready || !node.findings.iter().all(Finding::has_passed))
            };
            let nodes: Vec<&NodeStatus> = self.nodes.iter().filter(is_notable).collect();
            if nodes.len() > DETAILS_MAX && !is_verbose {
                let names = terminal::names(nodes.iter().map(|node| &node.name));
                print_section(
                    "node",
                    [format!("{names} {state}"), "--verbose has the findings of each".to_owned()],
                );
                continue;
            }

            for NodeStatus { name, findings, .. } in nodes {
                print_section("node", [format!("{name} {state}")]);
                print_details(findings);
            }
        }
    }

    pub fn print(&self, is_verbose: bool) {
        self.print_nodes(is_verbose);
        print_section("releases", releases::lines(&self.releases));

        if is_verbose {
            print_section("pods", [format!("{} ({} running)", self.pods.total, self.pods.running)]);
        }
        if is_verbose || self.runtime.len() > 1 {
            print_section("runtime", &self.runtime);
        }
        if is_verbose || !self.network.iter().all(Finding::has_passed) {
            let shown = if is_verbose { usize::MAX } else { DETAILS_MAX };
            let hidden = self.network.len().saturating_sub(shown);
            let more = (hidden > 0).then(|| format!("and {hidden} more with --verbose"));
            print_section("network", self.network.iter().take(shown).map(ToString::to_string).chain(more));
        }

        print_section(
            "trash",
            self.trash.iter().filter(|line| is_verbose || *line != recovery::trash::NOTHING),
        );
        print_section("redundancy", self.redundancy.iter().flat_map(Redundancy::lines));
        print_section(
            "secrets",
            self.secrets.iter().filter(|line| is_verbose || !is_encryption_settled(line)),
        );
    }
}

/// True if the server's line says that encryption is off, or that all secrets have the current key.
fn is_encryption_settled(line: &str) -> bool {
    let mut parts = line.split("; ");
    let expected = match parts.next() {
        Some(state) if state.starts_with("encryption is off") => "not encrypted",
        Some(state) if state.starts_with("encryption ") => "encrypted",
        _ => return false,
    };
    parts.all(|count| count.split_once(' ').is_some_and(|(_, how)| how == expected))
}

impl NodeStatus {
    fn of(node: &Node, trial: Option<Finding>, server_version: &str) -> NodeStatus {
        let kubelet =
            node.status.clone().and_then(|status| status.node_info).unwrap_or_default().kubelet_version;
        let skew = skew_of_machine(&kubelet, node.labels().contains_key(SERVER_LABEL), server_version);

        let conditions = node_check::conditions(node).into_iter().map(Finding::Problem);
        let findings = conditions.chain(trial).chain(skew.map(Finding::Problem)).collect();
        NodeStatus { name: node.name_any(), ready: is_ready(node), findings }
    }
}

/// All nodes, or on an agent its own: its identity may read no other.
async fn readable_nodes(client: &kube::Client, own: Option<&str>) -> Result<Vec<Node>> {
    let nodes = kube::Api::<Node>::all(client.clone());
    match (nodes.list(&ListParams::default()).await, own) {
        (Err(kube::Error::Api(status)), Some(own)) if status.code == 403 => Ok(vec![nodes.get(own).await?]),
        (listed, _) => Ok(listed?.items),
    }
}

/// Counts all pods, or on an agent those of its node.
async fn count_pods(client: &kube::Client, own: Option<&str>) -> Result<PodCounts> {
    let api = JsonApi::new(client.clone());
    let mut counts = PodCounts::default();
    let mut count = |pod: Item<'_>| {
        counts.total += 1;
        counts.running += usize::from(&*pod.summary.status.phase == "Running");
        Ok(())
    };

    match (items::each(&api, "/api/v1/pods", &mut count).await, own) {
        (Err(error), Some(own)) if error.code() == Some(403) => {
            let selector = client::path::query_value(&format!("spec.nodeName={own}"));
            items::each(&api, &format!("/api/v1/pods?fieldSelector={selector}"), &mut count).await?;
        }
        (listed, _) => listed?,
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_needs_attention_unless_all_secrets_are_as_configured() {
        assert!(is_encryption_settled("encryption is off (isopod secrets-encrypt enable); 3 not encrypted"));
        assert!(is_encryption_settled("encryption with the key a; 3 encrypted"));

        assert!(!is_encryption_settled("encryption with the key a; 3 encrypted; 1 not encrypted"));
        assert!(!is_encryption_settled("encryption with the key a; 1 encrypted with an older key"));
        assert!(!is_encryption_settled("encryption is off; 1 that this server CANNOT DECRYPT"));
        assert!(!is_encryption_settled("a rotation is unfinished (isopod secrets-encrypt rotate-keys)"));
    }
}
