//! Finds out whether a container uses its volumes: which files its processes hold, and what happens in the volumes
//! during a few seconds. Any call here can hang with its file system.
//!
//! The kernel reports events for each directory separately, and does not say who has caused them. So only the upper
//! directories of a large volume are watched, and the events may come from another container.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

use crate::files::View;
use crate::process::{Process, path_of};
use crate::report::MountUsage;

const DIRECTORIES_MAX: usize = 256;
/// The most entries that are examined in one directory, and in one volume.
const ENTRIES_OF_DIRECTORY_MAX: usize = 500;
const ENTRIES_MAX: usize = 4000;
const PROCESSES_MAX: usize = 256;
const DESCRIPTORS_MAX: usize = 1024;
/// How often the queue of events is read. A busy volume refills it for ever.
const READS_MAX: usize = 200;
/// A larger file that is open only for reading is probably being sent to a visitor.
const HELD_FILE_BYTES_MAX: u64 = 16 << 20;

const WRITES: AddWatchFlags = AddWatchFlags::IN_MODIFY
    .union(AddWatchFlags::IN_CREATE)
    .union(AddWatchFlags::IN_DELETE)
    .union(AddWatchFlags::IN_MOVE);

/// The running processes of a container, the first process first.
pub struct Processes(Vec<Process>);

impl Processes {
    /// Opens the `first` process of the container `id`, and the others in its `cgroup`.
    pub fn open(first: Process, cgroup: Option<&Path>, id: &str) -> io::Result<Processes> {
        let cgroup = cgroup.ok_or_else(|| io::Error::other("the container has no cgroup"))?;
        let members = fs::read_to_string(cgroup.join("cgroup.procs"))?;

        let pids = members.lines().take(PROCESSES_MAX).map(|pid| pid.parse().ok());
        let mut all = vec![first];
        all.extend(pids.filter_map(|pid| Process::open(pid, id).ok()));
        Ok(Processes(all))
    }

