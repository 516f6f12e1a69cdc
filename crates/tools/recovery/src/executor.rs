//! The one sequence in which restores, undo, updates, the trash and moves change files that pods use.
//!
//! The executor locks the places (volumes and host paths), and writes the job to the journal. It then holds the places,
//! so that no pod starts on them, and stops their pods. The caller saves the present files and writes the new files,
//! and the executor releases the places. The caller's [`Check`] then tests whether the application answers.
//!
//! Until the journal says that a job has changed something, the job can be cancelled: by its own command after a
//! failure, or by [`clean_up`], which the server runs. Afterwards, pods wait until another job has finished the places:
//! the same command again, or its undo.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use application::check::{Check, Promise};
use application::jobs::{Job, Kind, Place, Scope};
use application::verdict::Unfinished;
use jiff::Timestamp;

pub use crate::cancel::clean_up;
use crate::cancel::{self, cancel, release_paths};
use crate::connection::Connection;
use crate::interrupt::Interruptible;
use crate::journal::Journal;
use crate::local_volumes::LocalVolumes;
use crate::lock::{self, Lock, Share};
use crate::roots::Root;
use crate::typed::Pod;
use crate::volumes::short_hash;
use crate::wait::Wait;
use crate::{holds, mounts, pods, rebind, say};

/// Runs the jobs that change files in volumes and host paths, and keeps pods off the files meanwhile.
pub struct Executor<'a> {
    api: &'a Connection,
    check: &'a Check,
    runs_on: RunsOn<'a>,
}

/// Whether the command runs on a server or may run on any machine. That decides how the executor detects an outdated
/// plan, and recreates stopped pods.
enum RunsOn<'a> {
    /// The command runs on a server, with this lock.
    Server(&'a Lock),
    /// The command can run on any machine. The value is the journal as it was when the command last looked at the
    /// volumes and host paths, to detect changes by other commands.
    Client(Journal),
}

/// The lock and the signal handling that the executor keeps while it runs a job.
struct RunningJob {
    /// The lock on the job's places (volumes and host paths). `None` if the user may not take the lock, and so must not
    /// write the journal either.
    share: Option<Share>,
    interruptible: Interruptible,
}

impl RunningJob {
    /// Saves the journal, after verifying that the lock is still held. Does nothing without a lock.
    fn save(&self, api: &Connection, journal: &mut Journal) -> Result<()> {
        let Some(share) = &self.share else { return Ok(()) };
        share.verify()?;
        journal.save(api)
    }
}

/// Which of the pods that use a job's places (volumes and host paths) have to stop.
#[derive(Clone, Copy, PartialEq)]
pub enum Stop {
    AllPods,
    /// Stops only running pods, and leaves pending pods alone. This suits volumes and host paths that lack their files,
    /// where pending pods are already waiting for the missing files.
    RunningPods,
    /// Stops no pods, and lets new pods start too. This suits jobs in which each step leaves a working state, so that
    /// they can be cancelled at any moment: a single file appears whole, and a move saves a `rebind::Rebinding`.
    NoPods,
}

/// Whether an interrupted command has half written the files of a job's places (volumes and host paths) before the job
/// begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Found {
    /// The files are the application's own. No interrupted job has half written them.
    Untouched,
    /// An interrupted attempt at the same work has half written the files.
    OwnAttempt,
    /// Another command has half written the files.
    OtherAttempt,
}

/// A job that the executor has yet to run, with the volumes and host paths to change and the pods to stop.
pub struct Work<'a> {
    /// The job's record for the journal. It lists a place for each of the `roots`, and has no ID yet.
    pub job: Job,
    /// The volumes and host paths that the job changes.
    pub roots: Vec<&'a Root>,
    pub stop: Stop,
    /// The ID of the earlier job that this job undoes as a whole, if any. The earlier job stays in the journal, but its
    /// volumes and host paths are released.
    pub takes_back: Option<&'a str>,
    /// The UIDs of pods that keep running although they use the job's volumes or host paths. Sparing pods suits only a
    /// job that writes no files.
    pub spared_pods: BTreeSet<String>,
}

