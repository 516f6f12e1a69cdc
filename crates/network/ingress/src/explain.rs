//! What the proxies make of a set of objects, for `isopod why`. Pure.
//!
//! A table's rules do not say where they came from. So it is built from copies of the objects in which each backend is
//! a Service named after its place, and all those Services exist.

use apimachinery::object::typed;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::config::certificates::Choice;
pub use crate::config::claims::record::CONFIG_MAP as HOST_RECORD;
use crate::config::claims::record::Record;
pub use crate::config::failures::{CLEARED, Cause, PROXY_STATUS, REPEAT_INTERVAL};
use crate::config::gateway::attach::{Input, attach};
use crate::config::gateway::grpc;
use crate::config::gateway::rules::{RequestView, RuleTable};
pub use crate::config::global::{LABEL as NGINX_LABEL, TRUSTED_NAMESPACES as NGINX_NAMESPACES, is_of_nginx};
use crate::config::objects::Objects;
use crate::config::overview::HttpsOverview;
use crate::config::paths;
pub use crate::config::ports::ports_taken_by;
use crate::config::table::{self, Table};
use crate::config::{console, global};
use crate::{HTTP_PORT, HTTPS_PORT, NAMESPACE};

/// The place of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// A JSON pointer: to a backend of an Ingress, or to a rule of a route.
    pub pointer: String,
}

pub struct Explanation {
    table: Table,
    rules: RuleTable,
    origins: Vec<Origin>,
    served: Vec<String>,
    https: Option<HttpsOverview>,
}

/// Has the Secrets, and every Service that stands for an [`Origin`].
struct StandIns<'a>(&'a [Value]);

impl Objects for StandIns<'_> {
    fn service(&self, key: &str) -> Option<Service> {
        let (namespace, name) = key.split_once('/')?;
        let service =
            json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"ports": [{"port": 1}]}});
        match name.parse::<usize>() {
            Ok(_) => typed(&service).ok(),
            Err(_) => self.find("Service", key),
        }
    }

    fn slices(&self, _: &str) -> Vec<EndpointSlice> {
        vec![]
    }

    fn secret(&self, key: &str) -> Option<Secret> {
        self.find("Secret", key)
    }

    fn config_map(&self, key: &str) -> Option<ConfigMap> {
        self.find("ConfigMap", key)
    }
}

impl StandIns<'_> {
    fn find<T: DeserializeOwned>(&self, kind: &str, key: &str) -> Option<T> {
        let (namespace, name) = key.split_once('/')?;
        let mut all = self.0.iter().filter(|object| object["kind"] == kind);
        typed(all.find(|o| o["metadata"]["namespace"] == namespace && o["metadata"]["name"] == name)?).ok()
    }

    fn all<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        self.0
            .iter()
            .filter(|object| object["kind"] == kind)
            .filter_map(|object| typed(object).ok())
            .collect()
    }
}

/// Replaces the backends of an Ingress or a route by stand-ins.
fn mark(object: &mut Value, origins: &mut Vec<Origin>) {
    let text = |pointer| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (kind, namespace, name) = (text("/kind"), text("/metadata/namespace"), text("/metadata/name"));
    let count = |pointer: &str| object.pointer(pointer).and_then(Value::as_array).map_or(0, Vec::len);
    let rules = (0..count("/spec/rules")).map(|i| format!("/spec/rules/{i}"));
    let paths = |rule: String| {
        (0..count(&format!("{rule}/http/paths"))).map(move |i| format!("{rule}/http/paths/{i}/backend"))
    };
    let pointers: Vec<String> = match kind.as_str() {
        "Ingress" => rules.flat_map(paths).chain(["/spec/defaultBackend".to_owned()]).collect(),
        "HTTPRoute" | "GRPCRoute" => rules.collect(),
        _ => return,
    };
    for pointer in pointers {
        let Some(place) = object.pointer_mut(&pointer).filter(|place| place.is_object()) else { continue };
        let number = origins.len().to_string();
        match kind.as_str() {
            "Ingress" => *place = json!({"service": {"name": number, "port": {"number": 1}}}),
            _ => place["backendRefs"] = json!([{"name": number, "port": 1}]),
        }
        origins.push(Origin {
            kind: kind.clone(),
            namespace: namespace.clone(),
            name: name.clone(),
            pointer,
        });
    }
}

