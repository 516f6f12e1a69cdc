//! Builds routes and certificates from API objects. Pure.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass, IngressServiceBackend};

use crate::access::{Access, Login, Sources};
use crate::annotations::{self, Annotations};
use crate::certificates::{Certificate, CertificateError, Certificates};
use crate::claims::Claims;
use crate::passwords::Users;
use crate::routes::{Backend, Path, Routes, Rule};
use crate::{CLASS, CONTROLLER};

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// On an IngressClass: `true` gives each host to the namespace that claimed it first.
const EXCLUSIVE_ANNOTATION: &str = "ingress.isopod.local/exclusive-hosts";
const REGEX_CHARACTERS: [char; 11] = ['(', '[', '{', '.', '*', '+', '?', '|', '$', '^', '\\'];

fn is_our_class(class: &IngressClass) -> bool {
    class.spec.as_ref().and_then(|s| s.controller.as_deref()) == Some(CONTROLLER)
}

pub fn hosts_are_exclusive(classes: &[IngressClass]) -> bool {
    let annotations =
        classes.iter().filter(|c| is_our_class(c)).filter_map(|c| c.metadata.annotations.as_ref());
    annotations.filter_map(|all| all.get(EXCLUSIVE_ANNOTATION)).any(|value| value == "true")
}