impl<'a> Work<'a> {
    pub fn new(kind: Kind, command: Vec<String>, roots: Vec<&'a Root>, stop: Stop) -> Work<'a> {
        let places = roots.iter().map(|root| root.in_journal()).collect();
        Work {
            job: Job { kind, command, places, ..Job::default() },
            roots,
            stop,
            takes_back: None,
            spared_pods: BTreeSet::new(),
        }
    }
}

/// A job whose pods are stopped. Its owner saves the present files, calls [`Stopped::begin_writing`], writes the new
/// files, and calls [`Stopped::end`]. Dropping it leaves the job as a killed command would.
#[must_use]
pub struct Stopped<'a> {
    pub job: Job,
    pub found: Found,
    executor: Executor<'a>,
    running: RunningJob,
    journal: Journal,
    stop: Stop,
    takes_back: Option<String>,
}

impl Stopped<'_> {
    /// Records that the job's changes begin. If it has stopped pods, it can no longer be cancelled.
    pub fn begin_writing(&mut self) -> Result<()> {
        if self.job.keeps_on_nodes {
            note_earlier_files(self.executor.api, &mut self.job)?;
        }

        self.job.has_changed |= self.stop != Stop::NoPods;
        self.executor.record(&self.running, &mut self.journal, &self.job)
    }

    /// Ends the job with the `outcome` of its owner's work. After a success, the pods start again.
    pub fn end(mut self, outcome: Result<()>) -> Result<()> {
        let Stopped { job, executor, running, journal, takes_back, .. } = &mut self;
        if let Err(error) =
            outcome.and_then(|()| executor.release(running, journal, job, takes_back.as_deref()))
        {
            return Err(self.fail(error));
        }

        self.executor.offer_undo(&self.running, &self.journal, &self.job);
        Ok(())
    }

    /// Cancels the job if it has changed nothing, and otherwise leaves it unfinished. Returns `error` with a note on
    /// what has become of the pods.
    pub fn fail(mut self, error: anyhow::Error) -> anyhow::Error {
        self.executor.handle_failure(&self.running, &mut self.journal, &self.job, self.stop, error)
    }
}

impl<'a> Executor<'a> {
    /// Makes an executor for a command that runs on a server. Its first job fails if another command has changed the
    /// job's applications, volumes or host paths since `lock` was made.
    pub fn on_server(api: &'a Connection, check: &'a Check, lock: &'a Lock) -> Executor<'a> {
        Executor { api, check, runs_on: RunsOn::Server(lock) }
    }

    /// Makes an executor for a command that can run on any machine, and first cleans up after interrupted commands. A
    /// job fails if another command has changed the job's applications, volumes or host paths since this call.
    pub fn as_client(api: &'a Connection, check: &'a Check) -> Result<Executor<'a>> {
        cancel::clean_up_as_client(api)?;
        Ok(Executor { api, check, runs_on: RunsOn::Client(Journal::load_if_allowed(api)?) })
    }

    /// Runs all phases of a job, with `save` before [`Stopped::begin_writing`] and `write` after it. Both record in the
    /// job where the replaced files are.
    pub fn run(
        self,
        work: Work<'_>,
        save: impl FnOnce(&mut Job, Found) -> Result<()>,
        write: impl FnOnce(&mut Job) -> Result<()>,
    ) -> Result<()> {
        let mut stopped = self.stop(work)?;
        let outcome = save(&mut stopped.job, stopped.found)
            .and_then(|()| stopped.begin_writing())
            .and_then(|()| write(&mut stopped.job));
        stopped.end(outcome)
    }

