//! Snapshots of a running server's store and keys: saved on schedule and on request, listed and restored.

mod archive;
pub mod restore;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use apimachinery::status::Status;
use bytes::Bytes;
use etcd::Engine;
use etcd::rpc::cluster::Identity;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::host::data_dir::Marker;
use crate::server::servers::about;
use crate::settings::{ServerFlags, SnapshotFlags};

/// The API server endpoint at which administrators save snapshots.
pub const PATH: &str = "/isopod/v1/snapshots";
const SUFFIX: &str = ".tar.gz";
/// The name prefix of scheduled snapshots, of which only the newest are kept.
pub const SCHEDULED: &str = "scheduled";
/// The same for those of the first start of a version.
const UPGRADE: &str = "new-version";
const UPGRADES_KEPT: usize = 2;

/// A snapshot that exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub path: PathBuf,
    pub bytes: u64,
    pub saved: Timestamp,
}

/// Lists the snapshots in a directory, oldest first.
pub fn list(directory: &Path) -> Result<Vec<Snapshot>> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("read {}", directory.display())),
    };
    let mut found = Vec::new();
    for entry in entries.flatten().filter(|entry| entry.file_name().to_string_lossy().ends_with(SUFFIX)) {
        found.push(describe(entry.path())?);
    }
    found.sort_by(|a, b| (a.saved, &a.path).cmp(&(b.saved, &b.path)));
    Ok(found)
}

fn describe(path: PathBuf) -> Result<Snapshot> {
    let metadata = std::fs::metadata(&path).with_context(|| format!("read {}", path.display()))?;
    let saved = metadata.modified().ok().and_then(|time| Timestamp::try_from(time).ok());
    Ok(Snapshot { bytes: metadata.len(), saved: saved.unwrap_or_default(), path })
}

/// Saves snapshots of the store in this process.
pub struct Saver {
    engine: Engine,
    flags: ServerFlags,
    directory: PathBuf,
    node: String,
}

impl Saver {
    pub fn new(flags: &ServerFlags, engine: Engine) -> Result<Saver> {
        let directory = flags.snapshots.directory(&flags.data_dir);
        Ok(Saver { engine, flags: flags.clone(), directory, node: flags.node_name()? })
    }

    /// Blocks.
    fn save(&self, name: &str) -> Result<Snapshot> {
        let usable = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        ensure!(
            !name.is_empty() && !name.starts_with('.') && name.len() <= 100 && name.chars().all(usable),
            "{name:?} is not a valid snapshot name: use up to 100 letters, digits, '-', '_' and '.'"
        );
        use std::os::unix::fs::DirBuilderExt;
        let mut builder = std::fs::DirBuilder::new();
        builder
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .with_context(|| format!("create {}", self.directory.display()))?;
        let time = Timestamp::now().strftime("%Y%m%d-%H%M%S");
        let path = self.directory.join(format!("{name}-{}-{time}{SUFFIX}", self.node));
        let identity = Identity::read(&self.engine).unwrap_or_default();
        let index = self.engine.applied_index();
        let (snapshot, entries) = archive::capture(&self.flags, || self.engine.snapshot())?;
        let store = etcd::backup::write(snapshot, &identity, index, &self.directory)
            .context("write a snapshot of the store")?;
        archive::write(&path, store, entries)?;
        describe(path)
    }

    async fn save_in_background(self: &Arc<Self>, name: String) -> Result<Snapshot> {
        if let Err(error) = self.engine.linearize().await {
            // That is when a snapshot is needed most.
            tracing::warn!(%error, "there is no quorum: the snapshot may lack the latest writes");
        }
        let this = self.clone();
        tokio::task::spawn_blocking(move || this.save(&name)).await?
    }

    /// Saves a snapshot if another version of Isopod last ran this server, before this one's API server writes.
    pub async fn save_if_upgraded(self: &Arc<Self>) -> Result<()> {
        let (data_dir, version) = (&self.flags.data_dir, Some(about::version()));
        if Marker::read(data_dir)?.is_some_and(|marker| marker.version == version) {
            return Ok(());
        }
        if self.engine.current_revision() > 1 && !self.flags.snapshots.etcd_disable_snapshots {
            let saved = self.save_in_background(UPGRADE.to_owned()).await;
            match saved.and_then(|saved| prune(&self.directory, UPGRADE, UPGRADES_KEPT).map(|_| saved)) {
                Ok(saved) => crate::host::progress::step(format!("saved {}", saved.path.display())),
                // A full disk must not keep the cluster down.
                Err(error) => {
                    tracing::error!("failed to save a snapshot at this version's first start: {error:#}")
                }
            }
        }
        Marker::update(data_dir, |marker| marker.version = version)
    }

    /// Answers requests at [`PATH`]: saves a snapshot by the name in the body.
    pub async fn answer(self: Arc<Self>, method: http::Method, body: Bytes) -> Result<Value, Status> {
        #[derive(Deserialize)]
        struct Request {
            name: String,
        }
        if method != http::Method::POST {
            return Err(Status::no_such_method());
        }
        let request: Request =
            serde_json::from_slice(&body).map_err(|e| Status::bad_request(e.to_string()))?;
        let saved = self.save_in_background(request.name).await;
        let saved = saved.map_err(|error| Status::bad_request(format!("{error:#}")))?;
        serde_json::to_value(saved).map_err(Status::internal)
    }

