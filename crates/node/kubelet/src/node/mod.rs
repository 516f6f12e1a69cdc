//! Node registration, status updates and lease renewal.

mod dependencies;
pub mod directories;
pub mod eviction;
pub mod gc;
mod lease;
mod logind;
pub mod machine;
mod registration;
mod rotated_logs;
mod runtime_labels;
pub mod shutdown;
mod status;
mod superseded_images;
pub mod trial;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeStatus};
use serde_json::{Value, json};

pub use self::dependencies::{ReclaimDependencies, StatusDependencies};
pub use self::status::VERSION;
use crate::model::api_error::RequestError;
use crate::runtime::containerd::UpdateWatch;

/// How often the node's status is checked while the node is not ready, or its status could not be sent.
const RECHECK: Duration = Duration::from_millis(250);
/// How often the node's status is checked once the node has been not ready, or its status could not be sent, for many
/// checks in a row. It then replaces the shorter [`RECHECK`].
const RECHECK_LATER: Duration = Duration::from_secs(2);
/// How many status checks in a row must find the node not ready before a warning is logged. Every start has a few such
/// checks.
const CHECKS_BEFORE_WARNING: u32 = 40;
/// How often the container runtime's health is polled. A runtime that hangs or loses its network sends no event.
const RUNTIME_CHECK: Duration = Duration::from_secs(10);
/// The timeout of the API requests for this node's Node and Lease. It is needed because a connection can die silently.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Registers the node unless `register_node` is off, and renews its lease and updates its status until the kubelet
/// stops.
pub async fn run(deps: Arc<StatusDependencies>) {
    let mut is_registered = !deps.config.register_node || registration::register(&deps).await;
    // The Node may exist although admission fails the request, and without a lease it would lose its pods.
    let lease = deps.tasks.spawn(lease::keep(deps.clone()));

    while !is_registered {
        // Static pods run meanwhile, and the API server may be one of them.
        if deps.cri.status(false).await.is_err() {
            revive_runtime(&deps).await;
        }
        if !deps.tasks.pause(Duration::from_millis(500)).await {
            return;
        }
        is_registered = registration::register(&deps).await;
    }

    keep_status(&deps).await;
    let _ = lease.await;
}

/// Awaits an API request for at most [`REQUEST_TIMEOUT`], and records whether the API server was reachable.
async fn answered<T>(
    deps: &StatusDependencies,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, RequestError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(answer)) => {
            deps.outage.answered();
            Ok(answer)
        }
        Ok(Err(error)) => Err(deps.outage.refusal(error)),
        Err(_) => {
            deps.outage.failed("no answer within 10 s");
            Err(RequestError::Unreachable)
        }
    }
}

