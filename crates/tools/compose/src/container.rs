//! A running container on this machine, for what the Kubernetes API cannot do.

use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use serde_json::Value;

const ACCOUNTS_BYTES_MAX: u64 = 16 << 20;

pub struct Container {
    pub id: String,
    /// Its open root directory, with its mounts.
    pub root: File,
    /// Its main process, as in OCI's runtime configuration.
    pub process: Value,
    /// The command line of its OCI runtime, up to the verb.
    pub runtime: Vec<OsString>,
    /// For files that this runtime reads.
    pub scratch: PathBuf,
}

impl Container {
    fn call(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.runtime[0]);
        command.args(&self.runtime[1..]).arg(verb);
        command
    }

    /// Runs `work` on a thread whose root directory is the container's, so that no link leads to the machine's files.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let confined = || {
            unshare(CloneFlags::CLONE_FS)?;
            nix::unistd::fchdir(&self.root)?;
            nix::unistd::chroot(".").context("enter the container's files")?;
            work()
        };
        std::thread::scope(|scope| scope.spawn(confined).join())
            .map_err(|_| anyhow!("a thread has panicked"))?
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let status = self
            .call("kill")
            .arg(&self.id)
            .arg((signal as i32).to_string())
            .status()
            .context("run the OCI runtime")?;
        ensure!(status.success(), "failed to send {signal}");
        Ok(())
    }

    /// The ID of `USER[:GROUP]`, and those of its groups. The primary one comes first.
    pub fn user(&self, text: &str) -> Result<(u32, Vec<u32>)> {
        self.inside(|| resolve(text, &read_accounts("/etc/passwd")?, &read_accounts("/etc/group")?))
    }

    /// Starts a further process, and returns its exit code.
    pub fn execute(&self, process: &Value, is_detached: bool) -> Result<i32> {
        // It holds the service's variables, so it has no name that could outlast this command.
        let mut file = tempfile::tempfile_in(&self.scratch)?;
        file.write_all(process.to_string().as_bytes())?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&file));

        let mut command = self.call("exec");
        command.arg("--process").arg(path);
        if !is_detached {
            let status = command.arg(&self.id).status().context("run the OCI runtime")?;
            return Ok(status.code().unwrap_or(1));
        }

        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let status = command.args(["--detach", &self.id]).status().context("run the OCI runtime")?;
        ensure!(status.success(), "the command did not start. Run it without --detach to see why");
        Ok(0)
    }
}

fn read_accounts(path: &str) -> Result<String> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(String::new()),
        metadata => ensure!(metadata?.is_file(), "the container's {path} is not a plain file"),
    }

    let mut bytes = Vec::new();
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    file.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The name, number and fourth field of each line of `/etc/passwd` or `/etc/group`.
pub fn accounts(table: &str) -> impl DoubleEndedIterator<Item = (&str, u32, &str)> {
    table.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse().ok()?, fields.next().unwrap_or_default()))
    })
}

fn resolve(text: &str, users: &str, groups: &str) -> Result<(u32, Vec<u32>)> {
    let number = |table: &str, name: &str| {
        let listed = accounts(table).find(|account| account.0 == name).map(|account| account.1);
        let found = name.parse().ok().or(listed).or((name == "root").then_some(0));
        found.with_context(|| format!("the container has no user or group {name}"))
    };
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let uid = number(users, user)?;

    let mut gids = Vec::new();
    match accounts(users).find(|account| account.1 == uid) {
        _ if !group.is_empty() => gids.push(number(groups, group)?),
        Some((name, _, primary)) => {
            gids.push(number(groups, primary)?);
            let joined =
                accounts(groups).filter(|(.., members)| members.split(',').any(|member| member == name));
            gids.extend(joined.map(|(_, gid, _)| gid));
        }
        None => gids.push(0),
    }
    Ok((uid, gids))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_gets_its_groups_unless_one_is_named() {
        let user = |text| resolve(text, "www:x:33:34::/:/bin/sh\n", "video:x:44:pi,www\n");
        for (text, uid, gids) in [
            ("www", 33, &[34, 44][..]),
            ("33", 33, &[34, 44]),
            ("www:video", 33, &[44]),
            ("7", 7, &[0]),
            ("root", 0, &[0]),
        ] {
            assert_eq!(user(text).unwrap(), (uid, gids.to_vec()), "{text}");
        }
        assert!(user("absent").is_err());
    }
}
