//! Config maps and secrets that pods refer to. They are watched one by one for as long as some pod uses them, since a
//! node may see no others; a change wakes the pods.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use client::{Client, RawInformer, Resource, Selection};
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;

use crate::model::pods::PodHandle;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    ConfigMap,
    Secret,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::ConfigMap => "configmap",
            Kind::Secret => "secret",
        }
    }

    fn resource(self) -> Resource {
        let plural = match self {
            Kind::ConfigMap => "configmaps",
            Kind::Secret => "secrets",
        };
        Resource::new("", "v1", plural)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to sync {} cache: timed out waiting for {namespace}/{name}", kind.name())]
    NotSynced { kind: Kind, namespace: String, name: String },
    #[error(transparent)]
    Api(Box<kube::Error>),
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
}

pub type Data = BTreeMap<String, Vec<u8>>;
type Key = (Kind, String, String);
pub(super) type Users = Arc<Mutex<HashMap<String, Weak<PodHandle>>>>;

pub(super) struct Watched {
    pub informer: RawInformer,
    pub users: Users,
}

impl Watched {
    /// Wakes the users at each change that the informer sees.
    pub fn new(informer: RawInformer) -> Watched {
        let users: Users = Arc::default();
        let subscribers = users.clone();
        informer.subscribe(move |_| {
            for user in subscribers.lock().values().filter_map(Weak::upgrade) {
                user.objects_changed();
            }
        });
        Watched { informer, users }
    }
}

pub struct Objects {
    client: Client,
    watched: Mutex<HashMap<Key, Watched>>,
}

/// The longest to wait for an object's first listing.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

impl Objects {
    pub fn new(client: Client) -> Objects {
        Objects { client, watched: Mutex::new(HashMap::new()) }
    }

    /// The components of a process share the informer of a selection. The empty label selector matches everything, and
    /// makes this one the kubelet's own to stop.
    fn selection(namespace: &str, name: &str) -> Selection {
        Selection::namespace(namespace).with_name(name).with_labels("")
    }

    /// Keeps the object in the cache until `pod` is released, and wakes the pod when it changes.
    pub fn keep(&self, pod: &Arc<PodHandle>, kind: Kind, namespace: &str, name: &str) -> RawInformer {
        let mut watched = self.watched.lock();
        let key = (kind, namespace.to_owned(), name.to_owned());
        let entry = watched.entry(key).or_insert_with(|| {
            Watched::new(self.client.raw_informer(kind.resource(), Self::selection(namespace, name)))
        });
        entry.users.lock().insert(pod.uid.clone(), Arc::downgrade(pod));
        entry.informer.clone()
    }

