//! Mounts a container's root file system in its bundle.
//!
//! These functions change the working directory, and unmounting an overlay syncs the whole disk. The server
//! therefore calls them in a child process.

mod idmap;
mod options;

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{SysconfVar, sysconf};

use crate::error::{Code, Context, Result};
use crate::messages::Mount;
use options::MountOptions;

const ROOTFS: &str = "rootfs";
/// Where ID-mapped layers are bound while their overlay is being mounted.
const MAPPED_LAYERS: &str = "mapped-layers";
const BUSY_RETRIES: usize = 20;
const BUSY_DELAY: Duration = Duration::from_millis(50);

/// After a failure, [`unmount`] removes what was mounted so far.
pub fn mount(bundle: &Path, mounts: &[Mount]) -> Result<()> {
    let rootfs = bundle.join(ROOTFS);
    DirBuilder::new().recursive(true).mode(0o711).create(&rootfs).context("failed to create rootfs")?;

    for mount in mounts {
        resolve(&rootfs, &mount.target).and_then(|target| mount_one(bundle, mount, &target)).context(
            format_args!("failed to mount the root file system ({} from {})", mount.kind, mount.source),
        )?;
    }
    Ok(())
}

/// For a root that holds no data and is mounted only once. Unmounting it syncs nothing, from Linux 5.10 on.
pub fn mount_volatile(bundle: &Path, mounts: &[Mount]) -> Result<()> {
    if let [overlay] = mounts
        && overlay.kind == "overlay"
    {
        let mut volatile = overlay.clone();
        volatile.options.push("volatile".into());
        if mount(bundle, &[volatile]).is_ok() {
            return Ok(());
        }
        unmount(bundle)?;
    }
    mount(bundle, mounts)
}

/// Refuses a target that the image's symbolic links lead out of the root.
fn resolve(rootfs: &Path, target: &str) -> Result<PathBuf> {
    let rootfs = rootfs.canonicalize().context(rootfs.display())?;
    let path = rootfs.join(target.trim_start_matches('/')).canonicalize().context(target)?;
    if !path.starts_with(&rootfs) {
        return Err(Code::InvalidArgument.error(format!("{target} leads out of the container")));
    }
    Ok(path)
}

fn mount_one(bundle: &Path, mount: &Mount, target: &Path) -> Result<()> {
    if let Some((family @ ("fuse" | "fuse3"), kind)) = mount.kind.split_once('.') {
        return mount_with_program(&format!("mount.{family}"), kind, mount, target);
    }
    if mount.options.iter().any(|option| option == "loop") {
        return mount_with_program("mount", &mount.kind, mount, target);
    }

    let mut options = MountOptions::parse(&mount.options)?;
    match options.id_maps.take() {
        None => mount_directly(mount, options, target),
        Some(maps) if mount.kind == "overlay" => {
            let layers = options.make_layers_relative();
            let layers =
                layers.ok_or_else(|| Code::InvalidArgument.error("the layers share no directory"))?;
            let mapped = bundle.join(MAPPED_LAYERS);
            fs::create_dir_all(&mapped)
                .and_then(|()| idmap::bind(&layers, &mapped, &maps, libc::MOUNT_ATTR_RDONLY))
                .and_then(|()| std::env::set_current_dir(&mapped))
                .context("failed to map the layers' owners")?;

            mount_directly(mount, options, target)?;
            umount2(&mapped, MntFlags::MNT_DETACH).context("failed to unmount the mapped layers")
        }
        Some(maps) => {
            mount_directly(mount, options, target)?;
            idmap::bind(target, target, &maps, 0).context("failed to map the files' owners")
        }
    }
}

fn mount_directly(mount: &Mount, mut options: MountOptions, target: &Path) -> Result<()> {
    // The kernel silently cuts options off after one page.
    let limit = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(4096) as usize - 1;
    if options.data().len() > limit
        && let Some(layers) = options.make_layers_relative()
    {
        std::env::set_current_dir(&layers).context(layers.display())?;
    }
    let data = options.data();
    if data.len() > limit {
        return Err(Code::InvalidArgument.error(format!("the options are longer than {limit} bytes")));
    }

    nix::mount::mount(Some(&*mount.source), target, Some(&*mount.kind), options.flags, Some(&*data))
        .context(format_args!("with the options {data:?}"))?;

    if options.flags.contains(MsFlags::MS_BIND | MsFlags::MS_RDONLY) {
        remount(target, options.flags).context("failed to make it read-only")?;
    }
    Ok(())
}

/// A bind mount takes flags only in a second step, which must not lift the source's restrictions.
fn remount(target: &Path, flags: MsFlags) -> nix::Result<()> {
    let kept = statvfs(target)?.flags() & (FsFlags::ST_NOSUID | FsFlags::ST_NODEV | FsFlags::ST_NOEXEC);
    let flags = flags | MsFlags::from_bits_truncate(kept.bits()) | MsFlags::MS_REMOUNT;
    nix::mount::mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
}

fn mount_with_program(program: &str, kind: &str, mount: &Mount, target: &Path) -> Result<()> {
    let mut command = Command::new(program);
    command.arg(&mount.source).arg(target);
    command.args(mount.options.iter().flat_map(|option| ["-o", option])).args(["-t", kind]);

    let output = command.output().context(format_args!("failed to run {program}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim()).context(program)
    }
}

/// Takes a root out of the host's mount table, which runc copies and reads several times for each new container. A
/// process must have the root mounted in its own namespace: then nothing is synced, and the server can call this itself.
pub fn detach(bundle: &Path) -> Result<()> {
    umount2(&bundle.join(ROOTFS), MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_DETACH)
        .context("failed to detach the root file system")
}

/// Succeeds if nothing is mounted.
pub fn unmount(bundle: &Path) -> Result<()> {
    for path in [ROOTFS, MAPPED_LAYERS].map(|name| bundle.join(name)) {
        unmount_stack(&path).context(format_args!("failed to unmount {}", path.display()))?;
    }
    Ok(())
}

fn unmount_stack(path: &Path) -> nix::Result<()> {
    let mut retries = 0..BUSY_RETRIES;
    loop {
        match umount2(path, MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(Errno::EBUSY) if retries.next().is_some() => std::thread::sleep(BUSY_DELAY),
            // This takes the mounts below it along.
            Err(Errno::EBUSY) => umount2(path, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_DETACH)?,
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
