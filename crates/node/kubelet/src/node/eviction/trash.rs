//! Erases the volumes in the trash when their time is up, or earlier when their disk runs low.
//!
//! An erased volume is lost for good, so it goes after unused images and containers, and only if that ends the shortage.
//! A shortage that the trash cannot end is left to evictions, until the disk is about to be full.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::{free_unused, is_of_disk, may_evict, observe_disk, runs_on, same_disk};
use crate::host::files::{blocking, disk_usage};
use crate::model::thresholds::{Amount, Observations, Signal, Threshold, Watch};
use crate::node::ReclaimDependencies;
use crate::volumes::local_path::trash::Trash;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// An empty trash is looked at again because its disk may be mounted late.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long the eviction loop, which also guards the memory, waits for an erasure.
const ERASURE_TIMEOUT: Duration = Duration::from_secs(3);
/// XFS and btrfs free the blocks of a deleted file in the background.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// How long an erasure waits for the runtime to remove unused images and containers.
const FREEING_TIMEOUT: Duration = Duration::from_secs(60);
/// With less free space or fewer free inodes than this, a disk is about to fail the writes to its other volumes.
const EXHAUSTED_BELOW: Amount = Amount::Percent(1.0);

/// Erases expired volumes until the kubelet stops. Each directory has a task, so that a dead disk holds up no other.
pub async fn run(deps: Arc<ReclaimDependencies>) {
    let mut started = 0;
    loop {
        for trash in deps.volume_roots.all().into_iter().skip(started) {
            deps.tasks.spawn(expire(deps.clone(), trash));
            started += 1;
        }
        if deps.tasks.shutdown.run_until_cancelled(deps.volume_roots.added.notified()).await.is_none() {
            return;
        }
    }
}

async fn expire(deps: Arc<ReclaimDependencies>, trash: Arc<Trash>) {
    loop {
        let expiring = trash.clone();
        let delay = match blocking(move || expiring.expire(Instant::now())).await {
            Ok(next) => next.unwrap_or(IDLE_INTERVAL),
            Err(error) => {
                tracing::warn!(%error, path = %trash.volumes_dir().display(), "failed to remove expired local-path volumes from the trash; will retry");
                RETRY_INTERVAL
            }
        };
        let wait = tokio::time::timeout(delay, trash.filled.notified());
        if deps.tasks.shutdown.run_until_cancelled(wait).await.is_none() {
            return;
        }
    }
}

/// The space that a volume in the trash takes.
#[derive(Clone, Copy)]
struct Size {
    bytes: u64,
    inodes: u64,
}

/// The contents of one trash, as they were when its disk was last low.
struct Tally {
    /// A directory that stands for the disk: the kubelet's, else the runtime's, else that of the volumes.
    disk: PathBuf,
    /// Each volume is counted once, because that reads all of its directories.
    by_slot: HashMap<PathBuf, Size>,
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Done,
    /// The disk stays low, because erasing the trash would not change that.
    LeftToEvictions,
}

/// Gives up trash for disk space, on behalf of the eviction loop.
pub struct Reclaimer {
    deps: Arc<ReclaimDependencies>,
    thresholds: Arc<[Threshold]>,
    /// By directory.
    tallies: Arc<Mutex<HashMap<PathBuf, Tally>>>,
    /// By directory: the pass that is under way, and whether it has found the disk low.
    passes: HashMap<PathBuf, (JoinHandle<Outcome>, Arc<AtomicBool>)>,
}

impl Reclaimer {
    pub fn new(deps: Arc<ReclaimDependencies>, thresholds: &[Threshold]) -> Reclaimer {
        let thresholds =
            thresholds.iter().filter(|threshold| is_of_disk(threshold.signal)).cloned().collect();
        Reclaimer { deps, thresholds, tallies: Arc::default(), passes: HashMap::new() }
    }

    /// Makes room on each disk with a trash that is below an eviction threshold. Returns true if that is still going on,
    /// in which case no pod may be evicted for disk space. `is_reclaiming` says that the minimum reclaim applies already.
    pub async fn make_room(&mut self, is_reclaiming: bool) -> bool {
        let deadline = tokio::time::Instant::now() + ERASURE_TIMEOUT;
        let mut is_erasing = false;

        for trash in self.deps.volume_roots.all() {
            let directory = trash.volumes_dir().to_owned();
            let (mut task, found_low) = match self.passes.remove(&directory) {
                Some((task, _)) if task.is_finished() => {
                    // One slow pass after another would never let a pod be evicted.
                    if task.await.is_ok_and(|outcome| outcome == Outcome::LeftToEvictions) {
                        continue;
                    }
                    self.start_pass(trash, is_reclaiming)
                }
                Some(unfinished) => unfinished,
                None => self.start_pass(trash, is_reclaiming),
            };

            if tokio::time::timeout_at(deadline, &mut task).await.is_err() {
                // A disk that does not even answer must not prevent evictions.
                is_erasing |= found_low.load(Ordering::Relaxed);
                self.passes.insert(directory, (task, found_low));
            }
        }
        is_erasing
    }

