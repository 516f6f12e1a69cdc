//! The one sequence in which restores, undo, updates, the trash and moves change files that pods use.
//!
//! The executor locks the places of a [`Step`], and writes the step to the journal. It then holds the places, so that
//! no pod starts on them, and stops their pods. The caller saves the present files and writes the new files, and the
//! executor releases the places. The caller's [`Check`] then tests whether the application answers.
//!
//! Until the journal says that a step has changed something, the step can be cancelled: by its own command after a
//! failure, or by [`clean_up`], which the server runs. Afterwards, pods wait until another step has finished the
//! places: the same command again, or its undo.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use application::check::{Check, Promise};
use application::verdict::Unfinished;
use application::{Application, Storage, advice};
use journal::lock::{self, Extent, Lock, Share};
use journal::{Action, Found, Journal, Scope, Step};

pub use crate::cancel::{clean_up, clean_up_as_client};
use crate::connection::Connection;
use crate::entry::new_id;
use crate::interrupt::{Interruptible, Running};
use crate::local_volumes::LocalVolumes;
use crate::roots::Root;
use crate::typed::Pod;
use crate::wait::Wait;
use crate::{cancel, holds, mounts, pods, rebind, say};

/// Begins the ID of each step.
const STEP_PREFIX: &str = "replaced";

/// Runs a step that changes files in places, and keeps pods off the files meanwhile.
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

/// Which of the pods that use a step's places have to stop.
#[derive(Clone, Copy, PartialEq)]
pub enum Stop {
    AllPods,
    /// Stops only running pods, and leaves pending pods alone. This suits volumes and host paths that lack their files,
    /// where pending pods are already waiting for the missing files.
    RunningPods,
    /// Stops no pods, and lets new pods start too. This suits steps in which each write leaves a working state, so that
    /// they can be cancelled at any moment: a single file appears whole, and a move saves a `rebind::Rebinding`.
    NoPods,
}

/// Returns the ID for a step that will be an entry of its own, and stamps all further requests with it. This is for a
/// command that writes objects before the step begins.
pub fn announce_step() -> String {
    let id = new_id(STEP_PREFIX, &[]);
    crate::stamp::set_id(&id);
    id
}

/// A step that the executor has yet to run, with the places to change and the pods to stop.
pub struct PlannedStep<'a> {
    /// The record for the journal. It lists a place for each of the `roots`, and has no ID yet, unless that
    /// is from [`announce_step`].
    pub step: Step,
    pub roots: Vec<&'a Root>,
    pub stop: Stop,
    /// The UIDs of pods that keep running although they use the places. Sparing pods suits only a step that writes no
    /// files.
    pub spared_pods: BTreeSet<String>,
}

impl<'a> PlannedStep<'a> {
    pub fn new(action: Action, command: Vec<String>, roots: Vec<&'a Root>, stop: Stop) -> PlannedStep<'a> {
        let places = roots.iter().map(|root| root.in_journal()).collect();
        PlannedStep { step: Step::new(action, command, places), roots, stop, spared_pods: BTreeSet::new() }
    }
}

impl<'a> Executor<'a> {
    /// Makes an executor for a command that runs on a server. The command's first step fails if another command has
    /// changed the step's applications or places since `lock` was made.
    pub fn on_server(api: &'a Connection, check: &'a Check, lock: &'a Lock) -> Executor<'a> {
        Executor { api, check, runs_on: RunsOn::Server(lock) }
    }

    /// Makes an executor for a command that can run on any machine, and first cleans up after interrupted commands. Its
    /// step fails if another command has changed the step's applications or places since this call.
    pub fn as_client(api: &'a Connection, check: &'a Check) -> Result<Executor<'a>> {
        cancel::clean_up_as_client(api)?;
        Ok(Executor { api, check, runs_on: RunsOn::Client(Journal::load_if_allowed(api)?) })
    }

