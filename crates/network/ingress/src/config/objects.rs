//! The API objects that rules refer to, and the backends made of them. Pure.

use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::config::backend::Backend;
use crate::config::external::{External, is_allowed};
use crate::config::settings::Settings;

/// Looks up the table's input objects by `namespace/name`.
pub trait Objects {
    fn service(&self, key: &str) -> Option<Service>;
    fn slices(&self, service: &str) -> Vec<EndpointSlice>;
    fn secret(&self, key: &str) -> Option<Secret>;
    fn config_map(&self, key: &str) -> Option<ConfigMap>;
}

/// A port of a service.
#[derive(Clone, Copy)]
pub enum Port<'a> {
    Named(&'a str),
    Tcp(i32),
    Udp(i32),
}

impl std::fmt::Display for Port<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Port::Named(name) => name.fmt(f),
            Port::Tcp(number) => number.fmt(f),
            Port::Udp(number) => write!(f, "{number}/UDP"),
        }
    }
}

/// Continues the sentence "Service NAME".
#[derive(Clone, Debug, thiserror::Error)]
pub enum NoBackend {
    #[error("does not exist")]
    Service,
    #[error("has no port {0}")]
    Port(String),
    #[error(
        "names a service of another namespace, which the IngressClass's cross-namespace-names does not allow"
    )]
    OtherNamespace,
    #[error("names an address that is not public, and not in the IngressClass's external-ranges")]
    Forbidden,
    #[error("names {0}, which {1}")]
    Target(String, Box<NoBackend>),
    #[error("is of type ExternalName too")]
    Chain,
}

/// The key of the service that a host such as `web.shop.svc.cluster.local` stands for. The node's resolver does not know these.
pub fn service_of_host(host: &str) -> Option<String> {
    match host.split('.').collect::<Vec<_>>()[..] {
        // Any other ending may be a public name, which a namespace must not take over.
        [name, namespace, "svc"]
        | [name, namespace, "svc", .., "local"]
        | [name, namespace, "svc", .., "local", ""] => Some(format!("{namespace}/{name}")),
        _ => None,
    }
}

/// The service that one of type ExternalName stands for.
pub fn alias(objects: &impl Objects, key: &str) -> Option<String> {
    let spec = objects.service(key)?.spec.filter(|spec| spec.type_.as_deref() == Some("ExternalName"))?;
    service_of_host(&spec.external_name?)
}

/// A host that a user of `namespace` names, at `port`.
pub fn backend_of_host(
    objects: &impl Objects,
    settings: &Settings,
    namespace: &str,
    host: &str,
    port: Port<'_>,
) -> Result<Backend, NoBackend> {
    let Some(key) = service_of_host(host) else {
        let (Port::Tcp(number) | Port::Udp(number)) = port else {
            return Err(NoBackend::Port(port.to_string()));
        };
        let number = u16::try_from(number).map_err(|_| NoBackend::Port(port.to_string()))?;
        if host.parse().is_ok_and(|address: IpAddr| !is_allowed(settings, &[], address.to_canonical())) {
            return Err(NoBackend::Forbidden);
        }
        return Ok(Backend {
            name: format!("{host}:{port}"),
            external: Some(External::new(host, number)),
            ..Backend::default()
        });
    };
    let target = |why| NoBackend::Target(host.to_owned(), Box::new(why));
    if alias(objects, &key).is_some() {
        return Err(target(NoBackend::Chain));
    }
    let mut backend = self::backend(objects, settings, &key, port).map_err(target)?.0;
    // Such as the API server, or the kubelets in a service of the monitoring.
    if key.split('/').next() != Some(namespace) {
        backend.endpoints.retain(|at| !settings.is_node(at.ip()) || is_allowed(settings, &[], at.ip()));
    }
    Ok(backend)
}

/// A port of the service `key`, with the port's name.
pub fn backend(
    objects: &impl Objects,
    settings: &Settings,
    key: &str,
    port: Port<'_>,
) -> Result<(Backend, String), NoBackend> {
    let spec = objects.service(key).and_then(|service| service.spec).ok_or(NoBackend::Service)?;
    let found = spec.ports.iter().flatten().find(|p| match (port, p.protocol.as_deref().unwrap_or("TCP")) {
        (Port::Named(name), _) => p.name.as_deref() == Some(name),
        (Port::Tcp(number), "TCP") | (Port::Udp(number), "UDP") => p.port == number,
        _ => false,
    });
    let port_name = found.and_then(|found| found.name.clone()).unwrap_or_default();
    let protocol = found.and_then(|found| found.app_protocol.as_deref());
    let mut backend =
        match spec.external_name.as_deref().filter(|_| spec.type_.as_deref() == Some("ExternalName")) {
            None => {
                found.ok_or_else(|| NoBackend::Port(port.to_string()))?;
                Backend::new(String::new(), endpoints(&objects.slices(key), &port_name), false)
            }
            Some(host) => {
                let namespace = key.split('/').next().unwrap_or_default();
                let is_foreign =
                    service_of_host(host).is_some_and(|other| other.split('/').next() != Some(namespace));
                if is_foreign && !settings.cross_namespace_names {
                    return Err(NoBackend::OtherNamespace);
                }
                let number = found.map(|found| match found.target_port {
                    Some(IntOrString::Int(target @ 1..)) => target,
                    _ => found.port,
                });
                let port = match (port, number) {
                    (Port::Udp(_), Some(number)) => Port::Udp(number),
                    (_, Some(number)) => Port::Tcp(number),
                    (_, None) => port,
                };
                backend_of_host(objects, settings, namespace, host, port)?
            }
        };
    backend.name = format!("{key}:{port}");
    backend.http2 |= matches!(protocol, Some("kubernetes.io/h2c" | "h2c" | "grpc"));
    Ok((backend, port_name))
}

/// The ready endpoints of a service's port, else the terminating ones that still serve.
pub fn endpoints(slices: &[EndpointSlice], port: &str) -> Vec<SocketAddr> {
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

pub fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-.".contains(&b))
}
