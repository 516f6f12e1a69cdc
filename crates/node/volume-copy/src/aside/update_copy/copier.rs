//! A worker's answers to an [`super::UpdateCopy`]. The first pass copies all files. Each later pass looks only at the
//! paths that [`Tracked`] reports, so the last one is short however many files there are.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::aside::transfer::copy_blocks;
use crate::aside::{Records, Replaced, Stage, now};
use crate::editing::{remove, reset_metadata};
use crate::host_paths::examine;
use crate::listing::{Change, Entry, Kind, ROOT, Record, join, split};
use crate::protocol::{Connection, Message, Proceed, Report, unexpected};
use crate::room::{Reserve, Room};
use crate::staging::Staging;
use crate::tracked::{Pass, Tracked};
use crate::tree::{Tree, path_of};
use crate::unpack::create;
use crate::users::RemoteUsers;
use crate::{HostPathState, stamp, watch, writers};

/// After a pass that was this short, another would hardly shorten the last one.
const SHORT_PASS: Duration = Duration::from_millis(300);
const PASSES_MAX: usize = 4;
/// Up to this many changed paths are flushed one by one. Flushing the whole disk also waits for other programs' writes.
const SINGLE_FLUSHES_MAX: usize = 100;

#[derive(Serialize, Deserialize)]
pub struct Job {
    pub copy: Replaced,
    pub records: Records,
    pub reserve: Reserve,
}

pub fn serve(connection: &Connection, users: RemoteUsers, job: Job, proceed: Proceed<'_>) -> io::Result<()> {
    let copy = job.copy.clone();
    let served = Copier::new(job, users, proceed).and_then(|copier| copier.answer(connection));

    // The command must not end before the files are gone. If this fails, the kubelet tries again.
    if !matches!(served, Ok(Ending::Committed)) {
        let _ = copy.remove_directory_if_present();
    }
    match served? {
        Ending::Disconnected => Ok(()),
        Ending::Committed | Ending::Discarded => connection.send(&Message::End(Report::default())),
    }
}

enum Ending {
    Committed,
    Discarded,
    Disconnected,
}

struct Copier<'a> {
    job: Job,
    users: RemoteUsers,
    proceed: Proceed<'a>,
    /// The place as it was when the copy began.
    place: HostPathState,
    tracked: Tracked,
    files: Files,
}

fn track(copy: &Replaced) -> io::Result<Tracked> {
    let no_staging = Staging::new(&Err("the files are copied at once".to_owned()), 1);
    Tracked::new(copy.place_tree()?, no_staging, watch::allowance())
}