    /// Saves snapshots when they are due and deletes old ones, until `shutdown`.
    pub async fn run(self: Arc<Self>, flags: SnapshotFlags, shutdown: CancellationToken) -> Result<()> {
        let schedule = flags.schedule()?;
        while let Some(at) = schedule.next(Timestamp::now(), &TimeZone::system()) {
            let wait = std::time::Duration::try_from(at.duration_since(Timestamp::now())).unwrap_or_default();
            if shutdown.run_until_cancelled(tokio::time::sleep(wait)).await.is_none() {
                return Ok(());
            }
            match self.save_in_background(SCHEDULED.to_owned()).await {
                Ok(saved) => {
                    tracing::info!(path = %saved.path.display(), bytes = saved.bytes, "saved a snapshot")
                }
                Err(error) => tracing::error!("failed to save a snapshot: {error:#}"),
            }
            if let Err(error) = prune(&self.directory, SCHEDULED, flags.kept()) {
                tracing::warn!("failed to delete old snapshots: {error:#}");
            }
        }
        shutdown.cancelled().await;
        Ok(())
    }
}

/// Deletes the snapshots whose names begin with `name`, but for the newest `kept`. Returns those deleted.
pub fn prune(directory: &Path, name: &str, kept: usize) -> Result<Vec<Snapshot>> {
    let mut old = list(directory)?;
    old.retain(|snapshot| {
        snapshot.path.file_name().unwrap_or_default().to_string_lossy().starts_with(&format!("{name}-"))
    });
    old.truncate(old.len().saturating_sub(kept));
    for snapshot in &old {
        std::fs::remove_file(&snapshot.path)
            .with_context(|| format!("delete {}", snapshot.path.display()))?;
    }
    Ok(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_start_of_another_version_saves_a_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let flags = crate::settings::flags_of(&format!("--data-dir {}", directory.path().display()));
        crate::pki::Pki::open(&flags.pki_dir()).unwrap();
        let disk = Arc::new(etcd::Directory::open(&directory.path().join("etcd")).unwrap());
        let engine = Engine::open(disk, etcd::Options::default()).unwrap();
        let saver = Arc::new(Saver::new(&flags, engine.clone()).unwrap());
        let saved_at_start = async || {
            saver.save_if_upgraded().await.unwrap();
            prune(&saver.directory, UPGRADE, 0).unwrap().len()
        };
        assert_eq!(saved_at_start().await, 0, "a new cluster");
        engine.put(etcd::Put::new("a".into(), "1".into())).await.unwrap();
        assert_eq!(saved_at_start().await, 0, "the same version");
        for earlier in [None, Some("0.0.1".to_owned())] {
            Marker::update(directory.path(), |marker| marker.version = earlier).unwrap();
            assert_eq!((saved_at_start().await, saved_at_start().await), (1, 0));
        }
    }

    #[test]
    fn old_scheduled_snapshots_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        for (name, seconds) in
            [("scheduled-n-1", 1), ("scheduled-n-2", 2), ("scheduled-n-3", 3), ("mine-n-0", 0)]
        {
            let path = directory.path().join(format!("{name}{SUFFIX}"));
            let file = std::fs::File::create(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds)).unwrap();
        }
        let unlimited = crate::settings::flags_of("--etcd-snapshot-retention 0").snapshots.kept();
        assert!(prune(directory.path(), SCHEDULED, unlimited).unwrap().is_empty());
        prune(directory.path(), SCHEDULED, 2).unwrap();
        let left: Vec<String> = list(directory.path())
            .unwrap()
            .iter()
            .map(|s| s.path.file_name().unwrap().to_string_lossy().into())
            .collect();
        assert_eq!(left, ["mine-n-0.tar.gz", "scheduled-n-2.tar.gz", "scheduled-n-3.tar.gz"]);
    }

    #[test]
    fn no_key_changes_between_the_store_and_the_keys_of_a_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let flags = crate::settings::flags_of(&format!("--data-dir {}", directory.path().display()));
        crate::pki::Pki::open(&flags.pki_dir()).unwrap();
        let is_locked = || std::fs::File::open(flags.pki_dir()).unwrap().try_lock().is_err();
        let (was_locked, entries) = archive::capture(&flags, is_locked).unwrap();
        assert!(was_locked && entries.contains_key(Path::new("pki/ca.key")));
    }

    #[tokio::test]
    async fn no_snapshot_is_saved_while_a_key_is_lost() {
        let directory = tempfile::tempdir().unwrap();
        let flags = crate::settings::flags_of(&format!("--data-dir {}", directory.path().display()));
        crate::pki::Pki::open(&flags.pki_dir()).unwrap();
        let keyring = crate::pki::keyring::Keyring::single(directory.path());
        let mut change = keyring.begin(crate::pki::keyring::Wait::All).await.unwrap();
        change.publish([("secrets.key".to_owned(), Some("key".to_owned()))].into()).await.unwrap();
        archive::capture(&flags, || ()).unwrap();
        std::fs::remove_file(flags.pki_dir().join("secrets.key")).unwrap();
        let error = archive::capture(&flags, || ()).unwrap_err();
        assert!(error.to_string().contains("secrets.key is missing"), "{error}");
    }
}
