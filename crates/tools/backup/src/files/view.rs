//! Shows a node's listing to restic as a read-only FUSE file system, which no other process sees.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use fuser::{
    BackgroundSession, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, Notifier, OpenFlags, ReplyAttr, ReplyData, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyXattr, Request, Session, SessionACL,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use volume_copy::listing::{Kind, Listing, Record, join, split};

use super::feed::{Feed, Turn};

pub const ROOT_INODE: u64 = 1;
/// Nothing in a view ever changes.
const VALID_FOR: Duration = Duration::from_secs(365 * 24 * 3600);
/// A smaller file goes through the page cache, which spares the requests that only find its end.
const CACHED_BYTES_MAX: u64 = 128 << 10;
/// More than restic's two readers can keep waiting for the node.
const THREADS: usize = 6;
/// Restic refuses years outside 0 to 9999.
const SECONDS: std::ops::RangeInclusive<i64> = -60_000_000_000..=250_000_000_000;

pub struct View {
    listing: Arc<Listing>,
    /// By position.
    inodes: Vec<u64>,
    /// The position of each inode's first name, and how many it has.
    names: HashMap<u64, (usize, u32)>,
    has_xattrs: bool,
    feed: Arc<Feed>,
    /// Set once the view is shown.
    kernel: Arc<OnceLock<Notifier>>,
}

/// A FUSE mount in a mount namespace that only the calling thread and its children have.
pub struct Mount {
    path: PathBuf,
    device: File,
    session: Option<BackgroundSession>,
}

