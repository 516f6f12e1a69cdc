//! The Ingress that publishes Isopod's console. Pure.

use k8s_openapi::api::networking::v1::Ingress;

/// The namespace of the console's Ingress, where tenants cannot write.
pub const NAMESPACE: &str = crate::NAMESPACE;
/// The name of the console's Ingress.
pub const INGRESS: &str = "isopod-console";
/// The ALPN protocol by which the proxy asks an API server for the console. The connection then carries HTTP/1.1.
pub const PROTOCOL: &str = "isopod-console";

/// The host at which an Ingress publishes the console. It is `None` for any other Ingress.
pub fn host(ingress: &Ingress) -> Option<&str> {
    let is_consoles = ingress.metadata.namespace.as_deref() == Some(NAMESPACE)
        && ingress.metadata.name.as_deref() == Some(INGRESS);
    let host = ingress.spec.as_ref()?.rules.as_ref()?.first()?.host.as_deref()?;
    (is_consoles && !host.is_empty() && !host.starts_with('*')).then_some(host)
}
