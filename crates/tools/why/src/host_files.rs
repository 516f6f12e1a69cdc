//! Reads when the files of a host path were modified, on this machine and with the user's own rights.

use std::path::PathBuf;

use jiff::Timestamp;

/// How many directory entries of one mount are examined, the nearest to its top first.
const ENTRIES_MAX: usize = 500;
/// In a directory that the program may write to, only files with these extensions count. The others may be its data.
const OF_SETTINGS: [&str; 9] = ["cfg", "cnf", "conf", "env", "ini", "toml", "xml", "yaml", "yml"];

/// A host path that a pod mounts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Mounted {
    /// That of the pod's node. This machine is that node only if it has the same.
    pub boot_id: String,
    pub path: PathBuf,
    pub is_read_only: bool,
}

/// A file, and when it was last modified.
pub type Modified = (PathBuf, Timestamp);

impl Mounted {
    /// Reads the times of the files that may hold settings. It blocks, and leaves out what it cannot read.
    pub fn read(&self) -> Vec<Modified> {
        let own = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        if self.boot_id.is_empty() || own.trim() != self.boot_id { Vec::new() } else { self.read_here() }
    }

    fn read_here(&self) -> Vec<Modified> {
        let mut paths = vec![self.path.clone()];
        let mut files = Vec::new();

        let mut next = 0;
        while let Some(path) = paths.get(next).cloned() {
            let is_top = next == 0;
            next += 1;
            let Ok(metadata) = (if is_top { path.metadata() } else { path.symlink_metadata() }) else {
                continue;
            };

            let has_settings =
                path.extension().is_some_and(|own| OF_SETTINGS.iter().any(|known| own == *known));
            if metadata.is_dir() {
                let entries = path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
                let room = ENTRIES_MAX.saturating_sub(paths.len());
                paths.extend(entries.take(room));
            } else if metadata.is_file() && (is_top || self.is_read_only || has_settings) {
                let time = metadata.modified().ok().and_then(|time| Timestamp::try_from(time).ok());
                files.extend(time.map(|time| (path, time)));
            }
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_directory_shows_only_its_settings_and_another_machine_nothing() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("sites")).unwrap();
        for name in ["start", "sites/blog.conf"] {
            std::fs::write(root.path().join(name), "").unwrap();
        }

        for (path, is_read_only, expected) in [
            ("", true, vec!["start", "sites/blog.conf"]),
            ("", false, vec!["sites/blog.conf"]),
            ("start", false, vec!["start"]),
        ] {
            let mounted = Mounted { boot_id: "other".into(), path: root.path().join(path), is_read_only };
            let found: Vec<PathBuf> = mounted.read_here().into_iter().map(|(path, _)| path).collect();

            assert_eq!(found, expected.iter().map(|name| root.path().join(name)).collect::<Vec<_>>());
            assert!(mounted.read().is_empty());
        }
    }
}
