//! Ephemeral storage limits of pods and containers.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, Volume};
use pod_rules::Asks;

use super::{Cause, empty_dirs, evict, hosts_file, may_evict, runs_on, same_disk};
use crate::model::pods::PodHandle;
use crate::model::{quantity, spec};
use crate::node::ReclaimDependencies;
use crate::runtime::layer_sizes::SHORT_WAIT;
use crate::runtime::stats::{self, Usage};
use crate::volumes::usage::files;

/// Bytes used, by name.
type Used = BTreeMap<String, u64>;

/// Evicts pods that exceed their local storage limits, and returns them.
pub async fn enforce(deps: &ReclaimDependencies) -> Vec<Arc<PodHandle>> {
    if !deps.config.local_storage_capacity_isolation {
        return Vec::new();
    }
    let mut evicted = Vec::new();
    let mut usage: Option<Vec<Usage>> = None;
    for handle in deps.pods.list() {
        if !runs_on(&handle) {
            continue;
        }
        // Decoding is expensive, and most pods have no storage limits.
        let body = handle.encoded();
        let containers_limited = may_limit_containers(&handle);
        if !containers_limited && !memchr_contains(&body.body, b"\"sizeLimit\"") {
            continue;
        }
        let Some(pod) = handle.decode().filter(|pod| may_evict(&handle, pod)) else { continue };
        let (mut containers, mut layers) = (Used::new(), Used::new());
        if containers_limited {
            if usage.is_none() {
                usage = Some(limited_containers(deps).await);
            }
            let logs = crate::pod::sandbox::log_dir(&deps.config, &pod);
            for instance in handle.observed().running() {
                let layer = usage.iter().flatten().find(|u| u.id == instance.id).map_or(0, |u| u.layer);
                layers.insert(instance.name.clone(), layer);
                containers.insert(instance.name.clone(), files(&logs.join(&instance.name)).0);
            }
        }
        let (root, measured) = (deps.config.root_dir.clone(), pod.clone());
        let mut volumes =
            crate::host::files::blocking(move || std::io::Result::Ok(volume_usage(&root, &measured)))
                .await
                .unwrap_or_default();
        let one_disk = same_disk(&deps.config.root_dir, &deps.runtime.image_dir);
        charge_layers(layers, one_disk, &mut volumes, &mut containers);
        if let Some((signal, message)) = over_limits(&pod, &volumes, &containers) {
            deps.metrics.evicted(signal);
            evict(deps, &handle, Cause::OwnLimit, message, 1);
            evicted.push(handle.clone());
        }
    }
    evicted
}

fn may_limit_containers(handle: &PodHandle) -> bool {
    memchr_contains(&handle.encoded().body, b"\"ephemeral-storage\"")
}

/// The usage of the containers whose layers may count towards a limit.
async fn limited_containers(deps: &ReclaimDependencies) -> Vec<Usage> {
    let mut usage = super::in_time(stats::usage(&deps.cri, &deps.pods)).await.unwrap_or_default();
    usage.retain(|container| deps.pods.get(&container.uid).is_some_and(|pod| may_limit_containers(&pod)));
    deps.runtime.layer_sizes.update(&deps.cri, &mut usage, SHORT_WAIT).await;
    usage
}

/// Adds the writable layers to the usage. On a separate imagefs they count only towards the pod's total, as volumes do.
fn charge_layers(layers: Used, one_disk: bool, volumes: &mut Used, containers: &mut Used) {
    for (name, bytes) in layers {
        if one_disk {
            *containers.entry(name).or_default() += bytes;
        } else {
            volumes.insert(format!("layers/{name}"), bytes);
        }
    }
}

