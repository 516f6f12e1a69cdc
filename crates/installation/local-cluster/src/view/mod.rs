//! Copy-on-write views of directories, by overlayfs, and the root of a machine that is made of such views.
//!
//! An overlay shows one file system only, so a machine's root has one for each of the host's mounts. All of them write
//! to one tree, at the paths that the machine sees. That tree stays valid when the host's mounts change.

mod outline;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mounts::MountTable;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::mount::Mount;
use crate::rootless::is_rootless;

const NONE: Option<&str> = None;
/// The source of the views in the mount table.
const SOURCE: &str = "isopod-view";

/// The kernel's own files, which a machine has as the host does.
const OF_KERNEL: [&str; 3] = ["/proc", "/sys", "/dev"];
/// The directories in which a node creates its own. An ordinary user's view cannot take them over from root by itself.
const WRITTEN_BY_NODES: [&str; 4] = ["/var/lib", "/var/log", "/var/tmp", "/var/cache"];
/// The types of mounts that belong to containers, or whose server may not answer.
const FOREIGN_TYPES: [&str; 10] =
    ["overlay", "nsfs", "autofs", "fuse", "nfs", "cifs", "smb", "ceph", "rpc_", "9p"];
/// The directories in which container runtimes mount. A view would keep their volumes busy.
const OF_RUNTIMES: [&str; 5] = ["docker", "containers", "containerd", "kubelet", "rancher"];

/// A directory's changes, and the changes of the templates that lie beneath them.
pub struct Layers {
    /// Where the changes are written.
    pub upper: PathBuf,
    /// The kernel's scratch directory, on the file system of `upper`.
    pub work: PathBuf,
    /// The newest comes first.
    pub saved: Vec<PathBuf>,
}

impl Layers {
    /// Mounts the layers at `target`.
    pub fn mount(&self, target: &Path) -> Result<()> {
        for directory in [&self.upper, &self.work, target] {
            fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        }
        overlay(Some(self), &self.saved, target).with_context(|| self.unfit())
    }

    fn unfit(&self) -> String {
        format!(
            "overlayfs cannot write to {}. Choose a --data-dir on ext4, XFS, btrfs or tmpfs, or pass --mount / to let \
             the nodes write to this host's files",
            self.upper.display()
        )
    }
}

