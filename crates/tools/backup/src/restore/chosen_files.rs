//! Plans the restore in place of claims and host paths, and runs a restore that has nothing else to do.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use journal::Journal;
use recovery::connection::Connection;
use recovery::holds;
use recovery::mounts::{self, Holder, Mount};
use recovery::object::{Id, kind};
use recovery::roots::Root;
use recovery::typed::Pod;
use recovery::values::{Live, Returning, Values, has_values};
use recovery::wait::Wait;
use serde_json::Value;

use super::in_place::Target;
use super::plan::Plan;
use super::plan::in_place::{InPlace, PlaceChanges, Purpose, Rewrite};
use super::request::ChosenFiles;
use super::source::Restore;
use super::{images, other_claims, proposal, saved_files, sequence, targets, undo};
use crate::files::{Keeping, Selection};

/// Plans the restore in place of the `chosen` files, asks the user, and carries the plan out.
pub fn run(restore: &Restore<'_>, chosen: &ChosenFiles, purpose: Purpose) -> Result<()> {
    let is_requested = matches!(purpose, Purpose::Restore);
    let mut holders = Vec::new();
    let compared = compare(restore, chosen, purpose, &mut holders)?;
    let plan = &with_effects(compared, restore, chosen, Returning::default())?.into();

    let is_approved = approve(restore, plan)?;
    if restore.request.consent.dry_run {
        return Ok(());
    }
    if !is_approved && is_requested {
        restore.check.note_unchanged();
    }
    sequence::run(restore, plan, holders).map(drop)
}

/// As [`proposal::approve`]. If no files will be restored in place, it also gives the advice on Secrets and ConfigMaps
/// that differ from the backup, which writing the files would have given.
pub fn approve(restore: &Restore<'_>, plan: &Plan) -> Result<bool> {
    let is_approved = proposal::approve(restore.request, plan)?;
    if let Some(skipped) = plan.in_place.as_ref().filter(|part| !is_approved || part.is_empty()) {
        restore.advise_on_values(&skipped.values);
    }
    Ok(is_approved)
}

/// Compares the `chosen` claims and host paths with the backup, and plans the changes to their files. Adds to `holders`
/// the pods that keep their CSI and NFS volumes mounted.
pub fn compare<'a>(
    restore: &Restore<'a>,
    chosen: &ChosenFiles,
    purpose: Purpose,
    holders: &mut Vec<Holder<'a>>,
) -> Result<InPlace> {
    let Restore { api, source, request, .. } = *restore;
    let mut targets = targets::find(restore, chosen, &purpose)?;
    for Target { root, .. } in &mut targets {
        let Some(volume) = root.mounted() else { continue };
        let mount =
            Mount::hold(api, volume, None, holders).with_context(|| format!("cannot restore {volume}"))?;
        *root = Root::Volume(mount.volume);
    }
    let selection = &selection(chosen, &purpose, &targets)?;

    let journal = Journal::load(api)?;
    let keeping = restore.keeping()?;
    let mut plan = InPlace {
        purpose,
        paths: selection.paths.clone(),
        deletes_extra_files: selection.remove_extra,
        keeps_replaced_files: keeping != Keeping::Nowhere,
        ..InPlace::default()
    };

    // The claims come first among the targets, in their order.
    let mut claims = chosen.claims.iter();
    for target @ Target { files, root, .. } in &targets {
        root.admit_if_local(restore.config.server())?;
        plan.resumes |= is_unfinished(api, &journal, root, selection, &plan.purpose)?;

        let claim = claims.next();
        let destination = &target.destination(restore, keeping);
        plan.places.push(PlaceChanges {
            saved_claim: claim.and_then(|claim| chosen.saved_names.get(claim)).cloned(),
            ..saved_files::compare(source, root.to_string(), files, destination, selection)?
        });
        plan.rewrites.push(Rewrite {
            root: root.clone(),
            claim: claim.map(|claim| format!("{}/{claim}", request.scope().unwrap_or_default())),
            backup: files.backup.name.clone(),
            file: files.content.file.clone(),
        });
    }
    Ok(plan)
}

