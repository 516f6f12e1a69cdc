//! The network of a test cluster: a switch in a namespace of its own, which joins the machines and the host.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use host::namespaces::Machine;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use terminal::print_line;

use crate::plan::{Origin, Plan};
use crate::programs::{feed, run};
use crate::published_ports;
use crate::uplink::{self, on_host};

/// The name of the network namespace with the bridge that connects all machines.
pub const SWITCH: &str = "switch";
/// The file in a node's run directory that exists while the switch drops the node's packets.
const CUT_OFF: &str = "cut-off";

/// The first three octets of a /24 subnet in the benchmarking range (RFC 2544) that none of the `others` has, and for
/// which this host has no route. The ID of `plan` chooses where the search begins.
pub fn free_subnet(plan: &Plan, others: &[Plan]) -> Result<[u8; 3]> {
    let routes = run(Command::new("ip").args(["-4", "route", "show", "root", "198.18.0.0/15"]))?;
    let routed: BTreeSet<&str> = routes.lines().filter_map(|route| route.split(' ').next()).collect();
    let is_free = |subnet @ [a, b, c]: &[u8; 3]| {
        !routed.contains(format!("{a}.{b}.{c}.0/24").as_str())
            && others.iter().all(|other| other.subnet != *subnet)
    };

    let first = u32::from_str_radix(&plan.id, 16)?;
    let mut subnets = (first..first + 512).map(|n| [198, 18 + (n / 256 % 2) as u8, n as u8]);
    subnets
        .find(is_free)
        .context("all of 198.18.0.0/15 is in use on this host, so no subnet is free for the nodes")
}

/// Runs the `lines` as commands of `ip`, on a machine or on the host.
fn ip(machine: Option<&Machine>, lines: &[String]) -> Result<()> {
    let mut command =
        machine.map_or_else(|| Ok(Command::new("ip")), |machine| machine.network_command("ip"))?;
    feed(command.args(["-batch", "-"]), &(lines.join("\n") + "\n")).context("ip")
}

/// Applies `rules` on the host.
fn nft(rules: &str) -> Result<()> {
    feed(Command::new("nft").args(["-f", "-"]), rules).context("nft")
}

/// Creates a veth pair with one end, `name`, on a machine or on the host, and the other, `peer`, on `far`.
fn add_link(near: Option<&Machine>, name: &str, peer: &[&str], far: &Machine) -> Result<()> {
    let mut command = near.map_or_else(|| Ok(Command::new("ip")), |machine| machine.network_command("ip"))?;
    command
        .args(["link", "add", name, "type", "veth", "peer", "name"])
        .args(peer)
        .arg("netns")
        .arg(&far.network);
    run(&mut command).map(drop).with_context(|| format!("create the link {name}"))
}

/// Returns the cluster's switch. If there is none, creates it, links it to the host, and routes `service_ranges` to it.
pub fn switch(plan: &Plan, service_ranges: &[IpNet]) -> Result<Machine> {
    let namespace_dir = plan.namespace_dir();
    namespace_dir.prepare()?;
    uplink::start(plan).context("connect the nodes to the outside")?;
    if let Some(switch) = namespace_dir.find(SWITCH) {
        return Ok(switch);
    }

    let switch = namespace_dir.make_network(SWITCH)?;
    let connected = on_host(plan, || connect_host(plan, &switch));
    connected.inspect_err(|_| namespace_dir.remove_machine(SWITCH)).context("create the nodes' network")?;

    // All copies of a cluster have the same cluster IPs, so a route would lead some of their tests to the wrong one.
    if plan.origin == Origin::Empty && !plan.is_rootless {
        service_ranges.iter().for_each(|services| route_services(plan, services));
    }
    Ok(switch)
}

