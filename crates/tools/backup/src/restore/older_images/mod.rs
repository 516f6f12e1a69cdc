//! Keeps a restore from starting an older image on files that a newer image has used.
//!
//! A saved workload gets the image of its backup only on the files of that backup: files that the restore writes, or
//! that are still exactly as they were saved. On any other files, the workload gets no [pin](super::pins). If another
//! image is known to have run since, the workload also stays stopped until the user starts it.
//!
//! `places` finds the state of the files, and `later` finds the images that have run on them.

mod later;
mod places;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use application::{ObjectRef, advice};
use recovery::object::{Id, POD, controller, is_custom, kind, namespace};
use recovery::recreate::{MANAGER, managers};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use recovery::{rollout, writes};
use serde_json::Value;
use terminal::{CommandLine, command};

use self::later::{LaterImages, Use};
use self::places::{SavedStorage, State};
use super::plan::{Contents, Facts, Plan, Stopped};
use super::source::{Restore, Source};

/// Decides which of the workloads that a namespace's restore creates get the backup's images, and which stay stopped.
/// Records both in the `plan`, and edits the plan's objects so that the stopped workloads start no pods.
pub fn settle_namespace(
    restore: &Restore<'_>,
    contents: &Contents,
    facts: &Facts,
    plan: &mut Plan,
) -> Result<()> {
    let mut workloads = Workload::among(&plan.objects)?;
    workloads.retain(|workload| plan.created.contains(&Id::of(&workload.object)));

    let places = places::survey(restore, contents, facts, plan, &workloads);
    let later = match places.iter().any(|(_, state)| *state == State::Changed) {
        true => LaterImages::read(restore.source)?.with_history(restore, &workloads)?,
        false => LaterImages::default(),
    };
    decide(&workloads, &places, &later, &restore_command(restore), plan);

    // A bare pod cannot be stopped, so it is not created.
    for Stopped { id, .. } in &plan.stopped {
        plan.created.retain(|created| created != id || id.kind != POD.1);
        plan.objects.retain_mut(|object| Id::of(object) != *id || stop(object));
    }
    Ok(())
}

/// Decides which workloads of a restored whole cluster get the backup's images, and which must be stopped, and records
/// both in the `plan`. These workloads exist already, so [`stop_live`] must follow.
pub fn settle_cluster(
    restore: &Restore<'_>,
    contents: &Contents,
    facts: &Facts,
    plan: &mut Plan,
) -> Result<()> {
    let later = LaterImages::read(restore.source)?;
    let mut workloads = restore.source.workloads()?.to_vec();

    // The other namespaces get no pins, and have nothing to stop, so their files are not compared.
    let mut scopes = places::namespaces_with_written_files(contents, plan);
    scopes.extend(suspects(restore.source, &later)?.iter().map(|(id, _)| id.namespace.clone()));
    workloads.retain(|workload| scopes.contains(workload.pod.namespace()));

    let places = places::survey(restore, contents, facts, plan, &workloads);
    decide(&workloads, &places, &later, &restore_command(restore), plan);

    // The user may have set another image since an earlier attempt.
    for stopped in std::mem::take(&mut plan.stopped) {
        let saved = workloads.iter().find(|workload| Id::of(&workload.object) == stopped.id);
        let Some(saved) = saved else { continue };
        let live = restore.api.live(&saved.object).wait()?.map(|live| Workload::of(&live)).transpose()?;

        if live.flatten().is_some_and(|live| later::images(&live) == later::images(saved)) {
            match saved.is_pod() {
                true => plan.warnings.push(format!("{}. Delete that pod", stopped.reason)),
                false => plan.stopped.push(stopped),
            }
        }
    }
    Ok(())
}

/// Scales to zero or suspends the live workloads in `plan.stopped`, which [`settle_cluster`] has chosen because their
/// saved images would start on files that another image has used. Returns once none of their pods can start on this
/// node.
pub fn stop_live(restore: &Restore<'_>, plan: &Plan) -> Result<()> {
    let Restore { api, config, source, .. } = *restore;
    for Workload { object: saved, .. } in source.workloads()? {
        let id = Id::of(saved);
        if !plan.stopped.iter().any(|stopped| stopped.id == id) {
            continue;
        }

        let live = api.live(saved).wait()?.with_context(|| format!("{id} has been deleted meanwhile"))?;
        let edit = |live: &mut Value| {
            stop(live);
            Ok(())
        };
        let written =
            writes::update(api, live, "", MANAGER, edit).wait().with_context(|| format!("stop {id}"))?;

        // The field keeps its field manager, so that the next deployment has no conflict.
        let release = |live: &mut Value| {
            managers::hand_back(saved, live, MANAGER);
            Ok(())
        };
        writes::update(api, written, "", MANAGER, release).wait()?;

        // A lost node would never end its pods.
        let workload = [ObjectRef::new(&id.kind, &id.namespace, &id.name)];
        rollout::end_pods(api, &workload, |_, spec| {
            spec.node_name.as_deref().is_none_or(|node| node == config.node_name)
        })
        .wait()?;
    }
    Ok(())
}

