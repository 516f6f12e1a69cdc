//! Makes sure that a cluster which is tied to a command ends with it.
//!
//! The command's process locks a _tie_, a file that names the cluster. Whoever else gets that lock knows that the
//! process is gone, and removes the cluster. One process waits for that from the start. If it is killed too, the next
//! start of any test cluster finds the tie.

use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use host::process;
use nix::unistd::{Pid, getsid};
use serde::{Deserialize, Serialize};

use crate::list;
use crate::programs::{process_ids, run};

/// In the cluster's run directory: the files that belong to the command.
pub const COMMAND_DIRECTORY: &str = "command";

/// The cluster that a tie names.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    pub name: String,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// The process that holds the tie.
    pub holder: i32,
}

/// A tie that this process holds.
pub struct Tie {
    path: PathBuf,
    _lock: File,
    waiting: Child,
}

fn directory() -> PathBuf {
    list::base().join("ties")
}

impl Tie {
    /// Ties `cluster`, which must not exist yet, to this process.
    pub fn new(cluster: &Cluster) -> Result<Tie> {
        let path = directory().join(pki::fingerprint(cluster.data_dir.as_os_str().as_encoded_bytes()));
        let create = || {
            // Nobody may find the tie before it is locked.
            let _list = list::Lock::take()?;
            std::fs::create_dir_all(directory())?;
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            file.lock()?;
            file.write_all(&serde_json::to_vec(cluster)?)?;
            anyhow::Ok(file)
        };
        let lock =
            create().with_context(|| format!("reserve {} for this command", cluster.data_dir.display()))?;

        let mut command = Command::new(std::env::current_exe()?);
        command.arg("await-tie").arg(&path).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        process::detach(&mut command);
        Ok(Tie { waiting: command.spawn()?, path, _lock: lock })
    }

    /// Removes the cluster.
    pub fn end(self) -> Result<()> {
        remove(&self.path)?;
        self.stop_waiting()
    }

    /// Lets the cluster outlast this process.
    pub fn release(self) -> Result<()> {
        std::fs::remove_file(&self.path)?;
        self.stop_waiting()
    }

    fn stop_waiting(mut self) -> Result<()> {
        self.waiting.kill()?;
        self.waiting.wait()?;
        Ok(())
    }
}

/// The clusters whose commands run, by the ties in `directory`.
fn held(directory: &Path) -> Result<Vec<Cluster>> {
    // A user who cannot look into the directory, such as one without a home, has made no tie.
    if !directory.exists() {
        return Ok(Vec::new());
    }

    let mut clusters = Vec::new();
    for path in mounts::entries(directory).with_context(|| format!("read {}", directory.display()))? {
        clusters.extend(read_if_held(&path).with_context(|| format!("read {}", path.display()))?);
    }
    Ok(clusters)
}

fn read_if_held(path: &Path) -> Result<Option<Cluster>> {
    let tie = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };

    // A tie is empty until its process has named the cluster, which does not exist before that.
    match tie.try_lock_shared() {
        Err(TryLockError::WouldBlock) if tie.metadata()?.len() > 0 => Ok(serde_json::from_reader(&tie)?),
        Err(TryLockError::Error(error)) => Err(error.into()),
        _ => Ok(None),
    }
}

/// The cluster of the command that has started this process, directly or not.
pub fn enclosing() -> Result<Option<Cluster>> {
    let mut clusters = held(&directory())?;
    let of_holder = |pid| clusters.iter().position(|cluster| cluster.holder == pid);
    let nearest = process::ancestors(std::process::id() as i32).find_map(of_holder);
    Ok(nearest.map(|nearest| clusters.swap_remove(nearest)))
}

/// The forks of running commands whose templates had their registry at `port`.
pub(crate) fn heirs_of_registry(port: u16) -> Result<Vec<Cluster>> {
    let mut heirs = Vec::new();
    for cluster in held(&directory())? {
        let plan = list::with_data_dir(&cluster.data_dir)?;
        heirs.extend(plan.is_some_and(|plan| plan.former_registry_ports.contains(&port)).then_some(cluster));
    }
    Ok(heirs)
}

/// The process `pid` and its descendants, but not those that have detached themselves.
pub fn process_tree(pid: i32) -> Vec<Pid> {
    let is_attached = |other: &i32| getsid(Some(Pid::from_raw(*other))) == getsid(None);
    let is_below = |other: &i32| process::ancestors(*other).any(|ancestor| ancestor == pid);
    std::iter::once(pid)
        .chain(process_ids().filter(is_attached).filter(is_below))
        .map(Pid::from_raw)
        .collect()
}

/// Waits until the holder of the tie at `path` is gone, and removes its cluster.
pub fn await_end(path: &Path) -> Result<()> {
    let tie = File::open(path)?;
    tie.lock()?;
    remove(path)
}

/// Removes the clusters whose commands are gone. A failure is only printed, because it concerns another cluster.
pub fn remove_abandoned() -> Result<()> {
    let abandoned: Vec<(PathBuf, File)> = {
        let _list = list::Lock::take()?;
        let lock = |path: PathBuf| {
            File::open(&path).ok().filter(|tie| tie.try_lock().is_ok()).map(|tie| (path, tie))
        };
        mounts::entries(&directory())?.into_iter().filter_map(lock).collect()
    };

    for (path, _tie) in abandoned {
        if let Err(error) = remove(&path) {
            terminal::note!(
                "isopod: warning: failed to remove the cluster of a command that has ended: {error:#}"
            );
        }
    }
    Ok(())
}

/// Removes the cluster of a tie that this process has locked, and then the tie.
fn remove(path: &Path) -> Result<()> {
    let Some(text) = pki::files::read(path)? else { return Ok(()) };

    // A tie is empty only if its process has ended before it could start a cluster.
    if !text.is_empty() {
        let Cluster { name, data_dir, run_dir, .. } = serde_json::from_str(&text)?;
        let mut down = Command::new(std::env::current_exe()?);
        down.args(["down", "--purge", "--force", "--yes", "--name", &name]);
        down.arg("--data-dir").arg(&data_dir).arg("--run-dir").arg(&run_dir);
        // A second Ctrl-C must not end it halfway.
        process::detach(&mut down);
        if list::with_data_dir(&data_dir)?.is_some() {
            run(&mut down).with_context(|| format!("remove the cluster {name}"))?;

            // A purge keeps the manifests and snapshots, which here are the command's too.
            mounts::remove_tree(&data_dir.join("nodes"))?;
            let _ = std::fs::remove_dir(&data_dir);
        }
    }
    Ok(std::fs::remove_file(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_tie_that_cannot_be_read_is_an_error_and_not_the_absence_of_a_command() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tie");
        let names = || {
            held(directory.path())
                .map(|held| held.into_iter().map(|cluster| cluster.name).collect::<String>())
        };
        let tie = File::create(&path).unwrap();
        tie.lock().unwrap();
        assert_eq!(names().unwrap(), "");

        std::fs::write(&path, r#"{"name": "job", "dataDir": "/d", "runDir": "/r", "holder": 1}"#).unwrap();
        assert_eq!(names().unwrap(), "job");

        std::fs::write(&path, r#"{"name": "job""#).unwrap();
        assert!(names().is_err());

        tie.unlock().unwrap();
        assert_eq!(names().unwrap(), "");
    }
}
