//! Sets aside on the server's disk how some roots differ from an earlier copy, so that restic can save them later.
//!
//! A [`Spooler`] lists the files while their pods run, and has the node watch them. Once the pods have stopped, it
//! fetches only the files that the earlier copy lacks. That step takes no time for unchanged files, and runs no restic.
//! [`save_spooled`] then makes an ordinary tree of the earlier copy and the spool, while the pods run again.
//!
//! A root's spool is two files. `NAME.log` has [`Entry`]s, and `NAME.data` has the fetched files, one after the other.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use mounts::Space;
use recovery::roots::Root;
use volume_copy::Report;
use volume_copy::content::{Contents, Outcome, Piece, Sink, pass_on};
use volume_copy::exclusions::Exclusions;
use volume_copy::listing::{Change, Listing, Record, is_within, shown};
use volume_copy::source::Source;
use volume_copy::wire::{invalid, read_number, read_tag, write_number};

use super::parent::Parent;
use super::snapshot::NewSnapshot;
use super::view::Mount;
use super::{Earlier, stored_listing};
use crate::catalog::Backup;
use crate::index::{Content, StoredTree};
use crate::restic::Restic;

/// How much of a spooled file is read at once.
const READ_BYTES: u64 = 256 << 10;

/// One element of a spool's log.
enum Entry {
    /// A change of the listing, which begins empty.
    Change(Change),
    /// A file that has a new version, with the checksum of that version. The earlier copy may have the same content.
    Compared(Record),
    /// Where the content of this version begins in the file of data.
    Fetched { version: u64, offset: u64 },
    /// The log is complete.
    End,
}

impl Entry {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Entry::Change(change) => out.write_all(b"c").and_then(|()| change.write(out)),
            Entry::Compared(file) => out.write_all(b"=").and_then(|()| file.write(out)),
            Entry::Fetched { version, offset } => {
                out.write_all(b"f")?;
                write_number(out, *version)?;
                write_number(out, *offset)
            }
            Entry::End => out.write_all(b"."),
        }
    }

    fn read(input: &mut impl BufRead) -> io::Result<Entry> {
        Ok(match read_tag(input)? {
            b'c' => Entry::Change(Change::read(input)?),
            b'=' => Entry::Compared(Record::read(input)?),
            b'f' => Entry::Fetched { version: read_number(input)?, offset: read_number(input)? },
            b'.' => Entry::End,
            _ => return Err(invalid("entry")),
        })
    }
}

fn spool_file(directory: &Path, root: &Root, suffix: &str) -> PathBuf {
    directory.join(format!("{}.{suffix}", root.stored_name()))
}

/// The spool of one root, while it is being written.
pub struct Spool {
    root: Root,
    excluded: Exclusions,
    directory: PathBuf,
    parent: Parent,
    log: BufWriter<File>,
    /// The listed files that the earlier copy lacks, by path.
    lacking: BTreeMap<Vec<u8>, Record>,
}

impl Spool {
    /// Begins a spool in `directory`, which builds on the root's copy in the backup `base`. Fails if this machine could
    /// not save the spool as a tree.
    pub fn new(
        restic: &Restic,
        earlier: &Earlier<'_>,
        base: &Backup,
        root: &Root,
        excluded: Exclusions,
        directory: &Path,
    ) -> Result<Spool> {
        Mount::probe(&restic.trees_dir())?;
        Ok(Spool {
            parent: earlier.exact_parent(restic, base, root)?,
            log: BufWriter::new(File::create(spool_file(directory, root, "log"))?),
            root: root.clone(),
            excluded,
            directory: directory.to_owned(),
            lacking: BTreeMap::new(),
        })
    }

    /// Has the node read the files that have a new version but are probably unchanged, which spares their transfer.
    fn compare(&mut self, source: &Source, number: usize, listing: &Listing) -> io::Result<()> {
        let mut doubtful = self.parent.doubtful(listing);
        doubtful.retain(|position| !self.parent.is_or_was_linked(&listing.records[*position]));

        for (position, checksum) in doubtful.iter().zip(source.checksums(number, listing, &doubtful)?) {
            let Some(checksum) = checksum else { continue };
            let file = &listing.records[*position];
            self.parent.recognize(file, checksum);
            Entry::Compared(Record { checksum: Some(checksum), ..file.clone() }).write(&mut self.log)?;
        }
        Ok(())
    }

