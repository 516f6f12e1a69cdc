//! Cancels the journal's jobs that have changed nothing, and lets their pods start again.

use anyhow::Result;
use application::holders::CHANGES;
use application::jobs::{Job, Kind, Place};

use crate::connection::Connection;
use crate::journal::Journal;
use crate::lock::{Extent, IfBusy, Lock, Share};
use crate::records::is_forbidden;
use crate::{holds, rebind};

/// Lets pods mount the paths of a job's unfinished places (volumes and host paths) again, except for the paths that
/// another job in `journal` holds too.
pub(crate) fn release_paths(api: &Connection, job: &Job, journal: &Journal) -> Result<()> {
    let others = journal.jobs.iter().filter(|other| other.id != job.id);
    let others: Vec<&Place> = others.flat_map(Job::unfinished_places).collect();

    for place in job.unfinished_places() {
        // A restored snapshot can contain a job whose node is gone.
        if !place.held.is_empty() && api.node(&place.node)?.is_some() {
            holds::release_paths(api, place, &others)?;
        }
    }
    Ok(())
}

/// Lets pods use the volumes and host paths that a job of the journal has not finished. A path stays blocked if another
/// unfinished job in `journal` blocks it too.
pub(crate) fn release_places(api: &Connection, job: &Job, journal: &Journal) -> Result<()> {
    release_paths(api, job, journal)?;
    job.unfinished_places().try_for_each(|place| holds::release_claim(api, place))
}

/// Cancels a job that has changed nothing: lets pods use its volumes and host paths again, and marks the job as
/// cancelled in `journal`. The caller saves the journal.
pub(crate) fn cancel(api: &Connection, journal: &mut Journal, job: &Job) -> Result<()> {
    release_places(api, job, journal)?;

    // The job keeps its position among the changes, however late it is cancelled.
    let time = journal.find(&job.id).map_or(job.time, |stored| stored.time);
    journal.replace(Job { time, ..job.clone() }.cancelled());
    Ok(())
}

/// Cleans up after interrupted commands, as far as that needs no decision by the user. It completes a saved rebinding
/// (a replacement of volumes, claims or pods), and ends the journal's jobs that have changed nothing or have no work
/// left. Running commands are left alone.
pub fn clean_up(api: &Connection, lock: &Lock) -> Result<()> {
    rebind::complete(api, lock)?;
    end_abandoned_jobs(api, |_| true)
}

/// As [`clean_up`], for a command on any machine. It skips volume moves and rebindings (replacements of volumes, claims
/// or pods), which only a server can end, and does nothing if the user lacks the rights.
pub(crate) fn clean_up_as_client(api: &Connection) -> Result<()> {
    match end_abandoned_jobs(api, |job| job.kind != Kind::Move) {
        Err(error) if is_forbidden(&error) => Ok(()),
        outcome => outcome,
    }
}

/// Whether [`clean_up`] can end the job or a part of it, provided that the job's command no longer runs. A restore from
/// the trash counts, because the node releases the restored paths itself, even if the command has gone.
fn may_be_ended(job: &Job, journal: &Journal) -> bool {
    journal.can_cancel(job)
        || journal.can_close(job)
        || job.is_from_trash && job.unfinished_places().next().is_some()
}

/// Ends the journal's unfinished jobs that `is_chosen` selects, if their commands are gone and [`may_be_ended`] allows
/// it. A job that cannot be ended causes only a warning, because it must not keep other commands from their work.
fn end_abandoned_jobs(api: &Connection, is_chosen: impl Fn(&Job) -> bool) -> Result<()> {
    let mut candidates = Journal::load(api)?.jobs;
    candidates.retain(|job| !job.is_finished() && is_chosen(job));
    let (steps, entries): (Vec<Job>, Vec<Job>) =
        candidates.into_iter().partition(|job| job.part_of.is_some());

    for candidate in steps.iter().chain(&entries) {
        if !may_be_ended(candidate, &Journal::load(api)?) {
            continue;
        }
        // A running command has locked its job. The scopes are left out, because ending a job changes none of them.
        let extent = Extent { scopes: [].into(), ..candidate.extent() };
        let Ok(_share) = Share::try_take(api, CHANGES, &[], extent, IfBusy::GiveUp)? else { continue };

        let mut journal = Journal::load(api)?;
        let Some(job) = journal.find(&candidate.id).filter(|job| may_be_ended(job, &journal)).cloned() else {
            continue;
        };

        let ended = match journal.can_cancel(&job) {
            true => cancel(api, &mut journal, &job),
            false if journal.can_close(&job) => {
                journal.close_superseded(&job.id);
                Ok(())
            }
            false => finish_released_places(api, &mut journal, &job),
        };
        match ended {
            Ok(()) => journal.save(api)?,
            Err(error) => terminal::note!("warning: cannot end an interrupted restore: {error:#}"),
        }
    }
    Ok(())
}

/// For an interrupted restore from the trash, marks in `journal` those of the job's places (volumes and host paths) as
/// finished that pods may already use again. It does not wait for the others.
fn finish_released_places(api: &Connection, journal: &mut Journal, job: &Job) -> Result<()> {
    for released in job.unfinished_places() {
        if !holds::is_held(api, released)? {
            journal.abandon(|other, place| other.id == job.id && place.key == released.key);
        }
    }
    Ok(())
}
