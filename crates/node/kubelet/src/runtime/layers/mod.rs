//! Keeps the image layers of Isopod's containerd intact over a power cut.
//!
//! containerd records a layer as complete while its files are only in the page cache. So the kubelet syncs the disk
//! behind it, and then labels the layer. After a boot, `recovery` discards the layers without that label, and they are
//! unpacked again from their blobs when a pod needs them. No pod waits for a sync, and the repair needs no registry.

mod blobs;
mod plan;
mod recovery;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cri::{Cri, CriError};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::containerd::Containerd;
use crate::host::files::sync_file_system;
use crate::host::locks::Locks;

/// Long enough for an image of several gigabytes on an SD card. The next attempt keeps the finished layers.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

pub struct Layers {
    cri: Cri,
    root: PathBuf,
    /// Layers of an earlier boot that were in use, and so were not discarded. A sync now proves nothing about them.
    /// `None` if the recovery failed, so that this may be true of any layer.
    doubtful: Option<BTreeSet<String>>,
    needs_sync: Notify,
    unpacking: Locks,
}

impl Layers {
    /// Repairs what the last boot may have left damaged. Call it before images are imported and pods start.
    pub async fn open(containerd: &Containerd, cri: &Cri) -> Layers {
        // A node with a full disk must start all the same, to free space.
        let doubtful = recovery::once_per_boot(containerd, cri).await.inspect_err(|error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to discard the image layers that a power cut may have damaged; the next start tries again"
            );
        });

        Layers {
            cri: cri.clone(),
            root: containerd.store_dir(),
            doubtful: doubtful.ok(),
            needs_sync: Notify::new(),
            unpacking: Locks::new(),
        }
    }

    /// Unpacks an image if its layers are missing, and has them synced soon.
    ///
    /// containerd would unpack it too, but not for an image volume, and only within the timeout of a container's creation.
    pub async fn prepare(&self, image_id: &str) -> Result<()> {
        let chain = self.cri.image_chain(image_id).await?;
        // An image may have no layers at all.
        if chain.is_empty() {
            return Ok(());
        }

        let _unpacking = self.unpacking.lock(&chain).await;
        match self.cri.snapshot(&chain).await? {
            Some(top_layer) if !plan::is_unsynced_layer(&top_layer) => return Ok(()),
            Some(_) => {}
            None => self.unpack(image_id).await?,
        }
        self.needs_sync.notify_one();
        Ok(())
    }

    async fn unpack(&self, image_id: &str) -> Result<()> {
        // containerd 1.6 keeps no record under the ID of an image that was imported over an existing name.
        let mut names = vec![image_id.to_owned()];
        if let Some(image) = self.cri.image_status(image_id).await? {
            names.extend(image.repo_digests);
            names.extend(image.repo_tags);
        }

        let records = self.cri.image_records().await?;
        let record = names.iter().find_map(|name| records.iter().find(|record| record.name == *name));
        let manifest =
            record.and_then(|record| record.target.as_ref()).context("the image has been removed")?;

        tracing::info!(image = image_id, "unpacking an image again");
        let mut ctr = tokio::process::Command::from(cri::ctr::command(self.cri.socket()));
        ctr.args(["snapshots", "unpack", &manifest.digest]).kill_on_drop(true);
        let output = tokio::time::timeout(UNPACK_TIMEOUT, ctr.output())
            .await
            .with_context(|| format!("unpacking took more than {} minutes", UNPACK_TIMEOUT.as_secs() / 60))?
            .context("running ctr")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Syncs new layers at the start, and whenever a pod uses one.
    pub async fn keep_synced(self: Arc<Self>, shutdown: CancellationToken) {
        let syncing = async {
            loop {
                if let Err(error) = self.sync().await {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to sync new image layers; they may be unpacked again after the next boot"
                    );
                }
                self.needs_sync.notified().await;
            }
        };
        shutdown.run_until_cancelled(syncing).await;
    }

    async fn sync(&self) -> Result<()> {
        let Some(doubtful) = &self.doubtful else { return Ok(()) };
        // Listed first, because the sync covers only what was complete before it.
        let mut layers = self.cri.snapshots().await?;
        layers.retain(|layer| plan::is_unsynced_layer(layer) && !doubtful.contains(&layer.name));
        if layers.is_empty() {
            return Ok(());
        }

        sync_file_system(self.root.clone()).await?;
        for layer in &layers {
            self.cri
                .label_snapshot(&layer.name, &[(plan::SYNCED_LABEL, "true")])
                .await
                .or_else(CriError::unless_not_found)?;
        }
        tracing::debug!(layers = layers.len(), "synced new image layers");
        Ok(())
    }
}
