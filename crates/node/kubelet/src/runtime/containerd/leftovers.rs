//! Removes files that containerd writes without syncing, and fails on for ever if a power cut has damaged them.

use std::path::Path;
use std::{fs, io};

use mounts::remove_tree;

/// Unfinished downloads. containerd would resume them, and trust what is there.
const DOWNLOADS: &str = "io.containerd.content.v1.content/ingest";
/// containerd makes a new one if it is missing.
const SERVER_IDS: [&str; 2] =
    ["io.containerd.grpc.v1.introspection/uuid", "io.containerd.service.v1.introspection-service/uuid"];

/// Call it while containerd is not running.
pub fn remove(root: &Path) -> io::Result<()> {
    for path in SERVER_IDS.map(|name| root.join(name)) {
        if fs::read(&path).is_ok_and(|id| !is_uuid(&id)) {
            fs::remove_file(path)?;
        }
    }
    remove_tree(&root.join(DOWNLOADS))
}

fn is_uuid(text: &[u8]) -> bool {
    text.len() == 36 && text.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-')
}

#[cfg(test)]
mod tests {
    use atomic_file::replace;

    use super::*;

    #[test]
    fn unfinished_downloads_and_a_damaged_id_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let [damaged, intact] = SERVER_IDS.map(|name| root.path().join(name));
        let download = root.path().join(DOWNLOADS).join("a/ref");
        replace(&damaged, b"").unwrap();
        replace(&download, b"").unwrap();
        replace(&intact, b"0b0f4f52-6f0c-4d55-9a51-3c1f5b7c9e10").unwrap();

        remove(root.path()).unwrap();

        assert_eq!([damaged, download, intact].map(|path| path.exists()), [false, false, true]);
    }
}
