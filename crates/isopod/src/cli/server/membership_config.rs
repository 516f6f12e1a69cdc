//! The configuration of the crate `membership`, from a server's flags.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use host::progress;
use membership::{Config, Progress};

use crate::release;
use crate::settings::ServerFlags;

pub fn membership_config(flags: &ServerFlags) -> Result<Config> {
    membership_config_at(flags, flags.node_ip()?)
}

/// For a server that the others reach at `address`.
pub fn membership_config_at(flags: &ServerFlags, address: IpAddr) -> Result<Config> {
    let addresses = flags.node_ip.iter().chain(&flags.advertise_address).map(ToString::to_string);
    let snapshot_dir = flags.snapshots.directory(&flags.data_dir);
    let last_snapshot = move || Some(snapshots::list(&snapshot_dir).ok()?.last()?.saved);

    Ok(Config {
        data_dir: flags.data_dir.clone(),
        name: flags.node_name()?,
        address,
        api_port: flags.https_listen_port,
        extra_names: flags.extra_names().into_iter().chain(addresses).collect(),
        version: release::version(),
        installed_version: host::on_trial::installed_release(),
        server: flags.server.clone(),
        token: flags.token.clone(),
        token_file: flags.token_file.clone(),
        has_external_datastore: !flags.datastore_endpoint.is_empty(),
        may_have_others: flags.may_have_others(),
        durable_writes: flags.durable_writes,
        encryption_provider_config: flags.encryption.encryption_provider_config.clone(),
        declines_encryption: flags.secrets_encryption == Some(false)
            || flags.encryption.encryption_provider_config.is_some(),
        fixed_flags: flags.fixed()?,
        shared_flags: flags.shared(),
        inherits: Default::default(),
        protections: Default::default(),
        last_snapshot: Arc::new(last_snapshot),
        tasks: membership::tasks::Tasks::new(flags.node_name()?),
        expiries: Default::default(),
        capacity: Default::default(),
        progress: Progress { step: progress::step },
    })
}
