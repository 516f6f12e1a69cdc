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

    /// The name that a plugin has for the kubelet's directory, if its manifest was adapted to this kubelet. Its
    /// container then lacks the usual one.
    pub fn root_named_by(&self, endpoint: &Path) -> Option<PathBuf> {
        let is_root = |above: &&Path| above.canonicalize().is_ok_and(|real| real == self.root);
        endpoint.ancestors().find(is_root).map(Path::to_owned)
    }

    /// How a plugin sees a path of this kubelet's. `root` is from [`Self::root_named_by`].
    pub fn as_seen(&self, root: Option<&Path>, path: &Path) -> String {
        let root = root.unwrap_or(Path::new(USUAL_ROOT));
        let seen = path.strip_prefix(&self.root).map_or_else(|_| path.to_owned(), |rest| root.join(rest));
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
        assert_eq!(paths.as_seen(None, Path::new("/data/kubelet/pods/u")), "/var/lib/kubelet/pods/u");
    }
}
