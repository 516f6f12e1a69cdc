//! Builds routes and certificates from API objects. Pure.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass, IngressServiceBackend};

use crate::certificates::{Certificate, Certificates};
use crate::routes::{Backend, Path, Routes, Rule};
use crate::{CLASS, CONTROLLER};

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// `false` disables the redirect to HTTPS. The second annotation is ingress-nginx's.
const REDIRECT_ANNOTATIONS: [&str; 2] =
    ["ingress.isopod.local/ssl-redirect", "nginx.ingress.kubernetes.io/ssl-redirect"];

/// Whether an Ingress is served here.
pub fn is_ours(ingress: &Ingress, classes: &[IngressClass]) -> bool {
    let controller =
        |c: &IngressClass| c.spec.as_ref().and_then(|s| s.controller.as_deref()) == Some(CONTROLLER);
    let class = ingress.spec.as_ref().and_then(|s| s.ingress_class_name.as_deref());
    let annotation = ingress.metadata.annotations.as_ref().and_then(|a| a.get(CLASS_ANNOTATION));
    match (class, annotation) {
        (Some(name), _) => classes.iter().any(|c| controller(c) && c.metadata.name.as_deref() == Some(name)),
        (None, Some(name)) => name == CLASS,
        // The Ingress was created before a default class existed.
        (None, None) => classes.iter().any(|c| {
            let annotations = c.metadata.annotations.as_ref();
            controller(c) && annotations.and_then(|a| a.get(DEFAULT_ANNOTATION)).is_some_and(|v| v == "true")
        }),
    }
}

/// Looks up the table's input objects by `namespace/name`.
pub trait Objects {
    fn service(&self, key: &str) -> Option<Service>;
    fn slices(&self, service: &str) -> Vec<EndpointSlice>;
    fn secret(&self, key: &str) -> Option<Secret>;
}

#[derive(Default)]
pub struct Table {
    pub routes: Routes,
    pub certificates: Certificates,
    /// The services it depends on, whether or not they exist.
    pub services: Vec<String>,
    /// Configuration problems, by Ingress key.
    pub complaints: BTreeMap<String, String>,
}

/// The services an Ingress names, by their keys.
pub fn services(ingress: &Ingress) -> Vec<String> {
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let Some(spec) = &ingress.spec else { return vec![] };
    let paths = spec.rules.iter().flatten().flat_map(|r| r.http.iter().flat_map(|http| &http.paths));
    let backends = paths.map(|p| &p.backend).chain(&spec.default_backend);
    backends.filter_map(|b| b.service.as_ref()).map(|s| format!("{namespace}/{}", s.name)).collect()
}

struct Maker<'a, O> {
    objects: &'a O,
    table: Table,
    backends: HashMap<String, Option<Arc<Backend>>>,
    /// Secrets that were read already.
    certificates: HashMap<String, Option<Arc<Certificate>>>,
}

/// Builds the table from `ingresses`, which are all ours. On a conflict, the older one wins.
pub fn make(mut ingresses: Vec<Ingress>, objects: &impl Objects) -> Table {
    ingresses.sort_by_cached_key(|i| (i.metadata.creation_timestamp.as_ref().map(|t| t.0), key(i)));
    let mut maker =
        Maker { objects, table: Table::default(), backends: HashMap::new(), certificates: HashMap::new() };
    ingresses.iter().for_each(|ingress| maker.add(ingress));
    let mut table = maker.table;
    table.services = maker.backends.keys().filter_map(|k| Some(k.rsplit_once(':')?.0.to_owned())).collect();
    table
}