/// The precautions against starting older images on newer files that a whole cluster's restore can determine before its
/// server runs.
#[derive(Default)]
pub struct Outlook {
    /// The volume directories and host paths on this machine whose files a newer image may have used. Pods must wait
    /// for them until [`stop_live`] has stopped the workloads with the older images.
    pub held_paths: Vec<String>,
    /// A sentence for the plan about each workload that may be left stopped, because a newer image may have used its
    /// files.
    pub steps: Vec<String>,
}

/// Finds, from the backups and this machine's files alone, the workloads that a whole cluster's restore may have to
/// leave stopped because a newer image may have used their files, and the paths that their pods must wait for.
pub fn look_ahead(source: &Source<'_>, own_node: &str) -> Result<Outlook> {
    let mut outlook = Outlook::default();
    let has_files = |path: &str| {
        Path::new(path).exists() && !volume_copy::host_paths::is_empty(Path::new(path)).unwrap_or(false)
    };

    for (id, places) in suspects(source, &LaterImages::read(source)?)? {
        let mut step = format!(
            "leave {id} in {} stopped if it keeps its files, because a newer image may have used them",
            id.namespace
        );

        let here: Vec<&SavedStorage> = places.iter().filter(|place| has_files(&place.path)).collect();
        outlook.held_paths.extend(here.iter().map(|place| place.path.clone()));

        // A node that keeps running starts the saved pods as soon as it reaches the server.
        let former_name = source.index.nodes.first();
        let nodes = places.iter().map(|place| &place.node);
        let others: BTreeSet<&String> = nodes
            .filter(|node| *node != own_node && Some(*node) != former_name && !node.is_empty())
            .collect();
        for node in &others {
            step += &format!(
                ". If node {node} still runs, it may start the older image first: stop Isopod there for now, and add {}",
                command!("--keep-node", node)
            );
        }

        let may_keep_files =
            !here.is_empty() || !others.is_empty() || places.iter().any(SavedStorage::is_mounted);
        outlook.steps.extend(may_keep_files.then_some(step));
    }
    Ok(outlook)
}

/// Finds the saved workloads for which another image is known to have run since the backup. They stay stopped if their
/// files have changed. Returns each workload with the volumes and host paths that it writes to.
fn suspects(source: &Source<'_>, later: &LaterImages) -> Result<Vec<(Id, Vec<SavedStorage>)>> {
    if later.is_empty() {
        return Ok(Vec::new());
    }

    let all = places::all_saved(source);
    let mut found = Vec::new();
    for workload in source.workloads()?.iter().filter(|workload| defines_pods(workload)) {
        let own: Vec<&SavedStorage> = all.iter().filter(|place| place.is_written_by(workload)).collect();
        if !own.is_empty() && matches!(later.use_of(workload, &own), Use::OtherImage(_)) {
            found.push((Id::of(&workload.object), own.into_iter().cloned().collect()));
        }
    }
    Ok(found)
}

/// Returns a function that builds, for a namespace, the start of the command that restores files from this backup. The
/// caller appends `--claim` and `--bind-mount` flags.
fn restore_command(restore: &Restore<'_>) -> impl Fn(&str) -> CommandLine {
    let Restore { source, request, .. } = *restore;
    move |scope| {
        let into = CommandLine::flags("--into", &request.into);
        command!(
            "backup restore",
            source.backup.name,
            "-n",
            request.namespace.as_deref().unwrap_or(scope),
            ..into
        )
    }
}

