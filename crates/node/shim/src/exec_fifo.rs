//! Starts a container that runc has created, without running runc again.
//!
//! The container is completely set up by then. Its first process waits to write a byte to a FIFO in runc's state
//! directory, and then executes the program. `runc start` reads that byte and removes the FIFO, for which it needs a
//! fifth of runc's CPU time for a container.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::children::Child;
use crate::error::{Context, Result};
use crate::executor;

pub const FAILURE: &str = "failed to start the container";

pub struct ExecFifo(PathBuf);

impl ExecFifo {
    /// `None` if the runtime keeps its state in another way. crun has a FIFO of the same name that works in the opposite
    /// direction, but no `state.json`.
    pub fn find(state_dir: &Path) -> Option<Self> {
        let path = state_dir.join("exec.fifo");
        let is_fifo = path.symlink_metadata().is_ok_and(|file| file.file_type().is_fifo());
        (is_fifo && state_dir.join("state.json").exists()).then_some(Self(path))
    }

    /// Lets the container's first process go on, and returns when it has closed the FIFO.
    pub async fn release(self, first: &Child) -> Result<()> {
        let fifo =
            File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&self.0).context(FAILURE)?;

        // A short program may exit before its byte is read, so the exit alone is no failure.
        executor::unless(first.wait(), executor::readable(&fifo)).await;
        if executor::try_read(&fifo, 64).unwrap_or_default().is_empty() {
            return Err("its process has ended already").context(FAILURE);
        }
        executor::unless(first.wait(), executor::readable(&fifo)).await;

        // While the FIFO exists, runc reports the container as not started.
        fs::remove_file(&self.0).context(FAILURE)
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn only_runcs_state_directory_is_recognized() {
        for (state_file, has_fifo, expected) in
            [("state.json", true, true), ("status", true, false), ("state.json", false, false)]
        {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join(state_file), "{}").unwrap();
            if has_fifo {
                nix::unistd::mkfifo(&directory.path().join("exec.fifo"), Mode::S_IRWXU).unwrap();
            }
            assert_eq!(ExecFifo::find(directory.path()).is_some(), expected, "{state_file}");
        }
    }
}
