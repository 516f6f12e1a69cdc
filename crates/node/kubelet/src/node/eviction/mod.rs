//! Node-pressure eviction.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use mounts::{MountTable, Space};

use self::measure::Measure;
use super::ReclaimDependencies;
use crate::config::Config;
use crate::host::machine::{memory_info, pids};
use crate::model::pods::PodHandle;
use crate::model::pressure::Condition;
use crate::model::spec;
use crate::model::thresholds::{Observation, Observations, Signal, Threshold, Watch, add_allocatable};
use crate::model::verdict::Verdict;
use crate::resources::cgroup_stats;
use crate::volumes::usage::files;

mod limits;
mod measure;
mod ranking;
mod reserve;
pub mod trash;

const PERIOD: Duration = Duration::from_secs(10);
/// How long to wait for an evicted pod to terminate, beyond its grace period, before evicting the next.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(30);
/// If a pod has not terminated after this long on a full disk, it may need the reserve file's space.
const NEEDS_ROOM_AFTER: Duration = Duration::from_secs(3);
/// The disk space that the runtime needs to record a container's exit.
const ROOM: u64 = 1 << 20;

/// A layer's size can be this old, and the runtime frees its space a moment after it has removed it.
const LAYERS_SETTLE: Duration = Duration::from_secs(10);

/// How long background work gets to give up its memory.
const YIELDS_WITHIN: Duration = Duration::from_secs(1);

/// How long the loop waits for the runtime's statistics. One container whose shim hangs holds up all of them.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(10);

async fn in_time<T>(statistics: impl Future<Output = cri::Result<T>>) -> cri::Result<T> {
    let answer = tokio::time::timeout(STATISTICS_TIMEOUT, statistics).await;
    answer.unwrap_or_else(|_| Err(cri::CriError::Failed("the runtime's statistics are late".into())))
}

/// Measures the signals. Memory that background work holds counts as available: that work ends before memory does.
async fn observe(deps: &ReclaimDependencies, watch: &Watch) -> Observations {
    let seen = measure_signals(deps);
    if !watch.is_short_of_memory(&seen) {
        return seen;
    }

    deps.tasks.pause(YIELDS_WITHIN).await;
    // First, so that work which ends meanwhile is counted twice rather than not at all.
    let of_background = volume_copy::background::held_memory();
    measure_signals(deps).with_freed_memory(of_background)
}

fn measure_signals(deps: &ReclaimDependencies) -> Observations {
    let mut seen = Vec::new();
    if let Some(available) = memory_info("MemAvailable") {
        seen.push((Signal::Memory, Observation { available, capacity: deps.machine.memory_bytes }));
    }
    seen.extend(observe_pods_memory(deps).map(|observed| (Signal::AllocatableMemory, observed)));
    // nodefs, and imagefs, which holds images and writable layers.
    seen.extend(observe_disk(&deps.config.root_dir, Signal::NodeFs, Signal::NodeFsInodes));
    seen.extend(observe_disk(&deps.runtime.image_dir, Signal::ImageFs, Signal::ImageFsInodes));
    if let Some((used, max)) = pids() {
        seen.push((Signal::Pids, Observation { available: max.saturating_sub(used), capacity: max }));
    }
    Observations(seen)
}

/// What the cgroup of all pods has left below its limit.
fn observe_pods_memory(deps: &ReclaimDependencies) -> Option<Observation> {
    let directory = deps.cgroups.pods_dir("memory")?;
    // Busy cache counts toward the working set, and soon fills a limit that is less than the machine has.
    let (used, limit) = match deps.config.limits_pods_to_spare_memory {
        true => cgroup_stats::held_memory(&directory).map(|memory| (memory.held, memory.limit))?,
        false => cgroup_stats::memory(&directory).map(|memory| (memory.working_set, memory.limit))?,
    };
    limit.map(|capacity| Observation { available: capacity.saturating_sub(used), capacity })
}

/// Measures the file system of `dir` as these two signals.
fn observe_disk(dir: &Path, bytes: Signal, inodes: Signal) -> Vec<(Signal, Observation)> {
    let Ok(disk) = Space::of(dir) else { return Vec::new() };
    let mut seen = vec![(bytes, Observation { available: disk.free_bytes, capacity: disk.bytes })];
    if disk.inodes > 0 {
        seen.push((inodes, Observation { available: disk.free_inodes, capacity: disk.inodes }));
    }
    seen
}

