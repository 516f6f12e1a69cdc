//! Starts backups when they are due. Every server with a repository does; the lock lets one of them make the backup.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use apimachinery::cron::Schedule;
use client::Client;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use wall_clock::schedule::Recurring;

use crate::config::Config;
use crate::restic::Restic;
use crate::status::{CONFIG_MAP, SecondRepository, Status};

/// Runs until it is dropped, which kills a backup under way. `command` is `isopod backup create --if-due`.
pub async fn run(config: &Config, client: &Client, command: impl Fn() -> Command + Send) -> Result<()> {
    let schedule = config.flags.schedule()?;
    let repository = Restic::new(config).ok().map(|restic| restic.location());
    let announce = |status: &mut Status| {
        status.usual_repository = repository;
        if config.flags.second_repository().is_none() {
            status.second = SecondRepository::default();
        }
        status.update_deadlines(schedule.as_ref(), Timestamp::now());
    };
    update(client, announce).await?;

    let Some(schedule) = schedule else { return std::future::pending().await };
    let backups = ScheduledBackups { client, schedule, command, last_attempt: None };
    match wall_clock::schedule::follow(backups).await? {}
}

struct ScheduledBackups<'a, C> {
    client: &'a Client,
    schedule: Schedule,
    command: C,
    /// The cluster's last attempt, as of the latest check.
    last_attempt: Option<Timestamp>,
}

impl<C: Fn() -> Command + Send> Recurring for ScheduledBackups<'_, C> {
    /// Lets nodes and pods come up before a backup that was missed while the cluster was down.
    const START_DELAY: Duration = Duration::from_secs(60);

    async fn due(&mut self, now: Timestamp) -> Result<Option<Timestamp>> {
        let status = update(self.client, |_| {}).await?;
        self.last_attempt = status.last_attempt;
        Ok(status.due(&self.schedule, now))
    }

    async fn run(&mut self) -> Result<()> {
        let command = (self.command)();
        let Err(error) = back_up(command).await else { return Ok(()) };
        tracing::error!("the scheduled backup failed: {error:#}");

        // A command that was killed or could not begin has recorded nothing.
        let before = self.last_attempt;
        let record = |status: &mut Status| {
            if status.last_attempt == before {
                status.record_attempt(Timestamp::now(), Some(format!("{error:#}")));
            } else {
                status.second.record_interruption(format!("{error:#}"));
            }
        };
        update(self.client, record).await.map(drop)
    }
}

/// Records when the next backup is overdue, for a server that cannot make it. Perhaps no other server can either.
pub async fn record_deadline(config: &Config, client: &Client) -> Result<()> {
    let schedule = config.flags.schedule()?;
    update(client, |status| status.update_deadlines(schedule.as_ref(), Timestamp::now())).await.map(drop)
}

/// Records that backups are off on purpose, so that none is overdue.
pub async fn turn_off(client: &Client) -> Result<()> {
    update(client, Status::turn_off).await.map(drop)
}

async fn back_up(mut command: Command) -> Result<()> {
    volume_copy::process::run_in_background(&mut command);
    let mut command = tokio::process::Command::from(command);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("start isopod backup create")?;

    let mut errors = Vec::new();
    tokio::try_join!(
        follow(child.stdout.take(), |line| tracing::info!("scheduled backup: {line}")),
        follow(child.stderr.take(), |line| errors.push(line.to_owned())),
    )?;

    let status = child.wait().await?;
    ensure!(status.success(), "{} ({status})", errors.join("\n").trim().trim_start_matches("isopod: "));
    Ok(())
}

/// Logs the command's warnings as they arrive, and passes its other lines to `visit`.
async fn follow(output: Option<impl AsyncRead + Unpin>, mut visit: impl FnMut(&str)) -> Result<()> {
    let mut lines = BufReader::new(output.context("the command's output is not piped")?).split(b'\n');
    while let Some(line) = lines.next_segment().await? {
        let line = String::from_utf8_lossy(&line);
        match line.strip_prefix("warning: ") {
            Some(warning) => tracing::warn!("scheduled backup: {warning}"),
            None => visit(&line),
        }
    }
    Ok(())
}

/// Fails on a conflict with another server; the supervisor then starts the schedule again.
async fn update(client: &Client, edit: impl FnOnce(&mut Status)) -> Result<Status> {
    let config_maps = client.namespaced::<ConfigMap>("kube-system");
    let stored = config_maps.get_opt(CONFIG_MAP).await?;
    let before = stored.as_ref().map(|stored| Status::of(&json!(stored))).unwrap_or_default();
    let mut status = before.clone();
    edit(&mut status);

    if status != before {
        let mut object = stored.clone().unwrap_or_default();
        object.metadata.name = Some(CONFIG_MAP.into());
        object.data.get_or_insert_default().append(&mut serde_json::from_value(status.data())?);
        match stored {
            Some(_) => config_maps.replace(CONFIG_MAP, &PostParams::default(), &object).await?,
            None => config_maps.create(&PostParams::default(), &object).await?,
        };
    }
    Ok(status)
}
