//! An API server for one node and its pods, with the real patches and validation. Its watches lag.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Client, Informers, Resource, Selection, SourceEvent, WatchSource};
use futures::channel::mpsc;
use futures::stream::{BoxStream, StreamExt};
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::world::{Shared, World};
use super::{NODE, with};

/// A pod, also after its deletion. Its name is its UID, unless it is a mirror.
#[derive(Default)]
pub struct Record {
    pub pod: Value,
    pub is_gone: bool,
    /// The containers whose spec was changed in a way that restarts them.
    pub replaced: Vec<String>,
}

#[derive(Default)]
pub struct Api {
    pub records: BTreeMap<String, Record>,
    pub node: Value,
    /// Changes of the node are not reported.
    pub node_watch_hangs: bool,
    /// The kubelet may not create its node.
    pub forbids_registration: bool,
    /// Requests of this method fail for nodes, but not for their status.
    pub fails_for_nodes: &'static str,
    /// The kubelet may not set this label on its node.
    pub forbidden_label: &'static str,
    /// Requests whose body contains this text are never answered.
    pub hangs_for: Option<&'static str>,
    pub lease_writes: u32,
    /// The events that were created for the node.
    pub node_events: Vec<Value>,
    /// The answer for any secret.
    pub secret: Value,
    /// The answer for any RuntimeClass.
    pub runtime_class: Value,
    /// New requests are never answered.
    pub hangs: bool,
    pub down_until: u64,
    revision: u64,
    watches: Vec<Watch>,
}

struct Watch {
    plural: String,
    sender: mpsc::UnboundedSender<SourceEvent>,
    /// With the time of their delivery.
    events: VecDeque<(u64, SourceEvent)>,
}

impl Api {
    pub fn due_time(&self) -> Option<u64> {
        let first = self.watches.iter().filter_map(|watch| Some(watch.events.front()?.0));
        first.min().map(|due| due.max(self.down_until))
    }
}

fn encoded(object: &Value) -> Arc<Encoded> {
    let mut object = object.clone();
    let revision = object["metadata"].as_object_mut().unwrap().remove("resourceVersion").unwrap();
    let revision = revision.as_str().unwrap().parse().unwrap();
    Arc::new(Encoded::with_value(object.to_string().into(), revision, &object, vec![]))
}

fn patched(kind: &str, object: &Value, patch: &[u8]) -> Value {
    let schema = apimachinery::schema::for_kind("", "v1", kind).unwrap();
    apimachinery::patch::strategic_merge_patch(object, patch, schema).unwrap()
}

fn refusal(code: u16) -> (u16, Value) {
    let reason = if code == 404 { "NotFound" } else { "Refused" };
    (code, json!({"kind": "Status", "status": "Failure", "message": reason, "reason": reason, "code": code}))
}

impl World {
    pub fn pod(&self, name: &str) -> &Value {
        &self.api.records[name].pod
    }

