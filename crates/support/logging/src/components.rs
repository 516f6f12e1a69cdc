//! The names of the components in filters and log lines, and the Rust modules that belong to each.

pub const CONTROLLER_MANAGER: &str = "controller-manager";
/// All code that is not Isopod's own.
pub const LIBRARIES: &str = "libraries";

/// Names with their modules. The first match counts.
type Table = &'static [(&'static str, &'static [&'static str])];

pub const COMPONENTS: Table = &[
    ("access", &["access"]),
    ("apiserver", &["kube_apiserver", "api", "apimachinery", "expression"]),
    ("backup", &["backup", "journal", "recovery", "isopod::server::backups"]),
    (CONTROLLER_MANAGER, &["kube_controller_manager", "client::workers"]),
    ("client", &["client", "outbound", "reqwest", "retry"]),
    ("dns", &["cluster_dns"]),
    ("etcd", &["etcd", "storage"]),
    ("flannel", &["flannel", "cni"]),
    ("helm", &["helm_controller", "isopod::server::helm_chart"]),
    ("history", &["history", "isopod::server::history"]),
    ("ingress", &["ingress", "dns_challenge", "isopod::server::acme"]),
    ("kube-proxy", &["kube_proxy"]),
    (
        "kubelet",
        &[
            "kubelet",
            "cri",
            "embedded_helper",
            "image_sources",
            "image_transfer",
            "oci_image",
            "pod_helper",
            "pod_options",
            "pod_report",
            "shim",
            "volume_copy",
        ],
    ),
    ("liveness", &["liveness"]),
    ("membership", &["membership"]),
    ("network-policy", &["network_policy"]),
    ("nftables", &["nftables"]),
    ("notifications", &["notify", "isopod::server::notifications"]),
    ("scheduler", &["kube_scheduler"]),
    ("servicelb", &["service_lb"]),
    ("snapshots", &["snapshots"]),
    ("tunnel", &["tunnel"]),
    (
        "isopod",
        &[
            "isopod",
            "admin_api",
            "adopt",
            "agent",
            "application",
            "atomic_file",
            "backoff",
            "changes",
            "cluster_settings",
            "component",
            "compose",
            "compose_init",
            "console",
            "credentials",
            "data_dir",
            "erased",
            "evidence",
            "health",
            "host",
            "image_name",
            "import",
            "in_process",
            "ip_family",
            "joining",
            "jwt",
            "local_cluster",
            "logging",
            "machine",
            "manifests",
            "metrics",
            "migrations",
            "mounts",
            "netlink",
            "netwatch",
            "node",
            "node_approver",
            "pause_program",
            "pki",
            "pod_rules",
            "private_key",
            "privsep",
            "report",
            "resolver_config",
            "search_path",
            "secrets_encryption",
            "stream_translation",
            "terminal",
            "text_file",
            "transport",
            "undo",
            "update",
            "upgrade",
            "wall_clock",
            "why",
            "x509",
        ],
    ),
    (LIBRARIES, &[]),
];

/// The modules of the controller manager.
pub const CONTROLLERS: Table = &[
    ("bootstrap-tokens", &["bootstrap_tokens"]),
    ("certificatesigningrequest", &["certificates"]),
    ("clusterrole-aggregation", &["clusterroleaggregation"]),
    ("cronjob", &["cronjob"]),
    ("daemonset", &["daemonset"]),
    ("deployment", &["deployment"]),
    ("device-taint-eviction", &["devicetainteviction"]),
    ("disruption", &["disruption"]),
    ("endpoints", &["endpoints"]),
    ("endpointslice", &["endpointslice"]),
    ("endpointslice-mirroring", &["endpointslicemirroring"]),
    ("ephemeral-volume", &["ephemeralvolume"]),
    ("garbage-collector", &["garbagecollector"]),
    ("horizontal-pod-autoscaler", &["podautoscaler"]),
    ("job", &["job"]),
    ("legacy-serviceaccount-token-cleaner", &["serviceaccount_token_cleaner"]),
    ("local-path-provisioner", &["local_path"]),
    ("namespace", &["namespace"]),
    ("node-ipam", &["nodeipam"]),
    ("node-lifecycle", &["nodelifecycle"]),
    ("persistentvolume-attach-detach", &["attachdetach"]),
    ("persistentvolume-binder", &["volumebinder"]),
    ("persistentvolume-protection", &["volumeprotection"]),
    ("pod-garbage-collector", &["podgc"]),
    ("podgroup-protection", &["podgroupprotection"]),
    ("replicaset", &["replicaset"]),
    ("resourceclaim", &["resourceclaim"]),
    ("resourcequota", &["resourcequota"]),
    ("root-ca-certificate-publisher", &["root_ca"]),
    ("service-cidr", &["servicecidrs"]),
    ("serviceaccount", &["serviceaccount"]),
    ("serviceaccount-token", &["serviceaccount_tokens"]),
    ("statefulset", &["statefulset"]),
    ("storage-version-migrator", &["storageversionmigrator"]),
    ("taint-eviction", &["tainteviction"]),
    ("ttl", &["ttl"]),
    ("ttl-after-finished", &["ttlafterfinished"]),
];

pub fn names(table: Table) -> impl Iterator<Item = &'static str> {
    table.iter().map(|(name, _)| *name)
}

/// The component that a user means. `kube-scheduler`, `cluster-dns` and `job-controller` are accepted too.
pub fn by_name(written: &str) -> Option<&'static str> {
    let spellings = [
        Some(written),
        written.strip_prefix("kube-"),
        written.strip_prefix("cluster-"),
        written.strip_suffix("-controller"),
    ];
    names(COMPONENTS).chain(names(CONTROLLERS)).find(|name| spellings.contains(&Some(*name)))
}

pub fn is_controller(component: &str) -> bool {
    names(CONTROLLERS).any(|name| name == component)
}

/// The component of a log statement's target, which is usually the path of its module.
pub fn of_target(target: &str) -> &'static str {
    let controller =
        target.strip_prefix("kube_controller_manager::").and_then(|path| find(CONTROLLERS, path));
    controller.or_else(|| find(COMPONENTS, target)).unwrap_or(LIBRARIES)
}

fn find(table: Table, path: &str) -> Option<&'static str> {
    let row = table.iter().find(|(_, modules)| modules.iter().any(|module| is_within(path, module)));
    row.map(|(name, _)| *name)
}

pub fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const CRATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

    #[test]
    fn every_crate_that_ships_belongs_to_a_component() {
        let groups =
            Path::new(CRATES).read_dir().unwrap().flatten().filter(|group| group.file_name() != "dev");
        for entry in groups.flat_map(|group| group.path().read_dir().unwrap().flatten()) {
            if entry.path().join("Cargo.toml").exists() {
                let name = entry.file_name().to_string_lossy().replace('-', "_");
                assert_ne!(of_target(&name), LIBRARIES, "add {name} to COMPONENTS");
            }
        }
    }

    #[test]
    fn every_controller_names_a_module_that_exists() {
        let sources = Path::new(CRATES).join("control-plane/kube-controller-manager/src");
        for module in CONTROLLERS.iter().flat_map(|(_, modules)| *modules) {
            let path = sources.join(module);
            assert!(path.exists() || path.with_extension("rs").exists(), "{module}");
        }
    }
}
