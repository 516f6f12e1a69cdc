//! Reads a directory tree that others may change at any time, without ever leaving it.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, SeekFrom, StatxFlags};
use rustix::io::Errno;

use crate::archive::{Entry, Kind};
use crate::exclusions::{Exclusions, Pattern};
use crate::listing::{ROOT, ancestors, join};

/// The kernel's limit for an extended attribute's value, and for the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;
const OMISSIONS_MAX: usize = 10;
/// The magic numbers of ext4, XFS and btrfs.
const TRACK_MAPPED_WRITES: [u32; 3] = [0xef53, 0x5846_5342, 0x9123_683e];
/// The magic numbers of ZFS and NFS.
const TRACK_CLOSED_FILES: [u32; 2] = [0x2fc1_2fc1, 0x6969];

/// A file's device and inode number.
pub type FileId = (u64, u64);

pub struct Tree {
    root: File,
    /// The path of the only file that counts as being in the directory.
    single_file: Option<Vec<u8>>,
    /// Directories that walks leave out.
    skipped: Vec<FileId>,
    pub(crate) excluded: Exclusions,
}

/// How far a walk goes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    Top,
    All,
}

/// Something in a tree.
pub struct Found {
    pub entry: Entry,
    pub metadata: Metadata,
    /// Opened with `O_PATH`, which has no effect on a pipe or device.
    handle: File,
}

impl Found {
    pub fn id(&self) -> FileId {
        (self.metadata.dev(), self.metadata.ino())
    }

    /// Opens this very file for reading, whatever its name leads to by now.
    pub fn open(&self) -> io::Result<File> {
        reopen(&self.handle)
    }

    /// A path that leads to this very file.
    pub fn path(&self) -> PathBuf {
        path_of(&self.handle)
    }
}

/// Reading leaves the time of access alone, where that is permitted.
fn reopen(handle: &File) -> io::Result<File> {
    let path = path_of(handle);
    File::options().read(true).custom_flags(libc::O_NOATIME).open(&path).or_else(|_| File::open(&path))
}

impl Tree {
    pub fn open(root: &Path) -> io::Result<Tree> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(root, flags, Mode::empty());
        let root = opened.map_err(|error| at(root.as_os_str().as_bytes(), error.into()))?.into();
        Ok(Tree { root, single_file: None, skipped: Vec::new(), excluded: Exclusions::default() })
    }

    /// The file's directory, as if that held nothing else.
    pub fn of_file(file: &Path) -> io::Result<Tree> {
        let (directory, name) = file.parent().zip(file.file_name()).ok_or(io::ErrorKind::IsADirectory)?;
        Ok(Tree { single_file: Some(join(ROOT, name.as_bytes())), ..Tree::open(directory)? })
    }

    /// Makes walks leave out these directories, should they be in the tree.
    pub fn without(mut self, directories: &[PathBuf]) -> io::Result<Tree> {
        for directory in directories {
            let metadata = directory.metadata()?;
            self.skipped.push((metadata.dev(), metadata.ino()));
        }
        Ok(self)
    }

    pub(crate) fn try_clone(&self) -> io::Result<Tree> {
        Ok(Tree {
            root: self.root.try_clone()?,
            single_file: self.single_file.clone(),
            skipped: self.skipped.clone(),
            excluded: self.excluded.clone(),
        })
    }

    /// Makes walks leave out these parts, without even looking at them.
    pub(crate) fn excluding(self, excluded: Exclusions) -> Tree {
        Tree { excluded, ..self }
    }

    pub fn single_file(&self) -> Option<&[u8]> {
        self.single_file.as_deref()
    }

    /// Refuses the directory of a single file, and the files beside it.
    pub fn admit(&self, path: &[u8]) -> io::Result<()> {
        match self.single_file() {
            Some(file) if file != path => Err(io::ErrorKind::PermissionDenied.into()),
            _ => Ok(()),
        }
    }

    /// Opens a regular file for reading.
    pub fn open_file(&self, path: &[u8]) -> io::Result<File> {
        self.admit(path)?;
        let handle = self.resolve(path)?;
        if handle.metadata()?.is_file() { reopen(&handle) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// An `O_PATH` handle of something in the tree. That of a symbolic link stands for the link itself.
    pub fn resolve(&self, path: &[u8]) -> Result<File, Errno> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let limits = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        rustix::fs::openat2(&self.root, path, flags, Mode::empty(), limits).map(File::from)
    }

    /// Like [`Tree::resolve`], but also calls [`refresh`], so that the handle's metadata is current.
    fn resolve_current(&self, path: &[u8]) -> Result<File, Errno> {
        let attempt = |path| self.resolve(path).and_then(|handle| refresh(&handle).map(|()| handle));
        match attempt(path) {
            // Another machine has removed or replaced the file. The kernel looks its name up again only after it has
            // seen the directory change, so the directories are refreshed first. The retry reports any lasting error.
            Err(Errno::STALE) => {
                ancestors(path).skip(1).for_each(|above| drop(attempt(above)));
                attempt(path)
            }
            outcome => outcome,
        }
    }

    /// Whether a write through a memory mapping is known to change a file's times after [`write_back`].
    pub fn tracks_mapped_writes(&self) -> io::Result<bool> {
        Ok(TRACK_MAPPED_WRITES.contains(&(rustix::fs::fstatfs(&self.root)?.f_type as u32)))
    }

    /// Whether every write is known to have changed a file's times once the file is closed and no longer mapped.
    pub fn tracks_closed_files(&self) -> io::Result<bool> {
        let kind = rustix::fs::fstatfs(&self.root)?.f_type as u32;
        Ok(TRACK_MAPPED_WRITES.contains(&kind) || TRACK_CLOSED_FILES.contains(&kind))
    }

    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.root)?)
    }

    /// Visits the root and all below it, depth first and in order of name. Returns sentences about what was left out.
    pub fn walk(&self, visit: impl FnMut(Found) -> io::Result<()>) -> io::Result<Vec<String>> {
        self.walk_from(ROOT, Depth::All, visit)
    }

    /// Like [`Tree::walk`], from a path that need not exist. A directory is visited before its names are read.
    pub fn walk_from(
        &self,
        top: &[u8],
        depth: Depth,
        mut visit: impl FnMut(Found) -> io::Result<()>,
    ) -> io::Result<Vec<String>> {
        let mut walk = Walk::default();
        let mut open: Vec<Names> = Vec::new();
        let mut next = Some(top.to_vec());
        while let Some(path) = next {
            let mut step = || -> io::Result<()> {
                let found = walk.examine(self, &path)?.filter(|found| !self.skipped.contains(&found.id()));
                let Some(found) = found else { return Ok(()) };
                let descends = depth == Depth::All && found.entry.kind == Kind::Directory;
                let directory = descends.then(|| found.handle.try_clone()).transpose()?;
                visit(found)?;

                if let Some(directory) = directory {
                    open.push(Names::read(self, &directory, &path)?);
                }
                Ok(())
            };
            step().map_err(|error| at(&path, error))?;

            while open.pop_if(|names| names.unvisited.is_empty()).is_some() {}
            next = open.last_mut().and_then(Names::next_path);
        }

        let is_whole = top == ROOT && depth == Depth::All;
        let notes = if is_whole { self.excluded.notes(&walk.matched) } else { Vec::new() };
        Ok([notes, walk.omissions].concat())
    }
}

