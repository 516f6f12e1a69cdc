//! The few fields that tell whether an object needs a closer look, and which objects it belongs with.

use std::borrow::Cow;
use std::ops::Deref;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// How long after a container's restart its pod still needs a closer look; see [`Summary::is_settled_pod`]. During this
/// time, `isopod why` may report the restart although the pod is ready again.
const RESTART_MEMORY: SignedDuration = SignedDuration::from_hours(1);

/// A string that is borrowed from the JSON, unless it has escapes.
#[derive(Default, Deserialize)]
pub struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// The few fields of an object that are parsed while [`super::each`] streams a list. One type serves all kinds, so the
/// fields that an object's kind lacks are empty.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
pub struct Summary<'a> {
    pub metadata: Metadata<'a>,
    pub spec: Spec<'a>,
    pub status: Status<'a>,
    /// The endpoints of an EndpointSlice. `None` for other kinds.
    pub endpoints: Option<Vec<Endpoint<'a>>>,
    /// The ports of an EndpointSlice, which are only counted. `None` for other kinds.
    ports: Option<Vec<IgnoredAny>>,
    /// The object that an Event is about. Empty for other kinds.
    pub involved_object: Reference<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
pub struct Metadata<'a> {
    pub namespace: Text<'a>,
    pub name: Text<'a>,
    pub uid: Text<'a>,
    pub resource_version: Text<'a>,
    pub generation: i64,
    deletion_timestamp: Option<IgnoredAny>,
    labels: Option<&'a RawValue>,
    owner_references: Option<Vec<Reference<'a>>>,
    managed_fields: Option<Vec<Manager<'a>>>,
}

/// A reference to another object: an owner, or the object that an Event is about.
#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
pub struct Reference<'a> {
    pub kind: Text<'a>,
    pub name: Text<'a>,
    pub uid: Text<'a>,
    controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
struct Manager<'a> {
    fields_v1: Option<&'a RawValue>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
pub struct Spec<'a> {
    pub node_name: Text<'a>,
    pub replicas: i64,
    pub unschedulable: bool,
    #[serde(rename = "type")]
    pub service_type: Text<'a>,
    pub publish_not_ready_addresses: bool,
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Option<Vec<Text<'a>>>,
    #[serde(rename = "externalIPs")]
    pub external_ips: Option<IgnoredAny>,
    ports: Option<Vec<IgnoredAny>>,
    template: Option<Box<Summary<'a>>>,
    job_template: Option<Box<Summary<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
pub struct Status<'a> {
    pub phase: Text<'a>,
    #[serde(rename = "hostIP")]
    pub host_ip: Option<Text<'a>>,
    conditions: Option<Vec<Condition<'a>>>,
    init_container_statuses: Option<Vec<Container<'a>>>,
    container_statuses: Option<Vec<Container<'a>>>,
    pub observed_generation: i64,
    pub replicas: i64,
    pub ready_replicas: i64,
    pub updated_replicas: i64,
    pub available_replicas: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct Condition<'a> {
    #[serde(rename = "type")]
    name: Text<'a>,
    status: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
struct Container<'a> {
    ready: bool,
    restart_count: i32,
    last_state: State<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
struct State<'a> {
    terminated: Option<Termination<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
struct Termination<'a> {
    finished_at: Option<Text<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", bound(deserialize = "'de: 'a"))]
pub struct Endpoint<'a> {
    pub node_name: Text<'a>,
    pub conditions: EndpointConditions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct EndpointConditions {
    pub ready: Option<bool>,
}

impl<'a> Summary<'a> {
    pub fn is_deleting(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// The owner that controls the object.
    pub fn controller(&self) -> Option<&Reference<'a>> {
        self.metadata.owner_references.iter().flatten().find(|owner| owner.controller)
    }

    /// Returns the object's labels as the text of a JSON object. For a workload, these are the labels of its pod
    /// template.
    pub fn labels(&self) -> &'a str {
        match self.spec.template.as_ref().or(self.spec.job_template.as_ref()) {
            Some(template) => template.labels(),
            None => self.metadata.labels.map_or("{}", RawValue::get),
        }
    }

    /// The type and status of each condition.
    pub fn conditions(&self) -> impl Iterator<Item = (&str, &str)> {
        self.status.conditions.iter().flatten().map(|condition| (&*condition.name, &*condition.status))
    }

    pub fn has_condition(&self, name: &str, status: &str) -> bool {
        self.conditions().any(|condition| condition == (name, status))
    }

    /// How many ports a Service or an EndpointSlice has.
    pub fn port_count(&self) -> usize {
        self.ports.as_ref().or(self.spec.ports.as_ref()).map_or(0, Vec::len)
    }

    /// How often the containers of a pod have restarted.
    pub fn restarts(&self) -> i32 {
        self.containers().map(|container| container.restart_count).sum()
    }

    /// Whether the pod is settled, and so needs no closer look: it has succeeded, or it is ready and no container has
    /// restarted within the last hour. A pod that is being deleted is never settled.
    pub fn is_settled_pod(&self, now: Timestamp) -> bool {
        let is_long_ago = |end: &Termination<'_>| {
            let time = end.finished_at.as_ref().and_then(|time| time.parse().ok());
            time.is_some_and(|time| now.duration_since(time) > RESTART_MEMORY)
        };
        let mut ends = self.containers().filter_map(|container| container.last_state.terminated.as_ref());

        match &*self.status.phase {
            _ if self.is_deleting() => false,
            "Succeeded" => true,
            "Running" => {
                self.has_condition("Ready", "True")
                    && self.status.container_statuses.iter().flatten().all(|container| container.ready)
                    && ends.all(is_long_ago)
            }
            _ => false,
        }
    }

    fn containers(&self) -> impl Iterator<Item = &Container<'a>> {
        self.status.init_container_statuses.iter().chain(&self.status.container_statuses).flatten()
    }

    /// Returns the JSON text of each `fieldsV1` in the object's `managedFields`, in the order in which they appear.
    pub(super) fn field_sets(&self) -> impl Iterator<Item = &'a str> {
        self.metadata.managed_fields.iter().flatten().filter_map(|manager| Some(manager.fields_v1?.get()))
    }
}