    /// Runs all phases of a step, with `save` before [`Stopped::begin_writing`] and `write` after it. Both record in
    /// the step where the replaced files are.
    pub fn run(
        self,
        planned: PlannedStep<'_>,
        save: impl FnOnce(&mut Step, Found) -> Result<()>,
        write: impl FnOnce(&mut Step) -> Result<()>,
    ) -> Result<()> {
        let mut stopped = self.stop(planned)?;
        let outcome = save(&mut stopped.step, stopped.found)
            .and_then(|()| stopped.begin_writing())
            .and_then(|()| write(&mut stopped.step));
        stopped.end(outcome)
    }

    /// Begins a step: locks its places, writes it to the journal, and stops the pods as `planned.stop` says.
    pub fn stop(self, planned: PlannedStep<'_>) -> Result<Stopped<'a>> {
        let PlannedStep { mut step, roots, stop, spared_pods } = planned;
        let api = self.api;
        let announced = std::mem::take(&mut step.id);

        if stop != Stop::NoPods {
            let mut users = holds::users_of(api, &roots)?;
            users.retain(|pod| !spared_pods.contains(pod.uid()));
            holds::refuse_static_pods(&users)?;
            step.places.iter_mut().for_each(|place| place.held.extend(holds::paths_to_hold(place, &users)));
        }

        let scopes = self.scopes_of(&step)?;
        let mut share = self.lock(&step, Extent { scopes: scopes.clone(), ..step.extent() })?;
        if stop != Stop::NoPods {
            cover(api, self.check, &step)?;
        }

        let journal = Journal::load_if_allowed(api)?;
        refuse_stop_of_update(&journal, &step)?;
        // Cancelling the step would let those pods start.
        if !step.has_changed() && is_awaited_without_step(api, &journal, &step)? {
            step.begin_changes();
        }
        step.id = if announced.is_empty() { new_id(STEP_PREFIX, &step.command) } else { announced };
        let found = step.inherit(&journal)?;
        share.iter_mut().try_for_each(|share| share.add_id(api, &step.id))?;

        let interruptible =
            Interruptible::new(api, Running::Step(step.clone()), share.is_some(), self.server_lock())?;
        let mut stopped = Stopped {
            step,
            found,
            executor: self,
            scopes,
            share,
            interruptible,
            journal,
            stop,
            has_released_undone: false,
        };
        stopped.record(Journal::hand_over)?;

        match stopped.stop_pods(&roots, &spared_pods) {
            Ok(()) => Ok(stopped),
            Err(error) => Err(stopped.fail(error)),
        }
    }

    fn server_lock(&self) -> Option<&'a Lock> {
        if let RunsOn::Server(lock) = self.runs_on { Some(lock) } else { None }
    }

    fn complete_rebinding(&self) -> Result<()> {
        self.server_lock().map_or(Ok(()), |lock| rebind::complete(self.api, lock))
    }

    /// Locks `extent` for `step`, after waiting for the commands that use it. Fails if one of those commands has
    /// outdated the plan. Returns `None` if the user may not take the lock.
    fn lock(&self, step: &Step, extent: Extent) -> Result<Option<Share>> {
        let share = lock::take_as_client(self.api, &step.command, extent.clone())?;
        let own_entry = step.part_of.as_deref();

        match &self.runs_on {
            RunsOn::Server(lock) => lock.refuse_outdated_plan(&extent, own_entry)?,
            RunsOn::Client(planned_on) => {
                Journal::load_if_allowed(self.api)?.refuse_changes_since(planned_on, &extent, own_entry)?
            }
        }
        Ok(share)
    }

