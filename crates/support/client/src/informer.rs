//! A cache of one resource's objects, with indexes and subscribers.
//!
//! Readers take a read lock for the time of a lookup, and clone the pointer to the object.

use std::any::{Any, TypeId};
use std::marker::PhantomData;
use std::sync::Arc;

use apimachinery::field_name::compare_names;
use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use hashbrown::{HashMap, HashSet};
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use tokio::sync::{broadcast, watch};

use crate::blocking;
use crate::selector_index::{label_key, required_labels};
use crate::store::{Extract, Store};
use crate::{Resource, Selection, SourceEvent};

/// The built-in index by namespace.
pub const NAMESPACE_INDEX: &str = "namespace";
/// The built-in index by the UID of every owner; built when first requested.
pub const OWNER_INDEX: &str = "owner-uid";
/// The built-in index of endpoint slices by their service, `namespace/name`; built when first requested.
pub const SERVICE_INDEX: &str = "service";
/// The index behind [`RawInformer::select`]; built when first requested.
const LABEL_INDEX: &str = "label";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// How many events a follower may lag behind, before it gets the whole list again instead.
pub(crate) const FOLLOWER_LAG_MAX: usize = 512;

/// A pass over this many objects takes too long for a thread that others need.
const MANY_OBJECTS: usize = 2000;

/// One change, as subscribers get it.
#[derive(Clone, Debug)]
pub enum Delta {
    Added(Arc<Encoded>),
    Updated { old: Arc<Encoded>, new: Arc<Encoded> },
    Deleted(Arc<Encoded>),
}

impl Delta {
    /// The current object, or its last state if it was deleted.
    pub fn object(&self) -> &Arc<Encoded> {
        match self {
            Delta::Added(o) | Delta::Updated { new: o, .. } | Delta::Deleted(o) => o,
        }
    }

    pub fn old(&self) -> Option<&Arc<Encoded>> {
        match self {
            Delta::Updated { old, .. } => Some(old),
            _ => None,
        }
    }

    /// `namespace/name`.
    pub fn key(&self) -> String {
        self.object().key()
    }
}

type Subscriber = Arc<dyn Fn(&Delta) + Send + Sync>;

#[derive(Default)]
struct State {
    objects: Store,
    /// Every change up to this revision is in `objects`.
    revision: u64,
}

impl State {
    fn put(&mut self, new: Arc<Encoded>) -> Delta {
        match self.objects.put(&new) {
            Some(old) => Delta::Updated { old, new },
            None => Delta::Added(new),
        }
    }

    fn remove(&mut self, object: &Encoded) -> Option<Arc<Encoded>> {
        self.objects.remove(object.namespace(), object.name())
    }

    /// Takes over a list in one step, so that no reader finds a part of it, or its objects without its revision.
    fn replace(&mut self, items: Vec<Arc<Encoded>>, revision: u64) -> Vec<Delta> {
        let mut gone = self.objects.all();
        if !gone.is_empty() {
            let listed: HashSet<_> = items.iter().map(|item| (item.namespace(), item.name())).collect();
            gone.retain(|old| !listed.contains(&(old.namespace(), old.name())));
        }

        let mut deltas = Vec::new();
        for new in items {
            match self.objects.get(new.namespace(), new.name()) {
                // Deleted and recreated while the watch was down.
                Some(old) if old.uid() != new.uid() => {
                    self.remove(&old);
                    deltas.push(Delta::Deleted(old));
                }
                Some(old) if old.resource_version == new.resource_version => continue,
                _ => {}
            }
            deltas.push(self.put(new));
        }
        for old in gone {
            self.remove(&old);
            deltas.push(Delta::Deleted(old));
        }

        self.revision = revision;
        deltas
    }
}

/// The results of [`RawInformer::view`], by the address of their object. Each entry holds its object, so that the
/// address is not used again.
type Views = HashMap<usize, (Arc<Encoded>, Vec<(TypeId, Arc<dyn Any + Send + Sync>)>)>;

struct Shared {
    resource: Resource,
    selection: Selection,
    state: RwLock<State>,
    /// Held while subscribers are notified, so that all get changes in order and a new subscriber misses none.
    subscribers: Mutex<Vec<Subscriber>>,
    /// Passes events on to [`RawInformer::follow`]; made for its first caller. Locked after `subscribers`.
    followers: Mutex<Option<broadcast::Sender<SourceEvent>>>,
    synced: watch::Sender<bool>,
    /// The last result of [`Informer::decode_shared`], until all subscribers have been notified.
    decoded: Mutex<Option<(Arc<Encoded>, Arc<dyn Any + Send + Sync>)>>,
    /// Locked before `state`.
    views: Mutex<Views>,
}