    /// Begins a job: locks its places, writes it to the journal, and stops the pods as `work.stop` says.
    pub fn stop(self, work: Work<'_>) -> Result<Stopped<'a>> {
        let Work { mut job, roots, stop, takes_back, spared_pods } = work;
        let api = self.api;

        if stop != Stop::NoPods {
            mounts::check_nodes(api, roots.iter().copied())?;
            let mut users = holds::users_of(api, &roots)?;
            users.retain(|pod| !spared_pods.contains(pod.uid()));
            holds::refuse_static_pods(&users)?;
            job.places.iter_mut().for_each(|place| place.held.extend(holds::paths_to_hold(place, &users)));
        }
        job.takes_back = job.takes_back.or(takes_back.map(str::to_owned));

        let mut share = self.lock_places(&mut job)?;
        if stop != Stop::NoPods {
            cover(api, self.check, &job)?;
        }

        let mut journal = Journal::load_if_allowed(api)?;
        // Pods may wait for a place that no job has, such as a lost disk. Cancelling this job would let them start on
        // the place, so the job counts as having changed something.
        for place in job.places.iter().filter(|place| !place.held.is_empty() || place.path.is_empty()) {
            job.has_changed =
                job.has_changed || journal.unfinished(&place.key).is_none() && holds::is_held(api, place)?;
        }

        let found = take_over(&mut journal, &mut job)?;
        share.iter_mut().try_for_each(|share| share.add_job(api, &job.id))?;

        let lock = if let RunsOn::Server(lock) = self.runs_on { Some(lock) } else { None };
        let interruptible = Interruptible::new(api, &job, share.is_some(), lock)?;
        let running = RunningJob { share, interruptible };
        self.record(&running, &mut journal, &job)?;

        let mut outcome = Ok(());
        if stop != Stop::NoPods {
            outcome = job.places.iter().try_for_each(|place| holds::hold(api, place));
            outcome = outcome.and_then(|()| self.stop_pods(&running, &job, &roots, stop, &spared_pods));
        }

        let takes_back = takes_back.map(str::to_owned);
        let stopped = Stopped { job, found, executor: self, running, journal, stop, takes_back };
        match outcome {
            Ok(()) => Ok(stopped),
            Err(error) => Err(stopped.fail(error)),
        }
    }

    /// Locks the job's places (volumes and host paths), after waiting for the commands that use them. Fails if one of
    /// those commands has outdated the plan. A job that is not part of a larger journal entry also locks its
    /// applications. Returns `None` if the user may not take the lock.
    fn lock_places(&self, job: &mut Job) -> Result<Option<Share>> {
        let api = self.api;
        if job.part_of.is_none() && job.scopes.is_empty() && !lock::has_scopes(api)? {
            job.scopes = self.applications_of(job)?;
        }
        let share = lock::take_as_client(api, &job.command, job.extent())?;

        match &self.runs_on {
            RunsOn::Server(lock) => lock.refuse_outdated_plan(job)?,
            RunsOn::Client(planned_on) => {
                Journal::load_if_allowed(api)?.refuse_changes_since(planned_on, job)?
            }
        }
        Ok(share)
    }

    /// The applications that the job concerns, as scopes to lock. Empty if the user may not list them.
    fn applications_of(&self, job: &Job) -> Result<BTreeSet<Scope>> {
        // The users of a host path can be in any namespace.
        let claims: Option<BTreeSet<&str>> =
            job.places.iter().map(|place| Some(place.claim.as_ref()?.0.as_str())).collect();
        let namespace = claims.filter(|all| all.len() == 1).and_then(|all| all.first().copied());

        let listing = match application::list(self.api, namespace).wait() {
            Err(error) if error.code() == Some(403) => return Ok(BTreeSet::new()),
            listing => listing.context("list the applications")?,
        };
        Ok(listing
            .applications
            .iter()
            .filter(|application| job.concerns(application))
            .map(Scope::of)
            .collect())
    }

    fn record(&self, running: &RunningJob, journal: &mut Journal, job: &Job) -> Result<()> {
        running.interruptible.update(job);
        journal.put(job);
        running.save(self.api, journal)
    }

    /// Stops the pods that use `roots`, as `stop` selects them. Pods without a controller are created again at once,
    /// and wait for the volumes and host paths like all other pods.
    fn stop_pods(
        &self,
        running: &RunningJob,
        job: &Job,
        roots: &[&Root],
        stop: Stop,
        spared_pods: &BTreeSet<String>,
    ) -> Result<()> {
        let Executor { api, check, .. } = *self;
        // A pod may have started before the hold.
        let mut users = holds::users_of(api, roots)?;
        users.retain(|pod| !spared_pods.contains(pod.uid()) && (stop == Stop::AllPods || pod.is_running()));

        let part_of = Some(job.part_of.as_ref().unwrap_or(&job.id).clone());
        let successors = rebind::Rebinding { part_of, ..rebind::Rebinding::for_pods(api, &users)? };
        if let RunsOn::Server(lock) = self.runs_on {
            // A cluster has only one record for a rebinding, so leave it to other commands unless this job needs it.
            if !successors.pods.is_empty() || !successors.jobs.is_empty() {
                successors.save(api, lock)?;
            }
            pods::stop_all(api, check, &users)?;
            rebind::complete(api, lock)?;
        } else {
            successors.pods.iter().for_each(warn_of_missing_controller);
            running.interruptible.set_successors(Some(successors.clone()));
            pods::stop_all(api, check, &users)?;
            rebind::apply(api, successors)?;
            running.interruptible.set_successors(None);
        }

        let mut mounted = roots.iter().filter_map(|root| root.mounted());
        mounted.try_for_each(|volume| mounts::await_handover(api, volume))
    }

    /// Records the job as finished, and lets pods use its volumes and host paths again. `takes_back` is the ID of the
    /// job that this job undoes, if any. That job's volumes and host paths are released too.
    fn release(
        &self,
        running: &RunningJob,
        journal: &mut Journal,
        job: &mut Job,
        takes_back: Option<&str>,
    ) -> Result<()> {
        if let RunsOn::Server(lock) = self.runs_on {
            rebind::complete(self.api, lock)?;
        }

        release_paths(self.api, job, journal)?;
        for place in &mut job.places {
            place.is_finished = true;
            place.kept_before = None;
        }
        job.has_changed = true;
        running.interruptible.update(job);
        journal.put(job);

        if let Some(original) = takes_back.and_then(|id| journal.find(id)).cloned() {
            cancel::release_places(self.api, &original, journal)?;
            journal.abandon(|other, _| other.id == original.id);
            close_entry_of(journal, &original, job);
        }
        running.save(self.api, journal)?;

        // Claims are released last, because a repeated restore would write an unfinished volume again, whatever pods
        // have put there.
        job.places.iter().try_for_each(|place| holds::release_claim(self.api, place))
    }

    /// Prints the command that restores the files that the job has replaced, if there is such a command.
    fn offer_undo(&self, running: &RunningJob, journal: &Journal, job: &Job) {
        let is_recorded = running.share.is_some();
        let way_back =
            if is_recorded { job.way_back(&journal.jobs) } else { job.restore_command_from_trash() };
        let Some(command) = way_back else { return };
        say!("the replaced files are in the trash. To restore them, run: {command}");
        job.caveat.iter().for_each(|caveat| say!("note: {caveat}"));
        self.check.offer_undo_command(format!("To restore the files that were replaced, run: {command}"));
    }

    /// Handles a job's failure. A job that has changed nothing is cancelled, and any other job stays unfinished.
    /// Returns `error` with a note on what has become of the pods.
    fn handle_failure(
        &self,
        running: &RunningJob,
        journal: &mut Journal,
        job: &Job,
        stop: Stop,
        error: anyhow::Error,
    ) -> anyhow::Error {
        if job.has_changed {
            if let Err(also) = self.record(running, journal, job) {
                terminal::note!("warning: failed to record how far the restore has come: {also:#}");
            }
            self.offer_undo(running, journal, job);
            return error.context(
                "the restore is unfinished, and pods wait for it. Remove the cause and repeat the command",
            );
        }

        let cancelled = match self.runs_on {
            RunsOn::Server(lock) => rebind::complete(self.api, lock),
            RunsOn::Client(_) => Ok(()),
        };
        let cancelled = cancelled
            .and_then(|()| running.share.iter().try_for_each(Share::verify))
            .and_then(|()| cancel(self.api, journal, job))
            .and_then(|()| running.save(self.api, journal));

        match cancelled {
            Ok(()) if stop == Stop::NoPods && job.kind != Kind::Move => error,
            Ok(()) => error.context("no file was changed, and the pods start again"),
            Err(also) => anyhow::anyhow!(
                "{error:#}. Also: {also:#}. The pods are stopped, and the servers keep trying to start them"
            ),
        }
    }
}

/// Records in the job which replaced files the nodes already keep for its places. After an interruption, that list
/// distinguishes the files that this job has replaced from the files of earlier jobs.
fn note_earlier_files(api: &Connection, job: &mut Job) -> Result<()> {
    for place in job.places.iter_mut().filter(|place| place.kept.is_none() && place.kept_before.is_none()) {
        let listing = LocalVolumes::read(api, &place.node).wait()?;
        place.kept_before = Some(listing.replaced_in(place).collect());
    }
    Ok(())
}

fn warn_of_missing_controller(pod: &Pod) {
    let undo = terminal::command!("undo -n", pod.namespace(), format!("pod/{}", pod.name()));
    say!(
        "no controller replaces the pod {}. If an interruption leaves it deleted, run: {}",
        pod.name(),
        application::advice::isopod(undo)
    );
}

/// Gives the job its ID, and lets it take over any of its places (volumes and host paths) that earlier jobs have left
/// unfinished. Returns the state in which those jobs have left the files.
fn take_over(journal: &mut Journal, job: &mut Job) -> Result<Found> {
    job.id = format!("replaced-{:.10}", short_hash(&[&Timestamp::now().to_string(), &job.command.join(" ")]));

    let mut found = Found::Untouched;
    let mut continued = None;
    for position in 0..job.places.len() {
        let key = &job.places[position].key;
        let Some((earlier, begun)) = journal.unfinished_job(key).zip(journal.unfinished(key)) else {
            continue;
        };
        let is_continued = continues(job, earlier);

        let place = &mut job.places[position];
        place.held.extend(begun.held.iter().cloned());
        if !earlier.has_changed {
            continue;
        }
        refuse_stop_of_update(journal, earlier, job.part_of.as_deref(), &place.label)?;
        ensure!(
            !place.was_empty || begun.was_empty,
            "{} is being restored in place. Finish that first, with --claim or --bind-mount",
            place.label
        );

        found = found.max(if is_continued { Found::OwnAttempt } else { Found::OtherAttempt });
        if is_continued {
            place.kept.clone_from(&begun.kept);
            place.kept_before.clone_from(&begun.kept_before);
            continued = Some(earlier.clone());
        }
    }

    let is_own = |place: &Place| job.places.iter().any(|own| own.key == place.key);
    let mut replaced = journal.jobs.clone();
    replaced.retain(|earlier| earlier.unfinished_places().any(is_own));
    journal.abandon(|_, place| is_own(place));

    for earlier in replaced.into_iter().filter(|earlier| earlier.unfinished_places().all(is_own)) {
        if !earlier.has_changed {
            journal.replace(earlier.clone().cancelled());
        }
        close_entry_of(journal, &earlier, job);
    }

    if let Some(mut earlier) = continued.filter(|_| found == Found::OwnAttempt) {
        job.values.retain(|values| !earlier.values.contains(values));
        job.values.splice(..0, earlier.values.drain(..));
        job.keeps_on_nodes = earlier.keeps_on_nodes;
        job.backup = earlier.backup;
        if !earlier.command.is_empty() {
            job.id = earlier.id;
        }
    }

    job.has_changed |= found != Found::Untouched;
    Ok(found)
}

/// Fails if `earlier`, an unfinished job on a volume or host path that a new job wants, is the step in which an update
/// exchanges images. `label` names that volume or path. `own_entry` is the ID of the new job's journal entry, which
/// passes if it is that update. That step writes no files, so no restore can complete it, and ending it would start the
/// new images unwatched.
fn refuse_stop_of_update(
    journal: &Journal,
    earlier: &Job,
    own_entry: Option<&str>,
    label: &str,
) -> Result<()> {
    let id = earlier.entry_id();
    if earlier.source.is_some() || own_entry == Some(id) {
        return Ok(());
    }

    let entry = journal.find(id).map(std::slice::from_ref).unwrap_or_default();
    let Some(update @ Unfinished::Update { .. }) = Unfinished::among(entry).pop() else { return Ok(()) };
    let way_back = update.way_back().map(|command| format!(". Or undo it: {command}"));
    bail!("{label} keeps its files, because {update}. {}{}", update.advice(), way_back.unwrap_or_default())
}

/// Whether `job` repeats the work of the interrupted job `earlier`, on all of its unfinished volumes and host paths,
/// and so inherits the replaced files with which `earlier` can be undone. The user may have added a flag, or chosen
/// another backup.
fn continues(job: &Job, earlier: &Job) -> bool {
    let has_place = |job: &Job, place: &Place| job.places.iter().any(|own| own.key == place.key);
    let is_forward = |job: &Job| job.kind != Kind::WayBack && !job.is_from_trash;

    let is_same_work = earlier.command == job.command
        || is_forward(job)
            && is_forward(earlier)
            && (earlier.command.is_empty() || job.places.iter().all(|place| has_place(earlier, place)));
    is_same_work && earlier.unfinished_places().all(|place| has_place(job, place))
}

/// Closes the journal entry that `step` belongs to, after `successor` has taken over or undone the step's volumes and
/// host paths. The entry stays open if it has other work: an update has images to set too, and the restore of a
/// namespace or an application has objects to create.
fn close_entry_of(journal: &mut Journal, step: &Job, successor: &Job) {
    let Some(id) = step.part_of.as_ref().filter(|_| step.part_of != successor.part_of) else { return };
    let Some(mut entry) = journal.find(id).filter(|entry| entry.is_open).cloned() else { return };

    let is_of_applications = entry.scopes.iter().all(|scope| matches!(scope, Scope::Application { .. }));
    let has_only_files =
        entry.subjects.iter().all(|subject| step.places.iter().any(|place| place.label == *subject));
    let is_undone = successor.kind == Kind::WayBack || successor.takes_back.is_some();
    let is_superseded = entry.update.is_none() && is_of_applications && (has_only_files || is_undone);

    // The step may move to the successor's entry, and the server would then cancel this entry as a change of nothing.
    entry.has_changed |= step.has_changed;
    journal.replace(entry);
    if is_superseded {
        journal.close_superseded(id);
    }
}

/// Adds to the health `check` the namespaces that the job affects: those of its claims, of the pods that use its host
/// paths, and of the Secrets and ConfigMaps that it changes. After an undo or a restore, the check also demands that
/// the pods which the job releases start.
pub fn cover(api: &Connection, check: &Check, job: &Job) -> Result<()> {
    if check.promise() == Promise::Recovers {
        job.places.iter().filter_map(Place::storage).for_each(|storage| check.require_users(storage));
    }

    for place in &job.places {
        let root = Root::Host(crate::roots::HostPath { node: place.node.clone(), path: place.path.clone() });
        let users = if place.claim.is_some() { Vec::new() } else { holds::users_of(api, &[&root])? };

        let namespaces = place.claim.iter().map(|(namespace, _)| namespace.as_str());
        for namespace in namespaces.chain(users.iter().map(Pod::namespace)) {
            check.cover(namespace).wait()?;
        }
    }

    job.values
        .iter()
        .try_for_each(|values| check.cover(&values.namespace).wait())
        .context("observe the applications")
}

#[cfg(test)]
mod tests {
    use application::jobs::ReplacedBackup;