    /// The applications that a step locks because it is an entry of its own. Empty if its command has locked scopes
    /// already, or if the user may not list the applications.
    fn scopes_of(&self, step: &Step) -> Result<BTreeSet<Scope>> {
        if step.part_of.is_some() || lock::has_scopes(self.api)? {
            return Ok(BTreeSet::new());
        }

        // The users of a host path can be in any namespace.
        let claims: Option<BTreeSet<&str>> =
            step.places.iter().map(|place| Some(place.claim.as_ref()?.0.as_str())).collect();
        let namespace = claims.filter(|all| all.len() == 1).and_then(|all| all.first().copied());

        let listing = match application::list(self.api, namespace).wait() {
            Err(error) if error.code() == Some(403) => return Ok(BTreeSet::new()),
            listing => listing.context("list the applications")?,
        };
        let restored = listing.applications.iter().filter(|application| application.is_restored_by(step));
        Ok(restored.map(Application::scope).collect())
    }
}

/// A step whose pods are stopped. Its owner saves the present files, calls [`Stopped::begin_writing`], writes the new
/// files, and calls [`Stopped::end`]. Dropping it leaves the step as a killed command would.
#[must_use]
pub struct Stopped<'a> {
    pub step: Step,
    pub found: Found,
    executor: Executor<'a>,
    /// The scopes of a step that is an entry of its own.
    scopes: BTreeSet<Scope>,
    /// The lock on the step's places. `None` if the user may not take the lock, and so must not write the journal
    /// either.
    share: Option<Share>,
    interruptible: Interruptible,
    /// The journal as of the step's last write.
    journal: Journal,
    stop: Stop,
    /// Whether the places of the step that this one undoes are released, so that the next write must end that step.
    has_released_undone: bool,
}

