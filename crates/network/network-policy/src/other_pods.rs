//! Watches the pods of other nodes, only while this node's rules depend on them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use client::{Resource, Selection, SourceEvent, WatchSource};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Pod as ApiPod;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::dirty::{Dirty, Kind};
use crate::model::Pod;
use crate::ruleset::Cluster;

/// How long the watch outlasts its need while policies exist, so that a pod's replacement needs no new list.
pub const LINGER: Duration = Duration::from_secs(60);

/// The watch of other nodes' pods. Dropping it ends the watch.
pub struct OtherPods {
    source: Arc<dyn WatchSource>,
    selection: Selection,
    dirty: Arc<Dirty>,
    watch: Option<Watch>,
}

struct Watch {
    received: Arc<Received>,
    /// When the watch ends, while it is not needed.
    expiry: Option<Instant>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Received {
    changes: Mutex<Changes>,
    /// Cancelled once the first list is in `changes`.
    listed: CancellationToken,
}

/// What has arrived since the last [`OtherPods::update`]. Bounded by the number of pods.
#[derive(Default)]
struct Changes {
    /// Whether `pods` replaces all earlier ones.
    is_list: bool,
    pods: HashMap<String, Option<Pod>>,
}

impl OtherPods {
    /// Watches nothing yet. Each change that arrives later is announced in `dirty`.
    pub fn new(source: Arc<dyn WatchSource>, node: &str, dirty: Arc<Dirty>) -> OtherPods {
        // Rules name pods by address, so the server need not send those that have none.
        let selection = Selection::all().with_fields(format!("spec.nodeName!={node},status.podIP!="));
        OtherPods { source, selection, dirty, watch: None }
    }

    /// Starts or ends the watch as `cluster` needs, and gives it the pods that have arrived.
    pub fn update(&mut self, cluster: &mut Cluster) {
        let is_needed = cluster.needs_other_pods();
        if is_needed && self.watch.is_none() {
            tracing::info!("network policies on this node depend on other nodes' pods; watching those");
            self.watch = Some(self.start());
        }
        let Some(watch) = &mut self.watch else { return };

        let now = Instant::now();
        watch.expiry = (!is_needed).then(|| watch.expiry.unwrap_or(now + LINGER));
        if watch.expiry.is_some_and(|expiry| now >= expiry || !cluster.has_policies()) {
            tracing::info!("network policies on this node no longer depend on other nodes' pods");
            self.watch = None;
            return cluster.clear_other_pods(false);
        }

        let changes = std::mem::take(&mut *watch.received.changes.lock());
        if changes.is_list {
            cluster.clear_other_pods(true);
        }
        for (key, pod) in changes.pods {
            cluster.set_pod(&key, pod);
        }
    }

    fn start(&self) -> Watch {
        let events = self.source.list_watch(&Resource::of::<ApiPod>(), &self.selection);
        let received = Arc::new(Received::default());
        let task = erased::spawn(receive(events, received.clone(), self.dirty.clone()));
        Watch { received, expiry: None, _task: AbortOnDropHandle::new(task) }
    }

    /// Waits for the first list, if there is a watch.
    pub async fn loaded(&self) {
        if let Some(watch) = &self.watch {
            watch.received.listed.cancelled().await;
        }
    }

    /// Waits until [`OtherPods::update`] would end a watch that is not needed.
    pub async fn expired(&self) {
        match self.watch.as_ref().and_then(|watch| watch.expiry) {
            Some(expiry) => tokio::time::sleep_until(expiry).await,
            None => std::future::pending().await,
        }
    }
}

async fn receive(mut events: BoxStream<'static, SourceEvent>, received: Arc<Received>, dirty: Arc<Dirty>) {
    while let Some(event) = events.next().await {
        match event {
            SourceEvent::Replace { items, .. } => {
                let pods = items.into_iter().map(|object| (key(&object), Pod::decode(&object))).collect();
                *received.changes.lock() = Changes { is_list: true, pods };
                received.listed.cancel();
            }
            SourceEvent::Applied(object) => {
                let pod = Pod::decode(&object);
                received.changes.lock().pods.insert(key(&object), pod);
            }
            SourceEvent::Deleted(object) => drop(received.changes.lock().pods.insert(key(&object), None)),
            SourceEvent::Bookmark(_) => continue,
        }
        dirty.add(Kind::OtherPods, String::new());
    }
}

/// A key that no pod of this node has. A StatefulSet's pod that moves is in both watches for a moment, and its deletion
/// in one must not remove it from the other.
fn key(pod: &Encoded) -> String {
    format!("{} elsewhere", pod.key())
}
