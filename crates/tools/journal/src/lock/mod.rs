//! Keeps backups, restores, updates, moves and deletions from harming each other.
//!
//! A command locks an [`Extent`] after the user's consent. Its
//! journal entry locks the scopes, which are applications or namespaces, and the executor locks volumes and paths.
//! Commands on different extents run side by side.
//!
//! A command that has the [`TransferLock`] never waits for a scope, because an update waits for that lock with its
//! scopes locked.

pub mod holders;
mod lease;
mod process;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

use anyhow::{Context, Result, ensure};
use aws_lc_rs::hmac;
use k8s_openapi::api::coordination::v1::Lease;

use self::holders::{CHANGES, Holder, SILENCE_MAX};
pub use self::holders::{is_locked, is_running, scopes_of_others};
pub use self::lease::{IfBusy, Share};
use crate::api::{Api, is_forbidden};
pub use crate::extent::{Extent, Record};
use crate::journal::Journal;
use crate::wait::Wait;

/// The name of the Lease in `kube-system` that backs the [`TransferLock`].
const TRANSFERS: &str = "isopod-backup-transfers";

/// The locks that a command on a server holds against other backups, restores, updates and moves. Clones of this value
/// share the locks, which are released when the last clone is dropped.
#[derive(Clone)]
pub struct Lock {
    api: Api,
    state: Arc<State>,
    /// The key that signs the journal's record of a rebinding. It is made
    /// from the key of the cluster's CA, which only servers have.
    pub journal_key: hmac::Key,
}

struct State {
    /// The journal as it was before the command made its plan.
    planned_on: Mutex<Journal>,
    /// True once the plan has been found to be up to date, just before the command's first change.
    has_begun: AtomicBool,
    /// A lock for each [`Extent`] that the command has locked
    /// through this value.
    shares: Mutex<Vec<Share>>,
    /// The lock on the journal's record of a rebinding. `None` while this command has no rebinding in progress.
    rebinding: Mutex<Option<Share>>,
}

impl Lock {
    /// Locks the whole cluster against other backups, restores, updates and moves, after waiting for those that hold a
    /// lock.
    pub fn take(api: &Api, data_dir: &Path) -> Result<Lock> {
        Lock::take_extent(api, data_dir, Extent::cluster())
    }

    /// Locks `extent`, after waiting for the commands that have
    /// locked any part of it.
    pub fn take_extent(api: &Api, data_dir: &Path, extent: Extent) -> Result<Lock> {
        let share = Share::take(api, CHANGES, &[], extent)?;
        Ok(Lock::reserve(api, data_dir)?.with_share(share))
    }

    /// Returns a `Lock` that locks nothing yet, for a command that first makes a plan and asks the user. It notes the
    /// state of the journal, so that [`Lock::refuse_outdated_plan`] can tell whether other commands have run since.
    pub fn reserve(api: &Api, data_dir: &Path) -> Result<Lock> {
        let secret =
            std::fs::read(data_dir.join("pki/ca.key")).context("read the key of the cluster's CA")?;

        let (has_begun, shares, rebinding) = Default::default();
        Ok(Lock {
            api: api.clone(),
            state: Arc::new(State { planned_on: Journal::load(api)?.into(), has_begun, shares, rebinding }),
            journal_key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
        })
    }

    /// Takes the [`TransferLock`] and locks `extent`. It never holds one of the two while it waits for the other.
    pub fn take_with_transfers(api: &Api, data_dir: &Path, extent: &Extent) -> Result<(TransferLock, Lock)> {
        loop {
            await_idle(api, extent)?;
            let transfers = TransferLock::take(api)?;
            // The journal is read only now, so that the commands that this one has waited for do not outdate its plan.
            let lock = Lock::reserve(api, data_dir)?;
            if lock.try_add(extent.clone())? {
                return Ok((transfers, lock));
            }
        }
    }

    fn with_share(self, share: Share) -> Lock {
        unpoisoned(&self.state.shares).push(share);
        self
    }

    /// Locks `extent` in addition, without waiting. Returns
    /// false if another running command has locked a part of `extent`.
    pub fn try_add(&self, extent: Extent) -> Result<bool> {
        let share = Share::try_take(&self.api, CHANGES, &[], extent, IfBusy::GiveUp)?;
        Ok(share.map(|share| unpoisoned(&self.state.shares).push(share)).is_ok())
    }

    /// Whether the command has begun to carry out its plan, that is, whether [`Lock::refuse_outdated_plan`] has passed.
    pub fn is_taken(&self) -> bool {
        self.state.has_begun.load(Ordering::Relaxed)
    }

