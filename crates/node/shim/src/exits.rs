//! Records containers' exits for the kubelet. containerd stores an exit code only after it has deleted the task, and
//! loses the code if it ends in between.

use std::path::{Path, PathBuf};

use crate::bundle;
use crate::children::Exit;
use crate::error::Result;

/// The directory `exits` beside containerd's socket. The kubelet creates it, and removes the records.
#[derive(Clone)]
pub struct Exits(PathBuf);

impl Exits {
    pub fn beside(socket: &Path) -> Self {
        Self(socket.with_file_name("exits"))
    }

    /// Does nothing without the directory, as nobody would remove the record.
    pub fn record(&self, id: &str, exit: Exit, oom_killed: bool) -> Result<()> {
        if !self.0.is_dir() {
            return Ok(());
        }

        let code = exit.status;
        let at = exit.at.seconds * 1_000_000_000 + i64::from(exit.at.nanos);
        let json = format!(r#"{{"id":"{id}","code":{code},"at":{at},"oom_killed":{oom_killed}}}"#);
        bundle::write(&self.0.join(id), json.as_bytes())
    }
}
