//! Has a node on another machine check the sources of bind mounts. A missing one would be mounted as an empty directory.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::value::Read;
use serde_json::{Value, json};

use super::namespace::{Namespace, POLL_INTERVAL};
use crate::convert::helper_container;
use crate::model::{Facts, creates_source};
use crate::names::digest;

const TIMEOUT: Duration = Duration::from_secs(90);

pub async fn check(namespace: &Namespace, project: &Value, facts: &Facts) -> Result<()> {
    let sources = sources(project);
    if sources.is_empty() {
        return Ok(());
    }

    let node = facts.settings.node.as_deref().unwrap_or_default();
    let pod = probe(&namespace.name, node, &sources);
    // The project's own namespace may not exist yet.
    let system = namespace.other("kube-system");
    system.delete(system.live(&pod).await?.as_slice()).await?;
    let pod = system.apply(&pod).await?;

    let outcome = wait_for_mounts(&system, &pod).await;
    system.delete(&[pod]).await?;
    outcome.with_context(|| format!("nothing was changed: check the bind mounts on the node {node}"))
}

/// The `hostPath` type of each source that is a file or a directory, as far as this machine shows that.
fn sources(project: &Value) -> BTreeMap<&str, &'static str> {
    let mounts = project.entries("services").flat_map(|(_, service)| service.list("volumes"));
    let typed = mounts.filter(|mount| mount["type"] == "bind").filter_map(|mount| {
        let path = mount.text("source");
        match std::fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => Some((path, "File")),
            Ok(metadata) => metadata.is_dir().then_some((path, "Directory")),
            Err(_) => creates_source(mount).then_some((path, "Directory")),
        }
    });
    typed.collect()
}

/// A pod that mounts the sources and does nothing.
fn probe(project: &str, node: &str, sources: &BTreeMap<&str, &str>) -> Value {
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

    let spec = json!({"nodeName": node, "restartPolicy": "Never", "automountServiceAccountToken": false,
        "terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("isopod-binds-{project}")}, "spec": spec})
}

async fn wait_for_mounts(namespace: &Namespace, pod: &Value) -> Result<()> {
    let begun = Instant::now();
    loop {
        let events = namespace.events(pod).await?;
        if let Some(event) = events.iter().find(|event| event["reason"] == "FailedMount") {
            bail!("{}. Create it on the node, or copy it there", event.text("message"));
        }
        // The kubelet turns to the container only when all volumes are set up.
        if events.iter().any(|event| !event.text("involvedObject.fieldPath").is_empty()) {
            return Ok(());
        }

        ensure!(begun.elapsed() < TIMEOUT, "it did not answer:\n{}", namespace.explain(pod).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_must_have_what_would_be_created_empty() {
        let volumes = ["/", "/absent", "/dev/null", "/proc/version"]
            .map(|path| json!({"type": "bind", "source": path, "bind": {}}));
        let project = json!({"services": {"web": {"volumes": volumes}}});
        assert_eq!(
            sources(&project),
            [("/", "Directory"), ("/absent", "Directory"), ("/proc/version", "File")].into()
        );
    }
}
