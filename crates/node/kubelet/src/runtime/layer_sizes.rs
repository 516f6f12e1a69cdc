//! Measures containers' writable layers when a limit, an eviction or a request needs their sizes.
//!
//! By default containerd walks all layers every ten seconds, which is most of what it does on an idle node. The managed
//! one is configured to do so rarely. Other runtimes keep their own schedule, and their figures are used as they are.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cri::Cri;
use cri::api::SnapshotUsage;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::stats::Usage;

/// How often the managed containerd still walks the layers by itself.
pub const RUNTIME_PERIOD: Duration = Duration::from_secs(600);
/// For callers that ask again soon, and must not be held up by a layer with millions of files.
pub const SHORT_WAIT: Duration = Duration::from_secs(2);
/// For callers that choose what to remove from a full disk.
pub const LONG_WAIT: Duration = Duration::from_secs(15);
/// After this time, the runtime's older figure stands in for a layer's first measurement, because the disk keeps filling.
const FIRST_MEASURED_WITHIN: Duration = Duration::from_secs(45);

/// Shorter than the period of the eviction loop, so that each of its rounds measures anew.
const FRESH_FOR: Duration = Duration::from_secs(5);
const KEPT_FOR: Duration = Duration::from_secs(180);
const CONCURRENT_MAX: usize = 4;

struct Layer {
    size: Option<SnapshotUsage>,
    first_asked_at: Instant,
    /// When the last attempt to measure it ended.
    tried_at: Option<Instant>,
    is_measuring: bool,
}

impl Layer {
    fn new() -> Layer {
        Layer { size: None, first_asked_at: Instant::now(), tried_at: None, is_measuring: false }
    }

    fn is_overdue(&self) -> bool {
        self.tried_at.is_none() && self.first_asked_at.elapsed() >= FIRST_MEASURED_WITHIN
    }

    fn is_newer_than(&self, age: Duration) -> bool {
        self.is_measuring || self.tried_at.is_some_and(|at| at.elapsed() < age)
    }
}

#[derive(Clone)]
pub struct LayerSizes {
    by_container: watch::Sender<HashMap<String, Layer>>,
    turns: Arc<Semaphore>,
}

impl Default for LayerSizes {
    fn default() -> Self {
        Self {
            by_container: watch::Sender::new(HashMap::new()),
            turns: Arc::new(Semaphore::new(CONCURRENT_MAX)),
        }
    }
}

impl LayerSizes {
    /// Brings the layers' sizes in `usage` up to date. A measurement that outlasts `wait` goes on for later callers, and
    /// the previous one stands in for it. Returns false if a first measurement is still worth waiting for.
    pub async fn update(&self, cri: &Cri, usage: &mut [Usage], wait: Duration) -> bool {
        if !cri.is_managed() {
            return true;
        }

        let measure = |id: String| {
            let cri = cri.clone();
            async move { cri.measure_layer(&id).await }
        };
        self.update_with(measure, usage, wait).await
    }

    async fn update_with<F>(&self, measure: impl Fn(String) -> F, usage: &mut [Usage], wait: Duration) -> bool
    where
        F: Future<Output = cri::Result<SnapshotUsage>> + Send + 'static,
    {
        for id in self.claim_outdated(usage) {
            erased::spawn(self.clone().record(id.clone(), measure(id)));
        }

        let mut changes = self.by_container.subscribe();
        let measured = changes.wait_for(|layers| {
            usage.iter().filter_map(|container| layers.get(&container.id)).all(|layer| !layer.is_measuring)
        });
        let _ = tokio::time::timeout(wait, measured).await;

        let layers = self.by_container.borrow();
        let mut is_complete = true;
        for container in usage {
            let Some(layer) = layers.get(&container.id) else { continue };
            is_complete &= layer.tried_at.is_some();
            if let Some(size) = &layer.size {
                container.layer = u64::try_from(size.bytes).unwrap_or(0);
                container.inodes = u64::try_from(size.inodes).unwrap_or(0);
            }
        }

        // New containers may queue behind an overdue layer, and must not each prolong the wait.
        is_complete || layers.values().any(Layer::is_overdue)
    }

