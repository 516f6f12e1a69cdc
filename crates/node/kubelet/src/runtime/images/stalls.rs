//! Gives up pulls whose registry has gone silent. containerd does so itself from version 1.7 on.
//!
//! Each pull runs under a lease of its own, which shows what it has fetched and what it is downloading. containerd stores
//! a download in steps of a megabyte, which can take minutes on a slow line, so traffic on its connections counts as
//! progress too. That traffic cannot be told apart by pull: a stall is noticed once the other downloads have ended.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use cri::api::{Ingest, LeasedResource};
use cri::{Cri, CriError};
use erased::Sort;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

use crate::host::connections::{Received, received_by};
use crate::host::files::blocking;

const INTERVAL: Duration = Duration::from_secs(5);
/// Doubles with each stall of an image: a caching registry may be silent while it fetches the image itself.
const PATIENCE: Duration = Duration::from_secs(60);
const PATIENCE_MAX: Duration = Duration::from_secs(16 * 60);
/// How long the next attempt can continue with what a stalled one has downloaded.
const KEEP_DOWNLOADS: Duration = Duration::from_secs(600);
/// For the leases of a kubelet that was killed.
const LEASE_LIFETIME: SignedDuration = SignedDuration::from_hours(24);

#[derive(Default)]
pub struct Watchdog {
    /// By the names of images whose last pull stalled.
    patience: Mutex<HashMap<String, Duration>>,
}

impl Watchdog {
    pub fn for_runtime(name: &str, version: &str) -> Option<Watchdog> {
        (name == "containerd" && version.trim_start_matches('v').starts_with("1.6.")).then(Watchdog::default)
    }

    /// Runs `pull`, which must use the connection that it is given, and cancels it if it stalls.
    pub async fn watch<T, F: Future<Output = cri::Result<T>>>(
        &self,
        cri: &Cri,
        image: &str,
        pull: impl FnOnce(Cri) -> F,
    ) -> cri::Result<T> {
        let id = format!("isopod-pull-{:x}", rand::random::<u64>());
        let mut lease = Lease { cri: cri.clone(), id: id.clone(), kept_for: Duration::ZERO };
        let leased = cri.create_lease(&id, Timestamp::now() + LEASE_LIFETIME).await?;
        let patience = self.patience.lock().remove(image).unwrap_or(PATIENCE);

        let silence = tokio::select! {
            pulled = pull(leased) => return pulled,
            silence = stall(cri, &id, patience) => silence,
        };

        lease.keep_for(KEEP_DOWNLOADS);
        self.patience.lock().insert(image.to_owned(), PATIENCE_MAX.min(patience * 2));
        Err(CriError::Failed(format!(
            "the download stalled: the registry sent nothing for {} seconds",
            silence.as_secs()
        )))
    }
}

/// Deleted after it is dropped, which lets containerd remove what no image has.
struct Lease {
    cri: Cri,
    id: String,
    kept_for: Duration,
}

impl Lease {
    fn keep_for(&mut self, time: Duration) {
        self.kept_for = time;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let cri = self.cri.clone();
        let id = std::mem::take(&mut self.id);
        let delay = self.kept_for;
        runtime.spawn(async move {
            tokio::time::sleep(delay).await;
            if let Err(error) = cri.delete_lease(&id).await {
                tracing::debug!(lease = id, %error, "failed to delete the lease of a pull; it expires by itself");
            }
        });
    }
}

/// The state of a pull at one moment.
#[derive(Clone, Default)]
struct Sample {
    resources: Vec<LeasedResource>,
    downloads: Vec<Ingest>,
    /// `None` if containerd's connections cannot be seen.
    traffic: Option<Received>,
}

impl Sample {
    async fn take(cri: &Cri, lease: &str) -> cri::Result<Sample> {
        let resources = cri.leased_resources(lease).await?;
        let mut downloads = cri.ingests().await?;
        downloads.retain(|download| resources.iter().any(|resource| resource.id == download.r#ref));
        downloads.order_by(|a, b| a.r#ref.cmp(&b.r#ref));
        Ok(Sample { resources, downloads, traffic: traffic(cri).await.ok() })
    }

    /// Whether the pull has waited for its registry since `earlier`, and got nothing.
    fn is_silent_since(&self, earlier: &Sample) -> bool {
        // Otherwise it is unpacking, or waiting for another pull of the same layer.
        let is_resolving = self.resources.is_empty();
        let is_downloading = self.downloads.iter().any(|download| download.offset < download.total);

        // New connections do not count, or frequent short pulls would hide every stall.
        let has_traffic = self.traffic.iter().flatten().any(|(socket, bytes)| {
            earlier
                .traffic
                .as_ref()
                .and_then(|traffic| traffic.get(socket))
                .is_some_and(|before| bytes > before)
        });
        let has_stored = self.resources != earlier.resources || self.downloads != earlier.downloads;
        (is_resolving || is_downloading) && !has_traffic && !has_stored
    }
}

async fn traffic(cri: &Cri) -> io::Result<Received> {
    let peer = tokio::net::UnixStream::connect(cri.socket()).await?.peer_cred()?;
    let pid = peer.pid().ok_or(io::ErrorKind::NotFound)?;
    blocking(move || received_by(pid)).await
}

/// Returns once the pull with this lease has stalled, with the length of the silence.
async fn stall(cri: &Cri, lease: &str, patience: Duration) -> Duration {
    let mut earlier = Sample::default();
    let mut silence = Duration::ZERO;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let sample = match Sample::take(cri, lease).await {
            Ok(sample) => sample,
            Err(error) => {
                tracing::debug!(lease, %error, "failed to read the progress of a pull");
                continue;
            }
        };

        silence = if sample.is_silent_since(&earlier) { silence + INTERVAL } else { Duration::ZERO };
        let limit = if sample.traffic.is_some() { patience } else { PATIENCE_MAX };
        if silence >= limit {
            return silence;
        }
        earlier = sample;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn downloading(offset: i64, socket: u32, received: u64) -> Sample {
        Sample {
            resources: vec![LeasedResource::default()],
            downloads: vec![Ingest { offset, total: 100, ..Ingest::default() }],
            traffic: Some([(socket, received)].into()),
        }
    }

    #[test]
    fn only_a_pull_that_waits_for_its_registry_in_vain_is_silent() {
        let halfway = downloading(50, 1, 50);
        let unpacking = Sample { downloads: Vec::new(), ..halfway.clone() };
        for (case, earlier, later, is_silent) in [
            ("stalled", &halfway, halfway.clone(), true),
            ("no answer to the first request", &Sample::default(), Sample::default(), true),
            ("a short pull beside it", &halfway, downloading(50, 2, 900), true),
            ("a byte arrived", &halfway, downloading(50, 1, 51), false),
            ("more is stored", &halfway, downloading(60, 2, 10), false),
            ("syncing a layer", &downloading(100, 1, 100), downloading(100, 1, 100), false),
            ("unpacking", &unpacking, unpacking.clone(), false),
        ] {
            assert_eq!(later.is_silent_since(earlier), is_silent, "{case}");
        }
    }
}
