//! Slows down the replacement of pods that kubelets reject. A workload that names its node gets no other, and would
//! otherwise create pods as fast as the API server takes them.

use std::collections::HashMap;
use std::time::Duration;

use apimachinery::object::Encoded;
use backoff::Backoff;
use client::Delta;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::time::Instant;

const BACKOFF: Backoff = Backoff::exact(Duration::from_secs(1), Duration::from_secs(300));

/// The back-off of each workload, by its key.
#[derive(Default)]
pub(crate) struct Rejections(Mutex<HashMap<String, Pause>>);

struct Pause {
    began: Instant,
    length: Duration,
    /// Of the workload, when it first waited.
    generation: Option<i64>,
}

/// Whether the pod's kubelet has refused to start it. The reasons vary, but the message begins alike.
pub(crate) fn is_rejected(pod: &Pod) -> bool {
    let failed = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Failed"));
    failed.and_then(|status| status.message.as_ref()).is_some_and(|text| text.starts_with("Pod was rejected"))
}

impl Rejections {
    /// Takes note of a change of one of the workload's pods.
    pub(crate) fn observe(&self, key: &str, delta: &Delta) {
        let has_failed = |pod: &Encoded| pod.attributes.field("status.phase") == Some("Failed");
        if has_failed(delta.object())
            && !matches!(delta, Delta::Deleted(_))
            && !delta.old().is_some_and(|old| has_failed(old))
            && delta.object().decode::<Pod>().is_ok_and(|pod| is_rejected(&pod))
        {
            self.count(key);
        }
    }

    fn count(&self, key: &str) {
        let mut pauses = self.0.lock();
        let began = Instant::now();
        match pauses.get_mut(key).filter(|pause| pause.began.elapsed() < 2 * BACKOFF.max) {
            // Pods that were created together count once.
            Some(pause) if pause.began.elapsed() < pause.length => {}
            Some(pause) => {
                pause.began = began;
                pause.length = BACKOFF.following(pause.length);
            }
            None => {
                pauses.insert(key.to_owned(), Pause { began, length: BACKOFF.first, generation: None });
            }
        }
    }

    /// How long the workload still has to wait. One that has changed may be repaired, and starts afresh.
    pub(crate) fn remaining(&self, key: &str, generation: Option<i64>) -> Option<Duration> {
        let mut pauses = self.0.lock();
        let pause = pauses.get_mut(key)?;
        pause.generation = pause.generation.or(generation);
        if pause.generation != generation {
            pauses.remove(key);
            return None;
        }

        let left = pause.length.checked_sub(pause.began.elapsed()).filter(|left| !left.is_zero())?;
        tracing::debug!(?left, "a node has rejected a pod; its replacement waits");
        Some(left)
    }

    pub(crate) fn forget(&self, key: &str) {
        self.0.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_round_of_rejections_doubles_the_pause_until_the_workload_changes() {
        let rejections = Rejections::default();
        for pause in [1, 2, 4].map(Duration::from_secs) {
            rejections.count("a");
            rejections.count("a");
            assert_eq!(rejections.remaining("a", Some(1)), Some(pause));

            tokio::time::advance(pause).await;
            assert_eq!(rejections.remaining("a", Some(1)), None);
        }

        rejections.count("a");
        assert_eq!(rejections.remaining("a", Some(2)), None);
    }
}
