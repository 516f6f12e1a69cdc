//! Puts a fix into the terms of a Compose file.
//!
//! The checks write their fixes for Kubernetes' objects. A setting that Compose has too gets Compose's name, and a
//! sentence that names any other setting is left out. So a fix gives each alternative a sentence of its own.

use std::sync::LazyLock;

use regex::Regex;

use crate::words::pattern;

/// Kubernetes' words, and Compose's. A phrase comes before any shorter one that it contains.
const TERMS: &[(&str, &str)] = &[
    ("securityContext.runAsUser", "`user:`"),
    ("securityContext.supplementalGroups", "`group_add:`"),
    ("securityContext.capabilities.add", "`cap_add:`"),
    ("securityContext.sysctls", "`sysctls:`"),
    ("as a hostPath with securityContext.privileged: true", "under `devices:`"),
    ("resources.limits.memory", "`mem_limit:`"),
    ("an emptyDir of medium: Memory at /dev/shm", "`shm_size:`"),
    ("an emptyDir", "a `tmpfs:`"),
    ("readOnly: true", "`:ro`"),
    ("the volume's defaultMode", "its `mode:`"),
    (
        "imagePullPolicy: IfNotPresent. Always is the default for the tag latest, and without a tag",
        "`pull_policy: missing`",
    ),
    ("imagePullSecrets", "docker login"),
    ("timeoutSeconds", "the health check's `timeout:`"),
    ("the pod's dnsConfig", "`dns_opt:`"),
    ("targetPort of Service", "container port of the service"),
    ("targetPort", "container port"),
    ("belongs in a Job", "needs `restart: \"no\"`"),
];

/// Matches a field such as `hostPort` or `spec.tls`, and the objects and notions that a Compose file lacks.
static KUBERNETES_ONLY: LazyLock<Regex> = LazyLock::new(|| {
    pattern(concat!(
        r"(?:^| )(?:[a-z.]+[A-Z]|(?:spec|resources|metadata)\.[a-z])",
        r"|\b(?:[Aa]|[Tt]he) (?:Service|Deployment|StatefulSet|Job)\b",
        r"| (?:selector|affinity|strategy|init container|device plugin)\b|Tolerate",
    ))
});

/// `None` if nothing of the fix applies to a Compose file.
pub fn translate(fix: &str) -> Option<String> {
    let fix =
        TERMS.iter().fold(fix.to_owned(), |fix, (kubernetes, compose)| fix.replace(kubernetes, compose));
    let kept: String =
        fix.split_inclusive(". ").filter(|sentence| !KUBERNETES_ONLY.is_match(sentence)).collect();
    (!kept.is_empty()).then(|| kept.trim_end().to_owned())
}
