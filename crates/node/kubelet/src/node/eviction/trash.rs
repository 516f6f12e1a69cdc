//! Erases the volumes in the trash when their time is up, or earlier when their disk runs low.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use super::{observe_disk, same_disk};
use crate::host::files::blocking;
use crate::model::thresholds::{Observations, Signal, Threshold};
use crate::node::ReclaimDependencies;
use crate::volumes::local_path::trash::Trash;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// An empty trash is looked at again because its disk may be mounted late.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long the eviction loop, which also guards the memory, waits for an erasure.
const ERASURE_TIMEOUT: Duration = Duration::from_secs(3);
/// XFS and btrfs free the blocks of a deleted file in the background.
const SETTLE_TIME: Duration = Duration::from_millis(250);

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

/// Gives up trash for disk space, on behalf of the eviction loop.
pub struct Reclaimer {
    deps: Arc<ReclaimDependencies>,
    thresholds: Arc<[Threshold]>,
    /// By directory: the pass that is under way, and whether it has found the disk low.
    passes: HashMap<PathBuf, (JoinHandle<()>, Arc<AtomicBool>)>,
}

impl Reclaimer {
    pub fn new(deps: Arc<ReclaimDependencies>, thresholds: &[Threshold]) -> Reclaimer {
        Reclaimer { deps, thresholds: thresholds.into(), passes: HashMap::new() }
    }

    /// Erases the oldest trash while its disk is below an eviction threshold. Returns true if that is still going on, in
    /// which case no pod may be evicted for disk space. `is_reclaiming` says that the minimum reclaim applies already.
    pub async fn make_room(&mut self, is_reclaiming: bool) -> bool {
        let deadline = tokio::time::Instant::now() + ERASURE_TIMEOUT;
        let mut is_erasing = false;

        for trash in self.deps.volume_roots.all() {
            let directory = trash.volumes_dir().to_owned();
            let unfinished = self.passes.remove(&directory).filter(|(task, _)| !task.is_finished());
            let (mut task, found_low) = unfinished.unwrap_or_else(|| self.start_pass(trash, is_reclaiming));
            if tokio::time::timeout_at(deadline, &mut task).await.is_err() {
                // A disk that does not even answer must not prevent evictions.
                is_erasing |= found_low.load(Ordering::Relaxed);
                self.passes.insert(directory, (task, found_low));
            }
        }
        is_erasing
    }

    fn start_pass(&self, trash: Arc<Trash>, is_reclaiming: bool) -> (JoinHandle<()>, Arc<AtomicBool>) {
        let directory = trash.volumes_dir().to_owned();
        let deps = self.deps.clone();
        let thresholds = self.thresholds.clone();
        let found_low = Arc::new(AtomicBool::new(false));
        let was_low = found_low.clone();

        let pass = blocking(move || {
            let is_low = || {
                let seen = observe(trash.volumes_dir(), &deps.runtime.image_dir);
                let with_reclaim = is_reclaiming || was_low.load(Ordering::Relaxed);
                let is_low = thresholds.iter().any(|threshold| threshold.is_passed(&seen, with_reclaim));
                was_low.fetch_or(is_low, Ordering::Relaxed);
                is_low && !deps.tasks.shutdown.is_cancelled()
            };
            erase_while(&trash, is_low, |name| {
                let text = format!(
                    "Erased the deleted volume {name} from the trash early, because its disk is nearly full"
                );
                deps.events.warning(&deps.node.reference(), "TrashErased", text);
            })
        });
        let task = self.deps.tasks.spawn(async move {
            if let Err(error) = pass.await {
                tracing::warn!(directory = %directory.display(), %error, "failed to remove local-path volumes from the trash; their disk stays nearly full");
            }
        });
        (task, found_low)
    }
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
    if !is_low() {
        return Ok(());
    }

    let mut outcome = trash.remove_leftovers();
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