    fn apply(&mut self, change: Change) -> io::Result<()> {
        match &change {
            Change::Put(file) if file.is_file() && self.parent.checksum(file).is_none() => {
                self.lacking.insert(file.path().to_vec(), file.clone());
            }
            Change::Put(record) => drop(self.lacking.remove(record.path())),
            Change::Remove(top) => {
                // The slash is followed by `0`, so this range has all paths below `top`.
                let candidates = top.clone()..[top, &b"0"[..]].concat();
                self.lacking.extract_if(candidates, |path, _| is_within(path, top)).for_each(drop);
            }
            Change::Note(_) => {}
        }
        Entry::Change(change).write(&mut self.log)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.log.flush()?;
        self.log.get_ref().sync_all()
    }

    /// Fetches the files that the earlier copy lacks, and completes the spool.
    fn fetch(&mut self, source: &Source, number: usize) -> Result<()> {
        let mut versions = HashSet::new();
        let mut wanted = Listing::default();
        wanted.records = std::mem::take(&mut self.lacking).into_values().collect();
        wanted.records.retain(|file| versions.insert(file.version));
        require_room(&self.directory, wanted.records.iter().map(Record::room).fold(0, u64::saturating_add))?;

        let data = File::create(spool_file(&self.directory, &self.root, "data"))?;
        let mut contents = source.contents(number, &wanted);
        contents.announce((0..wanted.records.len()).collect())?;

        let mut offset = 0;
        for file in &wanted.records {
            Entry::Fetched { version: file.version, offset }.write(&mut self.log)?;
            let outcome = contents.copy_next(&mut |piece| {
                offset += match piece {
                    Piece::Data(bytes) => data.write_all_at(bytes, offset).map(|()| bytes.len() as u64)?,
                    Piece::Hole(length) => length,
                    Piece::Restart => return Err(io::Error::other("the transfer of a file broke off")),
                };
                Ok(())
            })?;
            ensure!(outcome == Outcome::Intact, "{} is unreadable or still changing", shown(file.path()));
        }

        data.set_len(offset)?;
        data.sync_all()?;
        Entry::End.write(&mut self.log)?;
        Ok(self.sync()?)
    }
}

/// Fails if so many more bytes would bring the disk near the level at which a kubelet evicts pods. A small share of the
/// free space is always allowed.
fn require_room(directory: &Path, bytes: u64) -> Result<()> {
    let disk = Space::of(directory)?;
    let allowed = disk.free_bytes.saturating_sub(disk.bytes / 5).max(disk.free_bytes / 20);
    ensure!(bytes <= allowed, "this server's disk has too little room for {}", terminal::size(bytes));
    Ok(())
}

/// Fills the spools of some roots on one node. That node serves no other backup meanwhile.
pub struct Spooler {
    source: Source,
    spools: Vec<Spool>,
}

impl Spooler {
    /// Lists all files, and has the node watch them from now on.
    pub fn watch(connection: UnixStream, mut spools: Vec<Spool>) -> Result<Spooler> {
        let places = spools.iter().map(|spool| spool.root.place()).collect();
        let excluded = spools.iter().map(|spool| spool.excluded.clone()).collect();
        let (source, listings) = Source::open_without(connection, places, excluded)?;

        for (number, (spool, listing)) in spools.iter_mut().zip(listings).enumerate() {
            spool.compare(&source, number, &listing)?;
            let notes = listing.notes.into_iter().map(Change::Note);
            listing
                .records
                .into_iter()
                .map(Change::Put)
                .chain(notes)
                .try_for_each(|change| spool.apply(change))?;
            spool.sync()?;
        }
        Ok(Spooler { source, spools })
    }

    /// Completes the spools durably, as of this instant. Fails if anything still writes to the files. Returns the node's
    /// report on each root, by the root's stored name.
    pub fn finish(self) -> Result<BTreeMap<String, Report>> {
        let Spooler { source, mut spools } = self;
        let (changes, mut report) = source.capture_changes(spools.len())?;
        for (number, (spool, changes)) in spools.iter_mut().zip(changes).enumerate() {
            changes.into_iter().try_for_each(|change| spool.apply(change))?;
            spool.fetch(&source, number)?;
        }
        source.release(&mut report)?;

        if let Some(why) = report.inconsistent.iter().chain(&report.failed_hooks).next() {
            anyhow::bail!("{why}");
        }
        Ok(spools.iter().map(|spool| (spool.root.stored_name(), report.clone())).collect())
    }
}

/// A root's complete spool, and the copy that it builds on.
pub struct Spooled<'a> {
    pub directory: &'a Path,
    pub root: &'a Root,
    pub earlier: &'a Earlier<'a>,
    pub base: &'a Backup,
}

