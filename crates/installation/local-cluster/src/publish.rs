//! The values of `--publish`.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

/// A TCP port of the host, and the port of a node that it leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The host's address on which the port is published. `0.0.0.0` stands for all of the host's addresses.
    pub address: Ipv4Addr,
    /// In a flag, 0 stands for any free port.
    pub host: u16,
    pub node: u16,
}

/// One value of `--publish`: a port, or `None` for the word `none`. `isopod up` saves its flags, so the user needs
/// `none` to turn the flag off again.
#[derive(Clone, Copy, Debug)]
pub struct PortOrNone(pub Option<Port>);

#[derive(Debug, thiserror::Error)]
#[error("expected PORT, PORT:NODE_PORT, either after an IPv4 address as in 127.0.0.1:8080:80, or none")]
pub struct Malformed;

/// Parses one value of `--publish`: `[ADDRESS:]PORT[:NODE_PORT]` or `none`.
pub fn parse(text: &str) -> Result<PortOrNone, Malformed> {
    if text == "none" {
        return Ok(PortOrNone(None));
    }
    let with_address = text.split_once(':').and_then(|(address, ports)| Some((address.parse().ok()?, ports)));
    let (address, ports) = with_address.unwrap_or((Ipv4Addr::UNSPECIFIED, text));
    let (host, node) = ports.split_once(':').unwrap_or((ports, ports));
    let (host, node) = (host.parse().map_err(|_| Malformed)?, node.parse().map_err(|_| Malformed)?);
    Ok(PortOrNone(Some(Port { address, host, node: NonZeroU16::get(node) })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_written_as_for_docker() {
        for (text, want) in [
            ("80", Some("0.0.0.0 80 80")),
            ("8080:80", Some("0.0.0.0 8080 80")),
            ("127.0.0.1:443", Some("127.0.0.1 443 443")),
            ("127.0.0.1:8443:443", Some("127.0.0.1 8443 443")),
            ("127.0.0.1:0:80", Some("127.0.0.1 0 80")),
            ("", None),
            ("0", None),
            ("65536", None),
            ("1:2:3", None),
            ("localhost:80", None),
            ("80/udp", None),
        ] {
            let port = parse(text).ok().and_then(|port| port.0);
            assert_eq!(
                port.map(|p| format!("{} {} {}", p.address, p.host, p.node)).as_deref(),
                want,
                "{text}"
            );
        }
        assert!(parse("none").unwrap().0.is_none());
    }
}