impl Stopped<'_> {
    /// Records that the step's changes begin. If it has stopped pods, it can no longer be cancelled.
    pub fn begin_writing(&mut self) -> Result<()> {
        if self.step.keeps_on_nodes {
            note_earlier_files(self.executor.api, &mut self.step)?;
        }
        if self.stop != Stop::NoPods {
            self.step.begin_changes();
        }
        self.record(|_, _| ())
    }

    /// Ends the step with the `outcome` of its owner's work. After a success, the pods start again.
    pub fn end(mut self, outcome: Result<()>) -> Result<()> {
        if let Err(error) = outcome.and_then(|()| self.release()) {
            return Err(self.fail(error));
        }

        if matches!(self.step.action, Action::Restore(_) | Action::Undo(_) | Action::Fill(_)) {
            let restored = self.step.places.iter().filter_map(Storage::of_place);
            restored.for_each(|storage| self.executor.check.note_restored(storage));
        }
        self.offer_undo();
        Ok(())
    }

    /// Cancels the step if it has changed nothing, and otherwise leaves it unfinished. Returns `error` with a note on
    /// what has become of the pods.
    pub fn fail(mut self, error: anyhow::Error) -> anyhow::Error {
        if self.step.has_changed() {
            let recorded = match self.has_released_undone {
                true => self.record(Journal::end_undone),
                false => self.record(|_, _| ()),
            };
            if let Err(also) = recorded {
                terminal::note!("warning: failed to record how far the restore has come: {also:#}");
            }
            self.offer_undo();
            return error.context(
                "the restore is unfinished, and pods wait for it. Remove the cause and repeat the command",
            );
        }

        match self.cancel() {
            Ok(()) if self.stop == Stop::NoPods && self.step.action != Action::Move => error,
            Ok(()) => error.context("no file was changed, and the pods start again"),
            Err(also) => anyhow::anyhow!(
                "{error:#}. Also: {also:#}. The pods are stopped, and the servers keep trying to start them"
            ),
        }
    }

    /// Writes the step to the journal, after verifying that the lock is still held. `change_others` edits other steps
    /// and entries within the same write, and before the step is stored.
    fn record(&mut self, change_others: impl Fn(&mut Journal, &Step)) -> Result<()> {
        self.interruptible.update(Running::Step(self.step.clone()));
        let change = |journal: &mut Journal| {
            change_others(journal, &self.step);
            journal.put_step(&self.step, &self.scopes);
        };

        match &self.share {
            Some(share) => {
                self.journal = share.verify().and_then(|()| Journal::edit(self.executor.api, change))?
            }
            None => change(&mut self.journal),
        }
        Ok(())
    }

    /// Holds the step's places, and stops the pods that use them. Pods without a controller are created again at once,
    /// and wait for the places like all other pods.
    fn stop_pods(&self, roots: &[&Root], spared_pods: &BTreeSet<String>) -> Result<()> {
        let Executor { api, check, .. } = self.executor;
        if self.stop == Stop::NoPods {
            return Ok(());
        }
        self.step.places.iter().try_for_each(|place| holds::hold(api, place))?;

        // A pod may have started before the hold.
        let mut users = holds::users_of(api, roots)?;
        users.retain(|pod| {
            !spared_pods.contains(pod.uid()) && (self.stop == Stop::AllPods || pod.is_running())
        });

        let part_of = Some(self.step.entry_id().to_owned());
        let successors = rebind::Rebinding { part_of, ..rebind::Rebinding::for_pods(api, &users)? };
        if let Some(lock) = self.executor.server_lock() {
            // A cluster has only one record for a rebinding, so leave it to other commands unless this step needs it.
            if !successors.pods.is_empty() || !successors.jobs.is_empty() {
                successors.save(api, lock)?;
            }
            pods::stop_all(api, check, &users)?;
            rebind::complete(api, lock)?;
        } else {
            successors.pods.iter().for_each(warn_of_missing_controller);
            self.interruptible.set_successors(Some(successors.clone()));
            pods::stop_all(api, check, &users)?;
            rebind::apply(api, successors)?;
            self.interruptible.set_successors(None);
        }

        let mut mounted = roots.iter().filter_map(|root| root.mounted());
        mounted.try_for_each(|volume| mounts::await_handover(api, volume))
    }

    /// Records the step as finished, and lets pods use its places again, and those of the step that it undoes.
    fn release(&mut self) -> Result<()> {
        let api = self.executor.api;
        self.executor.complete_rebinding()?;
        cancel::release_paths(api, &self.step, &self.journal)?;

        self.step.finish();
        self.interruptible.update(Running::Step(self.step.clone()));
        self.journal.put_step(&self.step, &self.scopes);
        if let Some(undone) = self.step.undoes.as_ref().and_then(|id| self.journal.step(id)) {
            cancel::release_places(api, undone, &self.journal)?;
        }
        self.has_released_undone = true;
        self.record(Journal::end_undone)?;

        // Claims are released last, because a repeated restore would write an unfinished volume again, whatever pods
        // have put there.
        self.step.places.iter().try_for_each(|place| holds::release_claim(api, place))
    }

    fn cancel(&self) -> Result<()> {
        let api = self.executor.api;
        self.executor.complete_rebinding()?;
        self.share.iter().try_for_each(Share::verify)?;
        cancel::release_places(api, &self.step, &self.journal)?;

        let Some(share) = &self.share else { return Ok(()) };
        share.verify()?;
        Journal::edit(api, |journal| journal.cancel(&self.step.id)).map(drop)
    }

    /// Prints the command that restores the files that the step has replaced, if there is such a command.
    fn offer_undo(&self) {
        let command = match self.journal.entry(self.step.entry_id()).filter(|_| self.share.is_some()) {
            Some(entry) => entry.undo_command(&self.step),
            None => self.step.trash_command(),
        };
        let Some(command) = command.map(advice::isopod) else { return };

        say!("the replaced files are in the trash. To restore them, run: {command}");
        self.step.caveat.iter().for_each(|caveat| say!("note: {caveat}"));
        self.executor
            .check
            .offer_undo_command(format!("To restore the files that were replaced, run: {command}"));
    }
}