impl<'a> Copier<'a> {
    fn new(job: Job, users: RemoteUsers, proceed: Proceed<'a>) -> io::Result<Copier<'a>> {
        let files = Files {
            from: job.copy.place_tree()?,
            to: job.copy.tree()?,
            room: Room::of(&job.copy.holder, |_, _| job.reserve)?,
            copied: BTreeMap::new(),
            pass: PassState::default(),
            unflushed: BTreeSet::new(),
        };
        Ok(Copier {
            place: examine(&job.copy.site.path)?,
            tracked: track(&job.copy)?,
            files,
            job,
            users,
            proceed,
        })
    }

    fn answer(mut self, connection: &Connection) -> io::Result<Ending> {
        self.catch_up()?;
        let mut is_finished = false;
        loop {
            connection.send(&Message::End(Report::default()))?;
            match connection.next_request()? {
                Some(Message::CatchUp) if !is_finished => self.catch_up()?,
                Some(Message::Capture { .. }) => {
                    self.finish()?;
                    is_finished = true;
                }
                Some(Message::Commit) if is_finished => return self.commit().map(|()| Ending::Committed),
                Some(Message::Release) => return Ok(Ending::Discarded),
                Some(_) => return Err(unexpected()),
                None => return Ok(Ending::Disconnected),
            }
        }
    }

    fn catch_up(&mut self) -> io::Result<()> {
        for _ in 0..PASSES_MAX {
            let began = Instant::now();
            self.copy_changes(false)?;
            self.files.flush()?;
            if began.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        // No watch sees what other machines have written.
        if self.place.is_network {
            self.tracked = track(&self.job.copy)?;
        }

        for _ in 0..PASSES_MAX {
            self.copy_changes(true)?;
            if !self.tracked.was_quiet(true) {
                continue;
            }

            // A program may well replace a single file, which each pass opens anew.
            let site = &self.job.copy.site;
            if !site.is_file && examine(&site.path)?.identity != self.place.identity {
                return Err(io::Error::other("another directory has taken its place during the copy"));
            }
            return self.files.flush();
        }
        Err(io::Error::other("a process outside its pods kept changing its files while they were copied"))
    }

    fn commit(self) -> io::Result<()> {
        let bytes = self.files.copied.values().map(|copied| copied.bytes).sum();
        let complete = Replaced { began: now(), bytes, is_exact: true, stage: Stage::Kept, ..self.job.copy };
        self.job.records.save(&complete)
    }

    /// `is_still` says that the pods have stopped.
    fn copy_changes(&mut self, is_still: bool) -> io::Result<()> {
        self.pass(is_still)?;
        if self.files.pass.has_skipped_links {
            self.tracked = track(&self.job.copy)?;
            self.pass(is_still)?;
        }
        Ok(())
    }

    fn pass(&mut self, is_still: bool) -> io::Result<()> {
        let writers = writers::find(&self.users.cgroups()?).ok();
        let pass = Pass { makes_copies: false, is_still, writers: writers.as_ref(), proceed: self.proceed };

        let files = &mut self.files;
        files.pass = PassState {
            number: files.pass.number + 1,
            distrusts_versions: is_still && !files.from.tracks_closed_files()?,
            ..PassState::default()
        };
        self.tracked.update(&pass, &mut |change| files.apply(change, pass.proceed))?;
        files.end_pass()
    }
}

/// The files of the copy.
struct Files {
    from: Tree,
    to: Tree,
    room: Room,
    copied: BTreeMap<Vec<u8>, Copied>,
    pass: PassState,
    /// The paths whose changes may not be on the disk yet. It stops growing above [`SINGLE_FLUSHES_MAX`].
    unflushed: BTreeSet<Vec<u8>>,
}

/// One name in the copy.
struct Copied {
    /// A hash of the original's metadata and version.
    state: u64,
    bytes: u64,
    /// The number of the last pass that has found the original.
    seen_in: usize,
    /// The metadata of a directory, which each change within it spoils.
    directory: Option<Box<Entry>>,
}

#[derive(Default)]
struct PassState {
    number: usize,
    /// Whether a file may have changed although its times have not.
    distrusts_versions: bool,
    /// The paths at and below which all is gone that the pass does not find.
    walked: Vec<Vec<u8>>,
    changed_directories: BTreeSet<Vec<u8>>,
    /// The first name of each file that has several, by its identity and version.
    first_names: HashMap<(u64, u64), Vec<u8>>,
    /// Whether a file with several names has changed. Only a walk of all files finds its other names.
    has_skipped_links: bool,
}

impl PassState {
    fn walks_all(&self) -> bool {
        self.walked.first().is_some_and(|top| top == ROOT)
    }
}

impl Files {
    fn apply(&mut self, change: Change, proceed: Proceed<'_>) -> io::Result<()> {
        match change {
            Change::Remove(top) => self.pass.walked.push(top),
            Change::Put(record) if record.path() == ROOT && self.from.single_file().is_some() => {}
            Change::Put(record) => self.put(&record, proceed)?,
            Change::Note(_) => {}
        }
        Ok(())
    }

    fn put(&mut self, record: &Record, proceed: Proceed<'_>) -> io::Result<()> {
        let path = record.path();
        // The directory has appeared during this pass, so the next one walks it.
        if split(path).is_some_and(|(parent, _)| parent != ROOT && !self.has_directory(parent)) {
            return Ok(());
        }

        let state = stamp::hash((&record.entry, record.version));
        let is_doubtful = record.is_file() && self.pass.distrusts_versions;
        let is_current = !is_doubtful && self.copied.get(path).is_some_and(|copied| copied.state == state);
        if record.is_linked && !is_current && !self.pass.walks_all() {
            self.pass.has_skipped_links = true;
            return Ok(());
        }

        let file = (record.identity, record.version);
        let first_name = self.pass.first_names.get(&file).filter(|_| record.is_linked).cloned();
        let bytes = if let Some(first) = &first_name {
            self.remove(path)?;
            create(&self.to, &Entry { kind: Kind::HardLink(first.clone()), ..record.entry.clone() })?;
            0
        } else if is_current {
            self.copied[path].bytes
        } else if self.write(record, proceed)? {
            record.room()
        } else {
            return Ok(());
        };

        if record.is_linked && first_name.is_none() {
            self.pass.first_names.insert(file, path.to_vec());
        }
        let directory = record.is_directory().then(|| Box::new(record.entry.clone()));
        self.copied.insert(path.to_vec(), Copied { state, bytes, seen_in: self.pass.number, directory });
        Ok(())
    }

    fn has_directory(&self, path: &[u8]) -> bool {
        self.copied.get(path).is_some_and(|copied| copied.directory.is_some())
    }

    /// Makes one name of the copy like its original. Returns false if the original has gone meanwhile.
    fn write(&mut self, record: &Record, proceed: Proceed<'_>) -> io::Result<bool> {
        let path = record.path();
        if record.is_directory() {
            if path != ROOT && !self.has_directory(path) {
                self.remove(path)?;
                self.room.require(0)?;
                create(&self.to, &record.entry)?;
            }
            self.pass.changed_directories.insert(path.to_vec());
            return Ok(true);
        }

        self.remove(path)?;
        let original = match record.is_file().then(|| self.from.open_file(path)).transpose() {
            Err(error) if is_gone(&error) => return Ok(false),
            opened => opened?,
        };

        self.room.require(0)?;
        if let Some((copy, original)) = create(&self.to, &record.entry)?.zip(original) {
            if rustix::fs::ioctl_ficlone(&copy, &original).is_err() {
                self.room.require(record.room())?;
                copy_blocks(&original, &copy, record.length, proceed)?;
            }
            self.note_unflushed(path);
        }
        reset_metadata(&self.to, &record.entry)?;
        Ok(true)
    }

    /// Removes a name and all below it from the copy, and notes that its directory changes.
    fn remove(&mut self, top: &[u8]) -> io::Result<()> {
        if let Some((parent, _)) =
            split(top).filter(|(parent, _)| !self.pass.changed_directories.contains(*parent))
        {
            self.pass.changed_directories.insert(parent.to_vec());
        }

        let paths: Vec<Vec<u8>> = self.at_and_below(top).map(|(path, _)| path.clone()).collect();
        for path in paths.iter().rev() {
            remove(&self.to, path)?;
            self.copied.remove(path);
        }
        Ok(())
    }

    /// A directory comes before the names in it.
    fn at_and_below(&self, top: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &Copied)> {
        // The digit follows the slash in ASCII.
        let below = self.copied.range(join(top, b"")..[top, b"0"].concat());
        self.copied.get_key_value(top).into_iter().chain(below)
    }

    /// Removes what the place no longer has, and gives the directories their metadata.
    fn end_pass(&mut self) -> io::Result<()> {
        let mut gone = Vec::new();
        for top in &self.pass.walked {
            let unseen = self.at_and_below(top).filter(|(_, copied)| copied.seen_in != self.pass.number);
            gone.extend(unseen.map(|(path, _)| path.clone()));
        }
        gone.iter().try_for_each(|path| self.remove(path))?;

        for path in std::mem::take(&mut self.pass.changed_directories) {
            if let Some(directory) = self.copied.get(&path).and_then(|copied| copied.directory.as_ref()) {
                reset_metadata(&self.to, directory)?;
            }
            self.note_unflushed(&path);
        }
        Ok(())
    }

    fn note_unflushed(&mut self, path: &[u8]) {
        if self.unflushed.len() <= SINGLE_FLUSHES_MAX {
            self.unflushed.insert(path.to_vec());
        }
    }

    /// Waits until the copy is on the disk.
    fn flush(&mut self) -> io::Result<()> {
        let paths = std::mem::take(&mut self.unflushed);
        if paths.len() > SINGLE_FLUSHES_MAX {
            return self.to.sync();
        }

        for path in paths.iter().filter(|path| *path == ROOT || self.copied.contains_key(*path)) {
            let handle = self.to.resolve(path)?;
            let metadata = handle.metadata()?;
            if metadata.is_file() || metadata.is_dir() {
                File::open(path_of(&handle))?.sync_all()?;
            }
        }
        Ok(())
    }
}

/// Whether opening a file has failed because it was deleted, or a directory above it was replaced.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        || error.raw_os_error() == Some(libc::ELOOP)
}
