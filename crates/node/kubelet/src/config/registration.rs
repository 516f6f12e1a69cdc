//! Checks the labels and taints of `--node-labels` and `--register-with-taints` before a start.
//!
//! A label that a node may not set is refused, unless the kubelet has already run with it. Such a label does no harm if
//! the Node has it anyway, as after `kubectl label`, and those machines must keep starting.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use anyhow::{Result, bail};
use apimachinery::validation;
use k8s_openapi::api::core::v1::Taint;
use serde::{Deserialize, Serialize};
use terminal::command;

use super::Config;

/// The labels within Kubernetes' domains that a node may set, besides those of [`NODE_DOMAINS`].
const NODE_LABELS: [&str; 10] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const NODE_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const KUBERNETES_DOMAINS: [&str; 2] = ["kubernetes.io", "k8s.io"];

/// The labels and taints with which the kubelet last started, as a file in its directory.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct LastStart {
    labels: BTreeMap<String, String>,
    /// Each as `key=value:Effect`.
    taints: Vec<String>,
}

impl LastStart {
    fn of(config: &Config) -> LastStart {
        LastStart { labels: config.labels.clone(), taints: config.taints.iter().map(taint_text).collect() }
    }

    fn path(config: &Config) -> PathBuf {
        config.root_dir.join("registration.json")
    }

    /// `None` if no kubelet has run in this directory. One that has left no record is taken to have run with `config`.
    fn read(config: &Config) -> Option<LastStart> {
        let json = std::fs::read(LastStart::path(config)).ok();
        let recorded = json.and_then(|json| serde_json::from_slice(&json).ok());
        recorded.or_else(|| config.root_dir.join("pods").exists().then(|| LastStart::of(config)))
    }
}

/// Records the labels and taints of this start.
pub(crate) fn record(config: &Config) -> io::Result<()> {
    let (path, json) = (LastStart::path(config), serde_json::to_vec(&LastStart::of(config))?);
    if std::fs::read(&path).is_ok_and(|recorded| recorded == json) {
        return Ok(());
    }
    atomic_file::replace(&path, &json)
}

/// Fails at labels that a node may not set, unless the kubelet has already run with them.
pub(super) fn check(config: &Config) -> Result<()> {
    let accepted = LastStart::read(config).unwrap_or_default().labels;
    let new = config.labels.iter().filter(|(key, value)| accepted.get(*key) != Some(value));

    let problems: Vec<String> = new.filter_map(|(key, value)| label_problem(config, key, value)).collect();
    if !problems.is_empty() {
        bail!("{}", problems.join("\n  - "));
    }
    Ok(())
}

/// Warnings about labels and taints that the next start accepts, but that will not reach the Node.
pub fn warnings(config: &Config) -> Vec<String> {
    let Some(last) = LastStart::read(config) else { return Vec::new() };

    let labels = config.labels.iter().filter_map(|(key, value)| label_problem(config, key, value));
    let new_taints = config.taints.iter().filter(|taint| !last.taints.contains(&taint_text(taint)));
    labels.chain(new_taints.map(|taint| taint_advice(config, taint))).collect()
}

/// Says how to add a taint of the configuration to a Node that is already registered.
pub(crate) fn taint_advice(config: &Config, taint: &Taint) -> String {
    let taint = taint_text(taint);
    format!(
        "--register-with-taints (node-taint) has no effect on an existing Node. To add {taint}, run: {}",
        command!("kubectl taint node", node_name(config), taint, "--overwrite")
    )
}

/// Why a node cannot set this label, and what to do instead.
fn label_problem(config: &Config, key: &str, value: &str) -> Option<String> {
    let label = format!("{key}={value}");
    if let Some(why) = validation::qualified_name(key).iter().chain(&validation::label_value(value)).next() {
        return Some(format!("--node-labels: {label:?} is not a valid label: {why}"));
    }

    is_reserved(key).then(|| {
        format!(
            "--node-labels: a node may not give itself the label {key}. Remove it from the configuration. Once the \
             node is registered, run: {}",
            command!("kubectl label node", node_name(config), label, "--overwrite")
        )
    })
}

