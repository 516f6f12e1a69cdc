//! The server on whose machine a command runs.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use data_dir::BACKUP_STATE;

/// The Isopod server on whose machine this command runs.
#[derive(Clone, Copy)]
pub struct LocalServer<'a> {
    pub data_dir: &'a Path,
    pub node_name: &'a str,
}

impl LocalServer<'_> {
    /// Returns the server's directory for the state of backups, [`BACKUP_STATE`], and creates it if it is missing.
    pub fn state_dir(self) -> Result<PathBuf> {
        let directory = self.data_dir.join(BACKUP_STATE);
        std::fs::create_dir_all(self.data_dir)
            .with_context(|| format!("create {}", self.data_dir.display()))?;
        make_private_directory(&directory)?;
        Ok(directory)
    }
}

pub fn make_private_directory(path: &Path) -> Result<()> {
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.with_context(|| format!("create {}", path.display()))
}