/// Saves the `spooled` root as a part of `backup`. `content` is the description of the earlier copy, with the node's
/// report on the spool. A killed call can be repeated.
pub fn save_spooled(
    restic: &Restic,
    spooled: &Spooled<'_>,
    backup: &Backup,
    room_in_index: usize,
    mut content: Content,
) -> Result<Content> {
    let Spooled { directory, root, earlier, base } = *spooled;
    let mut parent = earlier.exact_parent(restic, base, root)?;
    let (mut listing, offsets) = replay(&spool_file(directory, root, "log"), &mut parent)
        .with_context(|| format!("read the last changes of {root}"))?;
    let inodes = parent.assign_inodes(&mut listing);

    let listing = Arc::new(listing);
    let data = File::open(spool_file(directory, root, "data"))?;
    let snapshot = NewSnapshot {
        restic,
        name: &content.file,
        tags: &backup.root_tags(root, listing.room(), None),
        parent: parent.snapshot.as_deref(),
        listing: &listing,
        inodes: &inodes,
        kept_free: 0,
    };
    let mut contents = SpooledContents { listing: &listing, data, offsets, waiting: VecDeque::new() };
    let (snapshot, fetched) = snapshot.save(&mut contents, &root.to_string())?;

    let mut listing = Arc::unwrap_or_clone(listing);
    let mut sent_bytes = 0;
    for file in fetched {
        listing.records[file.position].checksum = Some(file.checksum);
        sent_bytes += listing.records[file.position].length;
    }

    // The listing is saved whole or not at all, because a restore may choose it after a kill and a repetition.
    let mut encoded = Vec::new();
    stored_listing::write(&listing, &inodes, &mut encoded)?;
    let is_embedded = encoded.len() <= room_in_index;
    if !is_embedded {
        restic.save_whole(
            &stored_listing::file_name(&content.file),
            &backup.listing_tags(&snapshot),
            &encoded,
        )?;
    }

    content.report.notes.extend(listing.notes.iter().cloned());
    let tree = StoredTree {
        snapshot,
        listing_bytes: encoded.len() as u64,
        listing: is_embedded.then(|| stored_listing::Embedded::new(encoded)),
        files: listing.files().count() as u64,
        sent_bytes,
    };
    Ok(Content { bytes: listing.room(), tree: Some(tree), ..content })
}

/// Reads a complete log. Returns the final listing, and the offset of each fetched version.
fn replay(log: &Path, parent: &mut Parent) -> io::Result<(Listing, HashMap<u64, u64>)> {
    let mut log = BufReader::new(File::open(log)?);
    let mut listing = Listing::default();
    let mut offsets = HashMap::new();
    loop {
        match Entry::read(&mut log)? {
            Entry::Change(change) => listing.apply(change),
            Entry::Compared(file) => {
                parent.recognize(&file, file.checksum.ok_or_else(|| invalid("checksum"))?)
            }
            Entry::Fetched { version, offset } => drop(offsets.insert(version, offset)),
            Entry::End => return listing.settle().map(|()| (listing, offsets)),
        }
    }
}

struct SpooledContents<'a> {
    listing: &'a Listing,
    data: File,
    offsets: HashMap<u64, u64>,
    waiting: VecDeque<usize>,
}

impl Contents for SpooledContents<'_> {
    fn announce(&mut self, positions: Vec<usize>) -> io::Result<()> {
        self.waiting = positions.into();
        Ok(())
    }

    fn copy_next(&mut self, sink: Sink<'_>) -> io::Result<Outcome> {
        let file = &self.listing.records[self.waiting.pop_front().ok_or_else(|| invalid("position"))?];
        let offset = self.offsets.get(&file.version);
        let offset =
            offset.ok_or_else(|| io::Error::other(format!("{} was not set aside", shown(file.path()))))?;

        self.data.seek(SeekFrom::Start(*offset))?;
        let capacity = file.length.min(READ_BYTES) as usize;
        pass_on(&mut BufReader::with_capacity(capacity, (&self.data).take(file.length)), file.length, sink)??;
        Ok(Outcome::Intact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_of_a_log_is_read_only_if_it_is_complete() {
        let stored = b"c+\x01.d\xed\x03\0\0\0\0\0\
            c+\x03./af\xa4\x03\0\0\0\0\0\x02\x02\x01\x07\x09\0\0\0\
            c+\x03./bf\xa4\x03\0\0\0\0\0\x02\x02\x01\x08\x0a\0\0\0\
            c-\x03./bf\x09\x05.";
        let log = tempfile::NamedTempFile::new().unwrap();

        std::fs::write(&log, stored).unwrap();
        let (listing, offsets) = replay(log.path(), &mut Parent::default()).unwrap();
        let files: Vec<_> = listing.files().map(|(_, file)| (file.path(), offsets[&file.version])).collect();
        assert_eq!(files, [(&b"./a"[..], 5)]);

        std::fs::write(&log, &stored[..stored.len() - 1]).unwrap();
        assert!(replay(log.path(), &mut Parent::default()).is_err());
    }
}