/// The pod's volumes on the node's disk, and its hosts file under a name that no volume can have.
fn volume_usage(root: &Path, pod: &Pod) -> Used {
    let on_disk = |v: &&Volume| {
        v.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref().is_none_or(str::is_empty))
    };
    let volumes = spec::spec(pod).volumes.iter().flatten().filter(on_disk);
    let paths = volumes.map(|v| (v.name.clone(), empty_dirs(root, spec::uid(pod)).join(&v.name)));
    let hosts = ("/etc/hosts".to_owned(), hosts_file(root, spec::uid(pod)));
    paths.chain([hosts]).map(|(name, path)| (name, files(&path).0)).collect()
}

/// Returns the exceeded limit, starting with upstream's name for its kind: a volume's limit, the pod's total, or a
/// container's limit.
fn over_limits(pod: &Pod, volumes: &Used, containers: &Used) -> Option<(&'static str, String)> {
    let spec = spec::spec(pod);
    for volume in spec.volumes.iter().flatten() {
        let limit = volume.empty_dir.as_ref().and_then(|source| source.size_limit.as_ref());
        let (Some(limit), Some(used)) = (limit, volumes.get(&volume.name)) else { continue };
        if quantity::value(&limit.0).is_some_and(|l| l > 0 && *used > l as u64) {
            let message =
                format!("Usage of EmptyDir volume {:?} exceeds the limit {:?}. ", volume.name, limit.0);
            return Some(("emptydirfs.limit", message));
        }
    }
    let limits: Vec<(&str, Quantity)> = spec
        .containers
        .iter()
        .chain(
            spec::init_containers(pod)
                .iter()
                .filter(|c| spec::is_sidecar(c) || containers.contains_key(&c.name)),
        )
        .filter_map(|c| {
            let limit = c.resources.as_ref()?.limits.as_ref()?.get("ephemeral-storage")?;
            Some((c.name.as_str(), Quantity::parse(&limit.0).ok()?))
        })
        .collect();
    // Completed init containers count: what they wrote to the pod's volumes is still there.
    let total = Asks::of(pod, |resources| resources.limits.as_ref()).total().ephemeral_storage;
    let limit = Quantity::new(total, limits.first()?.1.format());
    let used: u64 = volumes.values().chain(containers.values()).sum();
    if used > u64::try_from(limit.value()).unwrap_or(0) {
        let message =
            format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ");
        return Some(("ephemeralpodfs.limit", message));
    }
    // As upstream, init containers other than sidecars are held only to the total.
    let lasting = spec::init_containers(pod).iter().filter(|c| spec::is_sidecar(c)).chain(&spec.containers);
    let mut own = limits.into_iter().filter(|(name, _)| lasting.clone().any(|c| c.name == *name));
    own.find_map(|(name, limit)| {
        let exceeded = limit.value() > 0 && *containers.get(name)? > limit.value() as u64;
        let limit = limit.to_string();
        let message = format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. ");
        exceeded.then_some(("ephemeralcontainerfs.limit", message))
    })
}

