//! Wildcard certificates by DNS, with Pebble as the CA, BIND for the zones, and Chromium as the visitor.

use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use crate::acme::{Running, start_pebble};
use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};
use crate::recovery::Machines;
use crate::sandbox::TEST_TOOLS;

const SERVERS: [&str; 3] = ["a", "b", "c"];
const VALID_SECONDS: u32 = 150;
const KEY: &str = "dGhlIHJpZ2h0IGtleSBvZiB0aGlzIHRlc3QgLi4uLi4=";
const WRONG_KEY: &str = "YSB3cm9uZyBrZXkgZm9yIHRoaXMgdGVzdCAuLi4uLi4=";
const PROJECT: &str = "services: {web: {image: 'isopod.local/examples/nginx:1', expose: [80]}}";
/// What other programs have at the name of the challenge.
const THEIRS: &str = "\"theirs\"";

/// The servers `a` to `c`, the Internet `d`, and a desktop that is also the home's resolver.
struct Lab<'a> {
    cluster: &'a Cluster,
    m: Machines,
    home: PathBuf,
}

impl Lab<'_> {
    fn desktop(&self, line: &str) -> Command {
        let mut shell = self.cluster.machine.command("bash");
        shell.args(["-euc", line]).current_dir(&self.home).env("HOME", &self.home);
        shell
    }

    /// Writes the files of a BIND that has these zones, each with its records.
    fn configure_bind(&self, directory: PathBuf, more: &str, zones: &[(&str, &str)]) {
        let mut config = format!(
            "options {{ directory \"{}\"; pid-file none; session-keyfile none; listen-on-v6 {{ none; }}; notify no;
                dnssec-validation no; allow-recursion {{ localnets; }}; }};
            controls {{ }};
            key isopod {{ algorithm hmac-sha256; secret \"{KEY}\"; }};
            {more}\n",
            directory.display()
        );
        for (number, (zone, records)) in zones.iter().enumerate() {
            let policy = "update-policy { grant isopod zonesub TXT; };";
            config += &format!("zone \"{zone}\" {{ type primary; file \"{number}.zone\"; {policy} }};\n");
            let text =
                format!("$TTL 1\n@ SOA ns.test. root.test. 1 1 1 1 1\n{}\n", records.replace(';', "\n"));
            std::fs::write(directory.join(format!("{number}.zone")), text).unwrap();
        }
        std::fs::write(directory.join("named.conf"), config).unwrap();
    }

    /// Returns the public server, a secondary that never catches up, and the home's resolver.
    fn start_dns(&self) -> [Running; 3] {
        let (public, lagging) = (self.m.machines[3].address, self.m.machines[2].address);
        let top = format!("@ NS ns.test.;ns A {public};example NS ns.test.;proof NS ns.test.");
        let root = format!("@ NS ns.test.;test. NS ns.test.;ns.test. A {public}");
        let example = format!(
            "@ NS ns.test.;@ NS ns2;ns2 A {lagging};_acme-challenge TXT {THEIRS};_acme-challenge.lab CNAME lab.proof.test."
        );
        let zones =
            [("example.test", &*example), (".", &root), ("test", &top), ("proof.test", "@ NS ns.test.")];
        let hints = format!(". 1 NS ns.test.\nns.test. 1 A {public}\n");
        let with_hints = "zone \".\" { type hint; file \"hints\"; };";
        let at_home = format!(
            "@ NS router;router A {};* A {}",
            self.cluster.machine.address, self.m.machines[0].address
        );

        self.configure_bind(self.m.directory.join("d"), "", &zones);
        self.configure_bind(self.m.directory.join("c"), "", &zones[..2]);
        self.configure_bind(self.home.clone(), with_hints, &[("example.test", &at_home)]);
        std::fs::write(self.home.join("hints"), hints).unwrap();

        let line = "exec /usr/sbin/named -g -n 1 -c $PWD/named.conf >>named.log 2>&1";
        let running =
            [self.m.shell("d", line), self.m.shell("c", line), self.desktop(line)].map(Running::start);
        for (server, zone) in
            [(public, "test"), (lagging, "example.test"), (self.cluster.machine.address, "test")]
        {
            let ask = format!("dig +short @{server} {zone} NS | grep ^ns.test");
            until("the DNS servers", || try_output(&mut self.desktop(&ask)).ok());
        }
        running
    }

    fn kubectl(&self, line: &str) -> String {
        until(line, || try_output(&mut self.m.shell("a", &format!("kubectl {line}"))).ok())
    }

    fn await_event(&self, name: &str, text: &str) {
        let line = format!("get events -A --field-selector involvedObject.name={name}");
        until(text, || self.kubectl(&line).contains(text).then_some(()));
    }

    /// With the newline that a file or a paste leaves.
    fn set_credentials(&self, key: &str) {
        self.kubectl(&format!(
            "create secret generic isopod-acme-dns -n kube-system --from-literal=provider=rfc2136 --from-literal=server=$D \
             --from-literal=key-name=isopod --from-literal=key=$'{key}\\n' --from-literal=resolvers={} \
             --from-literal=wait-seconds=3 --dry-run=client -o yaml | kubectl apply -f -",
            self.cluster.machine.address
        ));
    }

    fn public_values(&self, name: &str) -> Vec<String> {
        self.m.run("d", &format!("dig +short @$D {name} TXT")).lines().map(String::from).collect()
    }

    fn certificate(&self) -> String {
        self.kubectl("get secret -n kube-system isopod-wildcard-example.test -o jsonpath='{.data.tls\\.crt}'")
    }

    /// The site's page, or Chromium's page about the error.
    fn visit(&self, host: &str) -> String {
        output(&mut self.desktop(&format!(
            "timeout 100 chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-proxy-server \
             --host-resolver-rules='MAP *.test {}, MAP * ~NOTFOUND' --dump-dom https://{host}/ 2>&1",
            self.m.machines[0].address
        )))
    }

    /// Waits until a client that trusts only the CA gets the site's page.
    fn await_site(&self, host: &str) {
        let line = format!("curl -fsS -m 10 --cacert ../d/root.crt --resolve {host}:443:$A https://{host}/");
        until(host, || {
            try_output(&mut self.m.shell("b", &line)).ok().filter(|page| page.contains("Welcome"))
        });
    }
}

