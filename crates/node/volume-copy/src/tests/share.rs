//! A file system that another machine writes to, and whose metadata the kernel caches, as it does for NFS.

use std::ffi::OsStr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, LockOwner, OpenFlags, ReplyAttr,
    ReplyData, ReplyDirectory, ReplyEntry, Request, Session, SessionACL,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::*;

const CACHED_FOR: Duration = Duration::from_secs(3600);
const FILE: INodeNo = INodeNo(2);

/// The content of the share's only file.
#[derive(Clone, Default)]
struct Share(Arc<Mutex<&'static str>>);

impl Share {
    fn attributes(&self, inode: INodeNo) -> FileAttr {
        FileAttr {
            ino: inode,
            size: self.0.lock().len() as u64,
            blocks: 1,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if inode == FILE { FileType::RegularFile } else { FileType::Directory },
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl Filesystem for Share {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == "file" {
            reply.entry(&CACHED_FOR, &self.attributes(FILE), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHED_FOR, &self.attributes(inode));
    }

    fn readdir(&self, _: &Request, _: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        if offset == 0 {
            assert!(!reply.add(FILE, 1, FileType::RegularFile, "file"));
        }
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        _: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(self.0.lock().as_bytes().get(offset as usize..).unwrap_or_default());
    }
}

/// A mount that only the calling thread and those that it starts can see.
struct Mounted(PathBuf);

impl Mounted {
    fn new(share: Share, device: File, path: PathBuf) -> Mounted {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
        mount(Some("share"), &path, Some("fuse"), MsFlags::empty(), Some(&*options)).unwrap();
        let mounted = Mounted(path);

        let session = Session::from_fd(share, device.into(), SessionACL::All, fuser::Config::default());
        session.and_then(Session::spawn).unwrap();
        mounted
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn a_copy_has_what_another_machine_has_just_written() {
    if !prerequisites::root() {
        return;
    }
    let Ok(device) = File::options().read(true).write(true).open("/dev/fuse") else {
        return prerequisites::kernel_lacks("FUSE");
    };

    let node = TestNode::with("");
    let share = Share::default();
    let _mounted = Mounted::new(share.clone(), device, node.root().join("v"));

    for content in ["first", "the second", "third"] {
        *share.0.lock() = content;
        node.open(|source, listings| node.copy(source, &listings[0], content).unwrap());
        assert_eq!(fs::read_to_string(node.root().join(content).join("file")).unwrap(), content);
    }
}
