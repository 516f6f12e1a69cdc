//! Starts and stops the old unit and Isopod.

use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Result, ensure};
use terminal::{command, print_line};

use super::context::{Context, POLL_INTERVAL, is_listening};
use super::machines;
use crate::program::{self, systemctl};

const AGENT_UNIT: &str = "isopod-agent.service";

pub async fn stop_old(context: &Context<'_>) -> Result<()> {
    // In this order, a reboot in between does not start it again.
    systemctl(&["disable", &context.facts.old.unit]).await?;
    systemctl(&["stop", &context.facts.old.unit]).await
}

pub async fn start_old(context: &Context<'_>, was_enabled: bool, was_active: bool) -> Result<()> {
    let facts = &context.facts;
    let unit = facts.old.unit.as_str();
    systemctl(&["daemon-reload"]).await?;
    if was_enabled {
        systemctl(&["enable", unit]).await?;
    }
    if !was_active {
        return Ok(());
    }

    // The start of a worker, or of one of several servers, completes only when the others are back.
    print_line!("* start {unit}");
    systemctl(&["start", "--no-block", unit]).await?;
    if facts.join.is_some() || facts.others.iter().any(|machine| machine.is_server) {
        return Ok(());
    }

    let deadline = Instant::now() + context.config.timeout;
    while !is_listening(facts.api_address).await {
        ensure!(
            Instant::now() < deadline,
            "the old API server has not come back. See {}",
            command!("journalctl -u", unit)
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Isopod's commands find the cluster by the configuration that an earlier step wrote.
pub async fn start_isopod(context: &Context<'_>) -> Result<()> {
    if context.host.is_running() {
        return Ok(());
    }
    if let Some(join) = &context.facts.join {
        machines::prepare_join(context, join).await?;
    }
    if context.facts.old.server.is_none() {
        return start_agent(context).await;
    }

    let mut up = program::command(std::env::current_exe()?);
    match program::output(up.arg("up").envs(&context.facts.proxies)).await {
        Ok(_) => Ok(()),
        // It may still be importing images. The workloads decide.
        Err(error) if context.host.is_running() => {
            print_line!("  {error:#}");
            Ok(())
        }
        Err(error) => Err(error),
    }
}

async fn start_agent(context: &Context<'_>) -> Result<()> {
    if context.host.has_unit().await {
        systemctl(&["daemon-reload"]).await?;
        systemctl(&["enable", AGENT_UNIT]).await?;
        return systemctl(&["start", "--no-block", AGENT_UNIT]).await;
    }

    let log_path = context.config.data_dir.join("isopod.log");
    let log = std::fs::File::options().create(true).append(true).mode(0o600).open(&log_path)?;
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.arg("agent").envs(&context.facts.proxies).process_group(0);
    let mut agent = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    while !context.host.is_running() {
        ensure!(agent.try_wait()?.is_none(), "the agent has exited. See {}", log_path.display());
        tokio::time::sleep(POLL_INTERVAL / 10).await;
    }
    Ok(())
}

pub async fn stop_isopod(context: &Context<'_>) -> Result<()> {
    print_line!("* stop Isopod and its pods");
    program::output(program::command(std::env::current_exe()?).arg("down")).await?;

    let kubelet_dir = context.config.data_dir.join("kubelet");
    let mounts = context.host.unmount_below(&[kubelet_dir])?;
    ensure!(mounts.is_empty(), "volumes are still mounted: {mounts:?}");
    Ok(())
}
