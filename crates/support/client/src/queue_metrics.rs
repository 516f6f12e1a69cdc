//! Work queue metrics, with client-go's names.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Families, Family, Timer};
use parking_lot::Mutex;

const NAME: &[&str] = &["name"];
const BOUNDS: &[f64] = &[1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1.0, 10.0, 100.0, 1000.0];

/// Returns the processing time so far of each in-flight key.
type Unfinished = Box<dyn Fn() -> Option<Vec<Duration>> + Send + Sync>;

/// The metrics of all queues of a component.
pub struct QueueMetrics {
    depth: Arc<Family>,
    adds: Arc<Family>,
    retries: Arc<Family>,
    waited: Arc<Family>,
    worked: Arc<Family>,
    unfinished: Arc<Family>,
    longest: Arc<Family>,
    queues: Mutex<Vec<(&'static str, Unfinished)>>,
}

impl QueueMetrics {
    pub fn new(families: &Families) -> QueueMetrics {
        QueueMetrics {
            depth: families.gauge(
                "workqueue_depth",
                "[BETA] Number of keys waiting in the work queue.",
                NAME,
            ),
            adds: families.counter(
                "workqueue_adds_total",
                "[BETA] Number of keys added to the work queue.",
                NAME,
            ),
            retries: families.counter(
                "workqueue_retries_total",
                "[BETA] Number of keys requeued after a failure.",
                NAME,
            ),
            waited: families.histogram(
                "workqueue_queue_duration_seconds",
                "[BETA] Seconds a key spent queued before processing.",
                NAME,
                BOUNDS,
            ),
            worked: families.histogram(
                "workqueue_work_duration_seconds",
                "[BETA] Seconds spent processing a key.",
                NAME,
                BOUNDS,
            ),
            unfinished: families.gauge(
                "workqueue_unfinished_work_seconds",
                "[BETA] Sum of the elapsed seconds of all keys being processed.",
                NAME,
            ),
            longest: families.gauge(
                "workqueue_longest_running_processor_seconds",
                "[BETA] Elapsed seconds of the key that has been processing the longest.",
                NAME,
            ),
            queues: Mutex::default(),
        }
    }

    pub(crate) fn of(&self, name: &'static str, unfinished: Unfinished) -> Instruments {
        self.queues.lock().push((name, unfinished));
        Instruments {
            depth: self.depth.cell(&[name]),
            adds: self.adds.cell(&[name]),
            retries: self.retries.cell(&[name]),
            waited: self.waited.timer(&[name]),
            worked: self.worked.timer(&[name]),
        }
    }

    /// Updates the metrics that depend on elapsed time.
    pub fn refresh(&self) {
        self.queues.lock().retain(|(name, unfinished)| {
            let Some(times) = unfinished() else { return false };
            self.unfinished.set(&[name], times.iter().sum::<Duration>().as_secs_f64());
            self.longest.set(&[name], times.iter().max().copied().unwrap_or_default().as_secs_f64());
            true
        });
    }
}

/// The metrics of one queue.
pub(crate) struct Instruments {
    depth: Arc<AtomicU64>,
    adds: Arc<AtomicU64>,
    retries: Arc<AtomicU64>,
    waited: Arc<Timer>,
    worked: Arc<Timer>,
}

impl Instruments {
    pub fn added(&self, waiting: usize) {
        self.adds.fetch_add(1, Ordering::Relaxed);
        self.depth.store(waiting as u64, Ordering::Relaxed);
    }

    pub fn retried(&self) {
        self.retries.fetch_add(1, Ordering::Relaxed);
    }

    pub fn taken(&self, waited: Duration, waiting: usize) {
        self.waited.took(waited);
        self.depth.store(waiting as u64, Ordering::Relaxed);
    }

    pub fn done(&self, worked: Duration) {
        self.worked.took(worked);
    }
}