    fn start_pass(&self, trash: Arc<Trash>, is_reclaiming: bool) -> (JoinHandle<Outcome>, Arc<AtomicBool>) {
        let directory = trash.volumes_dir().to_owned();
        let found_low = Arc::new(AtomicBool::new(false));
        let pass = Arc::new(Pass {
            deps: self.deps.clone(),
            thresholds: self.thresholds.clone(),
            tallies: self.tallies.clone(),
            trash,
            is_reclaiming,
            found_low: found_low.clone(),
        });

        let task = self.deps.tasks.spawn(async move {
            pass.run().await.unwrap_or_else(|error| {
                tracing::warn!(directory = %directory.display(), %error, "failed to remove local-path volumes from the trash; their disk stays nearly full");
                Outcome::LeftToEvictions
            })
        });
        (task, found_low)
    }
}

/// One attempt to make room on the disk of one trash. All methods but [`Pass::run`] block.
struct Pass {
    deps: Arc<ReclaimDependencies>,
    thresholds: Arc<[Threshold]>,
    tallies: Arc<Mutex<HashMap<PathBuf, Tally>>>,
    trash: Arc<Trash>,
    is_reclaiming: bool,
    found_low: Arc<AtomicBool>,
}

impl Pass {
    async fn run(self: Arc<Self>) -> io::Result<Outcome> {
        let pass = self.clone();
        if blocking(move || pass.competes_with_images()).await? {
            let watch = Watch::new(self.thresholds.to_vec(), Duration::ZERO);
            let freeing = tokio::time::timeout(FREEING_TIMEOUT, free_unused(&self.deps, &watch));
            let _ = self.deps.tasks.shutdown.run_until_cancelled(freeing).await;
        }

        if !self.found_low.load(Ordering::Relaxed) {
            return Ok(Outcome::Done);
        }
        blocking(move || self.erase()).await
    }

    fn observe(&self) -> Observations {
        observe(self.trash.volumes_dir(), &self.deps.runtime.image_dir)
    }

    fn is_low(&self, with_reclaim: bool) -> bool {
        is_short(&self.thresholds, &self.observe(), with_reclaim) && !self.deps.tasks.shutdown.is_cancelled()
    }

    /// Whether the trash has volumes on a disk that is low, and that holds the images too. Sets `found_low`.
    fn competes_with_images(&self) -> io::Result<bool> {
        let is_low = self.is_low(self.is_reclaiming);
        self.found_low.store(is_low, Ordering::Relaxed);

        Ok(is_low
            && same_disk(self.trash.volumes_dir(), &self.deps.runtime.image_dir)
            && !self.trash.entries()?.is_empty())
    }

    fn erase(&self) -> io::Result<Outcome> {
        let leftovers = self.trash.remove_leftovers();
        if !self.is_low(self.is_reclaiming) {
            return leftovers.map(|()| Outcome::Done);
        }

        let report = |name: &str| {
            let text = format!(
                "Erased the deleted volume {name} from the trash early, because its disk is nearly full"
            );
            self.deps.events.warning(&self.deps.node.reference(), "TrashErased", text);
        };

        let volumes_dir = self.trash.volumes_dir();
        let of_pods = [self.deps.config.root_dir.as_path(), self.deps.runtime.image_dir.as_path()];
        let pods_disk = of_pods.into_iter().find(|directory| same_disk(volumes_dir, directory));
        let in_trash = self.count_trash_on(pods_disk.unwrap_or(volumes_dir))?;

        if !is_short(&self.thresholds, &after_erasing(self.observe(), in_trash), self.is_reclaiming) {
            erase_while(&self.trash, || self.is_low(true), report)?;
            return leftovers.map(|()| Outcome::Done);
        }

        if pods_disk.is_none() || !self.has_pod_to_evict() {
            erase_while(&self.trash, || self.is_low(true) && is_exhausted(&self.observe()), report)?;
        }
        leftovers.map(|()| Outcome::LeftToEvictions)
    }

