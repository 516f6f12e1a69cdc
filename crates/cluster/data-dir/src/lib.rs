//! The layout of Isopod's data directory (`--data-dir`): which of its files and directories are Isopod's, the
//! [`Marker`] file that identifies it, and how old state is moved aside when a restore or a rejoin replaces it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

/// The name of the marker file, `isopod.json`, which identifies a data directory and holds a [`Marker`]: among other
/// things, the flags that are immutable after the first start and the server's life-cycle stage.
pub const MARKER: &str = "isopod.json";
/// The file that is locked while the marker file (`isopod.json`) is being updated.
const MARKER_LOCK: &str = "marker.lock";
/// The subdirectory in which a restore unpacks and verifies a cluster snapshot before the snapshot replaces anything.
pub const RESTORING: &str = "restoring";
/// The name prefix of the directories that keep the state that a restore has replaced.
pub const BEFORE_RESTORE: &str = "before-restore";
/// The name prefix of the directories that keep a server's old store after the server has rejoined its cluster.
pub const BEFORE_REJOIN: &str = "before-rejoin";

/// The subdirectory with the recorded changes that `isopod history` shows.
pub const HISTORY: &str = "history";

/// The subdirectory with the audit log of a server that cannot use the path that another server has set.
pub const AUDIT_LOG: &str = "audit-log";

/// The subdirectory with the lock and cache of `isopod backup`, and with the configuration files that it has restored.
pub const BACKUP_STATE: &str = "backup-state";

/// The file with the ID that the external datastore had when the server first used it. The server refuses a datastore
/// that no longer has this ID, because that datastore has lost its data.
pub const DATASTORE_ID: &str = "datastore-id";

/// The file that records what the server or agent assumes of its machine, such as its addresses and host name.
pub const MACHINE: &str = "machine.json";

/// The file that keeps the flags given to `isopod up`, for a cluster that has no systemd unit to keep them.
pub const UP_FLAGS: &str = "up.yaml";
/// The archive with the container images of a restored backup, which the node imports.
pub const RESTORED_IMAGES: &str = "images/from-backup.tar";

/// The subdirectory in which a server remembers its own values of the cluster-wide settings (flags), and keeps its
/// copies of the files that those settings name and that other servers share.
pub const CLUSTER_SETTINGS: &str = "cluster-settings";
/// The file in [`CLUSTER_SETTINGS`] in which a server remembers its own protections. It has no secret of the cluster.
pub const PROTECTIONS_RECORD: &str = "protections.json";

/// The names of the files and directories that Isopod writes at the top of a data directory, and that a purge deletes.
/// [`SET_ASIDE`] and [`USER_DIRECTORIES`] have the other names.
pub const ENTRIES: &[&str] = &[
    UP_FLAGS,
    MACHINE,
    "etcd",
    DATASTORE_ID,
    RESTORING,
    "pki",
    "containerd",
    "kubelet",
    "cni",
    "isopod.log",
    "applied.json",
    "token",
    "node-token",
    "server-token",
    pki::keyring::DIRECTORY,
    "volumes",
    AUDIT_LOG,
    BACKUP_STATE,
    CLUSTER_SETTINGS,
    HISTORY,
    "cluster.json",
    MARKER_LOCK,
    MARKER,
];
/// The name prefixes of files and directories that get a number or date as a suffix when they are rotated or set aside.
pub const SET_ASIDE: &[&str] = &["isopod.log", BEFORE_RESTORE, BEFORE_REJOIN];
/// The subdirectories of a data directory that hold the user's files. A purge deletes them only if they are empty.
pub const USER_DIRECTORIES: &[&str] = &["manifests", "images", "snapshots"];

