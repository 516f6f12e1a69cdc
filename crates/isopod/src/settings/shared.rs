//! The cluster-wide flags, each in one spelling.

use clap::ValueEnum;
use membership::Settings;
use membership::flags::INHERITED;

use super::{Part, ServerFlags, join};

/// A flag's value in its one spelling; empty if it is not set.
type Spelling = fn(&ServerFlags) -> String;

/// The flags that all servers of a cluster share, and that they restart for.
pub const CLUSTER_WIDE: &[(&str, Spelling)] = &[
    ("disable", |flags| flags.disabled().join(",")),
    (INHERITED, |flags| flags.flannel_backend.trim_end_matches("-native").to_owned()),
    ("service-node-port-range", |flags| flags.service_node_port_range.clone().unwrap_or_default()),
    ("default-local-storage-path", |flags| {
        flags.default_local_storage_path.iter().map(|path| path.display().to_string()).collect()
    }),
    ("trash-retention", |flags| flags.changed_trash_retention().unwrap_or_default()),
    ("failover", |flags| flags.failover.unless_default().unwrap_or_default().to_owned()),
    ("api-vip", |flags| join(flags.api_vip().as_slice())),
    ("allow-routing-from", |flags| join(&flags.allow_routing_from)),
    ("load-balancer-pool", |flags| join(&flags.load_balancer_pool)),
    ("load-balancer-mode", |flags| match flags.load_balancer_mode {
        Some(service_lb::Mode::Spread) => "spread".into(),
        _ => String::new(),
    }),
];

impl ServerFlags {
    /// The values of [`CLUSTER_WIDE`], by name.
    pub fn shared(&self) -> Settings {
        CLUSTER_WIDE.iter().map(|(name, spelling)| (name.to_string(), spelling(self))).collect()
    }

    /// A server's disabled components, sorted.
    fn disabled(&self) -> Vec<String> {
        let mut names: Vec<String> = Part::value_variants()
            .iter()
            .filter(|part| !self.has(**part))
            .filter_map(|part| Some(part.to_possible_value()?.get_name().to_owned()))
            .collect();
        names.sort();
        names
    }
}

#[cfg(test)]
mod tests {
    use membership::flags::differences;

    use super::*;
    use crate::settings::flags_of;

    #[test]
    fn every_flag_for_backups_uploads_and_notifications_is_shared() {
        let all = crate::settings::catalogue::server_flags();
        let is_meant =
            |flag: &&str| ["backup-", "etcd-s3", "notify-"].iter().any(|prefix| flag.starts_with(prefix));
        let meant: std::collections::BTreeSet<_> =
            all.iter().filter_map(|flag| flag.get_long()).filter(is_meant).collect();
        assert_eq!(meant, cluster_settings::GROUPS.iter().flat_map(|group| group.flags()).collect());
    }

    #[test]
    fn the_defaults_of_the_cluster_are_those_of_the_command_line() {
        assert_eq!(cluster_settings::flags::complete(&Settings::new()), flags_of("").shared());
    }

    #[test]
    fn only_flags_that_mean_something_else_differ() {
        for (cluster, server, want) in [
            ("--disable helm-controller", "--disable-helm-controller", None),
            ("--disable ingress,cluster-dns", "--disable coredns --disable ingress", None),
            ("--flannel-backend wireguard", "--flannel-backend wireguard-native", None),
            ("", "--api-vip none", None),
            ("", "--failover fast", None),
            (
                "--api-vip 192.0.2.9",
                "",
                Some("--api-vip is not set on this server and 192.0.2.9 in the cluster"),
            ),
            ("", "--load-balancer-mode single --node-name other", None),
            (
                "",
                "--disable cluster-dns",
                Some("--disable is cluster-dns on this server and not set in the cluster"),
            ),
            (
                "--flannel-backend host-gw",
                "",
                Some("--flannel-backend is vxlan on this server and host-gw in the cluster"),
            ),
        ] {
            assert_eq!(differences(&flags_of(cluster).shared(), &flags_of(server).shared()).as_deref(), want);
        }
        assert_eq!(differences(&Settings::new(), &flags_of("--disable ingress").shared()), None);
    }
}
