//! Ephemeral storage limits of pods and containers.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{empty_dirs, evict, runs_on};
use crate::kubelet::Kubelet;
use crate::pod::spec;
use crate::quantity;
use crate::server::stats::{self, Usage};
use crate::volumes::usage::files;

/// Bytes used, by name.
type Used = BTreeMap<String, u64>;

/// Evicts pods that exceed their local storage limits.
pub async fn enforce(kubelet: &Kubelet) {
    let mut usage: Option<Vec<Usage>> = None;
    for handle in kubelet.pods.list() {
        if !runs_on(&handle) {
            continue;
        }
        // Decoding is expensive, and most pods have no storage limits.
        let body = handle.encoded();
        let containers_limited = memchr_contains(&body.body, b"\"ephemeral-storage\"");
        if !containers_limited && !memchr_contains(&body.body, b"\"sizeLimit\"") {
            continue;
        }
        let Some(pod) = handle.decode() else { continue };
        let mut containers = Used::new();
        if containers_limited {
            if usage.is_none() {
                usage = stats::usage(kubelet).await.ok();
            }
            let logs = crate::pod::sandbox::log_dir(&kubelet.config, &pod);
            for container in &spec::spec(&pod).containers {
                let own = |u: &&Usage| u.uid == handle.uid && u.container == container.name;
                let layer = usage.iter().flatten().find(own).map_or(0, |u| u.layer);
                containers.insert(container.name.clone(), layer + files(&logs.join(&container.name)).0);
            }
        }
        let base = empty_dirs(kubelet, &handle.uid);
        let on_disk = |v: &&Volume| {
            v.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref().is_none_or(str::is_empty))
        };
        let volumes = spec::spec(&pod).volumes.iter().flatten().filter(on_disk);
        let names: Vec<String> = volumes.map(|v| v.name.clone()).collect();
        let measure =
            move || Ok(names.iter().map(|name| (name.clone(), files(&base.join(name)).0)).collect::<Used>());
        let volumes = crate::files::blocking(measure).await.unwrap_or_default();
        if let Some((signal, message)) = over_limits(&pod, &volumes, &containers) {
            kubelet.metrics.evicted(signal);
            evict(kubelet, &handle, message, 1);
        }
    }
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
        .filter_map(|c| {
            let limit = c.resources.as_ref()?.limits.as_ref()?.get("ephemeral-storage")?;
            Some((c.name.as_str(), Quantity::parse(&limit.0).ok()?))
        })
        .collect();
    let limit = limits.iter().map(|(_, limit)| *limit).reduce(|a, b| a + b)?;
    let used: u64 = volumes.values().chain(containers.values()).sum();
    if used > u64::try_from(limit.value()).unwrap_or(0) {
        let message =
            format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ");
        return Some(("ephemeralpodfs.limit", message));
    }
    limits.into_iter().find_map(|(name, limit)| {
        let exceeded = limit.value() > 0 && *containers.get(name)? > limit.value() as u64;
        let limit = limit.to_string();
        let message = format!("Container {name} exceeded its local ephemeral storage limit {limit:?}. ");
        exceeded.then_some(("ephemeralcontainerfs.limit", message))
    })
}

fn memchr_contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|w| w == needle)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn exceeded_storage_limits_are_identified() {
        let pod: Pod = serde_json::from_value(json!({"spec": {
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
}
