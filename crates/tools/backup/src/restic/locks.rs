//! Restic's own locks in the repository: waiting for live ones, and removing stale ones.
//!
//! A lock is stale if it has expired, or if Isopod's own restic on this machine has left it and has ended. The lock's
//! [`HostName`] shows whose it is. Any other restic may still be writing, and would lose its data to a prune.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use recovery::say;
use serde::Deserialize;

use super::host_name::{HostName, without_other_processes};
use super::{Restic, spawn};

/// How long to wait for another cluster's `prune`. That is less than a node waits for its server.
const EXCLUSIVE_LOCK_WAIT: Duration = Duration::from_secs(15 * 60);
/// Another cluster's backup can take hours, and holds up only the deletion of old backups.
const SHARED_LOCK_WAIT: Duration = Duration::from_secs(60);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// When restic takes any lock for stale. A running restic renews its lock every five minutes.
const LOCK_EXPIRY: SignedDuration = SignedDuration::from_mins(30);
/// The unit of the times in `/proc/PID/stat`.
const MILLISECONDS_PER_TICK: i64 = 10;

/// A lock in the repository.
#[derive(Deserialize)]
struct RepositoryLock {
    hostname: String,
    time: Timestamp,
}

impl Restic {
    /// Removes the stale locks, and no others.
    pub fn remove_stale_locks(&self) -> Result<()> {
        if self.may_have_locks() {
            self.remove_locks_that_are_stale(first_process_start()?)?;
        }
        Ok(())
    }

    /// `boot` is a time since which all processes of this PID namespace have started.
    fn remove_locks_that_are_stale(&self, boot: Timestamp) -> Result<()> {
        let locks = self.read_locks()?;
        let has_expired = |lock: &RepositoryLock| Timestamp::now().duration_since(lock.time) > LOCK_EXPIRY;

        let Some(own) = self.host_name() else {
            // Under the machine's name, restic would also remove the live locks of a namesake.
            if !locks.is_empty() && locks.iter().all(has_expired) {
                self.run_once(&["unlock"])?;
            }
            return Ok(());
        };

        // Restic removes the expired locks, and those of its own host name whose process ID it finds unused.
        for lock in &locks {
            let mut unlock = self.command(&["unlock"]);
            match HostName::parse(&lock.hostname) {
                _ if has_expired(lock) => {}
                Some(name) if name.processes == own.processes => name.apply_to(&mut unlock),
                Some(name) if name.installation == own.installation && lock.time < boot => {
                    // A reboot has given out the process IDs anew.
                    unlock = without_other_processes(&unlock);
                    name.apply_to(&mut unlock);
                }
                _ => continue,
            }
            io::copy(&mut spawn(unlock, Stdio::null())?, &mut io::sink())?;
        }
        Ok(())
    }

    /// Leaves out the locks that cannot be read, such as one that has just been released.
    fn read_locks(&self) -> Result<Vec<RepositoryLock>> {
        let ids = self.run_once(&["list", "--no-lock", "locks"])?;
        let texts = ids.lines().filter_map(|id| self.run_once(&["cat", "--no-lock", "lock", id]).ok());
        Ok(texts.filter_map(|text| serde_json::from_str(&text).ok()).collect())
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
            self.remove_stale_locks()?;
        }
    }
}

/// When process 1 started, or up to a second later. That is the machine's boot, or the start of Isopod's container.
fn first_process_start() -> Result<Timestamp> {
    let system = std::fs::read_to_string("/proc/stat").context("read /proc/stat")?;
    let boot = system.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<i64>().ok());
    // The kernel rounds it down.
    let boot = Timestamp::from_second(boot.context("/proc/stat has no boot time")? + 1)?;

    // The start is the 20th field after the program's name. The process may be hidden from other users.
    let process = std::fs::read_to_string("/proc/1/stat").unwrap_or_default();
    let ticks =
        process.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(19)?.parse::<i64>().ok());
    Ok(boot + SignedDuration::from_millis(ticks.unwrap_or(0) * MILLISECONDS_PER_TICK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restic::Watched;
    use crate::restic::tests::restic;

    /// A repository, and this installation's restic for it.
    fn repository() -> Option<(tempfile::TempDir, Restic)> {
        if !prerequisites::root() || !prerequisites::program("restic") {
            return None;
        }
        let directory = tempfile::tempdir().unwrap();
        let restic = restic(directory.path().join("repository").to_str().unwrap(), directory.path());
        std::fs::write(&restic.password_file, "right").unwrap();
        restic.init().unwrap();
        Some((directory, restic))
    }

    fn is_locked(restic: &Restic) -> bool {
        let files = std::fs::read_dir(Path::new(&restic.location).join("locks")).unwrap();
        files.flatten().any(|file| !file.file_name().to_string_lossy().contains("-tmp-"))
    }

    /// Starts a restic that holds a lock until it is dropped, and leaves that behind. `None` is the machine's name.
    fn lock_as(own: &Restic, name: Option<HostName>) -> Watched {
        let other = Restic { host_name: name.into(), ..restic(&own.location, &own.state_dir) };
        let holder = other.start_backup("file", &[], Stdio::piped()).unwrap();
        recovery::wait::wait_until("restic has its lock", Duration::from_secs(300), || Ok(is_locked(own)))
            .unwrap();
        holder
    }

    #[test]
    fn an_own_lock_is_removed_once_its_process_has_ended() {
        let Some((_directory, restic)) = repository() else { return };

        let holder = lock_as(&restic, restic.host_name().cloned());
        restic.remove_stale_locks().unwrap();
        assert!(is_locked(&restic));

        drop(holder);
        restic.remove_stale_locks().unwrap();
        assert!(!is_locked(&restic));
    }

    #[test]
    fn a_namesakes_lock_stays_although_its_process_id_is_unused_here() {
        let Some((_directory, own)) = repository() else { return };
        drop(lock_as(&own, None));
        let without_root = Restic { host_name: None.into(), ..restic(&own.location, &own.state_dir) };

        own.remove_locks_that_are_stale(Timestamp::MAX).unwrap();
        without_root.remove_locks_that_are_stale(Timestamp::MAX).unwrap();

        assert!(is_locked(&own));
    }

    #[test]
    fn a_lock_from_before_the_boot_is_removed_although_its_process_id_is_in_use() {
        let Some((_directory, restic)) = repository() else { return };
        let earlier = HostName::new("earlier", &restic.host_name().unwrap().installation, "00000000");
        let _holder = lock_as(&restic, Some(earlier));

        restic.remove_stale_locks().unwrap();
        assert!(is_locked(&restic));

        restic.remove_locks_that_are_stale(Timestamp::MAX).unwrap();
        assert!(!is_locked(&restic));
    }
}
