//! Reports what the node sees of a container. This gathers the runtime's records, and `pod_report` looks at the rest.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::core::v1::{Container, Pod};
use pod_report::{Origin, Query, Report, Sources};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::route::PodName;
use super::{Answer, Dependencies, as_json, failed, find_pod, get, refuse};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::volumes::objects::Kind;

const TIMEOUT: Duration = Duration::from_secs(15);

/// Each report that is being collected takes a thread, which pods' workers need too.
static TURNS: Semaphore = Semaphore::const_new(8);

pub async fn serve(deps: &Dependencies, pod: &PodName, container: &str, parameters: &super::Query) -> Answer {
    let query = get(parameters, pod_report::PARAMETER).unwrap_or_default().parse::<Query>();
    let query = query.map_err(|error| refuse(StatusCode::BAD_REQUEST, error.to_string()))?;
    let handle = find_pod(deps, pod)?;
    let pod = handle.decode().ok_or_else(|| failed("the Pod object cannot be decoded"))?;
    let Some((_, container)) = spec::find(&pod, container) else {
        return Err(refuse(StatusCode::NOT_FOUND, format!("container {container:?} not found")));
    };

    let mut report = handle.progress.report();
    if query != Query::Progress {
        match tokio::time::timeout(TIMEOUT, collect(deps, &handle, &pod, &container, query.clone())).await {
            Ok(Ok(collected)) => report = collected,
            Ok(Err(error)) => report.unobserved.push(format!("{query}: {error}")),
            Err(_) => report.unobserved.push(format!("{query}: the node or its runtime is too slow")),
        }
    }
    Ok(as_json(&serde_json::to_value(report).map_err(failed)?))
}

/// The JSON document in a verbose status.
fn document(info: &BTreeMap<String, String>) -> Value {
    info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

async fn collect(
    deps: &Dependencies,
    handle: &PodHandle,
    pod: &Pod,
    container: &Container,
    query: Query,
) -> anyhow::Result<Report> {
    let turn = TURNS.acquire().await?;
    let observed = handle.observed();
    let mut sources = from_spec(pod, container);

    if let Some(sandbox) = observed.sandboxes.first() {
        sources.sandbox_id.clone_from(&sandbox.id);
        sources.sandbox = document(&deps.cri.sandbox_details(&sandbox.id).await?.info);
    }
    if let Some(instance) = observed.newest(&container.name) {
        sources.container_id.clone_from(&instance.id);
        sources.container = document(&deps.cri.container_details(&instance.id).await?.info);
        sources.started_at = instance.started_at;
        sources.memory_cgroup = deps.cgroups.container_dir("memory", pod, &instance.id);
        sources.cpu_cgroup = deps.cgroups.container_dir("cpu", pod, &instance.id);
        sources.logs.push(instance.log_path.clone().into());
        sources.logs.extend(observed.previous(&container.name).map(|run| run.log_path.clone().into()));

        if query == Query::Container {
            let id = sources.container["config"]["image"]["image"].as_str().unwrap_or(&instance.image_id);
            let running = deps.cri.image_details(id).await.unwrap_or_default();
            let named = deps.cri.image_status(container.image.as_deref().unwrap_or_default()).await;
            sources.image = document(&running.info);
            sources.is_image_outdated = running
                .image
                .zip(named.ok().flatten())
                .is_some_and(|(running, named)| running.id != named.id);
            sources.declared = declared(deps, pod, container).await;
        }
    }

    let report = handle.progress.report();
    let answer = erased::spawn_blocking(move || {
        let _turn = turn;
        sources.answer(&query, report)
    });
    Ok(answer.await?)
}

fn from_spec(pod: &Pod, container: &Container) -> Sources {
    let mut sources =
        Sources { has_runtime_class: spec::spec(pod).runtime_class_name.is_some(), ..Sources::default() };
    for mount in container.volume_mounts.iter().flatten() {
        let path = Path::new("/").join(&mount.mount_path);
        let volume = spec::spec(pod).volumes.iter().flatten().find(|volume| volume.name == mount.name);
        if volume.is_none_or(|volume| volume.config_map.is_none() && volume.host_path.is_none()) {
            sources.private_paths.push(path.clone());
        }
        sources.volumes.insert(path, mount.name.clone());
    }
    sources
}

/// The origins of the variables in the container's spec. Of two with one name, the later counts.
async fn declared(deps: &Dependencies, pod: &Pod, container: &Container) -> BTreeMap<String, Origin> {
    let mut origins = BTreeMap::new();
    for from in container.env_from.iter().flatten() {
        let (kind, name, origin) = match (&from.config_map_ref, &from.secret_ref) {
            (Some(map), _) => (Kind::ConfigMap, &map.name, Origin::ConfigMap(map.name.clone())),
            (_, Some(secret)) => (Kind::Secret, &secret.name, Origin::Secret(secret.name.clone())),
            _ => continue,
        };
        let data = deps.volumes.objects.get(kind, spec::namespace(pod), name).await.ok().flatten();
        for key in data.unwrap_or_default().keys() {
            origins.insert(format!("{}{key}", from.prefix.as_deref().unwrap_or_default()), origin.clone());
        }
    }

    for variable in container.env.iter().flatten() {
        let from = variable.value_from.clone().unwrap_or_default();
        let origin = match (from.config_map_key_ref, from.secret_key_ref) {
            (Some(map), _) => Origin::ConfigMap(map.name),
            (_, Some(secret)) => Origin::Secret(secret.name),
            _ => Origin::Pod,
        };
        origins.insert(variable.name.clone(), origin);
    }
    origins
}