    use super::*;

    fn job(command: &str, keys: &[&str]) -> Job {
        let place = |key: &&str| Place {
            key: (*key).into(),
            held: [format!("/{command}")].into(),
            ..Place::default()
        };
        Job { command: vec![command.into()], places: keys.iter().map(place).collect(), ..Job::default() }
    }

    fn interrupted(has_changed: bool) -> Journal {
        let backup = Some(ReplacedBackup { name: "before".into(), ..ReplacedBackup::default() });
        Journal::from(vec![Job { id: "first".into(), has_changed, backup, ..job("one", &["a", "b"]) }])
    }

    #[test]
    fn a_way_back_does_not_continue_the_job_that_it_takes_back() {
        let mut way_back = Job { kind: Kind::WayBack, ..job("back", &["a", "b"]) };

        assert_eq!(take_over(&mut interrupted(true), &mut way_back).unwrap(), Found::OtherAttempt);
        assert!(way_back.id != "first" && way_back.backup.is_none());
    }

    #[test]
    fn a_command_that_is_repeated_with_another_flag_keeps_the_way_back_of_its_first_attempt() {
        let mut again = job("one --partial", &["a", "b"]);

        assert_eq!(take_over(&mut interrupted(true), &mut again).unwrap(), Found::OwnAttempt);
        assert_eq!((again.id.as_str(), again.backup.unwrap().name.as_str()), ("first", "before"));
    }

