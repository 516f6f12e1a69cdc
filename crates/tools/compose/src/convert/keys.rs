//! What to say about the keys that no field of the project's types reads.

use std::collections::BTreeSet;

use crate::file::Project;
use crate::model::Finding;

/// Resolved by Compose, or without effect under `docker compose up --detach` on Linux.
const SILENT: &str = "";

/// The kinds of owners, their keys, and the note. These differences neither endanger data nor grant access. All other
/// keys are refused.
const ACCEPTED: &[(&str, &str, &str)] = &[
    ("project", "version", SILENT),
    ("service", "attach env_file extends label_file profiles", SILENT),
    ("service", "ports.app_protocol ports.mode ports.name volumes.consistency", SILENT),
    ("service", "deploy.resources.reservations.cpus deploy.resources.reservations.generic_resources", SILENT),
    ("network", "attachable external", SILENT),
    ("secret config", "name", SILENT),
    ("service", "logging", "the node keeps and rotates the logs"),
    ("service", "mac_address networks.mac_address", "the pod's interface has an address of its own"),
    ("service", "develop", "files are not watched"),
    ("service", "volumes.bind.selinux", "the files are not relabelled for SELinux"),
    ("service", "pull_refresh_after", "an image is pulled again only with --pull"),
    ("service", "build.platforms", "the image is built for this machine alone"),
    ("service", "build.provenance build.sbom volumes.volume.labels", "it is not recorded"),
    ("service", "networks.priority networks.gw_priority", "a pod has one interface for all its networks"),
    ("service", "cpu_shares mem_swappiness memswap_limit oom_score_adj", "the kubelet chooses this value"),
    (
        "service",
        "mem_reservation deploy.resources.reservations.memory",
        "no memory is set aside for the service",
    ),
    (
        "service",
        "deploy.endpoint_mode deploy.labels deploy.mode deploy.placement deploy.rollback_config deploy.update_config \
         deploy.restart_policy.delay deploy.restart_policy.window",
        "it is for Swarm, and has no effect",
    ),
    ("network volume secret config", "labels", "they are not recorded"),
    ("network", "ipam enable_ipv4 enable_ipv6", "pods have addresses of the cluster's ranges"),
];

pub fn check(project: &Project) -> BTreeSet<Finding> {
    let mut findings = BTreeSet::new();
    findings.extend(project.unread_keys.iter().filter_map(|(owner, key)| judge(owner.clone(), key)));
    for (name, service) in &project.services {
        findings.extend(service.unread_keys.iter().filter_map(|key| judge(format!("service {name}"), key)));
    }
    findings
}

fn judge(owner: String, key: &str) -> Option<Finding> {
    let has = |words: &str, word: &str| words.split(' ').any(|listed| listed == word);
    let kind = owner.split(' ').next().unwrap_or_default();

    match ACCEPTED.iter().find(|(kinds, keys, _)| has(kinds, kind) && has(keys, key)) {
        Some(&(.., SILENT)) => None,
        Some(&(.., note)) => Some(Finding { owner, key: key.into(), text: note.into(), is_refusal: false }),
        None => Some(Finding::refusal(owner, key, "Kubernetes has no counterpart")),
    }
}
