//! Keeps the file of Isopod's shim in place. Without it no container starts, and a starting containerd forgets the
//! running ones.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use super::Containerd;

/// The installed program. Earlier pods need it even if new ones get containerd's shim.
#[derive(Clone)]
pub struct PodHelper {
    pub path: PathBuf,
    pub content: &'static [u8],
}

impl PodHelper {
    fn write(&self) -> io::Result<()> {
        if let Some(directory) = self.path.parent() {
            DirBuilder::new().recursive(true).mode(0o711).create(directory)?;
        }
        atomic_file::write(&self.path, self.content, 0o755)
    }
}

impl Containerd {
    pub(crate) fn restore_pod_helper(&self) {
        let Some(helper) = self.pod_helper.as_ref().filter(|helper| !helper.path.exists()) else { return };
        let file = helper.path.display();
        match helper.write() {
            Ok(()) => tracing::warn!(%file, "restored the file of Isopod's shim, which was deleted"),
            Err(error) => {
                tracing::warn!(%file, %error, "failed to restore the deleted file of Isopod's shim")
            }
        }
    }
}
