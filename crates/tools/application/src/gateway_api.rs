//! The parts of the Gateway API's objects that matter to applications.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use crate::object_ref::{ObjectRef, namespace_of};

pub(crate) const GATEWAY_API: &str = "gateway.networking.k8s.io";
pub(crate) const GATEWAY_API_VERSION: &str = "gateway.networking.k8s.io/v1";

/// The fields of a Gateway that decide its URLs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Gateway {
    pub metadata: ObjectMeta,
    pub(crate) spec: GatewaySpec,
    pub(crate) status: GatewayStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewaySpec {
    pub listeners: Vec<Listener>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Listener {
    pub name: String,
    pub protocol: String,
    pub port: i32,
    pub hostname: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayStatus {
    pub addresses: Vec<Text>,
}

/// An object with a single string `value`: an address in a Gateway's status, or the path in an HTTPRoute's match.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Text {
    pub value: String,
}

/// The fields of an HTTPRoute that decide its URLs and backends. The other kinds of Gateway API routes can be read into
/// this type too, because the fields that they share have the same form.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct HttpRoute {
    pub metadata: ObjectMeta,
    pub(crate) spec: RouteSpec,
    status: RouteStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RouteStatus {
    parents: Option<Vec<ParentStatus>>,
}

/// What a controller reports about one of a route's parents.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ParentStatus {
    parent_ref: Reference,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    name: String,
    status: String,
    reason: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Rule {
    pub matches: Vec<Match>,
    pub backend_refs: Vec<Reference>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Match {
    pub path: Text,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Reference {
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub section_name: Option<String>,
    pub port: Option<i32>,
    pub weight: Option<i32>,
}

impl Reference {
    /// Returns the object that this parent or backend reference in the HTTPRoute `route` names. `usual_kind` is the
    /// kind that a reference without a kind means: `Gateway` or `Service`. `None` if it refers to another kind.
    pub fn object(&self, usual_kind: &str, route: &ObjectMeta) -> Option<ObjectRef> {
        let namespace = self.namespace.as_deref().unwrap_or(namespace_of(route));
        let is_usual = self.kind.as_deref().is_none_or(|kind| kind == usual_kind);
        is_usual.then(|| ObjectRef::new(usual_kind, namespace, &self.name))
    }
}

impl Gateway {
    /// Returns the addresses in the Gateway's status.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.status.addresses.iter().map(|address| address.value.as_str())
    }
}

impl HttpRoute {
    /// Returns the Gateways that the route names as its parents, whether or not they exist or have accepted it.
    pub fn gateways(&self) -> impl Iterator<Item = ObjectRef> {
        self.spec.parent_refs.iter().filter_map(|parent| parent.object("Gateway", &self.metadata))
    }

    /// Returns the Services that get the route's requests.
    pub fn services(&self) -> impl Iterator<Item = ObjectRef> {
        self.spec.rules.iter().flat_map(|rule| self.backends_of(rule)).map(|backend| backend.service)
    }

    /// Whether no Gateway has accepted the route. False for a route with another kind of parent, as a service mesh has.
    pub(crate) fn lacks_gateway(&self) -> bool {
        let is_accepted = |parent: &Reference| {
            let mut conditions = self.conditions_for(parent);
            conditions.any(|condition| condition.name == "Accepted" && condition.status == "True")
        };
        let mut parents = self.spec.parent_refs.iter();
        parents.all(|parent| parent.object("Gateway", &self.metadata).is_some() && !is_accepted(parent))
    }

    /// Whether a Gateway reports that no ReferenceGrant permits a backend in another namespace.
    pub(crate) fn has_refused_backend(&self) -> bool {
        let mut conditions = self.spec.parent_refs.iter().flat_map(|parent| self.conditions_for(parent));
        conditions.any(|condition| condition.name == "ResolvedRefs" && condition.reason == "RefNotPermitted")
    }

    /// Returns the conditions that are reported for one of the route's parents. The status may still have the reports
    /// for earlier parents.
    fn conditions_for(&self, parent: &Reference) -> impl Iterator<Item = &Condition> {
        let reports = self.status.parents.iter().flatten().filter(move |report| {
            let reported = &report.parent_ref;
            reported.object("Gateway", &self.metadata) == parent.object("Gateway", &self.metadata)
                && reported.section_name == parent.section_name
        });
        reports.flat_map(|report| &report.conditions)
    }

    pub(crate) fn backends_of(&self, rule: &Rule) -> Vec<Backend> {
        let backends = rule.backend_refs.iter().filter(|backend| backend.weight != Some(0));
        let of_reference = |backend: &Reference| {
            Some(Backend {
                service: backend.object("Service", &self.metadata)?,
                port: IntOrString::Int(backend.port.unwrap_or_default()),
            })
        };
        backends.filter_map(of_reference).collect()
    }
}

/// The target of an Ingress or HTTPRoute: a Service, and one of its ports by number or name.
pub(crate) struct Backend {
    pub service: ObjectRef,
    pub port: IntOrString,
}
