//! Has a node on another machine check the sources of bind mounts. A missing one would be mounted as an empty directory.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use client::{JsonApi, Selection};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{self, Pod};
use serde_json::{Value, json};

use super::changes::{self, POLL_INTERVAL, explain, find_live};
use super::project::{HELPER_NAMESPACE, Namespace};
use crate::convert::{helper_container, helper_pod};
use crate::file::{Project, Service};
use crate::model::Facts;
use crate::names::digest;
use crate::object::{Meta, Object};

const TIMEOUT: Duration = Duration::from_secs(90);
/// Each probe is a pod, which counts towards the node's limit.
const PROBES_AT_ONCE: usize = 8;

pub async fn check(namespace: &Namespace, project: &Project, facts: &Facts) -> Result<()> {
    let sources = sources(project);
    if sources.is_empty() {
        return Ok(());
    }

    let node = facts.settings.node.as_deref().unwrap_or_default();
    let checking = async {
        match mount_failure(namespace, node, &sources).await? {
            Some(message) => bail!("{message}. Create it on the node, or copy it there"),
            None => Ok(()),
        }
    };
    checking.await.with_context(|| format!("nothing was changed: check the bind mounts on the node {node}"))
}

/// Those of `paths` that are directories on `node`.
pub async fn existing_directories(
    namespace: &Namespace,
    node: &str,
    paths: Vec<String>,
) -> Result<Vec<String>> {
    let mut existing = Vec::new();
    for some in paths.chunks(PROBES_AT_ONCE) {
        let probes = some
            .iter()
            .map(async |path| mount_failure(namespace, node, &[(path.as_str(), "Directory")].into()).await);
        // All are awaited, so that each deletes its pod.
        for (path, failure) in some.iter().zip(join_all(probes).await) {
            existing.extend(failure?.is_none().then(|| path.clone()));
        }
    }
    Ok(existing)
}

/// Warns if what the containers write to bind mounts stays on `node`, as in a test cluster.
pub fn warn_of_copies(machine: &impl crate::Machine, project: &Project, node: &str) {
    let mounts = project.services.values().flat_map(Service::bind_mounts);
    let written = mounts.filter(|mount| !mount.read_only && !mount.is_engine_socket());
    let paths: std::collections::BTreeSet<&str> = written.map(|mount| mount.source.as_str()).collect();

    if let Some(command) = machine.command_to_share(node, &Vec::from_iter(paths)) {
        terminal::note!(
            "warning: what the containers write to their bind mounts stays in the test cluster, and goes with it. \
             To have it on this machine, run this, and then recreate the containers: {command}"
        );
    }
}

/// The kubelet's message if `node` cannot mount one of the `sources`, which are paths with their `hostPath` types.
async fn mount_failure(
    namespace: &Namespace,
    node: &str,
    sources: &BTreeMap<&str, &str>,
) -> Result<Option<String>> {
    let pod = probe(&namespace.name, node, sources);
    let api = &namespace.api;
    changes::delete(api, find_live::<Pod>(api, &pod).await?.as_slice()).await?;
    let pod = changes::apply(api, &pod).await?;

    let outcome = wait_for_mounts(api, &pod).await;
    changes::delete(api, &[pod]).await?;
    outcome
}

/// The `hostPath` type of each source that is a file or a directory, as far as this machine shows that.
fn sources(project: &Project) -> BTreeMap<&str, &'static str> {
    let typed = project.services.values().flat_map(Service::bind_mounts).filter_map(|mount| {
        let path = mount.source.as_str();
        match std::fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => Some((path, "File")),
            Ok(metadata) => metadata.is_dir().then_some((path, "Directory")),
            Err(_) => mount.creates_source().then_some((path, "Directory")),
        }
    });
    typed.collect()
}

/// A pod that mounts the sources and does nothing.
fn probe(project: &str, node: &str, sources: &BTreeMap<&str, &str>) -> Object {
    let volumes: Value = sources
        .iter()
        .map(|(path, kind)| json!({"name": digest(path), "hostPath": {"path": path, "type": kind}}))
        .collect();
    let mut container = helper_container("check", &[]);
    container["volumeMounts"] = sources
        .keys()
        .map(
            |path| json!({"name": digest(path), "mountPath": format!("/{}", digest(path)), "readOnly": true}),
        )
        .collect();

    let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 0, "volumes": volumes});
    let name = format!("isopod-binds-{project}-{}", digest(&json!(sources).to_string()));
    helper_pod(HELPER_NAMESPACE, &name, container, spec)
}

async fn wait_for_mounts(api: &JsonApi, pod: &Object) -> Result<Option<String>> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let about_pod = Selection::namespace(pod.namespace()).with_fields(format!("involvedObject.uid={uid}"));
    let begun = Instant::now();
    loop {
        let events = api.list_objects::<v1::Event>(&about_pod).await?;
        if let Some(event) = events.iter().find(|event| event.reason.as_deref() == Some("FailedMount")) {
            return Ok(Some(event.message.clone().unwrap_or_default()));
        }
        // The kubelet turns to the container only when all volumes are set up.
        if events.iter().any(|event| event.involved_object.field_path.is_some()) {
            return Ok(None);
        }

        ensure!(begun.elapsed() < TIMEOUT, "it did not answer:\n{}", explain(api, pod).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn the_node_must_have_what_would_be_created_empty() {
        let volumes = ["/", "/absent", "/dev/null", "/proc/version"]
            .map(|path| json!({"type": "bind", "source": path, "bind": {}}));
        let project = testing::project(json!({"services": {"web": {"volumes": volumes}}}));
        assert_eq!(
            sources(&project),
            [("/", "Directory"), ("/absent", "Directory"), ("/proc/version", "File")].into()
        );
    }
}
