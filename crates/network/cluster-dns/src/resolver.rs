//! A resolver's address, as administrators write it. Pure.

use std::net::SocketAddr;

use tokio_rustls::rustls::pki_types::ServerName;

pub const TLS_PREFIX: &str = "tls://";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    pub address: SocketAddr,
    /// For DNS over TLS, the name that the resolver's certificate must have.
    pub tls_name: Option<ServerName<'static>>,
}

impl Resolver {
    pub fn plain(address: SocketAddr) -> Resolver {
        Resolver { address, tls_name: None }
    }

    /// Reads `ADDRESS[:PORT]` or `tls://ADDRESS[:PORT][#NAME]`.
    pub fn parse(text: &str) -> Option<Resolver> {
        let Some(text) = text.strip_prefix(TLS_PREFIX) else {
            return parse_address(text, 53).map(Resolver::plain);
        };

        let mut parts = text.splitn(2, '#');
        let address = parse_address(parts.next()?, 853)?;
        let name = match parts.next() {
            Some(name) => ServerName::try_from(name.to_owned()).ok()?,
            None => address.ip().into(),
        };
        Some(Resolver { address, tls_name: Some(name) })
    }
}

fn parse_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    text.parse::<SocketAddr>().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, default_port))).ok()
}