/// Adds the effects besides files to the `plan` for the `chosen` files: the values of Secrets, the pods that stop, and
/// warnings. `besides` lists the places that get saved files from another part of the same restore. Their Secrets are
/// planned here too.
pub fn with_effects(
    mut plan: InPlace,
    restore: &Restore<'_>,
    chosen: &ChosenFiles,
    besides: Returning,
) -> Result<InPlace> {
    let Restore { api, source, request, .. } = *restore;
    let has_all_files = plan.paths.is_empty();
    plan.values = match &plan.purpose {
        Purpose::Undo(step) => undo::values_before(api, step)?,
        _ if has_all_files => changed_values(restore, chosen, &plan.roots(), besides)?,
        _ => Values::default(),
    };
    plan.value_steps = plan.values.steps().into_iter().map(|(verb, rest)| format!("{verb} {rest}")).collect();

    if plan.stops_pods() {
        plan.warnings = mounts::sharing::check(api, plan.roots())?;
        let pods = holds::users_of(api, &plan.roots())?;
        plan.stopped_pods = pods.iter().map(|pod| format!("{}/{}", pod.namespace(), pod.name())).collect();
    }
    plan.warnings.extend(restore.backup_warning());
    plan.warnings.extend(plan.values.warnings.iter().cloned());

    // An update exchanges the images itself, and the undo of a step has its own warning.
    if matches!(plan.purpose, Purpose::Restore) && !plan.stopped_pods.is_empty() {
        plan.warnings.extend(images::judge_running(restore, &plan.stopped_pods, has_all_files)?);
        if has_all_files && !request.is_copy() {
            let place = |rewrite: &Rewrite| journal::Place {
                static_claim: rewrite.claim.clone(),
                ..rewrite.root.in_journal()
            };
            let saved = changes::downgrade::saved_at(&Journal::load(api)?, &source.backup.name);
            images::refuse_older(api, &plan.rewrites.iter().map(place).collect::<Vec<_>>(), saved)?;
        }
    }

    if !chosen.saved_names.is_empty() && has_all_files {
        let saved = source.objects_of(request.namespace.as_deref().unwrap_or_default())?;
        let pods = api.list_in::<Pod>(request.scope().unwrap_or_default()).wait()?;
        let live: Vec<Value> = pods.iter().map(|pod| pod.json().clone()).collect();
        let remedy = |pair: String| request.restore_of_values(&source.backup.name, &[pair]);
        plan.warnings.extend(other_claims::warn_of_passwords(chosen, &saved, &live, remedy));
    }
    Ok(plan)
}