    /// After the restore of a whole cluster, removes the stale lock holders that its snapshot has in the Leases, such
    /// as the backup that made the snapshot. A command that runs on this machine keeps its locks, because it may be
    /// another attempt at the same restore.
    pub fn remove_restored(api: &Api) -> Result<()> {
        for name in [CHANGES, TRANSFERS] {
            lease::remove(api, name, |holder| holder.is_alive() != Some(true)).wait()?;
        }
        Ok(())
    }

    /// Renews the locks that this value holds, and fails if the command has lost one of them. It takes no new lock.
    pub fn verify(&self) -> Result<()> {
        unpoisoned(&self.state.shares).iter().try_for_each(Share::verify)?;
        unpoisoned(&self.state.rebinding).iter().try_for_each(Share::verify)
    }

    /// Fails if another command has changed a part of `extent` since [`Lock::reserve`]. The caller has locked it, and
    /// is about to make its first change, in `own_entry` if that is open. After one success, later calls check nothing.
    pub fn refuse_outdated_plan(&self, extent: &Extent, own_entry: Option<&str>) -> Result<()> {
        if !self.is_taken() {
            let journal = Journal::load(&self.api)?;
            journal.refuse_changes_since(&unpoisoned(&self.state.planned_on), extent, own_entry)?;
            self.state.has_begun.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads the journal again, so that [`Lock::refuse_outdated_plan`] counts only changes from now on. A command calls
    /// this before it makes another plan.
    pub fn plan_again(&self) -> Result<()> {
        let journal = Journal::load(&self.api)?;
        *unpoisoned(&self.state.planned_on) = journal;
        Ok(())
    }

    /// Whether this command has locked the record of a rebinding. It keeps
    /// that lock from saving a rebinding until it has completed the rebinding.
    pub fn has_rebinding(&self) -> bool {
        unpoisoned(&self.state.rebinding).is_some()
    }

    /// Locks the journal's record of a rebinding until
    /// [`Lock::release_rebinding`]. Returns false if it has given up because another command has that lock.
    pub fn take_rebinding(&self, if_busy: IfBusy) -> Result<bool> {
        let share = Share::try_take(&self.api, CHANGES, &[], Extent::of_record(Record::Rebinding), if_busy)?;
        *unpoisoned(&self.state.rebinding) = share.ok();
        Ok(self.has_rebinding())
    }

    pub fn release_rebinding(&self) {
        unpoisoned(&self.state.rebinding).take();
    }

    /// Releases a backup's lock on the whole cluster, so that other commands can run while the backup uploads. The
    /// returned [`Loan`] can check later whether another command has taken a lock meanwhile.
    pub fn lend(self, api: &Api) -> Result<Loan> {
        let (held, _) = holders::read(api, CHANGES).wait()?;
        self.verify()?;
        drop(self);

        // If this command has failed to unlock the Lease, the next command joins its holders without leaving a trace.
        let is_released = is_unused_since(&held, &holders::read(api, CHANGES).wait()?.0);
        Ok(Loan::Offered(is_released.then(|| Box::new(held))))
    }
}

fn unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until no other command has locked any part of `extent`,
/// but locks nothing. A plan that is made in the middle of another command's changes would be refused as outdated.
pub fn await_idle(api: &Api, extent: &Extent) -> Result<()> {
    lease::await_turn(api, CHANGES, extent, None, IfBusy::Wait).map(drop)
}

/// Locks `extent` for a command that can run on any machine,
/// after waiting for the commands that have locked a part of it. `command` has the arguments by which waiting commands
/// name this one. Warns and returns `None` if the user lacks the right to take the Lease.
pub fn take_as_client(api: &Api, command: &[String], extent: Extent) -> Result<Option<Share>> {
    static WARNING: Once = Once::new();

    match Share::take(api, CHANGES, command, extent) {
        Err(error) if is_forbidden(&error) => {
            WARNING.call_once(|| {
                terminal::note!(
                    "warning: you may not take the Lease kube-system/{CHANGES}, so a backup can run meanwhile, and \
                     save some volumes before their change and others after it"
                )
            });
            Ok(None)
        }
        share => share.map(Some),
    }
}

/// Releases all locks of this process, which is about to exit. Otherwise, commands on other machines would wait for the
/// locks to expire.
pub fn release_all(api: &Api) {
    for name in [CHANGES, TRANSFERS] {
        let _ = lease::release(api, name, Holder::is_this_process).wait();
    }
}

/// Whether this process has locked a scope (such as an application or a namespace), as it does while it has an open
/// journal entry.
pub fn has_scopes(api: &Api) -> Result<bool> {
    match holders::read(api, CHANGES).wait() {
        Err(error) if error.code() == Some(403) => Ok(false),
        read => Ok(read?.1.iter().any(|holder| holder.is_this_process() && !holder.extent.scopes.is_empty())),
    }
}

/// The state of a backup's [`Lock`] while the backup uploads or prunes. The backup usually releases the lock for that
/// time, so that a restore does not have to wait.
pub enum Loan {
    /// The backup has released the lock. The value is the Lease from before the release, to detect later use. It is
    /// `None` if the Lease was not unused right after the release, so that another command may have taken it.
    Offered(Option<Box<Lease>>),
    /// The backup has kept its lock on the whole cluster, so other commands wait for it.
    Refused(Box<Lock>),
}

impl Loan {
    /// Fails with [`Overtaken`] if another command has taken the lock since the backup released it, and so may have
    /// changed volumes. If the backup has kept the lock, this fails only if the lock was lost.
    pub fn check_unused(&self, api: &Api) -> Result<()> {
        let held = match self {
            Loan::Offered(held) => held.as_ref(),
            Loan::Refused(lock) => return lock.verify(),
        };

        let (now, _) = holders::read(api, CHANGES).wait()?;
        ensure!(held.is_some_and(|held| is_unused_since(held, &now)), Overtaken);
        Ok(())
    }

    /// After a backup's upload or pruning, returns a lock that lets the backup write the status of the backups. If the
    /// cluster's lock was released, only that status is locked again, so this does not wait for a restore that has
    /// begun meanwhile.
    pub fn end(self, api: &Api, data_dir: &Path) -> Result<Lock> {
        match self {
            Loan::Offered(_) => Ok(Lock::reserve(api, data_dir)?.with_share(take_status(api)?)),
            Loan::Refused(lock) => Ok(*lock),
        }
    }
}

/// Locks the ConfigMap with the status of the backups, for a command that reads the status and writes it back. Waits
/// while another command has that lock.
pub fn take_status(api: &Api) -> Result<Share> {
    Share::take(api, CHANGES, &[], Extent::of_record(Record::BackupStatus))
}

/// Whether the Lease is free `now`, and no command has taken it since it was in the state `held`.
fn is_unused_since(held: &Lease, now: &Lease) -> bool {
    let transitions = |lease: &Lease| lease.spec.as_ref().and_then(|spec| spec.lease_transitions);
    holders::stored_in(now).is_empty()
        && now.metadata.uid == held.metadata.uid
        && transitions(now) == transitions(held)
}

/// The error that another command has taken the lock during a backup. [`Loan::check_unused`] returns it.
#[derive(Debug)]
pub struct Overtaken;

impl std::fmt::Display for Overtaken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a restore or another command may have changed volumes during the backup")
    }
}

