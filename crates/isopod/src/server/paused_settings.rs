//! Records where this server sends backups, snapshots and notifications, and reports those that a restore has paused.

use anyhow::Result;
use cluster_settings::destinations::{self, Paused};
use component::Supervisor;
use membership::tasks::{self, Reporter, Tasks};
use tokio::sync::watch;

use super::shared_settings::Current;

pub fn start(
    components: &mut Supervisor,
    config: &cluster_settings::Config,
    settings: watch::Receiver<Current>,
    tasks: &Tasks,
) {
    // A rehearsal uses no destination, whatever its flags say.
    if data_dir::Marker::read(&config.data_dir)
        .is_ok_and(|marker| marker.is_some_and(|marker| marker.rehearsal))
    {
        return;
    }

    let context = (config.clone(), settings, tasks.clone());
    components.keep_running("paused-settings", move |shutdown| {
        let (config, settings, tasks) = context.clone();
        async move { shutdown.run_until_cancelled(follow(&config, settings, &tasks)).await.unwrap_or(Ok(())) }
    });
}

async fn follow(
    config: &cluster_settings::Config,
    mut settings: watch::Receiver<Current>,
    tasks: &Tasks,
) -> Result<()> {
    let keys = config.data_dir.join("pki");
    loop {
        let flags = settings.borrow_and_update().flags.clone();
        let paused = destinations::record(&keys, &flags, &config.own)?;

        // Each task is listed for as long as its reporter exists.
        let _listed: Vec<Reporter> = paused.into_iter().map(|paused| list(paused, tasks)).collect();
        settings.wait_for(|now| now.flags != flags).await.map(drop)?;
    }
}

fn list(Paused { kind, resume, turn_off }: Paused, tasks: &Tasks) -> Reporter {
    let task = tasks.register(kind.switch);
    task.report_paused(tasks::Paused { subject: kind.subject.to_owned(), resume, turn_off });
    task
}
