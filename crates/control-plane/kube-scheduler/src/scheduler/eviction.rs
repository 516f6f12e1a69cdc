//! Evicts the victims of a preemption, while other pods are decided.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod as ApiPod;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use serde_json::json;
use tokio::time::Instant;

use super::reporter::{Reporter, reference};
use crate::pod::Pod;

/// A preemption for a pod or a pod group.
pub(super) struct Eviction {
    /// `pod` or `podgroup`.
    pub kind: &'static str,
    pub uid: String,
    /// The node that others have to leave.
    pub place: String,
    /// They are in flight until the eviction has ended, so that they do not look for more victims.
    pub preemptors: Vec<Arc<Pod>>,
    /// The most important first.
    pub victims: Vec<Arc<Pod>>,
    /// The plugins that rejected the preemptors.
    pub refused_by: BTreeSet<&'static str>,
}

impl Reporter {
    pub(super) async fn evict(self, eviction: Eviction) {
        self.metrics.preempted(eviction.victims.len());
        if !eviction.preemptors.iter().any(|pod| self.shared.state.lock().is_waiting(&pod.uid)) {
            return;
        }
        let succeeded = self.evict_all(&eviction).await;

        let mut state = self.shared.state.lock();
        for pod in &eviction.preemptors {
            match succeeded {
                true => state.queue.unschedulable(&pod.uid, eviction.refused_by.clone(), Instant::now()),
                false => state.queue.back_off(&pod.uid, Instant::now()),
            }
        }
        self.shared.wake.notify_one();
    }

    /// The least important victims go first. Returns false at the first failure.
    async fn evict_all(&self, eviction: &Eviction) -> bool {
        for victim in eviction.victims.iter().rev() {
            match self.evict_one(eviction, victim).await {
                Ok(()) => {}
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => {
                    tracing::warn!(
                        victim = victim.key(),
                        preemptor = eviction.preemptors.first().map(|pod| pod.key()),
                        %error,
                        "failed to evict the victim pod to make room for a pod of higher priority"
                    );
                    return false;
                }
            }
        }
        true
    }

    async fn evict_one(&self, eviction: &Eviction, victim: &Pod) -> kube::Result<()> {
        let Eviction { kind, uid, place, .. } = eviction;
        let message = format!("Preempted by {kind} {uid} on node {place}");
        {
            // A victim that was only assumed may have lost its node since.
            let mut state = self.shared.state.lock();
            if state
                .snapshot
                .placed(&victim.uid)
                .is_none_or(|now| now.deleting || now.node_name != victim.node_name)
            {
                return Ok(());
            }
            if let Some(interrupt) = state.in_pre_bind.get(&victim.uid) {
                interrupt.cancel();
                state.snapshot.evicted.insert(victim.uid.clone());
                self.recorder.normal(
                    &reference(victim),
                    "Preempted",
                    format!("{message} (in kube-scheduler memory)."),
                );
                return Ok(());
            }
        }

        self.delete_victim(kind, victim).await?;
        self.recorder.normal(&reference(victim), "Preempted", message);
        let mut state = self.shared.state.lock();
        if state.snapshot.placed(&victim.uid).is_some() {
            state.snapshot.evicted.insert(victim.uid.clone());
        }
        Ok(())
    }

    async fn delete_victim(&self, kind: &str, victim: &Pod) -> kube::Result<()> {
        let pods = self.client.namespaced::<ApiPod>(&victim.namespace);
        let message = format!("{}: preempting to accommodate a higher priority {kind}", self.profile.name);
        let patch = json!({"metadata": {"uid": victim.uid}, "status": {"conditions": [{
            "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler", "message": message,
            "lastProbeTime": null, "lastTransitionTime": apimachinery::clock::Clock::system().now_rfc3339(),
            "observedGeneration": victim.generation,
        }]}});
        pods.patch_status(&victim.name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
        let same = Preconditions { uid: Some(victim.uid.clone()), ..Preconditions::default() };
        let params = DeleteParams { preconditions: Some(same), ..DeleteParams::default() };
        pods.delete(&victim.name, &params).await.map(drop)
    }
}
