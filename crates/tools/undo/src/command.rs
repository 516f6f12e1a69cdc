//! `isopod undo`: its arguments, and the dialogue with the user.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use application::check::{Check, Checked, Promise};
use application::jobs::{Job, Scope, orphans};
use application::{Application, Storage, advice};
use client::JsonApi;
use jiff::Timestamp;
use recovery::object::Id;
use recovery::recreate::{Report, outcome};
use recovery::wait::Wait;
use serde_json::Value;
use terminal::{
    CommandLine, Consent, StandardStreams, Steps, WithoutTerminal, command, note, print_line, printable,
};
use tokio::task::block_in_place;

use crate::changes::{self, Changes, Choice, FirstUpdate};
use crate::error::{Error, cannot};
use crate::execute::{check_pod_security, execute};
use crate::plan::Plan;
use crate::records::Records;
use crate::survey::survey;
use crate::target::Target;
use crate::timeline::local;
use crate::{Config, data, entry, images};

/// How long the planning of an undo waits for an object's deletion that is under way, before it fails. By default, pods
/// have 30 seconds to stop.
const DELETION_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to watch whether a deploying controller overwrites an object that the undo has changed. Argo CD heals
/// within five seconds.
const DEPLOYER_WATCH: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// What was deleted or changed: an application such as blog, or an object such as namespace/shop or configmap/settings
    #[arg(value_name = "APPLICATION|KIND/NAME", required_unless_present = "change")]
    object: Option<String>,
    #[arg(hide = true)]
    name: Option<String>,
    /// Namespace of the object [default: that of the kubeconfig, or any for an application]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Undo this change of the application, as isopod history APPLICATION names it; a restore needs no application
    /// [default: the last change]
    #[arg(long, value_name = "ID", conflicts_with_all = ["to", "values_from", "name"])]
    change: Option<String>,
    /// Return to the state at this time, such as 2h (ago) or "2026-05-01 22:00"; for a namespace, restore what it held
    /// then [default: before the last change]
    #[arg(long, value_name = "TIME", value_parser = history::command::time)]
    to: Option<Timestamp>,
    /// Give a Secret or ConfigMap the values of this copy, which a restore or an undo has made
    #[arg(long, value_name = "NAME", conflicts_with_all = ["to", "partial"])]
    values_from: Option<String>,
    /// Go on although something cannot be restored; claims whose files are gone get new, empty volumes
    #[arg(long)]
    partial: bool,
    /// How long to wait for the applications to answer; 0 skips that check [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse)]
    wait_timeout: Option<Duration>,
    #[command(flatten)]
    consent: Consent,
}

/// The parts of a plan that the user is shown for approval. The plan itself cannot be printed, because it holds the
/// values of Secrets.
#[derive(serde::Serialize)]
struct Proposal<'a> {
    /// The plan's lines for structured output. Unlike `lines`, they name images by their full references.
    steps: Vec<String>,
    #[serde(skip)]
    lines: Vec<String>,
    losses: &'a [String],
    /// The command to suggest for claims whose files the undo cannot recover, which restores them from a backup. `None`
    /// if no files are lost, or with `--partial`.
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
            true => ". --partial restores the rest, with new, empty volumes in place of lost ones",
            false => ". --partial restores the rest",
        };
        (!self.losses.is_empty() && !self.accepts_losses)
            .then(|| format!("nothing was changed{}{backups}", if self.is_empty { "" } else { advice }))
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::ReadAnswer
    }
}

/// A request to undo an application's unfinished update. It is passed to the crate `update`, which alone can do that.
pub struct OfApplication<'a> {
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    pub consent: Consent,
    pub wait_timeout: Option<Duration>,
}

