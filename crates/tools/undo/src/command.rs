//! `isopod undo`: its arguments, and the dialogue with the user.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use application::check::{Check, Checked, Promise};
use application::jobs::Job;
use application::{Application, Storage};
use backup::restore::WayBack;
use client::JsonApi;
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::object::Id;
use recovery::recreate::{Report, outcome};
use recovery::wait::Wait;
use serde_json::Value;
use terminal::{Consent, StandardStreams, Steps, WithoutTerminal, command, note, print_line, printable};

use crate::error::{Error, cannot};
use crate::execute::execute;
use crate::plan::Plan;
use crate::records::Records;
use crate::survey::{is_unchanged_since, survey};
use crate::target::Target;
use crate::timeline::local;
use crate::{Config, data, images};

/// How long to wait for a deletion that is under way. By default, pods have 30 seconds to stop.
const DELETION_TIMEOUT: Duration = Duration::from_secs(90);
/// For how long a controller that deploys a reverted object is watched. Argo CD heals within five seconds.
const DEPLOYER_WATCH: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// What was deleted or changed: an application such as blog, or an object such as namespace/shop or configmap/settings
    #[arg(value_name = "APPLICATION|KIND/NAME")]
    object: String,
    #[arg(hide = true)]
    name: Option<String>,
    /// Namespace of the object [default: that of the kubeconfig, or any for an application]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Return to the state at this time, such as 2h (ago) or "2026-05-01 22:00"; for a namespace, bring back what it held
    /// then [default: before the last change]
    #[arg(long, value_name = "TIME", value_parser = history::command::time)]
    to: Option<Timestamp>,
    /// Give a Secret or ConfigMap the values of this copy, which a restore or an undo has made
    #[arg(long, value_name = "NAME", conflicts_with_all = ["to", "partial"])]
    values_from: Option<String>,
    /// Go on although something cannot come back; claims whose files are gone get new, empty volumes
    #[arg(long)]
    partial: bool,
    /// How long to wait for the applications to answer; 0 skips that check [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse)]
    wait_timeout: Option<Duration>,
    #[command(flatten)]
    consent: Consent,
}

/// What the user sees of a plan. The plan itself holds the values of Secrets.
#[derive(serde::Serialize)]
struct Proposal<'a> {
    /// Unlike `lines`, these have the full references of images.
    steps: Vec<String>,
    #[serde(skip)]
    lines: Vec<String>,
    losses: &'a [String],
    /// The command that restores the lost files from a backup, if there are any.
    #[serde(skip)]
    restore: Option<String>,
    #[serde(skip)]
    is_empty: bool,
    #[serde(skip)]
    accepts_losses: bool,
}

impl terminal::Plan for Proposal<'_> {
    fn lines(&self) -> Vec<String> {
        self.lines.clone()
    }

    fn is_empty(&self) -> bool {
        self.is_empty
    }

    fn refusal(&self) -> Option<String> {
        let backups =
            self.restore.as_ref().map(|command| format!(". If a backup has the files, run: {command}"));
        let backups = backups.unwrap_or_default();

        let advice = match self.restore.is_some() {
            true => ". --partial brings back the rest, with new, empty volumes in place of lost ones",
            false => ". --partial brings back the rest",
        };
        (!self.losses.is_empty() && !self.accepts_losses)
            .then(|| format!("nothing was changed{}{backups}", if self.is_empty { "" } else { advice }))
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::ReadAnswer
    }
}

/// The request to take back an application's last change.
pub struct OfApplication<'a> {
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    pub consent: Consent,
    pub wait_timeout: Option<Duration>,
}

