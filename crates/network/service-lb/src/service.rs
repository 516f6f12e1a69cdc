//! Reads the fields of a Service that matter for its load balancer. Pure.

use std::net::IpAddr;

use ip_family::IpFamily;
use k8s_openapi::api::core::v1::Service;

const DEFAULT_AFFINITY_S: i32 = 10_800;

/// The service's IP families, in its order. A service that lists none has both.
pub fn families(service: &Service) -> Vec<IpFamily> {
    let listed = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    let known: Vec<IpFamily> = listed.filter_map(|name| IpFamily::named(name)).collect();
    if known.is_empty() { IpFamily::ALL.to_vec() } else { known }
}

/// Whether this controller provides the service's load balancer.
pub fn is_wanted(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    service.metadata.deletion_timestamp.is_none()
        && spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.is_none()
}

pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|s| s.external_traffic_policy.as_deref() == Some("Local"))
}

/// The timeout of a service's session affinity, if it has one.
pub fn affinity_s(service: &Service) -> Option<i32> {
    let spec = service.spec.as_ref().filter(|s| s.session_affinity.as_deref() == Some("ClientIP"))?;
    let timeout = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref()?.timeout_seconds);
    Some(timeout.unwrap_or(DEFAULT_AFFINITY_S))
}

pub fn key(service: &Service) -> String {
    let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
    format!("{}/{}", namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
}

pub fn addresses_now(service: &Service) -> Vec<IpAddr> {
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = status.and_then(|l| l.ingress.as_deref()).unwrap_or_default();
    ingress.iter().filter_map(|i| i.ip.as_deref()?.parse().ok()).collect()
}
