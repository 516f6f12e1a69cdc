//! The results of the network plugins, which the runtime caches without syncing them. containerd 1 cannot stop a sandbox
//! whose result a power cut or a full disk has damaged, but can stop one that has none.

use std::path::Path;
use std::{fs, io};

use atomic_file::at;
use mounts::entries;

pub const DIRECTORY: &str = "/var/lib/cni/results";

/// Returns whether the sandbox had a damaged result. Other runtimes share the directory, so only its files are touched.
pub fn remove_damaged(directory: &Path, sandbox: &str) -> io::Result<bool> {
    let mut has_removed = false;
    for path in entries(directory)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !name.contains(&format!("-{sandbox}-")) {
            continue;
        }

        let text = fs::read(&path).map_err(at(&path))?;
        if serde_json::from_slice::<serde::de::IgnoredAny>(&text).is_err() {
            fs::remove_file(&path).map_err(at(&path))?;
            tracing::info!(file = %path.display(), "removed a damaged result of a network plugin");
            has_removed = true;
        }
    }
    Ok(has_removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_damaged_results_of_that_sandbox_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let files = [
            ("cbr0-own-eth0", "", false),
            ("cni-loopback-own-lo", "{\"kind\0\0", false),
            ("second-own-eth1", "{}", true),
            ("cbr0-owner-eth0", "", true),
        ];
        for (name, text, _) in files {
            fs::write(directory.path().join(name), text).unwrap();
        }

        assert!(remove_damaged(directory.path(), "own").unwrap());
        assert!(!remove_damaged(directory.path(), "own").unwrap());
        for (name, _, stays) in files {
            assert_eq!(directory.path().join(name).exists(), stays, "{name}");
        }
    }
}
