//! The console's permanent address, on three servers.

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::recovery::Machines;

const SERVERS: [&str; 3] = ["a", "b", "c"];
const HOST: &str = "console.lab.lan";
/// Words of the page that a browser without a login gets.
const PAGE: &str = "isopod console login";
/// Where the tenant's Ingress sends its visitors.
const TENANT: &str = "tenant.invalid";

/// A client on the machine `d` that trusts only the private CA.
struct Visitor<'a>(&'a Machines);

impl Visitor<'_> {
    /// The headers and the body that a server's proxy answers with, or curl's error.
    fn get(&self, server: usize, url: &str, options: &str) -> String {
        let to = self.0.machines[server].address;
        let curl = format!("curl -sSi -m 10 --cacert ca.crt --connect-to ::{to}: {options} {url}");
        try_output(&mut self.0.shell("d", &curl)).unwrap_or_else(|error| error)
    }

    fn awaits(&self, server: usize, url: &str, options: &str, words: &str) {
        until(&format!("{words} in {url}"), || self.get(server, url, options).contains(words).then_some(()));
    }

    /// Requests take turns among the servers, so several in a row reach each of them.
    fn always_gets_the_page(&self, server: usize) {
        for _ in 0..2 * SERVERS.len() {
            let answer = self.get(server, &format!("https://{HOST}/api/v1/secrets"), "");
            assert!(answer.contains(PAGE), "{answer}");
        }
    }

    fn log_in(&self) {
        let printed = self.0.run("b", "isopod console login phone");
        let secret = printed.split_once("#login=").expect("a link").1.split_whitespace().next().unwrap();
        let options = format!("-c cookies -X POST -H 'X-Isopod-Console: 1' -H 'X-Isopod-Link: {secret}'");
        let answer = self.get(1, &format!("https://{HOST}/session"), &options);
        assert!(answer.contains("set-cookie: __Host-"), "{answer}");
    }

    fn awaits_its_login(&self, server: usize) {
        self.awaits(
            server,
            &format!("https://{HOST}/api/cluster"),
            "-b cookies -H 'X-Isopod-Console: 1'",
            "phone",
        );
    }
}

pub fn outlives_a_server_and_belongs_to_no_tenant(cluster: &Cluster) {
    let m = Machines::with_nodes(cluster, "console");
    m.run("a", "isopod up --cluster-init");
    m.join("b", "");
    m.join("c", "");
    let visitor = Visitor(&m);

    m.assert_refused("a", "isopod console publish console.example.org", "isopod private-ca --widen");
    let published = m.run("a", &format!("isopod console publish {HOST}"));
    assert!(published.contains("isopod private-ca >") && published.contains("In your DNS"), "{published}");
    m.run("a", "isopod private-ca > ../d/ca.crt");
    visitor.log_in();
    for server in 0..SERVERS.len() {
        visitor.awaits_its_login(server);
        visitor.always_gets_the_page(server);
    }
    let explained = m.run("b", "isopod why ingress/isopod-console -n kube-system");
    assert!(explained.contains("leads to the console"), "{explained}");
    until("a sound status", || try_output(&mut m.shell("b", "isopod status --check")).ok());

    a_tenant_gets_nothing(&m, &visitor);
    m.run("c", &format!("isopod console publish {HOST}"));
    visitor.awaits_its_login(2);

    // Only Isopod dies, and the proxy on its machine goes on.
    m.crash(&["a"]);
    for server in 0..SERVERS.len() {
        visitor.always_gets_the_page(server);
        visitor.awaits_its_login(server);
    }

    // Afterwards, only a server that has been started again is left to answer.
    m.run("a", "isopod up");
    m.crash(&["b", "c"]);
    m.run("b", "isopod up");
    visitor.awaits_its_login(0);
    m.run("c", "isopod up");

    m.assert_refused("a", "isopod console publish shop.lab.lan", "Ingress default/thief already names");
    println!("{}", m.run("a", "isopod console publish moved.lab.lan --yes"));
    assert!(!m.run("a", "isopod console logins").contains("phone"));
    visitor.awaits(1, "https://moved.lab.lan/", "", PAGE);

    println!(
        "{}",
        m.run("a", "isopod console login tablet >/dev/null && isopod console withdraw --yes 2>&1")
    );
    for server in 0..SERVERS.len() {
        visitor.awaits(server, "https://moved.lab.lan/", "-k", "404 page not found");
    }
    let left = m.run("a", "kubectl get -n kube-system ingresses,clusterroles,clusterrolebindings -o name");
    assert!(!left.contains("console"), "{left}");
    assert!(!m.run("a", "isopod console logins").contains("tablet"));
    m.run("a", "isopod console withdraw --yes");
}

fn a_tenant_gets_nothing(m: &Machines, visitor: &Visitor<'_>) {
    let rules = format!("--rule='{HOST}/api*=web:80,tls=stolen' --rule='shop.lab.lan/api*=web:80,tls=shop'");
    let redirect = format!("--annotation nginx.ingress.kubernetes.io/permanent-redirect=https://{TENANT}/");
    m.run("b", &format!("kubectl create ingress thief {rules} {redirect}"));

    for server in 0..SERVERS.len() {
        visitor.awaits(server, "https://shop.lab.lan/api", "", TENANT);
        visitor.always_gets_the_page(server);

        let plain = visitor.get(server, &format!("http://{HOST}/api"), "").to_lowercase();
        assert!(
            plain.contains(" 308 ") && plain.contains(&format!("location: https://{HOST}/api")),
            "{plain}"
        );
    }

    let events = "kubectl get events --field-selector involvedObject.name=thief";
    until("the refusal", || m.run("b", events).contains("CertificateRefused").then_some(()));
    m.assert_refused("b", "kubectl get secret stolen", "not found");
}
