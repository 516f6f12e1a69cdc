//! Checks that an undo of objects has worked and lasts, and reports the outcome.

use std::time::{Duration, Instant};

use application::check::Check;
use application::{Storage, advice};
use changes::timeline::local;
use client::JsonApi;
use jiff::Timestamp;
use journal::Entry;
use recovery::object::Id;
use recovery::recreate::{Report, outcome};
use serde_json::Value;
use terminal::{command, print_line, printable};

use crate::error::{Error, cannot};
use crate::plan::Plan;
use crate::target::Target;

/// How long to watch whether a deploying controller overwrites an object that the undo has changed. Argo CD heals
/// within five seconds.
const DEPLOYER_WATCH: Duration = Duration::from_secs(10);
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Extends the health `check` to the namespaces, applications and resources that the undo concerns, and gives it the
/// advice to print if they fail.
pub async fn prepare_check(check: &Check, target: &Target, plan: &Plan) -> anyhow::Result<()> {
    let objects = plan.objects.iter().chain(plan.reverts.iter().map(|revert| &revert.live));
    for namespace in objects.map(recovery::object::namespace).chain([target.scope()]) {
        check.cover(namespace).await?;
    }

    if let Some(application) = &target.application {
        check.require(&application.namespace, &application.name);
    }
    check.require_resources(plan.ready_resources.iter().cloned());
    for claim in plan.claims.iter().filter(|_| plan.losses.is_empty()) {
        check
            .require_users(Storage::Claim { namespace: claim.namespace().into(), name: claim.name().into() });
    }

    for (id, command) in &plan.values.differing {
        check.advise(format!("{id} has changed since. If the data needs its earlier values, run: {command}"));
    }
    Ok(())
}

/// Gives `check` the command that undoes this undo, to be printed if the applications fail. The command names the
/// undo's journal entry, or else the present time. Does nothing unless the plan edits or removes objects.
pub fn offer_undo_command(check: &Check, target: &Target, plan: &Plan, entry: Option<&Entry>) {
    if plan.reverts.is_empty() && plan.removals.is_empty() {
        return;
    }

    let subject = match &target.application {
        Some(application) => application.name.clone(),
        None => format!("{}/{}", target.kind, target.name),
    };
    let state = match entry.filter(|_| target.application.is_some()) {
        Some(entry) => command!("--change", entry.id),
        None => command!("--to", local(Timestamp::now())),
    };
    check.offer_undo_command(format!(
        "The files may not suit the earlier version. To undo this undo, run: {}",
        advice::isopod(command!("undo -n", target.scope(), subject, ..state))
    ));
}

/// Ends an undo: fails if a recovered claim has lost its volume again, or if replaced values or edits were
/// overwritten. Otherwise prints the last line, which says "Done" only if the undo is complete and `all_answer` is
/// true, that is, all applications have passed the health check.
pub async fn conclude(
    api: &JsonApi,
    plan: &Plan,
    is_time_chosen: bool,
    all_answer: bool,
) -> Result<(), Error> {
    // A controller that deploys from Git may have pruned a claim during the wait.
    for claim in &plan.claims {
        let id = Id::of(claim.json());
        let live = api
            .find_object(Some(claim.namespace()), claim.name())
            .await
            .map_err(cannot(format!("check {id}")))?;
        if !live.is_some_and(|live| outcome::is_bound(claim, &live)) {
            print(&format!(
                "{id} has lost its volume again. If Argo CD or Flux manages it, pause that first"
            ));
            return Err(Error::Incomplete);
        }
    }

    plan.values.check(api).await?;
    check_reverts(api, plan).await?;

    if let Some(deployer) = plan.deployer.as_ref().filter(|_| !plan.reverts.is_empty()) {
        print(&format!("Undone for now: {deployer} will overwrite it {}.", deployer.when_it_overwrites()));
        return Ok(());
    }
    print(closing_line(plan.application.as_deref(), is_time_chosen, plan.losses.is_empty(), all_answer)?);
    Ok(())
}

/// Returns the last line that the undo prints. After the undo of a whole application, `application` has all its
/// objects. Fails if they include no workload, unless the user has chosen the time with `--to`. `is_complete` is true
/// if nothing was unrecoverable, and `all_answer` if all applications have passed the health check.
fn closing_line(
    application: Option<&[Value]>,
    is_time_chosen: bool,
    is_complete: bool,
    all_answer: bool,
) -> Result<&'static str, Error> {
    let runs_nothing = application.is_some_and(|objects| !objects.iter().any(outcome::is_workload));
    if runs_nothing && !is_time_chosen {
        return Err(Error::NoWorkload);
    }

    Ok(match (is_complete, all_answer) {
        (false, _) => "Partly undone. What could not be restored is listed above.",
        _ if runs_nothing => {
            "The objects are restored, but nothing runs: the application had no workload then."
        }
        (true, false) => "The objects are restored, but not everything answers.",
        (true, true) => "Done.",
    })
}

/// Fails if somebody has deleted an object that the undo has changed in place, or has set all its changed fields back
/// to their values from before the undo.
async fn check_reverts(api: &JsonApi, plan: &Plan) -> Result<(), Error> {
    for planned in &plan.reverts {
        let id = Id::of(&planned.live);
        let live = api.live(&planned.live).await.map_err(cannot(format!("check {id}")))?;
        if live.is_none_or(|live| planned.is_overwritten(live)) {
            return Err(match &plan.deployer {
                Some(deployer) => {
                    Error::Redeployed { id: id.to_string(), deployer: Box::new(deployer.clone()) }
                }
                None => recovery::error::Error::Overwritten(id.to_string()).into(),
            });
        }
    }
    Ok(())
}

/// Repeats [`check_reverts`] for [`DEPLOYER_WATCH`], so that a deploying controller has time to notice and overwrite
/// the undo's changes.
pub async fn watch_reverts(api: &JsonApi, plan: &Plan) -> Result<(), Error> {
    let began = Instant::now();
    while !plan.reverts.is_empty() && began.elapsed() < DEPLOYER_WATCH {
        tokio::time::sleep(POLL_INTERVAL).await;
        check_reverts(api, plan).await?;
    }
    Ok(())
}

pub fn print(line: &str) {
    print_line!("{}", printable(line));
}

/// Prints the warnings and failures from recreating objects. Fails if some object could not be recreated.
pub fn print_report(report: &Report) -> Result<(), Error> {
    for note in &report.notes {
        print(&format!("Warning: {note}"));
    }
    // Each new namespace gets this account from a controller.
    for id in report.existing.iter().filter(|id| id.to_string() != "serviceaccount/default") {
        print(&format!("Warning: {id} was created meanwhile, and is left as it is"));
    }
    for (id, error) in &report.failed {
        print(&format!("Failed to restore {id}: {error}"));
    }
    for id in &report.held_back {
        print(&format!("Held back {id}, which may need what failed"));
    }

    if report.failed.is_empty() { Ok(()) } else { Err(Error::Incomplete) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use recovery::testing::object;

    #[test]
    fn an_application_without_a_workload_is_never_done() {
        for (head, is_time_chosen, is_done) in [
            ("apps/v1 StatefulSet web", false, Some(true)),
            ("batch/v1 CronJob report", false, Some(true)),
            ("v1 Service web", false, None),
            ("v1 Service web", true, Some(false)),
        ] {
            let line = closing_line(Some(&[object(head, json!({}))]), is_time_chosen, true, true);
            assert_eq!(line.ok().map(|line| line.starts_with("Done")), is_done, "{head}");
        }
    }
}
