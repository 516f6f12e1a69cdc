//! A copy of a volume on its node, which each pass brings up to date.
//!
//! A pass reads only the files that changed since the one before, so the last can run while the volume's pods are frozen.
//! The copy is flat: the content of each file, named after its inode, and a listing with everything else.
//! Where room is short, old files get no copy. They are archived from the volume, and their stamps prove them unchanged.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::io::Errno;

use crate::archive::{Entry, Kind};
use crate::pack::Packer;
use crate::protocol::{Proceed, Report};
use crate::room::Room;
use crate::tree::{self, CHUNK_BYTES, FileId, Found, Tree};

const LISTING: &str = "listing";
/// A write sets a file's times when it begins, so a file that changed more recently is read again by the next pass.
pub const WRITE_DURATION_MAX: Duration = Duration::from_secs(2);

/// Changes whenever a file does. No process can set the time of the last status change.
#[derive(Clone, Copy, PartialEq, Hash)]
struct Stamp {
    length: u64,
    changed: Duration,
}

impl Stamp {
    fn of(metadata: &Metadata) -> Stamp {
        let changed = Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32);
        Stamp { length: metadata.len(), changed }
    }

    /// For how long two writes may get the same time: a tick of the kernel, or a second on some file systems.
    fn granularity(&self) -> Duration {
        Duration::from_millis(if self.changed.subsec_nanos() == 0 { 1050 } else { 50 })
    }

    fn age(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().abs_diff(self.changed)
    }
}

/// The size of a tree, and a hash that changes with anything in it.
pub struct Survey {
    pub bytes: u64,
    pub fingerprint: u64,
    /// Only changes after this wait are sure to alter the fingerprint.
    pub settles_in: Duration,
    /// Whether every change is sure to alter the fingerprint, once each file has had its [`tree::write_back`].
    pub is_conclusive: bool,
    /// Sentences about what an archive would leave out.
    pub omissions: Vec<String>,
}

pub fn survey(tree: &Tree, proceed: Proceed<'_>) -> io::Result<Survey> {
    let mut hasher = DefaultHasher::new();
    // A crash can keep a file's new content and lose its new times, so no fingerprint outlasts a reboot.
    let boot = fs::read("/proc/sys/kernel/random/boot_id").ok();
    boot.hash(&mut hasher);

    let mut is_conclusive = boot.is_some() && tree.tracks_mapped_writes()?;
    let mut bytes = 0;
    let mut settles_in = Duration::ZERO;
    let omissions = tree.walk(|found| {
        let stamp = Stamp::of(&found.metadata);
        (&found.entry.path, found.id(), stamp).hash(&mut hasher);
        is_conclusive &= stamp.age() > WRITE_DURATION_MAX;
        if stamp.age() <= stamp.granularity() {
            settles_in = settles_in.max(stamp.granularity());
        }
        if found.entry.kind == Kind::File {
            bytes += found.metadata.blocks() * 512;
        }
        proceed()
    })?;
    Ok(Survey { bytes, fingerprint: hasher.finish(), settles_in, is_conclusive, omissions })
}

/// Which files get a copy.
#[derive(Clone, Copy, PartialEq)]
pub enum Scope {
    All,
    /// Since the Unix epoch.
    ChangedAfter(Duration),
}

impl Scope {
    /// The most recently changed files that fit into `bytes`. They are the likeliest to change again.
    pub fn fitting(trees: &[&Tree], bytes: u64, proceed: Proceed<'_>) -> io::Result<Scope> {
        let mut files = Vec::new();
        for tree in trees {
            tree.walk(|found| {
                if found.entry.kind == Kind::File {
                    files.push((Stamp::of(&found.metadata).changed, found.metadata.blocks() * 512));
                }
                proceed()
            })?;
        }
        files.sort_unstable();

        let mut total = 0;
        for (changed, size) in files.into_iter().rev() {
            total += size;
            if total > bytes {
                return Ok(Scope::ChangedAfter(changed));
            }
        }
        Ok(Scope::All)
    }
}

#[derive(Clone, Copy, PartialEq)]
pub enum Pass {
    /// Saves a later pass work.
    Early,
    /// Decides what the copy holds.
    Last,
}

pub struct Staged<'a> {
    tree: &'a Tree,
    directory: PathBuf,
    room: &'a Room,
    trusts_stamps: bool,
    /// A file whose stamp is still this one equals its copy.
    copied: HashMap<FileId, Stamp>,
    scope: Scope,
    /// The files outside the scope, with the stamps that they must keep until they are archived.
    in_place: HashMap<FileId, Stamp>,
    /// The room to ask for if the first file cannot be cloned, so that a copy that cannot fit is not begun.
    expected_bytes: u64,
    omissions: Vec<String>,
    buffers: [Vec<u8>; 2],
}