impl Mount {
    /// Mounts at `name` in `directory`. The calling thread never returns to its earlier namespace.
    pub fn new(directory: &Path, name: &str) -> Result<Mount> {
        let device = File::options().read(true).write(true).open("/dev/fuse").context("open /dev/fuse")?;
        unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace")?;
        // Unmounts must still arrive, or the disks of pods that have ended would stay busy.
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
            .context("detach the mount namespace")?;

        let path = directory.join(name);
        fs::create_dir_all(directory)?;
        mount(Some("isopod"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=700"))
            .context("mount a tmpfs")?;
        fs::create_dir(&path)?;

        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
        mount(Some("isopod"), &path, Some("fuse"), flags, Some(&*options))
            .context("mount a FUSE file system")?;
        Ok(Mount { path, device, session: None })
    }

    /// Fails with the reason why this machine cannot show files to restic.
    pub fn probe(directory: &Path) -> Result<()> {
        let probed =
            std::thread::scope(|scope| scope.spawn(|| Mount::new(directory, "probe").map(drop)).join());
        probed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub fn show(&mut self, view: View) -> io::Result<()> {
        let mut config = fuser::Config::default();
        config.n_threads = Some(THREADS);

        let kernel = view.kernel.clone();
        let session = Session::from_fd(view, self.device.try_clone()?.into(), SessionACL::All, config)?;
        kernel.get_or_init(|| session.notifier());
        self.session = Some(session.spawn()?);
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if umount2(&self.path, MntFlags::MNT_DETACH).is_ok() {
            let _ = self.session.take().map(BackgroundSession::join);
        }
    }
}

fn is_cached(record: &Record) -> bool {
    // The names of one file would share their pages, but each has its own turn.
    record.length <= CACHED_BYTES_MAX && !record.is_linked
}

impl View {
    pub fn new(listing: Arc<Listing>, inodes: Vec<u64>, feed: Arc<Feed>) -> View {
        let mut names = HashMap::with_capacity(inodes.len());
        for (position, inode) in inodes.iter().enumerate() {
            names.entry(*inode).or_insert((position, 0)).1 += 1;
        }
        let has_xattrs = listing.records.iter().any(|record| !record.entry.xattrs.is_empty());
        View { listing, inodes, names, has_xattrs, feed, kernel: Arc::default() }
    }

    /// The kernel asks only for inodes that it was told of.
    fn position(&self, inode: INodeNo) -> usize {
        self.names.get(&inode.0).map_or(0, |(position, _)| *position)
    }

    fn record(&self, inode: INodeNo) -> &Record {
        &self.listing.records[self.position(inode)]
    }

    fn attributes(&self, position: usize) -> FileAttr {
        let Record { entry, length, .. } = &self.listing.records[position];
        let (kind, size) = match &entry.kind {
            Kind::File | Kind::HardLink(_) => (FileType::RegularFile, *length),
            Kind::Directory => (FileType::Directory, 0),
            Kind::Symlink(target) => (FileType::Symlink, target.len() as u64),
            Kind::Fifo => (FileType::NamedPipe, 0),
            Kind::Whiteout => (FileType::CharDevice, 0),
        };

        let seconds = entry.modified.0.clamp(*SECONDS.start(), *SECONDS.end());
        let whole = Duration::from_secs(seconds.unsigned_abs());
        let time = if seconds < 0 { UNIX_EPOCH - whole } else { UNIX_EPOCH + whole };
        let time = time + Duration::from_nanos(entry.modified.1.into());

        let inode = self.inodes[position];
        FileAttr {
            ino: INodeNo(inode),
            size,
            blocks: size.div_ceil(512),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind,
            perm: entry.mode as u16,
            nlink: self.names.get(&inode).map_or(1, |(_, count)| *count),
            uid: entry.uid,
            gid: entry.gid,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }

    /// Puts a small file into the page cache, so that restic reads it without a request. If that fails, or the pages are
    /// evicted, the kernel asks for them as usual.
    fn preload(&self, inode: INodeNo, turn: Turn) {
        if let Some(bytes) = self.feed.read(turn, 0, CACHED_BYTES_MAX as u32, true)
            && let Some(kernel) = self.kernel.get()
        {
            let _ = kernel.store(inode, 0, &bytes);
        }
    }

    fn answer_xattr(&self, bytes: Option<&[u8]>, size: u32, reply: ReplyXattr) {
        match bytes {
            // After this, the kernel asks no more.
            _ if !self.has_xattrs => reply.error(Errno::ENOSYS),
            None => reply.error(Errno::NO_XATTR),
            Some(bytes) if size == 0 => reply.size(bytes.len() as u32),
            Some(bytes) if bytes.len() > size as usize => reply.error(Errno::ERANGE),
            Some(bytes) => reply.data(bytes),
        }
    }
}

impl Filesystem for View {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // The feed streams a file, so the parts of one direct read must arrive in order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        config.add_capabilities(InitFlags::FUSE_DO_READDIRPLUS).map_err(|_| io::ErrorKind::Unsupported.into())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.listing.position(&join(self.record(parent).path(), name.as_bytes())) {
            Some(position) => reply.entry(&VALID_FOR, &self.attributes(position), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&VALID_FOR, &self.attributes(self.position(inode)));
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        match &self.record(inode).entry.kind {
            Kind::Symlink(target) => reply.data(target),
            _ => reply.error(Errno::EINVAL),
        }
    }

    /// An offset is the position of the next name.
    fn readdirplus(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let directory = self.position(inode);
        let end = self.listing.end_of(directory);
        let mut position = (offset as usize).max(directory + 1);
        while position < end {
            let (_, name) = split(self.listing.records[position].path()).unwrap_or_default();
            let attributes = self.attributes(position);
            position = self.listing.end_of(position);
            if reply.add(position as u64, OsStr::from_bytes(name), &VALID_FOR, &attributes, Generation(0)) {
                break;
            }
        }
        reply.ok();
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let Some(turn) = self.feed.open(inode.0) else { return reply.error(Errno::EIO) };

        let flags = if is_cached(self.record(inode)) {
            self.preload(inode, turn);
            FopenFlags::FOPEN_KEEP_CACHE
        } else {
            FopenFlags::FOPEN_DIRECT_IO
        };
        reply.opened(FileHandle(turn as u64), flags);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.feed.read(handle.0 as usize, offset, size, is_cached(self.record(inode))) {
            Some(bytes) => reply.data(&bytes),
            None => reply.error(Errno::EIO),
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.feed.close(handle.0 as usize);
        reply.ok();
    }

    fn getxattr(&self, _: &Request, inode: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let found = self.record(inode).entry.xattrs.iter().find(|(known, _)| known == name.as_bytes());
        self.answer_xattr(found.map(|(_, value)| &value[..]), size, reply);
    }

    fn listxattr(&self, _: &Request, inode: INodeNo, size: u32, reply: ReplyXattr) {
        let xattrs = &self.record(inode).entry.xattrs;
        let names: Vec<u8> = xattrs.iter().flat_map(|(name, _)| name.iter().copied().chain([0])).collect();
        self.answer_xattr(Some(&names), size, reply);
    }
}
