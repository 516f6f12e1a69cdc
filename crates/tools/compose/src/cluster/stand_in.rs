//! A pod that holds the volumes of a service without a container, so that `cp` can read them.

use std::path::{Component, Path};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use application::Workload;
use client::JsonApi;
use k8s_openapi::api::core::v1::{self, Pod};
use serde_json::json;

use super::changes::{POLL_INTERVAL, explain, find_live};
use super::state::{has_ended, is_running};
use crate::convert::{helper_container, helper_pod};
use crate::names::{SERVICE_LABEL, digest};
use crate::object::{Meta, Object, mounts_in, volumes_in};

const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Ends the pod of a command that was interrupted.
const LIFETIME_SECONDS: u32 = 6 * 3600;
/// The kubelet provides the paths below it only to a service's own pods.
const PROVIDED: &str = "/run/isopod-compose";

/// Fails unless everything at `path` is in a volume that another pod can mount.
pub fn pod(workload: &Workload, path: &str) -> Result<Object> {
    let path = Path::new("/").join(path);
    ensure!(!path.components().any(|part| part == Component::ParentDir), "write the path without ..");

    let original = &workload.template.spec;
    let above = mounts_in(original).filter(|mount| path.starts_with(&mount.mount_path));
    let nearest = above.max_by_key(|mount| mount.mount_path.len()).with_context(|| {
        format!("{} is in no volume, so it can be copied only while the service runs", path.display())
    })?;
    let mut mounts = Vec::from_iter(mounts_in(original).cloned());
    mounts.retain(|mount| mount == nearest || Path::new(&mount.mount_path).starts_with(&path));
    for mount in &mut mounts {
        mount.read_only = Some(true);
        // The expression is a replica's number, and the first replica is meant.
        if mount.sub_path_expr.take().is_some() {
            mount.sub_path = Some("0".into());
        }
    }

    let mut volumes = Vec::from_iter(volumes_in(original).cloned());
    volumes.retain(|volume| mounts.iter().any(|mount| mount.name == volume.name));
    ensure!(
        volumes.iter().all(is_lasting),
        "{} has files that only a container of the service can reach. Start it, or use run -v",
        path.display()
    );

    let name = format!("isopod-cp-{}", digest(&jiff::Timestamp::now().to_string()));
    let mut container = helper_container(&name, &["idle"]);
    container["volumeMounts"] = json!(mounts);
    let spec = json!({"activeDeadlineSeconds": LIFETIME_SECONDS, "terminationGracePeriodSeconds": 1,
        "volumes": volumes, "affinity": original.as_ref().map(|spec| &spec.affinity)});

    let mut pod = helper_pod(workload.namespace(), &name, container, spec);
    pod.set_label(SERVICE_LABEL, name);
    pod.metadata.owner_references = Some(vec![workload.as_owner()]);
    Ok(pod)
}

fn is_lasting(volume: &v1::Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.host_path.as_ref().is_some_and(|host| !host.path.starts_with(PROVIDED))
}

/// Returns the pod once it runs.
pub async fn started(api: &JsonApi, pod: &Object) -> Result<Pod> {
    let begun = Instant::now();
    loop {
        let live = find_live(api, pod).await?.context("the pod for the copy was deleted")?;
        if is_running(&live) {
            return Ok(live);
        }

        let may_start = !has_ended(&live) && begun.elapsed() < START_TIMEOUT;
        ensure!(may_start, "the pod for the copy did not start:\n{}", explain(api, pod).await);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn only_files_that_outlast_the_container_are_offered() {
        let mounts = [("data", "/data"), ("photos", "/data/a/photos"), ("cache", "/data/cache")]
            .map(|(name, path)| json!({"name": name, "mountPath": path}));
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "photos", "hostPath": {"path": "/srv"}}, {"name": "cache", "emptyDir": {}}]);
        let spec = json!({"containers": [{"volumeMounts": mounts}], "volumes": volumes});
        let workload = testing::workload(json!({"spec": {"template": {"spec": spec}}}));

        for (path, count) in [("data/file", 1), ("/data/a/.", 2), ("/data/a/photos/cat", 1)] {
            assert_eq!(
                pod(&workload, path).unwrap().body["spec"]["volumes"].as_array().unwrap().len(),
                count,
                "{path}"
            );
        }
        for path in ["/", "/database", "/data", "/data/cache/a", "/data/../etc"] {
            assert!(pod(&workload, path).is_err(), "{path}");
        }
    }
}
