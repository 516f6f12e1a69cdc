//! Notices that containerd's program was replaced, and tests the new one before the running one is stopped.
//!
//! A package restarts only its own service, so without this a node would keep a containerd with known vulnerabilities.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::Pid;
use tokio::time::Instant;

use super::{Containerd, find_program};

/// The file that identifies the program with which containerd was started. A containerd may be running without it.
const PROGRAM_ID: &str = "program-id";
/// How long a new program must stay unchanged, so that it and the shim of its package are completely written.
const SETTLING: Duration = Duration::from_secs(10);
/// How soon a program that did not work is tested again, unless it changes.
const RETRY: Duration = Duration::from_secs(300);
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Changes when the file is replaced or written.
fn id_of(program: &Path) -> Option<String> {
    let file = program.metadata().ok()?;
    Some(format!("{} {} {}.{}", file.ino(), file.len(), file.mtime(), file.mtime_nsec()))
}

/// The command that makes `program` read a configuration, and print it.
pub(super) fn config_dump(program: &Path, config: &str) -> Result<Command> {
    // In memory, because it may have passwords.
    let file = memfd_create("config.toml", MFdFlags::MFD_CLOEXEC)?;
    fs::write(mounts::path_of(&file), config)?;

    let mut command = Command::new(program);
    command.args(["--config", "/proc/self/fd/0", "config", "dump"]).stdin(file);
    Ok(command)
}

/// Fails unless `program` runs and accepts the configuration.
pub(super) async fn test(program: &Path, config: &str) -> Result<()> {
    let mut dump = tokio::process::Command::from(config_dump(program, config)?);
    let output = tokio::time::timeout(TEST_TIMEOUT, dump.kill_on_drop(true).output()).await;
    let output = output.context("it does not end")??;

    let said = String::from_utf8_lossy(&output.stderr);
    let cause = said.trim().lines().last().unwrap_or_default();
    ensure!(output.status.success(), "it ended with {}: {cause}", output.status);
    ensure!(String::from_utf8_lossy(&output.stdout).contains("[plugins"), "it prints no configuration");
    Ok(())
}

impl Containerd {
    pub(super) fn record_program(&self, program: &Path) -> std::io::Result<()> {
        fs::write(self.state.join(PROGRAM_ID), id_of(program).unwrap_or_default())
    }

    /// The ID of the installed program, if the process `pid` runs another.
    pub(super) fn new_program(&self, pid: Pid) -> Option<String> {
        let installed = id_of(&find_program("containerd")?)?;
        self.runs_other_than(pid, &installed).then_some(installed)
    }

    /// The process' file is not compared with the installed one, which may be a wrapper.
    fn runs_other_than(&self, pid: Pid, installed: &str) -> bool {
        fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|program| !program.exists())
            || fs::read_to_string(self.state.join(PROGRAM_ID)).is_ok_and(|started| started != installed)
    }
}

/// Decides when a node restarts containerd for a new program.
#[derive(Default)]
pub(crate) struct UpdateWatch {
    /// The ID of the new program, and when to try it.
    pending: Option<(String, Instant)>,
}

impl UpdateWatch {
    /// Looks at the installed program. It costs a few calls of `stat`.
    pub fn look(&mut self, containerd: &Containerd) {
        self.note(containerd.running_pid().and_then(|pid| containerd.new_program(pid)));
    }

    fn note(&mut self, new_program: Option<String>) {
        if self.pending.as_ref().map(|(id, _)| id) != new_program.as_ref() {
            self.pending = new_program.map(|id| (id, Instant::now() + SETTLING));
        }
    }

    /// Whether a new program should be tried now.
    pub fn is_due(&self) -> bool {
        self.pending.as_ref().is_some_and(|(_, due)| *due <= Instant::now())
    }

    /// Records an attempt. If it succeeds, the next look finds no new program.
    pub fn postpone(&mut self) {
        if let Some((_, due)) = &mut self.pending {
            *due = Instant::now() + RETRY;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_program_is_tried_once_it_has_settled_and_a_refused_one_seldom() {
        let mut watch = UpdateWatch::default();
        for (seconds, installed, is_due) in [
            (0, Some("half"), false),
            (10, Some("broken"), false),
            (10, Some("broken"), true),
            (10, Some("broken"), false),
            (300, Some("broken"), true),
            (10, Some("whole"), false),
            (10, Some("whole"), true),
            (300, None, false),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            watch.note(installed.map(str::to_owned));

            assert_eq!(watch.is_due(), is_due, "{installed:?} after {seconds} s");
            if is_due {
                watch.postpone();
            }
        }
    }

    #[test]
    fn a_link_to_another_program_is_noticed_while_the_old_file_remains() {
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path()).containerd;
        let [old, new, link] = ["old", "new", "link"].map(|name| containerd.state.join(name));
        for program in [&old, &new] {
            atomic_file::replace(program, b"").unwrap();
        }
        let is_replaced = || containerd.runs_other_than(Pid::this(), &id_of(&link).unwrap());

        symlink(&old, &link).unwrap();
        assert!(!is_replaced(), "nothing is recorded");
        containerd.record_program(&link).unwrap();
        assert!(!is_replaced());

        fs::remove_file(&link).unwrap();
        symlink(&new, &link).unwrap();
        assert!(is_replaced());
    }

    #[test]
    fn the_released_id_matches_its_program_until_the_program_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path()).containerd;
        let program = containerd.state.join("program");
        atomic_file::replace(&program, b"four").unwrap();
        let modified = std::time::UNIX_EPOCH + Duration::new(1_798_761_600, 5000);
        fs::File::open(&program).unwrap().set_modified(modified).unwrap();

        // A test cannot choose a file's inode, which is the sample's first number.
        let inode = program.metadata().unwrap().ino().to_string();
        let stored = include_str!("../../../released/program-id").replace("1835021", &inode);
        fs::write(directory.path().join("containerd/program-id"), stored).unwrap();
        assert!(!containerd.runs_other_than(Pid::this(), &id_of(&program).unwrap()));

        fs::write(&program, "other").unwrap();
        assert!(containerd.runs_other_than(Pid::this(), &id_of(&program).unwrap()));
    }

    #[tokio::test]
    async fn only_a_whole_containerd_that_reads_the_configuration_passes_the_test() {
        let Some(installed) = find_program("containerd") else { return prerequisites::missing("containerd") };
        test(&installed, "version = 2").await.unwrap();
        test(&installed, "version = 'next'").await.unwrap_err();

        let directory = tempfile::tempdir().unwrap();
        let whole = fs::read(installed).unwrap();
        for (name, content) in
            [("empty", &b""[..]), ("cut", &whole[..whole.len() / 8]), ("other", b"#!/bin/sh\n")]
        {
            let program = directory.path().join(name);
            fs::write(&program, content).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
            assert!(test(&program, "version = 2").await.is_err(), "{name}");
        }
    }
}
