//! The queue of snapshots that have not reached the bucket. It is part of the marker, so it outlasts a restart.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use data_dir::Marker;
use tokio::sync::{Notify, watch};

use super::records;
use crate::config::Config;
use crate::directory::list;
use crate::flags::s3::{S3Flags, Source};
use crate::retention::{SCHEDULED, Series};
use crate::s3::Bucket;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

pub struct Uploads {
    config: Config,
    /// Takes the place of the flags in `config`.
    destination: watch::Sender<S3Flags>,
    /// Takes the place of the one in `config`.
    backup_password_file: watch::Sender<Option<PathBuf>>,
    wake: Notify,
}

impl Uploads {
    pub fn new(config: Config) -> Uploads {
        Uploads {
            destination: watch::Sender::new(config.flags.s3.clone()),
            backup_password_file: watch::Sender::new(config.backup_password_file.clone()),
            config,
            wake: Notify::new(),
        }
    }

    pub fn seal_with(&self, backup_password_file: Option<PathBuf>) {
        self.backup_password_file.send_replace(backup_password_file);
    }

    pub fn redirect(&self, destination: S3Flags) {
        if self.destination.send_replace(destination.clone()) != destination {
            self.wake();
        }
    }

    pub async fn bucket(&self) -> Result<Option<Bucket>> {
        let mut config = self.config.clone();
        config.flags.s3 = self.destination.borrow().clone();
        Bucket::configured(&config).await
    }

    /// Adds a file of the snapshot directory to the queue, if the server has a bucket.
    pub fn enqueue(&self, file: &str) {
        if matches!(self.destination.borrow().source(), Ok(Source::Off)) {
            return;
        }

        records::update(&self.config, |marker| {
            marker.snapshots.pending_uploads.retain(|pending| pending != file);
            marker.snapshots.pending_uploads.push(file.to_owned());
        });
    }

    /// Makes [`Uploads::run`] look at the queue now.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Uploads a file and takes it off the queue. Returns its path in the bucket.
    pub async fn upload(&self, bucket: &Bucket, file: &str) -> Result<PathBuf> {
        let backup_password_file = self.backup_password_file.borrow().clone();
        let config = Config { backup_password_file, ..self.config.clone() };
        let copy = crate::seal::upload(&config, bucket, &config.directory().join(file)).await?;
        tracing::info!(path = %copy.display(), "uploaded a snapshot");

        records::update(&self.config, |marker| {
            marker.snapshots.pending_uploads.retain(|pending| pending != file);
            if marker.snapshots.failed_upload.take_if(|failed| failed == file).is_some() {
                marker.snapshot_failure = None;
            }
        });
        Ok(copy)
    }

    /// Uploads what is in the queue, with growing pauses while that fails. An empty queue needs no timer.
    pub async fn run(&self) -> Infallible {
        let mut delays = BACKOFF.delays();

        loop {
            if let Err(error) = self.upload_pending().await {
                let delay = delays.next_delay();
                tracing::warn!(retry_in = ?delay, "failed to upload a snapshot to the S3 bucket: {error:#}");
                let _ = tokio::time::timeout(delay, self.wake.notified()).await;
            } else {
                delays.reset();
                self.wake.notified().await;
            }
        }
    }

    async fn upload_pending(&self) -> Result<()> {
        if matches!(self.destination.borrow().source(), Ok(Source::Off)) {
            records::forget_failure_if(&self.config, |marker| marker.snapshots.failed_upload.is_some());
        }

        let pending = self.pending()?;
        if pending.is_empty() {
            return Ok(());
        }
        let Some(bucket) = self.bucket().await? else { return Ok(()) };

        // The newest snapshot matters most, and one that the service refuses must not hold up the others.
        let mut outcome = Ok(());
        for file in pending.iter().rev() {
            let uploaded = self.upload(&bucket, file).await;
            outcome = outcome.and(uploaded.map(drop));
        }
        outcome?;

        let scheduled = Series::of(&self.config, SCHEDULED)?;
        if pending.iter().any(|file| scheduled.time_of(file, false).is_some())
            && let Err(error) =
                scheduled.prune_bucket(&bucket, self.config.flags.etcd_snapshot_retention).await
        {
            tracing::warn!(
                "failed to delete old snapshots in the S3 bucket, so it holds more than --etcd-snapshot-retention: {error:#}"
            );
        }
        Ok(())
    }

    /// The queue, oldest first, after dropping the files that retention or the user has deleted.
    fn pending(&self) -> Result<Vec<String>> {
        let directory = self.config.directory();
        let mut pending = Vec::new();
        // The directory's disk may not be mounted yet. The queue is looked at again after the next snapshot.
        if list(&directory)?.is_empty() {
            return Ok(pending);
        }

        Marker::update(&self.config.data_dir, |marker| {
            let queue = &mut marker.snapshots.pending_uploads;
            queue.retain(|file| directory.join(file).try_exists().unwrap_or(true));
            pending.clone_from(queue);
        })?;
        Ok(pending)
    }
}
