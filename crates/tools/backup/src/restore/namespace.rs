//! Restores what a namespace lacks, or makes a copy of it. Objects that exist stay as they are.

use anyhow::{Result, anyhow, ensure};
use api::value::Read as _;
use serde_json::{Value, json};

use super::source::{RESTORED_FROM, Restore, Transfer, VolumeCopy};
use super::{hooks, host_paths, images, isolation, lost_volumes};
use crate::api::{Api, NODES, VOLUMES, claim_path, controller, is_ready, is_terminating, name, namespace};
use crate::output::say;
use crate::rebind;
use crate::volumes::{
    LEFT_BEHIND, Volume, claims_of, has_opted_out, is_pod, pod_spec, short_hash, writable_without_claim,
};

pub fn restore(restore: &Restore<'_>, from: &str) -> Result<()> {
    let Restore { api, source, options, .. } = *restore;
    let into = options.into.as_deref().unwrap_or(from);
    let mut objects = source.objects(|object| {
        namespace(object) == from || namespace(object).is_empty() && name(object) == from
    })?;
    ensure!(
        !objects.is_empty(),
        "backup {} has no namespace {from}. See isopod backup list for earlier ones",
        source.backup.name
    );
    let live = api.get(&format!("/api/v1/namespaces/{into}"))?;
    ensure!(
        !live.is_some_and(|live| is_terminating(&live)),
        "the namespace {into} is still being deleted. Repeat the command when it is gone"
    );

    undo::recreate::move_to_namespace(&mut objects, from, into);
    let mut pods: Vec<Value> = objects.iter().filter(|object| is_pod(object)).cloned().collect();
    let mut objects = undo::recreate::select(objects).objects;
    if from != into {
        objects.retain(can_be_copied);
        pods.retain(|pod| writable_without_claim(&pod["spec"]).is_empty());
    }
    if from != into && !options.no_isolation {
        check_can_be_isolated(api, into)?;
        isolation::isolate(&mut objects, into).iter().for_each(|note| say!("note: {note}"));
        pods.retain(|pod| isolation::reason_to_omit(pod).is_none());
    }

    let trash = trashed_directories(api)?;
    let mut new_volumes: Vec<Transfer<'_>> = Vec::new();
    for object in &mut objects {
        if object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim" {
            new_volumes.extend(plan_claim(restore, &trash, object)?);
        } else if is_pod(object) {
            *object = rebind::unassigned(object.take());
        }
    }
    let lost = lost_volumes::plan(restore, |volume| {
        volume.claim().0 == into && source.copy_of(volume.name()).is_some()
    })?;

    new_volumes.sort_by_key(|(_, copy, _)| std::cmp::Reverse(copy.saved.content.bytes));
    restore.verify(new_volumes.iter().chain(&lost.lost))?;

    let paths = host_paths::used_by(&objects);
    host_paths::await_missing(&restore.config.data_dir, &paths)?;
    host_paths::warn(&paths);

    let mut restored: Vec<Volume> = Vec::new();
    for (volume, copy, node) in &new_volumes {
        restored.extend(restore.send(copy, volume, node, &volume.new_directory(""))?);
        rebind::warn_of_obstacles(volume, &pods, node);
    }
    objects.extend(restored.iter().map(|placed| placed.0.clone()));

    let before = hooks::Before::read(api)?;
    let mut absent = Vec::new();
    for pod in pods.iter().filter(|pod| {
        claims_of(pod).next().is_none() && !before.pods.iter().any(|live| hooks::succeeds(live, pod))
    }) {
        if !has_controller(api, pod)? {
            absent.push(name(pod));
        }
    }
    let returns = |pod: &Value| absent.contains(&name(pod));
    prepare_workloads(restore, &objects, &hooks::due(&pods, &restored, returns), &new_volumes)?;
    restored.extend(lost_volumes::execute(restore, &lost, &pods)?);

    let due = hooks::due(&pods, &restored, returns);
    let created = api.recreate(objects).inspect_err(|_| hooks::warn_of_skipped(&due))?;
    images::restore_for_pending(restore)?;
    hooks::run_post(api, &due, &restored, &before)?;

    ensure!(
        lost.unresolved.is_empty(),
        "some volumes were not restored:\n  {}",
        lost.unresolved.join("\n  ")
    );
    say!("restored the namespace {into}: created {created} objects, and changed none that existed");
    Ok(())
}

