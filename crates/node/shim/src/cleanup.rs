//! The action `delete`: removes what a dead server left of one container.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prost::Message;

use crate::error::{Context, Result};
use crate::flags::Flags;
use crate::messages::{DeleteResponse, Timestamp};
use crate::runtime::Runtime;
use crate::{bundle, children, executor, log, pause, rootfs, socket};

/// containerd allows five seconds for the whole action.
const CREATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Tries every step, and always reports the container as killed: its real status died with the server.
pub fn run(flags: &Flags) -> Result<Vec<u8>> {
    let bundle =
        std::path::absolute(flags.bundle.as_deref().unwrap_or(".")).context("failed to find the bundle")?;

    if !bundle.join(bundle::DELETED).exists() {
        log::tolerate(&flags.id, executor::block_on(remove_container(flags, &bundle)));
        log::tolerate(&flags.id, rootfs::unmount(&bundle));
    }
    if let Ok(address) = fs::read_to_string(bundle.join(bundle::ADDRESS)) {
        let removed = socket::remove_if_dead(socket::path_of(&address));
        log::tolerate(&flags.id, removed.context("failed to remove the shim's socket"));
    }

    let response = DeleteResponse {
        pid: bundle::read_pid(&bundle.join(bundle::INIT_PID)).unwrap_or(0) as u32,
        exit_status: 128 + libc::SIGKILL as u32,
        exited_at: Some(Timestamp::now()),
    };
    Ok(response.encode_to_vec())
}

async fn remove_container(flags: &Flags, bundle: &Path) -> Result<()> {
    if pause::clean_up(bundle).context("failed to remove the pause process")? {
        return Ok(());
    }
    let Some(options) = bundle::read_options(bundle)? else { return Ok(()) };

    children::start_reaping()?;
    finish_creation(&bundle.join(bundle::INIT_PID)).await;
    Runtime::new(&flags.namespace, &flags.id, bundle, options).delete().await
}

/// A runtime can delete only what it has finished creating, so a creation that is under way may finish first.
async fn finish_creation(pid_file: &Path) {
    let finished = async {
        while !pid_file.exists() && !creators(pid_file).is_empty() {
            executor::sleep(Duration::from_millis(50)).await;
        }
    };

    if executor::timeout(CREATION_TIMEOUT, finished).await.is_none() {
        for pid in creators(pid_file) {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

/// The runtime's processes that are to write `pid_file`.
fn creators(pid_file: &Path) -> Vec<Pid> {
    let arguments = format!("\0--pid-file\0{}\0", pid_file.display());
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw))
        .filter(|pid| {
            fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&arguments))
        })
        .collect()
}