/// Keeps the Node's status and labels up to date until the kubelet stops. Also restarts the containerd that the kubelet
/// has started itself, when it has exited or its program on disk was replaced.
async fn keep_status(deps: &Arc<StatusDependencies>) {
    let nodes = deps.client.all::<Node>();
    // The Node may be deleted, or marked Unknown after it was unreachable.
    let weak = Arc::downgrade(deps);
    deps.node_informer.subscribe(move |_| {
        if let Some(deps) = weak.upgrade() {
            deps.node.changed.notify_one();
        }
    });

    let mut sent: Option<Value> = None;
    let mut sent_at: Option<tokio::time::Instant> = None;
    let mut reported_cidrs = String::new();
    let (mut announced, mut unschedulable) = (false, false);
    let mut runtime = status::RuntimeHealth::default();
    let mut unready_checks = 0u32;
    let mut _labelling = tokio::task::JoinSet::new();
    // Restarts of the runtime run as a task: one may take minutes, and the status must be updated meanwhile.
    let mut revival = tokio::task::JoinSet::new();
    let mut updates = UpdateWatch::default();

    loop {
        let old = match deps.node_informer.get_typed("", &deps.config.node_name) {
            Some(node) => node,
            None => {
                answered(deps, nodes.get_opt(&deps.config.node_name)).await.ok().flatten().unwrap_or_default()
            }
        };
        if old.metadata.uid.is_some() && *deps.node.uid.lock() != old.metadata.uid {
            let earlier_uid = std::mem::replace(&mut *deps.node.uid.lock(), old.metadata.uid.clone());
            // `kubectl describe node` shows only the events that have the Node's UID.
            if earlier_uid.is_none() {
                deps.events.normal(&deps.node.reference(), "Starting", "Starting kubelet.");
            }

            let enter = crate::volumes::csi::registration::enter_again(deps.csi.clone());
            deps.tasks.spawn(deps.tasks.shutdown.clone().run_until_cancelled_owned(enter));
            _labelling = registration::update(deps, &old).await;
        }

        let spec = old.spec.clone().unwrap_or_default();
        let cidrs = spec.pod_cidrs.map(|all| all.join(",")).or(spec.pod_cidr).unwrap_or_default();
        // Runtimes that write their own network configuration need the pod CIDRs; others ignore them.
        if !cidrs.is_empty()
            && cidrs != reported_cidrs
            && status::unless_slow(deps.cri.update_pod_cidr(cidrs.clone())).await.is_some()
        {
            reported_cidrs = cidrs;
        }

        if old.spec.is_some() {
            restore_labels(deps, &old).await;
            label_runtimes(deps, &old).await;
            if std::mem::replace(&mut unschedulable, spec.unschedulable == Some(true)) != unschedulable {
                announce_state(deps, if unschedulable { "NodeNotSchedulable" } else { "NodeSchedulable" });
            }
        }

        let old_status = old.status.clone().unwrap_or_default();
        let (new, ready) = status::compute(deps, &old_status, runtime.ask(&deps.cri).await).await;
        let comparable = status::comparable(&new);
        let overdue = sent_at.is_none_or(|at| at.elapsed() >= deps.config.node_status_report_frequency);
        if overdue || sent.as_ref() != Some(&comparable) || status::contradicts(&old_status, &new) {
            match send_status(deps, &old_status, &new).await {
                Ok(()) => {
                    deps.csi.set_reported(new.volumes_in_use.clone().unwrap_or_default());
                    announce(deps, &old_status, &new, &mut announced);
                    deps.config.ready.send_replace(ready);
                    sent = Some(comparable);
                    sent_at = Some(tokio::time::Instant::now());
                }
                Err(error) => {
                    sent = None;
                    if !matches!(error, RequestError::Unreachable) {
                        tracing::warn!(
                            node = deps.config.node_name,
                            %error,
                            "failed to update the node's status; will retry"
                        );
                    }
                }
            }
        }

        revival.try_join_next();
        if runtime.is_down() && revival.is_empty() {
            let deps = deps.clone();
            revival.spawn(async move { revive_runtime(&deps).await });
        }
        if is_update_due(deps, &mut updates) && revival.is_empty() {
            updates.postpone();
            let deps = deps.clone();
            revival.spawn(async move { restart_runtime(&deps).await });
        }

        let settled = sent.is_some() && ready && !runtime.is_down();
        unready_checks = if settled { 0 } else { unready_checks + 1 };
        if unready_checks == CHECKS_BEFORE_WARNING
            && let Some(condition) = new.conditions.iter().flatten().find(|c| c.type_ == "Ready" && !ready)
        {
            tracing::warn!(reason = condition.message, "the node is not ready");
        }

        let pause = if settled {
            let period = deps.config.node_status_report_frequency;
            period.saturating_sub(sent_at.map_or(Duration::ZERO, |at| at.elapsed()))
        } else if unready_checks < if sent.is_some() { 240 } else { 20 } {
            RECHECK
        } else {
            RECHECK_LATER
        };
        tokio::select! {
            _ = deps.tasks.shutdown.cancelled() => return,
            _ = deps.node.changed.notified() => {
                // Debounce: pod and image changes come in bursts.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            _ = tokio::time::sleep(pause) => {}
            () = runtime_needs_attention(deps, &mut updates) => {}
        }
    }
}

/// Sets the Node's platform labels (operating system and architecture) again, if they were removed or changed.
async fn restore_labels(deps: &StatusDependencies, node: &Node) {
    let has = |key: &str| node.metadata.labels.as_ref()?.get(key).map(String::as_str);
    let labels = std::collections::BTreeMap::from(status::platform_labels());
    if labels.iter().all(|(key, value)| has(key) == Some(*value)) {
        return;
    }
    let (nodes, patch) =
        (deps.client.all::<Node>(), kube::api::Patch::Merge(json!({"metadata": {"labels": labels}})));
    if let Err(error) =
        answered(deps, nodes.patch_status(&deps.config.node_name, &Default::default(), &patch)).await
    {
        tracing::debug!(%error, "failed to restore the node's labels");
    }
}

/// Labels the Node with the OCI runtimes that the managed containerd was started with. Does nothing for an external
/// container runtime.
async fn label_runtimes(deps: &StatusDependencies, node: &Node) {
    if deps.config.container_runtime_endpoint.is_some() {
        return;
    }
    let runtimes = deps.config.containerd.started_runtimes();
    let Some(patch) = runtimes.and_then(|runtimes| runtime_labels::patch(node, &runtimes)) else { return };

    let nodes = deps.client.all::<Node>();
    let patch = kube::api::Patch::Merge(patch);
    if let Err(error) =
        answered(deps, nodes.patch_status(&deps.config.node_name, &Default::default(), &patch)).await
    {
        tracing::debug!(%error, "failed to label the node with its runtimes");
    }
}

/// Starts the kubelet's own containerd again if it does not answer. The new process adopts the running shims. Does
/// nothing for an external container runtime.
async fn revive_runtime(deps: &StatusDependencies) {
    if deps.config.container_runtime_endpoint.is_some() || deps.cri.version().await.is_ok() {
        return;
    }
    restart_runtime(deps).await;
}

/// Starts the kubelet's own containerd, replacing a process that has exited, hangs or is outdated. A failure is only
/// logged.
async fn restart_runtime(deps: &StatusDependencies) {
    eviction::make_room(&deps.config.root_dir);
    if let Err(error) = deps.config.containerd.ensure().await {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to restart containerd; no container can start on this node until it runs"
        );
    } else if let Ok(answer) = deps.cri.version().await {
        *deps.runtime.version.lock() = answer.runtime_version;
        deps.node.changed.notify_one();
    }
}

