//! Everything about the files of a tree except their content.
//!
//! A listing comes from a node and is not trusted. [`Record::read`] and [`Listing::settle`] ensure that it describes a
//! tree: no path leaves the root, occurs twice, or lies below anything but a directory.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::io::{self, Read, Write};

pub use crate::archive::{Entry, Kind};
use crate::wire::{invalid, printable, read_bytes, read_number, read_tag, write_bytes, write_number};

pub const ROOT: &[u8] = b".";
const PATH_BYTES_MAX: usize = 4096;
const XATTRS_BYTES_MAX: usize = 16 << 20;
const NOTES_MAX: usize = 10;
/// Small enough that the lengths of all files can be added up.
const TOTAL_BYTES_MAX: u64 = 1 << 60;

/// SHA-256.
pub type Checksum = [u8; 32];

/// One name in a tree. Every name of a file with several is a [`Kind::File`].
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    pub entry: Entry,
    pub length: u64,
    /// The bytes that the file takes on its disk.
    pub allocated: u64,
    /// The time of the last status change, in nanoseconds since the Unix epoch.
    pub changed: u64,
    /// The same for all names of a file, until its node reboots or its disk gets another device number.
    pub identity: u64,
    /// Two regular files with the same version have the same content, unless a crash has hidden a write. An
    /// equal identity rules out a crash of the node.
    pub version: u64,
    /// Whether the file has further names, within the tree or outside it.
    pub is_linked: bool,
    /// Whether a pod has the file open for writing.
    pub is_open: bool,
    pub checksum: Option<Checksum>,
}

impl Record {
    /// The record of something without content.
    pub fn of(entry: Entry) -> Record {
        Record {
            entry,
            length: 0,
            allocated: 0,
            changed: 0,
            identity: 0,
            version: 0,
            is_linked: false,
            is_open: false,
            checksum: None,
        }
    }

    pub fn path(&self) -> &[u8] {
        &self.entry.path
    }

    pub fn is_file(&self) -> bool {
        self.entry.kind == Kind::File
    }

    pub fn is_directory(&self) -> bool {
        self.entry.kind == Kind::Directory
    }

    /// Roughly the room that a copy of the file needs.
    pub fn room(&self) -> u64 {
        self.allocated.min(self.length).next_multiple_of(4096)
    }

    /// Backups store this encoding.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let Entry { path, kind, mode, uid, gid, modified, xattrs } = &self.entry;
        write_bytes(out, path)?;
        match kind {
            Kind::File => out.write_all(b"f")?,
            Kind::Directory => out.write_all(b"d")?,
            Kind::Fifo => out.write_all(b"p")?,
            Kind::Whiteout => out.write_all(b"w")?,
            Kind::Symlink(target) => out.write_all(b"l").and_then(|()| write_bytes(out, target))?,
            Kind::HardLink(_) => return Err(invalid("type")),
        }
        for number in [(*mode).into(), (*uid).into(), (*gid).into(), modified.0 as u64, modified.1.into()] {
            write_number(out, number)?;
        }

        write_number(out, xattrs.len() as u64)?;
        for (name, value) in xattrs {
            write_bytes(out, name)?;
            write_bytes(out, value)?;
        }
        if !self.is_file() {
            return Ok(());
        }

        for number in [self.length, self.allocated, self.changed, self.identity, self.version] {
            write_number(out, number)?;
        }
        out.write_all(&[self.is_linked.into(), self.is_open.into()])?;
        write_bytes(out, self.checksum.as_ref().map_or(&[], |checksum| &checksum[..]))
    }

    pub fn read(input: &mut impl Read) -> io::Result<Record> {
        let entry = Entry {
            path: read_path(input)?,
            kind: match read_tag(input)? {
                b'f' => Kind::File,
                b'd' => Kind::Directory,
                b'p' => Kind::Fifo,
                b'w' => Kind::Whiteout,
                b'l' => Kind::Symlink(read_bytes(input)?),
                _ => return Err(invalid("type")),
            },
            mode: read_number(input)?,
            uid: read_number(input)?,
            gid: read_number(input)?,
            modified: (read_number::<u64>(input)? as i64, read_number(input)?),
            xattrs: read_xattrs(input)?,
        };
        if entry.mode > 0o7777 || entry.modified.1 >= 1_000_000_000 {
            return Err(invalid("mode or time"));
        }
        if entry.kind != Kind::File {
            return Ok(Record::of(entry));
        }

        Ok(Record {
            entry,
            length: read_number::<i64>(input)? as u64,
            allocated: read_number(input)?,
            changed: read_number(input)?,
            identity: read_number(input)?,
            version: read_number(input)?,
            is_linked: read_tag(input)? != 0,
            is_open: read_tag(input)? != 0,
            checksum: read_bytes(input)?.try_into().ok(),
        })
    }

    /// Roughly the memory that the record takes.
    pub(crate) fn memory(&self) -> usize {
        let target = if let Kind::Symlink(target) = &self.entry.kind { target.len() } else { 0 };
        size_of::<Record>()
            + self.path().len()
            + target
            + self.entry.xattrs.iter().map(memory_of).sum::<usize>()
    }
}

