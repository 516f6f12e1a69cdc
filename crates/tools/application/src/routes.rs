//! The URLs at which Ingresses and HTTPRoutes serve, and the Services behind them. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::networking::v1::{Ingress, IngressBackend};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::addresses::{Address, AddressKind, url};
use crate::gateway_api::{Backend, Gateway, HttpRoute, Reference, Rule};
use crate::object_ref::{ObjectRef, namespace_of};
use crate::objects::Objects;

/// The scheme, host and port to which a browser connects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Origin {
    scheme: &'static str,
    host: String,
    port: i32,
}

/// The workload behind a [`Backend`], and the port of its container.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint<'a> {
    pub workload: &'a ObjectRef,
    pub port: Option<i32>,
}

/// One URL path of an Ingress, or one rule of an HTTPRoute, with its hosts and the Services behind it.
pub(crate) struct RoutedPath {
    /// The Ingress or HTTPRoute that has this path.
    pub source: ObjectRef,
    pub backends: Vec<Backend>,
    /// Whether the controller reports that a backend in another namespace is not permitted.
    pub has_refused_backend: bool,
    origins: Vec<Origin>,
    path: String,
}

/// The addresses of all Ingresses and HTTPRoutes, whatever their backends are.
pub fn route_addresses(objects: &Objects) -> Vec<Address> {
    let paths = paths(objects);
    entrances(paths.iter().map(|path| (path, None)))
}

pub(crate) fn paths(objects: &Objects) -> Vec<RoutedPath> {
    let gateways: HashMap<ObjectRef, &Gateway> = objects
        .gateways
        .iter()
        .map(|gateway| (ObjectRef::of("Gateway", &gateway.metadata), gateway))
        .collect();

    let of_routes = objects.routes.iter().flat_map(|route| of_route(route, &gateways));
    objects.ingresses.iter().flat_map(of_ingress).chain(of_routes).collect()
}

/// Returns the hosts that have an Ingress or HTTPRoute rule for a path other than `/`. Requests to such a host may go
/// to different pods.
pub(crate) fn divided_hosts(objects: &Objects) -> HashSet<String> {
    let with_prefix = paths(objects).into_iter().filter(|routed| literal_beginning(&routed.path) != "/");
    with_prefix.flat_map(|routed| routed.origins).map(|origin| origin.host).collect()
}

/// Returns one address for each scheme, host and port of each Ingress and HTTPRoute among `paths`: the URL with the
/// shortest path. Each path comes with the workload behind it, if that is known. Hosts that a browser cannot open, such
/// as wildcards, are left out.
pub(crate) fn entrances<'a>(
    paths: impl IntoIterator<Item = (&'a RoutedPath, Option<Endpoint<'a>>)>,
) -> Vec<Address> {
    let mut shortest: BTreeMap<(&ObjectRef, &Origin), (&str, Option<Endpoint<'_>>)> = BTreeMap::new();
    for (routed, endpoint) in paths {
        let path = literal_beginning(&routed.path);
        for origin in &routed.origins {
            let known = shortest.entry((&routed.source, origin)).or_insert((path, endpoint));
            if path.len() < known.0.len() {
                *known = (path, endpoint);
            }
        }
    }

    let addresses = shortest.into_iter().filter_map(|((source, origin), (path, endpoint))| {
        Some(Address {
            kind: if source.kind == "Ingress" { AddressKind::Ingress } else { AddressKind::Route },
            host: Some(origin.host.clone()),
            port: origin.port,
            protocol: "TCP".to_owned(),
            url: Some(url(origin.scheme, &origin.host, origin.port, path)?),
            source: source.clone(),
            workload: endpoint.map(|endpoint| endpoint.workload.clone()),
            target_port: endpoint.and_then(|endpoint| endpoint.port),
        })
    });
    addresses.collect()
}

/// Returns the first IP address or host name at which a controller has reported to serve the Ingress.
pub(crate) fn published_address(ingress: &Ingress) -> Option<&str> {
    let entry = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
    entry.ip.as_deref().or(entry.hostname.as_deref())
}

fn of_ingress(ingress: &Ingress) -> Vec<RoutedPath> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let address = published_address(ingress).unwrap_or_default();

    let routed = |host: &str, path: &str, backend: Option<&IngressBackend>| {
        let is_secure = spec.tls.iter().flatten().any(|tls| {
            let patterns = tls.hosts.as_deref().unwrap_or_default();
            patterns.is_empty() || patterns.iter().any(|pattern| covers(pattern, host))
        });
        let (scheme, port) = if is_secure { ("https", 443) } else { ("http", 80) };

        let service = backend.and_then(|backend| backend.service.as_ref());
        let backend = service.map(|service| {
            let port = service.port.clone().unwrap_or_default();
            Backend {
                service: ObjectRef::new("Service", namespace_of(&ingress.metadata), &service.name),
                port: port
                    .name
                    .map_or(IntOrString::Int(port.number.unwrap_or_default()), IntOrString::String),
            }
        });
        RoutedPath {
            source: ObjectRef::of("Ingress", &ingress.metadata),
            backends: backend.into_iter().collect(),
            has_refused_backend: false,
            origins: vec![Origin { scheme, host: host.to_owned(), port }],
            path: path.to_owned(),
        }
    };

    let rules = spec.rules.as_deref().unwrap_or_default();
    if rules.is_empty() {
        return vec![routed(address, "/", spec.default_backend.as_ref())];
    }

    let mut paths = Vec::new();
    for rule in rules {
        let host = rule.host.as_deref().unwrap_or(address);
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            paths.push(routed(host, path.path.as_deref().unwrap_or("/"), Some(&path.backend)));
        }
        if rule.http.is_none() || spec.default_backend.is_some() {
            paths.push(routed(host, "/", spec.default_backend.as_ref()));
        }
    }
    paths
}

