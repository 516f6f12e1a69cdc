//! Certificates that expire while the cluster works.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::several::{Several, with_nodes};

const LIFETIME: Duration = Duration::from_secs(120);
const PAUSE_BETWEEN_ROUNDS: Duration = Duration::from_secs(2);

/// The certificates of a joined node, by name.
fn certificates(several: &Several, node: &str) -> BTreeMap<String, String> {
    let directory = several.data_of(node).join("pki");
    let files = std::fs::read_dir(directory).expect("the node's certificates").flatten();
    let certificates = files.filter_map(|file| {
        let name = file.file_name().to_string_lossy().strip_suffix(".crt")?.to_owned();
        Some((name, std::fs::read_to_string(file.path()).expect("read a certificate")))
    });
    certificates.filter(|(name, _)| name != "ca").collect()
}

fn web(name: &str) -> String {
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: {BUSYBOX}
      command: [sh, -c, 'mkdir -p /w; echo {name} | tee /w/index.html; exec httpd -f -p 80 -h /w']
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 80}}]}}
"
    )
}

pub fn nodes_renew_certificates_before_they_expire(cluster: &Cluster) {
    let signing = format!("--kube-controller-manager-arg=cluster-signing-duration={}s", LIFETIME.as_secs());
    with_nodes(cluster, "expiring", "2", &[&signing], |several| {
        several.apply(&web("before"));
        several.kubectl("wait --timeout=120s --for=condition=Ready pod/before");
        let (begun, first) = (Instant::now(), certificates(several, "node-2"));
        assert_eq!(first.len(), 6, "{:?}", first.keys());
        let mut rounds = 0;
        while begun.elapsed() < LIFETIME {
            // The kubelet's client and serving certificates.
            assert_eq!(several.kubectl("logs before").trim(), "before");
            several.kubectl("exec before -- wget -q -O- http://before");
            let ready = "get node node-2 -o jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
            assert_eq!(several.kubectl(ready), "True");
            rounds += 1;
            std::thread::sleep(PAUSE_BETWEEN_ROUNDS);
        }
        println!("  {rounds} rounds while the certificates were renewed");
        for (name, certificate) in certificates(several, "node-2") {
            assert_ne!(first.get(&name), Some(&certificate), "{name} was not renewed");
        }
        // Changes must reach the kubelet, kube-proxy and DNS with the renewed certificates.
        several.apply(&web("after"));
        several.kubectl("wait --timeout=60s --for=condition=Ready pod/after");
        until("the new service by its name", || {
            several.try_kubectl("exec before -- timeout 2 wget -q -O- http://after").ok()
        });
    });
}
