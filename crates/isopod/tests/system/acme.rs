//! Automatic HTTPS, with pebble as the CA.

use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::recovery::Machines;

const SERVERS: [&str; 3] = ["a", "b", "c"];
const VALID_SECONDS: u32 = 30;

/// A program in the background; killed when dropped.
pub struct Running(Child);

impl Running {
    pub fn start(mut command: Command) -> Running {
        Running(command.stdin(Stdio::null()).spawn().expect("start it"))
    }

    /// On the machine `d`.
    fn new(m: &Machines, line: &str) -> Running {
        Running::start(m.shell("d", &format!("exec {line} >>log 2>&1")))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the CA on the machine `d`, and saves its certificate there as `root.crt`.
pub fn start_pebble(m: &Machines, valid_seconds: u32, resolver: &str) -> Running {
    let own = fixtures::Certificate::for_hosts(&[&m.machines[3].address.to_string()]);
    let config = json!({"pebble": {"listenAddress": ":14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80,
        "tlsPort": 443, "certificate": "api.crt", "privateKey": "api.key", "certificateValidityPeriod": valid_seconds,
        "profiles": {"default": {"validityPeriod": valid_seconds}}}});
    let files = [("api.crt", own.pem), ("api.key", own.key_pem), ("pebble.json", config.to_string())];
    for (name, text) in files {
        std::fs::write(m.directory.join("d").join(name), text).expect("write the CA's files");
    }

    // Pebble has hiccups of its own, which take no seed.
    let settings = match std::env::var_os("ISOPOD_HICCUPS") {
        Some(_) => "PEBBLE_VA_SLEEPTIME=3 PEBBLE_WFE_NONCEREJECT=10",
        None => "PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0",
    };
    let running =
        Running::new(m, &format!("env {settings} pebble -config pebble.json -dnsserver {resolver}"));
    until("the CA", || {
        try_output(&mut m.shell("d", "curl -fksS -o root.crt https://127.0.0.1:15000/roots/0")).ok()
    });
    running
}

/// Starts the CA, for which `NAME.test` is each server. Other names are its own machine, where nothing answers.
fn start_ca(m: &Machines) -> [Running; 2] {
    let resolver = "pebble-challtestsrv -defaultIPv4 $D -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 ''";
    let running = [Running::new(m, resolver), start_pebble(m, VALID_SECONDS, "127.0.0.1:8053")];
    for (name, machine) in SERVERS.iter().zip(&m.machines) {
        let record = json!({"host": format!("{name}.test"), "addresses": [machine.address]});
        let add = format!("curl -fsS -d '{record}' http://127.0.0.1:8055/add-a");
        until("the CA's resolver", || try_output(&mut m.shell("d", &add)).ok());
    }
    running
}

pub fn three_servers_share_and_renew_certificates(cluster: &Cluster) {
    assert!(prerequisites::program("pebble"));
    let m = Machines::new(cluster, "acme");
    let _ca = start_ca(&m);
    for name in SERVERS {
        let cgroup = format!("{}/acme-{name}", cluster.cgroup_root);
        let place =
            if name == "a" { "--cluster-init" } else { "--server $A --token-file ../a/data/server-token" };
        let acme = "--acme-email ann@example.test --acme-directory https://$D:14000/dir --acme-ca-file $PWD/../d/api.crt";
        let own = format!("--cgroup-root {cgroup} --tls-san api-{name}.test");
        m.run(name, &format!("unset ISOPOD_DISABLE_AGENT; isopod up {place} {own} {acme}"));
    }
    let create = |name: &str, hosts: &[&str]| {
        let rules: String =
            hosts.iter().map(|host| format!(" --rule='{host}.test/*=web:80,tls={name}'")).collect();
        m.run("b", &format!("kubectl create ingress {name}{rules}"));
    };
    let is_served = |host: &str, server: usize| {
        let at = format!("{host}.test:443:{}", m.machines[server].address);
        let curl = format!("curl -sS -m 10 --cacert root.crt --resolve {at} https://{host}.test/");
        until(&format!("a certificate at {at}"), || try_output(&mut m.shell("d", &curl)).ok());
    };
    let certificate = |secret: &str| {
        let get = format!("kubectl get secret {secret} -o jsonpath='{{.data}}'");
        until("the secret", || try_output(&mut m.shell("b", &get)).ok())
    };
    let events =
        |name: &str| m.run("b", &format!("kubectl get events --field-selector involvedObject.name={name}"));

    m.run("b", "kubectl create secret generic own --from-literal=a=b");
    create("own", &["own"]);
    create("all", &SERVERS);
    create("elsewhere", &["elsewhere"]);
    create("api", &["api-c"]);
    (0..SERVERS.len()).for_each(|server| is_served("c", server));
    until("the report", || events("all").contains("CertificateIssued").then_some(()));
    until("the CA's reason", || events("elsewhere").contains("connection refused").then_some(()));
    until("the delay", || events("elsewhere").contains("CertificateDelayed").then_some(()));
    m.run("b", "kubectl annotate ingress elsewhere isopod.io/acme-retry=1");
    let orders = || m.run("b", "kubectl -n kube-system get configmap isopod-acme -o jsonpath='{.data}'");
    until("the retry", || orders().contains("retry").then_some(()));
    until("the refusal", || events("api").contains("a name of the API server").then_some(()));
    let holders = m.run("b", "kubectl -n kube-system get configmap isopod-acme-hosts -o jsonpath='{.data}'");
    assert!(holders.contains(r#""c.test":"default""#) && !holders.contains("elsewhere"), "{holders}");
    assert_eq!(certificate("own"), r#"{"a":"Yg=="}"#);
    assert!(!events("own").contains("CertificateOrdered"));

    // Private names are left to the cluster's own CA.
    m.run("b", "kubectl annotate ingressclass isopod ingress.isopod.local/private-domains=home.test");
    m.run("c", "isopod private-ca >> ../d/root.crt");
    create("private", &["nas.home"]);
    (0..SERVERS.len()).for_each(|server| is_served("nas.home", server));
    assert!(!events("private").contains("CertificateOrdered"));

    // The hosts of a wildcard domain are left to its certificate, and learn what keeps it from being ordered.
    m.run("b", "kubectl annotate ingressclass isopod ingress.isopod.local/wildcard-domains=wild.test");
    create("wild", &["a.wild"]);
    until("the missing credentials", || events("wild").contains("isopod-acme-dns").then_some(()));

    // Another server goes on, with the same account.
    m.run("b", "kubectl delete ingress elsewhere");
    m.run("b", "kubectl patch ingress all --type json -p '[{\"op\": \"replace\", \"path\": \"/spec/tls/0/hosts\", \"value\": [\"c.test\"]}]'");
    m.run("a", "isopod down --force");
    let last = certificate("all");
    until("the renewal", || (certificate("all") != last).then_some(()));
    is_served("c", 1);
    create("later", &["later.home"]);
    is_served("later.home", 2);
    assert!(!events("wild").contains("CertificateOrdered"));
    assert_eq!(m.run("d", "grep -c 'accounts in memory' log").trim(), "1");
}
