//! Keeps backups, restores, updates, moves and deletions from harming each other.
//!
//! A command locks an [`Extent`] after the user's consent: its entry locks applications or namespaces, and the executor
//! locks volumes and paths. Commands on different extents run side by side.
//!
//! A command that has the [`TransferLock`] never waits for a scope, because an update waits for that lock with its
//! scopes locked.

mod lease;

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use application::holders::{CHANGES, Holder, SILENCE_MAX};
pub use application::holders::{Extent, Record};
use application::jobs::Job;
use ring::hmac;

use self::lease::Lease;
pub use self::lease::{IfBusy, Share};
use crate::connection::Connection;
use crate::journal::Journal;
use crate::records::is_forbidden;
use crate::server::LocalServer;
use crate::wait::Wait;

const TRANSFERS: &str = "isopod-backup-transfers";

/// The locks of a command that runs on a server. Its clones share them.
#[derive(Clone)]
pub struct Lock {
    api: Connection,
    state: Arc<State>,
    /// Signs the record of a rebinding.
    pub journal_key: hmac::Key,
}

struct State {
    /// The journal as it was before the command made its plan.
    planned_on: Mutex<Journal>,
    has_begun: AtomicBool,
    shares: Mutex<Vec<Share>>,
    rebinding: Mutex<Option<Share>>,
}

impl Lock {
    /// Locks the whole cluster.
    pub fn take(api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        Lock::take_extent(api, server, Extent::cluster())
    }

    pub fn take_extent(api: &Connection, server: LocalServer<'_>, extent: Extent) -> Result<Lock> {
        release_killed_predecessor(api, server, CHANGES, "lock")?;
        let share = Share::take(api, CHANGES, &[], extent)?;
        Ok(Lock::reserve(api, server)?.with(share))
    }

    /// For a command that first plans and asks. This locks nothing, but notes the state of the journal, so that
    /// [`Lock::refuse_outdated_plan`] can tell what has happened since.
    pub fn reserve(api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        release_killed_predecessor(api, server, CHANGES, "lock")?;
        let secret =
            std::fs::read(server.data_dir.join("pki/ca.key")).context("read the key of the cluster's CA")?;

        let (has_begun, shares, rebinding) = Default::default();
        Ok(Lock {
            api: api.clone(),
            state: Arc::new(State { planned_on: Journal::load(api)?.into(), has_begun, shares, rebinding }),
            journal_key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
        })
    }

    /// Takes the [`TransferLock`] and locks `extent`. It does not keep either while it waits for the other.
    pub fn take_with_transfers(
        api: &Connection,
        server: LocalServer<'_>,
        extent: &Extent,
    ) -> Result<(TransferLock, Lock)> {
        release_killed_predecessor(api, server, CHANGES, "lock")?;
        loop {
            await_idle(api, extent)?;
            let transfers = TransferLock::take(api, server)?;
            // Only now, so that the commands that it has waited for do not outdate its plan.
            let lock = Lock::reserve(api, server)?;
            if lock.try_add(extent.clone())? {
                return Ok((transfers, lock));
            }
        }
    }

    fn with(self, share: Share) -> Lock {
        unpoisoned(&self.state.shares).push(share);
        self
    }

    /// Also locks `extent`, unless a running command has a part of it. Returns whether it has.
    pub fn try_add(&self, extent: Extent) -> Result<bool> {
        let share = Share::try_take(&self.api, CHANGES, &[], extent, IfBusy::GiveUp)?;
        Ok(share.map(|share| unpoisoned(&self.state.shares).push(share)).is_ok())
    }

    /// Whether the command has begun to carry out its plan.
    pub fn is_taken(&self) -> bool {
        self.state.has_begun.load(Ordering::Relaxed)
    }

    /// Removes the holders that a backup's snapshot has brought back, such as that backup itself. A command that runs on
    /// this machine keeps its locks, because it may be another attempt at the same restore.
    pub fn remove_restored(api: &Connection) -> Result<()> {
        for name in [CHANGES, TRANSFERS] {
            lease::remove(api, name, |holder| holder.is_alive() != Some(true)).wait()?;
        }
        Ok(())
    }

