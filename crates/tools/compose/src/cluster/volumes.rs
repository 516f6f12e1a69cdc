//! Creates a project's claims, and copies Docker's volumes into them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{self, Pod};
use serde_json::json;

use super::anonymous::note_of_new_image;
use super::changes::{self, POLL_INTERVAL, explain, find_live};
use super::copies::Copies;
use super::project::Namespace;
use super::state::pod_phase;
use crate::convert::{helper_container, helper_pod};
use crate::engine_volumes::{EngineVolume, State};
use crate::model::{Claim, Plan};
use crate::names::{EXTERNAL, LAST_IMAGE, VOLUME_NAME};
use crate::object::{Meta, Object};

/// On a claim from its creation until its copy is complete. No service starts on such a claim.
pub const COPYING: &str = "compose.isopod.io/copying";

pub async fn create(namespace: &Namespace, plan: &Plan, copies: &Copies, timeout: Duration) -> Result<()> {
    let api = &namespace.api;
    for claim in &plan.claims {
        let mut object = claim.object.clone();
        let sources = copies.get(object.name()).map_or(&[][..], Vec::as_slice);
        discard_unfinished_copy(namespace, &object, sources.len()).await?;
        if !sources.is_empty() {
            object.set_annotation(COPYING, "true");
        }
        let image = claim.anonymous.as_ref().map(|volume| &volume.image);
        if let Some(image) = image {
            object.set_annotation(LAST_IMAGE, image);
        }

        match find_live::<Object>(api, &object).await? {
            None => drop(changes::apply(api, &object).await?),
            Some(live) => {
                let last_used = live.annotation(LAST_IMAGE);
                if let Some(note) =
                    claim.anonymous.as_ref().and_then(|volume| note_of_new_image(volume, last_used))
                {
                    terminal::note!("{note}");
                }

                let mut annotations = json!({VOLUME_NAME: claim.docker_name, LAST_IMAGE: image});
                if namespace.owns(&live) {
                    annotations[EXTERNAL] =
                        json!(Some(object.annotation(EXTERNAL)).filter(|mark| !mark.is_empty()));
                }
                changes::annotate(api, &live, annotations).await?;
            }
        }
    }

    for claim in &plan.claims {
        let name = claim.object.name();
        let Some(sources) = copies.get(name) else { continue };
        for source in sources {
            terminal::note!("copying {source} into the volume {name}");
            let copied = run(namespace, &copier(plan, claim, source), timeout).await;
            copied.with_context(|| format!("volume {name}"))?;

            ensure!(
                source.state != State::Idle || !source.is_in_use()?,
                "volume {name}: a container has started on {source} during the copy. Stop it, and run up again"
            );
        }
        changes::annotate(api, &claim.object, json!({COPYING: null})).await?;
    }
    Ok(())
}

/// Deletes a claim whose copy has not ended. The pod of an interrupted `up` goes on copying, and Docker may have written
/// to the original during or after that. `sources` is the number of volumes that the claim gets now.
async fn discard_unfinished_copy(namespace: &Namespace, claim: &Object, sources: usize) -> Result<()> {
    let api = &namespace.api;
    let unfinished =
        find_live::<Object>(api, claim).await?.filter(|live| !live.annotation(COPYING).is_empty());
    let Some(claim) = unfinished else { return Ok(()) };
    let pod = api.find_object::<Pod>(Some(&namespace.name), &copier_name(&claim)).await?;
    let pod = pod.filter(|live| namespace.owns(live));
    // The next pod removes a failed copy, which may have filled the disk, without the trash.
    if sources == 1 && pod.as_ref().is_some_and(|pod| pod_phase(pod) == "Failed") {
        return Ok(());
    }

    terminal::note!("note: volume {}: its unfinished copy is discarded", claim.name());
    changes::delete(api, pod.as_slice()).await?;
    changes::delete(api, &[claim]).await
}

fn copier_name(claim: &Object) -> String {
    format!("isopod-copy-{}", claim.name())
}

fn copier(plan: &Plan, claim: &Claim, source: &EngineVolume) -> Object {
    let mut destination = json!({"name": "to", "mountPath": "/to"});
    if claim.anonymous.as_ref().is_some_and(|volume| volume.is_per_replica) {
        destination["subPath"] = json!(source.replica.to_string());
    }
    let mut container = helper_container("copy", &["seed", "/from", "/to"]);
    container["volumeMounts"] =
        json!([{"name": "from", "mountPath": "/from", "readOnly": true}, destination]);

    let claim = &claim.object;
    let spec = json!({
        "terminationGracePeriodSeconds": 1,
        "affinity": plan.units.first().and_then(|unit| unit.workload.template.spec.as_ref()?.affinity.as_ref()),
        "volumes": [
            {"name": "from", "hostPath": {"path": source.directory.to_string_lossy(), "type": "Directory"}},
            {"name": "to", "persistentVolumeClaim": {"claimName": claim.name()}},
        ],
    });
    let mut pod = helper_pod(claim.namespace(), &copier_name(claim), container, spec);
    pod.metadata.labels.clone_from(&claim.metadata.labels);
    pod
}

/// `timeout` limits only the pod's start.
async fn run(namespace: &Namespace, pod: &Object, timeout: Duration) -> Result<()> {
    let api = &namespace.api;
    let begun = Instant::now();
    // No pod is admitted into a new namespace before that account exists.
    let account = || api.find_object::<v1::ServiceAccount>(Some(&namespace.name), "default");
    while account().await?.is_none() && begun.elapsed() < timeout {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let earlier = find_live::<Pod>(api, pod).await?.filter(|live| namespace.owns(live));
    changes::delete(api, earlier.as_slice()).await?;
    changes::apply(api, pod).await?;

    loop {
        let live: Pod = find_live(api, pod).await?.context("the copying pod was deleted")?;
        let phase = pod_phase(&live);
        if phase == "Succeeded" {
            return changes::delete(api, &[live]).await;
        }
        let is_working = phase == "Running" || phase == "Pending" && begun.elapsed() < timeout;
        ensure!(is_working, "the copy failed:\n{}", explain(api, pod).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