impl Arguments {
    async fn target(&self, kube: &kube::Client, object: &str) -> Result<Target, Error> {
        let namespace = self.namespace.as_deref().unwrap_or(kube.default_namespace());

        let target = match (object.split_once('/'), &self.name) {
            (Some(_), _) if self.change.is_some() => {
                return Err(Error::Refused(
                    "--change needs an application; for one object, pass --to".into(),
                ));
            }
            (Some((kind, name)), None) if !kind.is_empty() && !name.is_empty() => {
                Target::object(kind, namespace, name)
            }
            (None, Some(name)) if !object.is_empty() && !name.is_empty() => {
                Target::object(object, namespace, name)
            }
            (None, None) if !object.is_empty() && self.values_from.is_none() => {
                Target::named(kube, self.namespace.as_deref(), object).await?
            }
            _ => return Err(Error::Refused("name one object as KIND/NAME, such as namespace/shop".into())),
        };

        Ok(Target { to: self.to.or(target.to), values_from: self.values_from.clone(), ..target })
    }

    /// Runs `isopod undo`. The callback `roll_back_update` undoes an unfinished update, and returns false if the
    /// application has none.
    pub async fn run(
        &self,
        kube: kube::Client,
        config: &Config,
        roll_back_update: impl AsyncFnOnce(&OfApplication<'_>) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let Arguments { consent, wait_timeout, .. } = *self;
        let api = JsonApi::new(kube.clone());
        let jobs = changes::read_journal(&api).await?;
        let Some(object) = &self.object else { return self.run_without_application(config, &jobs) };

        let target = self.target(&kube, object).await?;
        let is_listed = self.change.is_some() || target.to.is_none();
        let Some(application) = target.application.clone().filter(|_| is_listed) else {
            if self.change.is_some() {
                let undo =
                    advice::isopod(command!("undo", ..CommandLine::flags("-n", &self.namespace), object));
                let orphans = orphans::advice(&api, Some(target.scope()), object).await;
                bail!(
                    "nothing was changed, because {object} has been deleted. To restore it, run: {undo}{orphans}"
                );
            }

            let changes = match target.application.as_ref().filter(|_| target.deletion.is_none()) {
                Some(application) => Some(Changes::read(&kube, &jobs, application).await?),
                None => None,
            };
            return self.revert(&kube, config, &target, &jobs, changes.as_ref()).await;
        };

        let changes = Changes::read(&kube, &jobs, &application).await?;
        let choice = match &self.change {
            Some(id) => choose_named(&changes, &jobs, &application, id),
            None => changes.choose_last(),
        };

        let Application { namespace, name, .. } = &application;
        match choice {
            // Only the application's deletion is left to undo, and `target.to` is the time just before it.
            Choice::Objects(_) if target.deletion.is_some() => {
                ensure!(
                    self.change.as_ref().is_some_and(|id| changes.is_last(id)),
                    "nothing was changed, because {name} has been deleted since. To restore it, run: {}{}",
                    advice::isopod(command!("undo -n", namespace, name)),
                    orphans::advice(&api, Some(namespace), name).await
                );
                self.revert(&kube, config, &target, &jobs, None).await
            }
            Choice::Objects(reversal) => {
                self.revert(&kube, config, &Target { reversal, ..target }, &jobs, Some(&changes)).await
            }
            Choice::Files { jobs, notes } => self.restore_replaced(config, &jobs, &notes),
            Choice::UnfinishedUpdate => {
                let request = OfApplication { namespace: Some(namespace), name, consent, wait_timeout };
                ensure!(
                    roll_back_update(&request).await?,
                    "nothing was changed: the update of {name} has just ended"
                );
                Ok(())
            }
            Choice::Nothing(reason) => {
                self.give_up_earlier_attempt(config, &api, &target, &jobs).await?;
                self.check_only(config, &api, &application, &reason).await
            }
            Choice::Refuse(reason) => {
                self.give_up_earlier_attempt(config, &api, &target, &jobs).await?;
                Err(Error::Refused(reason).into())
            }
        }
    }

    /// Runs `isopod undo --change ID` without an application's name. That works only for a restore, which may concern
    /// several applications, or none.
    fn run_without_application(&self, config: &Config, jobs: &[Job]) -> anyhow::Result<()> {
        let id = self.change.as_deref().unwrap_or_default();
        ensure!(self.namespace.is_none(), "--namespace needs an application");

        match Changes::of_journal(jobs).choose_named(id) {
            Some(Choice::Files { jobs, notes }) => self.restore_replaced(config, &jobs, &notes[..1]),
            Some(Choice::Nothing(reason)) => self.do_nothing(config, &reason),
            Some(Choice::Refuse(reason)) => bail!(reason),
            _ => bail!(
                "nothing was changed: the journal has no restore {}. For another kind of change, name its application \
                 too. The files that an older restore has replaced may still be in: {}",
                printable(id),
                advice::isopod("trash list")
            ),
        }
    }

    fn restore_replaced(&self, config: &Config, jobs: &[Job], notes: &[String]) -> anyhow::Result<()> {
        ensure!(!self.partial, "nothing was changed: --partial does not apply to the undo of a restore");
        notes.iter().for_each(|line| note!("{line}"));
        data::restore_replaced(config, jobs, self.consent, self.wait_timeout)
    }

    /// Called when `undo --change ID` is refused or has nothing to do: closes as failed the journal entry that an
    /// interrupted undo of the same change has left open, if there is one. A dry run closes nothing. An undo that later
    /// changes have overtaken must not count as unfinished work for ever.
    async fn give_up_earlier_attempt(
        &self,
        config: &Config,
        api: &JsonApi,
        target: &Target,
        jobs: &[Job],
    ) -> anyhow::Result<()> {
        let Some(id) = self.change.as_deref().filter(|_| !self.consent.dry_run) else { return Ok(()) };
        entry::close_interrupted(config, api, entry::plan(target, Some(id), self.partial, jobs)).await
    }

    fn do_nothing(&self, config: &Config, reason: &str) -> anyhow::Result<()> {
        note!("{reason}");
        self.consent.approve(&config.cluster, &Steps::new("Undo it?", Vec::new())).map(drop)
    }

    /// Prints the `reason` why there is nothing to undo, and then checks the application's health, except in a dry run.
    /// Even an undo that changes nothing fails if the application is unhealthy.
    async fn check_only(
        &self,
        config: &Config,
        api: &JsonApi,
        application: &Application,
        reason: &str,
    ) -> anyhow::Result<()> {
        self.do_nothing(config, reason)?;
        if self.consent.dry_run {
            return Ok(());
        }

        let work = async |check: &Check| {
            check.require(&application.namespace, &application.name);
            check.cover(&application.namespace).await
        };
        Check::around(api, Promise::Recovers, self.wait_timeout, work).await.map(drop)
    }

    /// Plans an undo of objects, asks the user, carries the plan out, and checks the applications. `changes` is the
    /// target's list of changes, if the target is an application that exists. `jobs` are the journal's records.
    async fn revert(
        &self,
        kube: &kube::Client,
        config: &Config,
        target: &Target,
        jobs: &[Job],
        changes: Option<&Changes>,
    ) -> anyhow::Result<()> {
        let api = JsonApi::new(kube.clone());
        let mut plan = plan_when_settled(kube, &api, target).await?;
        check_pod_security(&api, &plan).await?;
        if let Some(workload) = plan.reverts.iter().find(|revert| !images::images(&revert.live).is_empty()) {
            let namespace = recovery::object::namespace(&workload.live);
            plan.labels = application::versions::read_labels(&api, namespace).await;
        }

        let backup = choose_backup(&mut plan, target, changes);
        let update = target.application.as_ref().zip(backup);
        let restore =
            update.as_ref().map(|(own, backup)| images::restore_command(backup, &own.namespace, &own.name));
        plan.warnings.extend(restore.iter().map(|command| {
            format!(
                "the data is not restored automatically. If an update has migrated it, the images that return may not \
                 start. To get the data that they had, run: {command}"
            )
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

        let resumed = changes.and_then(|changes| changes.interrupted_rollback(target.reversal.as_ref()));
        let rollback = match update
            .filter(|_| is_approved && config.backups.is_some() && plan.refills.is_empty())
        {
            _ if resumed.is_some() => target.application.as_ref().zip(resumed),
            Some((application, backup)) if data::asks_for_data(&StandardStreams, self.consent, &backup)? => {
                Some((application, backup))
            }
            _ => None,
        };

        // One object may be only the first of several that have to return.
        let is_whole = (target.application.is_some() || target.is_namespace()) && plan.losses.is_empty();
        let promise = if is_whole { Promise::Recovers } else { Promise::NoWorse };
        let takes_back = target.reversal.as_ref().map(|reversal| reversal.id.as_str());
        let planned = entry::plan(target, takes_back, self.partial, jobs)
            .filter(|job| is_approved || rollback.is_some() || job.is_open);

        // Even an empty plan is checked: an earlier run may have been interrupted while it waited.
        let work = async |check: &Check| {
            prepare_check(check, target, &plan, restore.filter(|_| rollback.is_none())).await?;
            let mut entry = match planned {
                Some(job) => entry::open(config, &api, job).await?,
                None => None,
            };
            // The executor records a change of files itself, once the pods have stopped.
            let begins_with_objects = is_approved && rollback.is_none() && !plan.begins_with_files();
            if let Some(entry) = entry.as_mut().filter(|_| begins_with_objects) {
                block_in_place(|| entry.record(|job| job.has_changed = true))?;
            }

            let job = entry.as_ref().map(|entry| entry.job());
            offer_undo_command(check, target, &plan, job);

            let outcome = match &rollback {
                Some((application, backup)) => {
                    let plan = RefCell::new(&mut plan);
                    let revert = || {
                        let plan = &mut **plan.borrow_mut();
                        if is_approved {
                            carry_out(config, &api, check, plan, job).wait()?;
                        }
                        data::end_new_pods(&api, plan)
                    };
                    data::roll_back_update(config, check, application, backup, job, &revert)
                }
                None if is_approved => carry_out(config, &api, check, &mut plan, job).await,
                None => Ok(()),
            };

            // A restore that finds the files unchanged has no journal step that would record the change of the objects.
            if let Some(entry) = entry.as_mut().filter(|entry| outcome.is_ok() && !entry.job().has_changed) {
                block_in_place(|| entry.record(|job| job.has_changed = true))?;
            }
            let closed = entry.map_or(Ok(()), |entry| entry::close(config, entry, outcome.is_err()));
            outcome.and(closed)
        };
        let Checked { all_answer, .. } = Check::around(&api, promise, self.wait_timeout, work).await?;

        if is_approved {
            self.conclude(&api, &plan, all_answer).await?;
        }
        Ok(())
    }

    /// Ends an undo: fails if a recovered claim has lost its volume again, or if replaced values or edits were
    /// overwritten. Otherwise prints the last line, which says "Done" only if the undo is complete and `all_answer` is
    /// true, that is, all applications have passed the health check.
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
                "Undone for now: {deployer} will overwrite it {}.",
                deployer.when_it_overwrites()
            ));
            return Ok(());
        }
        print(closing_line(
            plan.application.as_deref(),
            self.to.is_some(),
            plan.losses.is_empty(),
            all_answer,
        )?);
        Ok(())
    }
}

