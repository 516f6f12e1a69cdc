//! Moves an update's copy back into its places, as a step of the command that undoes the update.

use anyhow::{Context, Result, bail};
use application::check::Check;
use journal::{Action, Step};

use super::{CopyName, Parts, SavedDataState, source};
use crate::connection::Connection;
use crate::executor::{Executor, PlannedStep, Stop, Stopped};
use crate::holds;
use crate::mounts::Holder;
use crate::restore_from_trash::{Return, mount_all, move_files};

/// The planned restore of a copy. The nodes have confirmed that its files can return.
pub struct Restoring<'a> {
    api: &'a Connection,
    name: CopyName,
    /// One for each place whose files have not returned yet.
    returns: Vec<Return>,
    /// The step of an earlier attempt.
    interrupted: Option<Step>,
}

impl<'a> Restoring<'a> {
    /// Fails unless the whole copy can return, or all that an interrupted attempt has left of it.
    pub fn plan(api: &'a Connection, name: CopyName) -> Result<Restoring<'a>> {
        let parts = Parts::find(api, &name)?;
        match parts.state(&name) {
            SavedDataState::Restorable => {}
            SavedDataState::OutOfReach => bail!(
                "the copy {name} is out of reach, because these nodes do not list their trash: {}",
                terminal::names(&parts.silent_nodes)
            ),
            SavedDataState::Gone => {
                bail!(
                    "the nodes no longer have the whole copy {name}. It was restored or erased, or has expired"
                )
            }
        }

        let mut returns = Vec::new();
        for item in &parts.items {
            let planned = item.plan_return(api)?;
            returns
                .push(planned.with_context(|| format!("the claim {} no longer has a volume", item.claim))?);
        }
        Ok(Restoring { api, name, returns, interrupted: parts.interrupted })
    }

    /// Stops the pods that use the places, as a step of the open journal entry `entry`, which `command` continues.
    /// `caveat` is the warning for a user who later restores the replaced files. Returns `None` if an earlier attempt has
    /// restored all files.
    pub fn stop_pods(
        &self,
        check: &'a Check,
        entry: &str,
        command: &[String],
        caveat: &str,
    ) -> Result<Option<StoppedPods<'_>>> {
        let api = self.api;
        let roots: Vec<_> = self.returns.iter().map(Return::root).collect();

        // A node releases the paths that it has filled, but only a command can release a claim.
        for place in self.interrupted.iter().flat_map(Step::unfinished_places) {
            if roots.iter().all(|root| root.key() != place.key) {
                holds::release_claim(api, place)?;
            }
        }
        let executor = Executor::as_client(api, check)?;
        if self.interrupted.is_some() && self.returns.is_empty() {
            return Ok(None);
        }

        let holders = mount_all(api, roots.iter().filter_map(|root| root.mounted()))?;
        let mut planned =
            PlannedStep::new(Action::Fill(source(&self.name)), command.to_vec(), roots, Stop::AllPods);
        planned.step.part_of = Some(entry.to_owned());
        planned.step.caveat = Some(caveat.to_owned());

        let mut stopped = executor.stop(planned)?;
        match stopped.begin_writing() {
            Ok(()) => Ok(Some(StoppedPods { api, returns: &self.returns, stopped, _holders: holders })),
            Err(error) => Err(stopped.fail(error)),
        }
    }
}

/// A [`Restoring`] whose pods have ended. No pod starts on a place until its files have returned.
#[must_use]
pub struct StoppedPods<'a> {
    api: &'a Connection,
    returns: &'a [Return],
    stopped: Stopped<'a>,
    _holders: Vec<Holder<'a>>,
}

impl StoppedPods<'_> {
    /// Exchanges the present files for those of the copy, and lets the pods start. The present files go to the trash. If
    /// `exchanged`, the outcome of the caller's own change, is an error, the restore stays unfinished instead.
    pub fn restore_files(mut self, exchanged: Result<()>) -> Result<()> {
        let outcome = exchanged.and_then(|()| move_files(self.api, self.returns, &mut self.stopped.step));
        self.stopped.end(outcome)
    }
}
