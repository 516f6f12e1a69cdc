//! The writes for a dead node. Several servers make them at once, so each has a precondition.

use std::collections::BTreeSet;

use client::{Client, EventRecorder, reference};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use kube::api::{ListParams, Patch, PatchParams};
use metrics::Family;
use pod_rules::zones::zone_of;
use serde_json::{Value, json};

use super::stateless::{self, Owners, UNREACHABLE, controller};

/// The ReplicaSet controller adds a spare for a pod that is unready for this reason. The pod's kubelet overwrites the
/// condition when it returns, so nobody has to withdraw the request.
const REASON: &str = "ReplacedEarly";
/// While Ready has this reason, the taint evicts nothing. The node controller replaces it after its grace period.
const FOUND_SILENT: &str = "NodeSilent";
/// A step that times out starts over. One by one, the pods that stay could use up each step on a slow API server.
const PODS_AT_ONCE: usize = 16;

pub struct DeadNode<'a> {
    pub client: &'a Client,
    pub events: &'a EventRecorder,
    pub spares: &'a Family,
    pub name: &'a str,
    /// Whether the servers have agreed on a deleted Node, rather than on a late Lease.
    pub is_deleted: bool,
    /// Whether the node controller may still be making the pods unready, which would overwrite a request for a spare.
    pub skips_ready_pods: bool,
    /// The servers that get no answer from it.
    pub witnesses: String,
    /// The zones in which Kubernetes suspends evictions at present.
    pub halted_zones: &'a BTreeSet<String>,
}

impl DeadNode<'_> {
    /// Takes the next step. Returns whether it got as far as the pods.
    pub async fn advance(&self) -> kube::Result<bool> {
        let Some(node) = self.client.all::<Node>().get_opt(self.name).await? else {
            return self.request_spares().await;
        };
        if self.is_deleted {
            // It has registered again meanwhile.
            return Ok(false);
        }

        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        if conditions.any(|condition| condition.type_ == "Ready" && condition.status != "Unknown") {
            self.mark_unknown(&node).await?;
            return Ok(false);
        }

        // The node controller's taint keeps the spares off the node, and comes at its rate for the zone.
        if !stateless::taints(&node)
            .iter()
            .any(|taint| taint.key == UNREACHABLE && taint.effect == "NoExecute")
        {
            tracing::debug!(node = self.name, "waiting for the node controller to taint the dead node");
            return Ok(false);
        }
        if self.halted_zones.contains(&zone_of(&node)) {
            tracing::debug!(node = self.name, "requesting no spares while most of the node's zone is down");
            return Ok(false);
        }

        self.request_spares().await
    }

    async fn request_spares(&self) -> kube::Result<bool> {
        let on_node = format!("spec.nodeName={},status.phase!=Succeeded,status.phase!=Failed", self.name);
        let mut pods = self.client.all::<Pod>().list(&ListParams::default().fields(&on_node)).await?.items;
        pods.retain(|pod| lacks_request(pod, self.skips_ready_pods));

        let mut outcome = Ok(true);
        for batch in pods.chunks(PODS_AT_ONCE) {
            let requests = Vec::from_iter(batch.iter().map(|pod| self.request_spare(pod)));
            // A refusal for one pod must not hold up the others.
            for requested in futures::future::join_all(requests).await {
                outcome = requested.and(outcome);
            }
        }
        outcome
    }

    fn evidence(&self) -> String {
        let sign = if self.is_deleted { "was deleted" } else { "has missed its heartbeat" };
        format!("Node {} {sign} and does not answer probes from {}.", self.name, self.witnesses)
    }

    /// A kubelet that returns undoes this by itself.
    async fn mark_unknown(&self, node: &Node) -> kube::Result<()> {
        let condition = json!({"type": "Ready", "status": "Unknown", "reason": FOUND_SILENT,
            "message": self.evidence(), "lastTransitionTime": Time(Timestamp::now())});
        let patch = json!({"metadata": {"resourceVersion": node.resource_version()},
            "status": {"conditions": [condition]}});
        self.client
            .all::<Node>()
            .patch_status(self.name, &PatchParams::default(), &Patch::Strategic(patch))
            .await?;

        tracing::warn!(node = self.name, servers = self.witnesses, "marked a silent node as unreachable");
        Ok(())
    }

    async fn owners(&self, namespace: &str, pod: &Pod) -> kube::Result<Owners> {
        let mut owners = Owners::default();
        if let Some(owner) = controller(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet") {
            owners.replica_set = self.client.namespaced(namespace).get_opt(&owner.name).await?;
        }
        if let Some(owner) = owners.replica_set.as_ref().and_then(|set| controller(&set.metadata)) {
            owners.deployment = self.client.namespaced(namespace).get_opt(&owner.name).await?;
        }
        Ok(owners)
    }

    async fn request_spare(&self, pod: &Pod) -> kube::Result<()> {
        let namespace = pod.namespace().unwrap_or_default();
        let name = pod.name_any();
        if let Err(reason) = stateless::may_run_twice(pod, &self.owners(&namespace, pod).await?) {
            tracing::debug!(namespace, pod = name, ?reason, "a pod of a dead node gets no spare");
            return Ok(());
        }

        let message = format!(
            "{} The pod's ReplicaSet adds a spare, and keeps the pod that is ready first.",
            self.evidence()
        );
        let patch = Patch::Strategic(request(pod, &message));
        self.client
            .namespaced::<Pod>(&namespace)
            .patch_status(&name, &PatchParams::default(), &patch)
            .await?;

        tracing::info!(namespace, pod = name, node = self.name, "requested a spare for a pod of a dead node");
        self.events.warning(&reference(pod), REASON, message);
        self.spares.inc(&[]);
        Ok(())
    }
}

fn lacks_request(pod: &Pod, skips_ready_pods: bool) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_skipped = conditions.find(|condition| condition.type_ == "Ready").is_some_and(|ready| {
        if ready.status == "True" { skips_ready_pods } else { ready.reason.as_deref() == Some(REASON) }
    });
    !is_skipped && pod.metadata.deletion_timestamp.is_none()
}

/// The patch of a pod's status that requests a spare.
fn request(pod: &Pod, message: &str) -> Value {
    let condition = json!({"type": "Ready", "status": "False", "reason": REASON,
        "message": message, "lastTransitionTime": Time(Timestamp::now())});
    json!({"metadata": {"resourceVersion": pod.resource_version()}, "status": {"conditions": [condition]}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spare_is_requested_once_and_after_the_node_controllers_write() {
        let ready = |status: &str| json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
        for (pod, at_first, later) in [
            (json!({}), true, true),
            (ready("False"), true, true),
            (ready("True"), false, true),
            (request(&Pod::default(), ""), false, false),
            (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), false, false),
        ] {
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!([lacks_request(&pod, true), lacks_request(&pod, false)], [at_first, later], "{pod:?}");
        }
    }
}
