//! Ends the work of killed commands as far as that needs no decision by the user, and lets their pods start again.

use anyhow::Result;
use journal::lock::holders::CHANGES;
use journal::lock::{Extent, IfBusy, Lock, Share};
use journal::{Entry, Journal, Place, Step, is_forbidden};

use crate::connection::Connection;
use crate::{holds, rebind};

/// Lets pods mount the paths of a step's unfinished places again, except for the paths that another step in `journal`
/// holds too.
pub(crate) fn release_paths(api: &Connection, step: &Step, journal: &Journal) -> Result<()> {
    let others = journal.steps().filter(|other| other.id != step.id);
    let others: Vec<&Place> = others.flat_map(Step::unfinished_places).collect();

    for place in step.unfinished_places() {
        // A restored snapshot can contain a step whose node is gone.
        if !place.held.is_empty() && api.node(&place.node)?.is_some() {
            holds::release_paths(api, place, &others)?;
        }
    }
    Ok(())
}

/// As [`release_paths`], and also releases the claims of CSI and NFS volumes.
pub(crate) fn release_places(api: &Connection, step: &Step, journal: &Journal) -> Result<()> {
    release_paths(api, step, journal)?;
    step.unfinished_places().try_for_each(|place| holds::release_claim(api, place))
}

/// Cleans up after interrupted commands. It completes a saved rebinding, and ends the steps and entries that have
/// changed nothing or have no work left. Running commands are left alone.
pub fn clean_up(api: &Connection, lock: &Lock) -> Result<()> {
    rebind::complete(api, lock)?;
    end_abandoned(api, |_| true)
}

/// As [`clean_up`], for a command on any machine. It skips volume moves and rebindings, which only a server can end,
/// and does nothing if the user lacks the rights.
pub fn clean_up_as_client(api: &Connection) -> Result<()> {
    match end_abandoned(api, |entry| !entry.is_move()) {
        Err(error) if is_forbidden(&error) => Ok(()),
        outcome => outcome,
    }
}

/// Ends what can be ended of the unfinished entries that `is_chosen` selects, if their commands are gone.
fn end_abandoned(api: &Connection, is_chosen: impl Fn(&Entry) -> bool) -> Result<()> {
    // A running command has locked its entry and its step. The scopes are left out, because none of them changes.
    let try_lock = |extent| Share::try_take(api, CHANGES, &[], extent, IfBusy::GiveUp).map(Result::ok);

    for entry in Journal::load(api)?.entries().filter(|entry| !entry.is_finished() && is_chosen(entry)) {
        for step in entry.steps().filter(|step| may_be_ended(step)) {
            let Some(_share) = try_lock(step.extent())? else { continue };
            // A step that cannot be ended must not keep other commands from their work.
            if let Err(error) = end_step(api, &step.id) {
                terminal::note!("warning: cannot end an interrupted restore: {error:#}");
            }
        }

        if Journal::load(api)?.entry(&entry.id).is_some_and(Entry::can_be_closed)
            && let Some(_share) = try_lock(Extent::of_places(&entry.id, []))?
        {
            Journal::edit(api, |journal| journal.close_if_possible(&entry.id))?;
        }
    }
    Ok(())
}

/// Whether [`end_step`] can end the step or a part of it. A restore from the trash counts, because the node releases
/// the restored paths itself, even if the command has gone.
fn may_be_ended(step: &Step) -> bool {
    step.can_be_cancelled() || step.is_from_trash() && !step.is_finished()
}

/// Cancels the step `id`, which the caller has locked, if it has changed nothing. Of a restore from the trash, it marks
/// the places as finished that pods may already use again.
fn end_step(api: &Connection, id: &str) -> Result<()> {
    let journal = Journal::load(api)?;
    let Some(step) = journal.step(id).filter(|step| may_be_ended(step)) else { return Ok(()) };
    if step.can_be_cancelled() {
        release_places(api, step, &journal)?;
        return Journal::edit(api, |journal| journal.cancel(id)).map(drop);
    }

    for released in step.unfinished_places() {
        if !holds::is_held(api, released)? {
            Journal::edit(api, |journal| {
                journal.abandon(|other, place| other.id == id && place.key == released.key);
            })?;
        }
    }
    Ok(())
}