/// Whether pods wait for one of the step's places although no step has left it unfinished, as for a lost disk.
fn is_awaited_without_step(api: &Connection, journal: &Journal, step: &Step) -> Result<bool> {
    for place in step.places.iter().filter(|place| !place.held.is_empty() || place.path.is_empty()) {
        if journal.unfinished(&place.key).is_none() && holds::is_held(api, place)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records in the step which replaced files the nodes already keep for its places. After an interruption, that list
/// distinguishes the files that this step has replaced from the files of earlier steps.
fn note_earlier_files(api: &Connection, step: &mut Step) -> Result<()> {
    for place in step.places.iter_mut().filter(|place| place.kept.is_none() && place.kept_before.is_none()) {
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
        advice::isopod(undo)
    );
}

/// Fails if another entry's update was interrupted while it exchanged images on one of the places of `step`. That
/// writes no files, so no restore can complete it, and ending it would start the new images unwatched.
fn refuse_stop_of_update(journal: &Journal, step: &Step) -> Result<()> {
    for place in &step.places {
        let is_exchange = |earlier: &&Step| {
            earlier.action == Action::ExchangeImages
                && earlier.has_changed()
                && earlier.part_of != step.part_of
        };
        let earlier = journal.unfinished_step(&place.key).filter(is_exchange);
        let entry = earlier.and_then(|earlier| journal.entry(earlier.entry_id()));

        if let Some(update) = entry.map(Unfinished::of).filter(Unfinished::is_update) {
            let undo = update.undo_command().unwrap_or_default();
            bail!(
                "{} keeps its files, because {update}. {}. Or undo it: {undo}",
                place.label,
                update.advice()
            );
        }
    }
    Ok(())
}

/// Adds to the health `check` the namespaces that the step affects: those of its claims, of the pods that use its host
/// paths, and of the Secrets and ConfigMaps that it changes. After an undo or a restore, the check also demands that
/// the pods which the step releases start.
pub fn cover(api: &Connection, check: &Check, step: &Step) -> Result<()> {
    if check.promise() == Promise::Recovers {
        step.places.iter().filter_map(Storage::of_place).for_each(|storage| check.require_users(storage));
    }

    for place in &step.places {
        let root = Root::Host(crate::roots::HostPath { node: place.node.clone(), path: place.path.clone() });
        let users = if place.claim.is_some() { Vec::new() } else { holds::users_of(api, &[&root])? };

        let namespaces = place.claim.iter().map(|(namespace, _)| namespace.as_str());
        for namespace in namespaces.chain(users.iter().map(Pod::namespace)) {
            check.cover(namespace).wait()?;
        }
    }

    step.values
        .iter()
        .try_for_each(|values| check.cover(&values.namespace).wait())
        .context("observe the applications")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_update_itself_takes_over_the_step_that_exchanges_its_images() {
        let take_over = |source: Option<&str>, entry: &str| {
            let command = ["update", "-n", "shop", "site"];
            let journal = journal::testing::journal(json!({
                "entry": {"isOpen": true, "command": command, "update": {"namespace": "shop", "application": "site"}},
                "step": {"partOf": "entry", "command": command, "hasChanged": true, "source": source, "places": [{}]},
            }));
            let mut step = journal.step("step").unwrap().clone();
            step.part_of = Some(entry.into());
            refuse_stop_of_update(&journal, &step)
        };

        let refusal = take_over(None, "other").unwrap_err().to_string();
        assert!(refusal.contains("continue it: isopod update -n shop site"), "{refusal}");
        assert!(refusal.ends_with("isopod undo -n shop site --change entry"), "{refusal}");

        assert!(take_over(None, "entry").is_ok());
        assert!(take_over(Some("before"), "other").is_ok(), "a restore can complete the files of a rollback");
    }

    #[test]
    fn a_step_has_the_id_that_its_command_has_announced() {
        crate::testing::with_store(|api| {
            let id = announce_step();
            let mut planned = PlannedStep::new(Action::Unknown, Vec::new(), Vec::new(), Stop::NoPods);
            (planned.step.id, planned.step.part_of) = (id.clone(), Some("change-1".into()));

            let run =
                |check: &Check| Executor::as_client(api, check)?.run(planned, |_, _| Ok(()), |_| Ok(()));
            Check::around_blocking(api, Promise::NoWorse, Some(std::time::Duration::ZERO), run).unwrap();
            assert!(Journal::load(api).unwrap().step(&id).is_some());
        });
    }
}
