//! The projected source `podCertificate`. Each source has a task that obtains its certificate and renews it.
//!
//! Keys exist only in memory and in the volume. A restarted kubelet requests new certificates, and leaves the volume as
//! it is until they are issued.

mod renewal;
mod request;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use self::renewal::Renewal;
use self::request::Requester;
use super::Dependencies;
use crate::model::events::pod_reference;
use crate::model::pods::PodHandle;
use crate::model::spec;

/// How long a pod waits for its first certificates before their absence is reported.
const FIRST_ISSUE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("credential bundle is not issued yet")]
    NotIssued,
    #[error("credential bundle is not issued yet: {0}")]
    Request(String),
    /// The signer's final answer; `condition` is `Denied` or `Failed`.
    #[error("PodCertificateRequest was permanently {}: reason={reason:?} message={message:?}", condition.to_lowercase())]
    Refused { condition: String, reason: String, message: String },
}

/// A private key and its certificate chain, in PEM.
pub struct Credential {
    key: String,
    chain: String,
    refresh_at: Timestamp,
    expires_at: Timestamp,
}

impl Credential {
    /// The path and content of each file that the source asks for.
    pub fn files(&self, source: &PodCertificateProjection) -> Vec<(String, String)> {
        let files = [
            (source.credential_bundle_path.clone(), format!("{}{}", self.key, self.chain)),
            (source.key_path.clone(), self.key.clone()),
            (source.certificate_chain_path.clone(), self.chain.clone()),
        ];
        files
            .into_iter()
            .filter_map(|(path, text)| Some((path.filter(|path| !path.is_empty())?, text)))
            .collect()
    }
}

type Outcome = Result<Arc<Credential>, Error>;

struct Source {
    volume: String,
    index: usize,
    outcome: watch::Receiver<Outcome>,
    started_at: Instant,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub struct PodCertificates {
    /// By the pod's UID.
    sources: Mutex<HashMap<String, Vec<Source>>>,
}

impl PodCertificates {
    /// The current credential of a volume's source. The first call requests those of all the pod's sources, and from then
    /// on the pod is woken when one changes.
    pub async fn get(
        &self,
        deps: &Dependencies,
        handle: &Arc<PodHandle>,
        pod: &Pod,
        volume: &str,
        index: usize,
    ) -> Outcome {
        let (mut outcome, deadline) = {
            let mut sources = self.sources.lock();
            let of_pod = sources.entry(handle.uid.clone()).or_insert_with(|| start(deps, handle, pod));
            let found = of_pod.iter().find(|source| source.volume == volume && source.index == index);
            let source = found.ok_or(Error::NotIssued)?;
            (source.outcome.clone(), source.started_at + FIRST_ISSUE_TIMEOUT)
        };

        let is_answered = |outcome: &Outcome| matches!(outcome, Ok(_) | Err(Error::Refused { .. }));
        // After a timeout, the latest outcome says what is wrong.
        drop(tokio::time::timeout_at(deadline, outcome.wait_for(is_answered)).await);
        Outcome::clone(&outcome.borrow())
    }

    pub fn release(&self, uid: &str) {
        self.sources.lock().remove(uid);
    }
}

fn start(deps: &Dependencies, handle: &Arc<PodHandle>, pod: &Pod) -> Vec<Source> {
    let mut sources = Vec::new();
    for volume in spec::spec(pod).volumes.iter().flatten() {
        let parts = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        for (index, part) in parts.enumerate() {
            let Some(source) = &part.pod_certificate else { continue };
            let (sender, outcome) = watch::channel(Err(Error::NotIssued));
            let renewal = Renewal {
                requester: Requester::new(deps.client.clone(), &deps.node.name, pod, source),
                handle: handle.clone(),
                pod: pod_reference(pod),
                events: deps.events.clone(),
                metrics: deps.metrics.clone(),
                outcome: sender,
            };
            let _task = AbortOnDropHandle::new(erased::spawn(renewal.run().in_current_span()));
            sources.push(Source {
                volume: volume.name.clone(),
                index,
                outcome,
                started_at: Instant::now(),
                _task,
            });
        }
    }
    sources
}
