//! Limits on the size of directories, where their file system keeps project quotas: ext4 or xfs, mounted with `prjquota`.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::fs::MetadataExt;
use std::path::Path;

use mounts::MountTable;
use parking_lot::Mutex;

const PROJECT: libc::c_int = 2;
/// Files in the directory belong to its project, too.
const INHERIT: u32 = 0x200;
/// Projects from here on are this program's; people number theirs from 1.
const FIRST: u32 = 1 << 30;
const BLOCK: u64 = 1024;

/// A free project is taken by one volume at a time.
static CHOOSING: Mutex<()> = Mutex::new(());

/// `struct fsxattr` of the kernel.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    cow_extent_size: u32,
    padding: [u8; 8],
}

nix::ioctl_read!(get_attributes, b'X', 31, Attributes);
nix::ioctl_write_ptr!(set_attributes, b'X', 32, Attributes);

/// The device of the file system with this number, if it keeps project quotas.
fn device(table: &MountTable, number: u64) -> Option<String> {
    let (major, minor) = (libc::major(number), libc::minor(number));
    let number = format!("{major}:{minor}");
    table.mounts().find_map(|mount| {
        let keeps = mount.has_super_option("prjquota") || mount.has_super_option("pquota");
        (keeps && mount.device == number.as_bytes()).then(|| mount.source().to_string_lossy().into_owned())
    })
}

struct Quotas {
    device: CString,
}

impl Quotas {
    /// None: the file system of `directory` keeps none.
    fn of(directory: &Path) -> io::Result<Option<Quotas>> {
        let mounts = MountTable::read()?;
        let device = device(&mounts, fs::metadata(directory)?.st_dev());
        Ok(device.and_then(|device| CString::new(device).ok()).map(|device| Quotas { device }))
    }

    fn call(&self, command: libc::c_int, project: u32, quota: &mut libc::dqblk) -> io::Result<()> {
        let command = libc::QCMD(command, PROJECT);
        // SAFETY: the device's name ends with a zero, and the kernel reads and writes one dqblk.
        let outcome = unsafe {
            libc::quotactl(
                command,
                self.device.as_ptr(),
                project as libc::c_int,
                (quota as *mut libc::dqblk).cast(),
            )
        };
        if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    fn set(&self, project: u32, bytes: u64) -> io::Result<()> {
        let mut quota = empty();
        quota.dqb_bhardlimit = bytes.div_ceil(BLOCK);
        quota.dqb_valid = libc::QIF_BLIMITS;
        self.call(libc::Q_SETQUOTA, project, &mut quota)
    }

    fn is_free(&self, project: u32) -> io::Result<bool> {
        let mut quota = empty();
        match self.call(libc::Q_GETQUOTA, project, &mut quota) {
            Ok(()) => Ok(quota.dqb_bhardlimit == 0 && quota.dqb_curspace == 0 && quota.dqb_curinodes == 0),
            // xfs has no entry for a project without files and limits.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

fn empty() -> libc::dqblk {
    // SAFETY: a struct of numbers, for which zero is a value.
    unsafe { std::mem::zeroed() }
}

fn attributes(directory: &File) -> io::Result<Attributes> {
    let mut attributes = Attributes::default();
    // SAFETY: the kernel writes one fsxattr.
    unsafe { get_attributes(directory.as_raw_fd(), &mut attributes) }?;
    Ok(attributes)
}

/// Limits an empty directory to so many bytes, if its file system can. A directory that has a limit keeps it.
pub fn limit(directory: &Path, bytes: u64) -> io::Result<()> {
    let Some(quotas) = Quotas::of(directory)? else { return Ok(()) };
    let _choosing = CHOOSING.lock();
    let opened = File::open(directory)?;
    let mut attributes = attributes(&opened)?;
    if attributes.project != 0 || fs::read_dir(directory)?.next().is_some() {
        return Ok(());
    }
    let mut project = FIRST;
    while !quotas.is_free(project)? {
        project += 1;
    }
    quotas.set(project, bytes)?;
    (attributes.project, attributes.flags) = (project, attributes.flags | INHERIT);
    // SAFETY: the kernel reads one fsxattr.
    unsafe { set_attributes(opened.as_raw_fd(), &attributes) }?;
    Ok(())
}

/// The project of a directory that [`limit`] gave one.
pub fn project(directory: &Path) -> Option<u32> {
    let project = attributes(&File::open(directory).ok()?).ok()?.project;
    (project >= FIRST).then_some(project)
}

/// Takes a project's limit away, on the file system of `beside`.
pub fn release(beside: &Path, project: u32) -> io::Result<()> {
    match Quotas::of(beside)? {
        Some(quotas) => quotas.set(project, 0),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_file_systems_with_project_quotas_have_limits() {
        let mounts = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,prjquota
30 22 254:16 /a /var/lib/isopod rw - xfs /dev/my\\040disk rw,attr2,prjquota
31 22 254:32 / /home rw - ext4 /dev/vdc rw,usrquota
32 22 0:5 / /run rw - tmpfs tmpfs rw";
        let table = MountTable(mounts.into());
        for (major, minor, want) in [
            (254, 0, Some("/dev/vda")),
            (254, 16, Some("/dev/my disk")),
            (254, 32, None),
            (0, 5, None),
            (8, 0, None),
        ] {
            assert_eq!(device(&table, libc::makedev(major, minor)).as_deref(), want, "{major}:{minor}");
        }
    }

    #[test]
    fn a_directory_without_quotas_is_not_limited() {
        let directory = tempfile::tempdir().unwrap();
        if Quotas::of(directory.path()).unwrap().is_none() {
            limit(directory.path(), 1024).unwrap();
            assert_eq!(project(directory.path()), None);
            fs::write(directory.path().join("file"), [0; 4096]).unwrap();
        }
    }
}
