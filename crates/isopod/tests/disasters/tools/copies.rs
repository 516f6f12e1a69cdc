//! Finds rows outside the running databases: on the disks, and in the repository, as the manual reads it without Isopod.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::site::{Rows, rows_in};

/// The rows in the files below a directory whose paths are wanted.
pub fn rows_below(directory: &Path, application: &str, is_wanted: fn(&Path) -> bool) -> Rows {
    let mut rows = Rows::new();
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            rows.extend(rows_below(&path, application, is_wanted));
        } else if path.ends_with("rows") && is_wanted(&path) {
            rows.extend(rows_in(&fs::read_to_string(path).unwrap_or_default(), application));
        }
    }
    rows
}

pub fn is_in_trash(path: &Path) -> bool {
    let is_trash =
        |name: &str| matches!(name, ".trash" | ".isopod-replaced") || name.starts_with("pvc-replaced-");
    path.iter().any(|part| is_trash(&part.to_string_lossy()))
}

/// A finished backup that has an application's database.
#[derive(Clone)]
pub struct Backup {
    pub name: String,
    pub is_of_cluster: bool,
    is_before_restore: bool,
    snapshot: String,
}

pub struct Repository {
    directory: PathBuf,
    /// The files in `snapshots/` when restic last listed them.
    listed: Vec<PathBuf>,
    snapshots: Vec<Value>,
    /// The files of each snapshot that was read, as an archive.
    contents: BTreeMap<String, String>,
}

impl Repository {
    pub fn at(directory: PathBuf) -> Repository {
        Repository { directory, listed: Vec::new(), snapshots: Vec::new(), contents: BTreeMap::new() }
    }

    /// The backups that the owner or an update has made. The newest comes first.
    pub fn backups(&mut self, application: &str) -> Vec<Backup> {
        self.all_backups(application).into_iter().filter(|backup| !backup.is_before_restore).collect()
    }

    /// As [`Repository::backups`], with those that restores have made.
    pub fn all_backups(&mut self, application: &str) -> Vec<Backup> {
        let files = fs::read_dir(self.directory.join("snapshots")).expect("list the snapshots");
        let files: Vec<PathBuf> = files.flatten().map(|entry| entry.path()).collect();
        if files != self.listed {
            self.snapshots =
                serde_json::from_str(&self.restic(&["snapshots", "--json"])).expect("restic's list");
            self.listed = files;
        }

        self.indexes()
            .filter_map(|index| {
                let name = backup_name(index)?;
                let mut parts = self.snapshots.iter().filter(|part| backup_name(part) == Some(name));
                let snapshot =
                    parts.rfind(|part| has_database(part, application))?["id"].as_str()?.to_owned();
                Some(Backup {
                    name: name.to_owned(),
                    is_of_cluster: tag(index, "backup=").is_some(),
                    is_before_restore: tag(index, "replaced-backup=").is_some(),
                    snapshot,
                })
            })
            .collect()
    }

    /// The snapshot that ends each finished backup. The newest comes first.
    fn indexes(&self) -> impl Iterator<Item = &Value> {
        self.snapshots.iter().rev().filter(|snapshot| snapshot["paths"][0] == "/index.json")
    }

    /// The text of all the database's files.
    pub fn content(&mut self, backup: &Backup) -> &str {
        if !self.contents.contains_key(&backup.snapshot) {
            let archive = self.restic(&["dump", &backup.snapshot, "/"]).replace('\0', " ");
            self.contents.insert(backup.snapshot.clone(), archive);
        }
        &self.contents[&backup.snapshot]
    }

    fn restic(&self, arguments: &[&str]) -> String {
        let mut restic = Command::new("restic");
        restic.args(["--no-lock", "--no-cache", "--quiet", "--repo"]).arg(&self.directory).args(arguments);
        let output = restic.env("RESTIC_PASSWORD", "secret").output().expect("run restic");

        assert!(output.status.success(), "restic {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

fn tag<'a>(snapshot: &'a Value, prefix: &str) -> Option<&'a str> {
    snapshot["tags"].as_array()?.iter().find_map(|tag| tag.as_str()?.strip_prefix(prefix))
}

fn backup_name(snapshot: &Value) -> Option<&str> {
    ["backup=", "application-backup=", "replaced-backup="]
        .into_iter()
        .find_map(|prefix| tag(snapshot, prefix))
}

fn has_database(snapshot: &Value, application: &str) -> bool {
    let place = tag(snapshot, "claim=").or(tag(snapshot, "path="));
    place.is_some_and(|place| place.ends_with(&format!("{application}/data")))
}
