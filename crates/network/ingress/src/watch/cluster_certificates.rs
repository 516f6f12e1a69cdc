//! Finds the cluster's certificates among the watched TLS Secrets.

use client::Informer;
use k8s_openapi::api::core::v1::Secret;

use crate::NAMESPACE;
use crate::config::cluster_certificates::ClusterCertificates;
use crate::config::settings::Settings;
use crate::watch::server_names::WatchedServerNames;

/// `secrets` watches those of the type `kubernetes.io/tls` in all namespaces.
pub fn read(
    secrets: &Informer<Secret>,
    servers: &WatchedServerNames,
    settings: &Settings,
) -> ClusterCertificates {
    let mut candidates = secrets.list_typed(Some(NAMESPACE));
    candidates.extend(settings.default_certificate.as_deref().and_then(|key| secrets.get_key_typed(key)));
    ClusterCertificates::read(settings, servers.read(), &candidates)
}
