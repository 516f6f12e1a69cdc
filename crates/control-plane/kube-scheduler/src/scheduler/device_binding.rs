//! PreBind for a pod's ResourceClaims: writes allocations and reservations, and waits for the devices' binding
//! conditions before the pod itself is bound.

use std::sync::Arc;

use client::Client;
use k8s_openapi::api::core::v1::Pod as ApiPod;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim, ResourceClaimConsumerReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use pod_rules::claims;
use serde_json::json;
use tokio::time::Instant;

use super::Shared;
use super::binding::{BindError, Placement};
use super::reporter::{Reporter, reference};
use crate::cache::inventory::Inventory;
use crate::plugins::devices::extended::ANNOTATION;
use crate::plugins::devices::{Allocations, Readiness, readiness};
use crate::pod::Pod;

const CONFLICTS_MAX: u32 = 5;

/// Why a pod cannot use its claims.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("create claim for extended resources {namespace}/: {source}")]
    Create { namespace: String, source: kube::Error },
    #[error("update pod {pod} ExtendedResourceClaimStatus: {source}")]
    PodStatus { pod: String, source: kube::Error },
    #[error("get updated claim {claim}: {source}")]
    Read { claim: String, source: kube::Error },
    #[error("add reservation to claim {claim}: {source}")]
    Reserve { claim: String, source: kube::Error },
    #[error("too many conflicts")]
    Conflicts,
    #[error("claim {0} got deleted in the meantime")]
    Deleted(String),
    #[error("claim {0} got allocated elsewhere in the meantime")]
    AllocatedElsewhere(String),
    #[error("claim {0} got deallocated elsewhere in the meantime")]
    DeallocatedElsewhere(String),
    /// A device reports that it cannot be bound.
    #[error("{0}")]
    Failed(String),
    #[error("device binding timeout")]
    TimedOut,
}

