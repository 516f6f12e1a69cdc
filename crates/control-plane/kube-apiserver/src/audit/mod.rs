//! The audit log: who requested what, and how it ended, as events of `audit.k8s.io/v1`.

mod backend;
mod event;
mod log;
mod options;
mod policy;
mod webhook;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context as _;
use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use http::{HeaderMap, Response, header};
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

pub use event::Format;
pub use log::LogConfig;
pub use options::{Batching, Mode, Options, Truncation};
pub use policy::{Decision, Level, Policy};
pub use webhook::WebhookConfig;

use backend::{Backend, Errors, Sink};
use event::Event;

use crate::authorization::reviews::user_json;
use crate::http::Body;
use crate::interfaces::{self, Impersonated, RequestInfo};
use crate::metrics::{Families, Family};

/// Reads a policy file for [`Config`]. Warnings are logged.
pub fn read_policy(path: &Path) -> anyhow::Result<Vec<u8>> {
    let text = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
    let checked = Policy::read(&text).with_context(|| format!("audit policy file {}", path.display()));
    for warning in checked?.1 {
        tracing::warn!(
            "the audit policy file {} has an unknown or duplicate field, but is still used: {warning}",
            path.display()
        );
    }
    Ok(text)
}

/// The configuration of audit policy and backends.
#[derive(Clone, Debug)]
pub struct Config {
    /// The policy, as YAML.
    pub policy: Vec<u8>,
    pub log: Option<(LogConfig, Options)>,
    pub webhook: Option<WebhookConfig>,
}

impl Config {
    /// A policy, as YAML, that has no backend yet.
    pub fn new(policy: Vec<u8>) -> Config {
        Config { policy, log: None, webhook: None }
    }
}

/// An audit policy and its backends.
pub struct Audit {
    policy: Policy,
    backends: Vec<Backend>,
    events: Arc<AtomicU64>,
    /// Requests by [`Level`].
    levels: [Arc<AtomicU64>; 4],
    rejected: Arc<Family>,
}

/// Longer user agents are cut, so that a client cannot push its events over a size limit.
const USER_AGENT_BYTES_MAX: usize = 1024;

/// One audited request. Its last event is sent at the latest when it is dropped, as it is when the client disconnects.
pub struct Record {
    /// The stage of the last event, until that is sent.
    last_stage: Option<&'static str>,
    annotations: BTreeMap<String, String>,
    received: Timestamp,
    audit: Arc<Audit>,
    decision: Decision,
    event: Map<String, Value>,
    /// As the client sent it.
    pub request_body: Option<Bytes>,
}

fn micro_time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|v| v.to_str().ok())
}

/// Where a request came from: what proxies report, then the peer.
fn sources(headers: &HeaderMap, peer: Option<std::net::IpAddr>) -> Vec<String> {
    let mut out: Vec<String> = Vec::new();
    let mut add = |text: &str| {
        if let Ok(ip) = text.trim().parse::<std::net::IpAddr>()
            && !out.contains(&ip.to_string())
        {
            out.push(ip.to_string());
        }
    };
    header(headers, "x-forwarded-for").into_iter().flat_map(|v| v.split(',')).for_each(&mut add);
    header(headers, "x-real-ip").into_iter().for_each(&mut add);
    // The client writes the headers, so only the last address can be trusted.
    out.extend(peer.map(|ip| ip.to_canonical().to_string()).filter(|peer| out.last() != Some(peer)));
    out
}

impl Audit {
    pub async fn start(config: &Config, families: &Families) -> anyhow::Result<Audit> {
        let errors = Errors::new(families);
        let mut backends = Vec::new();
        if let Some((log, options)) = &config.log {
            let log = log::Log::open(log.clone()).context("--audit-log-path")?;
            backends.push(Backend::start(Sink::Log(log), *options, errors.clone()));
        }
        if let Some(webhook) = &config.webhook {
            let sink = Sink::Webhook(webhook::Webhook::new(webhook).await?);
            backends.push(Backend::start(sink, webhook.options, errors));
        }
        let events = families.counter("apiserver_audit_event_total", "Audit events that were sent.", &[]);
        let levels = families.counter("apiserver_audit_level_total", "Requests by audit level.", &["level"]);
        Ok(Audit {
            policy: Policy::parse(&config.policy).context("loading audit policy file")?,
            backends,
            events: events.cell(&[]),
            levels: Level::ALL.map(|level| levels.cell(&[level.name()])),
            rejected: families.counter(
                "apiserver_audit_requests_rejected_total",
                "Requests rejected because audit logging failed.",
                &[],
            ),
        })
    }

