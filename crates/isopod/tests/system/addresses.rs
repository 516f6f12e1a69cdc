//! The addresses of servers: the one that moves between them, and their own.

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::recovery::Machines;

/// Outside the machines' subnet, which has no address to spare.
const VIP: &str = "198.19.255.254";
const SERVERS: [&str; 3] = ["a", "b", "c"];

fn holders(m: &Machines) -> Vec<&'static str> {
    SERVERS.into_iter().filter(|name| m.run(name, "ip address").contains(VIP)).collect()
}

/// Waits until a server other than `earlier` has the address, and a client that verifies its certificate gets an answer.
fn next_holder(m: &Machines, earlier: &str) -> &'static str {
    let ask = format!("curl -fsS -m 2 --cacert ../a/data/pki/ca.crt https://{VIP}:6443/readyz");
    until("another holder", || {
        let [holder] = holders(m)[..] else { return None };
        (holder != earlier && try_output(&mut m.shell("d", &ask)).is_ok()).then_some(holder)
    })
}

pub fn the_api_vip_follows_a_ready_server(cluster: &Cluster) {
    let m = Machines::new(cluster, "vip");
    for name in ["a", "b", "c", "d"] {
        m.run(name, &format!("ip route add {VIP} dev eth0"));
    }
    let taken = m.machines[3].address;
    m.assert_refused(
        "a",
        &format!("isopod up --cluster-init --api-vip {taken}"),
        "in use by another machine",
    );
    m.run("a", &format!("isopod up --cluster-init --api-vip {VIP}"));
    let join = format!("isopod up --server {VIP} --token-file ../a/data/server-token");
    m.assert_refused(
        "b",
        &format!("{join} --api-vip none"),
        &format!("--api-vip is not set on this server and {VIP} in the cluster"),
    );
    for name in ["b", "c"] {
        m.run(name, &join);
    }
    until("the address for nodes", || {
        m.run("a", "kubectl -n kube-public get configmaps -o yaml").contains(VIP).then_some(())
    });

    for name in SERVERS {
        m.assert_refused(
            name,
            &format!("isopod up --restart --api-vip {taken}"),
            "in use by another machine",
        );
    }

    // Another machine gets the address later, and does not announce that.
    let failure = |name| try_output(&mut m.shell(name, "isopod status --check")).err();
    next_holder(&m, "");
    m.run("d", &format!("ip address add {VIP}/32 dev lo"));
    until("a problem", || failure("a").filter(|report| report.contains(&format!("answers for {VIP}"))));
    m.run("d", &format!("ip address delete {VIP}/32 dev lo"));
    until("its end", || failure("a").is_none().then_some(()));

    let killed = next_holder(&m, "");
    let published =
        m.run("a", "kubectl -n kube-system get lease isopod-api-vip -o jsonpath={.spec.holderIdentity}");
    assert_eq!(published.trim(), killed);
    m.crash(&[killed]);
    let cut_off = next_holder(&m, killed);
    let metrics = m.run(cut_off, "kubectl get --raw /metrics");
    assert!(metrics.contains(&format!("isopod_member_up{{member=\"{killed}\"}} 0")));
    m.run(killed, "isopod up");

    let number = SERVERS.iter().position(|name| *name == cut_off).expect("a server") as u8 + 2;
    cluster.network.cut(number, true);
    let last = next_holder(&m, cut_off);
    m.crash(&[last]);
    m.run(last, "isopod down");
    assert!(!holders(&m).contains(&last));
}

pub fn servers_change_their_addresses(cluster: &Cluster) {
    let m = Machines::new(cluster, "moves");
    let (first, free) = (m.machines[0].address.to_string(), m.machines[3].address.to_string());
    m.run("d", "ip address flush dev eth0");
    let restart_at = |address: &str, start: &str| {
        let change = format!(
            "route=$(ip route list default); ip -4 address flush dev eth0; ip address add {address}/29 dev eth0"
        );
        m.run("a", &format!("isopod down; {change}; ip route add $route; {start}"));
        let endpoints =
            format!("kubectl --server https://{address}:6443 get endpointslice kubernetes -o yaml");
        until("the new endpoint", || {
            try_output(&mut m.shell("a", &endpoints))
                .ok()
                .filter(|slice| slice.contains(&format!("- {address}\n")))
        });
    };
    m.run("a", "isopod up && kubectl create configmap first");
    restart_at(&free, "isopod up");
    restart_at(&first, "isopod up --cluster-init");
    m.join("b", "");
    m.join("c", "");
    restart_at(&free, "isopod server rejoin");
    m.assert_cluster(["b", "a", "c"], "first");
}