/// Mounts an overlay of the `lower` directories at `target`. It is read-only without `writing`.
fn overlay(writing: Option<&Layers>, lower: &[PathBuf], target: &Path) -> std::io::Result<()> {
    // Descriptors stand for the directories, because a path may be long, or have the options' separators in it.
    let mut open = Vec::new();
    let mut name = |directory: &PathBuf| {
        let descriptor = OwnedFd::from(File::open(directory)?);
        let name = mounts::path_of(&descriptor).display().to_string();
        open.push(descriptor);
        std::io::Result::Ok(name)
    };

    // Without redirects, which need root, a directory of a lower layer cannot be renamed. An index would tie the changes
    // to this host.
    let lower = lower.iter().map(&mut name).collect::<Result<Vec<_>, _>>()?.join(":");
    let features = if is_rootless() { "userxattr" } else { "redirect_dir=on,metacopy=off" };
    let mut options = format!("lowerdir={lower},index=off,{features}");
    if let Some(Layers { upper, work, .. }) = writing {
        options += &format!(",upperdir={},workdir={}", name(upper)?, name(work)?);
    }
    Ok(mount(Some(SOURCE), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?)
}

/// Replaces the root of this thread's mount namespace by a view of the host's files, with an empty `/run`. `stage` is a
/// scratch directory.
pub fn enter_own_root(layers: &Layers, stage: &Path) -> Result<()> {
    // On some systems, /etc and /usr are overlays, which otherwise count as a container's.
    let in_use =
        [std::env::current_exe()?, std::env::current_dir().unwrap_or_default(), "/etc".into(), "/usr".into()];
    let table = own_mount_table()?;
    let mut shown = shown_mounts(&table, &in_use);
    let (root, run) = (stage.join("root"), stage.join("run"));
    fs::create_dir_all(&root)?;
    mount_memory(&run, "mode=755")?;

    let mut bottom = PathBuf::from("/");
    if is_rootless() {
        bottom = run.join(".host/outline");
        shown = outline::split(&table, &shown, &bottom)?;
        WRITTEN_BY_NODES
            .iter()
            .map(Path::new)
            .filter(|path| path.is_dir())
            .try_for_each(|path| create_like_host(&layers.upper, path))?;
    }
    show(layers, Path::new("/"), &bottom, &root, &run.join(".host/0"), 0).with_context(|| layers.unfit())?;

    for (number, (point, kind)) in shown.iter().enumerate().skip(1) {
        let target = root.join(point.strip_prefix("/")?);
        let view = || show(layers, point, point, &target, &run.join(format!(".host/{number}")), number);
        if point.exists() && (*kind == Kind::ReadOnly || !point.is_dir() || view().is_err()) {
            Detached::of(&Mount::new(point, &target).read_only())?.attach()?;
        }
    }

    for path in OF_KERNEL {
        Detached::of(&Mount::new(path, root.join(&path[1..])))?.attach()?;
    }
    Detached::of(&Mount::new(&run, root.join("run")))?.attach()?;

    nix::unistd::chdir(&root)?;
    nix::unistd::pivot_root(".", ".").context("change the node's root")?;
    umount2(".", MntFlags::MNT_DETACH).context("unmount the host's root")?;
    nix::unistd::chdir("/")?;
    mount_memory(Path::new("/dev/shm"), "mode=1777")
}

/// Mounts the machine's directory `point` on `target`, with the host's files from `bottom`. `spare` is a directory in
/// memory, and `number` is unique.
fn show(
    layers: &Layers,
    point: &Path,
    bottom: &Path,
    target: &Path,
    spare: &Path,
    number: usize,
) -> Result<()> {
    let inside = point.strip_prefix("/")?;
    let own = Layers {
        upper: layers.upper.join(inside),
        work: layers.work.join(number.to_string()),
        saved: layers.saved.iter().map(|layer| layer.join(inside)).filter(|layer| layer.is_dir()).collect(),
    };
    create_like_host(&layers.upper, point)?;
    fs::create_dir_all(&own.work)?;
    fs::create_dir_all(target)?;

    let above = |bottom: &Path| [&own.saved[..], &[bottom.to_owned()]].concat();
    match overlay(Some(&own), &above(bottom), target) {
        // The kernel refuses a layer that lies within another, as a template lies within the host's files. It does not
        // see that through a further overlay.
        Err(error) if error.raw_os_error() == Some(libc::ELOOP) => {
            let (host, empty) = (spare.join("files"), spare.join("empty"));
            fs::create_dir_all(&host)?;
            fs::create_dir_all(&empty)?;
            overlay(None, &[bottom.to_owned(), empty], &host)?;
            Ok(overlay(Some(&own), &above(&host), target)?)
        }
        outcome => Ok(outcome?),
    }
}

/// Creates the host's directory `path` and its parents in the tree `upper`, with the owners and modes of the host's.
pub fn create_like_host(upper: &Path, path: &Path) -> Result<()> {
    let own = upper.join(path.strip_prefix("/")?);
    if own.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        create_like_host(upper, parent)?;
    }

    let original = path.metadata()?;
    fs::create_dir(&own).with_context(|| format!("create {}", own.display()))?;
    if !is_rootless() {
        std::os::unix::fs::chown(&own, Some(original.uid()), Some(original.gid()))?;
    }
    Ok(fs::set_permissions(&own, original.permissions())?)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Writable,
    ReadOnly,
}

/// The host's mounts that a machine sees, parents first. Those that hold a path of `in_use` always are.
fn shown_mounts(table: &MountTable, in_use: &[PathBuf]) -> BTreeMap<PathBuf, Kind> {
    let mut shown = BTreeMap::from([(PathBuf::from("/"), Kind::Writable)]);
    for mount in table.mounts() {
        let point = &mount.point;
        if is_not_viewed(point) {
            continue;
        }

        let is_foreign = FOREIGN_TYPES.iter().any(|name| mount.fs_type.starts_with(name.as_bytes()))
            || point.iter().any(|part| OF_RUNTIMES.map(OsStr::new).contains(&part));
        if !is_foreign || in_use.iter().any(|path| path.starts_with(point)) {
            let kind = if mount.has_super_option("ro") { Kind::ReadOnly } else { Kind::Writable };
            shown.insert(mount.point, kind);
        }
    }
    shown
}

fn is_not_viewed(path: &Path) -> bool {
    OF_KERNEL.iter().chain(&["/run"]).any(|own| path.starts_with(own))
}

fn own_mount_table() -> Result<MountTable> {
    Ok(MountTable(fs::read("/proc/thread-self/mountinfo").context("read the mount table")?))
}

fn mount_memory(target: &Path, options: &str) -> Result<()> {
    fs::create_dir_all(target)?;
    mount(Some("tmpfs"), target, Some("tmpfs"), MsFlags::empty(), Some(options))
        .with_context(|| format!("mount a tmpfs at {}", target.display()))
}