/// Whether the kubelet's own containerd is due for a restart, because its program on disk was replaced a while ago.
/// `updates` remembers the new program, and when to try it. Always false for an external container runtime.
fn is_update_due(deps: &StatusDependencies, updates: &mut UpdateWatch) -> bool {
    if deps.config.container_runtime_endpoint.is_none() {
        updates.look(&deps.config.containerd);
    }
    updates.is_due()
}

/// Polls the container runtime, and returns once it has a problem or its program on disk was replaced.
async fn runtime_needs_attention(deps: &StatusDependencies, updates: &mut UpdateWatch) {
    loop {
        tokio::time::sleep(RUNTIME_CHECK).await;
        if is_update_due(deps, updates) || !status::runtime_problems(&deps.cri.status(false).await).is_empty()
        {
            return;
        }
    }
}

/// Patches the Node's status from `old` to `new`. If the Node was deleted, this registers it again and returns an
/// error, so that the caller sends the status once more.
async fn send_status(
    deps: &StatusDependencies,
    old: &NodeStatus,
    new: &NodeStatus,
) -> Result<(), RequestError> {
    let old = serde_json::to_value(old)?;
    let mut new = serde_json::to_value(new)?;
    if old["addresses"] != new["addresses"]
        && !old["addresses"].is_null()
        && let Some(list) = new["addresses"].as_array_mut()
    {
        list.push(json!({"$patch": "replace"}));
    }

    let mut patch = crate::model::status_patch::difference(&old, &new).unwrap_or_else(|| json!({}));
    // This field is always sent: `old` may be behind the API, and a volume that the API does not list may be detached.
    patch["volumesInUse"] = new["volumesInUse"].take();
    let plugin_resources = deps.devices.counts();
    for field in ["capacity", "allocatable"] {
        patch[field] = amounts_patch(&old[field], &new[field], |name| plugin_resources.contains_key(name));
    }

    // Every condition gets a new heartbeat time; fields of other writers are left alone.
    let body = json!({"status": patch});
    let request = http::Request::patch(format!("/api/v1/nodes/{}/status", deps.config.node_name))
        .header(http::header::CONTENT_TYPE, "application/strategic-merge-patch+json")
        .body(body.to_string().into_bytes())?;
    let client = deps.client.kube();
    let attempt = async {
        match client.request_text(request).await {
            Err(kube::Error::Api(status)) if status.code == 404 && deps.config.register_node => {
                // The Node was deleted while this kubelet is running.
                registration::create(deps).await?;
                Ok(false)
            }
            result => result.map(|_| true),
        }
    };
    match answered(deps, attempt).await? {
        true => Ok(()),
        false => Err(RequestError::NodeRegisteredAgain),
    }
}