type Xattr = (Vec<u8>, Vec<u8>);

fn memory_of((name, value): &Xattr) -> usize {
    size_of::<Xattr>() + name.len() + value.len()
}

fn read_xattrs(input: &mut impl Read) -> io::Result<Vec<Xattr>> {
    let mut xattrs = Vec::new();
    let mut bytes = 0;
    for _ in 0..read_number::<u64>(input)? {
        let xattr = (read_bytes(input)?, read_bytes(input)?);
        bytes += memory_of(&xattr);
        if bytes > XATTRS_BYTES_MAX || xattr.0.is_empty() || xattr.0.contains(&0) {
            return Err(invalid("extended attribute"));
        }
        xattrs.push(xattr);
    }
    Ok(xattrs)
}

pub(crate) fn read_path(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let path = read_bytes(input)?;
    check_path(&path)?;
    Ok(path)
}

pub(crate) fn check_path(path: &[u8]) -> io::Result<()> {
    let mut names = path.split(|byte| *byte == b'/');
    let is_valid = path.len() < PATH_BYTES_MAX
        && !path.contains(&0)
        && names.next() == Some(ROOT)
        && names.all(|name| !matches!(name, b"" | b"." | b".."));
    if is_valid { Ok(()) } else { Err(invalid("path")) }
}

/// A path's directory and last name; `None` for the root.
pub fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = path.iter().rposition(|byte| *byte == b'/')?;
    Some((&path[..slash], &path[slash + 1..]))
}

pub fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    [directory, b"/", name].concat()
}

/// The path itself, then its directory, and so on up to the root.
pub fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(path), |path| Some(split(path)?.0))
}

/// Whether `path` is `directory` or lies below it.
pub fn is_within(path: &[u8], directory: &[u8]) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// A path as messages show it.
pub fn shown(path: &[u8]) -> String {
    printable(&String::from_utf8_lossy(path.strip_prefix(b"./").unwrap_or(path)))
}

/// Depth first, and by name within a directory.
fn order(one: &[u8], other: &[u8]) -> Ordering {
    let rank = |byte: &u8| if *byte == b'/' { 0 } else { *byte };
    one.iter().map(rank).cmp(other.iter().map(rank))
}

/// How a node brings a server's listing up to date.
pub enum Change {
    /// Adds or replaces one name. A directory keeps what is below it.
    Put(Record),
    /// Removes a name and all below it.
    Remove(Vec<u8>),
    /// A sentence about something that is left out.
    Note(String),
}

impl Change {
    /// Servers store this encoding too.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Change::Put(record) => out.write_all(b"+").and_then(|()| record.write(out)),
            Change::Remove(path) => out.write_all(b"-").and_then(|()| write_bytes(out, path)),
            Change::Note(note) => out.write_all(b"n").and_then(|()| write_bytes(out, note.as_bytes())),
        }
    }

    pub fn read(input: &mut impl Read) -> io::Result<Change> {
        Ok(match read_tag(input)? {
            b'+' => Change::Put(Record { checksum: None, ..Record::read(input)? }),
            b'-' => Change::Remove(read_path(input)?),
            b'n' => Change::Note(printable(&String::from_utf8_lossy(&read_bytes(input)?))),
            _ => return Err(invalid("change")),
        })
    }
}

#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Depth first and by name, once the listing is settled. A record's index is called its position.
    pub records: Vec<Record>,
    pub notes: BTreeSet<String>,
    /// Each path that was removed, with the number of records that there were at that time.
    removed: HashMap<Vec<u8>, usize>,
}