pub fn are_issued_by_dns_and_trusted_by_chromium(cluster: &Cluster) {
    assert!(
        ["pebble", "/usr/sbin/named", "dig", "chromium", "certutil"].into_iter().all(prerequisites::program)
    );
    let lab =
        Lab { cluster, m: Machines::new(cluster, "wildcards"), home: cluster.directory.join("desktop") };
    let m = &lab.m;
    std::fs::create_dir_all(lab.home.join(".pki/nssdb")).unwrap();

    let [_public, lagging, _resolver] = lab.start_dns();
    let closed = "table inet closed { chain out { type filter hook output priority 0; tcp dport { 80, 443 } drop; }; }";
    m.run("d", &format!("nft -f - <<<'{closed}'"));
    let _ca = start_pebble(m, VALID_SECONDS, "127.0.0.1:53");

    let acme = "--acme-email= --acme-directory https://$D:14000/dir --acme-ca-file $PWD/../d/api.crt";
    let node = format!("--cgroup-root {}/wildcards", cluster.cgroup_root);
    m.run("a", &format!("unset ISOPOD_DISABLE_AGENT; isopod up --cluster-init {node} {acme}"));
    m.join("b", &format!("{acme} --tls-san api.example.test"));
    m.join("c", acme);
    m.run("a", &format!("isopod images import {}", cluster.image("nginx.tar").display()));

    wrong_credentials_show_and_cost_no_order(&lab);
    another_server_finishes_after_a_crash(&lab, lagging);
    let first = lab.certificate();
    every_kind_of_site_is_trusted(&lab);
    a_servers_name_is_trusted_only_once_it_is_assigned(&lab);

    until("the renewal", || (lab.certificate() != first).then_some(()));
    until("the new certificate in the browser", || {
        lab.visit("second.example.test").contains("Welcome").then_some(())
    });
    // The Pebble of Debian 12 has no renewal information.
    if m.run("d", "curl -fksS https://127.0.0.1:14000/dir").contains("renewalInfo") {
        m.run("d", "grep -q 'GET .*renewalInfo' log && grep -q 'is a replacement of' log");
    }

    let elsewhere =
        lab.kubectl("get secrets -A --field-selector metadata.namespace!=kube-system,type=kubernetes.io/tls");
    assert_eq!(elsewhere, "");
    for key in [KEY, WRONG_KEY] {
        assert!(!lab.kubectl("get events,configmaps -A -o yaml").contains(key));
        m.run("a", &format!("! grep -F '{key}' ../[abc]/data/isopod.log"));
    }
}

fn wrong_credentials_show_and_cost_no_order(lab: &Lab<'_>) {
    lab.kubectl("create namespace blog");
    lab.kubectl("label namespace blog compose.isopod.io/project=blog");
    lab.kubectl("create ingress -n blog apex --rule='example.test/*=web:80,tls=missing'");
    lab.set_credentials(WRONG_KEY);
    let annotate = "annotate --overwrite ingressclass isopod ingress.isopod.local/wildcard-domains";
    lab.kubectl(&format!("{annotate}=https://example.test"));
    lab.await_event("isopod", "is not a list");
    lab.kubectl(&format!("{annotate}=example.test"));

    let advice =
        "does not accept the key, its name or its algorithm. Check the Secret kube-system/isopod-acme-dns";
    lab.await_event("isopod", advice);
    lab.await_event("apex", advice);
    for command in ["isopod status", "isopod why"] {
        until(command, || {
            lab.m.run("a", &format!("{command} || true")).contains("isopod-acme-dns").then_some(())
        });
    }
    assert!(!lab.m.run("d", "cat log").contains("Added order"));
}