/// Decides what the undo of the application's change `id` has to do. Refuses if there is no such change.
fn choose_named(changes: &Changes, jobs: &[Job], application: &Application, id: &str) -> Choice {
    // The undo command that a restore prints names the application that the restore was asked for. That application may
    // no longer use the restored files, so its own list may lack the restore.
    let is_in_scope = jobs.iter().any(|job| job.id == id && job.scopes.contains(&Scope::of(application)));
    let chosen = changes
        .choose_named(id)
        .or_else(|| is_in_scope.then(|| Changes::of_journal(jobs).choose_named(id))?);

    chosen.unwrap_or_else(|| {
        let Application { namespace, name, .. } = application;
        Choice::Refuse(format!(
            "nothing was changed: {name} has no change {}. It may have expired, have changed nothing, or be visible only \
             to administrators. To see the changes, run: {}",
            printable(id),
            advice::isopod(command!("history -n", namespace, name, "--list"))
        ))
    })
}

/// Returns the name of the backup whose data suits the earlier images to which the plan returns, if one is known. If an
/// undone update has no known backup, this adds a warning to the plan.
fn choose_backup(plan: &mut Plan, target: &Target, changes: Option<&Changes>) -> Option<String> {
    let first = changes.zip(target.to).and_then(|(changes, time)| changes.first_update_after(time));
    let Some(FirstUpdate { id, backup }) = first.filter(|_| data::exchanges_images(&plan.reverts)) else {
        return data::backup_before(&plan.reverts, target.reversal.as_ref());
    };

    if backup.is_none() && target.application.as_ref().is_some_and(|own| !own.data.is_empty()) {
        plan.warnings.push(format!(
            "the data is not restored, because no backup from before the update {id} is known. If an update has \
             migrated the data, the images that return may damage it. To look for an earlier backup, run: {}",
            advice::isopod("backup list")
        ));
    }
    backup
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

/// Returns the command that restores from a backup the claims whose files the undo cannot recover. `None` if no claim
/// has lost its files.
fn advise_on_lost_files(config: &Config, namespace: &str, plan: &Plan) -> Option<String> {
    let claims: Vec<&str> = plan.lost_claims.iter().map(String::as_str).collect();
    let restore = || command!("backup restore", data::backup_of(config, namespace, &claims), "-n", namespace);
    (!claims.is_empty()).then(|| advice::isopod(restore()))
}

/// Extends the health `check` to the namespaces, applications and resources that the undo concerns, and gives it the
/// advice to print if they fail. `restore` is the command that restores the data from before an update.
async fn prepare_check(
    check: &Check,
    target: &Target,
    plan: &Plan,
    restore: Option<String>,
) -> anyhow::Result<()> {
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
    Ok(())
}

/// Gives `check` the command that undoes this undo, to be printed if the applications fail. The command names the
/// undo's journal entry, or else the present time. Does nothing unless the plan edits or removes objects.
fn offer_undo_command(check: &Check, target: &Target, plan: &Plan, entry: Option<&Job>) {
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

async fn carry_out(
    config: &Config,
    api: &JsonApi,
    check: &Check,
    plan: &mut Plan,
    entry: Option<&Job>,
) -> anyhow::Result<()> {
    plan.values.write(api).await?;
    plan.values.ways_back().iter().for_each(|line| print(line));

    if !plan.refills.is_empty() {
        data::refill(config, check, plan, entry)?;
    }
    print_report(&execute(api, plan, check).await?)?;

    let unbound =
        outcome::await_binding(api, &plan.claims).await.map_err(cannot("check the claims".into()))?;
    for id in &unbound {
        print(&format!("The files of {id} are not restored: it is not bound to its volume"));
    }
    ensure!(unbound.is_empty(), Error::Incomplete);

    if plan.deployer.is_some() {
        watch_reverts(api, plan).await?;
    }
    Ok(())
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

/// Prints the warnings and failures from recreating objects. Fails if some object could not be recreated.
fn print_report(report: &Report) -> Result<(), Error> {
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

/// Makes the plan. While a deletion that the plan depends on is under way, it retries for up to [`DELETION_TIMEOUT`].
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
            let line = closing_line(Some(&[object(head, json!({}))]), is_time_chosen, true, true);
            assert_eq!(line.ok().map(|line| line.starts_with("Done")), is_done, "{head}");
        }
    }
}
