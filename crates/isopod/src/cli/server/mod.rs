//! `isopod server`: checks the flags, takes the directories, joins a cluster if asked to, and starts the server.

mod api_vip;
mod cluster_flags;
mod config;
pub mod leaving;
mod membership_config;
pub mod original;
mod parts;
pub mod preflight;
mod snapshots_config;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use host::run_dir::{self, Lock, Record};
use host::{forwarding, node_lock, process, progress, restart};
use terminal::print_line;
use tokio_util::sync::CancellationToken;

use crate::server::serve;
use crate::settings::{FlagValues, ServerFlags, Settings};
pub use cluster_flags::startable;
pub use config::backup_config;
use membership_config::membership_config;
pub use parts::ServerParts;

/// Runs until SIGTERM or SIGINT.
pub async fn run(flags: &ServerFlags, flag_values: FlagValues, settings: &Settings) -> Result<()> {
    let started = Instant::now();
    if flags.nodes.is_some() || flags.servers.is_some() {
        bail!("--nodes and --servers are only supported by isopod up");
    }

    preflight::check_privileges(flags)?;

    // Must precede all changes: until the lock is held, the directories may belong to another server.
    let _lock = Lock::take(&flags.run_dir)?;
    if let Ok(Some(earlier)) = Record::read(&flags.run_dir) {
        earlier.remove_api_vip();
    }

    membership::life::resume(&flags.data_dir)?;
    migrations::data_directory::migrate(&flags.data_dir, host::on_trial::is_on_trial())?;
    preflight::check(flags)?;
    let _node_lock = match flags.disable_agent {
        true => None,
        false => Some(node_lock::take()?.context(
            "another Isopod node is running on this machine. Stop it with isopod down, or start the control plane alone with \
             --disable-agent",
        )?),
    };

    let config = membership::Config {
        inherits: settings.left_to_cluster(),
        protections: settings.offer_to_cluster(),
        ..membership_config(flags)?
    };
    if flags.cluster_reset {
        let revision = membership::reset(&config).await?;
        print_line!(
            "this server is the only one now, at revision {revision}. Start it without --cluster-reset, then run isopod \
             server rejoin on the others"
        );
        return Ok(());
    }

    let joins = match membership::life::must_join(&config) {
        Ok(joins) => joins,
        Err(refusal) => return Err(Box::pin(leaving::erase_if_deleted(flags, refusal, Duration::ZERO)).await),
    };
    if !joins && !config.has_external_datastore {
        host::witness::check_not_lost(&flags.write_kubeconfig, &flags.data_dir)?;
    }

    // The immutable settings of the cluster to join are not known yet.
    data_dir::claim(&flags.data_dir, &if joins { BTreeMap::new() } else { flags.fixed()? })?;
    // A new directory has a marker for the progress of its migrations only now.
    migrations::data_directory::migrate(&flags.data_dir, host::on_trial::is_on_trial())?;
    cluster_flags::prepare(flags, settings, joins)?;
    let shutdown = process::shutdown_on_signal()?;
    run_dir::write_pid(&flags.run_dir)?;
    run_dir::write_flags(&flags.run_dir, run_dir::FLAGS, &settings.configured())?;
    let _log_level = run_dir::serve_log_level(&flags.run_dir);
    let node = (!flags.disable_agent).then(|| flags.node_config().record()).transpose()?;
    let record = Record::of_this_process(&flags.data_dir, &flags.write_kubeconfig, node);
    Record { api_vip: flags.api_vip(), ..record }.write(&flags.run_dir)?;
    progress::begin(&flags.run_dir);

    let outcome = if joins {
        Box::pin(join(&config, settings, started, &shutdown)).await
    } else {
        Box::pin(serve_on_machine(flags, flag_values, settings, Vec::new(), started, &shutdown)).await
    };

    let outcome = match outcome {
        Ok(()) => Ok(()),
        Err(error) => {
            let stopped = anyhow::anyhow!("{error:#}");
            let erasing = Box::pin(leaving::erase_if_deleted(flags, error, leaving::REVOKED_WITHIN));
            tokio::select! {
                biased;
                error = erasing => Err(error),
                () = shutdown.cancelled() => Err(stopped),
            }
        }
    };

    run_dir::remove_pid(&flags.run_dir);
    outcome
}

/// Joins a cluster, then serves with the settings that it has.
async fn join(
    config: &membership::Config,
    settings: &Settings,
    started: Instant,
    shutdown: &CancellationToken,
) -> Result<()> {
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        pinned = membership::token::pin_chosen(config) => pinned?,
    }

    let initial = tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        joined = membership::join::run(config) => joined?,
    };

    let (flags, flag_values) = startable(settings.reload()).complete::<ServerFlags>()?;
    preflight::check(&flags)?;
    data_dir::claim(&flags.data_dir, &flags.fixed()?)?;
    if let Some(record) = Record::read(&flags.run_dir)? {
        Record { api_vip: flags.api_vip(), ..record }.write(&flags.run_dir)?;
    }
    serve_on_machine(&flags, flag_values, settings, initial, started, shutdown).await
}

/// Serves until `shutdown`. If the machine or the cluster-wide flags change, the server stops in the same way, and
/// this process starts again.
async fn serve_on_machine(
    flags: &ServerFlags,
    flag_values: FlagValues,
    settings: &Settings,
    initial: Vec<(String, String)>,
    started: Instant,
    shutdown: &CancellationToken,
) -> Result<()> {
    // Leave the user's working directory, so that it can be unmounted.
    std::env::set_current_dir("/")?;

    let enables_ipv6_forwarding = Record::enables_forwarding(&flags.run_dir, forwarding::IPV6);
    let config = || machine::Config { enables_ipv6_forwarding, ..flags.machine_config() };
    let assumed = machine::assume(&config())?;
    machine::prepare(&config(), &assumed)?;

    let flags_changed = CancellationToken::new();
    let stop = async {
        let changed = flags_changed.run_until_cancelled(machine::changed(config, &assumed));
        if shutdown.run_until_cancelled(changed).await.is_none() {
            progress::stopping();
        }
    };
    let mut running = config::build(flags, flag_values, settings.of_server(), &assumed)?;
    running.cluster_flags = cluster_flags::config(flags, settings, flags_changed.clone())?;
    if let Some(shared) = &running.cluster_flags {
        running.membership.protections = shared.protections.for_membership();
    }
    let _problem = (!settings.mistakes.is_empty()).then(|| {
        let task = running.membership.tasks.register("configuration");
        task.report(settings.mistakes.clone());
        task
    });
    Box::pin(serve(running, initial, started, stop)).await?;

    if shutdown.is_cancelled() {
        Ok(())
    } else {
        Err(restart::replace_process(&flags.data_dir, &flags.run_dir, &flags.write_kubeconfig))
    }
}
