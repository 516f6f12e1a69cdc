//! A temporary directory, and the unprivileged processes that run in it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::fcntl::{OFlag, open};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use sha2::{Digest, Sha256};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::config::Config;

/// The variables that a process inherits, in either case. Others may hold the server's secrets.
const INHERITED: [&str; 7] =
    ["PATH", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// Processes can read the directory and write only to their home in it, where the server opens no file.
pub struct Workspace {
    directory: tempfile::TempDir,
    /// `None` if the server has no privileges to drop.
    user: Option<u32>,
}

/// Distinguishes the workspaces of this server from those of others on the machine.
fn prefix(config: &Config) -> String {
    let server = hex::encode(Sha256::digest(config.static_dir.as_os_str().as_encoded_bytes()));
    format!("isopod-helm-{server:.12}-")
}

/// Deletes the workspaces that a killed server left, which hold values.
pub fn remove_leftovers(config: &Config) {
    let prefix = prefix(config);
    for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&prefix)
            && entry.metadata().is_ok_and(|metadata| metadata.uid() == Uid::effective().as_raw())
            && let Err(error) = fs::remove_dir_all(entry.path())
        {
            tracing::warn!(%error, path = %entry.path().display(), "failed to delete the temporary directory of an earlier Helm run");
        }
    }
}

impl Workspace {
    pub fn create(config: &Config) -> Result<Workspace> {
        let directory = tempfile::Builder::new()
            .prefix(&prefix(config))
            .permissions(Permissions::from_mode(0o700))
            .tempdir();
        let directory = directory.context("create a temporary directory for Helm")?;
        let user = Uid::effective().is_root().then_some(config.user);
        let workspace = Workspace { directory, user };

        fs::create_dir(workspace.home())?;
        if user.is_some() {
            chown(workspace.home(), user, user)?;
            chown(workspace.directory.path(), None, user)?;
            fs::set_permissions(workspace.directory.path(), Permissions::from_mode(0o750))?;
        }
        Ok(workspace)
    }

    /// The home and working directory of processes.
    pub fn home(&self) -> PathBuf {
        self.directory.path().join("home")
    }

    /// Writes a file for processes to read, and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<String> {
        let path = self.directory.path().join(name);
        fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        chown(&path, self.user, self.user)?;
        Ok(path.display().to_string())
    }

    /// Removes the directory's random name from a message, so that a repeated failure reads the same.
    pub fn without_paths(&self, message: &str) -> String {
        message.replace(&format!("{}/", self.directory.path().display()), "")
    }

    /// The process is killed when its handle is dropped or the server dies.
    pub fn command(&self, program: &Path) -> Command {
        let inherited = std::env::vars_os()
            .filter(|(name, _)| INHERITED.iter().any(|kept| name.eq_ignore_ascii_case(kept)));
        let mut command = Command::new(program);
        command.env_clear().envs(inherited).env("HOME", self.home()).env("TMPDIR", self.home());
        command.current_dir(self.home()).kill_on_drop(true);

        let user = self.user;
        // SAFETY: the function makes system calls only, and does not allocate.
        unsafe { command.pre_exec(move || Ok(drop_privileges(user)?)) };
        command
    }
}

/// Runs a command from a thread that outlives it. The kernel kills the process when the thread that started it ends,
/// which a worker thread of the runtime may do at any time.
pub async fn output(mut command: Command) -> Result<std::process::Output> {
    let dropped = CancellationToken::new();
    let _guard = dropped.clone().drop_guard();
    let run =
        move || tokio::runtime::Handle::current().block_on(dropped.run_until_cancelled(command.output()));
    Ok(tokio::task::spawn_blocking(run).await?.context("the command was cancelled")??)
}

fn drop_privileges(user: Option<u32>) -> nix::Result<()> {
    // The kubelet exempts its process, and so this one, from being killed for memory.
    if let Ok(score) = open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY, Mode::empty()) {
        let _ = nix::unistd::write(score, b"1000");
    }

    if let Some(user) = user {
        setgroups(&[])?;
        setgid(Gid::from_raw(user))?;
        setuid(Uid::from_raw(user))?;
    }
    prctl::set_no_new_privs()?;
    // Last, because a change of user clears it.
    prctl::set_pdeathsig(Signal::SIGKILL)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn a_process_reads_its_inputs_but_not_the_servers_files_or_variables() {
        if !prerequisites::root() {
            return;
        }
        let private = tempfile::NamedTempFile::new().unwrap();
        let config = Config {
            server_name: String::new(),
            api_url: String::new(),
            api_ca: Arc::new(String::new),
            static_dir: private.path().into(),
            user: 61_999,
        };
        let workspace = Workspace::create(&config).unwrap();
        let input = workspace.write("values", "a: 1\n").unwrap();

        let script =
            r#"id -u; id -G; cat "$0"; test -r "$1" || test -w .. || echo "denied$CARGO_MANIFEST_DIR""#;
        let mut command = workspace.command(Path::new("/bin/sh"));
        let output = command.args(["-c", script, &input]).arg(private.path()).output().await.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "61999\n61999\na: 1\ndenied\n");

        remove_leftovers(&config);
        assert!(!workspace.home().exists());
    }
}
