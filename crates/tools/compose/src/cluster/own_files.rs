//! Tells the nodes when the files that a service's containers have outside volumes are to go.
//!
//! A kubelet keeps those files for the service's next pod, until the service's [`FilesRecord`] on the namespace says
//! otherwise. The record is written before the change, so that no new pod gets the old files, and so that a node which
//! is off still removes them.

use std::collections::BTreeMap;

use anyhow::Result;
use application::Workload;
use k8s_openapi::api::core::v1::Pod;
use pod_options::FilesRecord;
use serde_json::{Map, Value, json};

use super::project::Namespace;
use crate::model::Unit;
use crate::object::{Meta, image_in, revision};

/// Bounds the lists of a record. Only a node that was off for so many changes misses the dropped entries.
const LIST_LENGTH_MAX: usize = 32;

/// By the names of the services' workloads.
type Records = BTreeMap<String, FilesRecord>;

async fn read(namespace: &Namespace) -> Result<Records> {
    let annotations = namespace.record().await?.and_then(|record| record.metadata.annotations);
    Ok(FilesRecord::all_in(&annotations.unwrap_or_default()))
}

async fn write(namespace: &Namespace, records: Records) -> Result<()> {
    let annotations: Map<String, Value> = records
        .iter()
        .map(|(name, record)| (FilesRecord::key(name), json!(record).to_string().into()))
        .collect();
    if annotations.is_empty() { Ok(()) } else { namespace.remember(annotations).await }
}

/// The record that makes all files of a service obsolete. The clocks of the users' machines may differ.
fn next_generation(last: Option<&FilesRecord>) -> FilesRecord {
    let after_last = last.map_or(0, |last| last.generation.saturating_add(1));
    FilesRecord {
        generation: jiff::Timestamp::now().as_millisecond().max(after_last),
        ..FilesRecord::default()
    }
}

/// Call it before `unit` is applied over `live`. The files go if that recreates the service, or if it `is_forced`.
pub async fn prepare(
    namespace: &Namespace,
    unit: &Unit,
    live: Option<&Workload>,
    is_forced: bool,
) -> Result<()> {
    if unit.manifest.is_one_off() {
        return Ok(());
    }

    let name = unit.workload.name();
    let last = read(namespace).await?.remove(name);
    let next = record_for(unit, live.filter(|live| !is_forced && !live.is_being_deleted()), last.as_ref());

    if last.as_ref() == Some(&next) {
        return Ok(());
    }
    write(namespace, [(name.to_owned(), next)].into()).await
}

/// The record of a service once `unit` is applied. `live` is `None` if its containers are new in any case.
fn record_for(unit: &Unit, live: Option<&Workload>, last: Option<&FilesRecord>) -> FilesRecord {
    let planned = revision(&unit.workload);
    let is_alike = |live: &Workload| {
        image_in(&live.template.spec) == image_in(&unit.workload.template.spec)
            && last.is_some_and(|last| {
                last.configuration == unit.configuration
                    && last.revisions.iter().any(|own| own == revision(live))
            })
    };

    let kept = || last.cloned().unwrap_or_default();
    let mut record = match live {
        Some(live) if is_alike(live) => kept(),
        Some(live) if revision(live) == planned => FilesRecord { revisions: Vec::new(), ..kept() },
        _ => next_generation(last),
    };

    record.revisions.retain(|other| other != planned);
    record.revisions.insert(0, planned.to_owned());
    record.revisions.truncate(LIST_LENGTH_MAX);
    FilesRecord { configuration: unit.configuration.clone(), removed: false, ..record }
}

/// Call it before the workloads that are `leaving` are deleted. It also discards the files of services whose workloads
/// something else has deleted, such as an undo.
pub async fn discard(namespace: &Namespace, leaving: &[Workload]) -> Result<()> {
    write(namespace, removals(&read(namespace).await?, &namespace.workloads().await?, leaving)).await
}

/// As [`discard`], for `down` and `rm`: whoever may not annotate the namespace can still remove services.
pub async fn try_discard(namespace: &Namespace, leaving: &[Workload]) {
    if let Err(error) = discard(namespace, leaving).await {
        terminal::note!("note: the containers' files stay on the node until the next up: {error:#}");
    }
}

fn removals(records: &Records, live: &[Workload], leaving: &[Workload]) -> Records {
    let vanished = records
        .iter()
        .filter(|(name, record)| !record.removed && live.iter().all(|workload| workload.name() != *name))
        .map(|(name, _)| name.as_str());
    let names = leaving.iter().filter(|workload| !workload.is_one_off()).map(Meta::name).chain(vanished);

    let removal = |name| FilesRecord { removed: true, ..next_generation(records.get(name)) };
    names.map(|name| (name.to_owned(), removal(name))).collect()
}

