//! Binds a pod to the node that it is assumed on, after binding its volumes and devices (PreBind). However the binding
//! ends, the pod's reservations are given up in one place.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Binding, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::device_binding::{self, ClaimError};
use super::reporter::{Reporter, reference};
use super::volume_binding::{self, VolumeError};
use super::{Shared, failed_binding};
use crate::cache::node::Node;
use crate::cache::snapshot::Snapshot;
use crate::metrics::{Ended, ExtensionPoint};
use crate::plugins::devices::Allocations;
use crate::plugins::volumes::{self, Bindings};
use crate::plugins::{Rejection, rows};
use crate::pod::Pod;
use crate::queue::Event;

/// Why a pod was not bound.
#[derive(Debug, thiserror::Error)]
pub(super) enum BindError {
    #[error("running PreBind plugin \"VolumeBinding\": binding volumes: {0}")]
    Volumes(#[from] VolumeError),
    #[error("running PreBind plugin \"DynamicResources\": {0}")]
    Devices(#[from] ClaimError),
    /// PreBind was interrupted. The message names preemption, because the other causes are never reported.
    #[error("preempted by DefaultPreemption")]
    Interrupted,
    #[error("node {0:?} not found")]
    NodeGone(String),
    #[error("the selected node is no longer feasible: {}", .0.reasons.join(", "))]
    Infeasible(Rejection),
    #[error("binding rejected: {0}")]
    Rejected(kube::Error),
}

/// A pod that is assumed on a node but not bound yet, with the volumes and devices that were chosen for it there.
pub(super) struct Placement {
    pub pod: Arc<Pod>,
    pub node: String,
    pub volumes: Bindings,
    pub devices: Allocations,
    /// Interrupts PreBind. It is cancelled when the pod is preempted, deleted or bound by another client, or the
    /// scheduler stops. `None` if the pod needs no PreBind.
    interrupt: Option<CancellationToken>,
}

impl Placement {
    /// Creates a placement. If the pod needs PreBind (it has volumes to bind or devices to allocate), also registers
    /// the token that can interrupt it.
    pub(super) fn new(
        shared: &Shared,
        pod: Arc<Pod>,
        node: String,
        volumes: Bindings,
        devices: Allocations,
    ) -> Placement {
        let interrupt = (!volumes.is_empty() || !devices.is_empty()).then(|| shared.shutdown.child_token());
        if let Some(interrupt) = &interrupt {
            let mut state = shared.state.lock();
            if state.is_waiting(&pod.uid) {
                state.in_pre_bind.insert(pod.uid.clone(), interrupt.clone());
            } else {
                interrupt.cancel();
            }
        }
        Placement { pod, node, volumes, devices, interrupt }
    }

    /// Returns the pod's node from the snapshot. Fails if PreBind was interrupted, or the node is gone.
    fn check<'s>(&self, snapshot: &'s Snapshot) -> Result<&'s Node, BindError> {
        if self.interrupt.as_ref().is_some_and(CancellationToken::is_cancelled) {
            return Err(BindError::Interrupted);
        }
        snapshot
            .node(&self.node)
            .filter(|node| node.known)
            .ok_or_else(|| BindError::NodeGone(self.node.clone()))
    }

    /// Waits during PreBind until `is_done` returns true for the snapshot and the pod's node. Fails if PreBind is
    /// interrupted. Only waits are interrupted, never writes, whose outcome would then be unknown.
    pub(super) async fn wait(
        &self,
        shared: &Shared,
        is_done: impl Fn(&Snapshot, &Node) -> Result<bool, BindError>,
    ) -> Result<(), BindError> {
        let mut changes = shared.pre_bind_changes.subscribe();
        let interrupt = self.interrupt.as_ref().unwrap_or(&shared.shutdown);
        loop {
            {
                let state = shared.state.lock();
                if is_done(&state.snapshot, self.check(&state.snapshot)?)? {
                    return Ok(());
                }
            }
            let Some(Ok(())) = interrupt.run_until_cancelled(changes.changed()).await else {
                return Err(BindError::Interrupted);
            };
        }
    }
}

impl Reporter {
    /// Binds the pod to its chosen node, once its volumes and devices are ready. A failure releases what was reserved
    /// for the pod, and queues it again. `began` is the start of the scheduling attempt. `permit` limits how many pods
    /// have writes in flight, and is released before a wait for volumes or devices.
    ///
    /// The steps are boxed, because a task is as large as its largest step.
    pub(super) async fn bind(self, placement: Placement, began: Instant, permit: OwnedSemaphorePermit) {
        let pod = &placement.pod;
        let (attempts, flushed) = {
            let state = self.shared.state.lock();
            (state.queue.attempts(&pod.uid), state.queue.was_flushed(&pod.uid))
        };

        let mut outcome = Ok(());
        if placement.interrupt.is_some() {
            // The nomination tells autoscalers that the node is needed, and tells the next scheduler which node was
            // chosen.
            Box::pin(self.nominate(pod, &placement.node).send()).await;
            // Other pods are bound while this one waits.
            drop(permit);
            outcome = self.measure(ExtensionPoint::PreBind, Box::pin(self.pre_bind(&placement))).await;
        }
        if outcome.is_ok() {
            outcome = self.measure(ExtensionPoint::Bind, Box::pin(self.bind_pod(pod, &placement.node))).await;
        }

        let ended = if outcome.is_ok() { Ended::Scheduled } else { Ended::Error };
        self.metrics.ended(&pod.scheduler_name, ended, began.elapsed());
        match outcome {
            Ok(()) => {
                self.forget_claims(&placement);
                if let Some((attempts, since)) = attempts {
                    self.metrics.bound(attempts, since.elapsed(), flushed);
                }
            }
            // This scheduler is stopping. The next one continues from the writes that were made.
            Err(BindError::Interrupted) if self.shared.shutdown.is_cancelled() => {}
            Err(error) => Box::pin(self.unreserve(&placement, error.to_string())).await,
        }
    }

