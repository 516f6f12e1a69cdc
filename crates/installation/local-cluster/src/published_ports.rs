//! `isopod up --nodes N --publish PORT`: rules that pass ports of the host on to a node.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context, Result};

use crate::publish::{Port, PortOrNone};

/// The ports that `--publish` asks for. Fails if a program listens on such a port, because the rules would take that
/// program's connections.
pub fn wanted(publish: &[PortOrNone]) -> Result<Vec<Port>> {
    let ports: Vec<Port> = publish.iter().filter_map(|port| port.0).collect();
    // All ports are bound at once, so that a port that is named twice fails, too.
    let bind = |port: &Port| {
        TcpListener::bind((port.address, port.host))
            .with_context(|| format!("--publish: cannot use {}:{}", port.address, port.host))
    };
    ports.iter().map(bind).collect::<Result<Vec<_>>>()?;
    Ok(ports)
}

/// The nftables chains that forward `ports` to the address `node`, for a table of the family `ip`. `link` is the host's
/// interface to the node.
///
/// Connections to `localhost` need `route_localnet` on the link. That setting would also let the nodes and their pods
/// reach programs that listen on the host's loopback, which the chain `arriving` prevents.
pub fn chains(ports: &[Port], link: &str, node: Ipv4Addr) -> String {
    let rule = |port: &Port| {
        let address =
            if port.address.is_unspecified() { String::new() } else { format!("ip daddr {} ", port.address) };
        format!("  {address}tcp dport {} dnat to {node}:{}\n", port.host, port.node)
    };
    let rules: String = ports.iter().map(rule).collect();
    format!(
        r#" chain published {{
{rules} }}
 chain prerouting {{
  type nat hook prerouting priority -100
  ip daddr != 127.0.0.0/8 fib daddr type local jump published
 }}
 chain output {{
  type nat hook output priority -100
  fib daddr type local jump published
 }}
 chain replies {{
  type nat hook postrouting priority 100
  oifname "{link}" ip saddr 127.0.0.0/8 masquerade
  iifname "{link}" oifname "{link}" ct status dnat masquerade
 }}
 chain arriving {{
  type filter hook prerouting priority -300
  iifname "{link}" ip daddr 127.0.0.0/8 drop
  iifname "{link}" ip saddr 127.0.0.0/8 drop
 }}
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publish::parse;

    #[test]
    fn a_port_that_a_program_listens_on_is_not_published() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let error = wanted(&[parse(&format!("{address}:80")).unwrap()]).unwrap_err();
        assert_eq!(error.to_string(), format!("--publish: cannot use {address}"));
        assert!(wanted(&[parse("none").unwrap()]).unwrap().is_empty());
    }
}
