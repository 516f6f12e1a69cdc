//! Saves snapshots of a running server: on a schedule, on request, and at the first start of a version.

mod records;
mod schedule;
#[cfg(test)]
mod tests;
mod uploads;

use std::convert::Infallible;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use apimachinery::status::Status;
use bytes::Bytes;
use data_dir::Marker;
use etcd::Engine;
use etcd::rpc::cluster::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::archive;
use crate::config::Config;
use crate::directory::{Snapshot, describe, file_name, list};
use crate::flags::s3::S3Flags;
use crate::inventory::Inventory;
use crate::retention::{SCHEDULED, Series};
use schedule::ScheduledSnapshots;
use uploads::Uploads;

/// The API server endpoint at which administrators save snapshots.
pub const PATH: &str = "/isopod/v1/snapshots";
/// The name of the snapshots that are saved at the first start of a version.
const UPGRADE: &str = "new-version";
const UPGRADES_KEPT: usize = 2;
/// The name of the snapshots that a backup asks for, reads and deletes. They are not uploaded.
pub const FOR_BACKUP: &str = "for-isopod-backup";
/// Shorter than the API server's own timeout, after which clients would ask for another snapshot.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(55);

/// The response to a request for a snapshot.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Saved {
    #[serde(flatten)]
    pub snapshot: Snapshot,
    /// The server had no quorum, so the snapshot may lack what the other servers have written.
    #[serde(default)]
    pub without_quorum: bool,
    /// The URL of the server's bucket.
    pub bucket: Option<String>,
    /// The copy in that bucket.
    pub uploaded: Option<PathBuf>,
    /// Whether that copy is sealed.
    #[serde(default)]
    pub is_sealed: bool,
    pub upload_failure: Option<String>,
}

/// Saves snapshots of the store in this process.
pub struct Saver {
    config: Config,
    engine: Engine,
    uploads: Uploads,
    /// Held while a file is written: two snapshots of the same second have the same name.
    writing: Mutex<()>,
}

impl Saver {
    pub fn new(config: Config, engine: Engine) -> Saver {
        Saver { uploads: Uploads::new(config.clone()), config, engine, writing: Mutex::default() }
    }

    /// For the server's start: without a schedule, no later snapshot would clear the failure of an earlier one.
    pub fn forget_failure_if_disabled(&self) {
        if self.config.flags.etcd_disable_snapshots {
            records::forget_failure_if(&self.config, |marker| marker.snapshots.failed_upload.is_none());
        }
    }

    /// Changes the bucket for all further uploads.
    pub fn upload_to(&self, destination: S3Flags) {
        self.uploads.redirect(destination);
    }

    /// Changes the backup password that opens all further uploads.
    pub fn seal_with(&self, backup_password_file: Option<PathBuf>) {
        self.uploads.seal_with(backup_password_file);
    }

    /// Writes a snapshot's file, and queues it for the bucket. Blocks.
    pub(crate) fn write(&self, name: &str) -> Result<Snapshot> {
        let directory = self.config.directory();
        let path = directory.join(Series::of(&self.config, name)?.next_file_name(&self.config.data_dir)?);
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.with_context(|| format!("create {}", directory.display()))?;

        let identity = Identity::read(&self.engine).unwrap_or_default();
        let index = self.engine.applied_index();
        let is_only_server = self.engine.members().len() <= 1;
        let (state, entries) = archive::capture(&self.config, is_only_server, || self.engine.snapshot())?;

        let store = etcd::backup::write(state, &identity, index, &directory)
            .context("write a snapshot of the store")?;
        let writing = || format!("write {}", path.display());
        archive::write(&path, store, entries).with_context(writing)?;

        // This is done here because a shutdown cancels the caller, but lets this function finish.
        if name != UPGRADE && name != FOR_BACKUP {
            self.uploads.enqueue(&file_name(&path));
        }
        describe(&path).with_context(writing)
    }

    /// Saves a snapshot in the directory. It does so without a quorum too, because a snapshot is then needed most.
    async fn save(self: &Arc<Self>, name: &str) -> Result<Saved> {
        let quorum = self.engine.linearize().await;
        if let Err(error) = &quorum {
            tracing::warn!(%error, "the datastore has no quorum, so the snapshot may lack the latest writes");
        }

        let _writing = self.writing.lock().await;
        let inventory = if quorum.is_ok() { self.take_inventory().await } else { None };
        let saver = self.clone();
        let series = name.to_owned();
        let snapshot = erased::spawn_blocking(move || saver.write(&series)).await??;
        tracing::info!(path = %snapshot.path.display(), bytes = snapshot.bytes, "saved a snapshot");

        if let Some(inventory) = inventory {
            let scheduled = match name {
                SCHEDULED => Some(file_name(&snapshot.path)),
                // The last scheduled snapshot before an upgrade may have no count of objects, so the present count
                // stands in for it.
                UPGRADE => self.newest_scheduled(),
                _ => None,
            };
            let retention = self.config.flags.etcd_snapshot_retention;
            records::update(&self.config, |marker| {
                inventory.record_cluster(&mut marker.snapshots);
                if let Some(file) = scheduled
                    && (name == SCHEDULED || marker.snapshots.recent.is_empty())
                {
                    inventory.record_scheduled(&mut marker.snapshots, &file, retention);
                }
            });
        }

        Ok(Saved {
            snapshot,
            without_quorum: quorum.is_err(),
            bucket: None,
            uploaded: None,
            is_sealed: false,
            upload_failure: None,
        })
    }

