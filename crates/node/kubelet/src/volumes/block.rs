//! Links to the devices of local and CSI block volumes, at the paths where backup tools look for them.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::pod_dir;

pub struct Layout {
    /// Below the pod's directory; has a link per persistent volume.
    pod: &'static str,
    /// Below the root directory; has a directory per persistent volume.
    global: &'static str,
    /// Below a persistent volume's directory; has a link per pod.
    users: &'static str,
}

pub const LOCAL: Layout = Layout {
    pod: "volumeDevices/kubernetes.io~local-volume",
    global: "plugins/kubernetes.io~local-volume/volumeDevices",
    users: "",
};
pub const CSI: Layout = Layout {
    pod: "volumeDevices/kubernetes.io~csi",
    global: "plugins/kubernetes.io/csi/volumeDevices",
    users: "dev",
};

impl Layout {
    fn users_dir(&self, root: &Path, volume: &Path) -> PathBuf {
        root.join(self.global).join(volume).join(self.users)
    }

    pub fn link(&self, root: &Path, uid: &str, volume: &str, device: &Path) -> io::Result<()> {
        // The pod's link comes first, because teardown finds the other through it.
        for (dir, name) in
            [(pod_dir(root, uid).join(self.pod), volume), (self.users_dir(root, Path::new(volume)), uid)]
        {
            fs::create_dir_all(&dir)?;
            match std::os::unix::fs::symlink(device, dir.join(name)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                other => other?,
            }
        }
        Ok(())
    }
}

/// Removes a pod's links below `plugins`, if it has any.
pub fn unlink(root: &Path, uid: &str) -> io::Result<()> {
    for layout in [LOCAL, CSI] {
        let links = match fs::read_dir(pod_dir(root, uid).join(layout.pod)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            other => other?,
        };
        for link in links {
            let volume = PathBuf::from(link?.file_name());
            let users = layout.users_dir(root, &volume);
            match fs::remove_file(users.join(uid)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                other => other?,
            }
            // These fail while other pods use the volume.
            let _ = fs::remove_dir(users);
            let _ = fs::remove_dir(root.join(layout.global).join(volume));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::teardown::remove_pod_dir;

    #[test]
    fn links_are_removed_with_their_pod() {
        for layout in [LOCAL, CSI] {
            let dir = tempfile::tempdir().unwrap();
            let (root, device) = (dir.path(), dir.path().join("device"));
            fs::write(&device, "").unwrap();
            for uid in ["a", "a", "b"] {
                layout.link(root, uid, "pv", &device).unwrap();
            }
            assert_eq!(fs::read_link(pod_dir(root, "a").join(layout.pod).join("pv")).unwrap(), device);
            fs::create_dir(pod_dir(root, "without-links")).unwrap();
            remove_pod_dir(&Default::default(), root, "without-links").unwrap();
            remove_pod_dir(&Default::default(), root, "a").unwrap();
            let users = layout.users_dir(root, Path::new("pv"));
            assert!(!users.join("a").exists() && users.join("b").exists());
            remove_pod_dir(&Default::default(), root, "b").unwrap();
            assert!(device.exists() && !root.join(layout.global).join("pv").exists());
        }
    }
}
