//! Serves a list and watch from a shared informer, so that a process receives each collection once.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::sync::broadcast::Receiver;

use crate::{Informers, RawInformer, Resource, Selection, SourceEvent, WatchSource};

/// The source of [`crate::Client::shared_source`]. It starts no informer, because none would ever be stopped.
pub(crate) struct SharedSource {
    pub informers: Informers,
    pub direct: Arc<dyn WatchSource>,
}

impl WatchSource for SharedSource {
    fn list_watch(&self, resource: &Resource, selection: &Selection) -> BoxStream<'static, SourceEvent> {
        let Some((informer, stopped)) = self.informers.running(resource, selection) else {
            return self.direct.list_watch(resource, selection);
        };

        // The informer's owner may stop it, as the kubelet does when no pod mounts an object any more.
        let (direct, resource, selection) = (self.direct.clone(), resource.clone(), selection.clone());
        let afterwards = stream::once(async move { direct.list_watch(&resource, &selection) }).flatten();
        events_of(informer).take_until(stopped.cancelled_owned()).chain(afterwards).boxed()
    }
}

/// The informer's list, and then its events. A reader that lags too far behind gets the list again.
fn events_of(informer: RawInformer) -> BoxStream<'static, SourceEvent> {
    let next = |(informer, receiver): (RawInformer, Option<Receiver<SourceEvent>>)| async move {
        if let Some(mut receiver) = receiver
            && let Ok(event) = receiver.recv().await
        {
            return Some((event, (informer, Some(receiver))));
        }

        informer.synced().await;
        let (list, receiver) = informer.follow();
        Some((list, (informer, Some(receiver))))
    };
    stream::unfold((informer, None), next).boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use apimachinery::object::Encoded;
    use futures::FutureExt;
    use k8s_openapi::api::core::v1::Service;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::informer::FOLLOWER_LAG_MAX;

    /// Counts its watches, which stay silent.
    #[derive(Default)]
    struct Server(AtomicUsize);

    impl WatchSource for Server {
        fn list_watch(&self, _: &Resource, _: &Selection) -> BoxStream<'static, SourceEvent> {
            self.0.fetch_add(1, Ordering::SeqCst);
            stream::pending().boxed()
        }
    }

    fn object(revision: u64) -> Arc<Encoded> {
        let body = serde_json::json!({"metadata": {"name": format!("s{revision}"), "namespace": "a"}});
        Arc::new(Encoded::new(body.to_string().into(), revision, |_| vec![]).unwrap())
    }

    fn ready(events: &mut BoxStream<'static, SourceEvent>) -> Vec<String> {
        let describe = |event| match event {
            SourceEvent::Replace { items, resource_version } => {
                format!("{} at {resource_version}", items.len())
            }
            SourceEvent::Applied(object) => format!("+{}", object.name()),
            SourceEvent::Deleted(object) => format!("-{}", object.name()),
            SourceEvent::Bookmark(revision) => format!("at {revision}"),
        };
        std::iter::from_fn(|| events.next().now_or_never().flatten()).map(describe).collect()
    }

    #[tokio::test]
    async fn a_running_informer_serves_a_watch_until_it_is_stopped() {
        let (server, informers) = (Arc::new(Server::default()), Informers::new(CancellationToken::new()));
        let (resource, all) = (Resource::of::<Service>(), Selection::all());
        let informer = informers.informer(&*server, resource.clone(), all.clone());
        let source = SharedSource { informers: informers.clone(), direct: server.clone() };

        let mut events = source.list_watch(&resource, &all);
        assert!(ready(&mut events).is_empty(), "nothing is known before the first list");
        informer.apply(SourceEvent::Replace { items: vec![object(1)], resource_version: 1 });
        assert_eq!(ready(&mut events), ["1 at 1"]);
        informer.apply(SourceEvent::Applied(object(2)));
        informer.apply(SourceEvent::Deleted(object(1)));
        assert_eq!(ready(&mut events), ["+s2", "-s1"]);

        let last = 3 + FOLLOWER_LAG_MAX as u64;
        (3..=last).for_each(|revision| informer.apply(SourceEvent::Applied(object(revision))));
        assert_eq!(ready(&mut events), [format!("{} at {last}", last - 1)]);
        assert_eq!(server.0.load(Ordering::SeqCst), 1);

        informers.stop(&resource, &all);
        assert!(ready(&mut events).is_empty());
        assert_eq!(server.0.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn a_watch_of_another_selection_starts_no_informer() {
        let (server, informers) = (Arc::new(Server::default()), Informers::new(CancellationToken::new()));
        let source = SharedSource { informers: informers.clone(), direct: server.clone() };

        drop(source.list_watch(&Resource::of::<Service>(), &Selection::namespace("a")));

        assert_eq!((server.0.load(Ordering::SeqCst), informers.len()), (1, 0));
    }
}