pub async fn run(deps: Arc<ReclaimDependencies>) {
    let settings = &deps.config.eviction;
    let mut thresholds = settings.thresholds(&deps.config.eviction_hard).unwrap_or_default();
    if deps.config.enforce_pods_allocatable {
        add_allocatable(&mut thresholds);
    }
    let mut trash = trash::Reclaimer::new(deps.clone(), &thresholds);
    let mut watch = Watch::new(thresholds, settings.transition);
    let mut disk_low_since: Option<Instant> = None;
    loop {
        // Before the observation, so that space which only the trash takes does not taint the node.
        let is_erasing_trash = trash.make_room(disk_low_since.is_some()).await;
        let seen = observe(&deps, &watch).await;
        let due = watch.observe(&seen, Instant::now());
        if settings.ends_pressure_early {
            watch.end_pressure_early(&seen, Instant::now());
        }
        let pressure = watch.pressure(Instant::now());
        if std::mem::replace(&mut *deps.node.pressure.lock(), pressure) != pressure {
            tracing::debug!(
                conditions = ?pressure.names(),
                observed = ?seen.0,
                "the node's pressure changed"
            );
            deps.node.changed.notify_one();
        }
        // The reserve file must not itself fill the disk.
        if !pressure.disk
            && watch.is_resolved(&seen.clone().with_written(reserve::SIZE))
            && let Err(error) = reserve::keep(&deps.config.root_dir)
        {
            tracing::debug!(%error, "failed to reserve disk space for evictions");
        }
        let over_limits = limits::enforce(&deps).await;
        let disk_is_low = due.iter().any(|threshold| is_of_disk(threshold.signal));
        disk_low_since = disk_is_low.then(|| disk_low_since.unwrap_or_else(Instant::now));
        // Until the layers are measured anew, the pod that has just filled the disk looks harmless.
        let is_measured = disk_low_since.is_some_and(|since| since.elapsed() >= LAYERS_SETTLE);
        let may_evict_for_disk = is_measured && !is_erasing_trash;
        let mut urgent = due.iter().filter(|threshold| may_evict_for_disk || !is_of_disk(threshold.signal));
        let evicted = match urgent.clone().next() {
            // These pods may be the cause, and are no candidates any more.
            Some(threshold) if !over_limits.is_empty() => {
                futures::future::join_all(over_limits.iter().map(|victim| wait_for_end(&deps, victim, 0)))
                    .await;
                resolves(&deps, &watch, is_of_disk(threshold.signal)).await;
                true
            }
            _ => loop {
                let Some(threshold) = urgent.next() else { break false };
                match reclaim(&deps, &watch, threshold, &due, &seen).await {
                    Reclaimed::Nothing => {}
                    outcome => break outcome == Reclaimed::Pod,
                }
            },
        };
        // After an eviction, check at once whether another is needed.
        if !evicted && !deps.tasks.pause(PERIOD).await || deps.tasks.shutdown.is_cancelled() {
            return;
        }
    }
}

/// What was given up for a threshold.
#[derive(Debug, PartialEq)]
enum Reclaimed {
    /// The threshold cannot be met at present, which must not keep the others from their turn.
    Nothing,
    /// Unused images and containers were enough for all thresholds.
    Unused,
    Pod,
}

/// Reclaims unused resources and, if that is not enough, evicts a pod.
async fn reclaim(
    deps: &Arc<ReclaimDependencies>,
    watch: &Watch,
    threshold: &Threshold,
    due: &[Threshold],
    seen: &Observations,
) -> Reclaimed {
    tracing::debug!(?threshold, observed = ?seen.0, "an eviction threshold is met");
    let resource = threshold.signal.resource();
    let message = format!("Attempting to reclaim {resource}");
    deps.events.warning(&deps.node.reference(), "EvictionThresholdMet", message);
    let one_disk = same_disk(&deps.config.root_dir, &deps.runtime.image_dir);
    let holds_images = match threshold.signal {
        Signal::ImageFs | Signal::ImageFsInodes => true,
        Signal::NodeFs | Signal::NodeFsInodes => one_disk,
        Signal::Memory | Signal::AllocatableMemory | Signal::Pids => false,
    };
    if holds_images && free_unused(deps, watch).await {
        return Reclaimed::Unused;
    }
    let measure = Measure { signal: threshold.signal, one_disk };
    let mut candidates = match measure.candidates(deps).await {
        Ok(candidates) => candidates,
        Err(error) => {
            tracing::warn!(
                resource,
                %error,
                "the node is low on a resource, but reading the pods' usage failed; no pod is evicted yet"
            );
            return Reclaimed::Nothing;
        }
    };
    ranking::sort(&mut candidates);
    let Some(victim) = candidates.into_iter().next() else {
        tracing::warn!(resource, "the node is low on a resource, and there is no pod to evict");
        return Reclaimed::Nothing;
    };
    tracing::debug!(
        pod = victim.pod.handle.name,
        namespace = victim.pod.handle.namespace,
        resource,
        priority = victim.priority,
        used = victim.used,
        requested = victim.requested,
        "the pod ranks first for eviction"
    );

    let own = i64::from(victim.pod.grace);
    let grace = if threshold.is_hard() { 1 } else { own.min(deps.config.eviction.pod_grace_max) };
    deps.metrics.evicted(threshold.signal.name());
    let message = ranking::message(resource, due, seen, &victim.containers);
    evict(deps, &victim.pod.handle, Cause::Pressure, message, grace);
    wait_for_end(deps, &victim.pod.handle, grace).await;
    resolves(deps, watch, is_of_disk(threshold.signal)).await;
    Reclaimed::Pod
}