fn connect_host(plan: &Plan, switch: &Machine) -> Result<()> {
    let link = plan.host_link();
    let _ = ip(None, &[format!("link delete {link}")]);
    add_link(None, &link, &["host"], switch)?;
    ip(Some(switch), &["link add br0 up type bridge".into(), "link set host master br0 up".into()])?;

    let mut lines = vec![format!("address add {}/24 dev {link}", plan.address(0))];
    if plan.has_ipv6() {
        lines.push(format!("address add {}/64 dev {link} nodad", plan.ipv6_address(0)));
        host::forwarding::enable_ipv6().context("turn on IPv6 forwarding")?;
    }
    lines.push(format!("link set {link} up"));
    ip(None, &lines)?;

    let forwarding = Path::new("/proc/sys/net/ipv4/ip_forward");
    if std::fs::read_to_string(forwarding).is_ok_and(|on| on.trim() == "0") {
        std::fs::write(forwarding, "1").context("turn on forwarding")?;
    }
    Ok(())
}

/// Lets the host reach cluster IPs through a server, unless another cluster has the same addresses.
fn route_services(plan: &Plan, services: &IpNet) {
    let mut gateways = [plan.server_address()].into_iter().chain(plan.addresses(1));
    let Some(gateway) = gateways.find(|address| address.is_ipv4() == services.addr().is_ipv4()) else {
        return;
    };

    if ip(None, &[format!("route add {services} via {gateway}")]).is_err() {
        print_line!(
            "this host already has a route to {services}: it can reach services only through node ports"
        );
    }
}

/// Connects the new machine `number` to the switch, and gives it its addresses and default routes.
pub fn connect(plan: &Plan, number: u8, switch: &Machine, machine: &Machine) -> Result<()> {
    // The other machines still know this hardware address when the machine returns.
    let hardware = plan.address(number).octets().map(|octet| format!(":{octet:02x}")).concat();
    add_link(Some(switch), &port(number), &["eth0", "address", &format!("02:69{hardware}")], machine)?;

    let mut lines = vec![
        "link set lo up".to_owned(),
        format!("address add {}/24 dev eth0", plan.address(number)),
        "link set eth0 up".to_owned(),
        format!("route add default via {}", plan.address(0)),
    ];
    if plan.has_ipv6() {
        lines.push(format!("address add {}/64 dev eth0 nodad", plan.ipv6_address(number)));
        lines.push(format!("route add default via {}", plan.ipv6_address(0)));
    }
    ip(Some(machine), &lines)
}

/// The name of the switch's interface that leads to machine `number`.
fn port(number: u8) -> String {
    format!("node{number}")
}

/// Lets the switch pass the packets of these machines.
pub fn attach(plan: &Plan, switch: &Machine, numbers: &[u8]) -> Result<()> {
    let lines: Vec<String> =
        numbers.iter().map(|number| format!("link set {} master br0 up", port(*number))).collect();
    ip(Some(switch), &lines)?;
    Ok(numbers.iter().try_for_each(|number| mounts::remove_tree(&plan.run_of(*number).join(CUT_OFF)))?)
}

/// Makes the switch drop the packets of machine `number`, which still sees its link up.
pub fn cut_off(plan: &Plan, number: u8) -> Result<()> {
    let switch = plan.namespace_dir().find(SWITCH).context("the cluster is down")?;
    std::fs::write(plan.run_of(number).join(CUT_OFF), "")?;
    ip(Some(&switch), &[format!("link set {} nomaster", port(number))])
}

pub fn is_cut_off(plan: &Plan, number: u8) -> bool {
    plan.run_of(number).join(CUT_OFF).exists()
}

/// Deletes the link of machine `number`, which the kernel would do only some time after the machine's end.
pub fn unplug(plan: &Plan, number: u8) {
    if let Some(switch) = plan.namespace_dir().find(SWITCH) {
        let _ = ip(Some(&switch), &[format!("link delete {}", port(number))]);
    }
}

/// Replaces the host's firewall rules for the cluster.
pub fn apply_rules(plan: &Plan) -> Result<()> {
    on_host(plan, || replace_rules(plan))
}