    /// Sends an event; `false` if that failed and the request must be rejected.
    async fn send(&self, event: Event) -> bool {
        self.events.fetch_add(1, Ordering::Relaxed);
        let mut good = true;
        for backend in &self.backends {
            good &= backend.take(&event).await;
        }
        good
    }

    /// Flushes queued events and shuts down.
    pub async fn end(&self) {
        futures::future::join_all(self.backends.iter().map(Backend::end)).await;
    }

    /// The record of a request; `None` if the policy logs nothing. `user` is empty if the caller is unknown.
    pub fn record(
        self: &Arc<Self>,
        id: &str,
        uri: &http::Uri,
        headers: &HeaderMap,
        info: &RequestInfo,
        user: &UserInfo,
        peer: Option<std::net::IpAddr>,
        received: Timestamp,
    ) -> Option<Record> {
        let decision = self.policy.decide(user, info);
        self.levels[decision.level as usize].fetch_add(1, Ordering::Relaxed);
        if decision.level == Level::None {
            return None;
        }
        let mut event = Map::new();
        let mut set = |name: &str, value: Value| {
            event.insert(name.to_owned(), value);
        };
        set("kind", "Event".into());
        set("apiVersion", "audit.k8s.io/v1".into());
        set("level", decision.level.name().into());
        set("auditID", id.into());
        set("requestURI", uri.path_and_query().map_or("/", |p| p.as_str()).into());
        set("verb", info.verb.as_str().into());
        set("user", user_json(user));
        set("sourceIPs", sources(headers, peer).into());
        if let Some(agent) = headers.get(header::USER_AGENT) {
            let (kept, cut) = agent.as_bytes().split_at(agent.len().min(USER_AGENT_BYTES_MAX));
            let mark = if cut.is_empty() { "" } else { "...TRUNCATED" };
            set("userAgent", format!("{}{mark}", String::from_utf8_lossy(kept)).into());
        }
        if info.is_resource {
            let mut object = Map::new();
            for (name, value) in [
                ("resource", &info.resource),
                ("namespace", &info.namespace),
                ("name", &info.name),
                ("apiGroup", &info.group),
                ("apiVersion", &info.version),
                ("subresource", &info.subresource),
            ] {
                if !value.is_empty() {
                    object.insert(name.to_owned(), value.as_str().into());
                }
            }
            set("objectRef", object.into());
        }
        set("requestReceivedTimestamp", micro_time(received).into());
        Some(Record {
            // All that is logged of a request that is refused before it begins.
            last_stage: Some("ResponseStarted"),
            annotations: BTreeMap::new(),
            received,
            audit: self.clone(),
            decision,
            event,
            request_body: None,
        })
    }
}

/// The audit event could not be recorded, so the request must fail.
#[derive(Debug)]
pub struct NotKept;

impl Record {
    /// Logs that an authenticated request was received. An error fails the request.
    pub async fn begin(&mut self) -> Result<(), NotKept> {
        self.last_stage = Some("ResponseComplete");
        if let Some(event) = self.event("RequestReceived", self.received)
            && !self.audit.send(event).await
        {
            self.last_stage = None;
            self.audit.rejected.inc(&[]);
            return Err(NotKept);
        }
        Ok(())
    }

    pub fn impersonates(&mut self, other: &Impersonated) {
        self.event.insert("impersonatedUser".to_owned(), user_json(&other.user));
        if !other.constraint.is_empty() {
            let metadata = json!({"impersonationConstraint": other.constraint});
            self.event.insert("authenticationMetadata".to_owned(), metadata);
        }
    }

    /// Notes the authorizers' decision.
    pub fn decided(&mut self, decision: &interfaces::Decision, allowed_because: &str) {
        let (decision, reason) = match decision {
            interfaces::Decision::Allow => (Some("allow"), allowed_because),
            interfaces::Decision::Deny(reason) => (Some("forbid"), reason.as_str()),
            interfaces::Decision::Failed(_) => (None, "internal error"),
        };
        self.annotations.extend(decision.map(|d| ("authorization.k8s.io/decision".to_owned(), d.to_owned())));
        self.annotations.insert("authorization.k8s.io/reason".to_owned(), reason.to_owned());
    }

