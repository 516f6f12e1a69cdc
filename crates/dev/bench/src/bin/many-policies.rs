//! How long many policies on many pods take to be enforced.
//!
//! Needs root: it works in a network namespace of its own.
//!
//!     cargo run --release -p bench --bin many-policies -- 1000 250

#![allow(clippy::unwrap_used, reason = "a tool of developers may panic")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::netns::Namespace;
use tokio_util::sync::CancellationToken;

const NAMESPACES: usize = 10;

/// A fifth of the policies select every pod of their namespace, the others one pod in five.
fn policy(number: usize) -> Value {
    let selector = match number % 5 {
        0 => json!({}),
        app => json!({"matchLabels": {"app": format!("app-{app}")}}),
    };
    let peer = json!({"matchLabels": {"client": format!("c{}", number % 50)}});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": format!("ns-{}", number % NAMESPACES), "name": format!("policy-{number}")},
        "spec": {"podSelector": selector, "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": [{"podSelector": peer}, {"namespaceSelector": peer},
                    {"ipBlock": {"cidr": format!("10.{}.0.0/16", number % 200), "except": [format!("10.{}.1.0/24", number % 200)]}}],
                "ports": [{"port": 80}, {"port": 8000 + number % 100, "endPort": 9000}]}],
            "egress": [{"to": [{"namespaceSelector": {}}], "ports": [{"port": "http"}]}]}})
}

fn pod(number: usize) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": format!("ns-{}", number % NAMESPACES), "name": format!("pod-{number}"),
            "labels": {"app": format!("app-{}", number / NAMESPACES % 5), "client": format!("c{}", number % 50)}},
        "spec": {"nodeName": "node", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 80}]}]},
        "status": {"phase": "Running", "podIPs": [{"ip": format!("10.244.{}.{}", number / 250, number % 250 + 2)}]}})
}

fn main() {
    let mut arguments = std::env::args().skip(1).map(|a| a.parse::<usize>().expect("a number"));
    let (policies, pods) = (arguments.next().unwrap_or(1000), arguments.next().unwrap_or(250));
    let api = Arc::new(FakeApi::default());
    (0..policies).for_each(|number| api.put("networkpolicies", &policy(number)));
    (0..pods).for_each(|number| api.put("pods", &pod(number)));
    for number in 0..NAMESPACES {
        let name = format!("ns-{number}");
        api.put(
            "namespaces",
            &json!({"apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": name, "labels": {"client": format!("c{number}")}}}),
        );
    }
    let node = Namespace::new();
    let took = node.run(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let stop = CancellationToken::new();
            let config = network_policy::Config::new("node");
            let begin = Instant::now();
            let running = network_policy::run(config, api.client(&stop), stop.clone());
            let applied = async {
                // The table appears at once and whole.
                while !nftables::exists("inet", "isopod-network-policy").await {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                let took = begin.elapsed();
                stop.cancel();
                took
            };
            tokio::join!(running, applied).1
        })
    });
    println!("{policies} policies on {pods} pods: {:.2} s", took.as_secs_f64());
}
