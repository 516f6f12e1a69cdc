//! Nothing with a living owner is collected, and no volume is released while its claim exists.
//!
//! The exception is a deletion that is already under way when a user switches from foreground deletion to
//! orphaning.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use tokio::time::Instant;

use super::Judged;
use crate::object::{Object, text};
use crate::state::{Change, State};

/// From the collector's reading of an owner to its deletion of the dependent, on a slow network. A deletion cannot have
/// a precondition on another object, so a user who turns from deleting in the foreground to orphaning may come too late.
const IN_FLIGHT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Data {
    /// When each owner stopped waiting for the deletion of its dependents, by UID.
    waited_until: BTreeMap<String, Instant>,
}

fn waits(owner: &Object) -> bool {
    owner.is_deleting() && owner.has_finalizer("foregroundDeletion")
}

impl Data {
    pub fn check(&mut self, state: &State, change: &Change<'_>, judged: &mut Judged) -> anyhow::Result<()> {
        let object = change.object;
        if change.ends(waits) {
            self.waited_until.insert(object.uid().to_owned(), Instant::now());
        }
        if change.actor == "generic-garbage-collector" && change.begins_deletion() {
            judged.count("collections");
            let references = &object.metadata.owner_references;
            ensure!(!references.is_empty(), "{object} was collected, but has no owner");
            for owner in references.iter().filter_map(|reference| state.owner(object, reference)) {
                let just_waited =
                    self.waited_until.get(owner.uid()).is_some_and(|at| at.elapsed() < IN_FLIGHT);
                ensure!(waits(owner) || just_waited, "{object} was collected, but its owner {owner} exists");
            }
        }
        if object.kind == "PersistentVolume"
            && object.phase() == "Released"
            && let Some(claim) = state.by_uid(text(&object.spec["claimRef"]["uid"]))
        {
            bail!("{object} was released, but {claim} exists");
        }
        Ok(())
    }
}