/// The lock that lets only one backup, volume move or deletion of backups run at a time in a cluster. Restores do not
/// take it.
pub struct TransferLock(Share);

impl TransferLock {
    pub fn take(api: &Api) -> Result<TransferLock> {
        Share::take(api, TRANSFERS, &[], Extent::cluster()).map(TransferLock)
    }

    /// Whether a running command seems to hold the transfer lock. A killed command stays listed in the Lease, but does
    /// not count, because it no longer renews its lock.
    pub fn is_in_use(api: &Api) -> bool {
        let Ok((_, holders)) = holders::read(api, TRANSFERS).wait() else { return false };
        let is_recent = |holder: &Holder| holder.renewed > jiff::Timestamp::now() - SILENCE_MAX;
        holders.iter().any(|holder| holder.is_alive().unwrap_or_else(|| is_recent(holder)))
    }

    /// Renews the transfer lock, and fails if this command has lost it.
    pub fn verify(&self) -> Result<()> {
        self.0.verify()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restore_is_noticed_while_it_runs_and_after_it_has_ended() {
        let lease = |uid: &str, holder: &str, transitions: u32| -> Lease {
            serde_json::from_value(
                json!({"metadata": {"uid": uid}, "spec": {"holderIdentity": holder, "leaseTransitions": transitions}}),
            ).unwrap()
        };
        let held = lease("1", "a", 4);

        assert!(is_unused_since(&held, &lease("1", "", 4)) && !is_unused_since(&held, &Lease::default()));
        for now in [held.clone(), lease("1", "b", 5), lease("1", "", 5), lease("2", "", 4)] {
            assert!(!is_unused_since(&held, &now), "{now:?}");
        }
    }
}
