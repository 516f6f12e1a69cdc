//! Judges the workloads that a restore creates, or that a restored cluster has.
//!
//! A workload gets the images of its backup only on the files of that backup: files that the restore writes, or that are
//! still exactly as they were saved. On other files it stays stopped, unless its images are known to have run last.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use application::advice;
use recovery::object::{Id, POD, controller};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use terminal::{CommandLine, command};

use super::later::{LaterImages, Use};
use super::outlook::suspects;
use super::places::{self, SavedStorage, State};
use super::workloads::{can_stay_stopped, defines_pods, how_to_start, images, is_idle, is_revision_of, stop};
use crate::restore::plan::{Contents, Facts, ImageVerdict, Plan, Stopped};
use crate::restore::source::Restore;

/// Returns the warnings among the `verdicts`, and fails if one of them is a refusal.
pub fn announce<'a>(verdicts: impl IntoIterator<Item = &'a ImageVerdict>) -> Result<Vec<String>> {
    let (mut warnings, mut refusals) = (Vec::new(), Vec::new());
    for verdict in verdicts {
        match verdict {
            ImageVerdict::Warned(sentences) => warnings.extend_from_slice(sentences),
            ImageVerdict::Refused(sentences) => refusals.extend_from_slice(sentences),
            ImageVerdict::SavedImages | ImageVerdict::Stopped(_) => {}
        }
    }

    if !refusals.is_empty() {
        bail!(
            "nothing was changed. {}\nOr restore an earlier backup. To keep the present image on these files, scale its \
             workload to 0 before the restore",
            refusals.join("\n")
        );
    }
    Ok(warnings)
}

/// Gives the `plan` the verdicts for the workloads that it creates, and edits the stopped ones so that they start no
/// pods.
pub fn judge_created(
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
    plan.images = decide(&workloads, &places, &later, &restore_command(restore), &plan.created);
    plan.warnings.extend(announce(plan.images.values())?);

    // A bare pod or a DaemonSet cannot be stopped, so it is not created.
    let is_stopped = |id: &Id| matches!(plan.images.get(id), Some(ImageVerdict::Stopped(_)));
    plan.created.retain(|id| ![POD.1, "DaemonSet"].contains(&id.kind.as_str()) || !is_stopped(id));
    plan.objects.retain_mut(|object| !is_stopped(&Id::of(object)) || stop(object));
    Ok(())
}

/// Gives the `plan` of a whole cluster the verdicts for its workloads, which exist already.
pub fn judge_cluster(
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
    plan.images = decide(&workloads, &places, &later, &restore_command(restore), &plan.created);

    for saved in &workloads {
        let id = Id::of(&saved.object);
        let Some(ImageVerdict::Stopped(Stopped { reason, .. })) = plan.images.get(&id) else { continue };

        // The user may have set another image since an earlier attempt.
        let live = restore.api.live(&saved.object).wait()?.map(|live| Workload::of(&live)).transpose()?;
        if live.flatten().is_none_or(|live| images(&live) != images(saved)) {
            plan.images.remove(&id);
        } else if saved.is_pod() {
            plan.images.insert(id, ImageVerdict::Warned(vec![format!("{reason}. Delete that pod")]));
        }
    }
    plan.warnings.extend(announce(plan.images.values())?);
    Ok(())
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

/// Judges the `workloads`, of which those in `created` do not exist yet. `places` has the state of each place's files
/// after the plan. Pure.
pub fn decide(
    workloads: &[Workload],
    places: &[(SavedStorage, State)],
    later: &LaterImages,
    restore_command: &dyn Fn(&str) -> CommandLine,
    created: &[Id],
) -> BTreeMap<Id, ImageVerdict> {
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

    let mut verdicts = BTreeMap::new();
    for workload in defining() {
        let id = Id::of(&workload.object);
        let scope = id.namespace.as_str();
        let changed = in_state(workload, State::Changed);

        if changed.is_empty() {
            // A workload without files of its own may migrate the files of a database in its namespace.
            let is_beside_saved_files = with_saved.contains(scope) && !with_changed.contains(scope);
            if is_beside_saved_files || !in_state(workload, State::Saved).is_empty() {
                let all = workloads.iter().filter(|other| is_revision_of(other, workload)).chain([workload]);
                verdicts.extend(all.map(|own| (Id::of(&own.object), ImageVerdict::SavedImages)));
            }
            continue;
        }
        if is_idle(&workload.object) {
            continue;
        }

        let labels: Vec<String> = changed.iter().map(|place| place.label()).collect();
        let finding = format!("{id} in {scope} has other files than the backup in {}", labels.join(", "));
        let why = match later.use_of(workload, &changed) {
            Use::OtherImage(why) => why,
            Use::Unknown if created.contains(&id) => {
                "it is unknown which image has used them last".to_owned()
            }
            Use::SameImages | Use::Unknown => continue,
        };

        let reason = format!("{finding}, and {why}");
        let saved_files = advice::isopod(command!(..restore_command(scope), ..places::flags(&changed)));
        let verdict = if can_stay_stopped(&workload.object)
            || created.contains(&id) && controller(&workload.object).is_none()
        {
            let advice = format!(
                "Deploy the version that ran last, or get the backup's files with: {saved_files}. {}",
                how_to_start(&workload.object)
            );
            ImageVerdict::Stopped(Stopped { id: id.clone(), reason, advice })
        } else {
            ImageVerdict::Warned(vec![format!("{reason}. Stop it yourself")])
        };
        verdicts.insert(id, verdict);
    }
    verdicts
}