/// Decides for each of the `workloads` whether it starts on the backup's files, and whether it must stay stopped.
/// `places` pairs each volume and host path with whether it has the backup's files after the plan. Sets
/// `on_saved_files` and `stopped` of the `plan`, and adds warnings. It does no I/O.
fn decide(
    workloads: &[Workload],
    places: &[(SavedStorage, State)],
    later: &LaterImages,
    restore_command: &dyn Fn(&str) -> CommandLine,
    plan: &mut Plan,
) {
    let in_state = |workload: &Workload, wanted: State| -> Vec<&SavedStorage> {
        let own = places.iter().filter(|(place, state)| *state == wanted && place.is_written_by(workload));
        own.map(|(place, _)| place).collect()
    };

    let defining = || workloads.iter().filter(|workload| defines_pods(workload));
    let scopes_with = |state: State| -> BTreeSet<&str> {
        let users = defining().filter(|workload| !in_state(workload, state).is_empty());
        users.map(|workload| workload.pod.namespace()).collect()
    };
    let (with_saved, with_changed) = (scopes_with(State::Saved), scopes_with(State::Changed));

    for workload in defining() {
        let id = Id::of(&workload.object);
        let scope = id.namespace.as_str();
        let changed = in_state(workload, State::Changed);

        // A workload without files of its own may migrate the files of a database in its namespace.
        let has_saved_files = match in_state(workload, State::Saved).is_empty() {
            true => with_saved.contains(scope) && !with_changed.contains(scope),
            false => changed.is_empty(),
        };
        if has_saved_files {
            let revisions = workloads.iter().filter(|other| is_revision_of(other, workload));
            plan.on_saved_files.extend(revisions.chain([workload]).map(|own| Id::of(&own.object)));
        }

        if changed.is_empty() || is_idle(&workload.object) {
            continue;
        }

        let labels: Vec<String> = changed.iter().map(|place| place.label()).collect();
        let finding = format!("{id} in {scope} has other files than the backup in {}", labels.join(", "));
        match later.use_of(workload, &changed) {
            Use::SameImages => {}
            Use::OtherImage(why) if can_stay_stopped(&workload.object) => {
                let flags = places::flags(&changed);
                let saved_files = advice::isopod(command!(..restore_command(scope), ..flags));
                let advice = format!(
                    "Deploy the version that ran last, or get the backup's files with: {saved_files}. {}",
                    how_to_start(&workload.object)
                );
                plan.stopped.push(Stopped { id, reason: format!("{finding}, and {why}"), advice });
            }
            Use::OtherImage(why) => plan.warnings.push(format!("{finding}, and {why}. Stop it yourself")),
            Use::Unknown if plan.created.contains(&id) => plan.warnings.push(format!(
                "{finding}. It starts as it was saved, so make sure that no newer image has used those files"
            )),
            Use::Unknown => {}
        }
    }
}

/// Whether the workload itself determines which images run. False for a pod or revision that a built-in workload has
/// made, and for a pod or Job that has ended.
fn defines_pods(workload: &Workload) -> bool {
    let is_made = controller(&workload.object).is_some_and(|owner| !is_custom(owner));
    !is_made && !workload.pod.has_ended() && workload.object["status"]["completionTime"].is_null()
}

/// Whether `other` is controlled by `workload` and is not a pod, as with a Deployment's ReplicaSet.
fn is_revision_of(other: &Workload, workload: &Workload) -> bool {
    !other.is_pod() && controller(&other.object).is_some_and(|owner| owner["uid"] == workload.uid())
}

/// The field of a workload's spec that stops its pods, and the value that does so, such as `replicas` and 0. `None` if
/// the kind has no such field.
fn stop_field(object: &Value) -> Option<(&'static str, Value)> {
    match kind(object) {
        ("apps", "Deployment" | "StatefulSet" | "ReplicaSet") | ("", "ReplicationController") => {
            Some(("replicas", 0.into()))
        }
        ("batch", "CronJob" | "Job") => Some(("suspend", true.into())),
        _ => None,
    }
}

/// Whether the restore can keep this workload or bare pod from running. False if the object has a controller, because
/// an operator would start its workloads again. Also false for a kind that cannot be scaled or suspended, such as a
/// DaemonSet.
fn can_stay_stopped(object: &Value) -> bool {
    controller(object).is_none() && (stop_field(object).is_some() || kind(object) == POD)
}

/// Whether the workload is already scaled to zero or suspended.
fn is_idle(object: &Value) -> bool {
    stop_field(object).is_some_and(|(field, value)| object["spec"][field] == value)
}

/// Edits the workload so that it is scaled to zero or suspended. Returns false if its kind cannot be stopped.
fn stop(object: &mut Value) -> bool {
    stop_field(object).map(|(field, value)| object["spec"][field] = value).is_some()
}

/// A sentence that tells the user how to start the `saved` workload, which the restore has left stopped.
fn how_to_start(saved: &Value) -> String {
    let id = Id::of(saved);
    let start = match stop_field(saved) {
        Some(("replicas", _)) => {
            let replicas = saved["spec"]["replicas"].as_u64().unwrap_or(1);
            command!("-n", namespace(saved), "scale", id, format!("--replicas={replicas}"))
        }
        Some(_) => {
            command!("-n", namespace(saved), "patch", id, "-p", r#"{"spec":{"suspend":false}}"#.to_owned())
        }
        None => return "With those files, repeat this restore".to_owned(),
    };
    format!("Then start it with: {}", advice::kubectl(start))
}
