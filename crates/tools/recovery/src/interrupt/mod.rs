//! Ends a command in good order at Ctrl-C, SIGTERM or SIGHUP.
//!
//! A signal freezes the command at its next request, wherever it is. The journal then decides, as it does after a kill:
//! work that has changed nothing is cancelled, and other work stays unfinished.

mod signals;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use application::advice;
use application::verdict::Unfinished;
use journal::lock::{self, Lock};
use journal::{Entry, Journal, Step, wait};
use terminal::{CommandLine, note};
use tokio::runtime::Handle;

use crate::cancel;
use crate::connection::Connection;
use crate::rebind::{self, Rebinding};

/// The entries and steps that this process runs, for the signal handler to end. An entry comes before its steps.
static RUNNING: Mutex<Vec<Registration>> = Mutex::new(Vec::new());

/// An entry or a step that this process runs.
pub(crate) enum Running {
    Entry(Entry),
    Step(Step),
}

impl Running {
    fn entry_id(&self) -> &str {
        match self {
            Running::Entry(entry) => &entry.id,
            Running::Step(step) => step.entry_id(),
        }
    }
}

/// All that the signal handler needs to end an entry or a step.
struct Registration {
    number: u64,
    api: Connection,
    runtime: Handle,
    work: Running,
    /// Whether the work is stored in the journal. False if the user may not write the journal.
    is_stored: bool,
    lock: Option<Lock>,
    /// The stopped pods and Jobs that no controller would create again, so that the signal handler must. `None` except
    /// while the executor stops pods for a command that may run on any machine. A command on a server saves them in the
    /// journal instead.
    successors: Option<Rebinding>,
}

/// A guard that registers work with the signal handler, until it is dropped.
pub(crate) struct Interruptible(u64);

impl Interruptible {
    pub fn new(
        api: &Connection,
        work: Running,
        is_stored: bool,
        lock: Option<&Lock>,
    ) -> Result<Interruptible> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        signals::listen(end_command)?;

        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let added = Registration {
            number,
            api: api.clone(),
            runtime: Handle::current(),
            work,
            is_stored,
            lock: lock.cloned(),
            successors: None,
        };
        wait::unless_frozen(|| {
            let mut running = running();
            running.push(added);
            // An entry comes before its steps.
            crate::stamp::set_id(running[0].work.entry_id());
        });
        Ok(Interruptible(number))
    }

    /// Gives the signal handler the work's new state. This must precede each write of the work to the journal.
    pub fn update(&self, work: Running) {
        self.edit(|own| own.work = work);
    }

    pub fn set_successors(&self, successors: Option<Rebinding>) {
        self.edit(|own| own.successors = successors);
    }

    fn edit(&self, edit: impl FnOnce(&mut Registration)) {
        wait::unless_frozen(|| running().iter_mut().find(|own| own.number == self.0).map(edit));
    }
}

impl Drop for Interruptible {
    fn drop(&mut self) {
        wait::unless_frozen(|| running().retain(|other| other.number != self.0));
    }
}

fn running() -> MutexGuard<'static, Vec<Registration>> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handles a signal: stops the command's other threads, ends its work, reports what is left, and releases the
/// locks. It runs in a thread of its own, and the process exits when it returns.
fn end_command() {
    wait::freeze_other_threads();
    let running = std::mem::take(&mut *running());
    let Some(first) = running.first() else { return };
    let _context = first.runtime.enter();

    match settle(&running) {
        Ok(journal) => {
            report(&first.work, &journal).iter().for_each(|line| note!("{}", terminal::printable(line)))
        }
        Err(error) => {
            note!("interrupted, and failed to end the work: {error:#}");
            note!("Pods may wait for it. To see what is left, run: {}", advice::isopod("why"));
        }
    }
    lock::release_all(&first.api);
}

/// After a signal, cancels this process's work that has changed nothing, and completes its pending replacements of pods
/// and volumes. Returns the journal as it is afterwards.
fn settle(running: &[Registration]) -> Result<Journal> {
    let api = &running[0].api;
    let is_stored = running.iter().all(|own| own.is_stored);
    let mut journal = if is_stored { Journal::load(api)? } else { Journal::default() };
    for own in running.iter().filter(|_| !is_stored) {
        match &own.work {
            Running::Entry(entry) => journal.put(entry),
            Running::Step(step) => journal.put_step(step, &[].into()),
        }
    }

    for own in running.iter().rev() {
        // Release the holds first, because a pod without a controller is recreated only once its predecessor has
        // stopped.
        let step = if let Running::Step(step) = &own.work { journal.step(&step.id) } else { None };
        let cancelled = step.filter(|step| step.can_be_cancelled()).cloned();
        cancelled.iter().try_for_each(|step| cancel::release_places(api, step, &journal))?;

        let end = |journal: &mut Journal| match &own.work {
            Running::Entry(entry) => journal.close_if_possible(&entry.id),
            Running::Step(_) => cancelled.iter().for_each(|step| journal.cancel(&step.id)),
        };
        match is_stored {
            true => journal = Journal::edit(api, end)?,
            false => end(&mut journal),
        }

        if let Some(successors) = own.successors.clone() {
            rebind::apply(api, successors)?;
        }
        if let Some(lock) = own.lock.as_ref().filter(|lock| lock.has_rebinding()) {
            rebind::complete(api, lock)?;
            journal = Journal::load(api)?;
        }
    }
    Ok(journal)
}

/// The lines that report the state of the interrupted `work`, and how to continue, undo or abandon it.
fn report(work: &Running, journal: &Journal) -> Vec<String> {
    let stored = journal.entry(work.entry_id());
    let Some(entry) = stored.filter(|entry| !entry.is_finished()) else {
        return vec![match stored.is_some_and(Entry::has_changed) {
            true => "interrupted after the last change. The applications were not checked".into(),
            false => {
                "interrupted, and cancelled: nothing was changed, and any stopped pods start again".into()
            }
        }];
    };

    let mut lines = vec![
        "interrupted after the first change, so the work is unfinished, and pods may wait for it.".into(),
    ];
    lines.push(match entry.command.is_empty() {
        true => "To continue it, repeat the command.".into(),
        false => format!("To continue it, run: {}", advice::isopod(CommandLine::arguments(&entry.command))),
    });

    let undo = Unfinished::of(entry).undo_command().map(|command| format!("To undo it, run: {command}"));
    lines.extend(
        undo.or_else(|| Some(format!("To give it up, run: {}", advice::isopod(entry.abandon_command()?)))),
    );
    lines
}

#[cfg(test)]
mod tests;
