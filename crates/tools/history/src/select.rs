//! What the history keeps of a write. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::object::{Attributes, Encoded, read};
use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::diff::{HIDDEN, HIDDEN_AND_CHANGED, LAST_APPLIED};
use crate::entry::Action;
use crate::record::{Head, Record};
use crate::stamp::Stamp;

/// Stands for the API server's own writes, which have no user.
const API_SERVER: &str = "system:apiserver";
/// What their writes say follows from the status of pods.
const ENDPOINT_CONTROLLERS: [&str; 3] = [
    "system:serviceaccount:kube-system:endpoint-controller",
    "system:serviceaccount:kube-system:endpointslice-controller",
    "system:serviceaccount:kube-system:endpointslicemirroring-controller",
];

/// A write that the store has taken.
#[derive(Clone, Debug, Default)]
pub struct Write {
    pub time: Timestamp,
    pub revision: u64,
    /// As it is stored: events are of the core group.
    pub group: String,
    pub resource: String,
    pub kind: String,
    pub subresource: String,
    pub user: String,
    pub impersonator: String,
    pub client: String,
    pub stamp: Option<Stamp>,
    /// The namespace that the object is in.
    pub namespace: Option<Arc<Attributes>>,
    /// `None` for a creation.
    pub before: Option<Arc<Encoded>>,
    /// `None` for a deletion.
    pub after: Option<Arc<Encoded>>,
}

/// Why earlier states of a resource's objects cannot be told from the history.
pub fn not_kept(group: &str, resource: &str) -> Option<&'static str> {
    match (group, resource) {
        ("coordination.k8s.io", "leases" | "leasecandidates") => Some("the history leaves out leases"),
        ("" | "events.k8s.io", "events") => {
            Some("the history lists events with the objects that they are about")
        }
        ("", "endpoints") | ("discovery.k8s.io", "endpointslices") => {
            Some("the history leaves out the endpoints that controllers write")
        }
        ("", "secrets") => Some("the history keeps no values of Secrets"),
        _ => None,
    }
}

impl Write {
    /// Whether there is surely nothing to keep, as far as that shows without reading the object.
    pub(crate) fn is_routine(&self) -> bool {
        match (&*self.group, &*self.resource) {
            ("coordination.k8s.io", "leases" | "leasecandidates") => true,
            ("", "events") => self.after.is_none(),
            ("", "endpoints") | ("discovery.k8s.io", "endpointslices") => {
                ENDPOINT_CONTROLLERS.contains(&&*self.user)
            }
            ("", "pods" | "nodes") => false,
            ("", "configmaps") => self
                .before
                .iter()
                .chain(&self.after)
                .any(|state| application::OWN_CONFIG_MAPS.contains(&state.name())),
            _ => self.subresource == "status" && self.after.is_some(),
        }
    }

    /// About how much memory it holds.
    pub fn bytes(&self) -> usize {
        size_of::<Write>()
            + self.before.iter().chain(&self.after).map(|state| state.body.len()).sum::<usize>()
    }

    pub(crate) fn into_record(self) -> Option<Record> {
        let (before, after) = (self.before.clone(), self.after.clone());
        let object = after.as_ref().or(before.as_ref())?;
        let is_core = |resource| self.group.is_empty() && self.resource == resource;
        if is_core("events") {
            return event(self.head(Action::Event, object), &object.body);
        }
        let is_secret = is_core("secrets");
        let (before, after) = match (&before, &after) {
            (Some(before), Some(after)) => (before, after),
            _ => {
                let action = if after.is_some() { Action::Created } else { Action::Deleted };
                let body = if is_secret { hide(&object.body, None)? } else { object.body.clone() };
                return Some(Record::new(self.head(action, object), body));
            }
        };
        if self.subresource == "status" {
            let (action, (message, warning)) = match is_core("pods") {
                true => (Action::Restarted, (restarts(&before.body, &after.body)?, true)),
                false => (Action::Condition, conditions(&before.body, &after.body)?),
            };
            return Some(Record::new(Head { message, warning, ..self.head(action, object) }, Bytes::new()));
        }
        // Keys and versions are migrated by writing objects as they are.
        if before.body == after.body || self.is_custom() && only_status_differs(&before.body, &after.body) {
            return None;
        }
        let is_marked = after.attributes.deleting && !before.attributes.deleting;
        let head = self.head(if is_marked { Action::Deleting } else { Action::Changed }, object);
        Some(match is_secret {
            true => Record::changed(head, &hide(&before.body, None)?, hide(&after.body, Some(&before.body))?),
            false => Record::changed(head, &before.body, after.body.clone()),
        })
    }