/// The contents of the marker file (`isopod.json` in the data directory): the state that a server keeps outside its
/// store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Marker {
    /// The values of the flags that cannot change after the first start, by flag name.
    pub flags: BTreeMap<String, String>,
    /// The server's life-cycle stage; `None` for a server that runs alone and is not joining or being restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<Stage>,
    /// The API URLs of the cluster's other servers. They are kept here for when the store is lost or cannot be read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// The version of Isopod that last ran the server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// A random ID in the file names of this server's snapshots. It distinguishes them from the snapshots of other
    /// servers that have the same name. `None` until an ID is first needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_id: Option<String>,
    /// Why this server's latest cluster snapshot was not saved or uploaded; `None` if there is no such failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_failure: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: SnapshotRecords,
    /// True if the directory holds a rehearsal: a restored copy of a cluster that may still be running. Nothing that
    /// runs on the copy may reach the original cluster's nodes, volumes, snapshots, backups or accounts.
    #[serde(skip_serializing_if = "is_default")]
    pub rehearsal: bool,
    /// How far the crate `migrations` has converted the directory or snapshot. Only that crate reads it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migrations: Option<serde_json::Value>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A server's records about its snapshots, for scheduling, uploads and retention. Snapshots are identified by file
/// name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotRecords {
    /// The snapshots that have not been uploaded to the S3 bucket yet, oldest first.
    pub pending_uploads: Vec<String>,
    /// The snapshot whose upload has failed, if any. Uploading it clears [`Marker::snapshot_failure`].
    pub failed_upload: Option<String>,
    /// When the cluster was created, in Unix seconds. Retention does not delete snapshots from before this time,
    /// because they are of a store that was lost.
    pub cluster_created: Option<i64>,
    /// When the last scheduled snapshot was attempted, or else when the schedule began, in Unix seconds.
    #[serde(skip_serializing_if = "is_default")]
    pub scheduled_until: Option<i64>,
    /// The latest scheduled snapshots, oldest first. A new snapshot's object count is compared with theirs, to notice a
    /// mass deletion; the list then starts anew.
    pub recent: Vec<ScheduledSnapshot>,
    /// The last few snapshots that were kept because most of the cluster's objects were deleted after them, oldest
    /// first. Retention does not delete a snapshot while it is listed here.
    pub held: Vec<String>,
    /// Maps the file name of each snapshot in `held` to the namespaces that lost most of their objects after that
    /// snapshot.
    #[serde(skip_serializing_if = "is_default")]
    pub held_for: BTreeMap<String, Vec<String>>,
}

/// A scheduled snapshot's file name and object counts. Comparing the counts shows when a cluster was emptied.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledSnapshot {
    pub file: String,
    /// How many objects that make up applications (namespaces, workloads, Services, claims, ConfigMaps and Secrets) the
    /// snapshot contains. Pods, Jobs and the objects of an empty cluster are not counted.
    pub objects: usize,
    /// The count in `objects` by namespace, for the largest namespaces only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub namespaces: BTreeMap<String, usize>,
}

/// Where a server is in its life cycle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// A cluster has admitted the server, but the server is not a Raft voter yet.
    Joining,
    /// The server is a full member of its cluster.
    Member,
    /// The server was removed from its cluster, and refuses to start.
    Removed,
    /// The server must ask the server at the URL `server` for a new membership. Its old store stays in place until the
    /// membership is granted.
    Rejoining { server: String },
    /// A restore or rejoin is moving the server's old state to `aside`, a subdirectory of the data directory. If
    /// `restore` is true, the state of a snapshot is moved in afterwards, and `cleared` becomes true once the old state
    /// is out of the way. Otherwise only the store is moved, and the server then joins a cluster.
    Replacing { aside: String, restore: bool, cleared: bool },
    /// The server's store was restored from a snapshot, and the server has not completed a start since. In this stage
    /// it joins no other server, whatever its flags say.
    Restored,
}

/// The error for a data directory's marker file, `isopod.json` (the server's immutable flags and life-cycle stage),
/// that is not valid JSON of a [`Marker`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is damaged ({why}). On one of several servers, run isopod server rejoin --server URL. Otherwise delete the file, and \
     start with the flags of the first start",
    .path.display()
)]
pub struct DamagedMarker {
    path: PathBuf,
    why: serde_json::Error,
}

