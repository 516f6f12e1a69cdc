//! Runs `ctr`, the client that comes with containerd.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cri::ctr;
use tokio::process::Command;

use crate::protocol::{STALL_LIMIT, within};

/// Runs `ctr` on the runtime at `socket`, and fails with its message.
pub async fn run_ctr(socket: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = Command::from(ctr::command(socket));
    let output = within(STALL_LIMIT, command.args(arguments).kill_on_drop(true).output()).await;
    let output = output.context("run ctr, which comes with containerd")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