    /// Returns the containers whose layers the caller has to measure.
    fn claim_outdated(&self, usage: &[Usage]) -> Vec<String> {
        let mut outdated = Vec::new();
        self.by_container.send_modify(|layers| {
            layers.retain(|_, layer| layer.is_newer_than(KEPT_FOR));
            for container in usage {
                let layer = layers.entry(container.id.clone()).or_insert_with(Layer::new);
                if !layer.is_newer_than(FRESH_FOR) {
                    layer.is_measuring = true;
                    outdated.push(container.id.clone());
                }
            }
        });
        outdated
    }

    async fn record(self, id: String, measurement: impl Future<Output = cri::Result<SnapshotUsage>>) {
        let _turn = self.turns.acquire().await;
        let size = measurement.await;
        if let Err(error) = &size
            && !error.is_not_found()
        {
            tracing::warn!(container = id, %error, "failed to measure a container's files; using their previous size");
        }

        self.by_container.send_modify(|layers| {
            let layer = layers.entry(id).or_insert_with(Layer::new);
            layer.size = size.ok().or(layer.size);
            layer.tried_at = Some(Instant::now());
            layer.is_measuring = false;
        });
    }
}

#[cfg(test)]
mod tests {
    use cri::CriError;

    use super::*;

    const RUNTIMES_FIGURE: u64 = 7;

    fn container() -> [Usage; 1] {
        [Usage { id: "c".into(), layer: RUNTIMES_FIGURE, ..Usage::default() }]
    }

    /// Asks for a layer whose measurement would take `seconds`, and fail without `bytes`.
    async fn ask(sizes: &LayerSizes, seconds: u64, bytes: Option<i64>) -> (u64, bool) {
        let measure = move |_: String| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            bytes.map(|bytes| SnapshotUsage { bytes, inodes: 1 }).ok_or(CriError::Failed("broken".into()))
        };
        let mut usage = container();
        let is_complete = sizes.update_with(measure, &mut usage, SHORT_WAIT).await;
        (usage[0].layer, is_complete)
    }

    #[tokio::test(start_paused = true)]
    async fn a_layer_is_measured_again_only_when_its_size_is_outdated() {
        let sizes = LayerSizes::default();
        assert_eq!(ask(&sizes, 1, Some(100)).await, (100, true));
        assert_eq!(ask(&sizes, 1, Some(200)).await, (100, true));

        tokio::time::sleep(FRESH_FOR).await;
        assert_eq!(ask(&sizes, 1, Some(200)).await, (200, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_measurement_runs_once_and_serves_later_callers() {
        let sizes = LayerSizes::default();
        assert_eq!(ask(&sizes, 30, Some(100)).await, (RUNTIMES_FIGURE, false));
        assert_eq!(ask(&sizes, 0, Some(200)).await, (RUNTIMES_FIGURE, false));

        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(ask(&sizes, 30, Some(300)).await, (100, true));
    }

    #[tokio::test(start_paused = true)]
    async fn an_endless_first_measurement_holds_up_eviction_for_a_limited_time() {
        let sizes = LayerSizes::default();
        assert_eq!(ask(&sizes, 600, Some(100)).await, (RUNTIMES_FIGURE, false));

        tokio::time::sleep(FIRST_MEASURED_WITHIN).await;
        assert_eq!(ask(&sizes, 0, Some(200)).await, (RUNTIMES_FIGURE, true));

        let mut newcomer = [Usage { id: "new".into(), ..Usage::default() }];
        assert!(sizes.update_with(|_| std::future::pending(), &mut newcomer, SHORT_WAIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_measurement_keeps_the_previous_size_and_holds_up_no_eviction() {
        let sizes = LayerSizes::default();
        for (bytes, expected) in [(None, RUNTIMES_FIGURE), (Some(100), 100), (None, 100)] {
            assert_eq!(ask(&sizes, 0, bytes).await, (expected, true));
            tokio::time::sleep(FRESH_FOR).await;
        }
    }

    #[tokio::test]
    async fn only_the_managed_containerd_is_asked() {
        let directory = tempfile::tempdir().unwrap();
        let cri = Cri::new(&directory.path().join("socket").to_string_lossy());
        let sizes = LayerSizes::default();
        assert!(sizes.update(&cri, &mut container(), SHORT_WAIT).await);
        assert!(sizes.by_container.borrow().is_empty());

        std::fs::write(directory.path().join("snapshotter"), "native").unwrap();
        sizes.update(&cri, &mut container(), SHORT_WAIT).await;
        assert!(sizes.by_container.borrow().contains_key("c"));
    }
}
