use crate::decision::{decide, has_link, reconsider};
use crate::facts::{Assigned, Facts, Link};
use crate::{Assumptions, Config, Role, choice};

const HOME: &str = "eth0 192.0.2.2/24 default";
const HOME_V6: &str = "eth0 2001:db8:1::2/64 default";

/// A machine from entries such as `eth0 192.0.2.2/24 default`, separated by commas.
fn machine(text: &str) -> Facts {
    let mut facts = Facts::default();
    for entry in text.split(',') {
        let words: Vec<&str> = entry.split_whitespace().collect();
        let link = Link {
            name: words[0].into(),
            mtu: 1500,
            is_up: true,
            has_carrier: !words.contains(&"unplugged"),
            is_tunnel: words[0] == "wg0",
            is_uplink: words.contains(&"uplink"),
            ..Link::default()
        };
        facts.links.push(link.clone());

        let Some(net) = words.get(1) else { continue };
        let address = Assigned {
            net: net.parse().unwrap(),
            link,
            is_global: true,
            is_deprecated: words.contains(&"deprecated"),
            is_temporary: words.contains(&"temporary"),
        };
        facts.default_sources.extend(words.contains(&"default").then(|| address.ip()));
        facts.addresses.push(address);
    }
    facts
}

fn config(ranges: &str) -> Config {
    let pod_ranges = ranges.split(',').map(|range| range.parse().unwrap()).collect();
    Config { has_node: true, pod_ranges, ..Config::default() }
}

fn ipv4() -> Config {
    config("10.244.0.0/16")
}

/// The assumptions after a start on each of the machines in turn.
fn after(config: &Config, machines: &[&str]) -> anyhow::Result<Assumptions> {
    machines.iter().try_fold(Assumptions::default(), |earlier, text| decide(config, &machine(text), &earlier))
}

fn ips_after(config: &Config, machines: &[&str]) -> Vec<String> {
    after(config, machines).unwrap().ips().iter().map(ToString::to_string).collect()
}

#[test]
fn a_node_follows_its_network_and_nothing_else() {
    for (later, want) in [
        ("eth0 203.0.113.5/24 default", "203.0.113.5"),
        ("eth0 203.0.113.5/24", "203.0.113.5"),
        ("enp1s0 203.0.113.5/24", "203.0.113.5"),
        ("eth0 192.0.2.2/24, wlan0 203.0.113.5/24 default", "203.0.113.5"),
        ("eth0 192.0.2.2/24, eth0 203.0.113.5/24 default", "203.0.113.5"),
        ("eth0, br0 192.0.2.2/24", "192.0.2.2"),
        ("eth1 10.0.0.1/24, eth0 192.0.2.2/24", "192.0.2.2"),
        ("eth0 192.0.2.9/24 default, eth0 192.0.2.2/24", "192.0.2.2"),
        ("eth0 192.0.2.2/24, wg0 10.8.0.2/32 default", "192.0.2.2"),
        ("eth0, eth1 10.0.0.1/24, wg0 10.8.0.2/32", "192.0.0.8"),
        ("eth0 169.254.3.4/16 default", "192.0.0.8"),
        ("docker0 172.17.0.1/16 default, br-0123456789ab 172.18.0.1/16, cni0 10.244.0.1/24", "192.0.0.8"),
        (HOME_V6, "192.0.0.8"),
    ] {
        assert_eq!(ips_after(&ipv4(), &[HOME, later]), [want], "{later}");
        assert_eq!(ips_after(&ipv4(), &[HOME, later, later]), [want], "again {later}");
        assert_eq!(ips_after(&ipv4(), &[HOME, later, HOME]), ["192.0.2.2"], "back from {later}");
    }
}

#[test]
fn a_node_has_a_link_only_while_its_own_address_is_on_a_connected_interface() {
    for (at_start, now, want) in [
        (HOME, HOME, true),
        (HOME, "eth0 192.0.2.2/24 unplugged", false),
        (HOME, "eth0 192.0.2.2/24 unplugged, wlan0 203.0.113.5/24 default", false),
        (HOME, "eth0 192.0.2.2/24, eth1 10.0.0.1/24 unplugged", true),
        (HOME, "eth0", false),
        ("eth0", "eth0, isopod-local 192.0.0.8/32", false),
    ] {
        let assumed = after(&ipv4(), &[at_start]).unwrap();
        assert_eq!(has_link(&machine(now), &assumed), want, "{at_start}, then {now}");
    }
}

#[test]
fn a_node_behind_a_nat_counts_as_having_a_link() {
    let config =
        Config { node_ips: vec!["203.0.113.5".parse().unwrap()], may_have_mapped_ip: true, ..ipv4() };
    assert!(has_link(&machine(HOME), &after(&config, &[HOME]).unwrap()));
}

