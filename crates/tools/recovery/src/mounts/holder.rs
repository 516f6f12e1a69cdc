//! The holder: a pod that mounts a volume for a command, so that scheduling, attaching and the driver's secrets work as
//! for any application.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use client::pod_admission::{PodRefusal, try_pod};
use client::{ApiError, Client, JsonApi, Selection};
use k8s_openapi::api::core::v1::{self, Event};
use serde_json::json;
use tokio::task::JoinHandle;
use volume_copy::mounted::HOLDER;

use super::{Mount, best_user, is_for_one_pod, is_holder, placement};
use crate::connection::Connection;
use crate::pods::{await_deletion, delete_pod};
use crate::projects::affinity_for;
use crate::say;
use crate::typed::{Claim, Node, Pod};
use crate::volumes::{Volume, claims_of};
use crate::wait::Wait;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The image of a holder pod, which only keeps a volume mounted for a command. A node that lacks the image mounts the
/// volume all the same.
const IMAGE: &str = "isopod.local/pause:1";
/// The annotation of a holder pod (which keeps a volume mounted for a command) that its command keeps changing, to show
/// that the command still runs.
const HEARTBEAT: &str = "isopod.io/heartbeat";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
/// How often a server deletes the holder pods (which keep a volume mounted for a command) whose [`HEARTBEAT`]
/// annotation has not changed since its last look.
const SWEEP_INTERVAL: Duration = Duration::from_secs(120);

/// A pod that keeps a claim's volume mounted for this command, until this value is dropped. Servers delete the holder
/// pods of a killed command.
pub struct Holder<'a> {
    api: &'a Connection,
    pod: Pod,
    heartbeats: JoinHandle<()>,
}

impl<'a> Holder<'a> {
    /// Creates a pod that mounts `claim`. Without a `node`, the pod runs beside the claim's other pods, because most
    /// volumes attach to one node only. If there are no such pods, a new volume is made where `stored_user`, the
    /// claim's pod in the backup, could run.
    pub fn start(
        api: &'a Connection,
        claim: &Claim,
        node: Option<&str>,
        stored_user: Option<&Pod>,
    ) -> Result<Holder<'a>> {
        let mut nodes = api.list_all::<Node>().wait()?;
        nodes.retain(Node::is_ready);
        let mut pods = api.list_in::<Pod>(claim.namespace()).wait()?;
        pods.retain(|pod| nodes.iter().any(|node| pod.is_on(node.name())));
        if is_for_one_pod(claim.access_modes()) {
            delete_predecessors(api, claim, &pods)?;
        }

        let user = best_user(claim.key(), &pods);
        let node = node.or(user.and_then(Pod::node));
        let mut pod = holder_pod(claim.key(), claim.phase() == "Bound", node, &nodes)?;
        if let Some(stored) = stored_user {
            placement::label(&mut pod, stored);
            if node.is_none() && claim.phase() != "Bound" {
                placement::imitate(&mut pod, stored, &nodes);
            }
        }