/// Whether an Ingress is served here.
pub fn is_ours(ingress: &Ingress, classes: &[IngressClass]) -> bool {
    let class = ingress.spec.as_ref().and_then(|s| s.ingress_class_name.as_deref());
    let annotation = ingress.metadata.annotations.as_ref().and_then(|a| a.get(CLASS_ANNOTATION));
    match (class, annotation) {
        (Some(name), _) => {
            classes.iter().any(|c| is_our_class(c) && c.metadata.name.as_deref() == Some(name))
        }
        (None, Some(name)) => name == CLASS,
        // The Ingress was created before a default class existed.
        (None, None) => classes.iter().any(|c| {
            let annotations = c.metadata.annotations.as_ref();
            is_our_class(c)
                && annotations.and_then(|a| a.get(DEFAULT_ANNOTATION)).is_some_and(|v| v == "true")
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
    pub warnings: BTreeSet<Warning>,
}

/// An event for an Ingress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The Ingress's key.
    pub ingress: String,
    pub reason: &'static str,
    pub message: String,
}

fn hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.filter_map(|rule| rule.host.as_deref()).filter(|host| !host.is_empty())
}

pub fn claims(ingresses: &[Ingress]) -> Claims {
    let mut claims = Claims::default();
    for ingress in ingresses {
        let since = ingress.metadata.creation_timestamp.as_ref().map(|t| t.0.to_string()).unwrap_or_default();
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        hosts(ingress).for_each(|host| claims.add(host, namespace, &since));
    }
    claims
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
    claims: &'a Claims,
    exclusive: bool,
    table: Table,
    backends: HashMap<String, Option<Arc<Backend>>>,
    /// Secrets that were read already.
    certificates: HashMap<String, Result<Certificate, CertificateError>>,
    /// The default backends of Ingresses that name hosts.
    defaults: Vec<Rule>,
}

/// Builds the table from `ingresses`, which are all ours. On a conflict, the older one wins. With `exclusive`, only the
/// namespace with the oldest of the `claims` serves a host.
pub fn make(mut ingresses: Vec<Ingress>, objects: &impl Objects, claims: &Claims, exclusive: bool) -> Table {
    ingresses.sort_by_cached_key(|i| (i.metadata.creation_timestamp.as_ref().map(|t| t.0), key(i)));
    let (table, backends, certificates) = Default::default();
    let mut maker = Maker { objects, claims, exclusive, table, backends, certificates, defaults: vec![] };
    for host in claims.hosts() {
        if let Some(owner) = if exclusive { claims.other_owner(host, &[]) } else { claims.first(host) } {
            maker.table.routes.reserve(host, &owner.into());
        }
    }
    ingresses.iter().for_each(|ingress| maker.add(ingress));
    let mut table = maker.table;
    // For hosts that nobody names, these come after the Ingresses that are meant for all hosts.
    maker.defaults.into_iter().for_each(|rule| table.routes.add_default("", rule));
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

/// What all paths that a regular expression matches begin with; `None` for plain text.
fn literal_start(expression: &str) -> Option<&str> {
    // A lone dot is nearly always meant as a dot.
    expression.find(|c: char| c != '.' && REGEX_CHARACTERS.contains(&c))?;
    let (start, rest) = expression.split_at(expression.find(REGEX_CHARACTERS)?);
    if expression.split('(').next().is_some_and(|outside| outside.contains('|')) {
        return Some("/");
    }
    let is_last_optional = rest.starts_with(['*', '?', '{']);
    Some(if is_last_optional { start.strip_suffix(|_: char| true).unwrap_or(start) } else { start })
}

impl<O: Objects> Maker<'_, O> {
    fn warn(&mut self, ingress: &Ingress, reason: &'static str, message: String) {
        self.table.warnings.insert(Warning { ingress: key(ingress), reason, message });
    }

    fn add(&mut self, ingress: &Ingress) {
        let Some(spec) = &ingress.spec else { return };
        let namespace: Arc<str> = ingress.metadata.namespace.as_deref().unwrap_or_default().into();
        let annotations = annotations::read(ingress);
        if annotations.canary {
            // It relies on the restrictions of the main Ingress.
            return self.warn(ingress, "UnsupportedAnnotation", "A canary gets no requests".to_owned());
        }
        if !annotations.ignored.is_empty() {
            let message = format!("These annotations have no effect: {}", annotations.ignored.join(", "));
            self.warn(ingress, "UnsupportedAnnotation", message);
        }
        let access = self.access(ingress, &namespace, &annotations).map(Arc::new);
        let secured = self.add_certificates(ingress, &namespace);
        let rule = |host: &str, path: Path, backend: Option<Arc<Backend>>| {
            let has_tls = secured.iter().any(|h| covers(h, host));
            let secure = annotations.force_redirect || has_tls && !annotations.no_redirect;
            Rule { path, secure, backend, access: access.clone(), namespace: namespace.clone() }
        };
        let default = spec.default_backend.as_ref().map(|backend| self.backend(ingress, &namespace, backend));
        for of_host in spec.rules.iter().flatten() {
            let host = of_host.host.as_deref().unwrap_or_default();
            if !self.may_serve(ingress, &namespace, host) {
                continue;
            }
            for path in of_host.http.iter().flat_map(|http| &http.paths) {
                let text = path.path.as_deref().filter(|p| !p.is_empty()).unwrap_or("/");
                let backend = self.backend(ingress, &namespace, &path.backend);
                // Taken as text it would match nothing, and leave its requests to a rule without the restriction.
                if let Some(start) = literal_start(text).filter(|_| annotations.regex && access.is_some()) {
                    let message =
                        format!("Paths that begin with {start} answer 503: {text} is a regular expression");
                    self.warn(ingress, "AccessNotEnforceable", message);
                    self.table.routes.add(host, rule(host, Path::Start(start.to_owned()), None));
                    continue;
                }
                let path = if path.path_type == "Exact" { Path::exact(text) } else { Path::prefix(text) };
                self.table.routes.add(host, rule(host, path, backend));
            }
            let Some(backend) = default.clone() else { continue };
            let default = rule(host, Path::prefix("/"), backend);
            match &of_host.http {
                None => self.table.routes.add(host, default),
                Some(_) => self.table.routes.add_default(host, default),
            }
        }
        let Some(backend) = default else { return };
        let default = rule("", Path::prefix("/"), backend);
        match hosts(ingress).next() {
            None => self.table.routes.add_default("", default),
            Some(_) => self.defaults.push(default),
        }
    }

    fn may_serve(&mut self, ingress: &Ingress, namespace: &str, host: &str) -> bool {
        let claims = self.claims;
        let Some(rival) = claims.rival(host, namespace).filter(|_| !host.is_empty()) else { return true };
        let owner = claims.other_owner(host, &[namespace]);
        let message = match owner {
            Some(owner) if self.exclusive => {
                format!("Host {host} is not served: it belongs to namespace {owner}")
            }
            None if self.exclusive => return true,
            _ => format!("Host {host} is shared with namespace {rival}, which can take its requests"),
        };
        self.warn(ingress, "HostConflict", message);
        !self.exclusive
    }

    fn access(&mut self, ingress: &Ingress, namespace: &str, annotations: &Annotations) -> Option<Access> {
        let mut problems = annotations.unenforceable.clone();
        let login = annotations.auth_secret.as_ref().map(|name| {
            let data = self.objects.secret(&format!("{namespace}/{name}")).and_then(|secret| secret.data);
            let lines = data.iter().flatten().filter_map(|(key, value)| {
                let value = String::from_utf8_lossy(&value.0);
                match annotations.auth_map {
                    true => Some(format!("{key}:{value}\n")),
                    false => matches!(key.as_str(), "auth" | "htpasswd").then(|| format!("{value}\n")),
                }
            });
            let users = Users::parse(&lines.collect::<String>());
            if !users.unreadable.is_empty() {
                let count = users.unreadable.len();
                let message = format!(
                    "{count} users of secret {name} cannot log in: use bcrypt up to cost 14, MD5 or SHA-1"
                );
                self.warn(ingress, "UnsupportedPasswordHash", message);
            }
            if users.is_empty() {
                problems.push(format!("secret {name} does not exist or has no users"));
            }
            Arc::new(Login::new(users, annotations.realm.as_deref().unwrap_or("Authentication Required")))
        });
        if !problems.is_empty() {
            self.warn(
                ingress,
                "AccessNotEnforceable",
                format!("All rules answer 503: {}", problems.join("; ")),
            );
            return Some(Access::Closed);
        }
        let sources = annotations.sources.clone();
        let is_restricted = login.is_some() || sources != Sources::default();
        is_restricted.then_some(Access::Restricted { sources, login, either: annotations.satisfy_any })
    }

    /// Adds an Ingress's certificates. Returns the hosts that are to have one, whether or not it can be used; an empty
    /// one is every host.
    fn add_certificates(&mut self, ingress: &Ingress, namespace: &str) -> Vec<String> {
        let mut secured = vec![];
        for tls in ingress.spec.iter().flat_map(|s| s.tls.iter().flatten()) {
            let hosts = tls.hosts.clone().unwrap_or_default();
            secured.extend(if hosts.is_empty() { vec![String::new()] } else { hosts.clone() });
            let Some(secret) = tls.secret_name.as_deref().filter(|s| !s.is_empty()) else { continue };
            let name = format!("{namespace}/{secret}");
            let read =
                self.certificates.entry(name.clone()).or_insert_with(|| match self.objects.secret(&name) {
                    None => Err(CertificateError::NoSecret),
                    Some(secret) => Certificate::of_secret(&secret),
                });
            match read {
                Ok(certificate) => {
                    let is_own = |host: &str| self.claims.other_owner(host, &[namespace]).is_none();
                    self.table.certificates.add(&hosts, certificate, is_own);
                }
                Err(why) => {
                    let message = format!("Error obtaining TLS certificate from secret {name}: {why}");
                    self.warn(ingress, "InvalidTLS", message);
                }
            }
        }
        secured
    }

    fn backend(
        &mut self,
        ingress: &Ingress,
        namespace: &str,
        backend: &IngressBackend,
    ) -> Option<Arc<Backend>> {
        let Some(IngressServiceBackend { name, port: Some(port) }) = &backend.service else {
            self.warn(ingress, "InvalidBackend", "Backends that are no services answer 503".to_owned());
            return None;
        };
        let text = port.name.clone().unwrap_or_else(|| port.number.unwrap_or_default().to_string());
        let service = format!("{namespace}/{name}");
        let id = format!("{service}:{text}");
        let make =
            || self::backend(self.objects, &service, &id, port.name.as_deref(), port.number).map(Arc::new);
        let made = self.backends.entry(id.clone()).or_insert_with(make).clone();
        if made.as_ref().is_none_or(|backend| backend.endpoints.is_empty()) {
            let problem = match self.objects.service(&service).and_then(|service| service.spec) {
                None => "does not exist".to_owned(),
                Some(spec) if spec.external_name.is_some() => {
                    "is of type ExternalName, which is not supported".to_owned()
                }
                Some(_) if made.is_none() => format!("has no port {text}"),
                Some(_) => return made,
            };
            self.warn(ingress, "InvalidBackend", format!("Service {name} {problem}"));
        }
        made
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
    // The API keeps loopback and link-local addresses out of slices, but "127.0.0.1" also passes as a domain name.
    for slice in slices.iter().filter(|slice| slice.address_type != "FQDN") {
        let ports = slice.ports.iter().flatten();
        let mut ports = ports.filter(|p| p.name.as_deref().unwrap_or_default() == port);
        let Some(port) = ports.next().and_then(|p| u16::try_from(p.port?).ok()) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|a| a.parse::<IpAddr>().ok()) else {
                continue;
            };
            // Nor does an IPv6 slice get to name them in the form of IPv4.
            if ip != ip.to_canonical() {
                continue;
            }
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