#[test]
fn a_default_route_into_a_pod_is_reported_and_not_followed() {
    for address in ["169.254.3.4/16", "203.0.113.5/24"] {
        let harmless = format!("{HOME}, vethpod0af40002 {address}");
        let misrouted = format!("eth0 192.0.2.2/24, vethpod0af40002 {address} default");

        assert_eq!(ips_after(&ipv4(), &[HOME, &misrouted]), ["192.0.2.2"]);
        assert!(after(&ipv4(), &[HOME, &misrouted]).unwrap().outages[0].contains("vethpod0af40002"));
        assert!(after(&ipv4(), &[HOME, &misrouted, &harmless]).unwrap().outages.is_empty());
    }
}

#[test]
fn an_ipv6_node_takes_the_address_that_will_last() {
    for (later, want) in [
        ("eth0 2001:db8:1::77/64 temporary default, eth0 2001:db8:1::2/64", "2001:db8:1::2"),
        ("eth0 2001:db8:2::2/64 default, eth0 2001:db8:1::2/64", "2001:db8:1::2"),
        ("eth0 2001:db8:1::2/64 deprecated, eth0 fd01::2/64, eth0 2001:db8:2::2/64 default", "2001:db8:2::2"),
        ("eth0 2001:db8:1::2/64 deprecated", "2001:db8:1::2"),
        ("eth0 fd01::77/64 temporary, eth0 fd01::2/64", "fd01::2"),
        ("eth0", "100:0:0:1::1"),
    ] {
        assert_eq!(ips_after(&config("fd00::/56"), &[HOME_V6, later]), [want], "{later}");
    }
}

#[test]
fn only_a_real_ipv4_network_keeps_a_machine_from_being_ipv6_only() {
    for (other, want) in [
        ("docker0 172.17.0.1/16", true),
        ("wg0 100.64.0.1/32", true),
        ("clat 192.0.0.1/32 default", true),
        (HOME, false),
    ] {
        assert_eq!(choice::is_ipv6_only(&machine(&format!("{HOME_V6}, {other}"))), want, "{other}");
    }
    assert!(!choice::is_ipv6_only(&machine("eth0")));
}

#[test]
fn a_dual_stack_server_keeps_its_first_family_and_reports_a_lost_second() {
    let dual = config("10.244.0.0/16,fd00::/56");
    let both = format!("{HOME}, {HOME_V6}");
    assert_eq!(ips_after(&dual, &[&both, HOME_V6]), ["192.0.0.8", "2001:db8:1::2"]);
    assert_eq!(after(&dual, &[&both, HOME]).unwrap().outages.len(), 1);
    assert!(after(&dual, &[HOME]).unwrap().outages.is_empty());
}

#[test]
fn only_a_single_server_starts_without_a_network() {
    assert_eq!(after(&Config { is_new: true, ..ipv4() }, &["eth0"]).unwrap().outages.len(), 1);
    assert!(after(&Config { is_new: true, ..ipv4() }, &[HOME_V6]).is_err());
    for role in [Role::Member, Role::DatastoreClient, Role::Agent] {
        assert!(after(&Config { role, ..ipv4() }, &[HOME, "eth0, docker0 172.17.0.1/16"]).is_err());
    }
}

#[test]
fn a_member_keeps_its_address_while_the_machine_has_it() {
    let member = Config { role: Role::Member, ..ipv4() };
    assert_eq!(ips_after(&member, &[HOME, "eth0 192.0.2.2/24, wlan0 203.0.113.5/24 default"]), ["192.0.2.2"]);
}

#[test]
fn flags_that_no_longer_fit_the_machine_are_named() {
    let ip = "192.0.2.2".parse().unwrap();
    let pinned = Config { node_ips: vec![ip], ..ipv4() };
    let elsewhere = "eth0 203.0.113.5/24 default";
    assert!(after(&pinned, &[elsewhere]).unwrap_err().to_string().contains("--node-ip"));
    assert!(after(&pinned, &[HOME, "eth0"]).unwrap().conflicts.is_empty());

    for (config, later, flag) in [
        (pinned, elsewhere, "--node-ip"),
        (Config { advertise_address: Some(ip), ..ipv4() }, elsewhere, "--advertise-address"),
        (ipv4(), "eth0 10.244.0.2/24 default", "--cluster-cidr"),
        (
            Config { service_ranges: vec!["10.96.0.0/16".parse().unwrap()], ..ipv4() },
            "eth0 10.96.3.3/24",
            "--service-cidr",
        ),
    ] {
        assert!(after(&config, &[HOME, later, later]).unwrap().conflicts[0].contains(flag), "{flag}");
        assert_eq!(after(&config, &[HOME, later, HOME]).unwrap().problems().count(), 0, "{flag}");
    }
}

#[test]
fn a_node_keeps_its_name_unless_it_is_a_cloned_agent() {
    for (role, machine_id, want) in
        [(Role::Agent, "", "old"), (Role::Agent, "clone", "new"), (Role::SingleServer, "other", "old")]
    {
        let config = Config { role, ..ipv4() };
        let mut facts = machine(HOME);
        facts.identity.host_name = "old".into();
        let earlier = decide(&config, &facts, &Assumptions::default()).unwrap();

        facts.identity.host_name = "new".into();
        facts.identity.machine_id = machine_id.into();
        assert_eq!(decide(&config, &facts, &earlier).unwrap().node_name.unwrap(), want);
    }
}

