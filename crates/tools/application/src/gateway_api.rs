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