/// Decides which files within the `targets` are restored, and whether extra files are deleted.
///
/// A restore deletes extra files only without `--path`. The undo of a step selects the step's paths, and also deletes
/// the files that the step has added within the selected directories.
fn selection(chosen: &ChosenFiles, purpose: &Purpose, targets: &[Target<'_>]) -> Result<Selection> {
    let Purpose::Undo(step) = purpose else {
        return Ok(Selection { paths: chosen.paths.clone(), remove_extra: chosen.paths.is_empty() });
    };

    let restored = step.places.first().map_or(&[][..], |place| &place.paths);
    let existed = |path: &PathBuf| {
        let alone = Selection { paths: vec![path.clone()], remove_extra: false };
        targets.iter().any(|target| target.files.has(&alone))
    };
    let (paths, added): (Vec<PathBuf>, Vec<PathBuf>) = restored.iter().cloned().partition(existed);

    for path in &added {
        terminal::note!("warning: {} stays, although it did not exist before the restore", path.display());
    }
    ensure!(
        added.is_empty() || !paths.is_empty(),
        "nothing was changed, because the restore has only added files"
    );
    Ok(Selection { paths, remove_extra: true })
}

/// Compares the namespace's Secrets and ConfigMaps with the backup, because they may not match the restored files, and
/// plans which of them get their saved values. `files` lists further claims and host paths that get saved files.
fn changed_values(
    restore: &Restore<'_>,
    chosen: &ChosenFiles,
    roots: &[&Root],
    mut files: Returning,
) -> Result<Values> {
    let Restore { api, source, request, .. } = *restore;
    let from = request.namespace.as_deref().unwrap_or_default();
    let scope = request.into.as_deref().unwrap_or(from);
    let mut saved = source.objects_of(from)?;
    recovery::recreate::move_to_namespace(&mut saved, from, scope);

    let live = Live::read(api, [scope].into()).wait()?;
    let claims = chosen.claims.iter().filter(|claim| !chosen.saved_names.contains_key(*claim));
    files.claims.extend(claims.map(|claim| Id::new(("", "PersistentVolumeClaim"), scope, claim)));
    files.host_paths.extend(roots.iter().map(|root| root.path().to_owned()));

    let remedy =
        |object: &Value| request.restore_of_values(&source.backup.name, &[Id::of(object).to_string()]);
    Ok(compare_values(&saved, &live, &files, &chosen.own_secrets, remedy))
}

/// Compares the `saved` Secrets and ConfigMaps with the `live` ones. Only the `own_secrets` can get their saved values
/// together with the `files`, because the other objects may belong to other applications. `remedy` builds the command
/// that restores an object that stays different.
fn compare_values(
    saved: &[Value],
    live: &Live,
    files: &Returning,
    own_secrets: &[String],
    remedy: impl Fn(&Value) -> String,
) -> Values {
    let is_own = |object: &Value| kind(object).1 == "Secret" && own_secrets.contains(&Id::of(object).name);

    let mut values = Values::default();
    for (wanted, files) in [(true, files), (false, &Returning::default())] {
        let objects = saved.iter().filter(|object| !has_values(object) || is_own(object) == wanted);
        values.compare(&Vec::from_iter(objects.cloned()), live, files, &remedy);
    }
    values
}

/// Whether an interrupted step has left the volume or host path `root` unfinished. Fails if the `selection` covers only
/// some paths, and would let pods start on files that another restore has left half written.
fn is_unfinished(
    api: &Connection,
    journal: &Journal,
    root: &Root,
    selection: &Selection,
    purpose: &Purpose,
) -> Result<bool> {
    let begun = journal.unfinished(&root.key());
    let is_unfinished = begun.is_some() || holds::is_held(api, &root.in_journal())?;
    let takes_it_back =
        matches!(purpose, Purpose::Undo(step) if journal.unfinished_step(&root.key()) == Some(&**step));

    ensure!(
        !is_unfinished
            || takes_it_back
            || selection.paths.is_empty()
            || begun.is_some_and(|begun| begun.paths == selection.paths),
        "another restore of {root} is unfinished. Repeat that one, or leave out --path"
    );
    Ok(is_unfinished)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_applications_recreated_secret_returns_with_its_files_but_no_other_applications() {
        let secret = |name: &str, value: &str| {
            serde_json::json!({"apiVersion": "v1", "kind": "Secret", "data": {"password": value},
                "metadata": {"namespace": "shop", "name": name, "uid": value}})
        };
        let reader = |name: &str| {
            serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "shop", "name": name},
                "spec": {"containers": [{"envFrom": [{"secretRef": {"name": name}}]}]}})
        };
        let saved = [secret("own", "old"), secret("other", "old"), reader("own"), reader("other")];
        let live = Live { objects: vec![secret("own", "new"), secret("other", "new")], ..Live::default() };
        let files = Returning { host_paths: vec!["/srv/shop".into()], ..Returning::default() };

        for (own_secrets, replaced, warnings) in [(vec!["own".to_owned()], 1, 1), (Vec::new(), 0, 2)] {
            let values = compare_values(&saved, &live, &files, &own_secrets, |_| String::new());
            assert_eq!([values.replaced(), values.warnings.len()], [replaced, warnings]);
            assert!(!values.replaces(&Id::of(&saved[1])));
        }
    }
}
