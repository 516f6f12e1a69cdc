//! The allow-list for the values of flags.

use crate::scrub::{self, REMOVED, Secrets};

/// Flags whose values are shown, also within `--kubelet-arg` and similar flags.
const ALLOWED: &str = "
    advertise-address api-vip authorization-mode backup-keep-daily backup-keep-monthly backup-keep-weekly
    backup-schedule-cron backup-upload-limit
    allow-routing-from bind-address cgroup-driver cgroup-root cluster-cidr cluster-dns cluster-domain config
    container-runtime-endpoint container-shim controllers cpu-manager-policy default-runtime disable
    disable-admission-plugins durable-writes enable-admission-plugins etcd-snapshot-retention
    etcd-snapshot-schedule-cron eviction-hard eviction-soft evidence-max-size
    emulated-version failover feature-gates flannel-backend flannel-iface
    history-max-age history-max-size https-listen-port kube-reserved load-balancer-allow-ports
    load-balancer-mode load-balancer-pool log log-level max-pods name node-external-ip node-ip node-label
    node-labels node-name node-taint nodes notify-after pod-infra-container-image private-registry publish
    register-with-taints resolv-conf runtime-config server service-cidr service-node-port-range
    system-reserved tls-san trash-retention write-kubeconfig write-kubeconfig-mode
    data-dir run-dir containerd-config-dir etcd-snapshot-dir default-local-storage-path pod-manifest-path";

/// Flags that name a file with credentials.
const CREDENTIAL_FILES: [&str; 4] =
    ["token-file", "backup-password-file", "backup-env-file", "private-registry"];

/// One value of a flag.
pub struct Setting {
    /// Where the value was set, such as the path of a file.
    pub origin: String,
    /// The flag's name, without leading dashes.
    pub flag: String,
    pub value: String,
}

/// Lists the settings by origin, and adds the values that are not shown to `secrets`.
pub(crate) fn describe(settings: &[Setting], secrets: &mut Secrets) -> String {
    let mut text = String::new();
    for group in settings.chunk_by(|one, next| one.origin == next.origin) {
        text += &format!("# {}\n", group[0].origin);
        for Setting { flag, value, .. } in group {
            text += &format!("{flag}: {}\n", shown_value(flag, value, secrets));
        }
    }
    text
}

fn shown_value(flag: &str, value: &str, secrets: &mut Secrets) -> String {
    if CREDENTIAL_FILES.contains(&flag) {
        secrets.add_file(value.as_ref());
        return value.to_owned();
    }
    if ["true", "false"].contains(&value) || ALLOWED.split_whitespace().any(|allowed| allowed == flag) {
        return value.to_owned();
    }
    if flag.ends_with("-arg")
        && let Some((inner, value)) = value.split_once('=')
    {
        return format!("{inner}={}", shown_value(inner.trim_start_matches('-'), value, secrets));
    }

    if scrub::names_credential(flag) {
        secrets.add(value);
    }
    secrets.add_possible(value);
    REMOVED.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_flags_show_their_values_and_the_others_leave_the_logs() {
        for (flag, value, shown) in [
            ("cluster-cidr", "10.0.0.0/16", "10.0.0.0/16"),
            ("etcd-s3", "true", "true"),
            ("kubelet-arg", "--max-pods=50", "--max-pods=50"),
            ("kubelet-arg", "manifest-url-header=X:PLANTED-1", "manifest-url-header=[removed]"),
            ("token", "planted", REMOVED),
            ("etcd-s3-access-key", "PLANTED", REMOVED),
            ("notify-url", "https://chat.example/hooks/PLANTED", REMOVED),
            ("future-flag", "PLANTED-1", REMOVED),
        ] {
            let mut secrets = Secrets::default();
            assert_eq!(shown_value(flag, value, &mut secrets), shown);
            assert_eq!(secrets.into_scrubber().unwrap().text(value), shown);
        }
    }
}
