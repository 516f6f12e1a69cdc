//! What `isopod server delete` and `isopod down --purge` leave of a server's credentials and keys.

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::recovery::Machines;

/// Succeeds if a file or a snapshot of the machine has a private key or the server token.
const HAS_KEYS: &str =
    "grep -rqs -e 'PRIVATE KEY' -e ::server: data || tar -tzf data/snapshots/on-demand-* pki/ca.key";

fn three_servers(cluster: &Cluster, name: &str) -> Machines {
    let m = Machines::new(cluster, name);
    m.run("a", "isopod up --cluster-init");
    m.join("b", "");
    m.join("c", "");
    for name in ["a", "b", "c"] {
        m.run(name, &format!("isopod snapshot create && cp kubeconfig ../d/{name}.yaml"));
    }
    m
}

fn has_keys(m: &Machines, name: &str) -> bool {
    try_output(&mut m.shell(name, HAS_KEYS)).is_ok()
}

/// Whether the server `a` accepts the copy of this server's kubeconfig.
fn is_accepted(m: &Machines, name: &str) -> bool {
    let line =
        format!("kubectl --kubeconfig {name}.yaml --server https://$A:6443 get --raw /api/v1/namespaces");
    let answer = try_output(&mut m.shell("d", &line));
    assert!(answer.as_ref().err().is_none_or(|why| why.contains("logged in")), "{answer:?}");
    answer.is_ok()
}

pub fn lose_their_keys(cluster: &Cluster) {
    let m = three_servers(cluster, "deleted");
    m.run(
        "c",
        "mkdir -p data/volumes && echo rows >data/volumes/table && cp data/pki/front-proxy-client.* ../d",
    );
    let as_proxy = "curl -sk --cert front-proxy-client.crt --key front-proxy-client.key -o /dev/null -w '%{http_code}' \
                    -H 'X-Remote-User: ada' https://$A:6443/api";
    assert_eq!(m.run("d", as_proxy), "200");

    // A server that is off learns of its deletion at the next start, and does not join again by itself.
    m.run("c", "isopod down");
    m.run("a", "isopod server delete c");
    assert_eq!(["a", "b", "c"].map(|name| is_accepted(&m, name)), [true, true, false]);
    assert_eq!(m.run("d", as_proxy), "401");
    assert!(has_keys(&m, "c"));
    m.assert_refused("c", "isopod up", "has erased");
    m.assert_refused("c", "isopod up --token-file server-token", "has erased");
    assert!(!has_keys(&m, "c"));

    m.assert_refused("c", "isopod snapshot verify data/snapshots/*", "--token-file");
    m.run("c", "isopod snapshot verify data/snapshots/* --token-file server-token");
    m.run("c", "isopod server rejoin --token-file server-token && kubectl get namespaces && test -s data/volumes/table");
    assert!(!is_accepted(&m, "c"));

    // A running server deletes itself.
    m.run("b", "isopod server delete b");
    until("the erasure", || (!has_keys(&m, "b")).then_some(()));
    assert!(is_accepted(&m, "a") && !is_accepted(&m, "b"));

    // The command's own kubeconfig is the one that ends.
    m.run("a", "KUBECONFIG=$PWD/c.yaml; sed s/127.0.0.1/$A/ ../c/kubeconfig >c.yaml && isopod server delete c --kubeconfig c.yaml");
    until("the erasure", || (!has_keys(&m, "c")).then_some(()));

    m.assert_refused("a", "isopod server delete a", "only server");
    m.run("a", "isopod down --purge --yes");
    assert!(has_keys(&m, "a"));
}

pub fn only_a_deletion_erases_keys(cluster: &Cluster) {
    let m = three_servers(cluster, "dropped");

    // The others go on without a purged server, and keep a snapshot that has the token.
    m.run("c", "isopod down --purge --yes");
    assert!(!has_keys(&m, "c"));
    m.run("a", "ls data/snapshots/server-purged-* || ls ../b/data/snapshots/server-purged-*");

    // After a reset, a server that comes back may have the only copy of the latest writes.
    m.crash(&["b"]);
    m.run("a", "isopod down && isopod server --cluster-reset && isopod up");
    m.assert_refused("b", "isopod up", "isopod server rejoin");
    m.run("b", "test -s data/server-token && test -s data/pki/ca.key && test -s data/etcd/VERSION");
    assert!(is_accepted(&m, "b"));

    m.run("a", "isopod server delete b");
    assert!(!is_accepted(&m, "b"));
    m.assert_refused("b", "isopod up", "has erased");
    m.assert_refused("a", "isopod server delete b", "was not found");
}