/// The names in a directory. They share one buffer, as there can be millions.
struct Names {
    directory: Vec<u8>,
    bytes: Vec<u8>,
    /// In descending order of name.
    unvisited: Vec<Range<usize>>,
}

impl Names {
    fn read(tree: &Tree, handle: &File, directory: &[u8]) -> io::Result<Names> {
        let mut bytes = Vec::new();
        let mut unvisited = Vec::new();
        for entry in std::fs::read_dir(path_of(handle))? {
            let name = entry?.file_name();
            if tree.single_file().is_none_or(|file| file == join(directory, name.as_bytes())) {
                unvisited.push(bytes.len()..bytes.len() + name.len());
                bytes.extend_from_slice(name.as_bytes());
            }
        }
        unvisited.sort_unstable_by(|one, other| bytes[other.clone()].cmp(&bytes[one.clone()]));
        Ok(Names { directory: directory.to_vec(), bytes, unvisited })
    }

    fn next_path(&mut self) -> Option<Vec<u8>> {
        Some(join(&self.directory, &self.bytes[self.unvisited.pop()?]))
    }
}

#[derive(Default)]
struct Walk {
    omissions: Vec<String>,
    matched: BTreeSet<Pattern>,
    buffer: Vec<u8>,
}

impl Walk {
    fn examine(&mut self, tree: &Tree, path: &[u8]) -> io::Result<Option<Found>> {
        if path.split(|byte| *byte == b'/').any(|name| name == crate::replaced::DIRECTORY.as_bytes()) {
            return Ok(None);
        }

        if tree.excluded.covers(path) {
            self.matched.extend(tree.excluded.0.iter().filter(|pattern| pattern.covers(path)).cloned());
            return Ok(None);
        }

        let handle = match tree.resolve_current(path) {
            Ok(handle) => handle,
            // It was deleted, or a directory above it was replaced.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            Err(Errno::XDEV) => {
                self.omit("mount point", path);
                return Ok(None);
            }
            Err(Errno::NOSYS) => return Err(io::Error::other("copying volumes needs Linux 5.6 or later")),
            Err(error) => return Err(error.into()),
        };
        let metadata = handle.metadata()?;
        let Some(kind) = self.kind(&handle, &metadata, path)? else { return Ok(None) };