impl Marker {
    /// Reads the marker file (`isopod.json`) of `data_dir`; `None` if there is no such file.
    pub fn read(data_dir: &Path) -> Result<Option<Marker>> {
        let path = data_dir.join(MARKER);
        match std::fs::read(&path) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text).map_err(|why| DamagedMarker { path, why })?)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Writes the marker file (`isopod.json`) of `data_dir`, atomically and durably.
    pub fn write(&self, data_dir: &Path) -> Result<()> {
        let path = data_dir.join(MARKER);
        atomic_file::write(&path, serde_json::to_vec_pretty(self)?, 0o644)
            .with_context(|| format!("write {}", path.display()))
    }

    /// Applies `change` to the marker file (`isopod.json`) of `data_dir`, and creates the file if necessary. Takes a
    /// lock, so a server and a command may call this at the same time.
    pub fn update(data_dir: &Path, change: impl FnOnce(&mut Marker)) -> Result<()> {
        // Lock a private file and not the directory itself, which every user could lock.
        let lock = File::options().append(true).create(true).mode(0o600).open(data_dir.join(MARKER_LOCK));
        let lock = lock.and_then(|file| file.lock().map(|()| file));
        let _lock = lock.with_context(|| format!("lock {}", data_dir.display()))?;

        let stored = Marker::read(data_dir)?;
        let mut marker = stored.clone().unwrap_or_default();
        change(&mut marker);
        if Some(&marker) != stored.as_ref() {
            marker.write(data_dir)?;
        }
        Ok(())
    }
}

/// Creates the data directory and its marker file (`isopod.json`) if necessary, at a start. `flags` maps the names of
/// the immutable flags to their values. Fails if the file has another value for one of them, and otherwise adds the
/// flags that the file lacks.
pub fn claim(data_dir: &Path, flags: &BTreeMap<String, String>) -> Result<()> {
    std::fs::create_dir_all(data_dir).with_context(|| format!("create {}", data_dir.display()))?;
    let stored = Marker::read(data_dir)?.unwrap_or_default();
    let changed = changes(&stored.flags, flags);
    if !changed.is_empty() {
        bail!(
            "{}. These are fixed at the first start; omit the flag to keep the value, or start a new cluster with another \
             --data-dir",
            changed.join("; ")
        );
    }
    Marker::update(data_dir, |marker| marker.flags.extend(flags.clone()))
}

/// Returns a message for each immutable flag whose value in `flags` differs from its `stored` value. The message names
/// both values.
pub fn changes(stored: &BTreeMap<String, String>, flags: &BTreeMap<String, String>) -> Vec<String> {
    flags
        .iter()
        .filter_map(|(name, value)| Some((name, value, stored.get(name).filter(|old| *old != value)?)))
        .map(|(name, value, old)| format!("--{name} is {value}, but this cluster was started with {old}"))
        .collect()
}

/// Calls fsync on a file or directory, which makes the file's contents or the directory's entries durable.
pub fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).with_context(|| format!("sync {}", path.display()))
}

/// Returns a name that does not exist in `data_dir` yet, for a directory of replaced state: `PREFIX-UNIX_SECONDS`.
pub fn unused_name(data_dir: &Path, prefix: &str) -> String {
    let names = (jiff::Timestamp::now().as_second()..).map(|seconds| format!("{prefix}-{seconds}"));
    names.into_iter().find(|name| !data_dir.join(name).exists()).unwrap_or_default()
}

/// Whether [`move_contents`] must leave the entry `name` where it is: true only for `LOCK` and `lost+found`, which
/// belong to their directory or disk, and not to the state in it.
pub fn must_stay_in_place(name: &OsStr) -> bool {
    name == "LOCK" || name == "lost+found"
}