    /// Whether the write begins or ends a deletion.
    pub(crate) fn is_deletion(&self) -> bool {
        let was_marked = self.before.as_ref().is_some_and(|before| before.attributes.deleting);
        self.after.as_ref().is_none_or(|after| after.attributes.deleting && !was_marked)
    }

    /// The head of a record of this write, as far as that shows without reading the object. Most writes of a status
    /// have no record.
    pub(crate) fn into_head(self) -> Option<Head> {
        let object = self.after.clone().or(self.before.clone())?;
        let action = match (&*self.group, &*self.resource) {
            ("", "events") => Action::Event,
            _ if self.is_deletion() => Action::Deleted,
            _ if self.subresource == "status" => return None,
            _ => Action::Changed,
        };
        Some(self.head(action, &object))
    }

    /// Custom resources may have a status without its subresource.
    fn is_custom(&self) -> bool {
        self.group.contains('.') && self.subresource.is_empty()
    }

    fn head(self, action: Action, object: &Encoded) -> Head {
        let attributes = &object.attributes;
        let scope = match self.group.is_empty() && self.resource == "namespaces" {
            true => (object.name().into(), object.uid().into()),
            false => {
                (object.namespace().into(), self.namespace.map(|n| n.uid.to_string()).unwrap_or_default())
            }
        };
        let mut owners = Vec::new();
        if let Some(owner) = attributes.controller() {
            owners.push((owner.kind.to_string(), owner.name.to_string()));
            let hash = attributes.label("pod-template-hash").filter(|_| &*owner.kind == "ReplicaSet");
            let deployment = hash.and_then(|hash| owner.name.strip_suffix(hash)?.strip_suffix('-'));
            owners.extend(deployment.map(|name| ("Deployment".to_owned(), name.to_owned())));
        }
        Head {
            time: self.time.as_millisecond(),
            revision: self.revision,
            action,
            group: self.group,
            kind: self.kind,
            namespace: object.namespace().into(),
            name: object.name().into(),
            uid: object.uid().into(),
            user: if self.user.is_empty() { API_SERVER.to_owned() } else { self.user },
            impersonator: self.impersonator,
            client: self.client,
            stamp: self.stamp,
            subresource: self.subresource,
            resource: self.resource,
            scope,
            owners,
            ..Head::default()
        }
    }
}

/// A Secret without its values, and without those of its annotations, where tools keep copies of the whole object.
fn hide(secret: &[u8], before: Option<&[u8]>) -> Option<Bytes> {
    let mut secret: Value = serde_json::from_slice(secret).ok()?;
    let before: Value = before.map_or(Ok(Value::Null), serde_json::from_slice).ok()?;
    for field in ["/data", "/stringData", "/metadata/annotations"] {
        let Some(Value::Object(values)) = secret.pointer_mut(field) else { continue };
        if field.starts_with("/metadata") {
            values.remove(LAST_APPLIED);
        }
        for (key, value) in values.iter_mut() {
            let is_changed =
                before.pointer(field).and_then(|old| old.get(key)).is_some_and(|old| *old != *value);
            *value = json!(if is_changed { HIDDEN_AND_CHANGED } else { HIDDEN });
        }
    }
    serde_json::to_vec(&secret).ok().map(Bytes::from)
}

fn only_status_differs(before: &[u8], after: &[u8]) -> bool {
    fn without<'a>(json: &'a [u8], names: &[&str]) -> Option<BTreeMap<String, &'a str>> {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
        let kept = fields.into_iter().filter(|(name, _)| !names.contains(&name.as_str()));
        Some(kept.map(|(name, value)| (name, value.get())).collect())
    }
    fn rest(json: &[u8]) -> Option<[BTreeMap<String, &str>; 2]> {
        let mut fields = without(json, &["status"])?;
        let metadata = without(fields.remove("metadata")?.as_bytes(), &["managedFields", "generation"])?;
        Some([fields, metadata])
    }
    rest(before).is_some_and(|before| Some(before) == rest(after))
}

