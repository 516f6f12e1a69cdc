//! Restic's own locks in the repository: waiting for live ones, and removing stale ones.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use recovery::say;
use serde::Deserialize;

use super::Restic;

/// How long to wait for another cluster's `prune`. That is less than a node waits for its server.
const EXCLUSIVE_LOCK_WAIT: Duration = Duration::from_secs(15 * 60);
/// Another cluster's backup can take hours, and holds up only the deletion of old backups.
const SHARED_LOCK_WAIT: Duration = Duration::from_secs(60);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A lock in the repository.
#[derive(Deserialize)]
struct RepositoryLock {
    hostname: String,
    time: Timestamp,
}

impl Restic {
    /// Removes the locks of processes that have ended, and no others.
    pub fn remove_stale_locks(&self) -> Result<()> {
        if self.may_have_locks() && !self.list_locks()?.is_empty() {
            self.remove_own_locks_before(boot_time()?)?;
            self.run(&["unlock"])?;
        }
        Ok(())
    }

    fn list_locks(&self) -> Result<String> {
        self.run(&["list", "--no-lock", "locks"])
    }

    fn may_have_locks(&self) -> bool {
        let locks = std::fs::read_dir(Path::new(&self.location).join("locks"));
        !locks.is_ok_and(|mut locks| locks.next().is_none())
    }

    /// Waits while another process has the repository to itself.
    pub(super) fn await_exclusive_lock(&self) -> Result<()> {
        if self.may_have_locks() {
            self.run(&["cat", "config"])?;
        }
        Ok(())
    }

    /// Restic's own `--retry-lock` needs release 0.16.
    pub(super) fn retry_while_locked<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let mut since = None;
        loop {
            let outcome = attempt();
            let limit = match outcome.as_ref().map_err(|error| format!("{error:#}")) {
                Err(error) if error.contains("repository is already locked exclusively") => {
                    EXCLUSIVE_LOCK_WAIT
                }
                Err(error) if error.contains("repository is already locked by") => SHARED_LOCK_WAIT,
                _ => return outcome,
            };
            if since.is_none() {
                say!("waiting for another restic process to unlock the repository");
            }
            if since.get_or_insert_with(Instant::now).elapsed() > limit {
                return outcome;
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
            self.run_once(&["unlock"])?;
        }
    }

    /// Restic takes a lock for live if any process has its process ID, and a reboot gives those out anew.
    fn remove_own_locks_before(&self, boot: Timestamp) -> Result<()> {
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").context("read the host name")?;
        let is_stale = |id: &str| {
            let lock = self.run(&["cat", "--no-lock", "lock", id]).unwrap_or_default();
            serde_json::from_str::<RepositoryLock>(&lock)
                .is_ok_and(|lock| lock.hostname == hostname.trim() && lock.time < boot)
        };

        // Restic cannot remove a single lock, so there must be no other, and no new one.
        let locks = self.list_locks()?;
        if !locks.is_empty() && locks.lines().all(is_stale) && self.list_locks()? == locks {
            self.run(&["unlock", "--remove-all"])?;
        }
        Ok(())
    }
}

fn boot_time() -> Result<Timestamp> {
    let uptime = std::fs::read_to_string("/proc/uptime").context("read /proc/uptime")?;
    let seconds = uptime.split('.').next().unwrap_or_default().parse().context("read /proc/uptime")?;
    Ok(Timestamp::now() - SignedDuration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;
    use crate::restic::tests::restic;

    #[test]
    fn a_lock_from_before_the_boot_is_removed_although_its_process_id_is_in_use() {
        if !prerequisites::program("restic") {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let restic = restic(directory.path().join("repository").to_str().unwrap(), directory.path());
        std::fs::write(&restic.password_file, "right").unwrap();
        restic.init().unwrap();

        let is_locked = || restic.run(&["list", "--no-lock", "locks"]).map(|locks| !locks.is_empty());
        let _holder = restic.start_backup("file", &[], Stdio::piped()).unwrap();
        recovery::wait::wait_until("restic has its lock", std::time::Duration::from_secs(300), is_locked)
            .unwrap();

        restic.remove_own_locks_before(boot_time().unwrap()).unwrap();
        assert!(is_locked().unwrap());
        restic.remove_own_locks_before(Timestamp::MAX).unwrap();
        assert!(!is_locked().unwrap());
    }
}