pub fn key(ingress: &Ingress) -> String {
    let (namespace, name) = (&ingress.metadata.namespace, &ingress.metadata.name);
    format!("{}/{}", namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
}

/// Whether the host of a certificate (every host, if empty) is that of a rule, or a wildcard for it.
fn covers(certified: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    certified.is_empty() || certified == host || (parent.is_some() && certified.strip_prefix("*.") == parent)
}

impl<O: Objects> Maker<'_, O> {
    fn add(&mut self, ingress: &Ingress) {
        let Some(spec) = &ingress.spec else { return };
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        let secured = self.add_certificates(ingress, namespace);
        let annotations = ingress.metadata.annotations.as_ref();
        let redirect = !REDIRECT_ANNOTATIONS
            .iter()
            .any(|a| annotations.and_then(|all| all.get(*a)).is_some_and(|v| v == "false"));
        let is_secure = |host: &str| redirect && secured.iter().any(|h| covers(h, host));
        for rule in spec.rules.iter().flatten() {
            let host = rule.host.as_deref().unwrap_or_default();
            let secure = is_secure(host);
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let text = path.path.as_deref().filter(|p| !p.is_empty()).unwrap_or("/");
                let backend = self.backend(namespace, &path.backend);
                let path = match path.path_type.as_str() {
                    "Exact" => Path::Exact(text.to_owned()),
                    _ => Path::prefix(text),
                };
                self.table.routes.add(host, Rule { path, secure, backend });
            }
            // A host without paths uses the Ingress's default backend.
            if rule.http.is_none()
                && let Some(backend) = &spec.default_backend
            {
                let backend = self.backend(namespace, backend);
                self.table.routes.add(host, Rule { path: Path::prefix("/"), secure, backend });
            }
        }
        if let Some(backend) = &spec.default_backend
            && self.table.routes.default.is_none()
        {
            let backend = self.backend(namespace, backend);
            let secure = is_secure("");
            self.table.routes.default = Some(Rule { path: Path::prefix("/"), secure, backend });
        }
    }

    /// Adds an Ingress's certificates. Returns the hosts that have one; an empty one is every host.
    fn add_certificates(&mut self, ingress: &Ingress, namespace: &str) -> Vec<String> {
        let mut secured = vec![];
        for tls in ingress.spec.iter().flat_map(|s| s.tls.iter().flatten()) {
            let Some(secret) = tls.secret_name.as_deref().filter(|s| !s.is_empty()) else { continue };
            let name = format!("{namespace}/{secret}");
            if !self.certificates.contains_key(&name) {
                let read = match self.objects.secret(&name) {
                    None => Err("it does not exist, or is not of type kubernetes.io/tls".to_owned()),
                    Some(secret) => Certificate::of_secret(&secret),
                };
                let read = read.map(Arc::new).map_err(|why| {
                    let complaint = format!("Error obtaining TLS certificate from secret {name}: {why}");
                    self.table.complaints.insert(key(ingress), complaint);
                });
                self.certificates.insert(name.clone(), read.ok());
            }
            let Some(Some(certificate)) = self.certificates.get(&name) else { continue };
            let hosts = tls.hosts.clone().unwrap_or_default();
            self.table.certificates.add(&hosts, certificate);
            if hosts.is_empty() {
                secured.push(String::new());
            }
            secured.extend(hosts);
        }
        secured
    }

    fn backend(&mut self, namespace: &str, backend: &IngressBackend) -> Option<Arc<Backend>> {
        let IngressServiceBackend { name, port } = backend.service.as_ref()?;
        let port = port.as_ref()?;
        let text = port.name.clone().unwrap_or_else(|| port.number.unwrap_or_default().to_string());
        let id = format!("{namespace}/{name}:{text}");
        if !self.backends.contains_key(&id) {
            let service = format!("{namespace}/{name}");
            let made = self::backend(self.objects, &service, &id, port.name.as_deref(), port.number);
            self.backends.insert(id.clone(), made.map(Arc::new));
        }
        self.backends.get(&id).cloned().flatten()
    }
}

/// The endpoints of a port of `service` (`namespace/name`), by port name or number. `None` if it does not exist.
pub fn backend(
    objects: &impl Objects,
    service: &str,
    id: &str,
    name: Option<&str>,
    number: Option<i32>,
) -> Option<Backend> {
    let ports = objects.service(service)?.spec?.ports.unwrap_or_default();
    let port = ports.iter().find(|p| match name {
        Some(name) => p.name.as_deref() == Some(name),
        None => Some(p.port) == number,
    })?;
    let http2 = matches!(port.app_protocol.as_deref(), Some("kubernetes.io/h2c" | "h2c" | "grpc"));
    let slices = objects.slices(service);
    Some(Backend::new(id.to_owned(), endpoints(&slices, port.name.as_deref().unwrap_or_default()), http2))
}

/// The ready endpoints of a service's port, else the terminating ones that still serve.
fn endpoints(slices: &[EndpointSlice], port: &str) -> Vec<SocketAddr> {
    let (mut ready, mut fading) = (vec![], vec![]);
    for slice in slices {
        let ports = slice.ports.iter().flatten();
        let mut ports = ports.filter(|p| p.name.as_deref().unwrap_or_default() == port);
        let Some(port) = ports.next().and_then(|p| u16::try_from(p.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|a| a.parse().ok()) else { continue };
            let conditions = endpoint.conditions.as_ref();
            if conditions.and_then(|c| c.ready).unwrap_or(true) {
                ready.push(SocketAddr::new(ip, port));
            } else if conditions.and_then(|c| c.serving) == Some(true) {
                fading.push(SocketAddr::new(ip, port));
            }
        }
    }
    let mut out = if ready.is_empty() { fading } else { ready };
    out.sort();
    out.dedup();
    out
}
