//! How long kube-proxy takes for many services, and from a changed endpoint among them to the rules in the kernel; and the
//! memory it needs.
//!
//! Needs root: it works in a network namespace of its own.
//!
//!     cargo run --release -p bench --bin many-services -- 10000 5

#![allow(clippy::unwrap_used, reason = "a tool of developers may panic")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use netwatch::Firewall;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::netns::Namespace;
use tokio_util::sync::CancellationToken;

const CHANGES: usize = 20;

fn service(number: usize) -> Value {
    let ip = format!("10.96.{}.{}", number / 250, number % 250 + 1);
    json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "default", "name": format!("service-{number}")},
        "spec": {"type": "ClusterIP", "clusterIP": ip, "clusterIPs": [ip],
            "ports": [{"name": "http", "protocol": "TCP", "port": 80, "targetPort": 8080}]}})
}

fn slice(number: usize, endpoints: usize, last: usize) -> Value {
    let endpoint = |e: usize| {
        let host = if e + 1 == endpoints { last } else { e + 1 };
        json!({"addresses": [format!("10.{}.{}.{host}", 128 + number / 250, number % 250)], "nodeName": "other",
            "conditions": {"ready": true, "serving": true, "terminating": false}})
    };
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"namespace": "default", "name": format!("service-{number}-x"),
            "labels": {"kubernetes.io/service-name": format!("service-{number}")}},
        "addressType": "IPv4", "ports": [{"name": "http", "protocol": "TCP", "port": 8080}],
        "endpoints": (0..endpoints).map(endpoint).collect::<Vec<_>>()})
}

/// A value from the proxy's metrics.
fn metric(name: &str) -> f64 {
    let read = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect("127.0.0.1:10249")?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    };
    let text = read().unwrap_or_default();
    let line = text.lines().find_map(|l| l.strip_prefix(name)?.trim().parse().ok());
    line.unwrap_or(0.0)
}

fn resident_mb(field: &str) -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|l| l.starts_with(field)).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kb| kb.parse::<f64>().ok()).unwrap_or(0.0) / 1024.0
}

fn main() {
    let mut arguments = std::env::args().skip(1).map(|a| a.parse::<usize>().expect("a number"));
    let (services, endpoints) = (arguments.next().unwrap_or(10_000), arguments.next().unwrap_or(5));
    let api = Arc::new(FakeApi::default());
    for number in 0..services {
        api.put("services", &service(number));
        api.put("endpointslices", &slice(number, endpoints, endpoints));
    }
    api.put("nodes", &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node"}}));
    let before = resident_mb("VmRSS");

    let node = Namespace::new();
    let stop = CancellationToken::new();
    let begin = Instant::now();
    let (proxy_api, proxy_stop) = (api.clone(), stop.clone());
    node.start(move || {
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let cluster = vec!["10.128.0.0/9".parse().unwrap()];
            let config = kube_proxy::Config::new("node", cluster, vec!["10.96.0.0/16".parse().unwrap()]);
            runtime.block_on(async {
                let client = proxy_api.client(&proxy_stop);
                kube_proxy::run(config, client, proxy_stop).await.unwrap();
            });
        });
    });
    node.run(move || {
        while metric(r#"kubeproxy_sync_full_proxy_rules_duration_seconds_count{ip_family="IPv4"}"#) < 1.0 {
            std::thread::sleep(Duration::from_millis(5));
        }
        println!("{services} services with {endpoints} endpoints: {:.2} s", begin.elapsed().as_secs_f64());
        println!(
            "memory beside the objects: {:.0} MB, at most {:.0} MB",
            resident_mb("VmRSS") - before,
            resident_mb("VmHWM") - before
        );
        let mut took = vec![];
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut firewall = runtime.block_on(async { Firewall::open().unwrap() });
        for change in 0..CHANGES {
            std::thread::sleep(Duration::from_millis(1100));
            firewall.pending();
            let begin = Instant::now();
            api.put("endpointslices", &slice(change, endpoints, 200));
            runtime.block_on(firewall.changed()).unwrap();
            took.push(begin.elapsed().as_secs_f64() * 1e3);
        }
        took.sort_by(f64::total_cmp);
        println!(
            "one changed endpoint: median {:.1} ms, longest {:.1} ms",
            took[CHANGES / 2],
            took[CHANGES - 1]
        );
    });
    stop.cancel();
}