/// Durably moves a file, or all files below a directory, from `from` to `to`. Leaves `LOCK` and `lost+found` behind,
/// and does nothing if `from` is missing. The directory itself stays, because it may be a mount point or a link to
/// another disk.
pub fn move_contents(from: &Path, to: &Path) -> Result<()> {
    let failed = || format!("move {} to {}", from.display(), to.display());
    if from.is_dir() {
        for entry in std::fs::read_dir(from).with_context(failed)? {
            let name = entry.with_context(failed)?.file_name();
            if !must_stay_in_place(&name) {
                move_contents(&from.join(&name), &to.join(&name))?;
            }
        }
        return Ok(());
    }

    let (Some(source), Some(target), Ok(_)) = (from.parent(), to.parent(), from.symlink_metadata()) else {
        return Ok(());
    };

    pki::make_directory(target)?;
    match std::fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            std::fs::copy(from, to).with_context(failed)?;
            sync(to)?;
            sync(target)?;
            std::fs::remove_file(from).with_context(failed)?;
        }
        renamed => {
            renamed.with_context(failed)?;
            sync(target)?;
        }
    }
    sync(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_an_immutable_flag_reports_both_values() {
        let directory = tempfile::tempdir().unwrap();
        let flags = |cidr: &str| BTreeMap::from([("service-cidr".to_owned(), cidr.to_owned())]);
        claim(directory.path(), &flags("10.96.0.0/16")).unwrap();
        claim(directory.path(), &flags("10.96.0.0/16")).unwrap();
        let error = claim(directory.path(), &flags("10.50.0.0/16")).unwrap_err().to_string();
        for word in ["--service-cidr", "10.96.0.0/16", "10.50.0.0/16"] {
            assert!(error.contains(word), "{error}");
        }
        assert_eq!(Marker::read(directory.path()).unwrap().unwrap().flags["service-cidr"], "10.96.0.0/16");
    }

    #[test]
    fn a_change_of_the_marker_keeps_the_progress_of_the_migrations() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(MARKER), r#"{"migrations": {"done": 3}}"#).unwrap();

        claim(directory.path(), &[("a".into(), "b".into())].into()).unwrap();

        assert_eq!(Marker::read(directory.path()).unwrap().unwrap().migrations.unwrap()["done"], 3);
    }

    #[test]
    fn a_lock_on_the_directory_does_not_hold_up_a_start() {
        let directory = tempfile::tempdir().unwrap();
        let held = File::open(directory.path()).unwrap();
        let path = directory.path().to_owned();
        held.lock().unwrap();
        let (done, claimed) = std::sync::mpsc::channel();
        std::thread::spawn(move || done.send(claim(&path, &BTreeMap::new())));
        claimed.recv_timeout(std::time::Duration::from_secs(60)).unwrap().unwrap();
    }

    #[test]
    fn the_stored_form_of_rehearsals_and_snapshot_records_stays_readable() {
        let stored = r#"{"flags": {}, "rehearsal": true, "snapshots": {"pendingUploads": ["b"], "failedUpload": "b",
            "clusterCreated": 1600000000, "recent": [{"file": "b", "objects": 3}], "held": ["a"]}}"#;

        let marker: Marker = serde_json::from_str(stored).unwrap();
        assert!(marker.rehearsal);
        assert_eq!(serde_json::to_value(marker).unwrap(), stored.parse::<serde_json::Value>().unwrap());
    }

    #[test]
    fn the_stored_form_of_namespaces_in_snapshot_records_stays_readable() {
        let stored = r#"{"recent": [{"file": "b", "objects": 3, "namespaces": {"shop": 2}}], "heldFor": {"a": ["shop"]}}"#;

        let records: SnapshotRecords = serde_json::from_str(stored).unwrap();
        assert_eq!(records.recent[0].namespaces["shop"], 2);
        assert_eq!(records.held_for["a"], ["shop"]);
    }
}
