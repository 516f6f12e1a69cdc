//! Restores the objects and files that a namespace lacks, or makes a copy of the namespace.

use anyhow::{Context, Result, anyhow, ensure};
use journal::Journal;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use recovery::connection::Connection;
use recovery::executor::Stop;
use recovery::say;
use recovery::values::Live;
use recovery::wait::Wait;

use super::in_place::{self, Target, Writing};
use super::plan::{self, Contents, Plan, Stored};
use super::request::Subject;
use super::sequence::{self, Counts};
use super::source::{Restore, Source};
use super::{creation, execute, images, isolation, mounted, proposal, role_bindings, survey};
use crate::files::Selection;

/// Restores the namespace that the request names: the objects and files that it lacks, a copy of it (`--into`), or only
/// the values of some Secrets and ConfigMaps (`--values-of`).
pub fn restore(restore: &Restore<'_>) -> Result<()> {
    let Restore { source, request, .. } = *restore;
    let from = request.namespace.as_deref().unwrap_or_default();
    let mut objects = source.objects_of(from)?;
    if objects.is_empty() {
        return Err(explain_absence(source, from));
    }

    let mut contents = survey::contents(source);
    contents.narrow(from, &objects, request)?;

    if !request.consent.dry_run {
        restore.recall_readiness(&objects);
        restore.require_resources(&objects);
    }
    let omitted = role_bindings::omit_revoked(restore, &mut objects)?;
    let mut stored = Stored::new(objects, from, &contents, request)?;
    if request.is_isolated() {
        isolation::allow_api_servers(&mut stored.objects, &api_endpoints(restore.api)?);
    }

    let live = Live::read(restore.api, [stored.name.as_str()].into()).wait()?;
    if let Subject::Values(wanted) = &request.subject {
        return restore_values(restore, &Plan::of_values(&stored.objects, &live, wanted)?, wanted);
    }

    let scope = &stored.name.clone();
    let mut plan = plan_creation(restore, &contents, stored, &live)?;
    plan.notes.extend(omitted);
    if !proposal::approve(request, &plan)? {
        return Ok(());
    }

    let Counts { created, replaced } = sequence::run(restore, &plan, Vec::new())?;
    let is_whole = execute::check_files(restore, &plan)?;
    let has_storage = plan.restores_storage() || source.has_written_mounts.get();
    if created == 0 && replaced == 0 && !has_storage {
        let earlier = source.catalog.before_claims_were_recreated(source.backup, from);
        say!("{}", nothing_restored_message(scope, earlier.map(|backup| backup.name.as_str())));
    } else {
        say!("{}", final_message(scope, has_storage, created, replaced, is_whole));
    }
    Ok(())
}

/// Plans the creation of the missing ones among the `stored` objects, with their places, and checks that the plan can
/// be carried out. `live` has the namespace's present Secrets and ConfigMaps.
pub fn plan_creation(
    restore: &Restore<'_>,
    contents: &Contents,
    mut stored: Stored,
    live: &Live,
) -> Result<Plan> {
    let Restore { source, request, .. } = *restore;
    let releases = recovery::helm::omit_installed_releases(&mut stored.objects, &live.objects);

    let facts = survey::facts(restore, contents, Some(&stored), Vec::new())?;
    let mut plan = plan::decide(contents, &facts, Some(&stored), request)?;
    ensure!(
        source.backup.is_of_whole_cluster() || plan.unresolved.is_empty(),
        "nothing was changed, because backup {} has only one application's files, and the namespace needs more:\n  {}",
        source.backup.name,
        plan.unresolved.join("\n  ")
    );

    images::judge_created(restore, contents, &facts, &mut plan)?;
    plan.notes.extend(releases);
    plan.add_values(&stored.pods, live, &contents.backup, request);

    check_refills(restore, &plan)?;
    mounted::check(restore, &plan.mounted)?;
    plan.warnings.extend(restore.backup_warning());
    Ok(Plan { pods: stored.pods, ..plan })
}

/// The addresses and the port on which the API servers listen.
fn api_endpoints(api: &Connection) -> Result<Vec<EndpointSlice>> {
    Ok(api.find_object(Some("default"), "kubernetes").wait()?.into_iter().collect())
}

