//! Makes sure that a cluster which is tied to a command ends with it.
//!
//! The command's process locks a _tie_, a file that names the cluster. Whoever else gets that lock knows that the
//! process is gone, and removes the cluster. One process waits for that from the start. If it is killed too, the next
//! start of any test cluster finds the tie.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use host::process;
use serde::{Deserialize, Serialize};

use crate::list;
use crate::programs::run;

/// The cluster that a tie names.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    pub name: String,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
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
    pub fn end(mut self) -> Result<()> {
        remove(&self.path)?;
        self.waiting.kill()?;
        self.waiting.wait()?;
        Ok(())
    }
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
        let Cluster { name, data_dir, run_dir } = serde_json::from_str(&text)?;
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
