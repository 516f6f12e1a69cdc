//! Resource usage of the node, pods and containers.

use std::collections::BTreeMap;
use std::fs;

use http::{Response, StatusCode};

use super::{Body, Dependencies, text};
use crate::host::machine::memory_info;
use crate::model::mounted::Mounted;
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::runtime::layer_sizes::SHORT_WAIT;
use crate::runtime::stats::Usage;
use crate::volumes::usage;

pub type Outcome<T> = Result<T, Response<Body>>;

/// The usage of running containers.
pub async fn usage(deps: &Dependencies) -> Outcome<Vec<Usage>> {
    let usage = crate::runtime::stats::usage(&deps.cri, &deps.pods).await;
    usage.map_err(|e| text(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

/// As [`usage`], with the current sizes of the writable layers.
pub async fn usage_with_layers(deps: &Dependencies) -> Outcome<Vec<Usage>> {
    let mut usage = usage(deps).await?;
    deps.runtime.layer_sizes.update(&deps.cri, &mut usage, SHORT_WAIT).await;
    Ok(usage)
}

/// Processor time since boot, all processors together.
pub fn node_cpu_nanos() -> u64 {
    let Ok(stat) = fs::read_to_string("/proc/stat") else { return 0 };
    let ticks: Vec<u64> = stat
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .skip(1)
        .filter_map(|t| t.parse().ok())
        .collect();
    // user nice system idle iowait irq softirq steal; idle and iowait do not count as usage.
    let busy: u64 =
        ticks.iter().take(8).enumerate().filter(|(i, _)| *i != 3 && *i != 4).map(|(_, t)| t).sum();
    busy * (1_000_000_000 / 100)
}

pub fn node_memory(deps: &Dependencies) -> (u64, u64) {
    let available = memory_info("MemAvailable").unwrap_or(0);
    (deps.machine.memory_bytes.saturating_sub(available), available)
}

/// The swap space in use and the free one.
pub fn node_swap(deps: &Dependencies) -> (u64, u64) {
    let free = memory_info("SwapFree").unwrap_or(0);
    (deps.machine.swap_bytes.saturating_sub(free), free)
}

/// An interface's receive or transmit counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

pub struct Interface {
    pub name: String,
    pub received: Traffic,
    pub sent: Traffic,
}

/// The interfaces but loopback, from `/proc/net/dev` as some process sees it.
pub fn network(path: &str) -> Vec<Interface> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let traffic = |n: &[u64]| {
        Some(Traffic { bytes: *n.first()?, packets: *n.get(1)?, errors: *n.get(2)?, dropped: *n.get(3)? })
    };
    text.lines()
        .skip(2)
        .filter_map(|l| {
            let (name, rest) = l.split_once(':')?;
            let n: Vec<u64> = rest.split_whitespace().filter_map(|v| v.parse().ok()).collect();
            Some(Interface {
                name: name.trim().to_owned(),
                received: traffic(&n)?,
                sent: traffic(n.get(8..)?)?,
            })
        })
        .filter(|i| i.name != "lo")
        .collect()
}

/// A pod's volume and its usage.
pub struct Volume {
    pub name: String,
    /// The volume's PersistentVolumeClaim, if any.
    pub claim: Option<String>,
    pub usage: usage::Usage,
}

/// The name of the PersistentVolumeClaim behind a pod's volume.
pub fn claim_of(pod: &str, volume: &k8s_openapi::api::core::v1::Volume) -> Option<String> {
    match &volume.persistent_volume_claim {
        Some(source) => Some(source.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| format!("{pod}-{}", volume.name)),
    }
}

/// Precedes calls of [`volumes`] for many pods, which would wait for one hanging volume after another.
pub async fn prefetch_volumes(deps: &Dependencies) {
    let all: Vec<_> =
        deps.pods.list().iter().flat_map(|pod| Vec::from_iter(pod.volumes().values().cloned())).collect();
    deps.volumes.usages.prefetch(&deps.volumes.csi, &all).await;
}

/// The pod's volumes that are set up from claims, by the claims' names.
pub fn claims(handle: &PodHandle) -> BTreeMap<String, Mounted> {
    let mounted = handle.volumes();
    let Some(pod) = handle.decode() else { return BTreeMap::new() };
    let volumes = spec::spec(&pod).volumes.iter().flatten();
    volumes
        .filter_map(|volume| Some((claim_of(&handle.name, volume)?, mounted.get(&volume.name)?.clone())))
        .collect()
}

/// The pod's volumes whose usage is known.
pub async fn volumes(deps: &Dependencies, handle: &PodHandle) -> Vec<Volume> {
    let (mounted, mut out) = (handle.volumes(), Vec::new());
    if mounted.is_empty() {
        return out;
    }
    let Some(pod) = handle.decode() else { return out };
    for volume in spec::spec(&pod).volumes.iter().flatten() {
        let Some(mounted) = mounted.get(&volume.name) else { continue };
        let claim = claim_of(&handle.name, volume);
        let Some(usage) = deps.volumes.usages.of(&deps.volumes.csi, mounted).await else { continue };
        out.push(Volume { name: volume.name.clone(), claim, usage });
    }
    out
}
