//! The kubelet's directories. They hold pods' secrets, volumes and logs, so other users of the machine cannot enter them.

use std::os::unix::fs::DirBuilderExt;

use anyhow::{Context, Result};
use atomic_file::make_private;

use crate::config::Config;
use crate::host::bounded;

/// Below the root directory; pods may get these as hostPath volumes.
const OWN: [&str; 6] = ["pods", "plugins", "plugins_registry", "pod-resources", "pods-api", "device-plugins"];

/// Creates the kubelet's directories, and closes those that exist to other users.
pub fn prepare(config: &Config) -> Result<()> {
    let root = &config.root_dir;
    for path in std::iter::once(root.clone()).chain(OWN.map(|name| root.join(name))) {
        make_private(&path).with_context(|| format!("creating {}", path.display()))?;
    }

    let volumes = &config.local_volumes_dir;
    match bounded::call_once(volumes, |path| if path.exists() { make_private(path) } else { Ok(()) }) {
        Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
            tracing::warn!(%error, "starting without the local-path volumes");
        }
        outcome => outcome.with_context(|| format!("creating {}", volumes.display()))?,
    }

    // An existing one may be the user's, and hold other logs too.
    let logs = &config.pod_logs_dir;
    let parent = logs.parent().map_or(Ok(()), std::fs::create_dir_all);
    parent
        .and_then(|()| std::fs::DirBuilder::new().recursive(true).mode(0o750).create(logs))
        .with_context(|| format!("creating {}", logs.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn existing_directories_are_closed_to_other_users() {
        let directory = tempfile::tempdir().unwrap();
        let at = |path: &str| directory.path().join(path);
        let mut config = Config::new("n", directory.path(), at("run"));
        config.pod_logs_dir = at("logs");
        let old = ["kubelet", "kubelet/pods", "volumes", "logs"];
        for path in old {
            fs::create_dir_all(at(path)).unwrap();
            fs::set_permissions(at(path), fs::Permissions::from_mode(0o755)).unwrap();
        }
        prepare(&config).unwrap();
        let others = |path| fs::metadata(at(path)).unwrap().permissions().mode() & 0o007;
        assert_eq!((old.map(others), others("kubelet/plugins")), ([0, 0, 0, 5], 0));
    }
}
