//! Whether flannel carries packets from this node to the pods of other nodes, as the prober of `liveness` finds it.

use std::path::Path;

use anyhow::{Result, anyhow};
use host::run_dir::{self, Record};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use liveness::Survey;
use node::readiness::is_ready;

use super::Finding;
use crate::settings::{Part, flannel_files};

/// Finds nothing where flannel is not the node's network.
pub async fn check(run_dir: &Path, disabled: &[Part], nodes: &[Node]) -> Result<Vec<Finding>> {
    let Some(Record { node: Some(own), data_dir, .. }) = Record::read(run_dir)? else {
        return Ok(Vec::new());
    };
    let Some(pid) = run_dir::server(run_dir) else { return Ok(Vec::new()) };

    let ready = Vec::from_iter(nodes.iter().filter(|node| is_ready(node)).cloned());
    let has_peers = ready.len() > 1 && ready.iter().any(|node| node.name_any() == own.name);
    let network = flannel_files(&own.name, &data_dir, run_dir);
    if !has_peers || disabled.contains(&Part::Flannel) || !network.subnet_env.exists() {
        return Ok(Vec::new());
    }
    if !nix::unistd::geteuid().is_root() {
        return Ok(vec![Finding::Note("other nodes were not tried, as that needs root".into())]);
    }

    let name = own.name.clone();
    let survey = erased::spawn_blocking(move || probe(pid, &name, &ready)).await??;
    Ok(findings(&own.name, survey))
}

/// Probes from the network of the process `pid`: the nodes of `--nodes` have namespaces of their own.
fn probe(pid: i32, own: &str, nodes: &[Node]) -> Result<Survey> {
    let in_namespace = || {
        let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
        nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET)?;
        Ok(liveness::survey(own, nodes))
    };
    std::thread::scope(|scope| scope.spawn(in_namespace).join()).map_err(|_| anyhow!("the probe panicked"))?
}

fn findings(own: &str, Survey { reached, faults, undecided, skipped_nodes }: Survey) -> Vec<Finding> {
    let total = reached + faults.len() + undecided;
    let works = (total > 0).then(|| {
        Finding::Works(format!("node {own} reaches {reached} of {total} pod ranges of other nodes"))
    });

    let mut notes = Vec::new();
    if undecided > 0 {
        notes.push(format!("no time was left to try {undecided} of them"));
    }
    if skipped_nodes > 0 {
        notes.push(format!(
            "{skipped_nodes} of the other nodes could not be tried: both ends need the flannel of this release"
        ));
    }

    works
        .into_iter()
        .chain(notes.into_iter().map(Finding::Note))
        .chain(faults.into_iter().map(Finding::Problem))
        .collect()
}
