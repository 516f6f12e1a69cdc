//! The handle through which volumes mount, unmount and run the host's programs, so that tests can replace the kernel.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use async_trait::async_trait;
use mounts::MountTable;
use nix::mount::{MntFlags, MsFlags};

#[async_trait]
pub(crate) trait Mounts: Send + Sync {
    fn table(&self) -> io::Result<MountTable>;

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        Ok(self.table()?.is_mount_point(path))
    }

    fn mount(
        &self,
        source: Option<&Path>,
        target: &Path,
        fs_type: Option<&str>,
        flags: MsFlags,
        options: Option<&str>,
    ) -> nix::Result<()>;

    fn unmount(&self, target: &Path, flags: MntFlags) -> nix::Result<()>;

    /// Runs a program such as `mount` or `mkfs.ext4` to its end. Dropping the future kills it.
    async fn run(&self, program: &Path, arguments: &[&str]) -> io::Result<Output>;
}

struct Kernel;

#[async_trait]
impl Mounts for Kernel {
    fn table(&self) -> io::Result<MountTable> {
        MountTable::read()
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        mounts::is_mount_point(path)
    }

    fn mount(
        &self,
        source: Option<&Path>,
        target: &Path,
        fs_type: Option<&str>,
        flags: MsFlags,
        options: Option<&str>,
    ) -> nix::Result<()> {
        nix::mount::mount(source, target, fs_type, flags, options)
    }

    fn unmount(&self, target: &Path, flags: MntFlags) -> nix::Result<()> {
        nix::mount::umount2(target, flags)
    }

    async fn run(&self, program: &Path, arguments: &[&str]) -> io::Result<Output> {
        let output = tokio::process::Command::new(program).args(arguments).kill_on_drop(true).output();
        output.await
    }
}

/// Cheap to clone. The default one acts on this machine.
#[derive(Clone)]
pub(crate) struct Mounter(pub(crate) Arc<dyn Mounts>);

impl Default for Mounter {
    fn default() -> Mounter {
        Mounter(Arc::new(Kernel))
    }
}

impl std::ops::Deref for Mounter {
    type Target = dyn Mounts;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl Mounter {
    /// The mount points at or below a directory.
    pub fn points_below(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.table()?.points_below(dir))
    }

    /// Detaches a mount and its submounts. A bind mount of a shared mount is its peer, so propagation is cut first:
    /// otherwise the source would lose its submounts too. Cutting it at setup would break `Bidirectional` mounts.
    pub fn detach(&self, target: &Path, has_submounts: bool) -> nix::Result<()> {
        if has_submounts {
            self.mount(None, target, None, MsFlags::MS_SLAVE | MsFlags::MS_REC, None)?;
        }
        self.unmount(target, MntFlags::MNT_DETACH)
    }
}
