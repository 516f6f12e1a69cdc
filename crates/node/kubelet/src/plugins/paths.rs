//! Plugins run in pods whose manifests name `/var/lib/kubelet`, wherever this kubelet keeps its files. A host path below
//! that means the kubelet's own directory, and plugins get paths as they see them.

use std::path::{Path, PathBuf};

const USUAL_ROOT: &str = "/var/lib/kubelet";

#[derive(Clone)]
pub struct PluginPaths {
    /// The kubelet's directory.
    pub root: PathBuf,
}

impl PluginPaths {
    /// Translates a path from a manifest or a plugin to the path on this host.
    pub fn host_path(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(USUAL_ROOT) {
            Ok(rest) if rest.as_os_str().is_empty() => self.root.clone(),
            Ok(rest) => self.root.join(rest),
            Err(_) => path.to_owned(),
        }
    }

    /// The name that a plugin has for the kubelet's directory, if its manifest was adapted to this kubelet and its
    /// container lacks the usual one.
    pub async fn root_named_by(&self, endpoint: &Path) -> Option<PathBuf> {
        let is_root = |above: &&Path| above.canonicalize().is_ok_and(|real| real == self.root);
        let named = endpoint.ancestors().find(is_root)?;
        let keeps_usual = file_system_of(endpoint).await.is_some_and(|top| self.has_usual_name_in(&top));
        (!keeps_usual).then(|| named.to_owned())
    }

    /// Whether the pods' directories are at their usual path in the file system `top`.
    fn has_usual_name_in(&self, top: &Path) -> bool {
        let usual = top.join(USUAL_ROOT.trim_start_matches('/'));
        mounts::is_same_file(&usual.join("pods"), &self.root.join("pods"))
    }

    /// How a plugin sees a path of this kubelet's. `root` is from [`Self::root_named_by`].
    pub fn as_seen(&self, root: Option<&Path>, path: &Path) -> String {
        let root = root.unwrap_or(Path::new(USUAL_ROOT));
        let seen = path.strip_prefix(&self.root).map_or_else(|_| path.to_owned(), |rest| root.join(rest));
        seen.display().to_string()
    }
}

/// The root directory of the process that listens on a socket.
async fn file_system_of(socket: &Path) -> Option<PathBuf> {
    let pid = tokio::net::UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid()?;
    Some(format!("/proc/{pid}/root").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_see_the_usual_paths() {
        let paths = PluginPaths { root: "/data/kubelet".into() };
        for (named, host) in [
            ("/var/lib/kubelet", "/data/kubelet"),
            ("/var/lib/kubelet/plugins/x/csi.sock", "/data/kubelet/plugins/x/csi.sock"),
            ("/var/lib/kubelets", "/var/lib/kubelets"),
            ("/etc", "/etc"),
        ] {
            assert_eq!(paths.host_path(Path::new(named)), Path::new(host));
        }
        assert_eq!(paths.as_seen(None, Path::new("/data/kubelet/pods/u")), "/var/lib/kubelet/pods/u");
    }

    #[test]
    fn only_this_kubelets_pods_count_as_mounted_at_the_usual_path() {
        let [root, container] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let paths = PluginPaths { root: root.path().into() };
        let (own, usual) = (root.path().join("pods"), container.path().join("var/lib/kubelet/pods"));
        assert!(!paths.has_usual_name_in(container.path()));
        for directory in [&own, &usual] {
            std::fs::create_dir_all(directory).unwrap();
        }
        assert!(!paths.has_usual_name_in(container.path()));
        std::fs::remove_dir(&usual).unwrap();
        std::os::unix::fs::symlink(&own, &usual).unwrap();
        assert!(paths.has_usual_name_in(container.path()));
    }
}