        let pod = create(pod, |pod| Ok(api.create_object(pod).wait()?))?;
        let heartbeats = erased::spawn(send_heartbeats(JsonApi::clone(api), pod.clone()));
        Ok(Holder { api, pod, heartbeats })
    }

    /// Fails if a quota or a policy would refuse a pod that mounts this claim, given by namespace and name. The claim
    /// need not exist. Nothing is checked if the namespace or its default service account is missing. This is a dry
    /// run, and changes nothing.
    pub fn check_admission(api: &Connection, (scope, claim): (&str, &str)) -> Result<()> {
        // A namespace that has yet to be restored cannot be asked.
        if !super::has_default_account(api, scope)? {
            return Ok(());
        }

        let pod = holder_pod((scope, claim), false, None, &[])?;
        create(pod, |pod| match try_pod(api, scope, pod.json()).wait() {
            Err(PodRefusal::Other(error)) => Err(error.into()),
            outcome => Ok(outcome?),
        })
    }

    pub fn await_mount(&self, deadline: Instant) -> Result<Mount> {
        loop {
            if let Some(mount) = self.find_mount()? {
                return Ok(mount);
            }
            if Instant::now() > deadline {
                bail!("it could not be mounted: {}", self.explain_delay());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The volume's mount on the holder's node. `None` while the volume is not mounted yet.
    fn find_mount(&self) -> Result<Option<Mount>> {
        let api = self.api;
        let pod = api.refresh(&self.pod).wait()?.context("the pod that was to mount it has been deleted")?;
        let (scope, claim) = claims_of(&pod).next().with_context(|| {
            let message = pod.status.as_ref().and_then(|status| status.message.as_deref());
            format!("the pod that was to mount it has ended: {}", message.unwrap_or_default())
        })?;

        let claim: Claim = api.get_object(Some(scope), claim).wait()?;
        if claim.phase() != "Bound" || pod.node().is_none() {
            return Ok(None);
        }

        // Until the holder's own mount is there, the node offers another pod's mount. That must do if only one pod can
        // mount the claim.
        let waiting =
            pod.statuses().find_map(|status| status.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
        if !pod.is_running()
            && matches!(waiting, None | Some("ContainerCreating"))
            && !is_for_one_pod(claim.access_modes())
        {
            return Ok(None);
        }

        let volume = Volume::stored(&api.get_object(None, claim.volume_name()).wait()?);
        ensure!(volume.needs_mount(), "its volume {} is no CSI or NFS file system", volume.name());
        Mount::find(api, volume.mounted_on(pod.node()))
    }

    /// Says why the holder has not mounted its volume. What cannot be read is left out of the answer.
    fn explain_delay(&self) -> String {
        let events = self.api.list_in::<Event>(self.pod.namespace()).wait().unwrap_or_default();
        let current = self.api.refresh(&self.pod).wait().ok().flatten();
        cause_of_delay(current.as_ref().unwrap_or(&self.pod), &events)
    }
}

/// The last warning about `pod` among `events` that still applies, or else a remark that time has run out.
fn cause_of_delay(pod: &Pod, events: &[Event]) -> String {
    let applies = |event: &&Event| {
        let is_outdated = pod.node().is_some() && event.reason.as_deref() == Some("FailedScheduling");
        event.type_.as_deref() == Some("Warning")
            && event.involved_object.name == pod.metadata.name
            && !is_outdated
    };

    match (events.iter().rfind(applies).and_then(|event| event.message.as_deref()), pod.node()) {
        (Some(message), _) => message.trim_end_matches('.').replace(char::is_control, " "),
        (None, Some(node)) => format!("timed out while the node {node} was attaching or mounting it"),
        (None, None) => "timed out".into(),
    }
}

impl Drop for Holder<'_> {
    fn drop(&mut self) {
        self.heartbeats.abort();
        if let Err(error) = delete_pod(self.api, &self.pod, None) {
            say!("warning: failed to {error:#}");
        }
    }
}

/// Creates `pod` through `send`. If that is forbidden, it tries once more with resource limits.
fn create<T>(mut pod: Pod, send: impl Fn(&Pod) -> Result<T>) -> Result<T> {
    let created = send(&pod).or_else(|error| {
        if !matches!(error.downcast_ref(), Some(ApiError::Refused { code: 403, .. })) {
            return Err(error);
        }
        // A quota demands limits. Without a quota, limits could only collide with a LimitRange or a full node.
        let resources = client::view(&json!({"limits": {"cpu": "100m", "memory": "32Mi"}}))?;
        pod.edit(|pod| pod.spec.get_or_insert_default().containers[0].resources = Some(resources));
        send(&pod)
    });
    created.context("cannot create a pod that mounts it")
}

/// Deletes all holder pods (which keep a volume mounted for a command) among `pods` that use `claim`, as interrupted
/// commands leave them. Such a pod would keep the repeated command from mounting a `ReadWriteOncePod` volume.
fn delete_predecessors(api: &Connection, claim: &Claim, pods: &[Pod]) -> Result<()> {
    let holds_it = |pod: &&Pod| is_holder(pod) && claims_of(pod).any(|(_, used)| used == claim.name());
    for pod in pods.iter().filter(holds_it) {
        delete_pod(api, pod, None)?;
        await_deletion(api, pod)?;
    }
    Ok(())
}

/// Builds the pod that mounts a claim for a command, on `node` if one is given. `is_bound` says whether the claim has
/// its volume. With a volume or a `node`, the pod tolerates the taints of the `ready_nodes`. The pod meets the Pod
/// Security level `restricted`, and has no `fsGroup`, which would change the files.
fn holder_pod(
    (scope, claim): (&str, &str),
    is_bound: bool,
    node: Option<&str>,
    ready_nodes: &[Node],
) -> Result<Pod> {
    let security = json!({"runAsNonRoot": true, "runAsUser": 65535, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}});
    let container = json!({"name": "holder", "image": IMAGE, "imagePullPolicy": "Never", "securityContext": security,
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let mut spec: v1::PodSpec =
        client::view(&json!({"containers": [container], "automountServiceAccountToken": false,
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]}))?;

    // A new volume must not be made on a node that applications avoid.
    if is_bound || node.is_some() {
        let tolerate = |taint: &v1::Taint| v1::Toleration {
            key: Some(taint.key.clone()),
            operator: Some("Exists".into()),
            ..Default::default()
        };
        spec.tolerations = Some(ready_nodes.iter().flat_map(Node::taints).map(tolerate).collect());
    }

    match node {
        Some(node) if is_bound => spec.node_name = Some(node.into()),
        // Only the scheduler starts the provisioning.
        Some(node) => spec.affinity.get_or_insert_default().node_affinity = Some(affinity_for(node)),
        None => {}
    }

    let metadata = json!({"namespace": scope, "generateName": "isopod-backup-", "labels": {HOLDER: "true"}});
    Ok(Pod::new(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))?)
}

async fn send_heartbeats(api: JsonApi, pod: Pod) {
    for beat in 0..u64::MAX {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let patch = json!({"metadata": {"annotations": {HEARTBEAT: beat.to_string()}}});
        if let Err(error) = api.patch_object(&pod, &patch).await {
            tracing::debug!(%error, pod = pod.name(), "failed to renew a pod that holds a volume");
        }
    }
}

/// Keeps deleting the holder pods (which mount a volume for a command) whose heartbeat has stopped. This runs within
/// each server, and never returns. A holder whose command was killed would keep its volume from other nodes and pods.
pub async fn delete_abandoned(client: &Client) -> Result<()> {
    let holders = client.informer_selected::<v1::Pod>(Selection::all().with_labels(HOLDER));
    let mut earlier = BTreeSet::new();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let present = BTreeSet::from_iter(holders.list_typed(None).into_iter().filter_map(|pod| {
            let beat = pod.metadata.annotations.unwrap_or_default().remove(HEARTBEAT);
            Some((pod.metadata.namespace?, pod.metadata.name?, beat))
        }));

        for (namespace, pod, _) in present.intersection(&earlier) {
            if let Err(error) = client.namespaced::<v1::Pod>(namespace).delete(pod, &Default::default()).await
            {
                tracing::warn!(namespace, pod, %error, "failed to delete the pod of an interrupted backup or restore");
            }
        }
        earlier = present;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::with_api;

    #[test]
    fn a_scheduled_holder_is_not_said_to_wait_for_the_scheduler() {
        let warning = serde_json::json!({"metadata": {}, "type": "Warning", "reason": "FailedScheduling",
            "message": "0/3 nodes are available.", "involvedObject": {"name": "holder"}});
        let events: [Event; 1] = [serde_json::from_value(warning).unwrap()];
        let mut pod = holder_pod(("shop", "data"), false, None, &[]).unwrap();
        pod.edit(|pod| pod.metadata.name = Some("holder".into()));
        assert_eq!(cause_of_delay(&pod, &events), "0/3 nodes are available");

        pod.edit(|pod| pod.spec.get_or_insert_default().node_name = Some("a".into()));
        assert_eq!(cause_of_delay(&pod, &events), "timed out while the node a was attaching or mounting it");
    }

    #[test]
    fn a_dry_run_finds_a_full_quota_but_meets_one_that_demands_limits() {
        for (has_namespace, is_full, is_admitted) in
            [(true, true, false), (true, false, true), (false, true, true)]
        {
            let answer = move |method: &str, path: &str, pod: Value| {
                assert!(method == "GET" || path.ends_with("?dryRun=All"));
                match method {
                    _ if !has_namespace => Err(404),
                    "POST" if is_full || pod["spec"]["containers"][0]["resources"].is_null() => Err(403),
                    _ => Ok(json!({})),
                }
            };
            assert_eq!(
                with_api(answer, |api| Holder::check_admission(api, ("shop", "data"))).is_ok(),
                is_admitted
            );
        }
    }
}
