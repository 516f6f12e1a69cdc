//! Chooses the cluster-wide flags with which a server starts, and tells whether it could restart with others.

use std::sync::Arc;

use anyhow::{Result, ensure};
use cluster_settings::flags::Local;
use cluster_settings::protections;
use membership::life;
use tokio_util::sync::CancellationToken;

use super::preflight;
use crate::cli::rehearsal;
use crate::server;
use crate::server::cluster_flags::Config;
use crate::settings::{ServerFlags, Settings, component_flags};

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

/// Saves what a restore or a join means for the flags, because the start ends the stage that tells of it.
pub fn prepare(flags: &ServerFlags, settings: &Settings, joins: bool) -> Result<()> {
    if joins && !life::has_had_others(&life::marker_to_rejoin(&flags.data_dir)?) {
        protections::prepare_join(&flags.data_dir)?;
    } else {
        settings.remember_protections()?;
    }

    match settings.local_cluster_flags().filter(|_| are_shared(flags)) {
        Some(local) => local.write(&flags.data_dir),
        None => Local::remove(&flags.data_dir),
    }
}

/// `None` for a server that shares no flags with others, and has no protections to keep for its snapshots.
pub fn config(
    flags: &ServerFlags,
    settings: &Settings,
    restart: CancellationToken,
) -> Result<Option<Config>> {
    let protections = protections_config(flags, settings)?;
    if rehearsal::is_marked(&flags.data_dir) || !flags.may_have_others() && !protections.are_used() {
        return Ok(None);
    }

    let (started_with, running, port) = (settings.clone(), flags.shared(), flags.https_listen_port);
    let running_protections = protections.running.clone();
    let check_restart = move || {
        // A cluster-wide flag that this server cannot use does not keep it from taking new protections.
        let next = started_with.reload();
        let has_new_protections = next.protections_in_force()? != running_protections;
        let next = if has_new_protections { startable(next) } else { next };

        let (next, _) = next.complete::<ServerFlags>()?;
        preflight::check_cluster_flags(&next)?;
        preflight::check_restart(&next, Some(port))?;
        ensure!(
            has_new_protections || next.shared() != running,
            "its configuration has changed. To apply that, restart it"
        );
        Ok(())
    };

    Ok(Some(Config {
        data_dir: flags.data_dir.clone(),
        server: flags.node_name()?,
        has_others: flags.may_have_others(),
        own: settings.own_cluster_flags()?,
        running: flags.shared(),
        protections,
        check_restart: Arc::new(check_restart),
        restart,
    }))
}

/// Fails unless `flags` have the cluster's protections. A server has no fallback for them: it serves with them, or not
/// at all.
fn protections_config(flags: &ServerFlags, settings: &Settings) -> Result<server::protections::Config> {
    let own = protections::Config { server: Some(flags.node_name()?), ..settings.protections() };
    let running = protections::resolve(&own)?.in_force()?;

    if !rehearsal::is_marked(&flags.data_dir) {
        let (now, _) = settings.typed::<ServerFlags>()?;
        let is_current = now.control_plane.kube_apiserver_arg == flags.control_plane.kube_apiserver_arg;
        ensure!(is_current && now.tls_san == flags.tls_san, "the protections have changed during the start");
        protections::remove_unused_copies(&flags.data_dir, &running)?;
    }

    let settings = settings.clone();
    let check_files = move || {
        let (flags, _) = settings.typed::<ServerFlags>()?;
        component_flags::check_api_server(&flags.control_plane, None)?;
        component_flags::check_access(&flags.authentication, &flags.authorization)
    };
    Ok(server::protections::Config::new(own, running, Arc::new(check_files)))
}

fn are_shared(flags: &ServerFlags) -> bool {
    flags.may_have_others() && !rehearsal::is_marked(&flags.data_dir)
}
