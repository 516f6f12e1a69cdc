//! Chooses the cluster-wide flags with which a server starts, and tells whether it could restart with others.

use std::sync::Arc;

use anyhow::{Result, ensure};
use cluster_settings::flags::Local;
use tokio_util::sync::CancellationToken;

use super::preflight;
use crate::cli::rehearsal;
use crate::server::cluster_flags::Config;
use crate::settings::{ServerFlags, Settings};

/// Returns settings with the server's last cluster-wide flags if it can start with those, but not with the cluster's
/// present ones. So no change on another server keeps this one from booting.
pub fn startable(settings: Settings) -> Settings {
    if !settings.has_new_cluster_flags() {
        return settings;
    }

    let check = |settings: &Settings| preflight::check_cluster_flags(&settings.typed::<ServerFlags>()?.0);
    let last = settings.clone().with_last_cluster_flags();
    match check(&settings) {
        Err(error) if check(&last).is_ok() => {
            terminal::note!(
                "isopod: warning: this server cannot start with the cluster-wide flags, and keeps its last ones: {error:#}"
            );
            last
        }
        _ => settings,
    }
}

/// Saves what a restore means for the flags, because the start ends the stage that tells of the restore.
pub fn prepare(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    match settings.local_cluster_flags().filter(|_| are_shared(flags)) {
        Some(local) => local.write(&flags.data_dir),
        None => Local::remove(&flags.data_dir),
    }
}

/// `None` for a server that shares no flags.
pub fn config(
    flags: &ServerFlags,
    settings: &Settings,
    restart: CancellationToken,
) -> Result<Option<Config>> {
    if !are_shared(flags) {
        return Ok(None);
    }

    let (started_with, running, port) = (settings.clone(), flags.shared(), flags.https_listen_port);
    let check_restart = move || {
        let (next, _) = started_with.reload().complete::<ServerFlags>()?;
        preflight::check_cluster_flags(&next)?;
        preflight::check_restart(&next, Some(port))?;
        ensure!(next.shared() != running, "its configuration has changed. To apply that, restart it");
        Ok(())
    };

    Ok(Some(Config {
        data_dir: flags.data_dir.clone(),
        server: flags.node_name()?,
        own: settings.own_cluster_flags()?,
        running: flags.shared(),
        check_restart: Arc::new(check_restart),
        restart,
    }))
}

fn are_shared(flags: &ServerFlags) -> bool {
    flags.may_have_others() && !rehearsal::is_marked(&flags.data_dir)
}
