//! Keeps pods from taking the last memory of a small machine.
//!
//! Before the kernel kills anything, it drops every program from its cache, and the whole machine waits for a slow disk.
//! It then kills the largest process, which need not be the one that has grown. So each pod's cgroup gets a limit that
//! follows what the machine has to spare. The kernel enforces it at once, and within that pod alone.

mod plan;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use volume_copy::background;

use self::plan::{Group, Room, STEP};
use super::cgroup::Cgroups;
use super::cgroup_stats;
use crate::host::files::blocking;
use crate::model::pods::Pods;
use crate::model::spec;
use crate::model::totals::pod_totals;

const PERIOD: Duration = Duration::from_secs(10);
/// The period while the use of memory changes.
const SHORT_PERIOD: Duration = Duration::from_secs(1);

/// The limits of each pod's cgroup, and of the one that holds them all.
pub struct MemoryLimits {
    cgroups: Cgroups,
    pods: Arc<Pods>,
    /// The configured limit of all pods together.
    total_limit: u64,
    /// `None` while the limits are not in force. Locked while they are written.
    measured: Mutex<Option<Measured>>,
    /// Notified when a container starts or ends.
    pub changed: Notify,
}

struct Measured {
    room: Room,
    /// The last measurement, without the memory of background work.
    plain: u64,
    of_background: u64,
}

impl MemoryLimits {
    pub fn new(cgroups: Cgroups, pods: Arc<Pods>, total_limit: u64) -> MemoryLimits {
        MemoryLimits { cgroups, pods, total_limit, measured: Mutex::default(), changed: Notify::new() }
    }

    /// Keeps the limits up to date until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut due = Instant::now();
        loop {
            let is_settled = tokio::select! {
                () = shutdown.cancelled() => break,
                () = tokio::time::sleep_until(due) => {
                    due = Instant::now() + PERIOD;
                    self.on_thread(|limits| limits.measure() & limits.divide()).await
                }
                () = self.changed.notified() => {
                    self.on_thread(MemoryLimits::divide).await;
                    false
                }
            };
            if !is_settled {
                due = due.min(Instant::now() + SHORT_PERIOD);
            }
        }

        // The next kubelet may have other settings, or be upstream's, which does not know these limits. It would never
        // raise them.
        self.on_thread(MemoryLimits::lift).await;
    }

    /// Gives the pod of a container that is about to start its limit.
    pub async fn before_start(self: &Arc<Self>) {
        self.on_thread(MemoryLimits::divide).await;
        self.changed.notify_one();
    }

    /// Lowering a limit waits until the kernel has freed the cache above it.
    async fn on_thread<T: Default + Send + 'static>(self: &Arc<Self>, work: fn(&Self) -> T) -> T {
        let limits = self.clone();
        blocking(move || io::Result::Ok(work(&limits))).await.unwrap_or_default()
    }

    /// Measures what pods could have: what they hold, what is available, and what background work would give up. Returns
    /// whether that is steady.
    fn measure(&self) -> bool {
        let (Some(available), Some((_, all))) = (background::available_memory(), self.all_pods(&[])) else {
            return true;
        };
        let plain = available + all.memory.held;

        let mut measured = self.measured.lock();
        // Background work cannot have begun unless memory has gone.
        let is_quiet = measured
            .as_ref()
            .is_some_and(|last| last.of_background == 0 && last.plain.abs_diff(plain) < STEP);
        let of_background = if is_quiet { 0 } else { background::held_memory() };

        let mut room = measured.take().map_or_else(|| Room::new(plain + of_background), |last| last.room);
        room.record(plain + of_background);
        measured.insert(Measured { room, plain, of_background }).room.is_steady()
    }

    /// Sets the limits. Returns whether they were right already.
    fn divide(&self) -> bool {
        let measured = self.measured.lock();
        let Some(room) = measured.as_ref().map(|measured| measured.room.estimate()) else { return true };
        let (directories, pods) = self.each_pod();
        let Some((directory, all)) = self.all_pods(&pods) else { return true };

        let mut was_right = self.adjust(&directory, &all, plan::limit_of_all(&all, room));
        for (directory, pod) in directories.iter().zip(&pods) {
            was_right &= self.adjust(directory, pod, plan::limit_of_pod(pod, &pods, all.memory.held, room));
        }
        was_right
    }

    /// Returns whether the group has about this limit already.
    fn adjust(&self, directory: &Path, group: &Group, limit: u64) -> bool {
        if group.memory.limit.is_some_and(|old| old.abs_diff(limit) < STEP) {
            return true;
        }

        tracing::debug!(cgroup = %directory.display(), ?group, limit, "changing a memory limit");
        self.write(directory, Some(limit));
        false
    }

    /// Gives every group its own limit back.
    fn lift(&self) {
        let mut measured = self.measured.lock();
        *measured = None;

        let (directories, pods) = self.each_pod();
        for (directory, group) in directories.into_iter().zip(pods).chain(self.all_pods(&[])) {
            if group.own_limit.is_none() || group.own_limit > group.memory.limit {
                self.write(&directory, group.own_limit);
            }
        }
    }

    /// Writes the file with either cgroup driver: if systemd resets it, the next round sets it again.
    fn write(&self, directory: &Path, limit: Option<u64>) {
        let (file, unlimited) =
            if self.cgroups.v2 { ("memory.max", "max") } else { ("memory.limit_in_bytes", "-1") };
        let value = limit.map_or_else(|| unlimited.to_owned(), |bytes| bytes.to_string());

        // The pod may have ended or grown meanwhile.
        if let Err(error) = std::fs::write(directory.join(file), value) {
            tracing::debug!(cgroup = %directory.display(), %error, "failed to change a memory limit");
        }
    }

    fn all_pods(&self, pods: &[Group]) -> Option<(PathBuf, Group)> {
        let directory = self.cgroups.pods_dir("memory")?;
        let memory = cgroup_stats::held_memory(&directory)?;
        let request = pods.iter().map(|pod| pod.request).sum();
        Some((directory, Group { memory, request, own_limit: Some(self.total_limit), priority: 0 }))
    }

    fn each_pod(&self) -> (Vec<PathBuf>, Vec<Group>) {
        let groups = self.pods.list().into_iter().filter_map(|handle| {
            let request = u64::try_from(handle.claims()?.requests.memory).unwrap_or(0);
            let pod = handle.resized().or_else(|| handle.decode().map(Arc::new))?;
            let directory = self.cgroups.pod_dir("memory", &pod)?;

            let memory = cgroup_stats::held_memory(&directory)?;
            let own_limit = pod_totals(&pod).memory_limit.and_then(|bytes| u64::try_from(bytes).ok());
            let priority = spec::spec(&pod).priority.unwrap_or(0);
            Some((directory, Group { memory, request, own_limit, priority }))
        });
        groups.unzip()
    }
}
