//! Resolves the `service` and `caBundle` by which webhook configurations, CRDs and APIServices name a server.

use std::net::{IpAddr, SocketAddr};

use api::value::Read as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbound::{Addresses, Trust};
use serde_json::Value;

use crate::interfaces::Objects;

/// Why a service has no address.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("service {service:?} not found")]
    NotFound { service: String },
    #[error("no service port {port} found for service {service:?}")]
    NoPort { service: String, port: u16 },
    #[error("no endpoints available for service {service:?}")]
    NoEndpoints { service: String },
}

/// A port of a service.
pub struct ServiceReference<'a> {
    namespace: &'a str,
    name: &'a str,
    port: u16,
}

impl<'a> ServiceReference<'a> {
    pub fn new(service: &'a Value) -> ServiceReference<'a> {
        ServiceReference {
            namespace: service["namespace"].as_str().unwrap_or_default(),
            name: service["name"].as_str().unwrap_or_default(),
            port: service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443),
        }
    }

    /// The URL of a path. Its host is the name that the server's certificate must have.
    pub fn url(&self, path: &str) -> String {
        format!("https://{}.{}.svc:{}{path}", self.name, self.namespace, self.port)
    }

    /// The ready endpoints, starting at a random one. This server need not run where cluster IPs work.
    pub fn addresses(&self, objects: &dyn Objects) -> Result<Addresses, ResolveError> {
        let ServiceReference { namespace, name, port } = *self;
        let service = objects.get("", "services", namespace, name);
        let service = service.and_then(|s| serde_json::from_slice::<Value>(&s.body).ok());
        let service = service.ok_or_else(|| ResolveError::NotFound { service: name.to_owned() })?;
        let spec = &service["spec"];
        if spec["type"] == "ExternalName" {
            let host = spec["externalName"].as_str().unwrap_or_default().to_owned();
            return Ok(Addresses::Lookup(host, port));
        }

        let service_port = spec
            .list("ports")
            .iter()
            .find(|p| p["port"] == u64::from(port))
            .ok_or_else(|| ResolveError::NoPort { service: name.to_owned(), port })?;
        let port_name = service_port["name"].as_str().unwrap_or_default();

        let mut found: Vec<SocketAddr> = Vec::new();
        for slice in objects.list("discovery.k8s.io", "endpointslices", Some(namespace)) {
            if slice.attributes.label("kubernetes.io/service-name") != Some(name) {
                continue;
            }
            let Ok(slice) = serde_json::from_slice::<Value>(&slice.body) else { continue };
            let number = slice
                .list("ports")
                .iter()
                .find(|p| p["name"].as_str().unwrap_or_default() == port_name)
                .and_then(|p| p["port"].as_u64())
                .and_then(|p| u16::try_from(p).ok());
            let Some(number) = number else { continue };
            for endpoint in slice.list("endpoints").iter().filter(|e| e["conditions"]["ready"] != false) {
                let addresses =
                    endpoint.list("addresses").iter().filter_map(|a| a.as_str()?.parse::<IpAddr>().ok());
                found.extend(addresses.map(|ip| SocketAddr::new(ip, number)));
            }
        }

        if found.is_empty() {
            return Err(ResolveError::NoEndpoints { service: name.to_owned() });
        }
        let start = rand::RngExt::random_range(&mut rand::rng(), 0..found.len());
        found.rotate_left(start);
        Ok(Addresses::Known(found))
    }
}

/// The CAs of `config`'s `caBundle`, or the system's if it has none.
pub fn trust(config: &Value) -> Result<Trust, base64::DecodeError> {
    match config["caBundle"].as_str().unwrap_or_default() {
        "" => Ok(Trust::System),
        encoded => STANDARD.decode(encoded).map(Trust::Bundle),
    }
}
