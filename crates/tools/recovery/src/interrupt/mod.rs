//! Ends a command in good order at Ctrl-C, SIGTERM or SIGHUP.
//!
//! A signal freezes the command at its next request, wherever it is. The journal then decides, as it does after a kill:
//! work that has changed nothing is cancelled, and other work stays unfinished.

mod signals;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use application::advice;
use application::jobs::Job;
use application::verdict::Unfinished;
use terminal::{CommandLine, note};
use tokio::runtime::Handle;

use crate::connection::Connection;
use crate::journal::Journal;
use crate::lock::{self, Lock};
use crate::rebind::{self, Rebinding};
use crate::{cancel, wait};

/// The journal's jobs (restores, updates, moves, undos and their steps) that this process runs, for the signal handler
/// to end. A journal entry comes before its steps.
static RUNNING: Mutex<Vec<RunningJob>> = Mutex::new(Vec::new());

/// A job of the journal that this process runs, with all that the signal handler needs to end it.
struct RunningJob {
    number: u64,
    api: Connection,
    runtime: Handle,
    job: Job,
    /// Whether the job is stored in the journal. False if the user may not write the journal.
    is_stored: bool,
    lock: Option<Lock>,
    /// The stopped pods and Jobs that no controller would create again, so that the signal handler must. `None` except
    /// while the executor stops pods for a command that may run on any machine. A command on a server saves them in the
    /// journal instead.
    successors: Option<Rebinding>,
}

/// A guard that registers a job with the signal handler, so that a signal ends the job in good order. Dropping the
/// guard unregisters the job.
pub(crate) struct Interruptible(u64);

impl Interruptible {
    pub fn new(api: &Connection, job: &Job, is_stored: bool, lock: Option<&Lock>) -> Result<Interruptible> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        signals::listen(end_command)?;

        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let added = RunningJob {
            number,
            api: api.clone(),
            runtime: Handle::current(),
            job: job.clone(),
            is_stored,
            lock: lock.cloned(),
            successors: None,
        };
        wait::unless_frozen(|| {
            let mut running = running();
            running.push(added);
            // An entry comes before its steps.
            crate::stamp::set_id(running[0].job.entry_id());
        });
        Ok(Interruptible(number))
    }

    /// Gives the signal handler the job's new state. This must precede each write of the job to the journal.
    pub fn update(&self, job: &Job) {
        self.edit(|own| own.job.clone_from(job));
    }

    pub fn set_successors(&self, successors: Option<Rebinding>) {
        self.edit(|own| own.successors = successors);
    }

    fn edit(&self, edit: impl FnOnce(&mut RunningJob)) {
        wait::unless_frozen(|| running().iter_mut().find(|own| own.number == self.0).map(edit));
    }
}

impl Drop for Interruptible {
    fn drop(&mut self) {
        wait::unless_frozen(|| running().retain(|other| other.number != self.0));
    }
}

fn running() -> MutexGuard<'static, Vec<RunningJob>> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handles a signal: stops the command's other threads, ends its jobs, tells the user what is left, and releases the
/// locks. It runs in a thread of its own, and the process exits when it returns.
fn end_command() {
    wait::freeze_other_threads();
    let running = std::mem::take(&mut *running());
    let Some(first) = running.first() else { return };
    let _context = first.runtime.enter();

    match settle(&running) {
        Ok(journal) => {
            report(&first.job, &journal).iter().for_each(|line| note!("{}", terminal::printable(line)))
        }
        Err(error) => {
            note!("interrupted, and failed to end the work: {error:#}");
            note!("Pods may wait for it. To see what is left, run: {}", advice::isopod("why"));
        }
    }
    lock::release_all(&first.api);
}

/// After a signal, cancels those of this process's jobs that have changed nothing, and completes their pending
/// replacements of pods and volumes. Returns the journal as it is afterwards.
fn settle(running: &[RunningJob]) -> Result<Journal> {
    let api = &running[0].api;
    let is_stored = running.iter().all(|own| own.is_stored);
    let mut journal = if is_stored { Journal::load(api)? } else { Journal::default() };
    if !is_stored {
        running.iter().for_each(|own| journal.put(&own.job));
    }

    for own in running.iter().rev() {
        // Release the holds first, because a pod without a controller is recreated only once its predecessor has
        // stopped.
        if let Some(job) = journal.find(&own.job.id).filter(|job| journal.can_cancel(job)).cloned() {
            cancel::cancel(api, &mut journal, &job)?;
        }
        if is_stored {
            journal.save(api)?;
        }

        if let Some(successors) = own.successors.clone() {
            rebind::apply(api, successors)?;
        }
        if let Some(lock) = own.lock.as_ref().filter(|lock| lock.has_rebinding()) {
            rebind::complete(api, lock)?;
            journal = Journal::load(api)?;
        }
    }

    if journal.find(&running[0].job.id).is_some_and(|entry| journal.can_close(entry)) {
        journal.close_superseded(&running[0].job.id);
        if is_stored {
            journal.save(api)?;
        }
    }
    Ok(journal)
}

/// The lines that tell the user the state of the interrupted `job`, and how to continue, undo or abandon it.
fn report(job: &Job, journal: &Journal) -> Vec<String> {
    let mut own = journal.jobs.clone();
    own.retain(|other| other.entry_id() == job.entry_id());

    let Some(work) = Unfinished::among(&own).into_iter().next() else {
        return vec![match own.iter().any(|job| job.has_changed) {
            true => "interrupted after the last change. The applications were not checked".into(),
            false => {
                "interrupted, and cancelled: nothing was changed, and any stopped pods start again".into()
            }
        }];
    };

    let command =
        own.iter().find(|entry| entry.part_of.is_none()).map_or(&job.command, |entry| &entry.command);
    let mut lines = vec![
        "interrupted after the first change, so the work is unfinished, and pods may wait for it.".into(),
    ];
    lines.push(match command.is_empty() {
        true => "To continue it, repeat the command.".into(),
        false => format!("To continue it, run: {}", advice::isopod(CommandLine::arguments(command))),
    });

    let way_back = work.way_back().map(|command| format!("To undo it, run: {command}"));
    lines.extend(way_back.or_else(|| Some(format!("To give it up, run: {}", job.way_to_abandon()?))));
    lines
}

#[cfg(test)]
mod tests;