    /// Notes the decoded body, which names the object where the path does not.
    pub fn requested(&mut self, object: &Value) {
        if let Some(reference) = self.event.get_mut("objectRef").and_then(Value::as_object_mut) {
            for field in ["name", "uid", "resourceVersion"] {
                if let Some(text) = object["metadata"][field].as_str().filter(|text| !text.is_empty()) {
                    reference.entry(field).or_insert_with(|| text.into());
                }
            }
        }
        if self.wants_request() {
            self.request_body = None;
            self.event.insert("requestObject".to_owned(), self.trimmed(object.clone()));
        }
    }

    pub fn panicked(&mut self) {
        self.last_stage = Some("Panic");
    }

    pub fn wants_request(&self) -> bool {
        self.decision.level >= Level::Request
    }

    /// The event of a stage, unless the policy omits that stage.
    fn event(&self, stage: &str, at: Timestamp) -> Option<Event> {
        if self.decision.omit_stages.iter().any(|s| s == stage) {
            return None;
        }
        let mut event = self.event.clone();
        if let Some(object) = self.request_body.as_ref().and_then(|body| self.shown(body)) {
            event.insert("requestObject".to_owned(), object);
        }
        if !self.annotations.is_empty() {
            event.insert("annotations".to_owned(), json!(self.annotations));
        }
        event.insert("stage".to_owned(), stage.into());
        event.insert("stageTimestamp".to_owned(), micro_time(at).into());
        Some(Event::new(self.decision.level, event))
    }

    async fn emit(&self, stage: &str) {
        if let Some(event) = self.event(stage, Timestamp::now()) {
            self.audit.send(event).await;
        }
    }

    /// An object as the event shows it.
    fn shown(&self, bytes: &[u8]) -> Option<Value> {
        serde_json::from_slice(bytes).ok().map(|value| self.trimmed(value))
    }

