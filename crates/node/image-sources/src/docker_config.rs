//! Registry logins for all pods of the node, from the file that `docker login` writes.

use std::io;
use std::path::{Path, PathBuf};

use cri::api::AuthConfig;
use serde_json::Value;

use crate::logins::{by_server, field};

/// The older format, which has only what the newer has under `auths`.
const LEGACY: &str = ".dockercfg";

/// The files to try, in order. The first that can be read counts.
#[derive(Default)]
pub struct DockerConfig(Vec<PathBuf>);

impl DockerConfig {
    /// Searches the kubelet's directory `root`, its usual path, the home directory and `/`.
    pub fn of_node(root: &Path) -> DockerConfig {
        let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
        let homes: Vec<&Path> = home.as_deref().into_iter().chain([Path::new("/")]).collect();
        DockerConfig::within(&[root, Path::new("/var/lib/kubelet")], &homes)
    }

    fn within(roots: &[&Path], homes: &[&Path]) -> DockerConfig {
        let mut files: Vec<PathBuf> = roots.iter().map(|root| root.join("config.json")).collect();
        files.extend(homes.iter().map(|home| home.join(".docker/config.json")));
        files.extend(roots.iter().chain(homes).map(|directory| directory.join(LEGACY)));
        DockerConfig(files)
    }

    /// Reads the file anew, so that a login or logout applies to the next pull.
    pub fn logins(&self, image: &str) -> Vec<AuthConfig> {
        let Some((path, servers)) = self.0.iter().find_map(|path| Some((path, read(path)?))) else {
            return Vec::new();
        };

        let (empty, logins): (Vec<_>, Vec<_>) =
            by_server(&servers, image).into_iter().partition(|login| login.password.is_empty());
        if logins.is_empty() && !empty.is_empty() {
            tracing::warn!(file = %path.display(), image, "the registry's login has no password; Docker's credential helpers are not used");
        }
        logins
    }
}

fn read(path: &Path) -> Option<Value> {
    match std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice::<Value>(&bytes)?)) {
        Ok(servers) if path.ends_with(LEGACY) => Some(servers),
        Ok(config) => Some(field(&config, "auths").clone()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(file = %path.display(), %error, "failed to read the node's registry logins; skipping the file");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_first_readable_file_gives_logins_for_their_own_registry() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join(".docker")).unwrap();
        let config = DockerConfig::within(&[directory.path()], &[directory.path()]);
        let servers =
            |user: &str| json!({"registry.test": {"username": user, "password": "p"}, "helped.test": {}});

        for (file, content, want) in [
            (LEGACY, servers("legacy").to_string(), "legacy"),
            (".docker/config.json", json!({"auths": servers("home")}).to_string(), "home"),
            ("config.json", "{".to_owned(), "home"),
            ("config.json", json!({"auths": servers("kubelet")}).to_string(), "kubelet"),
        ] {
            std::fs::write(directory.path().join(file), content).unwrap();
            assert_eq!(config.logins("registry.test/app:1")[0].username, want);
            assert!(config.logins("other.test/app:1").is_empty());
            assert!(config.logins("helped.test/app:1").is_empty());
        }
    }
}
