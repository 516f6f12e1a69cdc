//! Recording core/v1 Events.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::request::Error as RequestError;
use serde_json::json;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::WriteSink;
use crate::event_correlation::{Correlator, Occurrence, Verdict};
use crate::path::escaped;

/// By default this many events wait to be written; more are dropped.
pub(crate) const QUEUE: usize = 1000;
/// The maximum size of an Event's message.
const MESSAGE_BYTES_MAX: usize = 1024;
/// How often the correlator is cleaned up, while it holds anything.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    pub fn as_str(self) -> &'static str {
        match self {
            EventType::Normal => "Normal",
            EventType::Warning => "Warning",
        }
    }
}

/// The reference an Event carries to a typed object.
pub fn reference<K: kube::Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    ObjectReference { resource_version: object.meta().resource_version.clone(), ..object.object_ref(&()) }
}

/// The reference an Event carries to an object whose kind the caller knows.
pub fn reference_to(object: &Encoded, api_version: &str, kind: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some(api_version.to_owned()),
        kind: Some(kind.to_owned()),
        namespace: Some(object.namespace().to_owned()).filter(|n| !n.is_empty()),
        name: Some(object.name().to_owned()),
        uid: Some(object.uid().to_owned()),
        resource_version: Some(object.resource_version.to_string()),
        field_path: None,
    }
}

struct Record {
    regarding: ObjectReference,
    event_type: EventType,
    reason: String,
    message: String,
    at: Timestamp,
}

/// Writes Events in the background, deduplicated and rate limited. Cheap to clone; never blocks its caller.
#[derive(Clone)]
pub struct EventRecorder {
    queue: mpsc::Sender<Record>,
}

impl EventRecorder {
    pub(crate) fn start(
        sink: Arc<dyn WriteSink>,
        component: String,
        host: String,
        capacity: usize,
        tasks: &TaskTracker,
        shutdown: CancellationToken,
    ) -> EventRecorder {
        let (queue, records) = mpsc::channel(capacity.max(1));
        let writer = Writer { sink, component, host, correlator: Correlator::default() };
        tasks.spawn(async move {
            shutdown.run_until_cancelled(writer.run(records)).await;
        });
        EventRecorder { queue }
    }

    pub fn event(
        &self,
        regarding: &ObjectReference,
        event_type: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let slot = match self.queue.try_reserve() {
            Ok(slot) => slot,
            Err(TrySendError::Full(())) => {
                return tracing::debug!(reason, "event queue is full; dropping an event");
            }
            Err(TrySendError::Closed(())) => return,
        };
        let mut message: String = message.into();
        if message.len() > MESSAGE_BYTES_MAX {
            let mut end = MESSAGE_BYTES_MAX - 4;
            while !message.is_char_boundary(end) {
                end -= 1;
            }
            message.truncate(end);
            message.push_str(" ...");
        }
        crate::workers::activity::log_event(regarding, reason, &message);

        let record = Record {
            regarding: regarding.clone(),
            event_type,
            reason: reason.to_owned(),
            message,
            at: Timestamp::now(),
        };
        slot.send(record);
    }

    pub fn normal(&self, regarding: &ObjectReference, reason: &str, message: impl Into<String>) {
        self.event(regarding, EventType::Normal, reason, message);
    }

    pub fn warning(&self, regarding: &ObjectReference, reason: &str, message: impl Into<String>) {
        self.event(regarding, EventType::Warning, reason, message);
    }
}

struct Writer {
    sink: Arc<dyn WriteSink>,
    component: String,
    host: String,
    correlator: Correlator,
}

impl Writer {
    async fn run(mut self, mut records: mpsc::Receiver<Record>) {
        let mut timer = std::pin::pin!(tokio::time::sleep(EXPIRE_INTERVAL));
        let mut has_history = false;
        loop {
            tokio::select! {
                biased;
                record = records.recv() => {
                    let Some(record) = record else { return };
                    self.write(record).await;
                    has_history = true;
                }
                () = &mut timer, if has_history => {
                    has_history = self.correlator.expire(Timestamp::now());
                    timer.as_mut().reset(Instant::now() + EXPIRE_INTERVAL);
                }
            }
        }
    }

    async fn write(&mut self, record: Record) {
        let occurrence = occurrence(&record);
        let namespace = record.regarding.namespace.clone().unwrap_or_else(|| "default".to_owned());
        let events =
            kube::core::Request::new(["/api/v1/namespaces/", &escaped(&namespace), "/events"].concat());
        let message = match self.correlator.correlate(&occurrence, record.at) {
            Verdict::Drop => return,
            Verdict::Create { message } => message,
            Verdict::Count { first, count, message } => {
                let name = event_name(&record.regarding, first);
                let patch = json!({"count": count, "message": message, "lastTimestamp": Time(whole_seconds(record.at))});
                match self.send(events.patch(&name, &PatchParams::default(), &Patch::Strategic(patch))).await
                {
                    Ok(_) => return,
                    Err(kube::Error::Api(status)) if status.is_not_found() => {
                        self.correlator.lost(&occurrence, &message);
                        message
                    }
                    Err(error) => {
                        tracing::debug!(%error, reason = record.reason, "failed to update the count of an event");
                        return;
                    }
                }
            }
        };
        let event = self.event(&record, &namespace, &message);
        let body = serde_json::to_vec(&event).map_err(RequestError::SerializeBody);
        match self.send(body.and_then(|body| events.create(&PostParams::default(), body))).await {
            Ok(_) => self.correlator.created(&occurrence, &message, record.at),
            // Terminating namespaces reject new events.
            Err(error) => tracing::debug!(%error, reason = record.reason, "failed to write an event"),
        }
    }

    async fn send(&self, request: Result<http::Request<Vec<u8>>, RequestError>) -> kube::Result<()> {
        self.sink.write(request.map_err(kube::Error::BuildRequest)?).await
    }

    fn event(&self, record: &Record, namespace: &str, message: &str) -> Event {
        let at = Some(Time(whole_seconds(record.at)));
        Event {
            metadata: ObjectMeta {
                name: Some(event_name(&record.regarding, record.at)),
                namespace: Some(namespace.to_owned()),
                ..ObjectMeta::default()
            },
            involved_object: record.regarding.clone(),
            reason: Some(record.reason.clone()),
            message: Some(message.to_owned()),
            type_: Some(record.event_type.as_str().to_owned()),
            first_timestamp: at.clone(),
            last_timestamp: at,
            count: Some(1),
            source: Some(EventSource {
                component: Some(self.component.clone()),
                host: Some(self.host.clone()).filter(|h| !h.is_empty()),
            }),
            reporting_component: Some(self.component.clone()),
            reporting_instance: Some(self.host.clone()),
            ..Event::default()
        }
    }
}

fn event_name(regarding: &ObjectReference, first: Timestamp) -> String {
    format!("{}.{:x}", regarding.name.as_deref().unwrap_or_default(), first.as_nanosecond())
}

fn whole_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

fn occurrence(record: &Record) -> Occurrence {
    let r = &record.regarding;
    let parts = [&r.kind, &r.namespace, &r.name, &r.uid, &r.api_version, &r.field_path];
    Occurrence {
        object: parts.map(|p| p.as_deref().unwrap_or_default()).join("/"),
        event_type: record.event_type.as_str().to_owned(),
        reason: record.reason.clone(),
        message: record.message.clone(),
    }
}