    /// The object's current data; `None` if it does not exist. From now on `pod` is woken when it changes.
    pub async fn watch(
        &self,
        pod: &Arc<PodHandle>,
        kind: Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Data>, Error> {
        let informer = self.keep(pod, kind, namespace, name);
        if tokio::time::timeout(SYNC_TIMEOUT, informer.synced()).await.is_err() {
            return Err(Error::NotSynced { kind, namespace: namespace.to_owned(), name: name.to_owned() });
        }
        match informer.get(namespace, name) {
            Some(object) => decode(&object.body, true).map(Some),
            None => Ok(None),
        }
    }

    /// The object's data for variables, which a config map's `binaryData` is not. Waits for no watch.
    pub async fn get(&self, kind: Kind, namespace: &str, name: &str) -> Result<Option<Data>, Error> {
        self.read(kind, namespace, name, |body| decode(body, false)).await
    }

    /// The UID and data of a secret for pulling images. Waits for no watch.
    pub async fn pull_secret(&self, namespace: &str, name: &str) -> Result<Option<(String, Data)>, Error> {
        let decode = |body: &[u8]| {
            let secret: Secret = apimachinery::object::read(body)?;
            let data = secret.data.into_iter().flatten().map(|(key, value)| (key, value.0));
            Ok((secret.metadata.uid.unwrap_or_default(), data.collect()))
        };
        self.read(Kind::Secret, namespace, name, decode).await
    }

    /// From the object's watch, or else from the API server.
    async fn read<T>(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
        decode: fn(&[u8]) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let known = self
            .watched
            .lock()
            .get(&(kind, namespace.to_owned(), name.to_owned()))
            .map(|w| w.informer.clone())
            .filter(RawInformer::has_synced);
        if let Some(informer) = &known
            && let Some(object) = informer.get(namespace, name)
        {
            return decode(&object.body).map(Some);
        }
        let path = kind.resource().object_path(Some(namespace), name).map_err(|e| Error::Api(Box::new(e)))?;
        let request = http::Request::get(path).body(vec![])?;
        match self.client.kube().request_text(request).await {
            Ok(text) => decode(text.as_bytes()).map(Some),
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
            // The watch knows of none, so an optional one holds up no container during an outage.
            Err(_) if known.is_some() => Ok(None),
            Err(error) => Err(Error::Api(Box::new(error))),
        }
    }

    /// Forgets that the pod uses anything.
    pub fn release(&self, uid: &str) {
        self.watched.lock().retain(|(kind, namespace, name), watched| {
            let mut users = watched.users.lock();
            users.remove(uid);
            if users.is_empty() {
                self.client.informers().stop(&kind.resource(), &Self::selection(namespace, name));
            }
            !users.is_empty()
        });
    }
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Wire {
    kind: Option<String>,
    data: Option<BTreeMap<String, String>>,
    binary_data: Option<BTreeMap<String, String>>,
}

fn decode(body: &[u8], with_binary_data: bool) -> Result<Data, Error> {
    let wire: Wire = apimachinery::object::read(body)?;
    let secret = wire.kind.as_deref() == Some("Secret");
    let bytes = |text: String| BASE64.decode(text);
    let mut data = Data::new();
    for (key, value) in wire.data.into_iter().flatten() {
        data.insert(key, if secret { bytes(value)? } else { value.into_bytes() });
    }
    for (key, value) in wire.binary_data.filter(|_| with_binary_data).into_iter().flatten() {
        data.insert(key, bytes(value)?);
    }
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    use apimachinery::object::Encoded;
    use client::{Informers, SourceEvent, WatchSource};
    use futures::stream::BoxStream;
    use kube::client::Body;
    use tokio_util::sync::CancellationToken;

    struct Silent;

    impl WatchSource for Silent {
        fn list_watch(&self, _: &Resource, _: &Selection) -> BoxStream<'static, SourceEvent> {
            Box::pin(futures::stream::pending())
        }
    }

    #[test]
    fn binary_data_is_for_volumes_only() {
        let body = br#"{"kind": "ConfigMap", "data": {"a": "1"}, "binaryData": {"b": "AA=="}}"#;
        let keys = |binary| decode(body, binary).unwrap().into_keys().collect::<Vec<_>>();
        assert_eq!(keys(true), ["a", "b"]);
        assert_eq!(keys(false), ["a"]);
    }

    #[tokio::test]
    async fn a_pod_that_ends_does_not_stop_the_watch_of_another_component() {
        let service = tower::service_fn(|_: http::Request<Body>| {
            std::future::pending::<Result<http::Response<Body>, kube::Error>>()
        });
        let informers = Informers::new(CancellationToken::new());
        let client =
            Client::new(kube::Client::new(service, "default"), Arc::new(Silent), informers.clone(), "test");
        let _other =
            client.raw_informer(Kind::ConfigMap.resource(), Selection::namespace("ns").with_name("shared"));
        let pod = serde_json::json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}});
        let pod = Arc::new(Encoded::with_value(pod.to_string().into(), 1, &pod, vec![]));
        let (pod, objects) = (Arc::new(PodHandle::new(pod, false)), Objects::new(client));
        let _own = objects.keep(&pod, Kind::ConfigMap, "ns", "shared");
        objects.release(&pod.uid);
        assert_eq!(informers.len(), 1);
    }
}