/// The isolation covers a whole namespace, and must not cut off an application that runs there already.
fn check_can_be_isolated(api: &Api, into: &str) -> Result<()> {
    let policy =
        format!("/apis/networking.k8s.io/v1/namespaces/{into}/networkpolicies/{}", isolation::POLICY);
    ensure!(
        api.get(&policy)?.is_some() || api.list(&format!("/api/v1/namespaces/{into}/pods"))?.is_empty(),
        "the namespace {into} has pods, which would be isolated with the copy. Choose a new namespace, or add \
         --no-isolation"
    );
    Ok(())
}

/// Whether the controller of a stored pod exists. Then the restore does not bring that pod back.
fn has_controller(api: &Api, pod: &Value) -> Result<bool> {
    let Some(owner) =
        controller(pod).filter(|owner| matches!(owner.text("apiVersion"), "apps/v1" | "batch/v1"))
    else {
        return Ok(false);
    };
    let plural = format!("{}s", owner.text("kind").to_lowercase());
    let path = format!(
        "/apis/{}/namespaces/{}/{}/{}",
        owner.text("apiVersion"),
        namespace(pod),
        client::path::segment(&plural)?,
        client::path::segment(owner.text("name"))?
    );
    Ok(api.get(&path)?.is_some())
}

/// Imports the images of the workloads, and runs the init hooks of the `returning` pods.
fn prepare_workloads(
    restore: &Restore<'_>,
    objects: &[Value],
    returning: &[&Value],
    new_volumes: &[Transfer<'_>],
) -> Result<()> {
    let workloads: Vec<&Value> = objects.iter().filter(|object| pod_spec(object).is_some()).collect();
    let mut nodes: Vec<String> = new_volumes.iter().map(|(_, _, node)| name(node).to_owned()).collect();
    // A pod without volumes may start on any node.
    if nodes.is_empty() || returning.iter().any(|pod| claims_of(pod).next().is_none()) {
        let all = restore.api.list(NODES)?;
        nodes.extend(all.iter().filter(|node| is_ready(node)).map(|node| name(node).to_owned()));
    }
    for node in nodes.iter().collect::<std::collections::BTreeSet<_>>() {
        images::restore(restore, node, &workloads);
    }

    if returning.iter().any(|pod| hooks::init_pod(pod).is_some()) {
        let kinds = ["Namespace", "ServiceAccount", "Role", "RoleBinding", "Secret", "NetworkPolicy"];
        let needed = objects.iter().filter(|object| {
            kinds.contains(&object.text("kind")) && object["metadata"]["ownerReferences"].is_null()
        });
        restore.api.recreate(needed.cloned().collect())?;
        hooks::run_init(restore, nodes.first().unwrap_or(&restore.config.node_name), returning)?;
    }
    Ok(())
}

/// The names in the trash of the nodes that answer.
fn trashed_directories(api: &Api) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for node in api.list(NODES)?.iter().filter(|node| is_ready(node)) {
        match api.get(&format!("{NODES}/{}/proxy/localVolumes", name(node))) {
            Ok(listing) => names.extend(
                listing.unwrap_or_default().list("trash").iter().map(|entry| entry.text("name").to_owned()),
            ),
            Err(error) => say!(
                "warning: failed to list the deleted volumes in the trash of node {}: {error:#}",
                name(node)
            ),
        }
    }
    Ok(names)
}

/// Warns and returns false if the copy of a workload would write to the original's files.
fn can_be_copied(object: &Value) -> bool {
    let shared = pod_spec(object).into_iter().flat_map(writable_without_claim).next();
    if let Some(place) = &shared {
        say!(
            "warning: {} is not restored, because it would write to the original's {place}",
            undo::object::Id::of(object)
        );
    }
    shared.is_none()
}