    /// Runs `step`, and records its duration and outcome in the metrics of the extension point.
    async fn measure(
        &self,
        point: ExtensionPoint,
        step: impl Future<Output = Result<(), BindError>>,
    ) -> Result<(), BindError> {
        let began = Instant::now();
        let outcome = step.await;
        let status = if outcome.is_ok() { "Success" } else { "Error" };
        self.metrics.extension_point(point, status, &self.profile.name, began.elapsed());
        outcome
    }

    /// Binds the pod's volumes and devices, and waits until they are ready.
    async fn pre_bind(&self, placement: &Placement) -> Result<(), BindError> {
        placement.check(&self.shared.state.lock().snapshot)?;
        volume_binding::bind(self, placement).await?;
        device_binding::bind(self, placement).await?;
        self.end_pre_bind(placement)
    }

    /// Ends PreBind by checking the node and the volumes again. PreBind may have taken minutes, and only the pod's
    /// resources on the node were reserved.
    fn end_pre_bind(&self, placement: &Placement) -> Result<(), BindError> {
        let mut state = self.shared.state.lock();
        let node = placement.check(&state.snapshot)?;

        // Ignore the rejections that preemption could resolve. They are about capacity, and by now the pod itself is
        // counted on the node.
        let refused = rows::row(&self.profile, &placement.pod, node).refused;
        if let Some(rejection) = refused.filter(|rejection| !rejection.resolvable) {
            return Err(BindError::Infeasible(Arc::unwrap_or_clone(rejection)));
        }
        volumes::of_pod(&self.profile, &placement.pod, &state.snapshot)
            .and_then(|own| volumes::binding(&state.snapshot.storage, own.as_ref(), node))
            .map_err(BindError::Infeasible)?;

        state.in_pre_bind.remove(&placement.pod.uid);
        Ok(())
    }

    /// Undoes a placement after its binding has failed: releases the pod's reservations, queues the pod for another
    /// attempt, and reports `message`.
    async fn unreserve(&self, placement: &Placement, message: String) {
        let pod = &placement.pod;
        let is_bound = {
            let state = self.shared.state.lock();
            !state.is_waiting(&pod.uid) && state.snapshot.placed(&pod.uid).is_some()
        };
        // A pod that somebody else has bound needs its reservations.
        if !is_bound {
            device_binding::release(&self.client, &self.shared, pod, &placement.devices).await;
        }
        self.forget_claims(placement);

        let report = self.failed(pod, "SchedulerError", &message, Some(""));
        self.shared.state.lock().not_bound(&pod.uid);
        self.shared.wake.notify_one();
        report.send().await;
    }

    /// Once a binding has succeeded or failed, drops the scheduler's in-memory reservations of the placement's volumes
    /// and devices, and requeues the pods that may be waiting for them.
    fn forget_claims(&self, Placement { volumes, devices, .. }: &Placement) {
        if volumes.is_empty() && devices.is_empty() {
            return;
        }
        let mut state = self.shared.state.lock();
        state.forget_claims(volumes, devices);
        if !volumes.is_empty() {
            state.queue.cluster_changed(Event::Storage, Instant::now());
        }
        if !devices.is_empty() {
            state.queue.cluster_changed(Event::Devices, Instant::now());
        }
        self.shared.wake.notify_one();
    }

    /// Binds the pod to `node` in the API, and records the `Scheduled` event. A request that failed but took effect
    /// counts as a success.
    async fn bind_pod(&self, pod: &Pod, node: &str) -> Result<(), BindError> {
        let by_extender = match &self.binder {
            Some(binder) => binder.bind(pod, node).await,
            None => None,
        };
        let outcome = match by_extender {
            Some(outcome) => outcome,
            None => failed_binding::repeat(|| self.send_binding(pod, node)).await,
        };

        if let Err(error) = outcome {
            let pods = self.client.namespaced(&pod.namespace);
            if !Box::pin(failed_binding::took_effect(&pods, pod, node, &error)).await {
                return Err(BindError::Rejected(error));
            }
        }
        let message = format!("Successfully assigned {} to {node}", pod.key());
        self.recorder.normal(&reference(pod), "Scheduled", message);
        Ok(())
    }

    /// Sends one binding request to the API server.
    async fn send_binding(&self, pod: &Pod, node: &str) -> Result<(), kube::Error> {
        let binding = Binding {
            metadata: ObjectMeta {
                name: Some(pod.name.clone()),
                namespace: Some(pod.namespace.clone()),
                uid: Some(pod.uid.clone()),
                ..ObjectMeta::default()
            },
            target: ObjectReference {
                kind: Some("Node".into()),
                name: Some(node.into()),
                ..ObjectReference::default()
            },
        };

        let body = serde_json::to_vec(&binding).map_err(kube::Error::SerdeError)?;
        let pods = kube::core::Request::new(["/api/v1/namespaces/", &pod.namespace, "/pods"].concat());
        let request = pods.create_subresource("binding", &pod.name, &PostParams::default(), body);
        self.client.write(request.map_err(kube::Error::BuildRequest)?).await
    }
}
