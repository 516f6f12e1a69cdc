//! What every controller is given: its client, the configuration, the clock and the metrics.

use std::hash::Hash;
use std::sync::Arc;

use apimachinery::clock::Clock;
use client::{Client, Delta, EventRecorder, QueueMetrics, RawInformer, WorkQueue};
use metrics::{Families, Family};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::Config;

/// The dependencies passed to every controller.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) client: Client,
    /// The name of the controller's service account in kube-system.
    pub(crate) account: &'static str,
    /// Records refused requests as the controller manager, because some controllers' roles allow no events.
    pub(crate) refusals: EventRecorder,
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Clock,
    pub(crate) shutdown: CancellationToken,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) subscribers: Arc<Subscribers>,
}

/// Owns the subscribers of one run of a controller. Informers outlive it, and must neither call nor keep it then.
#[derive(Default)]
pub(crate) struct Subscribers(Mutex<Vec<Arc<dyn Fn(&Delta) + Send + Sync>>>);

impl Subscribers {
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Context {
    /// As [`RawInformer::subscribe`], until the controller stops.
    pub(crate) fn subscribe(&self, informer: &RawInformer, f: impl Fn(&Delta) + Send + Sync + 'static) {
        let subscriber: Arc<dyn Fn(&Delta) + Send + Sync> = Arc::new(f);
        let weak = Arc::downgrade(&subscriber);
        self.subscribers.0.lock().push(subscriber);
        informer.subscribe(move |delta| weak.upgrade().into_iter().for_each(|f| f(delta)));
    }

    /// A work queue whose metrics use upstream's queue name.
    pub(crate) fn queue<K: Clone + Eq + Hash + Send + Sync + 'static>(
        &self,
        name: &'static str,
    ) -> WorkQueue<K> {
        WorkQueue::measured(name, &self.metrics.queues)
    }

    /// Where a controller registers metrics of its own.
    pub(crate) fn families(&self) -> &Families {
        &self.metrics.families
    }

    /// The number of workers configured by `flag`.
    pub(crate) fn workers(&self, flag: &str) -> usize {
        self.config.concurrency.of(flag)
    }
}

/// The metrics served at `/metrics`.
pub(crate) struct Metrics {
    pub(crate) families: Families,
    pub(crate) queues: QueueMetrics,
    pub(crate) running: Arc<Family>,
    pub(crate) leads: Arc<Family>,
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new(Families::default())
    }
}

impl Metrics {
    pub(crate) fn new(families: Families) -> Metrics {
        Metrics {
            queues: QueueMetrics::new(&families),
            running: families.gauge(
                "running_managed_controllers",
                "[ALPHA] Whether a controller runs.",
                &["manager", "name"],
            ),
            leads: families.gauge(
                "leader_election_master_status",
                "[ALPHA] Whether this process holds the lease.",
                &["name"],
            ),
            families,
        }
    }
}