fn name(claim: &ResourceClaim) -> (&str, &str) {
    let meta = &claim.metadata;
    (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// Returns once the pod can use all its claims. On error the pod must be rescheduled.
pub(super) async fn bind(reporter: &Reporter, placement: &Placement) -> Result<(), BindError> {
    let Reporter { client, shared, metrics, .. } = reporter;
    let Placement { pod, node, devices: allocations, .. } = placement;
    let mut reserved = Vec::new();
    for (claim, allocation) in &allocations.claims {
        let made = match claim.metadata.name {
            Some(_) => None,
            None => {
                let created = create(client, shared, claim).await;
                metrics.claim_created(created.is_ok());
                Some(created?)
            }
        };
        let claim = made.as_ref().unwrap_or(claim);
        let written = reserve(client, pod, claim, allocation.as_ref()).await?;
        shared.state.lock().snapshot.devices.keep_written(written.clone());
        if made.is_some() {
            report_extended(client, pod, &written, allocations).await?;
        }
        reserved.push(written);
    }
    if reserved.iter().all(|claim| readiness(claim) == Readiness::Ready) {
        return Ok(());
    }

    let text = format!("waiting for binding conditions for device on node {node}");
    reporter.recorder.normal(&reference(pod), "BindingConditionsPending", text);
    let ready = placement.wait(shared, |snapshot, _| {
        reserved.iter().try_fold(true, |all, claim| Ok(is_ready(&snapshot.devices, pod, claim)? && all))
    });
    let began = Instant::now();
    let (status, outcome) = match tokio::time::timeout(reporter.profile.device_binding_timeout, ready).await {
        Ok(Ok(())) => ("success", Ok(())),
        Ok(Err(why)) => ("failure", Err(why)),
        Err(_) => ("timeout", Err(ClaimError::TimedOut.into())),
    };
    for driver in reserved.iter().flat_map(drivers_with_binding_conditions) {
        metrics.device_awaited(&pod.scheduler_name, &driver, status, began.elapsed());
    }
    outcome
}

/// Whether the devices that were `reserved` for the pod are ready; an error if they have failed or are no longer its own.
fn is_ready(inventory: &Inventory, pod: &Pod, reserved: &ResourceClaim) -> Result<bool, ClaimError> {
    let (namespace, name) = name(reserved);
    let key = || format!("{namespace}/{name}");
    let claim = inventory.known(reserved).ok_or_else(|| ClaimError::Deleted(key()))?;
    let consumer = consumer(pod, name);
    if !claims::reserved_for(&claim).iter().any(|other| other.uid == consumer.uid) {
        return Err(ClaimError::DeallocatedElsewhere(key()));
    }
    match readiness(&claim) {
        Readiness::Failed(why) => Err(ClaimError::Failed(why)),
        readiness => Ok(readiness == Readiness::Ready),
    }
}

/// The driver of each allocated device that has binding conditions.
fn drivers_with_binding_conditions(claim: &ResourceClaim) -> impl Iterator<Item = String> {
    let results =
        claim.status.as_ref().and_then(|s| s.allocation.as_ref()?.devices.as_ref()?.results.as_ref());
    let awaited =
        results.into_iter().flatten().filter(|r| r.binding_conditions.iter().any(|c| !c.is_empty()));
    awaited.map(|result| result.driver.clone())
}

/// Creates the claim for a pod's extended resources.
async fn create(
    client: &Client,
    shared: &Shared,
    claim: &ResourceClaim,
) -> Result<Arc<ResourceClaim>, ClaimError> {
    let mut claim = claim.clone();
    claim.metadata.uid = None;
    let namespace = claim.metadata.namespace.clone().unwrap_or_default();
    let api = client.namespaced::<ResourceClaim>(&namespace);
    let made = api.create(&PostParams::default(), &claim).await;
    let made = made.map_err(|source| ClaimError::Create { namespace, source })?;
    // Cache it immediately, so that `release` finds it after a failure.
    shared.state.lock().snapshot.devices.keep_written(made.clone());
    Ok(Arc::new(made))
}

/// Publishes the mapping of containers to the claim's requests, for the kubelet.
async fn report_extended(
    client: &Client,
    pod: &Pod,
    claim: &ResourceClaim,
    allocations: &Allocations,
) -> Result<(), ClaimError> {
    let status = json!({"resourceClaimName": claim.metadata.name, "requestMappings": allocations.extended});
    let patch = json!({"metadata": {"uid": pod.uid}, "status": {"extendedResourceClaimStatus": status}});
    let api = client.namespaced::<ApiPod>(&pod.namespace);
    let written = api.patch_status(&pod.name, &PatchParams::default(), &Patch::Strategic(patch)).await;
    written.map(drop).map_err(|source| ClaimError::PodStatus { pod: pod.key(), source })
}

/// The consumer that a pod's claim is reserved for: its group, if the claim is shared, or the pod itself.
fn consumer(pod: &Pod, claim: &str) -> ResourceClaimConsumerReference {
    let member = pod.member.as_ref().filter(|member| member.shared_claims.contains(claim));
    match (member, &pod.group) {
        (Some(member), Some(group)) => claims::consumer_group(group, &member.uid),
        _ => ResourceClaimConsumerReference {
            api_group: None,
            resource: "pods".into(),
            name: pod.name.clone(),
            uid: pod.uid.clone(),
        },
    }
}

/// Whether two allocations have the same devices, ignoring their timestamps.
fn is_same(a: &AllocationResult, b: &AllocationResult) -> bool {
    a.devices == b.devices && a.node_selector == b.node_selector
}

/// Writes the new allocation, if any, and adds the pod to the claim's consumers.
async fn reserve(
    client: &Client,
    pod: &Pod,
    claim: &ResourceClaim,
    allocation: Option<&AllocationResult>,
) -> Result<ResourceClaim, ClaimError> {
    let (namespace, name) = name(claim);
    let api = client.namespaced::<ResourceClaim>(namespace);
    let params = PostParams::default();
    let key = || format!("{namespace}/{name}");
    let uid = &claim.metadata.uid;
    let expected = allocation.or(claim.status.as_ref().and_then(|status| status.allocation.as_ref()));
    let mut claim = claim.clone();
    let consumer = consumer(pod, name);
    for attempt in 0.. {
        // Another pod of the group may be writing the same claim.
        if attempt > 0 || claim.metadata.resource_version.is_none() {
            claim = api.get(name).await.map_err(|source| ClaimError::Read { claim: key(), source })?;
        }
        if claim.metadata.uid != *uid || claim.metadata.deletion_timestamp.is_some() {
            return Err(ClaimError::Deleted(key()));
        }
        // The node was chosen for the expected devices, and may not reach any others.
        let allocation = match claim.status.as_ref().and_then(|status| status.allocation.as_ref()) {
            Some(written) if expected.is_some_and(|expected| is_same(written, expected)) => None,
            Some(_) => return Err(ClaimError::AllocatedElsewhere(key())),
            None => Some(allocation.ok_or_else(|| ClaimError::DeallocatedElsewhere(key()))?),
        };
        if claims::reserved_for(&claim).iter().any(|other| other.uid == consumer.uid) {
            return Ok(claim);
        }

        let write = async {
            if let Some(allocation) = allocation {
                let finalizers = claim.metadata.finalizers.get_or_insert_default();
                if !finalizers.iter().any(|f| f == claims::FINALIZER) {
                    finalizers.push(claims::FINALIZER.to_owned());
                    claim = api.replace(name, &params, &claim).await?;
                }
                let mut allocation = allocation.clone();
                allocation.allocation_timestamp = Some(Time(jiff::Timestamp::now()));
                claim.status.get_or_insert_default().allocation = Some(allocation);
            }
            let status = claim.status.get_or_insert_default();
            status.reserved_for.get_or_insert_default().push(consumer.clone());
            api.replace_status(name, &params, &claim).await
        };
        match write.await {
            Ok(written) => return Ok(written),
            Err(kube::Error::Api(status)) if status.code == 409 && attempt < CONFLICTS_MAX => {}
            Err(source) => return Err(ClaimError::Reserve { claim: key(), source }),
        }
    }
    Err(ClaimError::Conflicts)
}

/// Removes the reservations of a pod whose binding failed. Its claims stay allocated, except for its extended resource
/// claim: a different node may need a different claim.
pub async fn release(client: &Client, shared: &Shared, pod: &Pod, allocations: &Allocations) {
    for (claim, _) in &allocations.claims {
        if claim.metadata.name.is_none() {
            let made = shared.state.lock().snapshot.devices.extended_claim(&pod.uid).cloned();
            if let Some(made) = made
                && let Err(error) = delete(client, &made).await
            {
                tracing::warn!(
                    claim = made.metadata.name.as_deref(),
                    pod = pod.key(),
                    %error,
                    "failed to delete the ResourceClaim for the pod's extended resources"
                );
            }
            continue;
        }
        let (namespace, name) = name(claim);
        // Other pods of the group may still need the claim.
        if pod.member.as_ref().is_some_and(|member| member.shared_claims.contains(name)) {
            continue;
        }
        let patch = json!({"metadata": {"uid": claim.metadata.uid},
            "status": {"reservedFor": [{"$patch": "delete", "uid": pod.uid}]}});
        let api = client.namespaced::<ResourceClaim>(namespace);
        let written = api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        match written {
            // The response also shows an allocation whose write seemed to fail.
            Ok(written) => shared.state.lock().snapshot.devices.keep_written(written),
            Err(error) => {
                tracing::debug!(claim = name, namespace, %error, "failed to remove the pod's reservation");
            }
        }
    }
}

/// Deletes a claim that the scheduler created, even though it is marked as in use.
async fn delete(client: &Client, claim: &ResourceClaim) -> kube::Result<()> {
    let (namespace, name) = name(claim);
    let api = client.namespaced::<ResourceClaim>(namespace);
    let patch = json!({"metadata": {"uid": claim.metadata.uid, "finalizers": null}});
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    api.delete(name, &DeleteParams::default()).await.map(drop)
}

/// Clears an allocation that makes its pod unschedulable on every node.
pub async fn deallocate(client: &Client, shared: &Shared, pod_uid: &str, claim: &ResourceClaim) {
    let (namespace, name) = name(claim);
    let outcome = if claim.metadata.annotations.iter().any(|a| a.contains_key(ANNOTATION)) {
        delete(client, claim).await
    } else {
        let free = ResourceClaim { status: None, ..claim.clone() };
        let api = client.namespaced::<ResourceClaim>(namespace);
        api.replace_status(name, &PostParams::default(), &free).await.map(drop)
    };
    let Err(error) = outcome else { return };
    tracing::debug!(claim = name, namespace, %error, "failed to deallocate the claim");

    // The pod would otherwise wait for a change of the claim.
    let mut state = shared.state.lock();
    if !state.queue.is_in_flight(pod_uid) {
        state.queue.back_off(pod_uid, Instant::now());
        shared.wake.notify_one();
    }
}
