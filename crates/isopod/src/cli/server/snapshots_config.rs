//! The configuration of the crate `snapshots`, from a server's flags.

use anyhow::Result;
use clap::Args as _;
use data_dir::Marker;
use membership::Settings;
use snapshots::Config;

use crate::release;
use crate::settings::ServerFlags;

pub fn snapshots_config(flags: &ServerFlags) -> Result<Config> {
    // Only the commands that start a server have the marker's flags on their command line.
    let restored_name = || Marker::read(&flags.data_dir).ok()??.flags.remove("node-name");
    let configured_name = flags.node_name.clone().or_else(restored_name);

    Ok(Config {
        flags: flags.snapshots.clone(),
        data_dir: flags.data_dir.clone(),
        kubeconfig: flags.write_kubeconfig.clone(),
        version: release::version(),
        is_on_trial: host::on_trial::is_on_trial(),
        token: flags.token.clone(),
        token_file: flags.token_file.clone(),
        backup_password_file: flags.backups.backup_password_file.clone(),
        has_node_name_flag: configured_name.is_some(),
        node_name: configured_name.map_or_else(|| flags.node_name(), Ok)?,
        tls_san: flags.tls_san.clone(),
        is_replicated: flags.is_replicated(),
        has_external_datastore: !flags.datastore_endpoint.is_empty(),
        encryption_provider_config: flags.encryption.encryption_provider_config.clone(),
        fixed_flags: flags.fixed()?,
        shared_flags: flags.shared(),
        check_flags,
        managed_encryption: |data_dir| Ok(secrets_encryption::config(data_dir, None)?.text),
    })
}

/// Parses the saved flags that this release knows.
fn check_flags(saved: &Settings) -> Result<()> {
    let definition = ServerFlags::augment_args(clap::Command::new("isopod"));
    let takes_value = |name: &str| {
        definition
            .get_arguments()
            .any(|flag| flag.get_long() == Some(name) && flag.get_action().takes_values())
    };

    let known = saved.iter().filter(|(name, _)| takes_value(name));
    let line: Vec<String> = known.map(|(name, value)| format!("--{name}={value}")).collect();
    definition.no_binary_name(true).try_get_matches_from(line)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_flags_are_checked_as_a_server_parses_them() {
        for (name, value, is_valid) in [
            ("service-cidr", "10.50.0.0/16", true),
            ("service-cidr", "wide", false),
            ("cluster-init", "true", true),
            ("of-a-later-release", "x", true),
        ] {
            assert_eq!(
                check_flags(&[(name.into(), value.into())].into()).is_ok(),
                is_valid,
                "{name} {value}"
            );
        }
    }
}
