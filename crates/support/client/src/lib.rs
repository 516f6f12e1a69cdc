//! The Kubernetes client library of Isopod's components, the counterpart of client-go: a typed client (in-process or
//! HTTPS), shared informers with indexes, work queues, leader election and event recording.
//!
//! Components know nothing of the transport. In the API server's process, the informers are fed the API server's own
//! bytes. Over the network, the same informers run on list and watch.
//!
//! Informers hold encoded bytes. A consumer that needs a few fields of many objects at each change has two choices. It
//! keeps its own *projection* of these fields, or it reads a `view`, which is decoded once for each revision and
//! shared. Subscribers that need the typed object can share one copy for each change (`decode_shared`). `select` finds
//! objects by a label selector, and `SelectorIndex` finds selectors by labels, both without a scan.
//!
//! `run_workers` runs each reconciliation in a span and logs its writes, Events and retries, so a controller logs
//! only its decisions.
//!
//! # Invariants
//!
//! - Names enter URLs only through `Api` or `path`.
//! - No informer stores whole typed objects.

#![forbid(unsafe_code)]

mod alone;
mod any_version;
mod api;
pub mod blocking;
mod cert_reload;
mod client;
mod connection;
mod error;
mod event_correlation;
mod event_recorder;
mod follower;
mod informer;
mod informers;
mod json_api;
pub mod kubeconfig;
mod leader_election;
pub mod node_identity;
pub mod path;
pub mod pod_admission;
mod projection;
mod queue_metrics;
mod remote;
mod renewal;
mod request_metrics;
mod resource;
mod retry;
mod selector_index;
mod service_accounts;
#[doc(hidden)]
pub mod shared_codecs;
mod source;
mod store;
mod tls;
mod work_queue;
mod workers;
mod write_sink;

pub use alone::Alone;
pub use any_version::AnyVersion;
pub use api::Api;
pub use client::Client;
pub use connection::{connect, connect_for_uploads, connect_to_webhook};
pub use error::ClientError;
pub use event_recorder::{EventRecorder, EventType, reference, reference_to};
pub use informer::{Delta, Informer, NAMESPACE_INDEX, OWNER_INDEX, RawInformer, SERVICE_INDEX};
pub use informers::Informers;
pub use json_api::{ApiError, JsonApi, Kind, Pages, unless_absent, view};
pub use leader_election::{LeaderElection, LeaderElector};
pub use outbound::system_authorities;
pub use projection::Projection;
pub use queue_metrics::QueueMetrics;
pub use remote::RemoteSource;
pub use renewal::until_renewal;
pub use request_metrics::RequestMetrics;
pub use resource::{Resource, Selection};
pub use selector_index::SelectorIndex;
pub use service_accounts::ServiceAccounts;
pub use source::{SourceEvent, WatchSource};
pub use tls::{client_certificate, tls_config};
pub use work_queue::WorkQueue;
pub use workers::activity::LoggedWrite;
pub use workers::run_workers;
pub use write_sink::WriteSink;