/// Builds the patch for the Node's `capacity` or `allocatable`, from `old` to `new`. As `old` may be behind the API,
/// the patch has every resource that the kubelet or a device plugin reports; `has_plugin` says whether a device plugin
/// reports the named resource. Extended resources of other writers are included only if they change.
fn amounts_patch(old: &Value, new: &Value, has_plugin: impl Fn(&str) -> bool) -> Value {
    let mut patch = new.as_object().cloned().unwrap_or_default();
    patch.retain(|name, amount| !name.contains('/') || has_plugin(name) || old.get(name) != Some(&*amount));
    for name in old.as_object().into_iter().flat_map(|old| old.keys()) {
        if new.get(name).is_none() && (name.contains('/') || name.starts_with("hugepages-")) {
            patch.insert(name.clone(), Value::Null);
        }
    }
    Value::Object(patch)
}

/// Records events for the Ready and pressure conditions that differ between `old` and `new`. `announced` is false until
/// the first call, which records an event for each of these conditions, and one for a reboot if the boot ID has
/// changed.
fn announce(deps: &StatusDependencies, old: &NodeStatus, new: &NodeStatus, announced: &mut bool) {
    let get = |s: &NodeStatus, kind: &str| {
        s.conditions.iter().flatten().find(|c| c.type_ == kind).map(|c| c.status.clone()).unwrap_or_default()
    };

    let name = &deps.config.node_name;
    let boot_id =
        |status: &NodeStatus| status.node_info.as_ref().map(|info| info.boot_id.clone()).unwrap_or_default();
    if !*announced && !boot_id(old).is_empty() && boot_id(old) != boot_id(new) {
        let text = format!("Node {name} has been rebooted, boot id: {}", boot_id(new));
        deps.events.warning(&deps.node.reference(), "Rebooted", text);
    }

    for (kind, yes, no) in [
        ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
        ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
        ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
        ("Ready", "NodeReady", "NodeNotReady"),
    ] {
        let (was, is) = (get(old, kind), get(new, kind));
        if was != is || !*announced {
            announce_state(deps, if is == "True" { yes } else { no });
        }
    }
    *announced = true;
}

/// Records an event with the reason `state`, such as `NodeReady`, for the Node.
fn announce_state(deps: &StatusDependencies, state: &str) {
    deps.events.normal(
        &deps.node.reference(),
        state,
        format!("Node {} status is now: {state}", deps.config.node_name),
    );
}