fn memchr_contains(haystack: &[u8], needle: &[u8]) -> bool {
    memchr::memmem::find(haystack, needle).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn exceeded_storage_limits_are_identified() {
        let pod: Pod = apimachinery::object::typed(&json!({"spec": {
            "containers": [
                {"name": "a", "resources": {"limits": {"ephemeral-storage": "5Mi"}}},
                {"name": "b", "resources": {"limits": {"ephemeral-storage": "20Mi"}}},
            ],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}, {"name": "w", "emptyDir": {}}],
        }}))
        .unwrap();
        for (volumes, containers, want) in [
            ([1, 1], [1, 1], None),
            ([2, 0], [9, 0], Some("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ")),
            (
                [0, 10],
                [3, 13],
                Some("Pod ephemeral local storage usage exceeds the total limit of containers 25Mi. "),
            ),
            ([0, 0], [6, 1], Some("Container a exceeded its local ephemeral storage limit \"5Mi\". ")),
        ] {
            let used = |names: [&str; 2], mebibytes: [u64; 2]| {
                names.map(str::to_owned).into_iter().zip(mebibytes.map(|m| m << 20)).collect()
            };
            let reason = over_limits(&pod, &used(["v", "w"], volumes), &used(["a", "b"], containers));
            assert_eq!(reason.as_ref().map(|(_, message)| message.as_str()), want);
        }
    }

    #[test]
    fn a_pod_may_keep_what_the_limit_of_its_init_container_allowed() {
        let limited = |name: &str, limit: &str| json!({"name": name, "resources": {"limits": {"ephemeral-storage": limit}}});
        let pod = json!({"spec": {"initContainers": [limited("download", "10Mi")],
            "containers": [limited("serve", "1Mi")], "volumes": [{"name": "v", "emptyDir": {}}]}});
        let pod: Pod = apimachinery::object::typed(&pod).unwrap();
        let running = Used::from([("serve".to_owned(), 0)]);
        for (mebibytes, want) in [(8_u64, None), (11, Some("ephemeralpodfs.limit"))] {
            let volumes = Used::from([("v".to_owned(), mebibytes << 20)]);
            assert_eq!(over_limits(&pod, &volumes, &running).map(|over| over.0), want, "{mebibytes}");
        }
    }

    #[test]
    fn sidecars_are_held_to_their_own_limit_and_other_init_containers_to_the_total() {
        let limit = |size: &str| json!({"limits": {"ephemeral-storage": size}});
        for policy in [None, Some("Always")] {
            let pod = json!({"spec": {"containers": [{"name": "main", "resources": limit("10Mi")}],
                "initContainers": [{"name": "init", "restartPolicy": policy, "resources": limit("1Mi")}]}});
            let pod: Pod = apimachinery::object::typed(&pod).unwrap();
            for (mebibytes, want) in
                [(2_u64, policy.map(|_| "ephemeralcontainerfs.limit")), (12, Some("ephemeralpodfs.limit"))]
            {
                let running = Used::from([("init".to_owned(), mebibytes << 20)]);
                assert_eq!(over_limits(&pod, &Used::new(), &running).map(|over| over.0), want, "{policy:?}");
            }
        }
    }

    #[test]
    fn a_layer_on_a_separate_imagefs_counts_only_towards_the_total() {
        let limited =
            |name: &str| json!({"name": name, "resources": {"limits": {"ephemeral-storage": "4Mi"}}});
        let pod = json!({"spec": {"containers": [limited("a"), limited("b")]}});
        let pod: Pod = apimachinery::object::typed(&pod).unwrap();
        for (one_disk, mebibytes, want) in [
            (true, 4_u64, Some("ephemeralcontainerfs.limit")),
            (false, 4, None),
            (false, 8, Some("ephemeralpodfs.limit")),
        ] {
            let used = |mebibytes: u64| Used::from([("a".to_owned(), mebibytes << 20)]);
            let (mut volumes, mut containers) = (Used::new(), used(1));
            charge_layers(used(mebibytes), one_disk, &mut volumes, &mut containers);
            let exceeded = over_limits(&pod, &volumes, &containers).map(|over| over.0);
            assert_eq!(exceeded, want, "{one_disk} {mebibytes}");
        }
    }

    /// CVE-2020-8557.
    #[test]
    fn the_hosts_file_counts_towards_the_limit_that_sidecars_share() {
        let root = tempfile::tempdir().unwrap();
        let resources = json!({"limits": {"ephemeral-storage": "64Ki"}});
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [{"name": "c"}],
            "initContainers": [{"name": "s", "restartPolicy": "Always", "resources": resources}]}});
        let pod: Pod = apimachinery::object::typed(&pod).unwrap();
        let exceeded =
            || over_limits(&pod, &volume_usage(root.path(), &pod), &Used::new()).map(|over| over.0);
        assert_eq!(exceeded(), None);
        let filling: Vec<u8> = std::iter::repeat_with(rand::random).take(128 << 10).collect();
        atomic_file::replace(&hosts_file(root.path(), "u"), &filling).unwrap();
        assert_eq!(exceeded(), Some("ephemeralpodfs.limit"));
    }
}
