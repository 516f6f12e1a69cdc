//! When a node watches other nodes' pods, and what passes while it does not have them.

use std::sync::Arc;

use apimachinery::object::Encoded;
use client::{Resource, Selection, SourceEvent, WatchSource};
use futures::StreamExt as _;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{TIMEOUT, cluster_policy, node, pod, policy};
use crate::cluster_policy::ClusterKind;
use crate::dirty::Dirty;
use crate::model::Pod;
use crate::other_pods::{LINGER, OtherPods};
use crate::ruleset::Cluster;

/// Node n1 with the pod x/a.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new("n1", true);
    cluster.set_pod("x/a", Some(pod("x", "a", "10.244.0.2", "n1")));
    cluster
}

fn from_pods() -> Value {
    json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]})
}

#[test]
fn other_pods_are_needed_only_if_a_policy_names_them_for_a_pod_of_this_node() {
    let named_port = json!([{"ports": [{"port": "http"}]}]);
    let block = json!([{"ipBlock": {"cidr": "10.0.0.0/8"}}]);
    assert!(!cluster().needs_other_pods());

    for (name, namespace, spec, want) in [
        ("pods as sources", "x", from_pods(), true),
        ("no pod here is selected", "y", from_pods(), false),
        ("namespaces as destinations", "x", json!({"egress": [{"to": [{"namespaceSelector": {}}]}]}), true),
        ("deny all", "x", json!({"policyTypes": ["Ingress", "Egress"]}), false),
        ("only addresses", "x", json!({"ingress": [{"from": block}]}), false),
        ("the name of its own port", "x", json!({"ingress": named_port}), false),
        ("the name of another's port", "x", json!({"egress": named_port}), true),
    ] {
        let mut cluster = cluster();
        cluster.set_policy(&format!("{namespace}/p"), Some(policy(namespace, "p", &spec)));
        assert_eq!(cluster.needs_other_pods(), want, "{name}");
    }

    let nowhere = json!({"matchLabels": {"no": "such"}});
    for (subject, peer, want) in [
        (json!({}), json!({"namespaces": {}}), true),
        (json!({}), json!({"nodes": {}}), false),
        (nowhere, json!({"namespaces": {}}), false),
    ] {
        let spec = json!({"subject": {"namespaces": subject}, "egress": [{"action": "Deny", "to": [peer]}]});
        let mut cluster = cluster();
        cluster.set_cluster_policy("p", Some(cluster_policy(ClusterKind::Admin, "p", &spec)));
        assert_eq!(cluster.needs_other_pods(), want, "{spec}");
    }
}

#[test]
fn a_router_pod_needs_other_pods_while_any_policy_exists() {
    for (context, want) in [
        (json!({"privileged": true}), true),
        (json!({"capabilities": {"add": ["NET_ADMIN"]}}), true),
        (json!({"capabilities": {"add": ["cap_net_raw"]}}), true),
        (json!({"capabilities": {"add": ["CHOWN"], "drop": ["ALL"]}}), false),
    ] {
        let object = json!({"metadata": {"namespace": "vpn", "name": "a"}, "status": {"podIP": "10.244.0.9"},
            "spec": {"nodeName": "n1", "containers": [], "initContainers": [{"name": "c", "securityContext": context}]}});
        let mut cluster = cluster();
        cluster.set_pod("vpn/a", Pod::of_typed(&apimachinery::object::typed(&object).unwrap()));
        assert!(!cluster.needs_other_pods());

        cluster.set_policy("y/p", Some(policy("y", "p", &json!({}))));
        assert_eq!(cluster.needs_other_pods(), want, "{context}");
    }
}

/// Keeps the sending end of each watch.
#[derive(Default)]
struct Source(Mutex<Vec<UnboundedSender<SourceEvent>>>);

impl WatchSource for Source {
    fn list_watch(&self, _: &Resource, _: &Selection) -> BoxStream<'static, SourceEvent> {
        let (sender, events) = unbounded();
        self.0.lock().push(sender);
        events.boxed()
    }
}

impl Source {
    async fn send(&self, event: SourceEvent) {
        self.0.lock().last().unwrap().unbounded_send(event).unwrap();
        tokio::task::yield_now().await;
    }

    /// For each watch so far, whether it is open.
    async fn watches(&self) -> Vec<bool> {
        tokio::task::yield_now().await;
        self.0.lock().iter().map(|sender| !sender.is_closed()).collect()
    }
}

fn remote_pod(name: &str) -> Arc<Encoded> {
    let object = json!({"metadata": {"namespace": "x", "name": name},
        "spec": {"nodeName": "n2"}, "status": {"podIP": "10.244.1.2"}});
    Arc::new(Encoded::new(object.to_string().into(), 1, |_| vec![]).unwrap())
}

