//! The handle a component holds to the API.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::NamespaceResourceScope;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::cert_reload::{self, ReloadingConnection};
use crate::follower::SharedSource;
use crate::{
    Api, ClientError, EventRecorder, Informer, Informers, RawInformer, RemoteSource, RequestMetrics,
    Resource, Selection, WatchSource, WriteSink,
};

/// The retry interval for discovering whether a kind is served.
const SERVES_RETRY: Duration = Duration::from_secs(1);
/// After this many attempts, Forbidden is treated as final.
const FORBIDDEN_MAX: u32 = 10;

/// A connection over HTTPS that names the component as its user agent.
fn open(mut config: kube::Config, component: &str) -> Result<kube::Client, ClientError> {
    if let Ok(agent) =
        http::HeaderValue::from_bytes(format!("{component}/{}", env!("CARGO_PKG_VERSION")).as_bytes())
    {
        config.headers.push((http::header::USER_AGENT, agent));
    }
    let url = config.cluster_url.to_string();
    crate::connect(config).map_err(|source| ClientError::Connect { url, source })
}

/// A component's connection under its own identity. Cheap to clone; informers are shared with every other client
/// made over the same [`Informers`].
#[derive(Clone)]
pub struct Client {
    kube: kube::Client,
    source: Arc<dyn WatchSource>,
    informers: Informers,
    user_agent: Arc<str>,
    writes: Arc<dyn WriteSink>,
    requests: Arc<RequestMetrics>,
}

impl Client {
    pub fn new(
        kube: kube::Client,
        source: Arc<dyn WatchSource>,
        informers: Informers,
        user_agent: impl Into<String>,
    ) -> Client {
        Client {
            writes: Arc::new(kube.clone()),
            kube,
            source,
            informers,
            user_agent: user_agent.into().into(),
            requests: RequestMetrics::of_process().clone(),
        }
    }

    /// Replaces the transport of [`Client::write`] and of events by a cheaper one to the same server, with the same identity.
    pub fn with_write_sink(self, writes: Arc<dyn WriteSink>) -> Client {
        Client { writes, ..self }
    }

    /// For a transport that counts into `requests`, and not into those of the process.
    pub fn with_request_metrics(self, requests: Arc<RequestMetrics>) -> Client {
        Client { requests, ..self }
    }

    pub fn request_metrics(&self) -> &Arc<RequestMetrics> {
        &self.requests
    }