impl<'a> Staged<'a> {
    pub fn new(
        tree: &'a Tree,
        directory: PathBuf,
        room: &'a Room,
        bytes: u64,
        scope: Scope,
    ) -> io::Result<Staged<'a>> {
        fs::create_dir(&directory)?;
        Ok(Staged {
            tree,
            directory,
            room,
            trusts_stamps: tree.tracks_mapped_writes()?,
            copied: HashMap::new(),
            scope,
            in_place: HashMap::new(),
            expected_bytes: if scope == Scope::All { bytes } else { 0 },
            omissions: Vec::new(),
            buffers: [vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]],
        })
    }

    pub fn update(&mut self, pass: Pass, proceed: Proceed<'_>) -> io::Result<()> {
        let mut listing = BufWriter::new(File::create(self.directory.join(LISTING))?);
        let tree = self.tree;
        self.omissions = tree.walk(|found| {
            proceed()?;
            if found.entry.kind == Kind::File {
                self.update_file(&found, pass, proceed)?;
            }
            if pass == Pass::Last {
                serde_json::to_writer(&mut listing, &(&found.entry, found.id()))?;
                listing.write_all(b"\n")?;
            }
            Ok(())
        })?;
        listing.flush()
    }

    /// Archives what the last pass saw. Adds to the report what was left out, or is not as that pass saw it.
    pub fn pack(&self, out: impl Write, report: &mut Report) -> io::Result<()> {
        let mut packer = Packer::new(out);
        let mut vanished = HashSet::new();
        for line in BufReader::new(File::open(self.directory.join(LISTING))?).lines() {
            let (entry, id): (Entry, FileId) = serde_json::from_str(&line?)?;
            match (&entry.kind, self.in_place.get(&id)) {
                (Kind::File, None) => packer.add(&entry, Some(File::open(self.content(id))?))?,
                (Kind::File, Some(stamp)) => {
                    let archived = self.pack_in_place(&mut packer, &entry)?;
                    if archived.is_none() {
                        vanished.insert(id);
                    }
                    if archived != Some((id, *stamp)) {
                        report.inconsistent.get_or_insert_with(|| {
                            let path = entry.path.escape_ascii();
                            format!(
                                "{path} changed during the upload, and the node had no room to copy it first"
                            )
                        });
                    }
                }
                // A link without its file would make the whole archive unusable.
                (Kind::HardLink(_), _) if vanished.contains(&id) => {}
                _ => packer.add(&entry, None)?,
            }
        }

        report.notes.extend(self.omissions.iter().cloned());
        packer.finish()
    }

    /// Archives the file that has the entry's path now, if there is one. Returns its state after it was read.
    fn pack_in_place(
        &self,
        packer: &mut Packer<impl Write>,
        entry: &Entry,
    ) -> io::Result<Option<(FileId, Stamp)>> {
        let handle = match self.tree.resolve(&entry.path) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            handle => handle?,
        };
        if !handle.metadata()?.is_file() {
            return Ok(None);
        }

        packer.add(entry, Some(File::open(tree::path_of(&handle))?))?;
        let metadata = handle.metadata()?;
        Ok(Some(((metadata.dev(), metadata.ino()), Stamp::of(&metadata))))
    }

    fn content(&self, (device, inode): FileId) -> PathBuf {
        self.directory.join(format!("{device}-{inode}"))
    }

    fn update_file(&mut self, found: &Found, pass: Pass, proceed: Proceed<'_>) -> io::Result<()> {
        let stamp = Stamp::of(&found.metadata);
        if self.copied.get(&found.id()).or(self.in_place.get(&found.id())) == Some(&stamp) {
            return Ok(());
        }
        self.copied.remove(&found.id());
        self.in_place.remove(&found.id());

        let source = found.open()?;
        let is_reusable = pass == Pass::Early && self.trusts_stamps && stamp.age() > WRITE_DURATION_MAX;
        if is_reusable {
            tree::write_back(&source)?;
            if matches!(self.scope, Scope::ChangedAfter(time) if stamp.changed <= time) {
                self.in_place.insert(found.id(), stamp);
                return Ok(());
            }
        }

        self.room.require(0)?;
        let path = self.content(found.id());
        let copy = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        if copy.metadata()?.len() > stamp.length {
            copy.set_len(stamp.length)?;
        }
        let expected_bytes = std::mem::take(&mut self.expected_bytes);
        if rustix::fs::ioctl_ficlone(&copy, &source).is_err() {
            self.room.require(expected_bytes)?;
            self.copy_differences(&source, &copy, stamp.length, proceed)?;
        }

        if is_reusable {
            self.copied.insert(found.id(), stamp);
        }
        Ok(())
    }

    /// Compares before it writes: a database changes few pages of a large file, and reading is faster than writing.
    fn copy_differences(
        &mut self,
        source: &File,
        copy: &File,
        length: u64,
        proceed: Proceed<'_>,
    ) -> io::Result<()> {
        let extents = tree::extents(source, length)?;
        let mut old_length = copy.metadata()?.len();
        let is_still_data = |old: &std::ops::Range<u64>| {
            let new = extents.get(extents.partition_point(|new| new.end < old.end));
            new.is_some_and(|new| new.start <= old.start)
        };
        if !tree::extents(copy, old_length)?.iter().all(is_still_data) {
            copy.set_len(0)?;
            old_length = 0;
        }
        copy.set_len(length)?;

        for (offset, length) in tree::chunks(&extents) {
            proceed()?;
            let [new, old] = self.buffers.each_mut().map(|buffer| &mut buffer[..length]);
            tree::read_padded(source, new, offset)?;
            if offset < old_length {
                tree::read_padded(copy, old, offset)?;
                if old == new {
                    continue;
                }
            }
            self.room.require(length as u64)?;
            copy.write_all_at(new, offset)?;
        }
        Ok(())
    }
}

impl Drop for Staged<'_> {
    fn drop(&mut self) {
        // What remains is deleted with the work directory, which also reports the error.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
