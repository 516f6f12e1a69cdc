//! Volume usage statistics.

use std::collections::HashMap;
use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mounts::Space;
use parking_lot::Mutex;

use super::counts::Counts;
use super::csi::{Csi, volumes as csi};
use super::directory_sizes::{DirectorySizes, Size};
use crate::host::bounded;
pub use crate::host::files::disk_usage as files;
use crate::model::mounted::{Measure, Mounted};

/// How long a measurement is cached: files are counted one by one, and drivers may have to query a backend.
const CACHE_TTL: Duration = Duration::from_secs(60);

const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    pub available: u64,
    pub capacity: u64,
    pub used: u64,
    pub inodes_free: u64,
    pub inodes: u64,
    pub inodes_used: u64,
}

impl Usage {
    fn of_file_system(path: &Path) -> Option<Usage> {
        let Space { free_bytes: available, bytes: capacity, free_inodes: inodes_free, inodes } =
            Space::of(path).ok()?;
        let (used, inodes_used) = (capacity.saturating_sub(available), inodes.saturating_sub(inodes_free));
        Some(Usage { available, capacity, used, inodes_free, inodes, inodes_used })
    }

    fn of_device(path: &Path) -> Option<Usage> {
        let capacity = std::fs::File::open(path).ok()?.seek(SeekFrom::End(0)).ok()?;
        Some(Usage { capacity, ..Usage::default() })
    }

    fn of_files(path: &Path, counts: &Counts) -> Option<Usage> {
        let (used, inodes_used) = counts.of(path);
        Some(Usage { used, inodes_used, ..Usage::of_file_system(path)? })
    }
}

struct Known {
    at: Instant,
    usage: Option<Usage>,
    /// Nobody measures the same volume twice at a time: a file system on the network may not answer for hours.
    measuring: bool,
}

/// Cached measurements.
#[derive(Clone, Default)]
pub struct Usages {
    known: Arc<Mutex<HashMap<PathBuf, Known>>>,
    counts: Arc<Counts>,
    directory_sizes: DirectorySizes,
}

impl Usages {
    /// `None` where it is not known.
    pub async fn of(&self, drivers: &Arc<Csi>, mounted: &Mounted) -> Option<Usage> {
        let path = mounted.path.clone();
        {
            let mut known = self.known.lock();
            known.retain(|_, known| known.measuring || known.at.elapsed() < CACHE_TTL);
            if let Some(known) = known.get(&path) {
                return known.usage;
            }
        }
        match &mounted.measure {
            Measure::Nothing => None,
            Measure::Driver { driver, handle } => {
                let (drivers, driver, handle) = (drivers.clone(), driver.clone(), handle.clone());
                self.measure(path.clone(), async move { csi::usage(&drivers, &driver, &handle, &path).await })
                    .await
            }
            Measure::Device => self.read(path, Usage::of_device).await,
            Measure::Files => {
                let counts = self.counts.clone();
                self.read(path, move |path| Usage::of_files(path, &counts)).await
            }
            Measure::FileSystem => self.read(path, Usage::of_file_system).await,
        }
    }

    /// As [`Usages::of`], but a `local-path` volume uses only what its own files take. Its capacity is that and the
    /// free space, because dashboards show the difference as used.
    pub async fn of_claim(&self, drivers: &Arc<Csi>, mounted: &Mounted) -> Option<Usage> {
        if !mounted.is_local_path {
            return self.of(drivers, mounted).await;
        }
        let Space { free_bytes, free_inodes, .. } = bounded::call(&mounted.path, Space::of).await.ok()?;

        // With the final slash, a volume that is a link to another disk is counted there.
        let (counts, directory) = (self.counts.clone(), mounted.path.join(""));
        let count = move || {
            let (bytes, inodes) = counts.of(&directory);
            Size { bytes, inodes }
        };
        let Size { bytes, inodes } = self.directory_sizes.of(&mounted.path, count).await?;

        Some(Usage {
            available: free_bytes,
            capacity: bytes + free_bytes,
            used: bytes,
            inodes_free: free_inodes,
            // A file system without a limit, such as Btrfs, reports no inodes at all.
            inodes: if free_inodes == 0 { 0 } else { inodes + free_inodes },
            inodes_used: inodes,
        })
    }

    /// Measures these volumes at the same time, so that storage which hangs is waited for only once. Volumes whose files
    /// are counted are left to [`Usages::of`]: counting all at once would overload their disk.
    pub async fn prefetch(&self, drivers: &Arc<Csi>, volumes: &[Mounted]) {
        let quick = volumes.iter().filter(|volume| volume.measure != Measure::Files);
        futures::future::join_all(quick.map(|volume| self.of(drivers, volume))).await;
    }

    fn keep(&self, path: PathBuf, usage: Option<Usage>, measuring: bool) {
        self.known.lock().insert(path, Known { at: Instant::now(), usage, measuring });
    }

    async fn read(
        &self,
        path: PathBuf,
        measure: impl FnOnce(&Path) -> Option<Usage> + Send + 'static,
    ) -> Option<Usage> {
        self.measure(path.clone(), async move { erased::spawn_blocking(move || measure(&path)).await.ok()? })
            .await
    }

