//! Where a request comes from. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::RawFd;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use ipnet::IpNet;

use crate::config::client_certificates::Presented;
use crate::config::headers::{FORWARDED_FOR, FORWARDED_PORT, FORWARDED_PROTO, Host};
use crate::config::settings::within;

/// The connection on which a request arrived.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Whether the client used HTTPS, to this proxy or a trusted one before it.
    pub secure: bool,
    /// Whether TLS ends here.
    pub encrypted: bool,
    pub address: IpAddr,
    /// The proxy's listening port.
    pub port: u16,
    /// The destination before DNAT, if it is known and differs.
    pub original_destination: Option<SocketAddr>,
    /// The port that HTTPS is served on, for redirects.
    pub https_port: u16,
    /// The client's address and the port that it connected to, as header values for endpoints.
    pub client: HeaderValue,
    pub client_port: HeaderValue,
    /// Whether `client_port` is from a trusted proxy's `X-Forwarded-Port`.
    pub is_port_forwarded: bool,
    /// The name in the client's TLS handshake, if it gave one.
    pub server_name: Option<Arc<str>>,
    /// `None` unless the client was asked for a certificate.
    pub presented: Option<Arc<Presented>>,
    /// The connection's socket, which hyper hides after a protocol upgrade.
    pub socket: Option<RawFd>,
}

fn usual_port(secure: bool) -> u16 {
    if secure { 443 } else { 80 }
}

fn as_header(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

impl Entry {
    pub fn new(
        client: IpAddr,
        secure: bool,
        port: u16,
        original_destination: Option<SocketAddr>,
        https_port: u16,
    ) -> Entry {
        Entry {
            secure,
            encrypted: secure,
            address: client,
            port,
            original_destination,
            https_port,
            client: as_header(client),
            client_port: original_destination.map_or(usual_port(secure), |to| to.port()).into(),
            is_port_forwarded: false,
            server_name: None,
            presented: None,
            socket: None,
        }
    }

    pub fn scheme(&self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }

    /// The value of `X-Forwarded-Port`. Behind a router that forwards another port, only `host` has the client's port.
    pub fn forwarded_port(&self, host: Option<&Host>) -> HeaderValue {
        let in_host = host.and_then(Host::port).filter(|_| !self.is_port_forwarded);
        in_host.map_or_else(|| self.client_port.clone(), HeaderValue::from)
    }

    /// What a trusted proxy says about its client; `None` if the peer is no such proxy.
    pub fn forwarded(&self, headers: &HeaderMap, trusted: &[IpNet]) -> Option<Entry> {
        if !within(trusted, self.address) {
            return None;
        }
        // Each proxy appends, so the client wrote whatever precedes the last address that is not trusted.
        let latest_first = |name| {
            let values =
                headers.get_all(name).into_iter().rev().flat_map(|v| v.as_bytes().rsplit(|b| *b == b','));
            values.map(|value| std::str::from_utf8(value).unwrap_or_default().trim())
        };
        let mut address = self.address;
        for hop in latest_first(FORWARDED_FOR) {
            let parsed = hop.parse().or_else(|_| hop.parse().map(|with_port: SocketAddr| with_port.ip()));
            // A client that cannot be told must not pass for the proxy, which may be in an allowed range.
            address = parsed.unwrap_or(Ipv4Addr::UNSPECIFIED.into()).to_canonical();
            if !within(trusted, address) {
                break;
            }
        }
        let mut entry = Entry { address, client: as_header(address), ..self.clone() };
        if let Some(scheme) = latest_first(FORWARDED_PROTO).next() {
            entry.secure = scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss");
            entry.client_port = usual_port(entry.secure).into();
        }
        if let Some(port) = latest_first(FORWARDED_PORT).next().and_then(|port| port.parse::<u16>().ok()) {
            entry.client_port = port.into();
            entry.is_port_forwarded = true;
        }
        Some(entry)
    }
}