impl Explanation {
    /// `objects` have their kinds: Ingresses, their classes and Secrets, the Gateway API's objects, Namespaces, the
    /// Services of Gateways, and the ConfigMaps of [`HOST_RECORD`] and the [`HttpsOverview`].
    pub fn of(mut objects: Vec<Value>) -> Explanation {
        let mut origins = vec![];
        objects.iter_mut().for_each(|object| mark(object, &mut origins));
        let known = StandIns(&objects);
        let classes: Vec<IngressClass> = known.all("IngressClass");
        let mut ingresses: Vec<Ingress> = known.all("Ingress");
        ingresses.retain(|ingress| table::is_ours(ingress, &classes));
        let mut settings = table::settings(&classes).with_console(&ingresses);
        let published =
            known.config_map(&format!("{}/{}", HttpsOverview::NAMESPACE, HttpsOverview::CONFIG_MAP));
        let https = published.as_ref().and_then(HttpsOverview::read);
        settings.cluster_certificates =
            https.as_ref().map(|https| https.cluster_certificates.clone()).unwrap_or_default();
        global::apply(&known.all("ConfigMap"), &mut settings, &mut ingresses);
        let labels = |namespace: Value| {
            let metadata = &namespace["metadata"];
            Some((metadata["name"].as_str()?.to_owned(), typed(&metadata["labels"]).ok()?))
        };
        let mut routes = known.all("HTTPRoute");
        routes.extend(known.all("GRPCRoute").into_iter().map(grpc::as_http));
        let input = Input {
            classes: known.all("GatewayClass"),
            gateways: known.all("Gateway"),
            routes,
            grants: known.all("ReferenceGrant"),
            namespaces: known.all("Namespace").into_iter().filter_map(labels).collect(),
            http_port: HTTP_PORT,
            https_port: HTTPS_PORT,
            ingress_claims: table::claims(&ingresses),
            record: Record::read_for_routing(
                known.config_map(&format!("{NAMESPACE}/{HOST_RECORD}")).as_ref(),
            ),
            settings,
            ..Input::default()
        };
        let attached = attach(&input, &known);
        let served = ingresses.iter().map(table::key).collect();
        let mut table = table::make(ingresses, &known, &attached.claims, &input.settings);
        table.certificates.extend(attached.certificates);
        Explanation { table, rules: attached.rules, origins, served, https }
    }

    /// Whether the Ingress `namespace/name` has a class that is served here.
    pub fn serves(&self, key: &str) -> bool {
        self.served.iter().any(|served| served == key)
    }

    /// The reasons and messages of an Ingress's events, but for those about its backends.
    pub fn warnings<'a>(&'a self, key: &'a str) -> impl Iterator<Item = (&'static str, &'a str)> {
        self.table.warnings.iter().filter(move |w| w.ingress == key).map(|w| (w.reason, w.message.as_str()))
    }

    /// The certificate that a client gets for a host, in DER. A default certificate counts only if it has the name.
    pub fn certificate(&self, host: &str) -> Option<&[u8]> {
        match self.table.certificates.choose(host, Timestamp::now().as_second())? {
            Choice::OfNamespace(key) => Some(key.cert.first()?.as_ref()),
            Choice::OfCluster(certificate) => Some(&certificate.leaf.0),
        }
    }

    /// The namespace and name of that certificate's Secret, if it is one that the cluster holds for all namespaces.
    pub fn cluster_secret(&self, host: &str) -> Option<(&str, &str)> {
        match self.table.certificates.choose(host, Timestamp::now().as_second())? {
            Choice::OfNamespace(_) => None,
            Choice::OfCluster(certificate) => certificate.secret.split_once('/'),
        }
    }

    /// Where hosts get their certificates, if a server has published that.
    pub fn https(&self) -> Option<&HttpsOverview> {
        self.https.as_ref()
    }

    /// The rule that takes a GET request without further headers. `at` is a Gateway's own address, or else the request
    /// arrives at a node's.
    pub fn rule(&self, url: &http::Uri, at: Option<std::net::IpAddr>) -> Option<&Origin> {
        let secure = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if secure { HTTPS_PORT } else { HTTP_PORT });
        let (host, path) = (url.host()?.to_ascii_lowercase(), paths::normalized(url.path()));
        let (method, headers) = (http::Method::GET, http::HeaderMap::new());
        let query = url.query().unwrap_or_default();
        let view =
            RequestView { secure, port, host: &host, path: &path, query, method: &method, headers: &headers };
        let own = self.rules.at(at.map(|address| (address, port).into())).map(|(rules, _)| rules);
        let routes = &self.table.routes;
        if routes.is_consoles(&host) {
            let is_consoles = |origin: &&Origin| {
                origin.kind == "Ingress"
                    && origin.namespace == console::NAMESPACE
                    && origin.name == console::INGRESS
            };
            return self.origins.iter().find(is_consoles).filter(|_| own.is_none());
        }

        let backend =
            match own.unwrap_or(&self.rules.shared).find(&view, own.is_none() && routes.names(&host)) {
                Some(rule) => rule.action.targets.first()?.backend.as_ref()?,
                None if own.is_some() => return None,
                None => routes.find(&host, &path)?.backend.as_ref()?,
            };
        let number = backend.name.split(['/', ':']).nth(1)?;
        self.origins.get(number.parse::<usize>().ok()?)
    }
}