/// The pods of the services that are about to get fewer replicas. The controllers choose which of them go.
pub struct Shrinking(Vec<Pod>);

impl Shrinking {
    pub async fn find(namespace: &Namespace, planned: &[Unit]) -> Result<Shrinking> {
        let mut shrinking = namespace.workloads().await?;
        shrinking.retain(|live| {
            planned.iter().any(|Unit { workload: next, .. }| {
                next.object == live.object && next.desired_pods < live.desired_pods
            })
        });

        let mut pods = if shrinking.is_empty() { Vec::new() } else { namespace.own::<Pod>().await? };
        pods.retain(|pod| shrinking.iter().any(|workload| workload.name() == pod.member()));
        Ok(Shrinking(pods))
    }

    /// Discards the files of the pods that have gone without a successor. Call it once the remaining replicas run.
    pub async fn finish(self, namespace: &Namespace) -> Result<()> {
        let Shrinking(mut removed) = self;
        if removed.is_empty() {
            return Ok(());
        }
        let live = namespace.own::<Pod>().await?;
        removed.retain(|pod| {
            live.iter().all(|other| other.metadata.uid != pod.metadata.uid || other.is_being_deleted())
        });

        let mut records = read(namespace).await?;
        records.retain(|name, _| removed.iter().any(|pod| pod.member() == name));
        for pod in &removed {
            let uids = &mut records.entry(pod.member().to_owned()).or_default().removed_pods;
            uids.insert(0, pod.metadata.uid.clone().unwrap_or_default());
            uids.truncate(LIST_LENGTH_MAX);
        }
        write(namespace, records).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Facts, File};
    use crate::names::ONE_OFF;
    use crate::testing::{self, workload};

    #[test]
    fn the_files_of_leaving_and_vanished_services_are_discarded_once() {
        let named = |name: &str| workload(json!({"metadata": {"name": name}}));
        let one_off = workload(json!({"metadata": {"name": "web-run-1", "labels": {ONE_OFF: "web"}}}));
        let records = [("stays", false), ("vanished", false), ("removed", true)]
            .map(|(name, removed)| (name.to_owned(), FilesRecord { removed, ..FilesRecord::default() }));

        let written =
            removals(&records.into(), &[named("stays"), named("leaves")], &[named("leaves"), one_off]);

        assert_eq!(written.keys().collect::<Vec<_>>(), ["leaves", "vanished"]);
        assert!(written.values().all(|record| record.removed && record.generation > 0));
    }

    /// The service `web` with a secret from a file, and with the keys in `changes`.
    fn unit(changes: Value, secret: &str) -> Unit {
        let mut web = json!({"image": "app", "restart": "always", "secrets": [{"source": "key"}]});
        web.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let project = json!({"name": "blog", "services": {"web": web}, "secrets": {"key": {"file": "/key"}}});

        let mut facts = Facts::default();
        facts.files.insert("secrets.key".into(), File { bytes: secret.into(), mode: 0o644, uid: 0, gid: 0 });
        crate::convert::convert(&testing::project(project), &facts).units.remove(0)
    }

    #[test]
    fn files_stay_through_the_changes_for_which_docker_keeps_a_container() {
        let live = unit(json!({}), "first");
        let last = record_for(&live, None, None);

        for (case, planned, stay) in [
            ("nothing", unit(json!({}), "first"), true),
            ("the content of a secret", unit(json!({}), "second"), true),
            ("the replicas", unit(json!({"scale": 2}), "first"), true),
            ("a variable", unit(json!({"environment": {"A": "b"}}), "first"), false),
            ("the host name", unit(json!({"hostname": "other"}), "first"), false),
            ("the image", unit(json!({"image": "app:2"}), "first"), false),
        ] {
            let next = record_for(&planned, Some(&live.workload), Some(&last));

            assert_eq!(next.generation == last.generation, stay, "{case}");
            assert_eq!(next.revisions.contains(&last.revisions[0]), stay, "{case}");
        }
    }

    #[test]
    fn an_unchanged_service_without_a_record_keeps_its_files() {
        let live = unit(json!({}), "first");
        assert_eq!(record_for(&live, Some(&live.workload), None).generation, 0);
    }

    #[test]
    fn the_generation_rises_although_the_last_clock_was_ahead() {
        let last = FilesRecord { generation: i64::MAX - 1, ..FilesRecord::default() };
        assert_eq!(next_generation(Some(&last)).generation, i64::MAX);
    }
}