impl Listing {
    /// The change takes effect with [`Listing::settle`].
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Put(record) => self.records.push(record),
            Change::Remove(path) if path == ROOT => *self = Listing::default(),
            Change::Remove(path) => drop(self.removed.insert(path, self.records.len())),
            Change::Note(note) => self.notes.extend((self.notes.len() < NOTES_MAX).then_some(note)),
        }
    }

    /// Makes a tree of the changes so far.
    pub fn settle(&mut self) -> io::Result<()> {
        let removed = std::mem::take(&mut self.removed);
        let mut count = 0;
        self.records.retain(|record| {
            count += 1;
            !ancestors(record.path()).any(|path| removed.get(path).is_some_and(|before| count <= *before))
        });

        self.records.sort_by(|one, other| order(one.path(), other.path()));
        self.records.dedup_by(|later, kept| {
            let is_same = later.path() == kept.path();
            if is_same {
                std::mem::swap(later, kept);
            }
            is_same
        });
        if !self.records.first().is_some_and(|root| root.path() == ROOT && root.is_directory()) {
            return Err(invalid("top directory"));
        }

        // While pods run, a node can see a file before it learns of the file's directory.
        let mut directory = ROOT.to_vec();
        self.records.retain(|record| {
            let has_parent = split(record.path()).is_none_or(|(parent, _)| is_within(&directory, parent));
            if has_parent && record.is_directory() {
                record.path().clone_into(&mut directory);
            }
            has_parent
        });

        self.unify_links();
        let total = self.records.iter().map(|record| record.length).fold(0, u64::saturating_add);
        if total > TOTAL_BYTES_MAX { Err(invalid("length")) } else { Ok(()) }
    }

    /// A node learns of a file's change under only one of its names, so all get the newest content.
    fn unify_links(&mut self) {
        let mut newest: HashMap<u64, usize> = HashMap::new();
        for (position, record) in self.files().filter(|(_, record)| record.is_linked) {
            let known = newest.entry(record.identity).or_insert(position);
            if self.records[*known].changed < record.changed {
                *known = position;
            }
        }

        for position in 0..self.records.len() {
            let Some(source) = newest.get(&self.records[position].identity) else { continue };
            let Ok([source, record]) = self.records.get_disjoint_mut([*source, position]) else { continue };
            if record.is_file() && record.changed <= source.changed {
                let Entry { mode, uid, gid, modified, .. } = source.entry;
                let entry = Entry { mode, uid, gid, modified, ..record.entry.clone() };
                *record = Record { entry, ..*source };
            }
        }
    }

    pub fn position(&self, path: &[u8]) -> Option<usize> {
        self.records.binary_search_by(|record| order(record.path(), path)).ok()
    }

    /// The position after the record and all below it.
    pub fn end_of(&self, position: usize) -> usize {
        let top = &self.records[position];
        if !top.is_directory() {
            return position + 1;
        }
        position + self.records[position..].partition_point(|record| is_within(record.path(), top.path()))
    }

    /// The regular files with their positions.
    pub fn files(&self) -> impl Iterator<Item = (usize, &Record)> {
        self.records.iter().enumerate().filter(|(_, record)| record.is_file())
    }

    /// For each further name of a file, the position of its first.
    pub fn first_names(&self) -> HashMap<usize, usize> {
        let mut seen = HashMap::new();
        let linked = self.files().filter(|(_, record)| record.is_linked);
        linked
            .map(|(position, record)| (position, *seen.entry(record.identity).or_insert(position)))
            .filter(|(position, first)| position != first)
            .collect()
    }

    /// Roughly the room that a copy of the tree needs.
    pub fn room(&self) -> u64 {
        let further = self.first_names();
        self.files()
            .filter(|(position, _)| !further.contains_key(position))
            .map(|(_, file)| file.room())
            .sum()
    }

    /// Orders files by how likely they are to change soon.
    pub fn busiest_first(&self, positions: &mut [usize]) {
        positions.sort_by_key(|position| {
            let record = &self.records[*position];
            std::cmp::Reverse((record.is_open, record.changed))
        });
    }

    /// Removes the regular files at these ascending positions.
    pub fn remove_files(&mut self, positions: &[usize]) {
        let mut count = 0;
        self.records.retain(|_| {
            count += 1;
            positions.binary_search(&(count - 1)).is_err()
        });
    }
}
