//! Creates a project's claims, and copies Docker's volumes into them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::api::core::v1::{self, Pod};
use serde_json::json;

use super::anonymous::note_of_new_image;
use super::changes::{self, POLL_INTERVAL, explain, find_live};
use super::project::Namespace;
use super::state::pod_phase;
use crate::convert::{helper_container, helper_pod};
use crate::engine::Engine;
use crate::model::Plan;
use crate::names::{EXTERNAL, LAST_IMAGE, VOLUME_NAME};
use crate::object::{Meta, Object};

/// On a claim from its creation until its copy is complete. No service starts on such a claim.
pub const COPYING: &str = "compose.isopod.io/copying";

/// The directory to copy into each claim.
pub type Copies = BTreeMap<String, String>;

/// Changes nothing.
pub async fn find_copies(namespace: &Namespace, plan: &Plan, is_wanted: bool) -> Result<Copies> {
    let mut copies = Copies::new();
    for claim in &plan.claims {
        let name = claim.object.name();
        let Some(docker_name) = &claim.docker_name else { continue };
        let live = find_live::<Object>(&namespace.api, &claim.object).await?;
        if live.as_ref().is_some_and(|live| live.annotation(COPYING).is_empty()) {
            if is_wanted {
                terminal::note!("note: volume {name}: it exists already, so nothing is copied into it");
            }
            continue;
        }

        let engine =
            Engine::find().and_then(|engine| Ok(engine.volumes()?.contains(docker_name).then_some(engine)));
        match engine {
            Ok(Some(engine)) if is_wanted => {
                copies.insert(name.to_owned(), engine.idle_volume(docker_name)?);
            }
            Err(error) if is_wanted => return Err(error.context("--copy-volumes")),
            _ if live.is_some() => {
                bail!("volume {name}: the copy of {docker_name} is incomplete. Finish it with --copy-volumes")
            }
            _ if !claim.object.annotation(EXTERNAL).is_empty() => bail!(
                "volume {name}: external: no project on this node has it. Run up in the project that defines it, copy Docker's {docker_name} with --copy-volumes, or create the claim"
            ),
            Ok(Some(_)) => terminal::note!(
                "note: volume {name}: it starts without the files of Docker's {docker_name}. To copy them, run down, delete the PersistentVolumeClaim, and run up --copy-volumes"
            ),
            _ if is_wanted => {
                terminal::note!("note: volume {name}: there is no volume {docker_name} to copy")
            }
            _ => {}
        }
    }
    Ok(copies)
}

pub async fn create(namespace: &Namespace, plan: &Plan, copies: &Copies, timeout: Duration) -> Result<()> {
    let api = &namespace.api;
    for claim in &plan.claims {
        let mut object = claim.object.clone();
        if let Some(directory) = copies.get(object.name()) {
            discard_unwatched_copy(namespace, &object, &copier(plan, &object, directory)).await?;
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

    for claim in plan.claims.iter().map(|claim| &claim.object) {
        let name = claim.name();
        let Some(directory) = copies.get(name) else { continue };
        terminal::note!("copying {directory} into the volume {name}");
        run(namespace, &copier(plan, claim, directory), timeout)
            .await
            .with_context(|| format!("volume {name}"))?;
        changes::annotate(api, claim, json!({COPYING: null})).await?;
    }
    Ok(())
}

/// The pod of an interrupted `up` goes on copying, and Docker may have written to the original during or after that.
async fn discard_unwatched_copy(namespace: &Namespace, claim: &Object, pod: &Object) -> Result<()> {
    let unfinished =
        find_live::<Object>(&namespace.api, claim).await?.filter(|live| !live.annotation(COPYING).is_empty());
    let Some(claim) = unfinished else { return Ok(()) };
    let pod = find_live::<Pod>(&namespace.api, pod).await?.filter(|live| namespace.owns(live));
    // The next pod removes a failed copy, which may have filled the disk, without the trash.
    if pod.as_ref().is_some_and(|pod| pod_phase(pod) == "Failed") {
        return Ok(());
    }

    terminal::note!("note: volume {}: its copy was interrupted, and starts again", claim.name());
    changes::delete(&namespace.api, pod.as_slice()).await?;
    changes::delete(&namespace.api, &[claim]).await
}

fn copier(plan: &Plan, claim: &Object, directory: &str) -> Object {
    let mut container = helper_container("copy", &["seed", "/from", "/to"]);
    container["volumeMounts"] =
        json!([{"name": "from", "mountPath": "/from", "readOnly": true}, {"name": "to", "mountPath": "/to"}]);
    let spec = json!({
        "terminationGracePeriodSeconds": 1,
        "affinity": plan.units.first().and_then(|unit| unit.workload.template.spec.as_ref()?.affinity.as_ref()),
        "volumes": [
            {"name": "from", "hostPath": {"path": directory, "type": "Directory"}},
            {"name": "to", "persistentVolumeClaim": {"claimName": claim.name()}},
        ],
    });
    let mut pod = helper_pod(claim.namespace(), &format!("isopod-copy-{}", claim.name()), container, spec);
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