    fn trimmed(&self, mut value: Value) -> Value {
        if self.decision.omit_managed_fields {
            let forget = |object: &mut Value| {
                if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                    metadata.remove("managedFields");
                }
            };
            forget(&mut value);
            value.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten().for_each(forget);
        }
        value
    }

    /// Completes the record with the response; for a streaming response, when the stream ends.
    pub async fn end(
        mut self,
        response: Response<Body>,
        failure: Option<&Status>,
        annotations: &BTreeMap<String, String>,
        long: bool,
    ) -> Response<Body> {
        let code = response.status().as_u16();
        let mut status = match failure {
            Some(failure) => {
                let mut status = failure.to_value();
                if let Some(members) = status.as_object_mut() {
                    members.remove("kind");
                    members.remove("apiVersion");
                }
                status
            }
            None => json!({"metadata": {}}),
        };
        status["code"] = code.into();
        self.event.insert("responseStatus".to_owned(), status);
        // Other paths answer with keys or the values of Secrets, which a policy's rule for Secrets would not cover.
        if self.decision.level == Level::RequestResponse
            && self.event.contains_key("objectRef")
            && let Body::Pieces(pieces) = response.body()
            && header(response.headers(), header::CONTENT_TYPE.as_str())
                .is_some_and(|t| t.starts_with("application/json"))
            && let Some(object) = self.shown(&pieces.iter().flatten().copied().collect::<Vec<u8>>())
        {
            self.event.insert("responseObject".to_owned(), object);
        }
        for (key, value) in annotations {
            self.annotations.entry(key.clone()).or_insert_with(|| value.clone());
        }
        let Some(stage) = self.last_stage else { return response };
        if !long || stage != "ResponseComplete" {
            self.emit(stage).await;
            self.last_stage = None;
            return response;
        }
        self.emit("ResponseStarted").await;
        // The record is dropped with the body.
        response.map(|body| match body {
            Body::Stream(stream) => Body::stream(stream.inspect(move |_| {
                let _record = &self;
            })),
            Body::Incoming(body) => Body::wrap(body.map_frame(move |frame| {
                let _record = &self;
                frame
            })),
            whole => whole,
        })
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Some(stage) = self.last_stage else { return };
        let abandoned =
            json!({"metadata": {}, "status": "Success", "message": "Connection closed early", "code": 200});
        self.event.entry("responseStatus").or_insert(abandoned);
        let Some(event) = self.event(stage, Timestamp::now()) else { return };
        let audit = self.audit.clone();
        let sending = async move { audit.send(event).await };
        if !self.audit.backends.iter().any(Backend::waits) {
            sending.now_or_never();
        } else if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // Bounded by the webhook's timeout.
            runtime.spawn(sending);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_answer_to_a_non_resource_request_is_not_logged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let policy = b"{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse}]}";
        let log = LogConfig { path: path.clone(), ..LogConfig::default() };
        let config = Config { policy: policy.to_vec(), log: Some((log, Options::log())), webhook: None };
        let audit = Arc::new(Audit::start(&config, &Families::default()).await.unwrap());

        let info = RequestInfo { verb: "get".into(), path: "/".into(), ..RequestInfo::default() };
        let user = UserInfo::new("admin", &[]);
        let mut record = audit
            .record("id", &http::Uri::default(), &HeaderMap::new(), &info, &user, None, Timestamp::now())
            .unwrap();
        record.begin().await.unwrap();
        let mut response = Response::new(Body::full(r#"{"key":"tiger"}"#));
        response.headers_mut().insert(header::CONTENT_TYPE, "application/json".parse().unwrap());
        record.end(response, None, &BTreeMap::new(), false).await;

        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.contains("ResponseComplete") && !text.contains("tiger"), "{text}");
    }

    #[tokio::test]
    async fn records_an_event_per_stage() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit.log");
        let policy = b"{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: RequestResponse, omitManagedFields: true}]}";
        let config = LogConfig { path: path.clone(), ..LogConfig::default() };
        let config = Config { policy: policy.to_vec(), log: Some((config, Options::log())), webhook: None };
        let audit = Arc::new(Audit::start(&config, &Families::default()).await.unwrap());
        let info = RequestInfo {
            verb: "create".into(),
            is_resource: true,
            version: "v1".into(),
            resource: "configmaps".into(),
            namespace: "a".into(),
            ..RequestInfo::default()
        };
        let mut headers = HeaderMap::new();
        headers.insert("user-agent", "kubectl/v1.36".parse().unwrap());
        headers.insert("x-forwarded-for", "10.0.0.1, 10.0.0.2".parse().unwrap());
        let (user, other) = (UserInfo::new("admin", &["system:masters"]), UserInfo::new("alice", &[]));
        let uri: http::Uri = "/api/v1/namespaces/a/configmaps?x=y".parse().unwrap();
        let received: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let peer = Some("::ffff:192.0.2.1".parse().unwrap());
        let mut record = audit.record("id", &uri, &headers, &info, &user, peer, received).unwrap();
        record.begin().await.unwrap();
        record.impersonates(&Impersonated { user: other, constraint: "impersonate:user-info".into() });
        record.decided(&interfaces::Decision::Allow, "");
        assert!(record.wants_request());
        record.request_body =
            Some(Bytes::from_static(b"{\"metadata\":{\"name\":\"m\",\"managedFields\":[]}}"));
        let mut response = Response::new(Body::full("{\"kind\":\"ConfigMap\"}"));
        *response.status_mut() = http::StatusCode::CREATED;
        response.headers_mut().insert(header::CONTENT_TYPE, "application/json".parse().unwrap());
        let annotations = BTreeMap::from([("p/k".to_owned(), "v".to_owned())]);
        record.end(response, None, &annotations, false).await;
        let text = std::fs::read_to_string(path).unwrap();
        let events: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
        assert_eq!(events.len(), 2);
        assert_eq!(events[0]["stage"], "RequestReceived");
        let mut event = events[1].clone();
        event.as_object_mut().unwrap().remove("stageTimestamp");
        assert_eq!(
            event,
            json!({"kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "RequestResponse", "auditID": "id",
                "stage": "ResponseComplete", "requestURI": "/api/v1/namespaces/a/configmaps?x=y", "verb": "create",
                "user": {"username": "admin", "groups": ["system:masters", "system:authenticated"]},
                "impersonatedUser": {"username": "alice", "groups": ["system:authenticated"]},
                "authenticationMetadata": {"impersonationConstraint": "impersonate:user-info"},
                "sourceIPs": ["10.0.0.1", "10.0.0.2", "192.0.2.1"], "userAgent": "kubectl/v1.36",
                "objectRef": {"resource": "configmaps", "namespace": "a", "apiVersion": "v1"},
                "responseStatus": {"metadata": {}, "code": 201},
                "requestObject": {"metadata": {"name": "m"}}, "responseObject": {"kind": "ConfigMap"},
                "requestReceivedTimestamp": "2026-01-01T00:00:00.000000Z",
                "annotations": {"authorization.k8s.io/decision": "allow", "authorization.k8s.io/reason": "", "p/k": "v"}})
        );
    }

    #[test]
    fn the_last_source_is_the_peer_whatever_the_client_claims() {
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-for", "192.0.2.1, 192.0.2.9".parse().unwrap());
        assert_eq!(sources(&headers, Some([192, 0, 2, 1].into())), ["192.0.2.1", "192.0.2.9", "192.0.2.1"]);
    }
}
