//! Knows which paths of a tree may have changed, so that a freeze need not last for a walk of all its files.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags as Flags, InitFlags, Inotify, WatchDescriptor};
use parking_lot::Mutex;

use crate::listing::{Record, join, split};
use crate::stamp::Stamps;
use crate::tree::{Depth, Found, Tree, path_of};
use crate::writers::Inodes;

/// The limit on each of: watched directories, changed names, and files with several names.
const PATHS_MAX: usize = 200_000;
/// The kernel's queue has room for 16,384 events.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);
const NAME_EVENTS: Flags = Flags::IN_CREATE.union(Flags::IN_DELETE).union(Flags::IN_MOVE);
const EVENTS: Flags =
    NAME_EVENTS.union(Flags::IN_MODIFY).union(Flags::IN_ATTRIB).union(Flags::IN_CLOSE_WRITE);

/// The paths to look at again.
pub type Suspects = BTreeMap<Vec<u8>, Depth>;

struct Events {
    inotify: Inotify,
    /// The empty name stands for the directory itself.
    names: HashMap<(WatchDescriptor, Vec<u8>), Depth>,
    has_overflowed: bool,
}

impl Events {
    /// Empties the kernel's queue, or gives up if events arrive faster than that.
    fn drain(&mut self) {
        for _ in 0..PATHS_MAX {
            let events = match self.inotify.read_events() {
                Ok(events) => events,
                Err(Errno::EAGAIN) => return,
                Err(_) => break,
            };
            for event in events {
                self.has_overflowed |=
                    event.mask.contains(Flags::IN_Q_OVERFLOW) || self.names.len() > PATHS_MAX;
                if self.has_overflowed || !event.mask.intersects(EVENTS) {
                    continue;
                }
                let name = event.name.unwrap_or_default().into_vec();
                if event.mask.intersects(NAME_EVENTS) {
                    self.names.insert((event.wd, name), Depth::All);
                    self.names.insert((event.wd, Vec::new()), Depth::Top);
                } else {
                    self.names.entry((event.wd, name)).or_insert(Depth::Top);
                }
            }
        }
        self.has_overflowed = true;
    }
}

/// How many more directories may be watched. The trees that are read together share it.
pub type Allowance = Rc<Cell<usize>>;

/// Half of the kernel's limit, which also counts the watches of applications that run as root.
pub fn allowance() -> Allowance {
    let limit = fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").unwrap_or_default();
    Rc::new(Cell::new(limit.trim().parse::<usize>().unwrap_or(0) / 2))
}

fn too_few_watches() -> io::Error {
    io::Error::other("the node's sysctl fs.inotify.max_user_watches is too low")
}

pub struct Watch {
    events: Arc<Mutex<Events>>,
    allowance: Allowance,
    /// A directory that has moved keeps its old path here until the event of that move has been followed up.
    paths: HashMap<WatchDescriptor, Arc<[u8]>>,
    watches: HashMap<Arc<[u8]>, WatchDescriptor>,
    /// The directory of each file, by inode number. The names of all files would take too much memory.
    homes: BTreeMap<u64, WatchDescriptor>,
    /// The paths of the files that have been found open for writing, by inode number.
    open: HashMap<u64, Vec<u8>>,
    /// The versions of the files with several names, which can change under a name that is not watched.
    linked: HashMap<Vec<u8>, u64>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.allowance.set(self.allowance.get() + self.paths.len());
    }
}

impl Watch {
    pub fn new(allowance: Allowance) -> io::Result<Watch> {
        let inotify =
            Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).map_err(|error| match error {
                Errno::EMFILE => {
                    io::Error::other("the node's sysctl fs.inotify.max_user_instances is too low")
                }
                error => error.into(),
            })?;
        let events = Arc::new(Mutex::new(Events { inotify, names: HashMap::new(), has_overflowed: false }));

        let drained = Arc::downgrade(&events);
        std::thread::Builder::new().spawn(move || {
            while let Some(events) = drained.upgrade() {
                events.lock().drain();
                std::thread::sleep(DRAIN_INTERVAL);
            }
        })?;

