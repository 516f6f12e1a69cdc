//! Asynchronous file change notifications through inotify.
//!
//! A user has 128 inotify instances by default, and root shares them with most containers. So all watchers of a runtime
//! use one instance.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::Path;
use std::sync::{Arc, Weak};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use parking_lot::Mutex;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

/// Keeps the events that other watchers of the same file have asked for.
const MASK_ADD: AddWatchFlags = AddWatchFlags::from_bits_retain(nix::libc::IN_MASK_ADD);

static READERS: Mutex<Vec<Weak<Reader>>> = Mutex::new(Vec::new());

/// Notifies when something at its paths has changed.
pub struct Watcher {
    reader: Arc<Reader>,
    changed: Arc<Notify>,
}

impl Watcher {
    pub fn new() -> io::Result<Watcher> {
        Ok(Watcher { reader: Reader::of_this_runtime()?, changed: Arc::default() })
    }

    pub fn add(&self, path: &Path, flags: AddWatchFlags) -> io::Result<()> {
        let instance = &self.reader.instance;
        let mut watches = instance.watches.lock();
        let subscribers = watches.entry(instance.inotify().add_watch(path, flags | MASK_ADD)?).or_default();

        subscribers.retain(|one| !Arc::ptr_eq(&one.changed, &self.changed));
        subscribers.push(Subscriber { flags, changed: self.changed.clone() });
        Ok(())
    }

    /// Waits for a change. All changes since the last call count as one.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let instance = &self.reader.instance;
        instance.watches.lock().retain(|watch, subscribers| {
            subscribers.retain(|one| !Arc::ptr_eq(&one.changed, &self.changed));
            if subscribers.is_empty() {
                // This fails if the file is gone, and its watch with it.
                let _ = instance.inotify().rm_watch(*watch);
            }
            !subscribers.is_empty()
        });
    }
}

/// An instance and the task that reads its events. Both end with the last watcher.
struct Reader {
    runtime: tokio::runtime::Id,
    instance: Arc<Instance>,
    _task: AbortOnDropHandle<()>,
}

impl Reader {
    fn of_this_runtime() -> io::Result<Arc<Reader>> {
        let runtime = tokio::runtime::Handle::current().id();
        let mut readers = READERS.lock();
        readers.retain(|reader| reader.strong_count() > 0);
        if let Some(reader) = readers.iter().filter_map(Weak::upgrade).find(|one| one.runtime == runtime) {
            return Ok(reader);
        }

        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        // SAFETY: `Source` owns one descriptor, and nothing replaces or closes it while `AsyncFd` has it.
        let source = unsafe { AsyncFd::register(Source(inotify))? };
        let instance = Arc::new(Instance { source, watches: Mutex::default() });
        let task = AbortOnDropHandle::new(erased::spawn(instance.clone().read()));

        let reader = Arc::new(Reader { runtime, instance, _task: task });
        readers.push(Arc::downgrade(&reader));
        Ok(reader)
    }
}

struct Instance {
    source: AsyncFd<Source>,
    watches: Mutex<HashMap<WatchDescriptor, Vec<Subscriber>>>,
}

struct Subscriber {
    flags: AddWatchFlags,
    changed: Arc<Notify>,
}

impl Instance {
    fn inotify(&self) -> &Inotify {
        &self.source.get_ref().0
    }

    async fn read(self: Arc<Self>) {
        while let Ok(mut guard) = self.source.readable().await {
            match self.inotify().read_events() {
                Ok(events) => events.iter().for_each(|event| self.dispatch(event)),
                Err(_) => guard.clear_ready(),
            }
            // A busy log file must not keep its own readers from running.
            tokio::task::yield_now().await;
        }
    }

    fn dispatch(&self, event: &InotifyEvent) {
        let mut watches = self.watches.lock();
        let notify = |subscriber: &Subscriber| subscriber.changed.notify_one();

        if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
            watches.values().flatten().for_each(notify);
        } else if event.mask.contains(AddWatchFlags::IN_IGNORED) {
            watches.remove(&event.wd).iter().flatten().for_each(notify);
        } else if let Some(subscribers) = watches.get(&event.wd) {
            subscribers.iter().filter(|one| one.flags.intersects(event.mask)).for_each(notify);
        }
    }
}

struct Source(Inotify);

impl AsRawFd for Source {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl AsFd for Source {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn watch(path: &Path, flags: AddWatchFlags) -> Watcher {
        let watcher = Watcher::new().unwrap();
        watcher.add(path, flags).unwrap();
        watcher
    }

    #[tokio::test]
    async fn watchers_share_one_instance_and_get_only_their_own_events() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("log");
        let creations: Vec<_> = (0..300).map(|_| watch(directory.path(), AddWatchFlags::IN_CREATE)).collect();
        let deletions = watch(directory.path(), AddWatchFlags::IN_DELETE);
        let reader = deletions.reader.clone();

        std::fs::write(&file, "").unwrap();
        for watcher in creations {
            assert!(Arc::ptr_eq(&watcher.reader, &reader));
            watcher.changed().await;
        }
        assert!(deletions.changed().now_or_never().is_none());

        std::fs::remove_file(&file).unwrap();
        deletions.changed().await;
        drop(deletions);
        assert!(reader.instance.watches.lock().is_empty());
    }
}