/// Sets the volume that a stored claim is to have. Returns that volume, its copy and its node, if it must be made.
fn plan_claim<'a>(
    restore: &Restore<'a>,
    trash: &[String],
    claim: &mut Value,
) -> Result<Option<Transfer<'a>>> {
    let Restore { api, source, options, .. } = *restore;
    let label = format!("{}/{}", namespace(claim), name(claim));
    let original = claim.text("spec.volumeName").to_owned();
    let origin = format!("{}/{original}", source.backup.name);
    let copy = source.copy_of(&original);

    if let Some(live) = api.get(&claim_path(namespace(claim), name(claim))?)? {
        let bound = live.text("spec.volumeName");
        claim["spec"]["volumeName"] = live["spec"]["volumeName"].clone();
        let Some(copy) = copy else { return Ok(None) };
        let (unused, exists) = unused_name(restore, trash, &origin, &label)?;
        // An earlier run with --partial left the claim waiting.
        if bound == unused && !exists {
            return new_volume(restore, claim, copy, origin).map(Some);
        }

        let volume = api.get(&format!("{VOLUMES}/{bound}"))?.unwrap_or_default();
        ensure!(
            bound == original || volume["metadata"]["annotations"][RESTORED_FROM] == origin,
            "the claim {label} exists with another volume, which a restore does not overwrite. Delete the claim, or restore \
             into a new namespace with --into"
        );
        say!("the claim {label} exists, and keeps the files that it has");
        return Ok(None);
    }

    if trash.iter().any(|directory| directory.ends_with(&format!("_{}", label.replace('/', "_")))) {
        say!(
            "warning: the trash has files of {label} that may be newer than the backup: see isopod trash list and isopod undo"
        );
    }

    let Some(copy) = copy else {
        if has_opted_out(claim) {
            say!("warning: {label} starts empty, because it opts out of backups");
            claim["spec"]["volumeName"].take();
        } else if source.index.missing.iter().any(|volume| volume.name() == original) {
            options.tolerate::<()>(Err(anyhow!("no backup has the files of {label}")))?;
        } else if !original.is_empty() {
            say!("warning: {label} waits for the PersistentVolume {original}, which backups do not cover");
        }
        return Ok(None);
    };

    let (unused, exists) = unused_name(restore, trash, &origin, &label)?;
    claim["spec"]["volumeName"] = unused.into();
    if exists { Ok(None) } else { new_volume(restore, claim, copy, origin).map(Some) }
}

/// A name for a claim's new PersistentVolume, and whether an interrupted run has created that. It is the same at each
/// attempt, until a claim has used it.
fn unused_name(restore: &Restore<'_>, trash: &[String], origin: &str, claim: &str) -> Result<(String, bool)> {
    let mut hash = short_hash(&[origin, claim]);
    loop {
        match restore.api.get(&format!("{VOLUMES}/pvc-{hash}"))? {
            Some(volume)
                if volume["spec"]["claimRef"]["uid"].is_string()
                    || Volume(volume.clone()).to_string() != claim =>
            {
                hash = short_hash(&[&hash]);
            }
            // An undo finds deleted files by this name.
            None if trash.iter().any(|directory| directory.starts_with(&format!("pvc-{hash}"))) => {
                hash = short_hash(&[&hash])
            }
            volume => return Ok((format!("pvc-{hash}"), volume.is_some())),
        }
    }
}

fn new_volume<'a>(
    restore: &Restore<'a>,
    claim: &Value,
    copy: &'a VolumeCopy<'a>,
    origin: String,
) -> Result<Transfer<'a>> {
    let mut volume = copy.saved.volume.clone();
    volume.0["metadata"]["name"] = claim["spec"]["volumeName"].clone();
    volume.0["metadata"]["annotations"][RESTORED_FROM] = origin.into();
    if let Some(annotations) = volume.0["metadata"]["annotations"].as_object_mut() {
        annotations.remove(LEFT_BEHIND);
    }
    volume.0["spec"]["claimRef"] = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace(claim), "name": name(claim)});

    let node = restore.target(volume.node())?;
    Ok((volume, copy, node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_out_workloads_that_would_write_to_the_originals_files() {
        for is_read_only in [true, false] {
            let spec = json!({"volumes": [{"name": "v", "hostPath": {"path": "/srv"}}],
                "containers": [{"volumeMounts": [{"name": "v", "readOnly": is_read_only}]}]});
            let cron_job = json!({"spec": {"jobTemplate": {"spec": {"template": {"spec": spec}}}}});
            assert_eq!(can_be_copied(&cron_job), is_read_only);
        }
    }
}
