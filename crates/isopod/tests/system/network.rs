//! Externally exposed services, and network policies.

use std::process::Command;

use base64::Engine as _;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::kubectl::web;
use crate::machine::{output, try_output};

pub fn load_balancers_and_ingresses_reach_services(cluster: &Cluster) {
    let n = web(cluster, "outside");
    let address = cluster.machine.address.to_string();
    n.kubectl("expose deployment web --port=8080 --target-port=80 --type=LoadBalancer");
    let given = |object: &str| n.field(object, "{.status.loadBalancer.ingress[*].ip}");
    until("the load balancer's address", || (given("service/web") == address).then_some(()));
    // From this host, which is outside of the machine.
    let curl = |arguments: &[&str]| {
        try_output(Command::new("curl").args(["-sS", "-m", "10"]).args(arguments)).unwrap_or_else(|e| e)
    };
    let url = format!("http://{address}:8080/");
    until("the page by the load balancer", || curl(&[&url]).contains("Welcome to nginx").then_some(()));
    let events = n.kubectl("get events");
    assert!(events.contains("EnsuredLoadBalancer"), "{events}");

    let own = fixtures::Certificate::for_hosts(&["web.test"]);
    let [certificate, key] =
        [&own.pem, &own.key_pem].map(|text| base64::engine::general_purpose::STANDARD.encode(text));
    n.apply(&format!(
        "
apiVersion: v1
kind: Secret
metadata: {{name: web-tls}}
type: kubernetes.io/tls
data: {{tls.crt: {certificate}, tls.key: {key}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: web}}
spec:
  tls: [{{hosts: [web.test], secretName: web-tls}}]
  rules:
    - host: web.test
      http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: web, port: {{number: 8080}}}}}}}}]}}
    - host: plain.test
      http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: web, port: {{number: 8080}}}}}}}}]}}
"
    ));
    assert_eq!(n.field("ingress/web", "{.spec.ingressClassName}"), "isopod");
    until("the ingress's address", || (given("ingress/web") == address).then_some(()));
    let authority = cluster.directory.join("web.crt");
    std::fs::write(&authority, own.pem).expect("write the certificate");
    let at = |host: &str, port: u16| format!("{host}:{port}:{address}");
    let (https, http, plain) = (at("web.test", 443), at("web.test", 80), at("plain.test", 80));
    until("the page over HTTPS", || {
        let authority = authority.to_string_lossy();
        let page = curl(&["--resolve", &https, "--cacert", &authority, "https://web.test/"]);
        page.contains("Welcome to nginx").then_some(())
    });
    let redirect = curl(&[
        "--resolve",
        &http,
        "-o",
        "/dev/null",
        "-w",
        "%{http_code} %{redirect_url}",
        "http://web.test/a?b=1",
    ]);
    assert_eq!(redirect, "308 https://web.test/a?b=1");
    assert!(curl(&["--resolve", &plain, "http://plain.test/"]).contains("Welcome to nginx"));
    assert!(curl(&[&format!("http://{address}/")]).contains("404"));

    // The load balancer's address is withdrawn.
    n.kubectl("patch service web -p {\"spec\":{\"type\":\"ClusterIP\"}}");
    until("the address's end", || given("service/web").is_empty().then_some(()));
    n.kubectl("delete service web --timeout=60s");
}

pub fn network_policies_are_enforced(cluster: &Cluster) {
    let n = web(cluster, "policies");
    n.kubectl("expose deployment web --port=80");
    for name in ["friend", "stranger"] {
        n.apply(&format!(
            "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{role: {name}}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{{name: main, image: {BUSYBOX}, command: [sleep, '3600']}}]
"
        ));
    }
    n.wait("condition=Ready", "pod/friend");
    n.wait("condition=Ready", "pod/stranger");
    let reaches = |pod: &str| {
        let wget = ["exec", pod, "--", "timeout", "3", "wget", "-q", "-O-", "http://web/"];
        try_output(&mut n.kubectl_command(&wget)).is_ok_and(|page| page.contains("Welcome to nginx"))
    };
    until("both to reach the service", || (reaches("friend") && reaches("stranger")).then_some(()));
    n.apply(
        "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {role: friend}}}], ports: [{port: http}]}]
",
    );
    until("the policy to deny", || (!reaches("stranger")).then_some(()));
    assert!(reaches("friend"));
    // Every pod's port is recognised, or pods without a policy would be restricted too.
    let guard = ["list", "set", "inet", "isopod-network-policy", "guarded-pod-addresses"];
    assert!(output(cluster.machine.command("nft").args(guard)).contains("cni0"));
    // Probes come from the node, and the pod stays ready.
    n.wait("condition=Available", "deployment/web");
    let pod = n.field("pods", "{.items[?(@.metadata.labels.app=='web')].metadata.name}");
    let mut explain = cluster.machine.command(crate::sandbox::isopod());
    explain.args(["policy", "explain", &pod, "-n", "policies", "--kubeconfig"]).arg(cluster.kubeconfig());
    let text = output(&mut explain);
    for part in [
        "web: from pods role=friend of namespace policies (policies/friend); tcp port http",
        "(pod policies/stranger) to tcp port 80",
    ] {
        assert!(text.contains(part), "{text}");
    }
    n.kubectl("delete networkpolicy web");
    until("the stranger to reach the service again", || reaches("stranger").then_some(()));
}