/// Whether only administrators may set a label. The admission plugin NodeRestriction enforces this.
fn is_reserved(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_within =
        |outer: &&str| domain.strip_suffix(outer).is_some_and(|s| s.is_empty() || s.ends_with('.'));
    KUBERNETES_DOMAINS.iter().any(is_within)
        && !NODE_DOMAINS.iter().any(is_within)
        && !NODE_LABELS.contains(&key)
}

fn node_name(config: &Config) -> &str {
    if config.node_name.is_empty() { "NODE" } else { &config.node_name }
}

fn taint_text(taint: &Taint) -> String {
    match taint.value.as_deref().unwrap_or_default() {
        "" => format!("{}:{}", taint.key, taint.effect),
        value => format!("{}={value}:{}", taint.key, taint.effect),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::Flags;

    const WORKER: &str = "node-role.kubernetes.io/worker=true";

    fn configure(directory: &Path, labels: &[&str], taints: &[&str]) -> Result<Config> {
        let owned = |words: &[&str]| words.iter().map(ToString::to_string).collect();
        let flags =
            Flags { node_labels: owned(labels), register_with_taints: owned(taints), ..Flags::default() };
        let mut config = Config::new("n", directory, directory);
        flags.apply(&mut config).map(|()| config)
    }

    #[test]
    fn labels_that_are_invalid_or_reserved_for_administrators_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        for (label, refusal) in [
            ("disk=ssd", None),
            ("kubernetes.io=", None),
            ("mykubernetes.io/a=b", None),
            ("topology.kubernetes.io/zone=a", None),
            ("node.kubernetes.io/instance-type=a", None),
            ("a.kubelet.kubernetes.io/b=c", None),
            (WORKER, Some("kubectl label node n node-role.kubernetes.io/worker=true --overwrite")),
            ("kubernetes.io/role=agent", Some("may not")),
            ("k8s.io/a=b", Some("may not")),
            ("mynode.kubernetes.io/a=b", Some("may not")),
            ("node-restriction.kubernetes.io/a=b", Some("may not")),
            ("a/b/c=d", Some("not a valid label")),
            ("room=living room", Some("not a valid label")),
        ] {
            match (configure(directory.path(), &[label], &[]), refusal) {
                (Ok(config), None) => assert_eq!(warnings(&config), [""; 0]),
                (Err(error), Some(text)) => assert!(error.to_string().contains(text), "{error}"),
                (outcome, _) => panic!("{label}: {:?}", outcome.err()),
            }
        }
    }

    #[test]
    fn a_machine_without_a_record_keeps_starting_with_its_reserved_label_but_takes_no_new_one() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(directory.path().join("kubelet/pods")).unwrap();

        for _ in 0..2 {
            let config = configure(directory.path(), &[WORKER], &[]).unwrap();
            assert!(warnings(&config)[0].contains("kubectl label node n"));
            record(&config).unwrap();
        }
        assert!(configure(directory.path(), &[WORKER, "kubernetes.io/role=agent"], &[]).is_err());
    }

    #[test]
    fn only_a_taint_that_was_added_after_the_last_start_gets_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let first = configure(directory.path(), &[], &["a=b:NoSchedule"]).unwrap();
        assert_eq!(warnings(&first), [""; 0]);
        record(&first).unwrap();

        let second = configure(directory.path(), &[], &["a=b:NoSchedule", "c:NoExecute"]).unwrap();
        let [warning] = &warnings(&second)[..] else { panic!("{:?}", warnings(&second)) };
        assert!(warning.ends_with("kubectl taint node n c:NoExecute --overwrite"), "{warning}");
    }

    #[test]
    fn the_record_of_0_7_0_is_read() {
        let json = r#"{"labels":{"disk":"ssd"},"taints":["a=b:NoSchedule"]}"#;
        let directory = tempfile::tempdir().unwrap();
        let config = configure(directory.path(), &["disk=ssd"], &["a=b:NoSchedule"]).unwrap();
        atomic_file::replace(&directory.path().join("kubelet/registration.json"), json.as_bytes()).unwrap();
        assert_eq!(LastStart::read(&config), Some(LastStart::of(&config)));
    }
}
