//! Compose projects, as backups and moves see them: their files, and the node to which all their pods are tied.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
pub use application::compose::Settings as Project;
use application::compose::{LAST_COMMAND, SETTINGS};
use client::{Resource, unless_absent};
use k8s_openapi::api::core::v1::{NodeAffinity, NodeSelector, NodeSelectorTerm};
use pod_options::GROUP_LABEL;
use serde_json::{Value, json};
use volume_copy::host_paths;

use crate::connection::Connection;
use crate::pods::delete_pod;
use crate::system_paths::is_interface;
use crate::typed::{Job, Namespace, Node, Pod};
use crate::volumes::{Volume, equals, host_mounts};
use crate::wait::{CONTROLLER_TIMEOUT, Wait, wait_until};
use crate::workloads::Workload;

/// Whether a pod or a pod template belongs to a service of a Compose project.
pub fn is_service(pod: &Pod) -> bool {
    pod.label(GROUP_LABEL).is_some()
}

/// The message for a Compose project's settings that cannot be parsed. It leaves out the error's text, which can quote
/// the annotation.
pub fn malformed_settings(error: &serde_json::Error) -> String {
    format!("the namespace's annotation {SETTINGS} is malformed at column {}", error.column())
}

/// Records in this machine's data directory that `file` belongs to the Compose project in `namespace`, so that backups
/// save the file.
pub fn declare_project_file(data_dir: &Path, namespace: &str, file: &str) -> Result<()> {
    let records = data_dir.join(host_paths::RECORDS);
    host_paths::declare(Path::new(file), namespace, &records)
        .with_context(|| format!("write to {}", records.display()))
}

/// The Compose settings of the `stored` namespace, if `compose down --volumes` has removed them from the `live`
/// namespace. Otherwise `None`. Without the settings, backups would not save the bind mounts of the restored services.
pub fn forgotten_settings<'a>(stored: &'a Namespace, live: &Namespace) -> Option<&'a str> {
    let is_down = live.annotation(LAST_COMMAND).is_some_and(|command| command.starts_with("down "));
    let is_forgotten =
        is_down && Project::of(&live.metadata).is_none_or(|project| project.directory.is_none());
    stored
        .annotation(SETTINGS)
        .filter(|settings| is_forgotten && live.annotation(SETTINGS) != Some(*settings))
}

/// Writes a Compose project's settings to the annotation of its namespace.
pub fn store_settings(api: &Connection, namespace: &str, settings: &str) -> Result<()> {
    let scope = api.get_object::<Namespace>(None, namespace).wait()?;
    api.patch_object(&scope, &json!({"metadata": {"annotations": {SETTINGS: settings}}})).wait()?;
    Ok(())
}

/// The Jobs of all Compose projects, which stand for the services that run only once. Jobs that are being deleted are
/// left out.
pub fn jobs(api: &Connection) -> Result<Vec<Job>> {
    let mut jobs = api.list_all::<Job>().wait()?;
    jobs.retain(|job| {
        let project = job
            .spec
            .as_ref()
            .and_then(|spec| crate::typed::label(spec.template.metadata.as_ref()?, GROUP_LABEL));
        project.is_some() && !job.is_terminating()
    });
    Ok(jobs)
}

/// The Jobs of Compose services that have an active pod. Each Job would fail for good if its pod were merely stopped.
pub fn running_jobs(api: &Connection) -> Result<Vec<Job>> {
    let is_active = |job: &Job| job.status.as_ref().is_some_and(|status| status.active > Some(0));
    Ok(jobs(api)?.into_iter().filter(is_active).collect())
}

/// The node affinity that ties a pod to `node`, in the form that a Compose project's pods have.
pub fn affinity_for(node: &str) -> NodeAffinity {
    let term =
        NodeSelectorTerm { match_fields: Some(vec![equals("metadata.name", node)]), match_expressions: None };
    let required = Some(NodeSelector { node_selector_terms: vec![term] });
    NodeAffinity { required_during_scheduling_ignored_during_execution: required, ..NodeAffinity::default() }
}

/// The namespaces of the Compose projects that must follow the `moving` volumes to the node `target`. Fails if a
/// project would leave files behind: a host path, or one of its volumes among `bound` (the volumes that have claims)
/// that is neither moving nor on `target`.
pub fn following(
    workloads: &[Workload],
    moving: &[Volume],
    bound: &[Volume],
    target: &str,
) -> Result<BTreeSet<String>> {
    let mut projects = BTreeSet::new();

    for workload in workloads.iter().filter(|workload| is_service(&workload.pod)) {
        let project = workload.pod.namespace();
        let is_own = |volume: &&Volume| volume.claim().0 == project;
        if !moving.iter().any(|volume| is_own(&volume)) {
            continue;
        }

        let exists_only_on_its_node =
            |path: &str| !is_interface(path) || pod_options::claim_at(path).is_some();
        if let Some(mount) =
            host_mounts(&workload.pod).iter().find(|mount| exists_only_on_its_node(&mount.path))
        {
            bail!(
                "the Compose project {project} cannot leave its node, because {} mounts {}",
                workload.name(),
                mount.path
            );
        }

        for volume in bound.iter().filter(is_own) {
            ensure!(
                volume.node() == target || moving.iter().any(|other| other.name() == volume.name()),
                "the Compose project {project} also has {volume}. Name that claim too"
            );
        }

        projects.insert(project.to_owned());
    }
    Ok(projects)
}

