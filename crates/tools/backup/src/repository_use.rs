//! Keeps backups from being deleted while a command on this machine reads them.

use std::fs::{File, TryLockError};
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::config::Config;

/// Keeps this machine from deleting backups while it reads them. It needs no running cluster.
pub struct RepositoryUse {
    /// `None` where the directory is missing or another user's. That must not prevent a restore.
    _directory: Option<File>,
}

impl RepositoryUse {
    pub fn read(config: &Config) -> Result<RepositoryUse> {
        let directory = open_state_dir(config);
        if let Some(directory) = directory.as_ref().filter(|directory| directory.try_lock_shared().is_err()) {
            terminal::note!("waiting for the deletion of backups to stop");
            let _waiting =
                File::create(waiting_file(config)).and_then(|file| file.lock_shared().map(|()| file));
            directory.lock_shared().context("lock the backups")?;
        }
        Ok(RepositoryUse { _directory: directory })
    }

    /// Whether a command waits in [`RepositoryUse::read`].
    pub fn is_awaited(config: &Config) -> bool {
        File::open(waiting_file(config))
            .is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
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

fn waiting_file(config: &Config) -> PathBuf {
    config.data_dir.join(data_dir::BACKUP_STATE).join("waiting.lock")
}

fn open_state_dir(config: &Config) -> Option<File> {
    File::open(config.data_dir.join(data_dir::BACKUP_STATE)).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::config::Flags;

    #[test]
    fn a_deletion_notices_a_waiting_reader_and_none_begins_while_backups_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let defaults = Flags::augment_args(clap::Command::new("test")).get_matches_from(["test"]);
        let flags = Flags::from_arg_matches(&defaults).unwrap();
        let config = Config { flags, data_dir: directory.path().into(), node_name: "a".into() };
        config.prepared_data_dir().unwrap();
        let deleting = RepositoryUse::try_delete(&config).unwrap().unwrap();
        assert!(!RepositoryUse::is_awaited(&config));

        std::thread::scope(|scope| {
            scope.spawn(|| RepositoryUse::read(&config).unwrap());
            let is_awaited = || Ok(RepositoryUse::is_awaited(&config));
            recovery::wait::wait_until("the reader waits", Duration::from_secs(60), is_awaited).unwrap();
            drop(deleting);
        });

        let _readers = [(); 2].map(|()| RepositoryUse::read(&config).unwrap());
        assert!(RepositoryUse::try_delete(&config).unwrap().is_none());
    }
}
