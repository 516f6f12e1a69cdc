//! Writable layers that outlast their containers, as containerd stores them. `pod::own_files` decides who gets one.
//!
//! A kept layer is the snapshot of the first container that had the files, and its labels are all that is stored about
//! it. Later containers mount the same snapshot, so no file is copied, however many there are.

use std::time::Duration;

use cri::image_store::Snapshot;
use cri::writable_layers::{NamedLayer, USER_LABEL};
use cri::{Cri, CriError};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

/// On a kept layer: its [`Claim`] as JSON.
const CLAIM_LABEL: &str = "isopod.io/claim";
/// How often a detachment is tried while containerd fails.
const DETACH_PAUSE: Duration = Duration::from_secs(1);

/// The containers that may have a layer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Owner {
    pub namespace: String,
    pub namespace_uid: String,
    pub member: String,
    /// The digest of the member's configuration.
    pub revision: String,
    pub image_id: String,
}

/// Whose files a layer has, and which pod had them last.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Claim {
    pub owner: Owner,
    /// The member's [generation](pod_options::FilesRecord::generation) when the files were begun.
    pub generation: i64,
    pub pod: String,
    pub pod_uid: String,
    /// When the last container that had the files was created, in nanoseconds.
    pub used_at: i64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Layer {
    /// The snapshot's key.
    pub key: String,
    /// The ID of the container that uses the layer, or was the last to.
    pub user: String,
    pub claim: Claim,
}

impl Layer {
    fn of(mut snapshot: Snapshot) -> Option<Layer> {
        let claim = serde_json::from_str(snapshot.labels.get(CLAIM_LABEL)?).ok()?;
        Some(Layer { key: snapshot.name, user: snapshot.labels.remove(USER_LABEL)?, claim })
    }

    pub async fn save(&self, cri: &Cri) -> cri::Result<()> {
        let claim = serde_json::json!(self.claim).to_string();
        cri.keep_layer(&self.key, &self.user, CLAIM_LABEL, &claim).await
    }

    pub async fn remove(&self, cri: &Cri) -> cri::Result<()> {
        let Owner { namespace, member, .. } = &self.claim.owner;
        tracing::info!(namespace, member, last_pod = self.claim.pod, "removing a container's obsolete files");
        cri.remove_snapshot(&self.key).await.or_else(CriError::unless_not_found)
    }

    /// Lets the layer's user be removed without the layer.
    pub async fn detach(&self, cri: &Cri) -> cri::Result<()> {
        cri.name_layer(&self.user, None).await.or_else(CriError::unless_not_found)
    }

    /// Starts the layer's user on it. This must not be cancelled, and the container must not be removed meanwhile. After
    /// `shutdown`, [`detach_all`] does what is left.
    pub async fn start_user(&self, cri: &Cri, shutdown: &CancellationToken) -> cri::Result<()> {
        let unused = cri.named_layer(&self.user).await?;
        let started = match cri.name_layer(&self.user, Some(&self.key)).await {
            Ok(()) => cri.start_container(&self.user).await,
            failed => failed,
        };

        while let Err(error) = self.detach(cri).await {
            tracing::warn!(container = self.user, %error, "failed to protect a container's files; trying again");
            if shutdown.run_until_cancelled(tokio::time::sleep(DETACH_PAUSE)).await.is_none() {
                break;
            }
        }

        if let NamedLayer::Key(key) = unused
            && key != self.key
        {
            // containerd would collect it too, but later.
            let _ = cri.remove_snapshot(&key).await;
        }
        started
    }
}

/// The kept layers. A runtime other than containerd has none.
pub async fn list(cri: &Cri) -> cri::Result<Vec<Layer>> {
    match cri.kept_layers().await {
        Err(CriError::Unimplemented(_)) => Ok(Vec::new()),
        snapshots => Ok(snapshots?.into_iter().filter_map(Layer::of).collect()),
    }
}

/// Completes the starts that a killed kubelet has left. Call it before any container is removed.
pub async fn detach_all(cri: &Cri) {
    let detaching = async {
        for layer in list(cri).await? {
            if cri.named_layer(&layer.user).await.is_ok_and(|named| named != NamedLayer::Detached) {
                layer.detach(cri).await?;
            }
        }
        cri::Result::Ok(())
    };
    // Another containerd may lack the snapshotter, and then keeps no layers.
    if let Err(error) = detaching.await
        && cri.is_managed()
    {
        tracing::warn!(%error, "failed to protect the files of containers whose start was interrupted");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_labels_are_read_whole() {
        const STORED: &str = r#"{"owner":{"namespace":"blog","namespaceUid":"1","member":"web","revision":"2","imageId":"sha256:3"},"generation":4,"pod":"web-0","podUid":"5","usedAt":6}"#;
        let labels = [("isopod.io/claim", STORED), ("isopod.io/container", "second")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();

        let layer = Layer::of(Snapshot { name: "first".into(), labels, ..Snapshot::default() }).unwrap();

        assert_eq!((&*layer.key, &*layer.user), ("first", "second"));
        assert_eq!(serde_json::to_string(&layer.claim).unwrap(), STORED);
    }
}
