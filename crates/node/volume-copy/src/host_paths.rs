//! Which paths of its machine a node lets a server read and write, besides its volumes.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::content::{Hasher, Piece};
use crate::protocol::HostPathState;

/// The directory that records the admitted paths, within the data directory.
pub const RECORDS: &str = "backup-state/host-paths";

/// NFS, SMB in three generations, Ceph, 9P and AFS.
const NETWORK_FILE_SYSTEMS: [u32; 7] =
    [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1997, 0x6b41_4653];
const FUSE: u32 = 0x6573_5546;
/// How the kernel names the FUSE file systems that are known to be remote.
const REMOTE_FUSE: [&str; 6] =
    ["fuse.sshfs", "fuse.rclone", "fuse.s3fs", "fuse.glusterfs", "fuse.juicefs", "fuse.gcsfuse"];

/// Follows the symbolic links in a path, whose end need not exist.
pub(crate) fn resolve(path: &Path) -> io::Result<PathBuf> {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(resolve(parent)?.join(name))
        }
        (resolved, ..) => resolved,
    }
}

/// Returns where `path` leads, provided that a pod mounts that or once did.
///
/// Pods are stopped for a restore, and those of a CronJob rarely run. So each admitted path leaves a file in `records`.
pub(crate) fn admit(path: &Path, mounted: &[PathBuf], records: &Path) -> io::Result<PathBuf> {
    let refusal = || io::Error::other(format!("no pod on the node mounts {}", path.display()));
    if !path.is_absolute() {
        return Err(refusal());
    }
    let resolved = resolve(path)?;

    if record_of(&resolved, records)?.exists() {
        return Ok(resolved);
    }

    // A link that a pod has planted must not lead out of its mount. Monitoring agents mount the whole machine.
    let mut above = mounted.iter().filter(|mount| path.starts_with(mount)).flat_map(|mount| resolve(mount));
    let is_within = above.any(|mount| mount.parent().is_some() && resolved.starts_with(mount));

    // A local PersistentVolume is known only by its bind mount in the pod's directory.
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let own = identity(&resolved).filter(|_| resolved.parent().is_some());
    let is_bound = || own.is_some() && mounted.iter().any(|mount| identity(mount) == own);
    if !is_within && !is_bound() {
        return Err(refusal());
    }

    if let Err(error) = allow(&resolved, records) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "failed to record a host path; it can be saved and restored only while a pod mounts it"
        );
    }
    Ok(resolved)
}

/// Admits a path from now on, whether or not a pod mounts it.
pub fn allow(path: &Path, records: &Path) -> io::Result<()> {
    let resolved = resolve(path)?;
    let record = record_of(&resolved, records)?;
    if record.exists() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(records)?;
    fs::write(record, resolved.as_os_str().as_bytes())?;
    fs::File::open(records)?.sync_all()
}

/// Only a record's name counts, which is the SHA-256 of the path. Its content is for people.
fn record_of(resolved: &Path, records: &Path) -> io::Result<PathBuf> {
    let mut hasher = Hasher::default();
    hasher.add(Piece::Data(resolved.as_os_str().as_bytes()))?;
    Ok(records.join(hasher.finish().map(|byte| format!("{byte:02x}")).concat()))
}

/// What the file system says about a path.
pub(crate) fn examine(path: &Path) -> io::Result<HostPathState> {
    let missing = HostPathState { real_path: resolve(path)?, ..HostPathState::default() };
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(missing),
        metadata => metadata?,
    };
    let file_system = rustix::fs::statfs(path)?.f_type as u32;
    Ok(HostPathState {
        exists: true,
        is_file: metadata.is_file(),
        is_special: !metadata.is_file() && !metadata.is_dir(),
        is_network: NETWORK_FILE_SYSTEMS.contains(&file_system)
            || (file_system == FUSE && is_remote_fuse(&metadata)?),
        is_empty: metadata.is_dir() && crate::awaited::is_empty(path)?,
        ..missing
    })
}

fn is_remote_fuse(metadata: &fs::Metadata) -> io::Result<bool> {
    let device = metadata.dev();
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let mounts = fs::read("/proc/self/mountinfo")?;
    Ok(String::from_utf8_lossy(&mounts)
        .lines()
        .filter(|mount| mount.split(' ').nth(2) == Some(&device))
        .any(|mount| mount.split(' ').any(|field| REMOTE_FUSE.contains(&field))))
}