        Ok(Watch {
            events,
            allowance,
            paths: HashMap::new(),
            watches: HashMap::new(),
            homes: BTreeMap::new(),
            open: HashMap::new(),
            linked: HashMap::new(),
        })
    }

    /// Must see a directory before its names are read. Fails if the tree cannot be watched after all.
    pub fn add(&mut self, found: &Found, record: &Record) -> io::Result<()> {
        if record.is_directory() {
            let added = self.events.lock().inotify.add_watch(&found.path(), EVENTS);
            let watch = added
                .map_err(|error| if error == Errno::ENOSPC { too_few_watches() } else { error.into() })?;
            if !self.paths.contains_key(&watch) {
                self.allowance.set(self.allowance.get().checked_sub(1).ok_or_else(too_few_watches)?);
            }

            let path: Arc<[u8]> = record.path().into();
            self.paths.insert(watch, path.clone());
            self.watches.insert(path, watch);
        } else if record.is_file() {
            let inode = found.metadata.ino();
            if let Some(home) = split(record.path()).and_then(|(parent, _)| self.watches.get(parent)) {
                self.homes.insert(inode, *home);
            }
            if record.is_open || self.open.contains_key(&inode) {
                self.open.insert(inode, record.path().to_vec());
            }
            if record.is_linked {
                self.linked.insert(record.path().to_vec(), record.version);
            }
        }

        if self.paths.len().max(self.linked.len()) > PATHS_MAX {
            return Err(io::Error::other(format!(
                "there are more than {PATHS_MAX} directories or hard links"
            )));
        }
        Ok(())
    }

    /// Whether nothing has happened since [`Watch::take`], other than writes to excluded files.
    pub fn is_quiet(&self, tree: &Tree) -> bool {
        let is_excluded = |(watch, name): &(WatchDescriptor, Vec<u8>)| {
            self.paths.get(watch).is_some_and(|directory| tree.excluded.covers(&join(directory, name)))
        };

        let mut events = self.events.lock();
        events.drain();
        events.names.keys().all(is_excluded) && !events.has_overflowed
    }

    /// What may have changed since the last call; `None` if anything may have.
    pub fn take(&mut self, tree: &Tree, stamps: Stamps, writers: &Inodes) -> Option<Suspects> {
        let mut events = self.events.lock();
        events.drain();
        let names = std::mem::take(&mut events.names);
        if std::mem::take(&mut events.has_overflowed) {
            return None;
        }
        drop(events);

        let mut suspects = Suspects::new();
        let mut suspect = |path: Vec<u8>, depth: Depth| {
            let known = suspects.entry(path).or_insert(depth);
            *known = depth.max(*known);
        };
        for ((watch, name), depth) in names {
            let directory = self.paths.get(&watch)?;
            suspect(if name.is_empty() { directory.to_vec() } else { join(directory, &name) }, depth);
        }

        let version = |path: &[u8]| Some(stamps.version(&tree.resolve(path).ok()?.metadata().ok()?));
        for (path, _) in self.linked.extract_if(|path, known| version(path) != Some(*known)) {
            suspect(path, Depth::Top);
        }

        self.find_names(tree, writers).ok()?;
        for path in writers.iter().filter_map(|inode| self.open.get(inode)) {
            suspect(path.clone(), Depth::Top);
        }
        Some(suspects)
    }

    /// Looks up the paths of open files. A file that has left its directory has caused an event.
    fn find_names(&mut self, tree: &Tree, writers: &Inodes) -> io::Result<()> {
        let unknown = writers.iter().filter(|inode| !self.open.contains_key(inode));
        let homes: BTreeSet<_> =
            unknown.filter_map(|inode| self.paths.get(&self.homes.remove(inode)?)).collect();

        for home in homes {
            let Ok(directory) = tree.resolve(&join(home, b".")) else { continue };
            for entry in fs::read_dir(path_of(&directory))? {
                let entry = entry?;
                if writers.contains(&entry.ino()) {
                    self.open.insert(entry.ino(), join(home, entry.file_name().as_bytes()));
                }
            }
        }
        Ok(())
    }
}
