//! Decides which nodes a whole cluster's restore treats as lost, and gives them up.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use journal::{Journal, Work};
use recovery::connection::Connection;
use recovery::pods::delete_pod;
use recovery::typed::{Node, Pod};
use recovery::wait::Wait;
use recovery::{rebind, say};

use super::execute::Arrivals;
use super::marker::require_marker;
use super::plan::Plan;
use super::request::Request;
use super::source::Restore;
use super::{entry, hooks, images};
use crate::config::Config;
use crate::index::Index;

/// How long a whole cluster's restore waits for another node's kubelet to answer, before that machine counts as lost.
/// An agent that has lost its server pauses for up to 15 s between its attempts to connect.
const NODE_ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// The pause between two rounds of probing the nodes that have not answered yet.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Fails if `--keep-node` names a node that the backup does not know. After a typo, the restore could treat the
/// intended node as lost.
pub fn check_kept_nodes(index: &Index, request: &Request) -> Result<()> {
    for node in &request.keep_node {
        let mut volumes = index.volumes.iter().map(|saved| &saved.volume).chain(&index.missing);
        let is_known = index.nodes.contains(node) || volumes.any(|volume| volume.node() == node);
        ensure!(is_known, "--keep-node {node}: the backup knows no node of that name");
    }
    Ok(())
}

/// The nodes that any attempt at this restore has named with `--keep-node`.
pub fn kept_nodes(config: &Config, api: &Connection, request: &Request) -> Result<Vec<String>> {
    let mut nodes = require_marker(config)?.kept_nodes;
    nodes.extend_from_slice(&request.keep_node);

    let journal = Journal::load(api)?;
    let cluster = [entry::CLUSTER.to_owned()].into();
    for attempt in journal.entries().filter(|entry| entry.is_unfinished_restore_of(&cluster)) {
        if let Work::Restore { kept_nodes, .. } = &attempt.work {
            nodes.extend_from_slice(kept_nodes);
        }
    }

    nodes.sort();
    nodes.dedup();
    Ok(nodes)
}

fn shares_address(node: &Node, other: &Node) -> bool {
    node.internal_addresses().any(|address| other.internal_addresses().any(|theirs| theirs == address))
}

/// Divides the names of the other nodes into `(lost, kept)`. A node is lost if it does not answer or this machine has
/// its address, unless `--keep-node` or [`RestoreMarker::keeps_all_nodes`] protects it. A kept node keeps its files,
/// which are newer than the backup.
pub fn find_lost_and_kept(
    config: &Config,
    api: &Connection,
    request: &Request,
) -> Result<(Vec<String>, Vec<String>)> {
    let own = api.node(&config.node_name)?.unwrap_or_default();

    let keeps_all_nodes = require_marker(config)?.keeps_all_nodes;

    let mut others = api.list_all::<Node>().wait()?;
    others.retain(|node| node.name() != config.node_name);
    let doubtful = others
        .iter()
        .filter(|node| !keeps_all_nodes && !request.keep_node.iter().any(|kept| kept == node.name()));
    // A node whose address this machine has taken is lost. A probe of that node would be answered by this machine.
    let (mut lost, asked): (Vec<&Node>, Vec<&Node>) = doubtful.partition(|node| shares_address(node, &own));
    lost.extend(silent_nodes(asked, NODE_ANSWER_TIMEOUT, |node| api.kubelet_answers(node))?);

    let names = others.iter().map(|node| node.name().to_owned());
    Ok(names.partition(|other| lost.iter().any(|node| node.name() == other)))
}

/// Probes the `nodes` repeatedly with `answers`, and returns the nodes that never answer. The last round of probes
/// begins once `patience` has passed.
fn silent_nodes(
    mut nodes: Vec<&Node>,
    patience: Duration,
    mut answers: impl FnMut(&Node) -> Result<bool>,
) -> Result<Vec<&Node>> {
    let began = Instant::now();
    for node in &nodes {
        say!("waiting up to {} s for node {} to answer", patience.as_secs(), node.name());
    }

    loop {
        let is_last_round = began.elapsed() >= patience;
        for node in std::mem::take(&mut nodes) {
            if !answers(node)? {
                nodes.push(node);
            }
        }

        if nodes.is_empty() || is_last_round {
            return Ok(nodes);
        }
        std::thread::sleep(PROBE_INTERVAL);
    }
}

/// Fails if a node that the `plan` takes for lost answers by now.
pub fn refuse_returned(restore: &Restore<'_>, plan: &Plan) -> Result<()> {
    let Restore { config, api, .. } = *restore;
    let own = api.node(&config.node_name)?.unwrap_or_default();
    for lost in &plan.removed_nodes {
        let Some(node) = api.node(lost)? else { continue };
        ensure!(
            shares_address(&node, &own) || !api.kubelet_answers(&node)?,
            "node {lost} answers now, and keeps its files"
        );
    }
    Ok(())
}

/// Deletes the lost Nodes and their pods. Returns the saved `pods` that must be created again on other nodes, after
/// running their init hooks. `earlier_pods` are the live pods from before this attempt's changes.
pub fn give_up<'a>(
    restore: &Restore<'_>,
    plan: &Plan,
    pods: &'a [Pod],
    earlier_pods: &[Pod],
) -> Result<Arrivals<'a>> {
    let Restore { config, api, source, request, .. } = *restore;
    for lost in &plan.removed_nodes {
        api.delete_named::<Node>(None, lost).wait()?;
        say!("removed node {lost}, which does not answer");
    }

    let nodes = api.list_all::<Node>().wait()?;
    let is_stranded = |pod: &Pod| pod.node().is_some() && !nodes.iter().any(|node| pod.is_on(node.name()));
    let target = request.to.as_ref().unwrap_or(&config.node_name);
    if nodes.iter().any(|node| node.name() == target) {
        images::import(restore, target, source.workloads()?.iter().map(|workload| &workload.pod));
    }

    // The hooks of pods that an earlier run has replaced do not run again.
    let stranded = pods.iter().filter(|pod| is_stranded(pod));
    let is_present = |pod: &&Pod| earlier_pods.iter().any(|live| live.uid() == pod.uid());
    let returning: Vec<&Pod> = stranded.clone().filter(is_present).collect();
    hooks::run_init(restore, target, &hooks::due(pods, &[], |pod| returning.contains(&pod)));
    for pod in api.list_all::<Pod>().wait()?.iter().filter(|pod| is_stranded(pod)) {
        delete_pod(api, pod, Some(0))?;
    }

    let objects = stranded.map(|pod| rebind::unassigned(pod.clone()).into()).collect();
    Ok(Arrivals { objects, pods: returning, ..Arrivals::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_misses_a_probe_is_not_lost() {
        let node = Node::default();
        let mut answers = [false, true].into_iter();

        assert!(
            silent_nodes(vec![&node], NODE_ANSWER_TIMEOUT, |_| Ok(answers.next().unwrap()))
                .unwrap()
                .is_empty()
        );
        assert_eq!(silent_nodes(vec![&node], Duration::ZERO, |_| Ok(false)).unwrap(), [&node]);
    }
}