    fn newest_scheduled(&self) -> Option<String> {
        let series = Series::of(&self.config, SCHEDULED).ok()?;
        let snapshots = list(&self.config.directory()).ok()?;
        snapshots
            .into_iter()
            .map(|snapshot| file_name(&snapshot.path))
            .rfind(|file| series.time_of(file, true).is_some())
    }

    async fn take_inventory(&self) -> Option<Inventory> {
        let inventory = Inventory::take(&self.engine).await;
        inventory
            .inspect_err(|error| tracing::warn!("failed to count an etcd snapshot's objects (the snapshot itself is not affected): {error:#}"))
            .ok()
    }

    /// Saves a snapshot, copies it to the bucket if there is one, and records the outcome.
    async fn save_and_upload(self: Arc<Self>, name: String) -> Result<Saved> {
        let saved = self.save(&name).await;
        if name == FOR_BACKUP {
            // A backup that was killed has left its file.
            Series::of(&self.config, FOR_BACKUP)?.prune(&self.config.directory(), 1)?;
            return saved;
        }

        let mut saved =
            saved.inspect_err(|error| records::failure(&self.config, format!("{error:#}"), None))?;
        let file = file_name(&saved.snapshot.path);

        match self.upload(&file, &mut saved).await {
            Ok(()) => records::success(&self.config),
            Err(error) => {
                let why = format!("{error:#}");
                saved.upload_failure = Some(why.clone());
                records::failure(&self.config, why, Some(file));
            }
        }

        self.uploads.wake();
        Ok(saved)
    }

    async fn upload(&self, file: &str, saved: &mut Saved) -> Result<()> {
        if let Some(bucket) = self.uploads.bucket().await? {
            saved.bucket = Some(bucket.url());
            saved.uploaded = Some(self.uploads.upload(&bucket, file).await?);
            saved.is_sealed = !self.config.is_on_trial;
        }
        Ok(())
    }

    /// Saves a snapshot if another version of Isopod last ran this server. Call it before anything writes to the store.
    pub async fn save_if_upgraded(self: &Arc<Self>) -> Result<Option<Snapshot>> {
        let data_dir = &self.config.data_dir;
        let version = Some(self.config.version.clone());
        if Marker::read(data_dir)?.is_some_and(|marker| marker.version == version) {
            return Ok(None);
        }

        let mut snapshot = None;
        if self.engine.current_revision() > 1 && !self.config.flags.etcd_disable_snapshots {
            match self.save_for_upgrade().await {
                Ok(saved) => snapshot = Some(saved),
                // A full disk must not keep the cluster down.
                Err(error) => {
                    records::failure(&self.config, format!("at this version's first start: {error:#}"), None)
                }
            }
        }

        Marker::update(data_dir, |marker| marker.version = version)?;
        Ok(snapshot)
    }

    async fn save_for_upgrade(self: &Arc<Self>) -> Result<Snapshot> {
        let saved = self.save(UPGRADE).await?;
        Series::of(&self.config, UPGRADE)?.prune(&self.config.directory(), UPGRADES_KEPT)?;
        Ok(saved.snapshot)
    }

    /// Checks an administrator's name for a snapshot. The returned future saves and uploads the snapshot.
    pub fn save_on_request(self: Arc<Self>, name: String) -> Result<impl Future<Output = Result<Saved>>> {
        Series::of(&self.config, &name)?;
        Ok(self.save_and_upload(name))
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
        let bad_request = |error: anyhow::Error| Status::bad_request(format!("{error:#}"));
        let request: Request = serde_json::from_slice(&body).map_err(|error| bad_request(error.into()))?;
        let saving = self.save_on_request(request.name).map_err(bad_request)?;

        // A task of its own, because the upload may outlast the request.
        let task = erased::spawn(saving);
        let Ok(outcome) = tokio::time::timeout(REQUEST_TIMEOUT, task).await else {
            return Err(Status::internal(
                "the snapshot is still being saved or uploaded; isopod status will show if that fails",
            ));
        };

        let saved = outcome.map_err(Status::internal)?.map_err(bad_request)?;
        serde_json::to_value(saved).map_err(Status::internal)
    }

    /// Saves snapshots when they are due, deletes old ones and makes up for missed uploads, until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) -> Result<()> {
        tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            Err(error) = self.follow_schedule(), if !self.config.flags.etcd_disable_snapshots => Err(error),
            never = self.uploads.run() => match never {},
        }
    }

    async fn follow_schedule(self: &Arc<Self>) -> Result<Infallible> {
        wall_clock::schedule::follow(ScheduledSnapshots::resume(self.clone())?).await
    }

    async fn save_scheduled(self: &Arc<Self>) {
        if let Ok(saved) = self.clone().save_and_upload(SCHEDULED.to_owned()).await
            && let Err(error) = self.prune_scheduled(saved.uploaded.is_some()).await
        {
            tracing::warn!(
                "failed to delete old etcd snapshots, so they stay until the next scheduled snapshot: {error:#}"
            );
        }
    }

    async fn prune_scheduled(&self, was_uploaded: bool) -> Result<()> {
        let series = Series::of(&self.config, SCHEDULED)?;
        let kept = self.config.flags.etcd_snapshot_retention;

        series.prune(&self.config.directory(), kept)?;
        if was_uploaded && let Some(bucket) = self.uploads.bucket().await? {
            series.prune_bucket(&bucket, kept).await?;
        }
        Ok(())
    }
}
