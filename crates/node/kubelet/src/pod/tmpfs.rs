//! Gives a member's first container a new tmpfs at each start: for `/dev/shm`, and for each of its own `emptyDir` volumes in
//! memory. Otherwise they would last as long as the pod, with the lock files of a container that has crashed.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use cri::api::Mount;
use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource, Pod, VolumeMount};
use pod_options::{TMPFS_ROOTS, TmpfsRoot};

use super::operations::PodContext;
use crate::model::{options, spec};
use crate::volumes::empty_dir;

const SHARED_MEMORY: &str = "/dev/shm";

/// A volume that one container has to itself.
struct Private<'a> {
    mount: &'a VolumeMount,
    source: &'a EmptyDirVolumeSource,
}

/// The volumes in memory that `container` mounts whole, and that no other container fills or reads.
fn private_volumes<'a>(pod: &'a Pod, container: &'a Container) -> Vec<Private<'a>> {
    let all = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let mounts = all.flat_map(|any| any.volume_mounts.iter().flatten());

    let private = container.volume_mounts.iter().flatten().filter_map(|mount| {
        let volume = spec::spec(pod).volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
        let source = volume.empty_dir.as_ref().filter(|source| source.medium.as_deref() == Some("Memory"))?;
        let is_whole = mount.sub_path.is_none() && mount.sub_path_expr.is_none();
        let is_alone = mounts.clone().filter(|other| other.name == mount.name).count() == 1;
        (is_whole && is_alone).then_some(Private { mount, source })
    });
    private.collect()
}

fn uses_shared_memory_of_pod(pod: &Pod, container: &Container) -> bool {
    let mut mounts = container.volume_mounts.iter().flatten();
    spec::spec(pod).host_ipc != Some(true)
        && !mounts.any(|mount| Path::new(&mount.mount_path) == Path::new(SHARED_MEMORY))
}

impl PodContext {
    /// Prepares the start of `container`. Returns its mount for `/dev/shm`, if it needs one beside those of its spec.
    pub(super) async fn renew_tmpfs(&self, container: &Container) -> Result<Option<Mount>> {
        let pod = &*self.pod;
        if options::member(pod).is_none() || container.name != options::main_container(pod) {
            return Ok(None);
        }
        let text = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(TMPFS_ROOTS));
        let roots: BTreeMap<String, TmpfsRoot> = serde_json::from_str(text.map_or("{}", String::as_str))
            .with_context(|| format!("failed to read the annotation {TMPFS_ROOTS}"))?;

        let volumes = self.volumes.lock().await;
        for Private { mount, source } in private_volumes(pod, container) {
            let Some(volume) = volumes.mounted().get(&mount.name) else { continue };
            let root = roots.get(&mount.mount_path).copied().unwrap_or_default();
            empty_dir::renew(&self.deps.volumes, pod, source, &volume.path, root)
                .map_err(|error| anyhow::anyhow!("failed to empty {}: {error}", mount.mount_path))?;
        }

        if !uses_shared_memory_of_pod(pod, container) {
            return Ok(None);
        }
        let path = empty_dir::renew_shared_memory(&self.deps.volumes, pod)
            .map_err(|error| anyhow::anyhow!("failed to empty {SHARED_MEMORY}: {error}"))?;
        Ok(Some(Mount {
            container_path: SHARED_MEMORY.into(),
            host_path: path.to_string_lossy().into_owned(),
            selinux_relabel: true,
            ..Mount::default()
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        apimachinery::object::typed(&json!({"spec": spec})).unwrap()
    }

    #[test]
    fn a_volume_that_another_container_fills_is_not_emptied() {
        let in_memory = |name: &str| json!({"name": name, "emptyDir": {"medium": "Memory"}});
        let pod = pod(json!({
            "volumes": [in_memory("own"), in_memory("filled"), in_memory("part"), {"name": "disk", "emptyDir": {}}],
            "initContainers": [{"name": "setup", "volumeMounts": [{"name": "filled"}]}],
            "containers": [{"name": "web", "volumeMounts":
                [{"name": "own"}, {"name": "filled"}, {"name": "part", "subPath": "a"}, {"name": "disk"}]}]}));

        let private = private_volumes(&pod, &spec::spec(&pod).containers[0]);
        assert_eq!(private.iter().map(|volume| &volume.mount.name).collect::<Vec<_>>(), ["own"]);
    }

    #[test]
    fn the_shared_memory_of_the_host_or_of_a_volume_is_not_replaced() {
        for (host_ipc, path, expected) in
            [(false, "/data", true), (true, "/data", false), (false, "/dev/shm/", false)]
        {
            let container = json!({"name": "web", "volumeMounts": [{"name": "v", "mountPath": path}]});
            let pod = pod(json!({"hostIPC": host_ipc, "containers": [container]}));
            assert_eq!(uses_shared_memory_of_pod(&pod, &spec::spec(&pod).containers[0]), expected, "{path}");
        }
    }
}