fn of_route(route: &HttpRoute, gateways: &HashMap<ObjectRef, &Gateway>) -> Vec<RoutedPath> {
    let mut origins = Vec::new();
    for parent in &route.spec.parent_refs {
        if let Some(gateway) =
            parent.object("Gateway", &route.metadata).and_then(|object| gateways.get(&object))
        {
            origins.extend(origins_at(gateway, parent, &route.spec.hostnames));
        }
    }

    let of_rule = |rule: &Rule| {
        let paths = rule.matches.iter().map(|one| literal_beginning(&one.path.value));
        RoutedPath {
            source: ObjectRef::of("HTTPRoute", &route.metadata),
            backends: route.backends_of(rule),
            has_refused_backend: route.has_refused_backend(),
            origins: origins.clone(),
            path: paths.min_by_key(|path| path.len()).unwrap_or("/").to_owned(),
        }
    };
    route.spec.rules.iter().map(of_rule).collect()
}

fn origins_at(gateway: &Gateway, parent: &Reference, hostnames: &[String]) -> Vec<Origin> {
    let names = || hostnames.iter().map(String::as_str);
    let mut origins = Vec::new();

    for listener in &gateway.spec.listeners {
        let scheme = match listener.protocol.as_str() {
            "HTTP" => "http",
            "HTTPS" => "https",
            _ => continue,
        };
        if parent.section_name.as_ref().is_some_and(|name| *name != listener.name)
            || parent.port.is_some_and(|port| port != listener.port)
        {
            continue;
        }

        let hosts: Vec<&str> = match listener.hostname.as_str() {
            "" if hostnames.is_empty() => gateway.addresses().take(1).collect(),
            "" => names().collect(),
            own if own.starts_with('*') => names().filter(|name| covers(own, name)).collect(),
            own if hostnames.is_empty() || names().any(|name| covers(name, own)) => vec![own],
            _ => continue,
        };
        origins.extend(hosts.into_iter().map(|host| Origin {
            scheme,
            host: host.to_owned(),
            port: listener.port,
        }));
    }
    origins
}

fn covers(pattern: &str, host: &str) -> bool {
    pattern.strip_prefix('*').map_or(pattern == host, |suffix| host.ends_with(suffix))
}

/// Returns the literal prefix of a route's path: all of a plain path, and of a regular expression the part before its
/// first special character. Falls back to `/`.
fn literal_beginning(path: &str) -> &str {
    let is_special = |c: char| !c.is_ascii_alphanumeric() && !"/-_.~%".contains(c);
    let literal = path.split(is_special).next().unwrap_or_default().trim_end_matches('.');
    if literal.starts_with('/') { literal } else { "/" }
}
