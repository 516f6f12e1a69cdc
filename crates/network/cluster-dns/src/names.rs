//! Which Service, port or endpoint a name stands for. Pure; `isopod why` follows names with it.

use std::net::IpAddr;

/// A Service's annotation: its further names in its namespace, separated by commas. They may have dots and underscores.
pub const ALIASES_ANNOTATION: &str = "isopod.io/dns-aliases";

/// A name below `svc`.
#[derive(Debug, PartialEq, Eq)]
pub struct ServiceName<'a> {
    pub namespace: &'a str,
    pub service: &'a str,
    /// `_port._proto`, without underscores.
    pub port: Option<(&'a str, &'a str)>,
    pub endpoint: Option<&'a str>,
}

impl<'a> ServiceName<'a> {
    /// `labels` are those below the cluster's domain, from right to left.
    pub fn of(labels: &[&'a str]) -> Option<ServiceName<'a>> {
        let ["svc", namespace, service, ref rest @ ..] = *labels else { return None };
        let (port, endpoint) = match *rest {
            [] => (None, None),
            [endpoint] => (None, Some(endpoint)),
            [protocol, port] => (Some((port.strip_prefix('_')?, protocol.strip_prefix('_')?)), None),
            _ => return None,
        };
        Some(ServiceName { namespace, service, port, endpoint })
    }
}

/// The first label of an endpoint's name.
pub fn endpoint_label(hostname: Option<&str>, ip: IpAddr) -> String {
    hostname.map_or_else(|| ip.to_string().replace(['.', ':'], "-"), str::to_owned)
}