fn replace_rules(plan: &Plan) -> Result<()> {
    let link = plan.host_link();
    if let Err(error) = flannel::accept_link(&link) {
        terminal::note!(
            "isopod: failed to add accept rules to the host's firewall, which may cut the nodes off: {error}"
        );
    }

    // Connections to localhost may leave by the link only while the rules for published ports guard it.
    let route_localnet =
        |value| std::fs::write(format!("/proc/sys/net/ipv4/conf/{link}/route_localnet"), value);
    if plan.published.is_empty() {
        route_localnet("0")?;
    }
    nft(&(delete_tables(plan) + &tables(plan)?))?;
    if !plan.published.is_empty() {
        route_localnet("1")?;
    }
    Ok(())
}

fn tables(plan: &Plan) -> Result<String> {
    let (id, link) = (&plan.id, plan.host_link());
    let table = |family: &str, range: String| {
        let masquerade = format!(
            " chain postrouting {{\n  type nat hook postrouting priority srcnat\n  \
             {family} saddr {range} oifname != \"{link}\" masquerade\n }}\n"
        );
        // A copy has the keys of its original and of the other copies, and their addresses in its data.
        let apart = format!(
            " chain apart {{\n  type filter hook forward priority filter\n  \
             iifname \"{link}\" oifname \"{link}\" accept\n  \
             iifname \"{link}\" oifname \"iso*\" drop\n  iifname \"iso*\" oifname \"{link}\" drop\n }}\n"
        );
        let apart = if plan.origin == Origin::Empty { "" } else { &apart };
        format!("table {family} isopod-{id} {{\n{masquerade}{apart}}}\n")
    };

    let mut tables = table("ip", Ipv4Net::new(plan.address(0), 24)?.trunc().to_string());
    if plan.has_ipv6() {
        tables += &table("ip6", Ipv6Net::new(plan.ipv6_address(0), 64)?.trunc().to_string());
    }
    if !plan.published.is_empty() {
        let chains = published_ports::chains(&plan.published, &link, plan.address(1));
        tables += &format!("table ip isopod-{id}-ports {{\n{chains}}}\n");
    }
    Ok(tables)
}

/// The nft commands that delete the cluster's tables, whether or not they exist.
fn delete_tables(plan: &Plan) -> String {
    let id = &plan.id;
    let mut tables = vec![format!("ip isopod-{id}"), format!("ip isopod-{id}-ports")];
    tables.extend(plan.has_ipv6().then(|| format!("ip6 isopod-{id}")));
    tables.iter().map(|table| format!("add table {table}\ndelete table {table}\n")).collect()
}

/// Removes the host's interface and firewall rules for the cluster.
pub async fn remove(plan: &Plan) -> Result<()> {
    // Without root, they are in the uplink, and go with it.
    if plan.is_rootless {
        return uplink::stop(plan).await;
    }

    let link = plan.host_link();
    let _ = ip(None, &[format!("link delete {link}")]);
    if let Err(error) = flannel::forget_link(&link) {
        terminal::note!("isopod: failed to remove the nodes' accept rules from the host's firewall: {error}");
    }
    nft(&delete_tables(plan))
}

/// Warns if the nodes may fill a neighbour table, which all network namespaces share: each node that talks to all
/// others takes an entry for each of them.
pub fn warn_of_neighbour_tables(plan: &Plan) {
    let needed = u32::from(plan.nodes).pow(2);
    for table in netlink::neighbour_tables::read().unwrap_or_default() {
        if needed > table.limit / 10 * 9 && (!table.is_ipv6 || plan.has_ipv6()) {
            terminal::note!(
                "isopod: warning: {} nodes on one kernel can need {needed} entries of its neighbour table, and their \
                 pods more. It holds {}, and then drops packets. To enlarge it, run: sysctl -w \
                 net.{}.neigh.default.gc_thresh3={}",
                plan.nodes,
                table.limit,
                if table.is_ipv6 { "ipv6" } else { "ipv4" },
                (needed * 4).next_power_of_two()
            );
        }
    }
}
