//! Benchmarks: programs that put one part of Isopod under load and print figures. This library has the code that they
//! share. `scripts/bench/run` runs them.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a tool of developers may panic")]

pub mod process;

use std::io;
use std::path::{Path, PathBuf};

/// A temporary directory that is removed on drop.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates the directory, which is named after this process.
    ///
    /// # Errors
    /// When the directory cannot be made.
    pub fn new() -> io::Result<Self> {
        let path = std::env::temp_dir().join(format!("isopod-bench-{}", std::process::id()));
        std::fs::create_dir(&path)?;
        Ok(Self(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