/// Builds the error for a backup that lacks the namespace `scope`. The error names the newest backup that has it.
fn explain_absence(source: &Source<'_>, scope: &str) -> anyhow::Error {
    let absence = format!("backup {} has no namespace {scope}", source.backup.name);
    terminal::note!("{absence}; looking in the other backups");

    match source.other_with(scope) {
        Some(other) if other.lineage.root() == source.backup.lineage.root() => {
            anyhow!("{absence}. The newest backup that has it is {}", other.name)
        }
        Some(other) => {
            anyhow!("{absence}. The newest backup that has it is {}, of another cluster", other.name)
        }
        None => anyhow!("{absence}, and no other readable backup has it"),
    }
}

/// Asks for consent to a `plan` that only gives Secrets and ConfigMaps their saved values, and carries it out. `names`
/// are the values of `--values-of`.
fn restore_values(restore: &Restore<'_>, plan: &Plan, names: &[String]) -> Result<()> {
    if !proposal::approve(restore.request, plan)? {
        return Ok(());
    }

    restore.in_entry(restore.extent(!plan.values.is_empty()), || {
        if plan.values.is_empty() {
            return Ok(());
        }

        // This step writes no files. It records the replaced values, so that an undo can restore them.
        let mut work = in_place::work(restore, &[], &Selection::default(), Stop::NoPods);
        work.step.values = plan.values.in_journal();
        Writing::begin(restore, work, &[], &Selection::default(), false)?.finish()?;

        execute::begin(restore, plan)?;
        plan.values.offer_undo_commands(restore.check);
        Ok(plan.values.restart(restore.api, restore.check).wait()?)
    })?;

    if plan.values.is_empty() {
        say!("nothing was changed, because the values are the saved ones already");
        return Ok(());
    }

    execute::check_files(restore, plan)?;
    say!("restored the values of {}", terminal::names(names));
    Ok(())
}

/// Fails unless the saved files fit into the volumes of the claims that were created again since the backup.
fn check_refills(restore: &Restore<'_>, plan: &Plan) -> Result<()> {
    let journal = Journal::load(restore.api)?;
    for target @ Target { files, root, .. } in &creation::refills(restore, plan)? {
        ensure!(
            journal.unfinished(&root.key()).is_none_or(|begun| begun.paths.is_empty()),
            "a restore of some files of {root} is unfinished. Repeat that first, with --claim and --path"
        );

        let compared =
            files.compare(&target.destination(restore, restore.keeping()?), &in_place::everything());
        compared.with_context(|| format!("cannot restore {root}"))?;
    }
    Ok(())
}

/// The message for a restore that found nothing missing in the namespace `scope`. `earlier` names the newest backup
/// before the restored one in which a claim had a different volume than in the restored one, if there is such a backup.
fn nothing_restored_message(scope: &str, earlier: Option<&str>) -> String {
    let other_backup = match earlier {
        Some(name) => format!(
            "Its claims were created again after backup {name}. For that one's files, name it instead"
        ),
        None => format!(
            "If this backup was made after the loss, name an earlier one from: {}",
            application::advice::isopod("backup list")
        ),
    };
    format!(
        "nothing was changed in the namespace {scope}, whose objects exist. For earlier files, add --claim NAME \
         or --bind-mount PATH, and for single ones also --path. {other_backup}"
    )
}

/// The final message of a namespace's restore. `has_storage` is true if files were restored, and `is_whole` is false if
/// the restore was only partial.
fn final_message(scope: &str, has_storage: bool, created: usize, replaced: usize, is_whole: bool) -> String {
    let changed = if replaced == 0 { "none".to_owned() } else { replaced.to_string() };
    let extent = if is_whole { "" } else { " in part" };
    let files = if has_storage { "wrote files, " } else { "" };
    format!(
        "restored the namespace {scope}{extent}: {files}created {created} objects, and changed {changed} that existed"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_brings_nothing_back_says_so_and_names_the_option_for_files() {
        let said = nothing_restored_message("blog", None);

        assert!(!said.contains("restored") && said.contains("--claim"), "{said}");
        assert!(nothing_restored_message("blog", Some("0102-ab")).contains("after backup 0102-ab"));
        assert!(
            final_message("blog", true, 0, 0, true).starts_with("restored the namespace blog: wrote files")
        );
    }
}