impl Arguments {
    /// `None` if the command names an object or a time.
    pub fn of_application(&self) -> Option<OfApplication<'_>> {
        let Arguments { consent, wait_timeout, .. } = *self;
        let is_bare = !self.object.contains('/') && self.name.is_none() && self.values_from.is_none();
        let request =
            OfApplication { namespace: self.namespace.as_deref(), name: &self.object, consent, wait_timeout };
        (is_bare && self.to.is_none()).then_some(request)
    }

    async fn target(&self, kube: &kube::Client) -> Result<Target, Error> {
        let namespace = self.namespace.as_deref().unwrap_or(kube.default_namespace());
        let target = match (self.object.split_once('/'), &self.name) {
            (Some((kind, name)), None) if !kind.is_empty() && !name.is_empty() => {
                Target::object(kind, namespace, name)
            }
            (None, Some(name)) if !self.object.is_empty() && !name.is_empty() => {
                Target::object(&self.object, namespace, name)
            }
            (None, None) if !self.object.is_empty() && self.values_from.is_none() => {
                Target::named(kube, self.namespace.as_deref(), &self.object).await?
            }
            _ => return Err(Error::Refused("name one object as KIND/NAME, such as namespace/shop".into())),
        };
        Ok(Target { to: self.to.or(target.to), values_from: self.values_from.clone(), ..target })
    }

    pub async fn run(&self, kube: kube::Client, config: &Config) -> anyhow::Result<()> {
        let target = self.target(&kube).await?;
        let api = JsonApi::new(kube.clone());

        let mut resumed = None;
        if let Some(application) = target.application.as_ref().filter(|_| target.to.is_none()) {
            let jobs = data::read_jobs(&api).await?;
            resumed = data::interrupted_rollback(&jobs, application).map(|backup| (application, backup));

            if let Some(job) = data::last_restore(&jobs, application).filter(|_| resumed.is_none())
                && (!job.is_finished()
                    || is_unchanged_since(&api, Records::new(kube.clone()), application, job.time).await?)
            {
                return self.take_back(config, &api, application, &data::jobs_to_take_back(&jobs, job)).await;
            }
        }

        let mut plan = plan_when_settled(&kube, &api, &target).await?;
        let update = target.application.as_ref().zip(images::backup_before(&plan.reverts));
        let restore =
            update.as_ref().map(|(own, backup)| images::restore_command(backup, &own.namespace, &own.name));
        plan.warnings.extend(restore.iter().map(|command| {
            format!("if the update has migrated the data, the old images may not start. Then run: {command}")
        }));

        let proposal = Proposal {
            steps: plan.lines_with(history::FieldChange::lines),
            lines: plan.lines(),
            losses: &plan.losses,
            restore: advise_on_lost_files(config, target.scope(), &plan).filter(|_| !self.partial),
            is_empty: plan.is_empty(),
            accepts_losses: self.partial,
        };
        let is_approved = self.consent.approve(&config.cluster, &proposal)?;
        if self.consent.dry_run {
            return Ok(());
        }

        let rollback = match update
            .filter(|_| is_approved && config.backups.is_some() && plan.refills.is_empty())
        {
            _ if resumed.is_some() => resumed,
            Some((application, backup)) if data::asks_for_data(&StandardStreams, self.consent, &backup)? => {
                Some((application, backup))
            }
            _ => None,
        };

        // One object may be only the first of several that have to return.
        let is_whole = (target.application.is_some() || target.is_namespace()) && plan.losses.is_empty();
        let promise = if is_whole { Promise::Recovers } else { Promise::NoWorse };

        // Even an empty plan is checked: an earlier run may have been interrupted while it waited.
        let work = async |check: &Check| {
            prepare(check, &target, &plan, restore.filter(|_| rollback.is_none())).await?;
            match &rollback {
                Some((application, backup)) => {
                    let plan = RefCell::new(&mut plan);
                    let revert = || {
                        let plan = &mut **plan.borrow_mut();
                        if is_approved {
                            carry_out(config, &api, check, plan).wait()?;
                        }
                        data::end_new_pods(&api, plan)
                    };
                    data::roll_back_update(config, check, application, backup, &revert)
                }
                None if is_approved => carry_out(config, &api, check, &mut plan).await,
                None => Ok(()),
            }
        };
        let Checked { all_answer, .. } = Check::around(&api, promise, self.wait_timeout, work).await?;

        if is_approved {
            self.conclude(&api, &plan, all_answer).await?;
        }
        Ok(())
    }

    /// For an application whose last change is a restore. As with any other change, a repeated undo does nothing more.
    async fn take_back(
        &self,
        config: &Config,
        api: &JsonApi,
        application: &Application,
        jobs: &[&Job],
    ) -> anyhow::Result<()> {
        let Arguments { consent, wait_timeout, .. } = *self;
        let Application { namespace, name, .. } = application;

        let Some(newest) = jobs.first() else {
            note!(
                "The last restore of {name} is taken back already; --to TIME chooses another state of its objects."
            );
            consent.approve(&config.cluster, &Steps::new("Undo it?", Vec::new()))?;
            if consent.dry_run {
                return Ok(());
            }
            let work = async |check: &Check| {
                check.require(namespace, name);
                check.cover(namespace).await
            };
            return Check::around(api, Promise::Recovers, wait_timeout, work).await.map(drop);
        };

        note!("The last change of {name} is the restore at {}. This takes it back.", local(newest.time));
        let api = &Connection::new(config.kube.clone())?;
        for (position, job) in jobs.iter().enumerate() {
            // The application cannot be expected to answer before all of its files are back.
            let wait_timeout = if position + 1 < jobs.len() { Some(Duration::ZERO) } else { wait_timeout };
            let way_back = WayBack {
                config: config.backups.as_ref(),
                api,
                cluster: &config.cluster,
                consent,
                wait_timeout,
            };
            tokio::task::block_in_place(|| way_back.run(job))?;
        }
        Ok(())
    }

    /// Says "Done" only if nothing was overwritten, and the applications answer.
    async fn conclude(&self, api: &JsonApi, plan: &Plan, all_answer: bool) -> Result<(), Error> {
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
            print(&format!(
                "Reverted for now: {deployer} will overwrite it {}.",
                deployer.when_it_overwrites()
            ));
            return Ok(());
        }
        print(verdict(plan.application.as_deref(), self.to.is_some(), plan.losses.is_empty(), all_answer)?);
        Ok(())
    }
}

