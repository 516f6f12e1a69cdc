//! The whole proxy in a network namespace, fed by a stand-in for the API.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::JoinHandle;

use fixtures::Wait;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::netns::Namespace;
use tokio_util::sync::CancellationToken;

use crate::Config;

pub const WAIT: Wait = Wait::seconds(20);

/// A running proxy, which stops when it is dropped.
pub struct Proxy<'a> {
    node: &'a Namespace,
    api: Arc<FakeApi>,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl<'a> Proxy<'a> {
    /// Starts the proxy of the node `name`, and waits for its rules.
    pub fn start(node: &'a Namespace, name: &str, api: &Arc<FakeApi>) -> Proxy<'a> {
        let cidrs = |texts: [&str; 2]| texts.map(|text| text.parse().unwrap()).to_vec();
        let pods = cidrs(["10.244.0.0/16", "fd00::af4:0/112"]);
        let mut config = Config::new(name, pods, cidrs(["10.96.0.0/16", "fd00::a60:0/112"]));
        // The table's size is a setting of the whole machine.
        config.conntrack_max_per_core = 0;

        let stop = CancellationToken::new();
        let (proxy_api, proxy_stop) = (api.clone(), stop.clone());
        let thread = node.run(move || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(async {
                    crate::run(config, proxy_api.client(&proxy_stop), proxy_stop).await.unwrap();
                });
            })
        });

        let proxy = Proxy { node, api: api.clone(), stop, thread: Some(thread) };
        proxy.settle();
        proxy
    }

    /// Waits until a sync that has seen all earlier changes of the API has ended.
    pub fn settle(&self) {
        static MARKERS: AtomicU8 = AtomicU8::new(0);

        // The rules for the second marker prove that the sync of the first one is over.
        for _ in 0..2 {
            let number = MARKERS.fetch_add(1, Ordering::Relaxed);
            let (cluster_ip, endpoint) = (format!("10.96.255.{number}"), format!("10.244.255.{number}"));
            self.api.put("services", &service("marker", &cluster_ip, json!({})));
            self.api.put("endpointslices", &slice("marker", &[(&endpoint, "elsewhere")]));

            let element = format!("{cluster_ip} . tcp . 80 : {endpoint} . 8080");
            WAIT.block_until("a sync", || self.list("map ip kube-proxy endpoints-0").contains(&element));
        }
    }

    /// What `nft list` prints on the node.
    pub fn list(&self, what: &'static str) -> String {
        let output = self.node.run(move || Command::new("nft").arg(format!("list {what}")).output().unwrap());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for Proxy<'_> {
    fn drop(&mut self) {
        self.stop.cancel();
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking(), "the proxy failed");
    }
}

/// A Service with port 80 in TCP and UDP, and the fields of `spec` on top.
pub fn service(name: &str, cluster_ip: &str, spec: Value) -> Value {
    let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "ns", "name": name},
        "spec": {"clusterIP": cluster_ip, "clusterIPs": [cluster_ip], "ports": ports(80, 0)}});
    for (key, value) in spec.as_object().unwrap() {
        service["spec"][key] = value.clone();
    }
    service
}

/// One port in TCP and UDP. The node port 0 means none.
pub fn ports(port: u16, node_port: u16) -> Value {
    json!([{"name": "tcp", "protocol": "TCP", "port": port, "nodePort": node_port},
        {"name": "udp", "protocol": "UDP", "port": port, "nodePort": node_port}])
}

/// The EndpointSlice of a [`service`], with ready endpoints at port 8080, each given as its address and node.
pub fn slice(service: &str, endpoints: &[(&str, &str)]) -> Value {
    let is_ipv6 = endpoints.iter().any(|(ip, _)| ip.contains(':'));
    let endpoints: Vec<Value> =
        endpoints.iter().map(|(ip, node)| json!({"addresses": [ip], "nodeName": node})).collect();
    json!({"metadata": {"namespace": "ns", "name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": if is_ipv6 { "IPv6" } else { "IPv4" }, "endpoints": endpoints,
        "ports": [{"name": "tcp", "protocol": "TCP", "port": 8080}, {"name": "udp", "protocol": "UDP", "port": 8080}]})
}
