//! Containers' resource usage, as the runtime measures it.

use cri::{Cri, api};
use jiff::Timestamp;

use crate::model::pods::Pods;

#[derive(Default)]
pub struct Usage {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub container: String,
    pub id: String,
    pub at: Timestamp,
    pub cpu_nanos: u64,
    pub memory: api::MemoryUsage,
    /// The bytes in the writable layer. This and `inodes` can be minutes old until `LayerSizes` updates them.
    pub layer: u64,
    pub inodes: u64,
}

/// The usage of running containers. Exited ones have no CPU sample, which would void that of their whole pod.
pub async fn usage(cri: &Cri, pods: &Pods) -> cri::Result<Vec<Usage>> {
    let mut usage = usage_with_exited(cri).await?;
    usage.retain(|u| {
        let observed = pods.get(&u.uid).map(|handle| handle.observed());
        u.at > Timestamp::UNIX_EPOCH && observed.is_some_and(|o| o.by_id(&u.id).is_some_and(|i| i.running()))
    });
    Ok(usage)
}

/// Exited containers still have layers on the disk.
pub async fn usage_with_exited(cri: &Cri) -> cri::Result<Vec<Usage>> {
    let stats = cri.container_stats().await?;
    Ok(stats
        .into_iter()
        .filter_map(|s| {
            let attributes = s.attributes?;
            let label = |key: &str| attributes.labels.get(key).cloned().unwrap_or_default();
            let cpu = s.cpu.unwrap_or_default();
            let layer = s.writable_layer.unwrap_or_default();
            Some(Usage {
                namespace: label(cri::POD_NAMESPACE_LABEL),
                pod: label(cri::POD_NAME_LABEL),
                uid: label(cri::POD_UID_LABEL),
                container: label(cri::CONTAINER_NAME_LABEL),
                id: attributes.id,
                at: crate::model::observed::timestamp(cpu.timestamp),
                cpu_nanos: cpu.usage_core_nano_seconds.map_or(0, |v| v.value),
                memory: s.memory.unwrap_or_default(),
                layer: layer.used_bytes.map_or(0, |v| v.value),
                inodes: layer.inodes_used.map_or(0, |v| v.value),
            })
        })
        .collect())
}

pub fn value(v: &Option<api::UInt64Value>) -> u64 {
    v.as_ref().map_or(0, |v| v.value)
}
