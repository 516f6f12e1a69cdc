//! The Ingress at which Isopod's console is published, and what `isopod console publish` has to know about it.
//!
//! [`Survey`] reads the cluster with its user's rights, and says whether the console can be published at a host.

mod survey;
#[cfg(test)]
mod tests;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

pub use self::survey::{SiteCertificates, Survey};
pub use crate::config::console::{INGRESS, NAMESPACE, PROTOCOL, host};
use crate::config::objects::is_name;
use crate::config::private_names::is_in_domain;

/// The Secret with the console's certificate. An issuer fills it, unless an administrator has.
pub const SECRET: &str = "isopod-console-tls";

/// Reads the host that a user has given for the console, and returns it in lower case.
pub fn parse_host(text: &str) -> Result<String> {
    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_dns_name = rustls_pki_types::DnsName::try_from(host.as_str()).is_ok();
    ensure!(
        is_dns_name && is_name(&host) && host.contains('.') && !host.ends_with('.'),
        "{text:?} is not a host name such as console.home.arpa. Give no address, wildcard, scheme, port or path"
    );

    let is_internal = ["svc", "cluster.local"].into_iter().any(|zone| is_in_domain(&host, zone));
    ensure!(!is_internal, "{host} is among the names of Services and pods. Choose another host");
    Ok(host)
}

/// The Ingress that publishes the console at `host`, for the IngressClass `class`.
pub fn manifest(host: &str, class: &str) -> Value {
    let backend = json!({"resource": {"apiGroup": "isopod.io", "kind": "Console", "name": "console"}});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"namespace": NAMESPACE, "name": INGRESS},
        "spec": {
            "ingressClassName": class,
            "rules": [{"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}],
            "tls": [{"hosts": [host], "secretName": SECRET}],
        },
    })
}