    /// Sends a request and discards the object in the response.
    pub fn write(&self, request: http::Request<Vec<u8>>) -> BoxFuture<'_, kube::Result<()>> {
        self.writes.write(request)
    }

    /// An HTTPS client for the kubeconfig's current context. `component` is its user agent.
    pub async fn from_kubeconfig(path: impl AsRef<Path>, component: &str) -> Result<Client, ClientError> {
        Client::from_kubeconfig_at(path.as_ref(), None, component).await
    }

    /// As [`Client::from_kubeconfig`], for `server` instead of the kubeconfig's own if there is one.
    pub async fn from_kubeconfig_at(
        path: &Path,
        server: Option<http::Uri>,
        component: &str,
    ) -> Result<Client, ClientError> {
        let adjust = move |config: &mut kube::Config| {
            if let Some(server) = &server {
                config.cluster_url = server.clone();
            }
        };
        Client::from_adjusted_kubeconfig(path, component, None, adjust).await
    }

    /// As [`Client::from_kubeconfig`], with the changes of `adjust`. It is called anew whenever `followed` or a file of
    /// the kubeconfig's certificate changes.
    pub async fn from_adjusted_kubeconfig(
        path: &Path,
        component: &str,
        followed: Option<PathBuf>,
        adjust: impl Fn(&mut kube::Config) + Clone + Send + Sync + 'static,
    ) -> Result<Client, ClientError> {
        let config = cert_reload::load(path).await?;
        let agent = component.to_owned();
        let open = move |mut config: kube::Config| {
            adjust(&mut config);
            open(config, &agent)
        };
        let Some(renewed) = ReloadingConnection::new(path, &config, followed, open.clone())? else {
            return Ok(Client::over(open(config)?, component));
        };
        let renewed = Arc::new(renewed);
        let service = tower::service_fn(move |request| {
            let renewed = renewed.clone();
            async move { renewed.client().await.send(request).await }
        });
        Ok(Client::over(kube::Client::new(service, config.default_namespace), component))
    }

    /// A client over HTTPS. `component` is its user agent.
    pub fn from_config(config: kube::Config, component: &str) -> Result<Client, ClientError> {
        Ok(Client::over(open(config, component)?, component))
    }

    fn over(kube: kube::Client, component: &str) -> Client {
        let source = Arc::new(RemoteSource::new(kube.clone()));
        Client::new(kube, source, Informers::new(CancellationToken::new()), component)
    }

    /// A client that writes over another connection and reads through the same informers.
    pub(crate) fn acting_as(&self, kube: kube::Client, user_agent: &str) -> Client {
        Client::new(kube, self.source.clone(), self.informers.clone(), user_agent)
    }

    pub fn kube(&self) -> kube::Client {
        self.kube.clone()
    }

    pub fn user_agent(&self) -> &str {
        &self.user_agent
    }

    pub fn informers(&self) -> &Informers {
        &self.informers
    }

    /// A resource over all namespaces, or a cluster-scoped one.
    pub fn all<K>(&self) -> Api<K>
    where
        K: kube::Resource<DynamicType = ()>,
    {
        Api::all(self.kube())
    }

    pub fn namespaced<K>(&self, namespace: &str) -> Api<K>
    where
        K: kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.kube(), namespace)
    }

    /// Whether the API server serves an optional kind. Retries until it gets a definite response.
    pub async fn serves<K>(&self) -> bool
    where
        K: kube::Resource<DynamicType = ()>,
    {
        self.serves_resource(&Resource::of::<K>()).await
    }

    /// The resource of `K` if it is served, or else the same in the version `beta` if that is. Retries as [`Client::serves`] does.
    pub async fn stable_or<K>(&self, beta: &str) -> Option<Resource>
    where
        K: kube::Resource<DynamicType = ()>,
    {
        let stable = Resource::of::<K>();
        if self.serves_resource(&stable).await {
            return Some(stable);
        }

        let beta = Resource { version: beta.to_owned(), ..stable };
        self.serves_resource(&beta).await.then_some(beta)
    }

    async fn serves_resource(&self, resource: &Resource) -> bool {
        let (version, plural) = (resource.api_version(), resource.plural.as_str());
        for attempt in 1.. {
            // Use discovery, which is open to all users: the kind itself is forbidden without a role, as when it is
            // disabled.
            match self.kube().list_api_group_resources(&version).await {
                Ok(list) => return list.resources.iter().any(|resource| resource.name == plural),
                Err(kube::Error::Api(status)) if status.code == 404 => return false,
                // A new cluster creates its roles shortly after it starts serving.
                Err(kube::Error::Api(status)) if status.code == 403 && attempt >= FORBIDDEN_MAX => {
                    return false;
                }
                Err(error) => {
                    tracing::debug!(%version, %plural, %error, "resource discovery failed; will be retried");
                    tokio::time::sleep(SERVES_RETRY).await;
                }
            }
        }
        false
    }

    /// The shared informer of a kind; its first user starts it.
    pub fn informer<K>(&self) -> Informer<K>
    where
        K: kube::Resource<DynamicType = ()> + DeserializeOwned + 'static,
    {
        self.informer_selected(Selection::all())
    }

    pub fn informer_selected<K>(&self, selection: Selection) -> Informer<K>
    where
        K: kube::Resource<DynamicType = ()> + DeserializeOwned + 'static,
    {
        Informer::new(self.raw_informer(Resource::of::<K>(), selection))
    }

    pub fn raw_informer(&self, resource: Resource, selection: Selection) -> RawInformer {
        self.informers.informer(&*self.source, resource, selection)
    }

    /// A source for a consumer that keeps its own copy of objects. It repeats the events of a shared informer if one
    /// runs for the same selection, so that they are received once. Otherwise it opens a watch, which ends with its
    /// stream.
    pub fn shared_source(&self) -> Arc<dyn WatchSource> {
        Arc::new(SharedSource { informers: self.informers.clone(), direct: self.source.clone() })
    }

    /// Records Events as `component` on `host` (which may be empty).
    pub fn recorder(&self, component: impl Into<String>, host: impl Into<String>) -> EventRecorder {
        self.recorder_with_capacity(component, host, crate::event_recorder::QUEUE)
    }

    /// As [`Client::recorder`], with room for `capacity` events that wait to be written.
    pub fn recorder_with_capacity(
        &self,
        component: impl Into<String>,
        host: impl Into<String>,
        capacity: usize,
    ) -> EventRecorder {
        EventRecorder::start(
            self.writes.clone(),
            component.into(),
            host.into(),
            capacity,
            self.informers.tasks(),
            self.informers.shutdown_token(),
        )
    }
}
