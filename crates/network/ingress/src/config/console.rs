//! The Ingress that publishes Isopod's console, and the backend that the proxy gives it. Pure.
//!
//! The Ingress' backend is a resource and not a Service, so a proxy that does not know the console sends its requests
//! nowhere.

use k8s_openapi::api::networking::v1::Ingress;

use crate::config::backend::Backend;
use crate::config::backend_tls::{BackendTls, TlsError, Trust};
use crate::config::objects::{self, Objects};

/// The namespace of the console's Ingress, where tenants cannot write.
pub const NAMESPACE: &str = crate::NAMESPACE;
/// The name of the console's Ingress.
pub const INGRESS: &str = "isopod-console";
/// The ALPN protocol by which the proxy asks an API server for the console. The connection then carries HTTP/1.1.
pub const PROTOCOL: &str = "isopod-console";
/// The Service whose endpoints are the API servers.
pub const SERVERS: &str = "default/kubernetes";
/// The ConfigMap with the cluster's CA, which has signed the API servers' certificates.
pub const AUTHORITY: &str = "kube-system/kube-root-ca.crt";
/// A name that the certificate of every API server has, and that no node or tenant can get signed.
const SERVER_NAME: &str = "kubernetes.default.svc";

/// The host at which an Ingress publishes the console. It is `None` for any other Ingress.
pub fn host(ingress: &Ingress) -> Option<&str> {
    let is_consoles = ingress.metadata.namespace.as_deref() == Some(NAMESPACE)
        && ingress.metadata.name.as_deref() == Some(INGRESS);
    let host = ingress.spec.as_ref()?.rules.as_ref()?.first()?.host.as_deref()?;
    (is_consoles && !host.is_empty() && !host.starts_with('*')).then_some(host)
}

/// The API servers as a backend. It gets no request unless the server has agreed to [`PROTOCOL`], so a server without
/// the console never shows its API at the console's host.
pub fn backend(objects: &impl Objects) -> Result<Backend, TlsError> {
    let authority = objects.config_map(AUTHORITY).and_then(|map| map.data?.remove("ca.crt"));
    let trust = Trust::Bundle(authority.unwrap_or_default().into_bytes());

    Ok(Backend {
        name: format!("{SERVERS}:{PROTOCOL}"),
        endpoints: objects::endpoints(&objects.slices(SERVERS), "https"),
        tls: Some(BackendTls::new(trust, Some(SERVER_NAME), &[], None)?.requiring(PROTOCOL)),
        ..Backend::default()
    })
}