    #[test]
    fn a_job_on_half_written_files_inherits_their_holds_and_cannot_be_cancelled() {
        let mut journal = interrupted(true);
        let mut other = job("other", &["a"]);

        assert_eq!(take_over(&mut journal, &mut other).unwrap(), Found::OtherAttempt);
        assert!(!other.can_be_cancelled() && other.backup.is_none());
        assert_eq!(other.places[0].held, ["/one".to_owned(), "/other".to_owned()].into());
        assert!(journal.unfinished("a").is_none() && journal.unfinished("b").is_some());
        assert!(journal.jobs[0].restore_command_from_trash().is_some());
    }

    #[test]
    fn a_job_that_changed_nothing_passes_on_only_its_holds() {
        let mut again = job("one", &["a", "b"]);

        assert_eq!(take_over(&mut interrupted(false), &mut again).unwrap(), Found::Untouched);
        assert!(again.can_be_cancelled() && again.backup.is_none());
    }

    /// A journal with this open entry, whose interrupted step has changed the claim `shop/db`.
    fn with_step(entry: Job, source: Option<&str>) -> Journal {
        let scopes = [Scope::Application { namespace: "shop".into(), name: "site".into() }].into();
        let step =
            Job { id: "step".into(), has_changed: true, source: source.map(Into::into), ..step_of("entry") };
        Journal::from(vec![Job { id: "entry".into(), is_open: true, scopes, ..entry }, step])
    }