/// Ties the services of the Compose project in `namespace` to another node. The call can be repeated safely. Jobs
/// cannot be changed, and stay as they are.
pub fn repin(api: &Connection, namespace: &str, node: &str) -> Result<()> {
    let scope = api.find_object::<Namespace>(None, namespace).wait()?.unwrap_or_default();
    let Some(settings) = scope.annotation(SETTINGS) else { return Ok(()) };

    let affinity = affinity_for(node);
    let patch = json!({"spec": {"template": {"spec": {"affinity": {"nodeAffinity": affinity}}}}});
    for plural in ["deployments", "statefulsets"] {
        let resource = Resource::new("apps", "v1", plural);
        let workloads = Workload::among(&api.list(&resource.path(Some(namespace))).wait()?)?;
        for workload in workloads.iter().filter(|workload| is_service(&workload.pod)) {
            unless_absent(
                api.merge_patch(&resource.object_path(Some(namespace), workload.name())?, &patch).wait(),
            )?;
        }
    }

    let nodes = api.list_all::<Node>().wait()?;
    let has_kubelet = |pod: &Pod| nodes.iter().any(|node| pod.is_on(node.name()));
    let is_stale = |pod: &Pod| {
        let is_orphan = pod.node().is_some() && !has_kubelet(pod);
        is_service(pod)
            && (pod.is_controlled_by("StatefulSet") || pod.is_controlled_by("ReplicaSet") && is_orphan)
            && pod.spec().affinity.as_ref().and_then(|own| own.node_affinity.as_ref()) != Some(&affinity)
    };

    // A StatefulSet does not replace a pod that has never become ready. A Deployment with `Recreate` waits for the end
    // of its old pod, which no kubelet confirms.
    wait_until("the project's pods are replaced", CONTROLLER_TIMEOUT, || {
        let mut stale = api.list_in::<Pod>(namespace).wait()?;
        stale.retain(is_stale);
        stale.iter().try_for_each(|pod| delete_pod(api, pod, (!has_kubelet(pod)).then_some(0)))?;
        Ok(stale.is_empty())
    })?;

    // The settings are edited as plain JSON, so that keys which a later release has added are kept.
    let mut settings: serde_json::Map<String, Value> = serde_json::from_str(settings)?;
    if let Some(Value::String(former)) = settings.insert("node".into(), node.into())
        && api.node(&former)?.is_some()
    {
        settings.entry("filesNode").or_insert(former.into());
    }
    store_settings(api, namespace, &json!(settings).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_project_moves_only_with_all_its_files() {
        let volumes = ["a", "b"].map(|name| {
            Volume(typed(json!({"metadata": {"name": name}, "spec": {"claimRef": {"namespace": "shop"}}})))
        });

        for (path, moving, follows) in [
            ("/etc/localtime", 2, Some(1)),
            ("/etc/localtime", 1, None),
            ("/srv", 2, None),
            ("/run/isopod-compose/claims/media/films", 2, None),
            ("/srv", 0, Some(0)),
        ] {
            let service = json!({"metadata": {"namespace": "shop", "labels": {GROUP_LABEL: "shop"}},
                "spec": {"containers": [], "volumes": [{"hostPath": {"path": path}}]}});
            let projects =
                following(&Workload::among(&[service]).unwrap(), &volumes[..moving], &volumes, "target");
            assert_eq!(projects.ok().map(|projects| projects.len()), follows);
        }
    }

    #[test]
    fn a_restore_brings_back_only_the_settings_that_down_has_forgotten() {
        let namespace = |command: &str, settings: &str| {
            let annotations = json!({LAST_COMMAND: command, SETTINGS: settings});
            Namespace::new(json!({"metadata": {"name": "shop", "annotations": annotations}})).unwrap()
        };
        let stored = namespace("up 1", r#"{"directory":"/srv"}"#);

        for (command, settings, returns) in [
            ("down 2", "", true),
            ("down 2", r#"{"node":"one"}"#, true),
            ("down 2", r#"{"directory":"/home"}"#, false),
            ("", "", false),
        ] {
            let live = namespace(command, settings);
            assert_eq!(forgotten_settings(&stored, &live).is_some(), returns, "{command} {settings}");
        }
    }
}
