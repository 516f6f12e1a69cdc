//! `isopod up --nodes N --publish PORT`: passes ports of the host on to a node.
//!
//! Rules pass the connections on, so that the node sees each client's address. The keeper listens on the ports too, only
//! so that no other program or cluster takes them.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context, Result};

use crate::plan::Plan;
use crate::publish::Port;

/// Takes a port from other programs, for as long as the result is kept.
pub fn hold(port: &Port) -> Result<TcpListener> {
    TcpListener::bind((port.address, port.host))
        .with_context(|| format!("--publish: cannot use {}:{}", port.address, port.host))
}

/// The ports that `--publish` asks for, each with a number. One that may have any number keeps its `earlier` one if it
/// can. Fails if a port is taken, except by the cluster's keeper, which has the ports of `held`.
pub fn choose(wanted: &[Port], earlier: &[Port], held: Option<&Plan>) -> Result<Vec<Port>> {
    let mut own: Vec<u16> = held.iter().flat_map(|plan| plan.held_ports()).map(|port| port.host).collect();
    // All ports are held at once, so that a port that is named twice fails, too.
    let mut listeners = Vec::new();
    let mut take = |port: &Port| {
        if let Some(at) = own.iter().position(|own| *own == port.host) {
            own.remove(at);
            return Ok(*port);
        }
        let listener = hold(port)?;
        let host = listener.local_addr()?.port();
        listeners.push(listener);
        anyhow::Ok(Port { host, ..*port })
    };

    let mut chosen = Vec::new();
    for port in wanted {
        let kept = earlier.iter().find(|earlier| *port == Port { host: 0, ..**earlier });
        let kept = kept.and_then(|earlier| take(earlier).ok());
        chosen.push(kept.map_or_else(|| take(port), Ok)?);
    }
    Ok(chosen)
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

    fn local(host: u16) -> Port {
        Port { address: Ipv4Addr::LOCALHOST, host, node: 80 }
    }

    #[test]
    fn a_port_that_another_program_or_cluster_holds_is_not_published() {
        let other = hold(&local(0)).unwrap();
        let taken = local(other.local_addr().unwrap().port());

        let error = choose(&[taken], &[], None).unwrap_err();

        assert_eq!(error.to_string(), format!("--publish: cannot use 127.0.0.1:{}", taken.host));
        assert_ne!(choose(&[local(0)], &[taken], None).unwrap(), [taken]);
    }

    #[test]
    fn a_running_cluster_keeps_its_own_ports() {
        let keeper = hold(&local(0)).unwrap();
        let own = local(keeper.local_addr().unwrap().port());
        let running = Plan { published: vec![own], ..Plan::default() };

        for wanted in [own, local(0)] {
            assert_eq!(choose(&[wanted], &[own], Some(&running)).unwrap(), [own]);
        }
        choose(&[own, own], &[own], Some(&running)).unwrap_err();
    }
}