    /// Counts this trash, which is on `disk`, and returns its size together with that of the disk's other trashes.
    fn count_trash_on(&self, disk: &Path) -> io::Result<Size> {
        let directory = self.trash.volumes_dir();
        let known = self.tallies.lock().get(directory).map(|tally| tally.by_slot.clone()).unwrap_or_default();

        let mut by_slot = HashMap::new();
        for entry in self.trash.entries()? {
            let size = known.get(entry.slot()).copied().unwrap_or_else(|| {
                let (bytes, inodes) = disk_usage(entry.slot());
                Size { bytes, inodes }
            });
            by_slot.insert(entry.slot().to_owned(), size);
        }

        let mut tallies = self.tallies.lock();
        tallies.insert(directory.to_owned(), Tally { disk: disk.to_owned(), by_slot });

        let mut total = Size { bytes: 0, inodes: 0 };
        for size in
            tallies.values().filter(|tally| tally.disk == disk).flat_map(|tally| tally.by_slot.values())
        {
            total.bytes += size.bytes;
            total.inodes += size.inodes;
        }
        Ok(total)
    }

    fn has_pod_to_evict(&self) -> bool {
        let mut running = self.deps.pods.list().into_iter().filter(|handle| runs_on(handle));
        running.any(|handle| handle.decode().is_some_and(|pod| may_evict(&handle, &pod)))
    }
}

fn is_short(thresholds: &[Threshold], seen: &Observations, with_reclaim: bool) -> bool {
    thresholds.iter().any(|threshold| threshold.is_passed(seen, with_reclaim))
}

fn is_exhausted(seen: &Observations) -> bool {
    seen.0.iter().any(|(_, observed)| observed.available < EXHAUSTED_BELOW.of(observed.capacity))
}

/// What would be seen of a disk without `trash`.
fn after_erasing(mut seen: Observations, trash: Size) -> Observations {
    for (signal, observed) in &mut seen.0 {
        let is_of_inodes = matches!(signal, Signal::NodeFsInodes | Signal::ImageFsInodes);
        let freed = if is_of_inodes { trash.inodes } else { trash.bytes };
        observed.available = observed.available.saturating_add(freed);
    }
    seen
}

/// Measures the disk of the volumes as nodefs, and also as imagefs if it holds the images.
fn observe(volumes_dir: &Path, image_dir: &Path) -> Observations {
    let mut seen = observe_disk(volumes_dir, Signal::NodeFs, Signal::NodeFsInodes);
    if !seen.is_empty() && same_disk(volumes_dir, image_dir) {
        seen.extend(observe_disk(volumes_dir, Signal::ImageFs, Signal::ImageFsInodes));
    }
    Observations(seen)
}

/// Erases volumes, oldest first, for as long as `is_low` holds, and reports each by its name.
fn erase_while(trash: &Trash, is_low: impl Fn() -> bool, report: impl Fn(&str)) -> io::Result<()> {
    let mut outcome = Ok(());
    for entry in trash.entries()? {
        if !is_low() {
            break;
        }
        match trash.erase(&entry) {
            Ok(true) => report(&entry.name),
            Ok(false) => continue,
            Err(error) => outcome = Err(error),
        }
        if is_low() {
            // At worst a failure costs the next volume in the trash.
            let _ = std::fs::File::open(trash.volumes_dir()).map(nix::unistd::syncfs);
            std::thread::sleep(SETTLE_TIME);
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::thresholds::Observation;

    #[test]
    fn the_trash_helps_only_if_it_has_all_that_the_disk_lacks() {
        let threshold = |signal| Threshold {
            signal,
            value: Amount::Percent(5.0),
            grace: Duration::ZERO,
            reclaim: Amount::Exact(0),
        };
        let thresholds = [Signal::NodeFs, Signal::NodeFsInodes].map(threshold);
        let left = |available| Observation { available, capacity: 1000 };
        let seen = Observations(vec![(Signal::NodeFs, left(20)), (Signal::NodeFsInodes, left(45))]);

        for (bytes, inodes, helps) in [(30, 5, true), (29, 500, false), (500, 4, false)] {
            let after = after_erasing(seen.clone(), Size { bytes, inodes });
            assert_eq!(!is_short(&thresholds, &after, false), helps, "{bytes} bytes, {inodes} inodes");
        }
        assert!(!is_exhausted(&seen) && is_exhausted(&seen.with_written(11)));
    }

    #[test]
    fn the_oldest_trash_goes_first_and_no_more_than_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        let trash = Trash::new(dir.path().to_owned(), IDLE_INTERVAL);
        for name in ["b", "a", "c"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            trash.put(name).unwrap();
        }

        let erased = std::cell::RefCell::new(Vec::new());
        let is_low = || trash.entries().unwrap().len() > 2;
        erase_while(&trash, is_low, |name| erased.borrow_mut().push(name.to_owned())).unwrap();
        assert_eq!(erased.into_inner(), ["b"]);
    }
}
