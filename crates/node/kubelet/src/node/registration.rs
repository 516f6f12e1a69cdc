//! Creates the Node, and gives it the labels of the configuration. A label that the API server refuses keeps back
//! neither the Node, nor its status, nor another label.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use k8s_openapi::api::core::v1::{Node, Taint};
use kube::api::{Patch, PostParams};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{StatusDependencies, answered, status};
use crate::config::registration::taint_advice;
use crate::model::api_error::RequestError;
use crate::runtime::containerd::runtimes::{RUNTIMES, Runtime};

/// How long the status waits for the labels. Pods that select them should find them once the node is ready.
const LABELS_WAIT: Duration = Duration::from_secs(2);
const LABELS_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// Makes sure that the Node exists. Returns whether it does.
pub async fn register(deps: &StatusDependencies) -> bool {
    let attempt = async {
        match create(deps).await? {
            Some(existing) if deps.devices.is_first_start => reset_extended(deps, existing).await,
            _ => Ok(()),
        }
    };

    match answered(deps, attempt).await {
        Ok(()) => return true,
        Err(RequestError::Unreachable) => {}
        Err(error) => {
            tracing::warn!(node = deps.config.node_name, %error, "failed to register the node; will retry")
        }
    }
    false
}

/// Creates the Node, or returns the one that exists. A Node that is refused with the configured labels is created
/// without them, and [`update`] adds them.
pub async fn create(deps: &StatusDependencies) -> kube::Result<Option<Node>> {
    let (nodes, params) = (deps.client.all::<Node>(), PostParams::default());
    let refusal = match nodes.create(&params, &status::new_node(deps, deps.config.labels.clone())).await {
        Err(kube::Error::Api(refusal)) => refusal,
        created => return created.map(|_| None),
    };

    // Admission comes before the conflict, and credentials may allow no more than updating the Node.
    if let Some(existing) = nodes.get_opt(&deps.config.node_name).await? {
        return Ok(Some(existing));
    }
    if !matches!(refusal.code, 400 | 403 | 422) || deps.config.labels.is_empty() {
        return Err(kube::Error::Api(refusal));
    }
    nodes.create(&params, &status::new_node(deps, BTreeMap::new())).await.map(|_| None)
}

/// Zeroes the extended resources that a Node has from a machine that this one replaces. Pods would be scheduled for them,
/// and start without their devices.
async fn reset_extended(deps: &StatusDependencies, node: Node) -> kube::Result<()> {
    let names = node.status.iter().flat_map(|status| &status.capacity).flat_map(|capacity| capacity.keys());
    let names = names.filter(|name| api::core_v1::resources::is_extended(name));
    let zeros: serde_json::Map<String, Value> = names.map(|name| (name.clone(), json!("0"))).collect();
    if zeros.is_empty() {
        return Ok(());
    }

    let patch = Patch::Strategic(json!({"status": {"capacity": zeros, "allocatable": zeros}}));
    let nodes = deps.client.all::<Node>();
    nodes.patch_status(&deps.config.node_name, &Default::default(), &patch).await.map(drop)
}

/// Writes the labels and annotations that `node` lacks. Retries go on until the returned task is dropped.
pub async fn update(deps: &Arc<StatusDependencies>, node: &Node) -> JoinSet<()> {
    let mut task = JoinSet::new();
    if !deps.config.register_node {
        return task;
    }

    let present = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    for taint in deps.config.taints.iter().filter(|taint| !present.iter().any(|has| is_same(has, taint))) {
        tracing::warn!("{}", taint_advice(&deps.config, taint));
    }

    task.spawn(write_each(deps.clone(), changes(deps, node)));
    let _ = tokio::time::timeout(LABELS_WAIT, task.join_next()).await;
    task
}

fn is_same(a: &Taint, b: &Taint) -> bool {
    let value = |taint: &Taint| taint.value.clone().unwrap_or_default();
    a.key == b.key && a.effect == b.effect && value(a) == value(b)
}

/// A label or annotation that differs from the configuration.
struct Change {
    /// `labels` or `annotations`.
    field: &'static str,
    key: String,
    /// `None` removes the key.
    value: Option<String>,
    has_warned: bool,
}

fn changes(deps: &StatusDependencies, node: &Node) -> Vec<Change> {
    let wanted = status::new_node(deps, deps.config.labels.clone()).metadata;
    // A runtime may have been uninstalled.
    let has_own_runtime = deps.config.container_runtime_endpoint.is_none();
    let runtime_labels = RUNTIMES.iter().map(Runtime::label).filter(|_| has_own_runtime).collect();

    let mut changes = Vec::new();
    for (field, wanted, removable, present) in [
        ("labels", wanted.labels, runtime_labels, &node.metadata.labels),
        ("annotations", wanted.annotations, vec![status::PROVIDED_IP.to_owned()], &node.metadata.annotations),
    ] {
        let mut values: BTreeMap<_, _> = removable.into_iter().map(|key| (key, None)).collect();
        values.extend(wanted.into_iter().flatten().map(|(key, value)| (key, Some(value))));
        values.retain(|key, value| present.as_ref().and_then(|all| all.get(key)) != value.as_ref());
        changes.extend(values.into_iter().map(|(key, value)| Change {
            field,
            key,
            value,
            has_warned: false,
        }));
    }
    changes
}

/// Writes each change with a request of its own, until all are accepted.
async fn write_each(deps: Arc<StatusDependencies>, mut changes: Vec<Change>) {
    let mut delays = LABELS_RETRY.delays();
    loop {
        for mut change in std::mem::take(&mut changes) {
            if !write(&deps, &mut change).await {
                changes.push(change);
            }
        }
        if changes.is_empty() {
            return;
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

/// Returns whether the change was accepted.
async fn write(deps: &StatusDependencies, change: &mut Change) -> bool {
    let (nodes, name) = (deps.client.all::<Node>(), &deps.config.node_name);
    let patch = Patch::Strategic(json!({"metadata": {change.field: {&change.key: change.value}}}));
    // Through the status, which webhooks for Nodes usually leave alone.
    let Err(error) = answered(deps, nodes.patch_status(name, &Default::default(), &patch)).await else {
        return true;
    };

    if !matches!(error, RequestError::Unreachable) && !std::mem::replace(&mut change.has_warned, true) {
        let (key, verb) = (&change.key, if change.field == "labels" { "label" } else { "annotate" });
        let argument = change.value.as_ref().map_or(format!("{key}-"), |value| format!("{key}={value}"));
        let message = format!(
            "Failed to update {key} in the node's {}: {error}. An administrator can run: {}",
            change.field,
            terminal::command!("kubectl", verb, "node", name, argument, "--overwrite")
        );
        tracing::warn!("{message}");
        deps.events.warning(&deps.node.reference(), "FailedNodeUpdate", message);
    }
    false
}
