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

    /// How a plugin sees a path of this kubelet's.
    pub fn as_seen(&self, path: &Path) -> String {
        let seen =
            path.strip_prefix(&self.root).map_or_else(|_| path.to_owned(), |p| Path::new(USUAL_ROOT).join(p));
        seen.display().to_string()
    }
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
        assert_eq!(paths.as_seen(Path::new("/data/kubelet/pods/u")), "/var/lib/kubelet/pods/u");
    }
}
