//! Snapshots of a running server's store and keys: saved on schedule and on request, listed and restored.

mod archive;
pub mod command;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, ensure};
use apimachinery::cron::Schedule;
use apimachinery::status::Status;
use bytes::Bytes;
use etcd::Engine;
use etcd::rpc::cluster::Identity;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::settings::ServerFlags;

/// The API server endpoint at which administrators save snapshots.
pub const PATH: &str = "/isopod/v1/snapshots";
const DIRECTORY: &str = "snapshots";
/// The name prefix of directories that hold the state from before a restore.
pub const BEFORE_RESTORE: &str = "before-restore";
const SUFFIX: &str = ".tar.gz";
/// The name prefix of scheduled snapshots, of which only the newest are kept.
const SCHEDULED: &str = "scheduled";

/// Flags about snapshots, with k3s' names.
#[derive(Clone, Debug, clap::Args)]
pub struct SnapshotFlags {
    /// Snapshot schedule, in cron syntax
    #[arg(long, default_value = "0 */12 * * *", value_name = "SCHEDULE")]
    pub etcd_snapshot_schedule_cron: String,
    /// Number of scheduled snapshots to keep
    #[arg(long, default_value_t = 5, value_name = "N")]
    pub etcd_snapshot_retention: usize,
    /// Directory for snapshots [default: snapshots in the data directory]
    #[arg(long, value_name = "DIR")]
    pub etcd_snapshot_dir: Option<PathBuf>,
    /// Disable scheduled snapshots
    #[arg(long)]
    pub etcd_disable_snapshots: bool,
}

impl SnapshotFlags {
    pub fn directory(&self, data_dir: &Path) -> PathBuf {
        self.etcd_snapshot_dir.clone().unwrap_or_else(|| data_dir.join(DIRECTORY))
    }

    pub fn schedule(&self) -> Result<Schedule> {
        let text = &self.etcd_snapshot_schedule_cron;
        Schedule::parse(text).map_err(|why| anyhow!("--etcd-snapshot-schedule-cron {text:?}: {why}"))
    }
}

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
    data_dir: PathBuf,
    directory: PathBuf,
    node: String,
}

impl Saver {
    pub fn new(flags: &ServerFlags, engine: Engine) -> Result<Saver> {
        let directory = flags.snapshots.directory(&flags.data_dir);
        Ok(Saver { engine, data_dir: flags.data_dir.clone(), directory, node: flags.node_name()? })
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
        let store = etcd::backup::write(self.engine.snapshot(), &identity, index, &self.directory)
            .context("write a snapshot of the store")?;
        archive::write(&path, store, &self.data_dir)?;
        describe(path)
    }

    async fn save_in_background(self: &Arc<Self>, name: String) -> Result<Snapshot> {
        let this = self.clone();
        tokio::task::spawn_blocking(move || this.save(&name)).await?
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
            if let Err(error) = prune(&self.directory, flags.etcd_snapshot_retention) {
                tracing::warn!("failed to delete old snapshots: {error:#}");
            }
        }
        shutdown.cancelled().await;
        Ok(())
    }
}

/// Deletes scheduled snapshots but for the newest `kept`.
fn prune(directory: &Path, kept: usize) -> Result<()> {
    let mut scheduled = list(directory)?;
    scheduled.retain(|snapshot| {
        let name = snapshot.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.starts_with(&format!("{SCHEDULED}-"))
    });
    for old in &scheduled[..scheduled.len().saturating_sub(kept)] {
        std::fs::remove_file(&old.path).with_context(|| format!("delete {}", old.path.display()))?;
    }
    Ok(())
}