    /// A measurement that outlasts its request is cached for a later one.
    async fn measure(
        &self,
        path: PathBuf,
        work: impl Future<Output = Option<Usage>> + Send + 'static,
    ) -> Option<Usage> {
        self.keep(path.clone(), None, true);
        let usages = self.clone();
        let task = erased::spawn(async move {
            let usage = work.await;
            usages.keep(path, usage, false);
            usage
        });
        tokio::time::timeout(MEASURE_TIMEOUT, task).await.ok()?.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_measurement_is_kept_for_later_requests() {
        static MEASURED: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        fn slow(_: &Path) -> Option<Usage> {
            MEASURED.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(300));
            Some(Usage { used: 1, ..Usage::default() })
        }
        let (usages, path) = (Usages::default(), PathBuf::from("/v"));
        let first = usages.clone();
        let reading = tokio::spawn(async move { first.read("/v".into(), slow).await });
        while MEASURED.load(std::sync::atomic::Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        assert!(usages.known.lock().get(&path).is_some_and(|known| known.measuring && known.usage.is_none()));
        let _ = reading.await;
        while usages.known.lock()[&path].measuring {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(usages.known.lock()[&path].usage.map(|usage| usage.used), Some(1));
    }

    #[test]
    fn files_are_counted_once() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("volume");
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        std::fs::write(root.join("a/file"), vec![1; 100_000]).unwrap();
        let one = files(&root);
        assert!(one.0 >= 100_000, "{one:?}");
        assert_eq!(one.1, 4);
        std::fs::hard_link(root.join("a/file"), root.join("again")).unwrap();
        std::os::unix::fs::symlink("/", root.join("out")).unwrap();
        let (bytes, inodes) = files(&root);
        assert!(bytes < one.0 + 100_000, "{bytes}");
        assert_eq!(inodes, 5);
        assert_eq!(files(&root.join("missing")), (0, 0));
        let usage = Usage::of_files(&root, &Counts::default()).unwrap();
        assert!(usage.used == bytes && usage.capacity > usage.available, "{usage:?}");
    }

    #[tokio::test]
    async fn a_local_path_claim_uses_only_what_its_own_files_take() {
        let node = crate::volumes::sync_tests::Node::new();
        let volume = tempfile::tempdir().unwrap();
        std::fs::write(volume.path().join("file"), vec![1; 9000]).unwrap();
        let mounted = Mounted { is_local_path: true, ..Mounted::new(volume.path().into(), false) };
        let mounted = mounted.measured(Measure::FileSystem);

        let measure = async || node.deps.usages.of_claim(&node.deps.csi, &mounted).await;
        fixtures::Wait::seconds(60).until("the first count", async || measure().await.is_some()).await;

        let usage = measure().await.unwrap();
        assert_eq!((usage.used, usage.inodes_used), files(volume.path()));
        assert_eq!(usage.capacity - usage.available, usage.used);
    }

    #[test]
    fn a_device_reports_only_its_capacity() {
        let device = tempfile::NamedTempFile::new().unwrap();
        device.as_file().set_len(4096).unwrap();
        assert_eq!(Usage::of_device(device.path()), Some(Usage { capacity: 4096, ..Usage::default() }));
    }

    #[test]
    fn a_file_system_that_is_mounted_in_a_volume_does_not_count() {
        let volume = tempfile::tempdir().unwrap();
        let (mounter, point) = (crate::volumes::mounter::Mounter::default(), volume.path().join("bucket"));
        std::fs::create_dir(&point).unwrap();
        if crate::volumes::in_memory::mount_tmpfs(&mounter, &point, nix::mount::MsFlags::empty(), "").is_err()
        {
            return crate::host::files::tests::report_skipped();
        }
        let written = std::fs::write(point.join("file"), vec![1; 1 << 20]);
        let (outer, inner) = (files(volume.path()).0, files(&point).0);
        mounter.detach(&point, false).unwrap();
        written.unwrap();
        assert!(outer < 1 << 20 && inner >= 1 << 20, "{outer} {inner}");
    }

    #[tokio::test]
    async fn volumes_that_hang_are_waited_for_only_once() {
        let (node, directory) = (crate::volumes::sync_tests::Node::new(), tempfile::tempdir().unwrap());
        // Opening a pipe blocks until it has a writer.
        let volumes = ["a", "b", "c", "d"].map(|name| {
            let path = directory.path().join(name);
            nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
            Mounted { measure: Measure::Device, ..Mounted::new(path, false) }
        });

        let started_at = Instant::now();
        node.deps.usages.prefetch(&node.deps.csi, &volumes).await;
        for volume in &volumes {
            node.deps.usages.of(&node.deps.csi, volume).await;
        }
        let took = started_at.elapsed();

        volumes.iter().for_each(|volume| drop(std::fs::File::create(&volume.path)));
        assert!((MEASURE_TIMEOUT..MEASURE_TIMEOUT * 4).contains(&took), "{took:?}");
    }
}
