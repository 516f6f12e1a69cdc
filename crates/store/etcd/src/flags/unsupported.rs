//! etcd settings that are not implemented: those that can be ignored, and those that must be rejected.

use anyhow::{Result, bail};
use clap::{Arg, ArgAction, ArgMatches, CommandFactory, FromArgMatches};

use super::Flags;

/// These tune or diagnose etcd's internals. They are accepted and ignored.
const WITHOUT_EFFECT: &[&str] = &[
    "backend-bbolt-freelist-type",
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "downgrade-check-time",
    "enable-log-rotation",
    "enable-pprof",
    "experimental-backend-bbolt-freelist-type",
    "experimental-bootstrap-defrag-threshold-megabytes",
    "experimental-compact-hash-check-enabled",
    "experimental-compact-hash-check-time",
    "experimental-compaction-batch-limit",
    "experimental-compaction-sleep-interval",
    "experimental-downgrade-check-time",
    "experimental-enable-lease-checkpoint",
    "experimental-enable-lease-checkpoint-persist",
    "experimental-memory-mlock",
    "experimental-snapshot-catch-up-entries",
    "experimental-snapshot-catchup-entries",
    "experimental-stop-grpc-service-on-defrag",
    "experimental-txn-mode-write-with-shared-buffer",
    "experimental-warning-apply-duration",
    "experimental-warning-unary-request-duration",
    "log-format",
    "log-package-levels",
    "log-rotation-config-json",
    "memory-mlock",
    "raft-read-timeout",
    "raft-write-timeout",
    "self-signed-cert-validity",
    "snapshot-catchup-entries",
    "socket-reuse-address",
    "socket-reuse-port",
    "v2-deprecation",
    "warning-apply-duration",
    "warning-unary-request-duration",
];

/// These would change what is served, who has access, or where data is stored. Unimplemented ones are rejected.
const OF_ETCD: &[&str] = &[
    "client-cert-allowed-hostname",
    "client-cert-file",
    "client-key-file",
    "discovery",
    "discovery-cacert",
    "discovery-cert",
    "discovery-config",
    "discovery-endpoints",
    "discovery-key",
    "discovery-password",
    "discovery-proxy",
    "discovery-token",
    "discovery-user",
    "distributed-tracing-address",
    "enable-distributed-tracing",
    "experimental-distributed-tracing-address",
    "experimental-enable-distributed-tracing",
    "experimental-enable-v2v3",
    "experimental-peer-skip-client-san-verification",
    "listen-client-http-urls",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "peer-client-cert-file",
    "peer-client-key-file",
    "peer-crl-file",
    "peer-skip-client-san-verification",
    "proxy",
    "wal-dir",
];

/// Whether a value is equivalent to leaving the setting unset.
fn is_off(value: &str) -> bool {
    matches!(value, "" | "false" | "0" | "0s" | "off")
}

/// The flags of [`WITHOUT_EFFECT`].
#[derive(Clone, Debug, Default)]
pub struct WithoutEffect;

impl FromArgMatches for WithoutEffect {
    fn from_arg_matches(_: &ArgMatches) -> Result<WithoutEffect, clap::Error> {
        Ok(WithoutEffect)
    }
    fn update_from_arg_matches(&mut self, _: &ArgMatches) -> Result<(), clap::Error> {
        Ok(())
    }
}

impl clap::Args for WithoutEffect {
    fn augment_args(command: clap::Command) -> clap::Command {
        let flag = |name: &&'static str| {
            Arg::new(*name).long(*name).hide(true).num_args(0..=1).action(ArgAction::Set)
        };
        command.args(WITHOUT_EFFECT.iter().map(flag))
    }
    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

/// The flags as a command of their own.
#[derive(clap::Parser)]
#[command(name = "etcd", no_binary_name = true)]
pub struct Alone {
    #[command(flatten)]
    pub flags: Flags,
}

/// The classification of a setting's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    Flag,
    /// A flag of etcd's that is not supported.
    Unsupported,
    Unknown,
}

/// Looks up names among the flags.
pub struct Names(clap::Command);

impl Names {
    pub fn new() -> Names {
        Names(Alone::command())
    }

    pub fn look_up(&self, name: &str) -> Known {
        let is_alias = |flag: &Arg| flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name));
        if self.0.get_arguments().any(|flag| flag.get_long() == Some(name) || is_alias(flag)) {
            Known::Flag
        } else if OF_ETCD.contains(&name) {
            Known::Unsupported
        } else {
            Known::Unknown
        }
    }

    /// Rejects an unsupported setting, unless the value disables it. Returns whether the setting is a flag.
    pub fn admit(&self, name: &str, value: &str, written: &str) -> Result<bool> {
        match self.look_up(name) {
            Known::Unsupported if !is_off(value) => {
                bail!("{written}: --{name} is not supported")
            }
            known => Ok(known == Known::Flag),
        }
    }
}

/// Rejects variables that would be rejected as flags. Unknown ones only get a warning: a pod in a namespace with a
/// service named `etcd` has several.
pub fn check_environment(variables: impl Iterator<Item = (String, String)>) -> Result<()> {
    let mut names = None;
    for (variable, value) in variables {
        let Some(name) = super::variables::flag_name(&variable) else { continue };
        let names = names.get_or_insert_with(Names::new);
        if !names.admit(&name, &value, &variable)? && names.look_up(&name) == Known::Unknown {
            tracing::warn!(variable, "etcd ignores an unrecognized environment variable");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_refused_as_flags_are() {
        for (variable, value, refused) in [
            ("ETCD_DISCOVERY", "http://127.0.0.1:1/x", true),
            ("ETCD_DISCOVERY", "", false),
            ("ETCD_WAL_DIR", "/w", true),
            ("ETCD_PROXY", "off", false),
            ("ETCD_NAME", "a", false),
            ("ETCD_ENABLE_PPROF", "true", false),
            ("ETCD_SERVICE_HOST", "10.0.0.1", false),
            ("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s", false),
            ("ETCDCTL_API", "3", false),
            ("WAL_DIR", "/w", false),
        ] {
            let one = std::iter::once((variable.to_owned(), value.to_owned()));
            assert_eq!(check_environment(one).is_err(), refused, "{variable}={value}");
        }
    }

    #[test]
    fn no_flag_is_there_twice() {
        Alone::command().debug_assert();
    }

    #[test]
    fn etcd_tuning_flags_are_accepted() {
        use clap::Parser;
        let line =
            ["--enable-pprof", "--name=a", "--snapshot-catchup-entries", "5000", "--memory-mlock=false"];
        assert_eq!(Alone::try_parse_from(line).map(|alone| alone.flags.name).unwrap(), "a");
    }
}