/// Makes the views in this thread's mount namespace show the files that the host has created or replaced. An overlay
/// remembers which file a name has led to, until it is reconfigured.
pub fn refresh() -> Result<()> {
    let table = own_mount_table()?;
    let mut devices = BTreeSet::new();
    let views =
        table.mounts().filter(|mount| mount.source() == SOURCE && devices.insert(mount.device.to_vec()));
    let mut points: Vec<PathBuf> = views.map(|mount| mount.point).collect();

    // A view holds on to the names of the overlay beneath it.
    points.sort_by_key(|point| point.starts_with("/run"));
    for point in points {
        let path = c_path(&point)?;
        // SAFETY: the path outlives the call, and the result is a new descriptor.
        let picked = unsafe {
            descriptor(libc::syscall(libc::SYS_fspick, libc::AT_FDCWD, path.as_ptr(), FSPICK_CLOEXEC))
        };
        if let Ok(context) = picked {
            // SAFETY: the descriptor is open, and this command takes no further arguments.
            unsafe {
                libc::syscall(
                    libc::SYS_fsconfig,
                    context.as_raw_fd(),
                    FSCONFIG_CMD_RECONFIGURE,
                    0usize,
                    0usize,
                    0,
                )
            };
        }
    }
    Ok(())
}

const FSPICK_CLOEXEC: libc::c_uint = 1;
const FSCONFIG_CMD_RECONFIGURE: libc::c_uint = 7;

/// A bind mount that belongs to no mount namespace yet. It can be made on the host, and attached in a machine.
pub struct Detached {
    tree: OwnedFd,
    is_directory: bool,
    wanted: Mount,
}

impl Detached {
    /// A read-only mount leaves out the mounts below its directory, which would stay writable.
    pub fn of(wanted: &Mount) -> Result<Detached> {
        let path = c_path(&wanted.host)?;
        let recursive = if wanted.is_read_only { 0 } else { libc::AT_RECURSIVE as libc::c_uint };
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive;

        // SAFETY: the path outlives the call, and the result is a new descriptor.
        let tree =
            unsafe { descriptor(libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)) };
        let tree = tree.with_context(|| format!("mount {}", wanted.host.display()))?;
        Ok(Detached { tree, is_directory: wanted.host.is_dir(), wanted: wanted.clone() })
    }

    /// Attaches the mount in this thread's namespace, and creates its mount point. Later mounts below it stay there.
    pub fn attach(self) -> Result<()> {
        let target = &self.wanted.node;
        let attach = || {
            if self.is_directory {
                fs::create_dir_all(target)?;
            } else if !target.exists() {
                fs::create_dir_all(target.parent().unwrap_or(target))?;
                File::create(target)?;
            }

            let path = c_path(target)?;
            let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_SYMLINKS;
            // SAFETY: the descriptor is open, and both paths outlive the call.
            Errno::result(unsafe {
                libc::syscall(
                    libc::SYS_move_mount,
                    self.tree.as_raw_fd(),
                    c"".as_ptr(),
                    libc::AT_FDCWD,
                    path.as_ptr(),
                    flags,
                )
            })?;

            mount(NONE, target, NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
            if self.wanted.is_read_only {
                // These flags have the same values in both calls. An ordinary user may not drop them.
                let kept = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
                let kept =
                    kept & MsFlags::from_bits_truncate(nix::sys::statvfs::statvfs(target)?.flags().bits());
                mount(
                    NONE,
                    target,
                    NONE,
                    MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | kept,
                    NONE,
                )?;
            }
            anyhow::Ok(())
        };
        attach().with_context(|| format!("mount {} at {}", self.wanted.host.display(), target.display()))
    }
}

fn c_path(path: &Path) -> Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}

/// # Safety
/// `result` must come from a system call that returns a new descriptor.
unsafe fn descriptor(result: libc::c_long) -> nix::Result<OwnedFd> {
    // SAFETY: by the caller's promise.
    Errno::result(result).map(|number| unsafe { OwnedFd::from_raw_fd(number as libc::c_int) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_sees_the_hosts_disks_but_no_containers_mounts_or_idle_network_shares() {
        let table = [
            "/ overlay rw",
            "/home ext4 rw",
            "/home/ada/share nfs4 rw",
            "/mnt/archive cifs rw",
            "/snap/core/1 squashfs ro",
            "/run/user/1000 tmpfs rw",
            "/sys/fs/cgroup cgroup2 rw",
            "/var/lib/docker/overlay2/a/merged overlay rw",
            "/var/lib/kubelet/pods/a/volumes/b ext4 rw",
        ]
        .map(|mount| {
            let [point, kind, mode] = mount.split(' ').collect::<Vec<_>>()[..] else { panic!("{mount}") };
            format!("1 1 0:1 / {point} rw - {kind} source {mode}\n")
        });

        let shown = shown_mounts(&MountTable(table.concat().into()), &["/home/ada/share/project".into()]);

        let want = [
            ("/", Kind::Writable),
            ("/home", Kind::Writable),
            ("/home/ada/share", Kind::Writable),
            ("/snap/core/1", Kind::ReadOnly),
        ];
        assert_eq!(shown, want.map(|(point, kind)| (PathBuf::from(point), kind)).into());
    }
}
