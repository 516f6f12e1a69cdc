//! What servers and kubelets agree on about volumes that a node has only while a pod mounts them, such as CSI and NFS.

use std::io;
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use nix::NixPath as _;

use crate::{HostPathState, host_paths};

/// On a claim: no pod but a holder may mount it. Unlike a hold on a path, it applies on all nodes, and before the claim
/// has a volume.
pub const RESTORING: &str = "isopod.io/restoring";
/// The label of a holder, which is a pod that only keeps a volume mounted for a backup or restore.
pub const HOLDER: &str = "isopod.io/volume-holder";

const WITNESSES_MAX: usize = 16;
const CANDIDATES_MAX: usize = 10_000;
/// These can have the same handle on every file system of a kind.
const BUILT_IN_NAMES: [&str; 3] = ["lost+found", ".snapshot", ".zfs"];
const HANDLE_BYTES_MAX: usize = 128;

/// Stands for a PersistentVolume in [`crate::awaited`], which can hold it before its cluster runs.
pub fn awaited_path(volume: &str) -> PathBuf {
    Path::new("/proc/persistent-volumes").join(volume)
}

pub(crate) fn examine(mount: &Path) -> io::Result<HostPathState> {
    let mut state = host_paths::examine(mount)?;
    // All nodes must see the same identity. On a share, the rest of the usual one depends on the node's kernel.
    if state.is_network {
        state.identity = Some(mount.metadata()?.ino().to_string());
    }
    if rustix::fs::statfs(mount)?.f_type == rustix::fs::NFS_SUPER_MAGIC {
        state.witnesses = witnesses(mount)?;
    }
    Ok(state)
}

/// Digests of the file handles of the entries that are likeliest to last.
///
/// A server keeps a file's handle through writes and reboots, and gives a later file with that inode number another. The
/// handle of the export itself would not do, because it can follow from the server's settings alone.
fn witnesses(directory: &Path) -> io::Result<Vec<String>> {
    let mut entries = directory.read_dir()?.take(CANDIDATES_MAX).collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !BUILT_IN_NAMES.iter().any(|name| entry.file_name() == *name));
    entries.sort_by_cached_key(|entry| (!entry.file_type().is_ok_and(|kind| kind.is_dir()), entry.ino()));

    let device = directory.metadata()?.dev();
    let own = entries.iter().filter(|entry| entry.metadata().is_ok_and(|found| found.dev() == device));
    Ok(own.take(WITNESSES_MAX).filter_map(|entry| handle_digest(&entry.path())).collect())
}

/// `None` if the file is gone, or the kernel has no handle for it.
fn handle_digest(path: &Path) -> Option<String> {
    #[repr(C)]
    struct FileHandle {
        length: u32,
        kind: i32,
        bytes: [u8; HANDLE_BYTES_MAX],
    }

    let mut handle = FileHandle { length: HANDLE_BYTES_MAX as u32, kind: 0, bytes: [0; HANDLE_BYTES_MAX] };
    let mut mount_id: libc::c_int = 0;
    let outcome = path.with_nix_path(|path| {
        // SAFETY: the pointers are valid during the call, and `length` tells the kernel the size of `bytes`.
        unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                libc::AT_FDCWD,
                path.as_ptr(),
                &raw mut handle,
                &raw mut mount_id,
                0,
            )
        }
    });
    if outcome != Ok(0) {
        return None;
    }

    let sum = digest(&SHA256, &handle.bytes);
    Some(hex::encode(&sum.as_ref()[..6]))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_witness_outlasts_writes_but_not_a_new_file_of_the_same_name() {
        // A container's seccomp profile may refuse the system call.
        if !prerequisites::root() {
            return;
        }

        // Unlike a container's root, tmpfs always has file handles.
        let share = tempfile::tempdir_in("/dev/shm").unwrap();
        let database = share.path().join("database");
        fs::create_dir(share.path().join("lost+found")).unwrap();
        fs::write(&database, "first").unwrap();
        let saved = witnesses(share.path()).unwrap();
        assert_eq!(saved.len(), 1);

        fs::write(&database, "second").unwrap();
        assert_eq!(witnesses(share.path()).unwrap(), saved);

        fs::remove_file(&database).unwrap();
        fs::write(&database, "first").unwrap();
        assert_ne!(witnesses(share.path()).unwrap(), saved);
    }
}