/// The pods whose rules have changed, each with `+` if it has rules and `-` if they are removed.
fn changed_pods(others: &mut OtherPods, cluster: &mut Cluster) -> Vec<String> {
    others.update(cluster);
    let changes = cluster.take_changes().policies.into_iter();
    let sign = |has_rules| if has_rules { '+' } else { '-' };
    changes
        .filter_map(|(key, part)| Some(format!("{}{}", sign(part.is_some()), key.strip_prefix("pod ")?)))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn the_watch_runs_only_while_it_is_needed_and_takes_its_pods_with_it() {
    let (source, mut cluster) = (Arc::new(Source::default()), cluster());
    let mut others = OtherPods::new(source.clone(), "n1", Arc::new(Dirty::default()));
    changed_pods(&mut others, &mut cluster);
    assert!(source.watches().await.is_empty());

    cluster.set_policy("x/p", Some(policy("x", "p", &from_pods())));
    changed_pods(&mut others, &mut cluster);
    source
        .send(SourceEvent::Replace { items: vec![remote_pod("a"), remote_pod("b")], resource_version: 1 })
        .await;
    others.loaded().await;
    assert_eq!(changed_pods(&mut others, &mut cluster), ["+x/a", "+x/a elsewhere", "+x/b elsewhere"]);

    source.send(SourceEvent::Deleted(remote_pod("a"))).await;
    assert_eq!(changed_pods(&mut others, &mut cluster), ["-x/a elsewhere"], "its namesake here stays");
    source.send(SourceEvent::Replace { items: vec![remote_pod("c")], resource_version: 2 }).await;
    assert_eq!(changed_pods(&mut others, &mut cluster), ["-x/b elsewhere", "+x/c elsewhere"]);

    // The selected pod leaves.
    let left = tokio::time::Instant::now();
    cluster.set_pod("x/a", None);
    assert_eq!(changed_pods(&mut others, &mut cluster), ["-x/a"]);
    others.expired().await;
    assert_eq!(left.elapsed(), LINGER);
    assert_eq!(changed_pods(&mut others, &mut cluster), ["-x/c elsewhere"]);
    assert_eq!(source.watches().await, [false]);

    // It returns, and then the last policy goes.
    cluster.set_pod("x/a", Some(pod("x", "a", "10.244.0.2", "n1")));
    changed_pods(&mut others, &mut cluster);
    assert_eq!(source.watches().await, [false, true]);
    cluster.set_policy("x/p", None);
    changed_pods(&mut others, &mut cluster);
    assert_eq!(source.watches().await, [false, false]);
}

#[test]
fn nothing_forbidden_passes_while_other_pods_are_loading() {
    let Some(mut n) = node() else { return };
    // The machine outside plays the pods of another node.
    n.node.sh("ip route add 10.244.1.0/24 via 192.0.2.2");
    n.outside.sh("ip addr add 10.244.1.2/32 dev lo; ip addr add 10.244.1.3/32 dev lo");
    let remote = ["10.244.1.2:80", "10.244.1.3:80"].map(String::from);

    let pods = |name: &str| json!([{"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"pod": name}}}}]);
    let only_good = json!({"egress": [{"to": [{"podSelector": {"matchLabels": {"pod": "good"}}}]}]});
    let admin = |rules: Value| json!({"subject": {"namespaces": {}}, "egress": rules});
    let deny_bad = admin(json!([{"action": "Deny", "to": pods("bad")}]));
    let pass_bad = admin(json!([{"action": "Pass", "to": pods("bad")},
        {"action": "Allow", "to": [{"networks": ["10.0.0.0/8"]}]}]));

    for (name, of_namespace, of_cluster) in [
        ("a NetworkPolicy", only_good.clone(), Value::Null),
        ("a rule that denies", Value::Null, deny_bad),
        ("a rule that passes", only_good, pass_bad),
    ] {
        n.cluster.clear_other_pods(false);
        n.set("p", "x", of_namespace);
        n.set_cluster_policy(ClusterKind::Admin, "p", of_cluster);
        assert_eq!(n.pod(0).reaches(&remote, TIMEOUT), [false, false], "{name}, while loading");

        n.cluster.clear_other_pods(true);
        n.cluster.set_pod("x/good", Some(pod("x", "good", "10.244.1.2", "n2")));
        n.cluster.set_pod("x/bad", Some(pod("x", "bad", "10.244.1.3", "n2")));
        n.apply();
        assert_eq!(n.pod(0).reaches(&remote, TIMEOUT), [true, false], "{name}");
    }
}