/// An informer without a type. Cheap to clone.
#[derive(Clone)]
pub struct RawInformer {
    shared: Arc<Shared>,
}

impl RawInformer {
    pub(crate) fn new(resource: Resource, selection: Selection) -> RawInformer {
        RawInformer {
            shared: Arc::new(Shared {
                resource,
                selection,
                state: RwLock::default(),
                subscribers: Mutex::default(),
                followers: Mutex::default(),
                synced: watch::Sender::new(false),
                decoded: Mutex::default(),
                views: Mutex::default(),
            }),
        }
    }

    pub fn resource(&self) -> &Resource {
        &self.shared.resource
    }

    pub fn selection(&self) -> &Selection {
        &self.shared.selection
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<Encoded>> {
        self.shared.state.read().objects.get(namespace, name)
    }

    /// The object of a work-queue key, `namespace/name` or `name`.
    pub fn get_key(&self, key: &str) -> Option<Arc<Encoded>> {
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        self.get(namespace, name)
    }

    /// All objects, or those of one namespace, ordered by namespace and name.
    pub fn list(&self, namespace: Option<&str>) -> Vec<Arc<Encoded>> {
        let state = self.shared.state.read();
        match namespace {
            Some(namespace) => state.objects.in_namespace(namespace),
            None => state.objects.all(),
        }
    }

    pub fn len(&self) -> usize {
        self.shared.state.read().objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an index unless one of that name is there.
    pub fn add_index(&self, name: &'static str, extract: Extract) {
        let exists = name == NAMESPACE_INDEX || self.shared.state.read().objects.index(name).is_some();
        if !exists {
            blocking::run(self.len() >= MANY_OBJECTS, || {
                self.shared.state.write().objects.add_index(name, extract)
            });
        }
    }

    /// The objects indexed under `key`, ordered by namespace and name. An unknown index is empty.
    pub fn by_index(&self, name: &str, key: &str) -> Vec<Arc<Encoded>> {
        if name == NAMESPACE_INDEX {
            return self.list(Some(key));
        }
        if let Some(index) = self.shared.state.read().objects.index(name) {
            return index.objects(key);
        }

        let built_in: [(&'static str, Extract); 2] =
            [(OWNER_INDEX, owner_uids), (SERVICE_INDEX, service_of_slice)];
        let Some((name, extract)) = built_in.into_iter().find(|(built_in, _)| *built_in == name) else {
            debug_assert!(false, "no index {name}");
            return Vec::new();
        };
        self.add_index(name, extract);
        self.by_index(name, key)
    }

    /// The objects that name `uid` as an owner.
    pub fn by_owner(&self, uid: &str) -> Vec<Arc<Encoded>> {
        self.by_index(OWNER_INDEX, uid)
    }

    /// The objects of a namespace that a selector matches, ordered by name. If it requires any label, only the objects
    /// with the rarest of those are visited.
    pub fn select(&self, namespace: &str, selector: &LabelSelector) -> Vec<Arc<Encoded>> {
        let state = self.shared.state.read();
        let Some(index) = state.objects.index(LABEL_INDEX) else {
            drop(state);
            self.add_index(LABEL_INDEX, label_keys);
            return self.select(namespace, selector);
        };

        let rarest = required_labels(namespace, selector)
            .min_by_key(|keys| keys.iter().map(|key| index.count(key)).sum::<usize>());
        let mut found = match &rarest {
            Some(keys) => keys.iter().flat_map(|key| index.objects(key)).collect(),
            None => state.objects.in_namespace(namespace),
        };
        found.retain(|object| selector.matches(&object.attributes));
        if rarest.is_some_and(|keys| keys.len() > 1) {
            found.sort_by(|a, b| compare_names(a.name(), b.name()));
        }
        found
    }

    /// A few fields of an object, decoded once for each revision and shared by all readers. A view stays in memory for
    /// as long as its revision is the current one, so it should be small, and it has no managed fields. An object
    /// that does not decode is logged.
    pub fn view<T: DeserializeOwned + Send + Sync + 'static>(&self, object: &Arc<Encoded>) -> Option<Arc<T>> {
        let (address, kind) = (Arc::as_ptr(object).addr(), TypeId::of::<T>());
        if let Some((_, views)) = self.shared.views.lock().get(&address)
            && let Some((_, view)) = views.iter().find(|(of, _)| *of == kind)
        {
            return view.clone().downcast().ok();
        }
        let view: Arc<T> = Arc::new(self.decode_part(object)?);
        let mut views = self.shared.views.lock();
        // Nothing would remove the view of a revision that has been replaced already.
        if self.get(object.namespace(), object.name()).is_some_and(|current| Arc::ptr_eq(&current, object)) {
            let (_, views) = views.entry(address).or_insert_with(|| (object.clone(), Vec::with_capacity(1)));
            views.push((kind, view.clone()));
        }
        Some(view)
    }

    fn forget_views(&self, object: &Arc<Encoded>) {
        self.shared.views.lock().remove(&Arc::as_ptr(object).addr());
    }

    fn decode_part<T: DeserializeOwned>(&self, object: &Encoded) -> Option<T> {
        object.decode_without_managed_fields().inspect_err(|error| self.log_undecodable(object, error)).ok()
    }

    fn log_undecodable(&self, object: &Encoded, error: &serde_json::Error) {
        tracing::warn!(
            resource = %self.resource(),
            key = object.key(),
            %error,
            "failed to decode a watched API object; skipping it"
        );
    }

    /// The cache holds every change up to this revision.
    pub fn revision(&self) -> u64 {
        self.shared.state.read().revision
    }

    /// Waits until all subscribers have been notified of the first list.
    pub async fn synced(&self) {
        let mut synced = self.shared.synced.subscribe();
        // The sender lives in `self`.
        let _ = synced.wait_for(|s| *s).await;
    }

    pub fn has_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }

    /// Calls `f` with every change in order, beginning with what is there as `Added`. `f` runs in the informer's
    /// task: it may read informers and enqueue, and must neither block nor subscribe to this informer.
    pub fn subscribe(&self, f: impl Fn(&Delta) + Send + Sync + 'static) {
        self.add_subscriber(Arc::new(f));
    }

    fn add_subscriber(&self, subscriber: Subscriber) {
        let mut subscribers = blocking::lock(&self.shared.subscribers);
        blocking::run(self.len() >= MANY_OBJECTS, || {
            self.list(None).into_iter().for_each(|object| subscriber(&Delta::Added(object)));
        });
        subscribers.push(subscriber);
        self.shared.decoded.lock().take();
    }

    /// The current objects as one event, and a receiver of all later events. Unlike a subscriber, it can be dropped.
    pub(crate) fn follow(&self) -> (SourceEvent, broadcast::Receiver<SourceEvent>) {
        let _no_change = blocking::lock(&self.shared.subscribers);
        let list = SourceEvent::Replace { items: self.list(None), resource_version: self.revision() };
        let mut followers = self.shared.followers.lock();
        (list, followers.get_or_insert_with(|| broadcast::Sender::new(FOLLOWER_LAG_MAX)).subscribe())
    }

    pub(crate) fn apply(&self, event: SourceEvent) {
        let subscribers = blocking::lock(&self.shared.subscribers);
        if let Some(followers) = &*self.shared.followers.lock() {
            // This fails only while there is no follower.
            let _ = followers.send(event.clone());
        }

        let notify = |delta: Delta| {
            subscribers.iter().for_each(|f| f(&delta));
            if let Delta::Updated { old, .. } | Delta::Deleted(old) = &delta {
                self.forget_views(old);
            }
        };
        // Before subscribers are notified, so that the work they queue finds it.
        let advance = |revision: u64| {
            let mut state = self.shared.state.write();
            state.revision = state.revision.max(revision);
        };
        match event {
            SourceEvent::Applied(new) => {
                let delta = self.shared.state.write().put(new);
                advance(delta.object().resource_version);
                notify(delta);
            }
            SourceEvent::Deleted(last) => {
                let known = self.shared.state.write().remove(&last);
                advance(last.resource_version);
                if let Some(known) = known {
                    self.forget_views(&known);
                    notify(Delta::Deleted(last));
                }
            }
            SourceEvent::Replace { items, resource_version } => {
                blocking::run(items.len() >= MANY_OBJECTS, || {
                    let deltas = self.shared.state.write().replace(items, resource_version);
                    deltas.into_iter().for_each(notify);
                });
                self.shared.synced.send_if_modified(|s| !std::mem::replace(s, true));
            }
            SourceEvent::Bookmark(revision) => advance(revision),
        }
        self.shared.decoded.lock().take();
    }
}

fn owner_uids(object: &Encoded) -> Vec<String> {
    object.attributes.owners.iter().map(|o| o.uid.to_string()).collect()
}

fn label_keys(object: &Encoded) -> Vec<String> {
    object.attributes.labels.iter().map(|(key, value)| label_key(object.namespace(), key, value)).collect()
}

fn service_of_slice(slice: &Encoded) -> Vec<String> {
    let name = slice.attributes.label(SERVICE_LABEL);
    name.map(|name| format!("{}/{name}", slice.namespace())).into_iter().collect()
}

/// An informer that decodes on demand. Cheap to clone.
pub struct Informer<K> {
    raw: RawInformer,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Informer { raw: self.raw.clone(), kind: PhantomData }
    }
}

impl<K> std::ops::Deref for Informer<K> {
    type Target = RawInformer;
    fn deref(&self) -> &RawInformer {
        &self.raw
    }
}

impl<K: DeserializeOwned> Informer<K> {
    pub fn new(raw: RawInformer) -> Informer<K> {
        Informer { raw, kind: PhantomData }
    }