    fn step_of(entry: &str) -> Job {
        let mut step = Job { part_of: Some(entry.into()), ..job(entry, &["a"]) };
        step.places[0].label = "shop/db".into();
        step
    }

    fn update() -> Job {
        let update = Some(serde_json::json!({"namespace": "shop", "application": "site"}));
        Job { update, ..Job::default() }
    }

    #[test]
    fn only_an_update_itself_takes_over_the_step_that_exchanges_its_images() {
        let refusal =
            take_over(&mut with_step(update(), None), &mut step_of("other")).unwrap_err().to_string();
        assert!(refusal.contains("continue it: isopod update -n shop site"), "{refusal}");
        assert!(refusal.ends_with("isopod undo -n shop site --change entry"), "{refusal}");

        assert!(take_over(&mut with_step(update(), None), &mut step_of("entry")).is_ok());
    }

    #[test]
    fn a_restore_can_complete_the_files_of_an_updates_rollback() {
        let mut journal = with_step(update(), Some("before"));

        assert_eq!(take_over(&mut journal, &mut step_of("other")).unwrap(), Found::OwnAttempt);
        assert!(journal.find("entry").unwrap().is_open);
    }

    #[test]
    fn an_entry_with_more_than_files_to_restore_outlasts_its_step_unless_that_is_taken_back() {
        for (subjects, kind, stays_open) in [
            (&["shop/db"][..], Kind::Restore, false),
            (&["shop/db", "the application shop/site"], Kind::Restore, true),
            (&["shop/db", "the application shop/site"], Kind::WayBack, false),
        ] {
            let entry =
                Job { subjects: subjects.iter().map(ToString::to_string).collect(), ..Job::default() };
            let mut journal = with_step(entry, Some("monday"));
            let mut successor = Job { kind, ..step_of("other") };

            take_over(&mut journal, &mut successor).unwrap();
            journal.put(&successor);

            let entry = journal.find("entry").unwrap();
            assert_eq!(entry.is_open, stays_open, "{subjects:?} {kind:?}");
            assert!(!journal.can_cancel(entry) && !entry.is_cancelled, "{subjects:?} {kind:?}");
        }
    }

    #[test]
    fn a_half_written_place_is_not_taken_for_an_empty_one() {
        let mut filling = job("other", &["a"]);
        filling.places[0].was_empty = true;

        assert!(take_over(&mut interrupted(true), &mut filling).is_err());
    }
}
