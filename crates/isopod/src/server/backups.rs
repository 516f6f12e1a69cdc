//! A server's part in backups: their schedule, their metrics, and completing interrupted moves.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use backoff::Backoff;
use backup::status::{CONFIG_MAP, Status};
use client::{Client, JsonApi};
use component::Supervisor;
use futures::FutureExt as _;
use kube_apiserver::Handle;
use tokio::sync::watch;

use super::admin_commands::{COMPLETE_INTERRUPTED, OwnCommands};
use super::shared_settings::{Current, SharedSettings};

const OPEN_AGAIN: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(15 * 60));
const OPENED_WITHIN: Duration = Duration::from_secs(5 * 60);

pub fn start(
    components: &mut Supervisor,
    settings: &Arc<SharedSettings>,
    commands: &OwnCommands,
    api: &Handle,
    admin: &Client,
) {
    add_metrics(api, settings.subscribe());

    let backups = Backups { settings: settings.clone(), commands: commands.clone(), admin: admin.clone() };
    let for_moves = backups.clone();
    components.keep_running("volume-moves", move |shutdown| {
        let backups = for_moves.clone();
        async move {
            let command = || backups.command(&["admin-worker", COMPLETE_INTERRUPTED]);
            shutdown
                .run_until_cancelled(backup::interrupted::watch(&backups.admin, command))
                .await
                .unwrap_or(Ok(()))
        }
    });

    // The first start after the trial makes up for a backup that has become due.
    if host::on_trial::is_on_trial() {
        return tracing::info!("scheduled backups wait while this release is on trial");
    }
    settings.keep_started(components, "backup", move |parts, current| {
        let context = (backups.clone(), current.backups.clone());
        parts.keep_running("backups", move |shutdown| {
            let (backups, config) = context.clone();
            async move { shutdown.run_until_cancelled(backups.run(&config)).await.unwrap_or(Ok(())) }
        });
    });
}

pub fn migrate_journal(components: &mut Supervisor, data_dir: &Path, admin: &Client) {
    let (ca_key, api) = (data_dir.join("pki/ca.key"), JsonApi::new(admin.kube()));

    components.restart_on_failure("journal", move |shutdown| {
        let (ca_key, api) = (ca_key.clone(), api.clone());
        async move {
            let migration = migrations::journal::migrate(&api, &ca_key, host::on_trial::is_on_trial());
            shutdown.run_until_cancelled(migration).await.unwrap_or(Ok(()))
        }
    });
}

#[derive(Clone)]
struct Backups {
    settings: Arc<SharedSettings>,
    commands: OwnCommands,
    admin: Client,
}

impl Backups {
    async fn run(&self, config: &backup::Config) -> Result<()> {
        self.settings.report_obstacle(None);
        if config.flags.is_turned_off() {
            backup::schedule::turn_off(&self.admin).await?;
        }
        if config.flags.repository().is_none() {
            return std::future::pending().await;
        }

        if self.settings.is_inherited("backup-repository") {
            backup::schedule::record_deadline(config, &self.admin).await?;
            self.await_repository().await;
        }
        backup::schedule::run(config, &self.admin, || self.command(&["backup", "create", "--if-due"])).await
    }

    /// This server may lack the disk, the network or the programs that the repository needs. It must then neither start
    /// a second repository, nor spoil the backups of the servers that have them.
    async fn await_repository(&self) {
        let mut delays = OPEN_AGAIN.delays();
        while let Err(error) = self.open_repository().await {
            self.settings.report_obstacle(Some(format!(
                "this server makes no scheduled backups until it can open the cluster's repository: {error:#}"
            )));
            tokio::time::sleep(delays.next_delay()).await;
        }
        self.settings.report_obstacle(None);
    }

    async fn open_repository(&self) -> Result<()> {
        let mut list = tokio::process::Command::from(self.command(&["backup", "list"]));
        let output = list.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(OPENED_WITHIN, output).await.context("it does not answer")??;

        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", errors.trim().trim_start_matches("isopod: "));
        Ok(())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        self.commands.command(&self.settings.subscribe().borrow(), arguments)
    }
}

fn add_metrics(api: &Handle, settings: watch::Receiver<Current>) {
    use kube_apiserver::interfaces::Objects as _;

    let objects = kube_apiserver::registry::access::Access(api.registry().clone());
    api.add_metrics(Box::new(move || {
        if settings.borrow().backups.flags.repository().is_none() {
            return std::future::ready(Default::default()).boxed();
        }

        let stored = objects
            .get("", "configmaps", "kube-system", CONFIG_MAP)
            .and_then(|stored| stored.to_value().ok());
        let status = stored.as_ref().map(Status::of).unwrap_or_default();
        std::future::ready(status.metrics(jiff::Timestamp::now())).boxed()
    }));
}
