//! What this crate needs from the kubelet.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::protocol::Images;
use crate::room::Reserve;
use crate::users::Users;

/// What the kubelet knows and decides.
pub trait Node: Sync {
    /// The directory that holds the volumes.
    fn root(&self) -> &Path;
    /// Where the volume with this path in the API is, or would be. Refuses what is not a volume's path.
    fn locate(&self, path: &Path) -> io::Result<PathBuf>;
    /// Where a new volume of this name belongs. Refuses what is not a volume's name.
    fn place(&self, name: &str) -> io::Result<PathBuf>;
    /// The paths of this machine that the node's pods mount, or wait to mount.
    fn mounted_paths(&self) -> Vec<PathBuf>;
    /// The directory that records which of those a server has used.
    fn host_path_records(&self) -> PathBuf;
    /// The directory that records the paths for which pods wait.
    fn awaited_path_records(&self) -> PathBuf;
    /// Gives an empty directory its quota.
    fn limit(&self, directory: &Path, capacity: u64);
    /// What must stay free of a file system with so many bytes and inodes.
    fn reserve(&self, bytes: u64, inodes: u64) -> Reserve;
    fn users(&self, directories: &[PathBuf]) -> Box<dyn Users + '_>;
    fn images(&self) -> io::Result<Images>;
    /// Waits until the imported images have reached the disk.
    fn sync_images(&self) -> io::Result<()>;
    /// containerd's client, set up for the runtime's images.
    fn ctr(&self) -> Command;

    /// The directory that has the volume of this name, be it a part of the trash.
    fn find_holder(&self, name: &str) -> io::Result<Option<PathBuf>> {
        Ok(self.place(name)?.try_exists()?.then(|| self.root().to_owned()))
    }

    /// Takes a volume out of the trash if it is there, and returns the directory that has it then.
    fn take_from_trash(&self, _name: &str) -> io::Result<PathBuf> {
        Ok(self.root().to_owned())
    }

    /// Called when a hold has ended, so that the pods which wait for their volumes try again at once.
    fn retry_waiting_pods(&self) {}

    /// Where a pod has mounted the PersistentVolume of this name. Fails if that mount is dead.
    fn mount_of(&self, _volume: &str) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Runs a worker with these connections, until it ends or must let go of a path from [`Node::mount_of`].
    fn run_worker(&self, server: UnixStream, kubelet: UnixStream) -> io::Result<()>;
}