/// The last line. `application` has the objects of the state to which a whole application has returned.
fn verdict(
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
        (false, _) => "Partly undone. What could not come back is listed above.",
        _ if runs_nothing => "The objects are back, but nothing runs: the application had no workload then.",
        (true, false) => "The objects are back, but not everything answers.",
        (true, true) => "Done.",
    })
}

fn advise_on_lost_files(config: &Config, namespace: &str, plan: &Plan) -> Option<String> {
    let claims: Vec<&str> = plan.lost_claims.iter().map(String::as_str).collect();
    let restore = || command!("backup restore", data::backup_of(config, namespace, &claims), "-n", namespace);
    (!claims.is_empty()).then(|| application::advice::isopod(restore()))
}

/// Extends the check to what the undo concerns, with the advice to print if that does not answer. `restore` is the
/// command that brings back the data from before an update.
async fn prepare(check: &Check, target: &Target, plan: &Plan, restore: Option<String>) -> anyhow::Result<()> {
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

    if let Some(command) = restore {
        check.advise(format!(
            "The update may have migrated the data. To restore it as it was before, which moves what was written since \
             to the trash, run: {command}"
        ));
    }
    for (id, command) in &plan.values.differing {
        check.advise(format!("{id} has changed since. If the data needs its earlier values, run: {command}"));
    }

    if !plan.reverts.is_empty() || !plan.removals.is_empty() {
        let subject = match &target.application {
            Some(application) => application.name.clone(),
            None => format!("{}/{}", target.kind, target.name),
        };
        let command = command!("undo -n", target.scope(), subject, "--to", local(Timestamp::now()));
        check.offer_way_back(format!(
            "The files may not suit the earlier version. To take this undo back, run: {}",
            application::advice::isopod(command)
        ));
    }
    Ok(())
}

async fn carry_out(config: &Config, api: &JsonApi, check: &Check, plan: &mut Plan) -> anyhow::Result<()> {
    plan.values.write(api).await?;
    plan.values.ways_back().iter().for_each(|line| print(line));

    if !plan.refills.is_empty() {
        data::refill(config, check, &plan.refills)?;
    }
    print_report(&execute(api, plan, check).await?)?;

    let unbound =
        outcome::await_binding(api, &plan.claims).await.map_err(cannot("check the claims".into()))?;
    for id in &unbound {
        print(&format!("The files of {id} are not back: it is not bound to its volume"));
    }
    anyhow::ensure!(unbound.is_empty(), Error::Incomplete);

    if plan.deployer.is_some() {
        watch_reverts(api, plan).await?;
    }
    Ok(())
}

/// Fails if somebody has overwritten a reverted object.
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

/// Gives a deploying controller the time to notice the reverts.
async fn watch_reverts(api: &JsonApi, plan: &Plan) -> Result<(), Error> {
    let began = Instant::now();
    while !plan.reverts.is_empty() && began.elapsed() < DEPLOYER_WATCH {
        tokio::time::sleep(POLL_INTERVAL).await;
        check_reverts(api, plan).await?;
    }
    Ok(())
}

fn print(line: &str) {
    print_line!("{}", printable(line));
}

/// Fails if some object has failed.
fn print_report(report: &Report) -> Result<(), Error> {
    for note in &report.notes {
        print(&format!("Warning: {note}"));
    }
    // Each new namespace gets this account from a controller.
    for id in report.existing.iter().filter(|id| id.to_string() != "serviceaccount/default") {
        print(&format!("Warning: {id} was created meanwhile, and is left as it is"));
    }
    for (id, error) in &report.failed {
        print(&format!("Failed to bring back {id}: {error}"));
    }
    for id in &report.held_back {
        print(&format!("Held back {id}, which may need what failed"));
    }

    if report.failed.is_empty() { Ok(()) } else { Err(Error::Incomplete) }
}

/// Makes the plan, once the deletions that it depends on have finished.
async fn plan_when_settled(kube: &kube::Client, api: &JsonApi, target: &Target) -> Result<Plan, Error> {
    let began = Instant::now();
    let mut last_reason = String::new();
    loop {
        match survey(api, Records::new(kube.clone()), target).await.and_then(Plan::new) {
            Err(Error::Busy(reason)) if began.elapsed() < DELETION_TIMEOUT => {
                if reason != last_reason {
                    note!("Waiting: {}", printable(&reason));
                }
                last_reason = reason;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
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
            let line = verdict(Some(&[object(head, json!({}))]), is_time_chosen, true, true);
            assert_eq!(line.ok().map(|line| line.starts_with("Done")), is_done, "{head}");
        }
    }
}