/// Restores a snapshot into a data directory without state. With `force`, existing state is moved aside.
pub fn restore(path: &Path, data_dir: &Path, force: bool) -> Result<()> {
    const STATE: &[&str] = &["etcd", "pki", crate::data_dir::MARKER];
    let there: Vec<PathBuf> =
        STATE.iter().map(|name| data_dir.join(name)).filter(|path| path.exists()).collect();
    if !there.is_empty() {
        ensure!(
            force,
            "{} holds the state of a cluster. Stop its server, and restore with --force, which moves that state aside",
            data_dir.display()
        );
        // A server of another run directory may use it.
        drop(etcd::Directory::open(&data_dir.join("etcd")).context("the server must be stopped")?);
        let seconds = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        let aside = data_dir.join(format!("{BEFORE_RESTORE}-{seconds}"));
        std::fs::create_dir_all(&aside).with_context(|| format!("create {}", aside.display()))?;
        for path in there {
            let target = aside.join(path.file_name().unwrap_or_default());
            std::fs::rename(&path, &target).with_context(|| format!("set {} aside", path.display()))?;
        }
    }
    std::fs::create_dir_all(data_dir).with_context(|| format!("create {}", data_dir.display()))?;
    let store = archive::unpack(path, data_dir)?;
    let directory = data_dir.join("etcd");
    let disk = etcd::Directory::open(&directory).with_context(|| format!("open {}", directory.display()))?;
    let options = etcd::backup::RestoreOptions {
        // Forces clients that have seen later revisions to relist.
        bump_revision: 1_000_000_000,
        mark_compacted: true,
        ..etcd::backup::RestoreOptions::default()
    };
    etcd::backup::restore(&store, &disk, &options).context("restore the store")?;
    std::fs::remove_file(&store).with_context(|| format!("delete {}", store.display()))
}

#[cfg(test)]
mod tests {
    use storage::{Change, Expect, KeyRange, RangeRequest, Store, WriteRequest};

    use super::*;

    /// Also returns a token that is cancelled once the directory can be reopened.
    fn engine(directory: &Path) -> (Engine, CancellationToken) {
        let disk = Arc::new(etcd::Directory::open(directory).unwrap());
        let released = disk.released();
        (Engine::open(disk, etcd::Options { sync: false, ..etcd::Options::default() }).unwrap(), released)
    }

    #[tokio::test]
    async fn a_restored_snapshot_has_store_keys_and_flags() {
        let directory = tempfile::tempdir().unwrap();
        let (old, new) = (directory.path().join("old"), directory.path().join("new"));
        std::fs::create_dir_all(old.join("pki")).unwrap();
        std::fs::write(old.join("pki/ca.key"), "secret").unwrap();
        std::fs::write(old.join(crate::data_dir::MARKER), "{}").unwrap();
        let (store, _) = engine(&old.join("etcd"));
        let put = |key: &'static str| WriteRequest {
            key: key.into(),
            expect: Expect::Absent,
            change: Change::Put { value: "value".into(), lease: 0 },
        };
        store.write(put("a")).await.unwrap();
        let directory = old.join("snapshots");
        let saver = Saver { engine: store.clone(), data_dir: old.clone(), directory, node: "n".into() };
        let saved = saver.save("mine").unwrap();
        assert!(saver.save("../x").unwrap_err().to_string().contains("is not a valid snapshot name"));
        store.write(put("b")).await.unwrap();
        assert_eq!(list(&saver.directory).unwrap(), std::slice::from_ref(&saved));

        restore(&saved.path, &new, false).unwrap();
        assert_eq!(std::fs::read_to_string(new.join("pki/ca.key")).unwrap(), "secret");
        let (restored, released) = engine(&new.join("etcd"));
        let found = restored.range(RangeRequest::new(KeyRange::prefix(""))).await.unwrap();
        let keys: Vec<&[u8]> = found.kvs.iter().map(|kv| &*kv.key).collect();
        assert_eq!(keys, [b"a"]);
        assert!(found.revision > 1_000_000_000);

        assert!(restore(&saved.path, &new, false).unwrap_err().to_string().contains("--force"));
        assert!(restore(&saved.path, &new, true).unwrap_err().to_string().contains("must be stopped"));
        drop(restored);
        released.cancelled().await;
        restore(&saved.path, &new, true).unwrap();
    }

    #[test]
    fn old_scheduled_snapshots_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        for (name, seconds) in
            [("scheduled-n-1", 1), ("scheduled-n-2", 2), ("scheduled-n-3", 3), ("mine-n-0", 0)]
        {
            let path = directory.path().join(format!("{name}{SUFFIX}"));
            let file = std::fs::File::create(path).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds)).unwrap();
        }
        prune(directory.path(), 2).unwrap();
        let left: Vec<String> = list(directory.path())
            .unwrap()
            .iter()
            .map(|s| s.path.file_name().unwrap().to_string_lossy().into())
            .collect();
        assert_eq!(left, ["mine-n-0.tar.gz", "scheduled-n-2.tar.gz", "scheduled-n-3.tar.gz"]);
    }
}