        let entry = Entry {
            path: path.to_vec(),
            kind,
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            modified: (metadata.mtime(), metadata.mtime_nsec() as u32),
            xattrs: self.xattrs(&path_of(&handle))?,
        };
        Ok(Some(Found { entry, metadata, handle }))
    }

    fn kind(&mut self, handle: &File, metadata: &Metadata, path: &[u8]) -> io::Result<Option<Kind>> {
        let kind = metadata.file_type();
        Ok(if kind.is_file() {
            Some(Kind::File)
        } else if kind.is_dir() {
            Some(Kind::Directory)
        } else if kind.is_symlink() {
            Some(Kind::Symlink(rustix::fs::readlinkat(handle, "", Vec::new())?.into_bytes()))
        } else if kind.is_fifo() {
            Some(Kind::Fifo)
        } else if kind.is_char_device() && metadata.rdev() == 0 {
            Some(Kind::Whiteout)
        } else {
            // A socket is of no use without the process that listens on it, so nobody misses it.
            if !kind.is_socket() {
                self.omit("device", path);
            }
            None
        })
    }

    fn xattrs(&mut self, path: &Path) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        // Most files have none, which the kernel tells sooner for a small buffer.
        if matches!(rustix::fs::listxattr(path, &mut [0_u8; 1][..]), Ok(0) | Err(Errno::NOTSUP)) {
            return Ok(Vec::new());
        }
        self.buffer.resize(XATTR_BYTES_MAX, 0);
        let length = rustix::fs::listxattr(path, &mut self.buffer[..])?;
        let names = self.buffer[..length].to_vec();

        let mut xattrs = Vec::new();
        for name in names.split(|byte| *byte == 0).filter(|name| is_portable(name)) {
            match rustix::fs::getxattr(path, name, &mut self.buffer[..]) {
                Err(Errno::NODATA) => {}
                length => xattrs.push((name.to_vec(), self.buffer[..length?].to_vec())),
            }
        }
        xattrs.sort();
        Ok(xattrs)
    }

    fn omit(&mut self, what: &str, path: &[u8]) {
        if self.omissions.len() < OMISSIONS_MAX {
            self.omissions.push(format!("the {what} {} was left out", path.escape_ascii()));
        }
    }
}

/// Whether an extended attribute means something on another node. The runtime assigns SELinux labels, and the other
/// names are settings of one kind of file system.
pub fn is_portable(name: &[u8]) -> bool {
    let local = ["security.selinux", "btrfs.", "trusted.SGI_ACL_", "system.nfs4_"];
    !name.is_empty() && !local.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// A path that leads to an open file, for the calls that take no `O_PATH` handle.
pub fn path_of(handle: &File) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

/// Adds a path to an error.
pub fn at(path: &[u8], error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path[..path.len().min(300)].escape_ascii()))
}

/// The parts of a file's first `length` bytes that are not holes.
pub fn extents(file: &File, length: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents = Vec::new();
    let mut offset = 0;
    while offset < length {
        let next = rustix::fs::seek(file, SeekFrom::Data(offset))
            .and_then(|start| Ok(start..rustix::fs::seek(file, SeekFrom::Hole(start))?));
        let extent = match next {
            Err(Errno::NXIO) => break,
            extent => extent?,
        };
        if extent.start >= length {
            break;
        }
        let is_last = extents.len() + 2 >= crate::archive::EXTENTS_MAX;
        // Tar stores whole blocks of all extents but the last.
        offset = if is_last { length } else { extent.end.next_multiple_of(512).min(length) };
        extents.push(extent.start..offset);
    }
    Ok(extents)
}

/// Makes a network file system ask its server for a file's metadata. Otherwise, the kernel answers from its cache, and
/// hides what other machines wrote in the last minute. For a directory, this also renews the cached names.
pub fn refresh(file: &File) -> Result<(), Errno> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS).map(drop)
}

/// Writes a file's dirty pages to the disk. A write through a memory mapping changes the file's times only if it finds
/// its page clean, so times reveal later changes only after this.
pub fn write_back(file: &File) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes only numbers, and the descriptor is open.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Fills `buffer` from a file, with zeros beyond its end: it may have shrunk since it was measured.
pub fn read_padded(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        let length = std::os::unix::fs::FileExt::read_at(file, buffer, offset)?;
        if length == 0 {
            buffer.fill(0);
            break;
        }
        buffer = &mut buffer[length..];
        offset += length as u64;
    }
    Ok(())
}

/// How much of a file is read or written at once.
pub const CHUNK_BYTES: usize = 256 << 10;

/// Divides extents into offsets and lengths of at most [`CHUNK_BYTES`].
pub fn chunks(extents: &[Range<u64>]) -> impl Iterator<Item = (u64, usize)> {
    extents.iter().flat_map(|extent| {
        let offsets = extent.clone().step_by(CHUNK_BYTES);
        offsets.map(|offset| (offset, (extent.end - offset).min(CHUNK_BYTES as u64) as usize))
    })
}