fn another_server_finishes_after_a_crash(lab: &Lab<'_>, lagging: Running) {
    let values = || lab.public_values("_acme-challenge.example.test");
    lab.set_credentials(KEY);
    until("a value for the domain and one for its wildcard", || (values().len() == 3).then_some(()));

    // The order waits for the secondary.
    let holder = lab.kubectl("get lease -n kube-system isopod-acme-dns -o jsonpath={.spec.holderIdentity}");
    let leader = SERVERS.into_iter().find(|name| holder.starts_with(name)).expect(&holder);
    lab.m.crash(&[leader]);
    assert!(!lab.m.run("d", "cat log").contains("Pulled a task"));
    until("the clean-up by another server", || (values() == [THEIRS]).then_some(()));

    drop(lagging);
    lab.m.run(leader, if leader == "a" { "unset ISOPOD_DISABLE_AGENT; isopod up" } else { "isopod up" });
    lab.await_event("apex", "CertificateIssued");
    until("the clean-up after the order", || (values() == [THEIRS]).then_some(()));
    until("the end of the problem", || {
        (!lab.m.run("a", "isopod status || true").contains("wildcard certificates")).then_some(())
    });
}

fn every_kind_of_site_is_trusted(lab: &Lab<'_>) {
    let m = &lab.m;
    std::fs::write(m.directory.join("a/compose.yaml"), PROJECT).unwrap();
    // The machine's own container engines stay out of the test.
    m.run("a", "mkdir bin && ln -s /bin/false bin/docker && ln -s /bin/false bin/podman");
    m.run(
        "a",
        &format!("PATH=$PWD/bin:{TEST_TOOLS}:$PATH isopod compose -p blog up --host web=blog.example.test"),
    );
    lab.await_site("blog.example.test");
    lab.await_site("example.test");
    assert!(lab.visit("blog.example.test").contains("ERR_CERT_AUTHORITY_INVALID"));

    // Browsers come with the roots of public CAs.
    let root = m.directory.join("d/root.crt");
    output(
        &mut lab.desktop(&format!("certutil -d sql:.pki/nssdb -A -t C,, -n pebble -i {}", root.display())),
    );
    lab.kubectl("create ingress -n blog second --rule='second.example.test/*=web:80'");
    lab.await_site("second.example.test");
    for host in ["blog.example.test", "second.example.test"] {
        let page = lab.visit(host);
        assert!(page.contains("Welcome"), "{host}: {page}");
    }

    // A deeper host waits for the administrator. Its challenge is delegated to another zone.
    add_gateway(lab, "*.lab.example.test");
    lab.await_event("lab", "can add lab.example.test");
    lab.kubectl(
        "annotate --overwrite ingressclass isopod ingress.isopod.local/wildcard-domains=example.test,lab.example.test",
    );
    lab.await_site("photos.lab.example.test");
    until("the clean-up in that zone", || lab.public_values("lab.proof.test").is_empty().then_some(()));
}

fn a_servers_name_is_trusted_only_once_it_is_assigned(lab: &Lab<'_>) {
    let reason = "it is a name of the API server";
    // The servers put their names back.
    lab.kubectl("delete configmap -n kube-system isopod-server-names");
    lab.kubectl("create ingress -n blog api --rule='api.example.test/*=web:80,tls=missing'");
    lab.await_event("api", reason);
    lab.m.run("b", "! curl -fsS -m 10 --cacert ../d/root.crt --resolve api.example.test:443:$A https://api.example.test/");
    until("the answer of isopod why", || {
        lab.m.run("a", "isopod why -n blog ingress/api || true").contains("acme-hosts").then_some(())
    });

    lab.kubectl("annotate ingressclass isopod ingress.isopod.local/acme-hosts=api.example.test=blog");
    lab.await_site("api.example.test");
}

/// With a listener whose Secret does not exist, and with as little of the CRDs as it needs.
fn add_gateway(lab: &Lab<'_>, hostname: &str) {
    let group = "gateway.networking.k8s.io";
    let apply = |object: serde_json::Value| lab.kubectl(&format!("apply -f - <<<'{object}'"));
    for (kind, plural, version) in [
        ("GatewayClass", "gatewayclasses", "v1"),
        ("Gateway", "gateways", "v1"),
        ("ReferenceGrant", "referencegrants", "v1beta1"),
        ("HTTPRoute", "httproutes", "v1"),
    ] {
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": version, "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
        let scope = if kind == "GatewayClass" { "Cluster" } else { "Namespaced" };
        apply(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
            "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]}}));
    }

    let listener = json!({"name": "https", "hostname": hostname, "port": 443, "protocol": "HTTPS",
        "tls": {"certificateRefs": [{"name": "missing"}]}});
    for (kind, spec) in [
        ("GatewayClass", json!({"controllerName": "isopod.local/ingress"})),
        ("Gateway", json!({"gatewayClassName": "lab", "listeners": [listener]})),
        (
            "HTTPRoute",
            json!({"parentRefs": [{"name": "lab"}], "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]}),
        ),
    ] {
        let metadata = json!({"namespace": "blog", "name": "lab"});
        apply(json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec}));
    }
}