fn event(head: Head, json: &[u8]) -> Option<Record> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Reference {
        api_version: String,
        kind: String,
        namespace: String,
        name: String,
        uid: String,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Series {
        count: u64,
    }
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Event {
        involved_object: Reference,
        reason: String,
        message: String,
        r#type: String,
        count: i64,
        series: Series,
    }
    let event: Event = read(json).ok()?;
    let about = event.involved_object;
    let times = match event.series.count.max(event.count.max(0).unsigned_abs()) {
        0 | 1 => String::new(),
        count => format!(" ({count} times)"),
    };
    let head = Head {
        group: about.api_version.rsplit_once('/').map_or("", |(group, _)| group).to_owned(),
        kind: about.kind,
        // Its own, so that nobody puts entries into the history of another namespace.
        namespace: if about.namespace.is_empty() { String::new() } else { head.namespace.clone() },
        name: about.name,
        event: head.uid.clone(),
        uid: about.uid,
        message: format!("{}: {}{times}", event.reason, event.message.trim_end()),
        warning: event.r#type == "Warning",
        owners: Vec::new(),
        ..head
    };
    Some(Record::new(head, Bytes::new()))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Status {
    init_container_statuses: Vec<Container>,
    container_statuses: Vec<Container>,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Container {
    name: String,
    restart_count: i64,
    last_state: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
}

fn restarts(before: &[u8], after: &[u8]) -> Option<String> {
    const COUNT: &[u8] = br#""restartCount":"#;
    // Most status updates are of pods that have never restarted, and need not be parsed.
    memchr::memmem::find_iter(after, COUNT).find(|at| after.get(at + COUNT.len()) != Some(&b'0'))?;
    let containers = |json| {
        let status = read::<Object>(json).ok()?.status;
        Some(status.init_container_statuses.into_iter().chain(status.container_statuses).collect::<Vec<_>>())
    };
    let (before, after) = (containers(before)?, containers(after)?);
    let count_before = |name: &str| before.iter().find(|old| old.name == name).map_or(0, |c| c.restart_count);
    let describe = |container: &Container| {
        let ended = &container.last_state["terminated"];
        let how = match (ended["exitCode"].as_i64(), ended["reason"].as_str()) {
            (Some(code), Some(reason)) => format!(" after exit code {code} ({reason})"),
            (Some(code), None) => format!(" after exit code {code}"),
            (None, _) => String::new(),
        };
        format!("container {}: restart {}{how}", container.name, container.restart_count)
    };
    let restarted = after.iter().filter(|container| container.restart_count > count_before(&container.name));
    Some(restarted.map(describe).collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

/// The conditions whose status changed, and whether one of them is bad now.
fn conditions(before: &[u8], after: &[u8]) -> Option<(String, bool)> {
    let (before, after) = (read::<Object>(before).ok()?.status, read::<Object>(after).ok()?.status);
    let is_bad = |condition: &Condition| match &*condition.r#type {
        "Ready" => condition.status != "True",
        _ => condition.status == "True",
    };
    let is_news = |new: &&Condition| match before.conditions.iter().find(|old| old.r#type == new.r#type) {
        Some(old) => old.status != new.status,
        None => new.r#type == "Ready" || is_bad(new),
    };
    let changed: Vec<&Condition> = after.conditions.iter().filter(is_news).collect();
    let describe = |condition: &&Condition| {
        let why = if condition.message.is_empty() { &condition.reason } else { &condition.message };
        let why = if why.is_empty() { String::new() } else { format!(" ({why})") };
        format!("{} is {}{why}", condition.r#type, condition.status)
    };
    let message = changed.iter().map(describe).collect::<Vec<_>>().join("; ");
    (!changed.is_empty()).then(|| (message, changed.iter().any(|condition| is_bad(condition))))
}