    pub fn raw(&self) -> &RawInformer {
        &self.raw
    }

    pub fn get_typed(&self, namespace: &str, name: &str) -> Option<K> {
        self.raw.get(namespace, name).and_then(|o| self.decode(&o))
    }

    /// As [`RawInformer::get_key`], decoded.
    pub fn get_key_typed(&self, key: &str) -> Option<K> {
        self.raw.get_key(key).and_then(|o| self.decode(&o))
    }

    pub fn list_typed(&self, namespace: Option<&str>) -> Vec<K> {
        self.raw.list(namespace).iter().filter_map(|o| self.decode(o)).collect()
    }

    pub fn by_index_typed(&self, name: &str, key: &str) -> Vec<K> {
        self.raw.by_index(name, key).iter().filter_map(|o| self.decode(o)).collect()
    }

    /// Decodes an object of this informer. One that does not decode is logged and skipped: it must not stop work
    /// on the others.
    pub fn decode(&self, object: &Encoded) -> Option<K> {
        object.decode().inspect_err(|error| self.raw.log_undecodable(object, error)).ok()
    }

    /// As [`Informer::decode`], with [`Encoded::decode_without_managed_fields`].
    pub fn decode_without_managed_fields(&self, object: &Encoded) -> Option<K> {
        self.raw.decode_part(object)
    }

