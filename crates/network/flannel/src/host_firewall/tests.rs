//! Real packets of a pod through the shapes that common firewalls have.

use std::time::Duration;

use testkit::netns::{Namespace, privileged};

use super::*;

/// Each firewall forbids pods one address explicitly. `HOOK` makes a chain the base chain for forwarded packets.
const FIREWALLS: &[(&str, &str)] = &[
    ("a table of one's own", "chain forward { HOOK; FORBIDDEN drop; }"),
    ("a drop policy", "chain forward { HOOK; policy drop; FORBIDDEN reject; }"),
    ("a catch-all", "chain forward { HOOK; FORBIDDEN drop; log; counter reject; tcp dport 22 accept; }"),
    (
        "a chain that logs and drops",
        "chain refuse { limit rate 1/hour log; drop; }
         chain forward { HOOK; FORBIDDEN jump refuse; jump refuse; }",
    ),
    ("a reject at a limited rate", "chain forward { HOOK; policy drop; FORBIDDEN reject; pkttype host limit rate 5/second reject; counter; }"),
    ("a reject of new connections", "chain forward { HOOK; policy drop; FORBIDDEN drop; ct state new reject; }"),
    ("a reject for each protocol",
        "chain refuse { ip protocol udp reject; meta l4proto tcp reject with tcp reset; reject; }
         chain forward { HOOK; FORBIDDEN jump refuse; jump refuse; }"),
    (
        "a catch-all in another chain",
        "chain common { FORBIDDEN drop; reject; }
         chain forward { HOOK; jump common; }",
    ),
    (
        "a list of exceptions",
        "chain allowed { ip daddr != 192.0.2.9 return; drop; }
         chain forward { HOOK; policy drop; jump allowed; }",
    ),
    (
        "Docker",
        "chain DOCKER-USER { FORBIDDEN drop; return; }
         chain FORWARD { HOOK; policy drop; counter jump DOCKER-USER; iifname docker0 accept; }",
    ),
    (
        "ufw, which rejects by default",
        "chain ufw-user-forward { FORBIDDEN drop; }
         chain ufw-before-forward { ct state established accept; jump ufw-user-forward; }
         chain ufw-after-logging-forward { limit rate 3/minute log; }
         chain ufw-reject-forward { reject; }
         chain FORWARD { HOOK; policy drop; jump ufw-before-forward; jump ufw-after-logging-forward; jump ufw-reject-forward; }",
    ),
    (
        "firewalld 1",
        "chain filter_FWD_public_deny { FORBIDDEN drop; }
         chain filter_FWD_public { jump filter_FWD_public_deny; reject; }
         chain filter_FWD_home { reject; }
         chain filter_FORWARD_ZONES { iifname eth0 goto filter_FWD_home; goto filter_FWD_public; }
         chain filter_FORWARD { HOOK; jump filter_FORWARD_ZONES; reject; }",
    ),
    (
        "firewalld 2",
        "chain filter_FWD_policy_pods { reject; }
         chain filter_FWD_public { }
         chain filter_FORWARD_POLICIES {
             FORBIDDEN jump filter_FWD_policy_pods
             oifname eth0 jump filter_FWD_public; oifname eth0 reject; jump filter_FWD_public; reject;
         }
         chain filter_FORWARD { HOOK; jump filter_FORWARD_POLICIES; reject; }",
    ),
];

fn cluster() -> Vec<IpNet> {
    vec!["10.244.0.0/16".parse().unwrap(), "fd00:244::/56".parse().unwrap()]
}

fn load(node: &Namespace, chains: &str) {
    let chains = chains
        .replace("HOOK", "type filter hook forward priority filter")
        .replace("FORBIDDEN", "ip daddr 192.0.2.9");
    node.nft(format!("flush ruleset\ntable inet host {{\n{chains}\n}}"));
}

/// The ruleset with its handles, which change when a rule is replaced.
fn listed(node: &Namespace) -> String {
    let output = node.run(|| Command::new("nft").args(["-a", "-s", "list", "ruleset"]).output().unwrap());
    String::from_utf8(output.stdout).unwrap()
}

fn applied(node: &Namespace) -> String {
    node.run(|| apply(&cluster()).unwrap());
    listed(node)
}

#[test]
fn pods_pass_a_firewalls_default_but_not_its_explicit_drops() {
    if !privileged() {
        return;
    }
    let [node, pod, outside] = [(); 3].map(|()| Namespace::new());
    for (peer, link, net) in [(&pod, "cni0", "10.244.0"), (&outside, "eth0", "192.0.2")] {
        node.sh(&format!("ip link add {link} up type veth peer name uplink netns {}", peer.tid));
        node.sh(&format!("ip address add {net}.1/24 dev {link}"));
        peer.sh(&format!(
            "ip link set uplink up; ip address add {net}.2/24 dev uplink; ip route add default via {net}.1"
        ));
    }
    node.sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
    outside.sh("ip address add 192.0.2.9/24 dev uplink");
    outside.serve(80, "outside");
    pod.ask_within("192.0.2.9:80", Duration::from_secs(30)).unwrap();

    for (name, chains) in FIREWALLS {
        load(&node, chains);
        let original = listed(&node);

        let rules = applied(&node);
        assert!(pod.ask("192.0.2.2:80").is_ok(), "{name}: {rules}");
        assert!(pod.ask_within("192.0.2.9:80", Duration::from_millis(100)).is_err(), "{name}: {rules}");
        assert_eq!(applied(&node), rules, "{name}");

        node.run(|| remove(&cluster()).unwrap());
        assert_eq!(listed(&node), original, "{name}");
    }
}

#[test]
fn accept_rules_above_a_drop_are_moved_or_removed() {
    if !privileged() {
        return;
    }
    let node = Namespace::new();
    for (policy, count) in [("accept", 0), ("drop", 4)] {
        let ours = format!("ip saddr 10.244.0.0/16 accept comment \"{COMMENT}\"");
        let theirs = "ip daddr 10.244.0.0/16 accept comment \"theirs\"";
        load(&node, &format!("chain forward {{ HOOK; policy {policy}; {ours}; {theirs}; FORBIDDEN drop; }}"));

        let rules = applied(&node);
        let (above, below) = rules.split_once("192.0.2.9").unwrap();
        assert!(above.contains(theirs) && !above.contains(COMMENT), "{rules}");
        assert_eq!(below.matches(COMMENT).count(), count, "{rules}");
    }
}

#[test]
fn the_rules_for_probes_are_written_once_and_removed_again() {
    if !privileged() {
        return;
    }
    let node = Namespace::new();
    load(&node, "chain input { type filter hook input priority filter; policy drop; }");
    let original = listed(&node);

    let rules = applied(&node);
    assert_eq!(rules.matches("meta l4proto").count(), 2, "{rules}");
    assert_eq!(applied(&node), rules);

    node.run(|| remove(&cluster()).unwrap());
    assert_eq!(listed(&node), original);
}

#[test]
fn knows_its_rules_after_iptables_rewrote_them() {
    let cluster = cluster();
    let table =
        Table { family: "ip".into(), name: "not-in-the-kernel".into(), traffic: Traffic::Pods(&cluster) };
    let from_pods = &table.conditions(Hook::Forward)[0][0];

    for (extra, count) in [
        (json!({"xt": {"type": "match", "name": "comment"}}), 1),
        (json!({"xt": null}), 1),
        (json!({"counter": null}), 0),
    ] {
        let rule = json!({"chain": "FORWARD", "handle": 5, "expr": [from_pods, extra, {"accept": null}]});
        let listed = json!({"nftables": [{"chain": {"name": "FORWARD"}}, {"rule": rule}]});
        assert_eq!(table.take_own_rules(&mut listing::chains(&listed)[0]).len(), count, "{extra}");
    }
}

#[test]
fn the_rules_for_a_link_come_and_go_beside_those_for_pods() {
    if !privileged() {
        return;
    }
    Namespace::new().run(|| {
        nft::apply(
            "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }",
        )
        .unwrap();
        let count = |text: &str| nft::text("ip", "filter").unwrap().unwrap().matches(text).count();
        for _ in 0..2 {
            accept_link("iso1").unwrap();
            apply(&["10.244.0.0/16".parse().unwrap()]).unwrap();
        }
        assert_eq!(count("\"iso1\" accept"), 2);

        forget_link("iso1").unwrap();
        assert_eq!((count("iso1"), count(COMMENT)), (0, 2));
    });
}