    /// Fails if this command has lost one of the extents that it has locked here.
    pub fn check(&self) -> Result<()> {
        unpoisoned(&self.state.shares).iter().try_for_each(Share::verify)?;
        unpoisoned(&self.state.rebinding).iter().try_for_each(Share::verify)
    }

    /// Fails if another command has changed a part of `job`'s extent since [`Lock::reserve`]. The caller has locked that
    /// extent, and is about to make its first change.
    pub fn refuse_outdated_plan(&self, job: &Job) -> Result<()> {
        if !self.is_taken() {
            let journal = Journal::load(&self.api)?;
            journal.refuse_changes_since(&unpoisoned(&self.state.planned_on), job)?;
            self.state.has_begun.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Notes the state of the journal anew, for a command that makes another plan.
    pub fn plan_again(&self) -> Result<()> {
        let journal = Journal::load(&self.api)?;
        *unpoisoned(&self.state.planned_on) = journal;
        Ok(())
    }

    /// Whether this command has saved a rebinding, and not completed it.
    pub(crate) fn has_rebinding(&self) -> bool {
        unpoisoned(&self.state.rebinding).is_some()
    }

    /// Locks the record of a rebinding until [`Lock::release_rebinding`]. Returns whether it has.
    pub(crate) fn take_rebinding(&self, if_busy: IfBusy) -> Result<bool> {
        let share = Share::try_take(&self.api, CHANGES, &[], Extent::of_record(Record::Rebinding), if_busy)?;
        *unpoisoned(&self.state.rebinding) = share.ok();
        Ok(self.has_rebinding())
    }

    pub(crate) fn release_rebinding(&self) {
        unpoisoned(&self.state.rebinding).take();
    }

    /// Releases the whole cluster in a way that shows later whether another command, of any release, has locked a part.
    pub fn lend(self, api: &Connection) -> Result<Loan> {
        let (held, _) = lease::read(api, CHANGES).wait()?;
        self.check()?;
        drop(self);

        // If the release has failed, the next command joins the holders without leaving a trace.
        let is_released = is_unused_since(&held, &lease::read(api, CHANGES).wait()?.0);
        Ok(Loan::Offered(is_released.then(|| Box::new(held))))
    }
}

fn unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Version 0.6.0 holds a Lease in its server's name, and locks a file there. If the file is free, its command was
/// killed, and nobody has to wait for the Lease to expire.
fn release_killed_predecessor(
    api: &Connection,
    server: LocalServer<'_>,
    name: &str,
    file: &str,
) -> Result<()> {
    let Ok(file) = File::open(server.state_dir()?.join(file)) else { return Ok(()) };
    if file.try_lock().is_ok() {
        let is_predecessor = |holder: &Holder| holder.process.is_none() && holder.id == server.node_name;
        lease::release(api, name, is_predecessor).wait()?;
    }
    Ok(())
}

/// Waits until no other command has locked any part of `extent`, but locks nothing. A plan that is made in the middle of
/// another command's changes would be refused as outdated.
pub fn await_idle(api: &Connection, extent: &Extent) -> Result<()> {
    lease::await_turn(api, CHANGES, extent, None, IfBusy::Wait).map(drop)
}

/// Locks `extent` for a command that can run on any machine. `None` if the user lacks the right.
pub fn take_as_client(api: &Connection, command: &[String], extent: Extent) -> Result<Option<Share>> {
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

/// Releases all locks of this process, which is about to exit. Other machines would else wait for them to expire.
pub(crate) fn release_all(api: &Connection) {
    for name in [CHANGES, TRANSFERS] {
        let _ = lease::release(api, name, Holder::is_this_process).wait();
    }
}

/// Whether this process has locked a scope, as an open entry does.
pub(crate) fn has_scopes(api: &Connection) -> Result<bool> {
    match lease::read(api, CHANGES).wait() {
        Err(error) if error.code() == Some(403) => Ok(false),
        read => Ok(read?.1.iter().any(|holder| holder.is_this_process() && !holder.extent.scopes.is_empty())),
    }
}

/// What a backup has of the [`Lock`] while it uploads or prunes.
pub enum Loan {
    /// Has the Lease as it was before, unless another command may have taken it at once.
    Offered(Option<Box<Lease>>),
    Refused(Box<Lock>),
}

impl Loan {
    /// Fails with [`Overtaken`] if another command has had the lock, and so may have changed volumes.
    pub fn check_unused(&self, api: &Connection) -> Result<()> {
        let held = match self {
            Loan::Offered(held) => held.as_ref(),
            Loan::Refused(lock) => return lock.check(),
        };

        let (now, _) = lease::read(api, CHANGES).wait()?;
        ensure!(held.is_some_and(|held| is_unused_since(held, &now)), Overtaken);
        Ok(())
    }

    /// Locks the status of the backups. It does not wait for a restore that has begun meanwhile.
    pub fn end(self, api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        match self {
            Loan::Offered(_) => Ok(Lock::reserve(api, server)?.with(take_status(api)?)),
            Loan::Refused(lock) => Ok(*lock),
        }
    }
}

/// Locks the status of the backups, for a command that reads it and writes it back.
pub fn take_status(api: &Connection) -> Result<Share> {
    Share::take(api, CHANGES, &[], Extent::of_record(Record::BackupStatus))
}

fn is_unused_since(held: &Lease, now: &Lease) -> bool {
    let transitions = |lease: &Lease| lease.spec.as_ref().and_then(|spec| spec.lease_transitions);
    application::holders::stored_in(now).is_empty()
        && now.metadata.uid == held.metadata.uid
        && transitions(now) == transitions(held)
}

/// The error of [`Loan::check_unused`].
#[derive(Debug)]
pub struct Overtaken;

impl std::fmt::Display for Overtaken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a restore or another command may have changed volumes during the backup")
    }
}

/// Lets one backup, move or deletion of backups run at a time in a cluster. Restores do without it.
pub struct TransferLock(Share);

impl TransferLock {
    pub fn take(api: &Connection, server: LocalServer<'_>) -> Result<TransferLock> {
        release_killed_predecessor(api, server, TRANSFERS, "transfers.lock")?;

        // A backup of version 0.6.0 keeps this lock while it waits for the scopes of all other commands.
        let if_busy = if has_scopes(api)? { IfBusy::WaitForThisRelease } else { IfBusy::Wait };
        match Share::try_take(api, TRANSFERS, &[], Extent::cluster(), if_busy)? {
            Ok(share) => Ok(TransferLock(share)),
            Err(holder) => bail!("{holder} is running. Repeat the command once that has ended"),
        }
    }

    /// Whether a command seems to have it. One that was killed stays in the Lease, but does not renew it.
    pub fn is_in_use(api: &Connection) -> bool {
        let Ok((_, holders)) = lease::read(api, TRANSFERS).wait() else { return false };
        let is_recent = |holder: &Holder| holder.renewed > jiff::Timestamp::now() - SILENCE_MAX;
        holders.iter().any(|holder| holder.is_alive().unwrap_or_else(|| is_recent(holder)))
    }

    pub fn check(&self) -> Result<()> {
        self.0.verify()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_restore_is_noticed_while_it_runs_and_after_it_has_ended() {
        let lease = |uid: &str, holder: &str, transitions: u32| -> Lease {
            typed(
                json!({"metadata": {"uid": uid}, "spec": {"holderIdentity": holder, "leaseTransitions": transitions}}),
            )
        };
        let held = lease("1", "a", 4);

        assert!(is_unused_since(&held, &lease("1", "", 4)) && !is_unused_since(&held, &Lease::default()));
        for now in [held.clone(), lease("1", "b", 5), lease("1", "", 5), lease("2", "", 4)] {
            assert!(!is_unused_since(&held, &now), "{now:?}");
        }
    }
}