    /// As [`Informer::decode`], for subscribers: however many read a change, it is decoded once.
    pub fn decode_shared(&self, object: &Arc<Encoded>) -> Option<Arc<K>>
    where
        K: Send + Sync + 'static,
    {
        let mut last = self.raw.shared.decoded.lock();
        if let Some((source, typed)) = &*last
            && Arc::ptr_eq(source, object)
            && let Ok(typed) = typed.clone().downcast()
        {
            return Some(typed);
        }
        let typed = Arc::new(self.decode(object)?);
        *last = Some((object.clone(), typed.clone()));
        Some(typed)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures::StreamExt;
    use futures::stream::BoxStream;
    use k8s_openapi::api::core::v1::ConfigMap;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{Informers, WatchSource};

    struct FakeSource(Mutex<Option<mpsc::UnboundedReceiver<SourceEvent>>>);

    impl WatchSource for FakeSource {
        fn list_watch(&self, _: &Resource, _: &Selection) -> BoxStream<'static, SourceEvent> {
            UnboundedReceiverStream::new(self.0.lock().take().expect("one informer per resource")).boxed()
        }
    }

    fn object(namespace: &str, name: &str, owner: &str, rv: u64) -> Arc<Encoded> {
        let body = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {
            "name": name, "namespace": namespace, "uid": format!("{namespace}-{name}"),
            "ownerReferences": [{"uid": owner, "kind": "K", "name": "o", "apiVersion": "v1"}]}});
        Arc::new(Encoded::new(Bytes::from(body.to_string()), rv, |_| vec![]).unwrap())
    }

    fn names(objects: &[Arc<Encoded>]) -> Vec<String> {
        objects.iter().map(|o| o.key()).collect()
    }

    #[test]
    fn conditions_without_a_time_are_read() {
        use k8s_openapi::api::core::v1::Service;
        let body = serde_json::json!({"metadata": {"name": "s", "creationTimestamp": null}, "status": {"conditions": [
            {"type": "A", "status": "True", "reason": "", "message": "", "lastTransitionTime": null}]}});
        let object = Encoded::new(Bytes::from(body.to_string()), 1, |_| vec![]).unwrap();
        let service: Service = object.decode().unwrap();
        assert_eq!(service.metadata.creation_timestamp, None);
        assert_eq!(service.status.unwrap().conditions.unwrap()[0].type_, "A");
    }

    #[test]
    fn subscribers_share_one_decoded_object_for_each_change() {
        let informer =
            Informer::<ConfigMap>::new(RawInformer::new(Resource::of::<ConfigMap>(), Selection::all()));
        let received = Arc::new(Mutex::new(Vec::new()));
        for _ in 0..2 {
            let (received, typed) = (received.clone(), informer.clone());
            informer.subscribe(move |delta| received.lock().extend(typed.decode_shared(delta.object())));
        }
        for version in [1, 2] {
            informer.apply(SourceEvent::Applied(object("a", "x", "u", version)));
            let [first, second] = std::mem::take(&mut *received.lock()).try_into().unwrap();
            assert!(Arc::ptr_eq(&first, &second));
            assert_eq!(first.metadata.resource_version, Some(version.to_string()));
            assert_eq!(Arc::strong_count(&first), 2, "the informer keeps no decoded object");
        }
    }

    #[tokio::test]
    async fn source_events_update_the_cache_and_notify_subscribers() {
        let (sender, receiver) = mpsc::unbounded_channel();
        let source = FakeSource(Mutex::new(Some(receiver)));
        let informers = Informers::new(CancellationToken::new());
        let resource = Resource::of::<ConfigMap>();
        let start = || informers.informer(&source, resource.clone(), Selection::all());
        let informer = Informer::<ConfigMap>::new(start());
        let again = start();
        assert_eq!(informers.len(), 1);
        assert!(!informer.has_synced());

        let (seen, mut received) = mpsc::unbounded_channel();
        again.subscribe(move |delta| {
            let kind = match delta {
                Delta::Added(_) => "+",
                Delta::Updated { .. } => "~",
                Delta::Deleted(_) => "-",
            };
            seen.send(format!("{kind}{}", delta.key())).unwrap();
        });
        let replace = |items, resource_version| SourceEvent::Replace { items, resource_version };
        let initial = vec![object("b", "x", "u1", 1), object("a", "y", "u1", 2), object("a", "x", "u2", 3)];
        sender.send(replace(initial, 3)).unwrap();
        informer.synced().await;
        assert_eq!(names(&informer.list(None)), ["a/x", "a/y", "b/x"]);
        assert_eq!(names(&informer.list(Some("a"))), ["a/x", "a/y"]);
        assert_eq!(names(&informer.by_index(NAMESPACE_INDEX, "b")), ["b/x"]);
        assert_eq!(names(&informer.by_owner("u1")), ["a/y", "b/x"]);

        sender.send(SourceEvent::Applied(object("a", "x", "u1", 4))).unwrap();
        sender.send(SourceEvent::Deleted(object("b", "x", "u1", 5))).unwrap();
        sender.send(replace(vec![object("a", "x", "u1", 4), object("c", "z", "u1", 7)], 9)).unwrap();
        let mut all = vec![];
        for _ in 0..7 {
            all.push(tokio::time::timeout(Duration::from_secs(5), received.recv()).await.unwrap().unwrap());
        }
        assert_eq!(all, ["+b/x", "+a/y", "+a/x", "~a/x", "-b/x", "+c/z", "-a/y"]);
        assert_eq!(names(&informer.by_owner("u1")), ["a/x", "c/z"]);
        assert!(informer.by_owner("u2").is_empty());
        let typed = informer.get_typed("a", "x").unwrap();
        assert_eq!(typed.metadata.resource_version.as_deref(), Some("4"));

        // A late subscriber receives the existing objects.
        let count = Arc::new(Mutex::new(0));
        let counted = count.clone();
        informer.subscribe(move |_| *counted.lock() += 1);
        assert_eq!(*count.lock(), 2);
        informers.shutdown(Duration::from_secs(5)).await;
    }

    fn labelled(namespace: &str, name: &str, labels: serde_json::Value, rv: u64) -> SourceEvent {
        let body = serde_json::json!({"metadata": {"name": name, "namespace": namespace, "labels": labels}});
        SourceEvent::Applied(Arc::new(Encoded::new(body.to_string().into(), rv, |_| vec![]).unwrap()))
    }

    #[test]
    fn selecting_by_the_index_equals_a_scan_while_labels_change() {
        let informer = RawInformer::new(Resource::of::<ConfigMap>(), Selection::all());
        let selectors =
            ["", "app=a1", "app=a1,tier=t0", "app in (a2,a0)", "app!=a1", "tier", "app=none", "!tier,app=a0"];
        for step in 0..120u64 {
            let mut labels = serde_json::json!({"app": format!("a{}", step % 7 % 3)});
            if step % 5 > 0 {
                labels["tier"] = format!("t{}", step % 11 % 2).into();
            }
            informer.apply(labelled(["x", "y"][step as usize % 2], &format!("o{}", step % 13), labels, step));
            if step % 17 == 16 {
                informer.apply(SourceEvent::Deleted(informer.list(None).remove(0)));
            }
            for selector in selectors.map(|text| LabelSelector::parse(text).unwrap()) {
                let mut scanned = informer.list(Some("x"));
                scanned.retain(|object| selector.matches(&object.attributes));
                assert_eq!(names(&informer.select("x", &selector)), names(&scanned), "{selector} at {step}");
            }
        }
        assert!(informer.select("x", &LabelSelector::nothing()).is_empty());
    }

    #[test]
    fn a_view_is_decoded_once_and_goes_with_its_revision() {
        let informer = RawInformer::new(Resource::of::<ConfigMap>(), Selection::all());
        let view = |object: &Arc<Encoded>| informer.view::<ConfigMap>(object).unwrap();
        let ends = [
            SourceEvent::Applied(object("a", "x", "u", 2)),
            SourceEvent::Deleted(object("a", "x", "u", 3)),
            SourceEvent::Replace { items: vec![], resource_version: 4 },
        ];
        for (end, revision) in ends.into_iter().zip(2..) {
            let first = object("a", "x", "u", 1);
            informer.apply(SourceEvent::Applied(first.clone()));
            let kept = view(&first);
            assert!(Arc::ptr_eq(&kept, &view(&first)));
            informer.apply(end);
            assert_eq!((Arc::strong_count(&kept), informer.revision()), (1, revision));
            assert_eq!(Arc::strong_count(&view(&first)), 1, "a late reader leaves nothing behind");
        }
    }

    #[test]
    fn subscribers_find_the_whole_of_a_list_and_its_revision() {
        let informer = RawInformer::new(Resource::of::<ConfigMap>(), Selection::all());
        informer.apply(SourceEvent::Applied(object("a", "gone", "u", 1)));
        let found = Arc::new(Mutex::new(Vec::new()));
        let (all, cache) = (found.clone(), informer.clone());
        informer.subscribe(move |_| all.lock().push((cache.revision(), names(&cache.list(None)).join(" "))));
        found.lock().clear();
        let items = vec![object("a", "x", "u", 2), object("a", "y", "u", 3)];
        informer.apply(SourceEvent::Replace { items, resource_version: 4 });
        assert_eq!(*found.lock(), vec![(4, "a/x a/y".to_owned()); 3]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_subscriber_works_through_a_long_list() {
        let informer = RawInformer::new(Resource::of::<k8s_openapi::api::core::v1::Pod>(), Selection::all());
        let pod = |number: usize| {
            let body = serde_json::json!({"metadata": {"name": format!("p{number}")}}).to_string();
            Arc::new(Encoded::new(body.into(), 1, |_| vec![]).unwrap())
        };

        // The subscriber goes on only when a task that it has started has run.
        informer.subscribe(|delta| {
            if delta.object().name() == "p0" {
                let (ran, has_run) = std::sync::mpsc::channel();
                tokio::spawn(async move { ran.send(()) });
                has_run.recv_timeout(std::time::Duration::from_secs(30)).unwrap();
            }
        });
        let list = SourceEvent::Replace { items: (0..MANY_OBJECTS).map(pod).collect(), resource_version: 1 };
        let fed = informer.clone();
        tokio::spawn(async move { fed.apply(list) }).await.unwrap();
        assert!(informer.has_synced());
    }
}
