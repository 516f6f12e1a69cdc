//! State shared by all requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Method;
use parking_lot::RwLock;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::server::TlsStream;

use crate::aggregation::Aggregator;
use crate::audit::Audit;
use crate::backlog::Backlog;
use crate::config::Config;
use crate::discovery::documents::Documents;
use crate::encryption::Encrypted;
use crate::flow_control::FlowControl;
use crate::http::browsers::Browsers;
use crate::http::streaming::{self, StreamingHandler};
use crate::interfaces::{Decision, RequestInfo};
use crate::metrics::Metrics;
use crate::proxy::Kubelets;
use crate::registry::Registry;
use crate::registry::access::Access;
use crate::registry::component_status::{Component, ControlPlane};
use crate::resource_metrics::ResourceMetrics;

/// The most connections that a server accepts. Further clients wait.
pub const CONNECTIONS_MAX: usize = 20_000;

/// A handler for a non-Kubernetes path: method and body in, JSON out.
pub type Extension = Box<dyn Fn(Method, Bytes) -> BoxFuture<'static, Result<Value, Status>> + Send + Sync>;

/// A request for the path of a [`Reader`].
pub struct Asked {
    pub method: Method,
    pub query: String,
    pub body: Bytes,
    pub user: UserInfo,
    pub server: Arc<Server>,
    pub(crate) impersonation: Option<Box<Impersonation>>,
    pub(crate) certificates: Option<Arc<[Vec<u8>]>>,
}

/// Who acts as the user of a request, and the headers with which they asked for that.
pub(crate) struct Impersonation {
    pub requestor: UserInfo,
    pub headers: http::HeaderMap,
}

impl Asked {
    /// Whether the same client, with the same headers, would be allowed `request`. The rights of `user` do not settle
    /// that: a constrained impersonation holds only for the request for which it was authorized.
    pub async fn allows(&self, request: &RequestInfo) -> bool {
        let Ok(policy) = self.server.registry.policy() else { return false };

        let user = match self.impersonation.as_deref() {
            None => self.user.clone(),
            Some(Impersonation { requestor, headers }) => {
                match policy.reviews.impersonate(requestor, headers, request).await {
                    Ok(Some(impersonated)) => impersonated.user,
                    Ok(None) | Err(_) => return false,
                }
            }
        };
        policy.authorizer.authorize(&user, request).await == Decision::Allow
    }
}

/// A handler whose answer, a content type and a body, depends on who asks.
pub type Reader =
    Box<dyn Fn(Asked) -> BoxFuture<'static, Result<(&'static str, Bytes), Status>> + Send + Sync>;

/// Serves a whole connection whose client has chosen the handler's ALPN protocol. Nothing on that connection is
/// authenticated or limited by the API server. It must end soon after the server's shutdown has begun.
pub type ProtocolHandler = Box<dyn Fn(TlsStream<TcpStream>) -> BoxFuture<'static, ()> + Send + Sync>;

/// A source of further metric families, in Prometheus' text format.
pub type MetricSource = Box<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

pub struct Server {
    pub registry: Arc<Registry>,
    pub metrics: Metrics,
    /// In-flight limits, used if API Priority and Fairness is disabled.
    pub reading: Arc<Semaphore>,
    pub writing: Arc<Semaphore>,
    pub flow_control: Arc<FlowControl>,
    pub backlog: Arc<Backlog>,
    /// The timeout of requests other than watches and streams.
    pub request_timeout: Duration,
    pub audit: Option<Arc<Audit>>,
    /// The encrypting store, if encryption at rest is configured.
    pub encrypted: Option<Arc<Encrypted>>,
    pub documents: Documents,
    pub kubelets: Kubelets,
    pub aggregator: Aggregator,
    pub resource_metrics: ResourceMetrics,
    pub components: Vec<(&'static str, Component)>,
    /// Flag values by name, for `/flagz`.
    pub flags: BTreeMap<String, String>,
    pub browsers: Browsers,
    /// The probability that a request triggers an HTTP/2 GOAWAY.
    pub goaway_chance: f64,
    pub serves_resource_metrics: bool,
    /// The most requests that one HTTP/2 connection may have open.
    pub http2_streams_max: u32,
    /// Handlers that the embedding program added, by path.
    pub extensions: RwLock<BTreeMap<&'static str, Arc<Extension>>>,
    pub readers: RwLock<BTreeMap<&'static str, Arc<Reader>>>,
    /// Long-running handlers, each for a path and all below it.
    pub streaming_handlers: RwLock<BTreeMap<&'static str, Arc<StreamingHandler>>>,
    /// The handlers of other protocols on the same port, by their ALPN names.
    pub protocol_handlers: RwLock<BTreeMap<&'static [u8], Arc<ProtocolHandler>>>,
    /// What the embedding program adds to `/metrics`.
    pub metric_sources: RwLock<Vec<MetricSource>>,
    /// Paths to which only the user of a static token may post, and that user.
    pub reserved: RwLock<BTreeMap<&'static str, &'static str>>,
}

impl Server {
    pub fn new(
        registry: Arc<Registry>,
        metrics: Metrics,
        kubelets: Kubelets,
        aggregator: Aggregator,
        config: &Config,
        audit: Option<Arc<Audit>>,
        encrypted: Option<Arc<Encrypted>>,
    ) -> Arc<Server> {
        let objects = Arc::new(Access(registry.clone()));
        let flow_control = FlowControl::new(config.flow_control.clone(), objects, &metrics.families);
        Arc::new(Server {
            registry,
            metrics,
            reading: Arc::new(Semaphore::new(config.flow_control.reading_max as usize)),
            writing: Arc::new(Semaphore::new(config.flow_control.writing_max as usize)),
            flow_control,
            backlog: Backlog::new(config.unread_bytes_max),
            request_timeout: config.request_timeout,
            audit,
            encrypted,
            documents: Documents::default(),
            kubelets,
            aggregator,
            resource_metrics: ResourceMetrics::default(),
            components: config.components.clone(),
            flags: config.flags.clone(),
            browsers: config.browsers.clone(),
            goaway_chance: config.goaway_chance,
            serves_resource_metrics: config.serves_resource_metrics,
            http2_streams_max: config.http2_streams_max,
            extensions: RwLock::default(),
            readers: RwLock::default(),
            streaming_handlers: RwLock::default(),
            protocol_handlers: RwLock::default(),
            metric_sources: RwLock::default(),
            reserved: RwLock::default(),
        })
    }

    pub(crate) fn streaming_handler(&self, info: &RequestInfo) -> Option<Arc<StreamingHandler>> {
        if info.is_resource {
            return None;
        }

        // In reverse order, the longest matching root comes first.
        let handlers = self.streaming_handlers.read();
        let found = handlers.iter().rev().find(|(root, _)| streaming::is_within(&info.path, root));
        found.map(|(_, handler)| handler.clone())
    }

    pub fn control_plane(&self) -> ControlPlane<'_> {
        ControlPlane { components: &self.components, kubelets: &self.kubelets, store: &*self.registry.store }
    }
}