/// Removes dead containers and unused images and, if that is not enough, the containers of finished pods. Returns
/// whether the pressure is gone.
async fn free_unused(deps: &ReclaimDependencies, watch: &Watch) -> bool {
    let freed = super::gc::free_dead_containers(deps).await + super::gc::free_images(deps, true).await;
    if resolves(deps, watch, freed > 0).await {
        return true;
    }

    if !super::gc::free_finished_pods(deps).await {
        return false;
    }
    super::gc::free_images(deps, true).await;
    resolves(deps, watch, true).await
}

fn is_of_disk(signal: Signal) -> bool {
    signal.condition() == Condition::Disk
}

/// Whether the pressure is gone. After `layers_were_removed`, gives the runtime time to free their space.
async fn resolves(deps: &ReclaimDependencies, watch: &Watch, layers_were_removed: bool) -> bool {
    let started_at = Instant::now();
    while !watch.is_resolved(&observe(deps, watch).await) {
        if !layers_were_removed
            || started_at.elapsed() > LAYERS_SETTLE
            || !deps.tasks.pause(Duration::from_secs(1)).await
        {
            return false;
        }
    }
    true
}

fn same_disk(a: &Path, b: &Path) -> bool {
    same_disk_in(MountTable::read, a, b)
}

/// On btrfs the files of each subvolume have their own device number; only the mount table has the common one.
fn same_disk_in(table: impl FnOnce() -> std::io::Result<MountTable>, a: &Path, b: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|file| file.dev()).ok();
    device(a) == device(b)
        || table().is_ok_and(|table| table.device_of(a).zip(table.device_of(b)).is_some_and(|(a, b)| a == b))
}

async fn wait_for_end(deps: &ReclaimDependencies, victim: &PodHandle, grace: i64) {
    let limit = Duration::from_secs(grace.unsigned_abs()) + TERMINATION_TIMEOUT;
    let (started_at, root) = (tokio::time::Instant::now(), &deps.config.root_dir);
    while started_at.elapsed() < limit && !victim.cleaned.is_cancelled() {
        if !deps.tasks.pause(Duration::from_secs(1)).await {
            return;
        }
        if started_at.elapsed() > NEEDS_ROOM_AFTER {
            make_room(root);
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Cause {
    /// The node's: the pod is disrupted, and a Job need not count it as failed.
    Pressure,
    /// The pod's: it would exceed its limit again.
    OwnLimit,
}

fn evict(deps: &ReclaimDependencies, victim: &Arc<PodHandle>, cause: Cause, message: String, grace: i64) {
    tracing::warn!(pod = victim.name, namespace = victim.namespace, reason = message, "evicting a pod");
    if let Some(pod) = victim.decode() {
        deps.events.warning(&crate::model::events::pod_reference(&pod), "Evicted", message.clone());
    }
    let disruption = cause == Cause::Pressure;
    victim.set_verdict(Verdict { reason: "Evicted".into(), message, disruption }, Some(grace));
}

/// The bytes and inodes that a pod has on the kubelet's disk: logs, emptyDir volumes and its hosts file.
pub fn own_files(config: &Config, pod: &Pod) -> (u64, u64) {
    let (root, uid) = (&config.root_dir, spec::uid(pod));
    let paths = [crate::pod::sandbox::log_dir(config, pod), empty_dirs(root, uid), hosts_file(root, uid)];
    paths.iter().map(|path| files(path)).fold((0, 0), |sum, (bytes, inodes)| (sum.0 + bytes, sum.1 + inodes))
}

/// The directory of a pod's emptyDir volumes.
fn empty_dirs(root: &Path, uid: &str) -> PathBuf {
    crate::volumes::pod_dir(root, uid).join("volumes/kubernetes.io~empty-dir")
}

/// A pod's `/etc/hosts`, which its containers can fill like a volume.
fn hosts_file(root: &Path, uid: &str) -> PathBuf {
    crate::volumes::pod_dir(root, uid).join(crate::pod::network::HOSTS_FILE)
}

/// Whether the pod uses the node, and is not yet marked for termination: a stuck pod must not block other evictions.
/// One whose containers wait for their restart counts, as it may be the one that has filled the disk.
fn runs_on(handle: &PodHandle) -> bool {
    let observed = handle.observed();
    let waits = !handle.is_inactive() && observed.current().is_some();
    !handle.has_verdict() && (waits || observed.running().next().is_some())
}

/// A static pod would never come back, and the node needs the critical ones.
fn may_evict(handle: &PodHandle, pod: &Pod) -> bool {
    !handle.is_static && !spec::is_critical(pod)
}

/// Releases the reserve if the disk of the kubelet's directory is too full for the runtime to start or to record an exit.
pub fn make_room(root: &std::path::Path) {
    if Space::of(root).is_ok_and(|disk| disk.free_bytes < ROOM) && reserve::release(root) {
        tracing::warn!(path = %root.display(), "the disk is full; freed the space that the kubelet had set aside so that pods can terminate");
    }
}

#[cfg(test)]
mod tests;