    pub fn create(&mut self, name: &str, spec: Value) {
        self.note(name, format!("is created: {spec}"));
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "status": {"phase": "Pending"},
            "metadata": {"name": name, "namespace": "default", "uid": name, "generation": 1},
            "spec": with(spec, json!({"nodeName": NODE}))});
        ::api::strategy("", "pods").defaults(&mut pod);
        ::api::strategy("", "pods").prepare_for_create(&mut pod);
        self.store(name, pod, false);
    }

    /// Applies a strategic merge patch to a pod that is not being deleted.
    pub fn change(&mut self, name: &str, patch: Value) {
        let old = self.pod(name);
        if old["metadata"]["deletionTimestamp"].is_null() {
            let mut pod = patched("Pod", old, patch.to_string().as_bytes());
            let generation = old["metadata"]["generation"].as_u64().unwrap();
            pod["metadata"]["generation"] = json!(generation + u64::from(pod["spec"] != old["spec"]));
            let is_replaced = |(new, old): &(&Value, &Value)| {
                new["image"] != old["image"]
                    || new["resources"] != old["resources"] && !new["resizePolicy"].is_null()
            };
            let pairs = super::rules::containers(&pod).zip(super::rules::containers(old));
            let replaced: Vec<_> =
                pairs.filter(is_replaced).map(|(c, _)| c["name"].as_str().unwrap().into()).collect();
            self.api.records.get_mut(name).unwrap().replaced.extend(replaced);
            self.note(name, format!("is changed: {patch}"));
            self.store(name, pod, false);
        }
    }

    pub fn delete(&mut self, name: &str, grace: Option<u64>) {
        let mut pod = self.pod(name).clone();
        let grace = grace.or(pod["spec"]["terminationGracePeriodSeconds"].as_u64()).unwrap();
        if pod["metadata"]["deletionGracePeriodSeconds"].as_u64().is_none_or(|before| grace < before) {
            self.note(name, format!("is deleted within {grace} s"));
            pod["metadata"]["deletionTimestamp"] = json!("2027-01-15T08:00:00Z");
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
            self.store(name, pod, grace == 0);
        }
    }

    fn store(&mut self, name: &str, mut pod: Value, is_gone: bool) {
        self.api.revision += 1;
        pod["metadata"]["resourceVersion"] = json!(self.api.revision.to_string());
        let event = if is_gone { SourceEvent::Deleted } else { SourceEvent::Applied };
        let lag = if self.roll(name, 100) < self.fault_percent { 2000 } else { 2 };
        self.announce("pods", lag, event(encoded(&pod)));
        let record = self.api.records.entry(name.to_owned()).or_default();
        (record.pod, record.is_gone) = (pod, is_gone);
    }

    fn store_node(&mut self, mut node: Value) -> (u16, Value) {
        let forbidden = |node: &Value| node["metadata"]["labels"][self.api.forbidden_label].clone();
        if forbidden(&node) != forbidden(&self.api.node) {
            return refusal(403);
        }

        self.api.revision += 1;
        node["metadata"]["uid"] = json!("uid-of-node");
        node["metadata"]["resourceVersion"] = json!(self.api.revision.to_string());
        if !self.api.node_watch_hangs {
            self.announce("nodes", 0, SourceEvent::Applied(encoded(&node)));
        }
        self.api.node = node.clone();
        (200, node)
    }

    /// Writes or deletes the one secret.
    pub fn set_secret(&mut self, secret: Option<Value>) {
        self.api.revision += 1;
        let is_gone = secret.is_none();
        let mut secret = secret.unwrap_or(self.api.secret.take());
        secret["metadata"]["resourceVersion"] = json!(self.api.revision.to_string());
        let event = if is_gone { SourceEvent::Deleted } else { SourceEvent::Applied };
        self.announce("secrets", 0, event(encoded(&secret)));
        if !is_gone {
            self.api.secret = secret;
        }
    }

    fn announce(&mut self, plural: &str, lag: u64, event: SourceEvent) {
        for watch in self.api.watches.iter_mut().filter(|watch| watch.plural == plural) {
            watch.events.push_back((self.now + lag, event.clone()));
        }
    }

    pub(super) fn advance_watches(&mut self) {
        self.api.watches.retain(|watch| !watch.sender.is_closed());
        let is_up = self.now >= self.api.down_until;
        for watch in self.api.watches.iter_mut().filter(|_| is_up) {
            while watch.events.front().is_some_and(|(due, _)| *due <= self.now) {
                let _ = watch.sender.unbounded_send(watch.events.pop_front().unwrap().1);
            }
        }
    }

    fn write_status(&mut self, name: &str, patch: &[u8]) -> (u16, Value) {
        let fails = self.roll(name, 100) < self.fault_percent;
        if fails && self.roll(name, 2) == 0 {
            return refusal(500);
        }
        let old = self.pod(name).clone();
        let new = patched("Pod", &old, patch);
        if new["metadata"]["uid"] != old["metadata"]["uid"] {
            return refusal(409);
        }
        if let Some(error) = ::api::strategy("", "pods").validate_status_update(&new, &old).first() {
            self.violate(name, format!("its status is refused: {error}"));
            return refusal(422);
        }
        self.check_status(name, &old, &new);
        self.store(name, new, false);
        if fails { refusal(504) } else { (200, self.pod(name).clone()) }
    }

    fn respond(&mut self, method: &str, path: &str, body: &[u8]) -> (u16, Value) {
        let object = || serde_json::from_slice::<Value>(body).unwrap();
        let exists = |name: &str| self.api.records.get(name).is_some_and(|record| !record.is_gone);
        match (method, &path.split('/').skip(3).collect::<Vec<_>>()[..]) {
            _ if self.now < self.api.down_until => refusal(503),
            (_, ["nodes"] | ["nodes", _]) if method == self.api.fails_for_nodes => refusal(500),
            ("POST", [.., "leases"]) | ("PUT", [.., "leases", _]) => {
                self.api.lease_writes += 1;
                (200, object())
            }
            ("POST", ["nodes"]) if self.api.forbids_registration => refusal(403),
            ("POST", ["nodes"]) if self.api.node.is_null() => self.store_node(object()),
            ("POST", ["nodes"]) => refusal(409),
            ("GET", ["nodes", _]) if !self.api.node.is_null() => (200, self.api.node.clone()),
            ("GET", [.., "secrets", _]) if !self.api.secret.is_null() => (200, self.api.secret.clone()),
            ("GET", [.., "runtimeclasses", _]) if !self.api.runtime_class.is_null() => {
                (200, self.api.runtime_class.clone())
            }
            ("PATCH", ["nodes", ..]) => self.store_node(patched("Node", &self.api.node, body)),
            ("PATCH", [.., "pods", name, "status"]) if exists(name) => self.write_status(name, body),
            ("DELETE", [.., "pods", name]) if exists(name) => {
                self.check_deletion(name);
                self.delete(name, Some(0));
                (200, self.pod(name).clone())
            }
            ("POST", [.., "pods"]) => {
                let mut mirror = object();
                let name = mirror["metadata"]["name"].as_str().unwrap().to_owned();
                if exists(&name) {
                    return refusal(409);
                }
                mirror["metadata"]["uid"] = json!(format!("mirror-{}", self.api.revision));
                ::api::strategy("", "pods").prepare_for_create(&mut mirror);
                self.store(&name, mirror.clone(), false);
                (201, mirror)
            }
            ("POST", [.., "events"]) if object()["involvedObject"]["kind"] == "Node" => {
                self.api.node_events.push(object());
                (200, json!({}))
            }
            (_, [.., "events"] | [.., "events", _]) => (200, json!({})),
            ("POST" | "PUT", _) => (200, object()),
            _ => refusal(404),
        }
    }
}

