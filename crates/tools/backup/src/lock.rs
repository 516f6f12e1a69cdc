//! Keeps backups, restores, moves and deletions from harming each other.
//!
//! A command that needs several locks waits for them in this order: [`TransferLock`], [`RepositoryUse`], [`Lock`].

mod lease;

use std::fs::{File, TryLockError};

use anyhow::{Context, Result, ensure};
use api::value::Read as _;
use ring::hmac;
use serde_json::Value;

use self::lease::Lease;
use crate::api::Api;
use crate::config::Config;

const CHANGES: &str = "isopod-backup";
const TRANSFERS: &str = "isopod-backup-transfers";

/// Lets one command at a time change a cluster's volumes, the status of its backups, or which backups exist.
pub struct Lock {
    lease: Lease,
    /// Signs the journal, which only the holder of the lock reads and writes.
    pub journal_key: hmac::Key,
}

impl Lock {
    pub fn take(api: &Api, config: &Config) -> Result<Lock> {
        let lease = Lease::take(api, config, CHANGES, "lock")?;
        let secret =
            std::fs::read(config.data_dir.join("pki/ca.key")).context("read the key of the cluster's CA")?;
        Ok(Lock { lease, journal_key: hmac::Key::new(hmac::HMAC_SHA256, &secret) })
    }

    /// Every backup's snapshot has the Leases that the backup itself held.
    pub fn remove_restored(api: &Api) -> Result<()> {
        [CHANGES, TRANSFERS].into_iter().try_for_each(|name| api.delete(&lease::path(name)))
    }

    pub fn check(&self) -> Result<()> {
        self.lease.check()
    }

    /// Releases the lock in a way that shows later whether another command, of any release, has taken it.
    pub fn lend(mut self, api: &Api) -> Result<Loan> {
        let held = api.require(&lease::path(CHANGES))?;
        self.check()?;
        self.lease.release();

        // If the release has failed, the next command on this server takes the Lease without leaving a trace.
        let is_released = is_unused_since(&held, &api.require(&lease::path(CHANGES))?);
        Ok(Loan::Offered(is_released.then_some(held)))
    }
}

/// What a backup has of the [`Lock`] while it uploads.
pub enum Loan {
    /// Has the Lease as it was before, unless another command may have taken it at once.
    Offered(Option<Value>),
    Refused(Box<Lock>),
}

impl Loan {
    /// Fails with [`Overtaken`] if another command has had the lock, and so may have changed volumes.
    pub fn check_unused(&self, api: &Api) -> Result<()> {
        let held = match self {
            Loan::Offered(held) => held.as_ref(),
            Loan::Refused(lock) => return lock.check(),
        };

        let now = api.get(&lease::path(CHANGES))?.unwrap_or_default();
        ensure!(held.is_some_and(|held| is_unused_since(held, &now)), Overtaken);
        Ok(())
    }

    /// Waits for the command that has the lock, if one does.
    pub fn end(self, api: &Api, config: &Config) -> Result<Lock> {
        match self {
            Loan::Offered(_) => Lock::take(api, config),
            Loan::Refused(lock) => Ok(*lock),
        }
    }
}

fn is_unused_since(held: &Value, now: &Value) -> bool {
    now.text("spec.holderIdentity").is_empty()
        && now["metadata"]["uid"] == held["metadata"]["uid"]
        && now["spec"]["leaseTransitions"] == held["spec"]["leaseTransitions"]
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
pub struct TransferLock(Lease);

impl TransferLock {
    pub fn take(api: &Api, config: &Config) -> Result<TransferLock> {
        Lease::take(api, config, TRANSFERS, "transfers.lock").map(TransferLock)
    }

    pub fn check(&self) -> Result<()> {
        self.0.check()
    }
}

/// Keeps this machine from deleting backups while it reads them. It needs no running cluster.
pub struct RepositoryUse {
    /// `None` where the directory is missing or another user's. That must not prevent a restore.
    _directory: Option<File>,
}

impl RepositoryUse {
    pub fn read(config: &Config) -> Result<RepositoryUse> {
        let directory = open_state_dir(config);
        if let Some(directory) = directory.as_ref().filter(|directory| directory.try_lock_shared().is_err()) {
            terminal::note!("waiting for the deletion of backups to end");
            directory.lock_shared().context("lock the backups")?;
        }
        Ok(RepositoryUse { _directory: directory })
    }

    pub fn delete(config: &Config) -> Result<RepositoryUse> {
        let directory = open_state_dir(config);
        if let Some(directory) = directory.as_ref().filter(|directory| directory.try_lock().is_err()) {
            terminal::note!("waiting for a restore or a verification to end");
            directory.lock().context("lock the backups")?;
        }
        Ok(RepositoryUse { _directory: directory })
    }

    /// `None` while another command uses the repository.
    pub fn try_delete(config: &Config) -> Result<Option<RepositoryUse>> {
        let directory = open_state_dir(config);
        match directory.as_ref().map_or(Ok(()), File::try_lock) {
            Ok(()) => Ok(Some(RepositoryUse { _directory: directory })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).context("lock the backups"),
        }
    }
}

fn open_state_dir(config: &Config) -> Option<File> {
    File::open(config.data_dir.join(data_dir::BACKUP_STATE)).ok()
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};
    use serde_json::json;

    use super::*;
    use crate::config::Flags;

    #[test]
    fn a_restore_is_noticed_while_it_runs_and_after_it_has_ended() {
        let lease = |uid: &str, holder: &str, transitions: u32| json!({"metadata": {"uid": uid}, "spec": {"holderIdentity": holder, "leaseTransitions": transitions}});
        let held = lease("1", "a", 4);

        assert!(is_unused_since(&held, &lease("1", "", 4)));
        for now in [held.clone(), lease("1", "b", 5), lease("1", "", 5), lease("2", "", 4), Value::Null] {
            assert!(!is_unused_since(&held, &now), "{now}");
        }
    }

    #[test]
    fn nothing_expires_while_backups_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let defaults = Flags::augment_args(clap::Command::new("test")).get_matches_from(["test"]);
        let flags = Flags::from_arg_matches(&defaults).unwrap();
        let config = Config { flags, data_dir: directory.path().into(), node_name: "a".into() };
        config.state_dir().unwrap();
        assert!(RepositoryUse::try_delete(&config).unwrap().is_some());

        let _readers = [(); 2].map(|()| RepositoryUse::read(&config).unwrap());
        assert!(RepositoryUse::try_delete(&config).unwrap().is_none());
    }
}
