//! A node whose components cannot apply their state.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;

use crate::cluster::Cluster;
use crate::lab::until_true;
use crate::machine::{output, try_output};

/// It comes first in `PATH`, and rejects all transactions while the file `nft.broken` is beside it.
const NFT: &str = r#"#!/bin/sh
[ "$1" = -f ] && [ -e "$0.broken" ] && { echo 'no such keyword' >&2; exit 1; }
PATH=${PATH#*:} exec nft "$@"
"#;

pub fn failed_attempts_are_problems_until_they_succeed(cluster: &Cluster) {
    let programs = cluster.directory.join("programs");
    fs::create_dir(&programs).unwrap();
    fs::write(programs.join("nft"), NFT).unwrap();
    fs::set_permissions(programs.join("nft"), fs::Permissions::from_mode(0o755)).unwrap();

    let port_of_dns = cluster.machine.run(|| UdpSocket::bind(("0.0.0.0", node::addons::DNS_PORT)).unwrap());
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    output(cluster.isopod("up", &[]).env("PATH", path));

    fs::write(programs.join("nft.broken"), "").unwrap();
    output(cluster.machine.command("nft").args(["flush", "ruleset"]));
    let conditions = || cluster.kubectl("get node node-1 -o jsonpath={.status.conditions[*].type}");
    for condition in ["ServiceRulesFailed", "PodNetworkFailed", "NetworkPoliciesFailed", "ClusterDNSFailed"] {
        until_true(condition, || conditions().contains(condition));
    }

    let status = try_output(cluster.isopod("status", &[]).arg("--check")).unwrap_err();
    assert!(status.contains("Node node-1 has failed to set up the rules for Services."), "{status}");

    drop(port_of_dns);
    fs::remove_file(programs.join("nft.broken")).unwrap();
    until_true("the end of the faults", || !conditions().contains("Failed"));
}

/// An empty file system over the module's settings stands for a kernel without `br_netfilter`.
pub fn policies_need_the_bridge_filter(cluster: &Cluster) {
    const SETTINGS: &str = "/proc/sys/net/bridge";
    let remove_module = || output(cluster.machine.command("mount").args(["-t", "tmpfs", "none", SETTINGS]));
    let add_module = || output(cluster.machine.command("umount").arg(SETTINGS));
    let status = || try_output(cluster.isopod("status", &[]).arg("--check"));
    let is_reported = || cluster.kubectl("get node node-1 -o json").contains("NetworkPoliciesFailed");
    flannel::modules::load_bridge_filter().unwrap();

    remove_module();
    let refusal = try_output(&mut cluster.isopod("up", &[])).unwrap_err();
    assert!(refusal.contains("br_netfilter") && refusal.contains("--disable network-policy"), "{refusal}");

    add_module();
    output(&mut cluster.isopod("up", &[]));
    assert!(!is_reported());

    remove_module();
    until_true("the condition", is_reported);
    let problems = status().unwrap_err();
    assert!(problems.contains("Node node-1 has failed to set up the network policies."), "{problems}");
    let refusal = try_output(cluster.isopod("up", &[]).arg("--restart")).unwrap_err();
    assert!(refusal.contains("the server was not restarted"), "{refusal}");

    output(cluster.isopod("up", &[]).args(["--restart", "--disable", "network-policy"]));
    until_true("the end of the problem", || !is_reported() && status().is_ok());
    add_module();
}