struct Source(Shared);

impl WatchSource for Source {
    fn list_watch(&self, resource: &Resource, _: &Selection) -> BoxStream<'static, SourceEvent> {
        let mut world = self.0.lock();
        world.enter();
        let api = &mut world.api;
        let items = match resource.plural.as_str() {
            "pods" => api.records.values().filter(|r| !r.is_gone).map(|r| encoded(&r.pod)).collect(),
            "nodes" if !api.node.is_null() => vec![encoded(&api.node)],
            "secrets" if !api.secret.is_null() => vec![encoded(&api.secret)],
            "runtimeclasses" if !api.runtime_class.is_null() => vec![encoded(&api.runtime_class)],
            _ => Vec::new(),
        };
        let (sender, receiver) = mpsc::unbounded();
        let events = [(0, SourceEvent::Replace { items, resource_version: api.revision })].into();
        api.watches.push(Watch { plural: resource.plural.clone(), sender, events });
        receiver.boxed()
    }
}

pub fn connect(world: Shared) -> Client {
    let source = Arc::new(Source(world.clone()));
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let world = world.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let hangs_for = world.lock().api.hangs_for;
            if world.lock().api.hangs
                || hangs_for.is_some_and(|text| String::from_utf8_lossy(&body).contains(text))
            {
                std::future::pending::<()>().await;
            }
            let mut world = world.lock();
            world.enter();
            let (code, object) = world.respond(head.method.as_str(), head.uri.path(), &body);
            let body = Body::from(object.to_string().into_bytes());
            Ok::<_, kube::Error>(http::Response::builder().status(code).body(body).unwrap())
        }
    });
    Client::new(
        kube::Client::new(service, "default"),
        source,
        Informers::new(CancellationToken::new()),
        "kubelet",
    )
}