#[test]
fn a_floating_address_does_not_replace_a_late_lease() {
    let floating = "eth0 192.0.2.100/32";
    let both = format!("{floating}, {HOME}");
    assert_eq!(ips_after(&ipv4(), &[&both, floating]), ["192.0.0.8"]);
    assert_eq!(ips_after(&ipv4(), &[floating, &both]), ["192.0.2.2"]);
    assert!(after(&Config { role: Role::Member, ..ipv4() }, &[&both, floating]).is_err());

    // Some providers give a machine its only address in this form.
    assert_eq!(ips_after(&ipv4(), &[HOME, "eth0 203.0.113.5/32 default"]), ["203.0.113.5"]);
}

#[test]
fn an_advertised_address_may_float_to_another_server() {
    let advertising =
        |ip: &str| Config { role: Role::DatastoreClient, advertise_address: ip.parse().ok(), ..ipv4() };
    let holding = format!("{HOME}, eth0 192.0.2.100/24");
    assert!(after(&advertising("192.0.2.100"), &[&holding, HOME]).unwrap().conflicts.is_empty());

    let moved = after(&advertising("192.0.2.2"), &[HOME, "eth0 203.0.113.5/24 default"]).unwrap();
    assert!(moved.conflicts[0].contains("--advertise-address"));
}

#[test]
fn a_running_server_waits_for_an_address_without_which_it_cannot_start() {
    let bound = Config { bind_address: "192.0.2.2".parse().ok(), ..ipv4() };
    let member = Config { role: Role::Member, ..ipv4() };

    for (config, later, remedy) in [
        (&bound, "eth0", "--bind-address"),
        (&member, "eth0", "Connect it"),
        (&member, "eth0, wlan0 203.0.113.5/24 default", "Connect eth0"),
    ] {
        let assumed = after(config, &[HOME]).unwrap();
        let now = reconsider(config, &machine(later), &assumed);
        assert_eq!(now.addresses, assumed.addresses, "{remedy}");
        assert!(now.problems().any(|problem| problem.contains(remedy)), "{remedy}");
        assert_eq!(reconsider(config, &machine(HOME), &assumed), assumed);
    }

    let assumed = after(&member, &[HOME]).unwrap();
    assert_ne!(reconsider(&member, &machine("eth0 192.0.2.9/24 default"), &assumed).ips(), assumed.ips());
}

#[test]
fn a_bridge_of_virtual_machines_counts_if_it_leads_to_the_router() {
    let bridged = "eth0, virbr0 192.0.2.2/24 default uplink";
    assert_eq!(ips_after(&ipv4(), &[bridged]), ["192.0.2.2"]);
    assert_eq!(ips_after(&ipv4(), &[bridged, "eth0, virbr0 192.0.2.2/24"]), ["192.0.2.2"]);
    assert_eq!(ips_after(&ipv4(), &["eth0, virbr0 192.168.122.1/24 default"]), ["192.0.0.8"]);
}

#[test]
fn a_named_interface_gives_its_first_address_whatever_the_default_route() {
    let named = Config { interface: Some("eth0".into()), ..ipv4() };
    let both = format!("eth0 10.0.0.2/24, {HOME}");
    assert_eq!(ips_after(&named, &[&both]), ["10.0.0.2"]);
    assert_eq!(ips_after(&named, &[&both, &both]), ["10.0.0.2"]);
}

#[test]
fn a_node_without_a_record_keeps_a_mapped_node_ip() {
    let pinned =
        |ip: &str| Config { node_ips: vec![ip.parse().unwrap()], may_have_mapped_ip: true, ..ipv4() };
    assert_eq!(ips_after(&pinned("203.0.113.5"), &[HOME, HOME]), ["203.0.113.5"]);
    assert_eq!(ips_after(&pinned("192.0.2.2"), &["eth0", HOME, "eth0"]), ["192.0.0.8"]);

    let recorded = after(&ipv4(), &[HOME]).unwrap();
    assert!(decide(&pinned("203.0.113.5"), &machine(HOME), &recorded).is_err());
}

#[test]
fn the_stored_form_stays_readable() {
    let stored = r#"{"nodeName": "a", "hostName": "b", "machineId": "c", "cgroupVersion": 2,
        "addresses": [{"ip": "192.0.0.8", "interface": "isopod-local", "mtu": 1400}],
        "lost": [{"ip": "192.0.2.2", "interface": "eth0", "mtu": 1400}],
        "advertised": "192.0.2.2", "outages": ["d"], "conflicts": ["e"]}"#;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, stored).unwrap();

    let loaded = Assumptions::load(file.path()).unwrap().unwrap();
    assert!(loaded.addresses[0].is_stand_in());
    assert_eq!(serde_json::to_value(loaded).unwrap(), stored.parse::<serde_json::Value>().unwrap());
}