    /// Returns how many bytes the processes and their ended children have written to disks. `None` if the kernel does
    /// not count them.
    pub fn written_bytes(&self) -> Option<u64> {
        // The cgroup lists the first process again.
        let counters = self.0[1..].iter().filter_map(|process| {
            let text = fs::read_to_string(process.path("io")).ok()?;
            text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<u64>().ok())
        });
        counters.reduce(u64::saturating_add)
    }

    /// Returns the working directories and the open files of the processes.
    fn open_files(&self) -> Vec<OpenFile> {
        let mut files = Vec::new();
        for (index, process) in self.0.iter().enumerate() {
            files.extend(OpenFile::at(process.path("cwd"), Access::Holds));

            let descriptors = fs::read_dir(process.path("fd")).into_iter().flatten().flatten();
            for descriptor in descriptors.take(DESCRIPTORS_MAX) {
                // The mode of a descriptor's link shows how the file was opened.
                let access = match descriptor.metadata() {
                    Ok(link) if link.mode() & 0o200 != 0 => Access::Holds,
                    _ if index == 0 => Access::FirstProcessReads,
                    _ => Access::Reads,
                };
                files.extend(OpenFile::at(descriptor.path(), access));
            }
        }
        files
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Access {
    /// The file is open for writing, or is a working directory.
    Holds,
    FirstProcessReads,
    Reads,
}

struct OpenFile {
    /// The file's link in `/proc`.
    link: PathBuf,
    /// The file's path in the container.
    path: PathBuf,
    access: Access,
}

impl OpenFile {
    fn at(link: PathBuf, access: Access) -> Option<OpenFile> {
        Some(OpenFile { path: fs::read_link(&link).ok()?, link, access })
    }

    /// Whether the file is open for longer than one request.
    fn is_held(&self) -> bool {
        match self.access {
            Access::Holds => true,
            Access::FirstProcessReads => {
                fs::metadata(&self.link).is_ok_and(|file| file.len() <= HELD_FILE_BYTES_MAX)
            }
            Access::Reads => false,
        }
    }
}

/// A watch on the volumes of one container.
pub struct Watch {
    /// `None` if the report covers only the present moment.
    inotify: Option<Inotify>,
    /// For each watched directory, the indexes in `mounts` of the mounts that show it.
    directories: HashMap<WatchDescriptor, Vec<usize>>,
    mounts: Vec<MountUsage>,
    began: SystemTime,
}

impl Watch {
    /// Begins to watch the mounts at these `paths` in the container, which has run since `started`. Without
    /// `follows_events`, it does not look into the volumes.
    pub fn begin(
        view: &View,
        paths: &[String],
        started: SystemTime,
        follows_events: bool,
    ) -> io::Result<Watch> {
        let flags = InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC;
        let inotify = follows_events.then(|| Inotify::init(flags)).transpose()?;
        let mut watch =
            Watch { inotify, directories: HashMap::new(), mounts: Vec::new(), began: SystemTime::now() };

        for path in paths {
            let last_use = watch.add_tree(view.open(Path::new(path))?)?;
            let is_touched_since_start = last_use >= Some(started);
            watch.mounts.push(MountUsage {
                path: path.clone(),
                is_touched_since_start,
                ..MountUsage::default()
            });
        }
        Ok(watch)
    }

    /// Watches the upper directories of the next mount. Returns when a file in them was last read or written.
    fn add_tree(&mut self, root: fs::File) -> io::Result<Option<SystemTime>> {
        let Some(inotify) = &self.inotify else { return Ok(None) };
        let mut last_use = time_of_use(&root.metadata()?);
        let mut pending = VecDeque::from([PathBuf::new()]);
        let mut entries_left = ENTRIES_MAX;

        for _ in 0..DIRECTORIES_MAX {
            let Some(relative) = pending.pop_front() else { break };
            let Ok(directory) = open_beneath(&root, &relative) else { continue };
            let descriptor = inotify.add_watch(&path_of(&directory), WRITES | AddWatchFlags::IN_OPEN)?;
            self.directories.entry(descriptor).or_default().push(self.mounts.len());

            let entries = fs::read_dir(path_of(&directory)).into_iter().flatten().flatten();
            for entry in entries.take(entries_left.min(ENTRIES_OF_DIRECTORY_MAX)) {
                entries_left -= 1;
                let Ok(metadata) = entry.metadata() else { continue };
                last_use = last_use.max(time_of_use(&metadata));
                if metadata.is_dir() {
                    pending.push_back(relative.join(entry.file_name()));
                }
            }
        }
        Ok(last_use)
    }

    /// Ends the watch, and returns how each mount was used.
    pub fn end(mut self, view: &View, processes: &Processes) -> Vec<MountUsage> {
        let batches = std::iter::from_fn(|| self.inotify.as_ref()?.read_events().ok());
        for event in batches.take(READS_MAX).flatten() {
            for index in self.directories.get(&event.wd).into_iter().flatten() {
                let mount = &mut self.mounts[*index];
                if event.mask.intersects(WRITES) {
                    mount.is_written |= !event.name.as_deref().is_some_and(is_request_log);
                } else if event.mask.contains(AddWatchFlags::IN_OPEN) {
                    // Each report opens the directories itself.
                    mount.is_opened |= !event.mask.contains(AddWatchFlags::IN_ISDIR);
                }
            }
        }

        for file in processes.open_files() {
            let Some(bind) = view.bind_at(&file.path) else { continue };
            let Some(mount) = self.mounts.iter_mut().find(|mount| mount.path == bind.path) else { continue };
            mount.is_held |= file.is_held();
            mount.is_touched_since_start = true;

            // This finds the writes below the watched directories, and those through a memory map.
            let is_data = file.access == Access::Holds && !file.path.file_name().is_some_and(is_request_log);
            mount.is_written |= is_data
                && fs::metadata(&file.link).and_then(|file| file.modified()).is_ok_and(|at| at > self.began);
        }
        self.mounts
    }
}

/// Opens a path below `root` without following a link, which could lead to the host.
fn open_beneath(root: &fs::File, relative: &Path) -> io::Result<fs::File> {
    if relative.as_os_str().is_empty() {
        return root.try_clone();
    }

    let resolve =
        ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(resolve);
    Ok(openat2(root, relative, how)?.into())
}

/// When a file was last read or written, or a directory was last changed.
fn time_of_use(metadata: &fs::Metadata) -> Option<SystemTime> {
    metadata.modified().ok().max(metadata.accessed().ok().filter(|_| metadata.is_file()))
}

/// Whether a file of this name, such as `access.log`, grows with every request, also in a broken site.
fn is_request_log(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.contains("log") && (name.contains("access") || name.contains("error"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    /// Returns what a watch sees of `act` in a volume that has the file `db/notes`.
    fn seen(act: impl FnOnce(&Path)) -> MountUsage {
        let host = tempfile::tempdir().unwrap();
        let volume = host.path().join("volume");
        fs::create_dir_all(volume.join("db")).unwrap();
        fs::write(volume.join("db/notes"), "precious").unwrap();
        std::os::unix::fs::symlink(host.path(), volume.join("outside")).unwrap();

        let view =
            View::new(&json!({"mounts": [{"type": "bind", "destination": "/data", "source": volume}]}), None);
        let started = SystemTime::now() + Duration::from_secs(60);
        let watch = Watch::begin(&view, &["/data".into()], started, true).unwrap();
        act(&volume);
        watch.end(&view, &Processes(Vec::new())).remove(0)
    }

    #[test]
    fn a_watch_sees_reads_and_writes_but_not_a_log_of_requests_or_what_a_link_leads_to() {
        let idle = MountUsage { path: "/data".into(), ..MountUsage::default() };
        assert_eq!(seen(|volume| drop(fs::read_dir(volume))), idle);
        assert_eq!(seen(|volume| fs::write(volume.join("outside/key"), "x").unwrap()), idle);

        assert_eq!(
            seen(|volume| drop(fs::read(volume.join("db/notes")))),
            MountUsage { is_opened: true, ..idle }
        );
        assert!(seen(|volume| fs::write(volume.join("db/notes"), "new").unwrap()).is_written);
        assert!(seen(|volume| fs::rename(volume.join("db/notes"), volume.join("notes")).unwrap()).is_written);
        assert!(!seen(|volume| fs::write(volume.join("access.log"), "GET /").unwrap()).is_written);
    }
}
