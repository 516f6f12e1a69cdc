//! Trusted HTTPS for private sites, as a browser sees it.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::cluster::{Cluster, until};
use crate::history::limited_user;
use crate::machine::{output, try_output};
use crate::sandbox::{TEST_TOOLS, path_with};

const PROJECT: &str = "services: {web: {image: 'isopod.local/examples/nginx:1', expose: [80]}}";

/// A user's machine, with a home directory of its own.
struct Desktop<'a> {
    cluster: &'a Cluster,
    home: &'a Path,
}

impl Desktop<'_> {
    fn shell(&self, line: &str) -> Command {
        let programs = Path::new(crate::sandbox::isopod()).parent().unwrap();
        let path = path_with(&[self.home, programs, Path::new(TEST_TOOLS)]);
        let mut shell = self.cluster.machine.command("sh");
        shell.env("PATH", path).env("HOME", self.home).env("KUBECONFIG", self.cluster.kubeconfig());
        shell.env("ISOPOD_RUN_DIR", self.cluster.run_dir());
        shell.current_dir(self.home).args(["-ec", line]).stdin(Stdio::null());
        shell
    }

    fn run(&self, line: &str) -> String {
        output(&mut self.shell(line))
    }

    /// The site's page, or Chromium's page about the error.
    fn visit(&self, host: &str) -> String {
        self.run(&format!(
            "timeout 100 chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-proxy-server \
             --host-resolver-rules='MAP * 127.0.0.1' --dump-dom https://{host}/ 2>&1"
        ))
    }

    /// Waits until a client that trusts only `ca` gets the site's page.
    fn await_site(&self, host: &str, ca: &str) {
        let line = format!("curl -fsS -m 10 --cacert {ca} --resolve {host}:443:127.0.0.1 https://{host}/");
        until(host, || try_output(&mut self.shell(&line)).ok());
    }
}

pub fn chromium_trusts_further_sites_after_one_import(cluster: &Cluster) {
    assert!(["chromium", "certutil"].into_iter().all(prerequisites::program));
    let home = cluster.directory.join("desktop");
    std::fs::create_dir_all(home.join(".pki/nssdb")).unwrap();
    std::fs::write(home.join("compose.yaml"), PROJECT).unwrap();
    // The machine's own container engines stay out of the test.
    for engine in ["docker", "podman"] {
        std::os::unix::fs::symlink("/bin/false", home.join(engine)).unwrap();
    }
    let desktop = Desktop { cluster, home: &home };
    cluster.kubectl_fails("get -n kube-system secret isopod-private-ca");

    // A colleague with one namespace can print the certificate.
    desktop.run("isopod compose -p blog up --host web=blog.home.arpa");
    let colleague = limited_user(&cluster.namespace("team"), "ann");
    output(desktop.shell("isopod private-ca > ca.crt").env("KUBECONFIG", &colleague));
    assert!(
        try_output(desktop.shell("isopod private-ca --widen example.com").env("KUBECONFIG", &colleague))
            .is_err()
    );
    desktop.await_site("blog.home.arpa", "ca.crt");
    assert!(desktop.visit("blog.home.arpa").contains("ERR_CERT_AUTHORITY_INVALID"));

    desktop.run("certutil -d sql:.pki/nssdb -A -t C,, -n isopod -i ca.crt");
    let said =
        desktop.run("isopod compose -p wiki up --host web=wiki.internal --host web=wiki.example.com 2>&1");
    desktop.await_site("wiki.internal", "ca.crt");
    for host in ["blog.home.arpa", "wiki.internal"] {
        let page = desktop.visit(host);
        assert!(page.contains("Welcome"), "{host}: {page}");
    }
    assert!(!cluster.kubectl("get ingressclass isopod -o yaml").contains("-domains"));
    assert!(!cluster.kubectl("get -n kube-system configmap isopod-private-ca -o yaml").contains("domains"));

    // A public name needs the administrator's word, and a new import.
    assert!(said.contains("isopod private-ca --widen wiki.example.com"), "{said}");
    assert!(desktop.run("isopod private-ca --widen wiki.example.com").contains("import the new certificate"));
    assert!(desktop.run("isopod private-ca --widen wiki.example.com").contains("already covers"));
    desktop.run("isopod private-ca > wider.crt");
    desktop.await_site("wiki.example.com", "wider.crt");
    assert!(desktop.visit("wiki.example.com").contains("ERR_CERT_"));
    assert!(desktop.visit("wiki.internal").contains("Welcome"));

    the_default_certificate_follows_its_secret(&desktop);
}

fn the_default_certificate_follows_its_secret(desktop: &Desktop<'_>) {
    let cluster = desktop.cluster;
    cluster.kubectl(
        "annotate ingressclass isopod ingress.isopod.local/default-certificate=team/wildcard \
         ingress.isopod.local/exclusive-hosts=true",
    );
    cluster.kubectl("create -n blog ingress shop --rule=shop.example.org/*=web:80,tls");
    until("the report", || {
        desktop
            .run("isopod why -n blog ingress/shop || true")
            .contains("Secret team/wildcard, is not served")
            .then_some(())
    });

    for _ in 0..2 {
        let own = fixtures::Certificate::for_hosts(&["*.example.org"]);
        own.write(desktop.home.join("own.crt"), desktop.home.join("own.key"));
        cluster.apply(&desktop.run("kubectl create secret tls wildcard -n team --cert own.crt --key own.key --dry-run=client -o yaml"));
        desktop.await_site("shop.example.org", "own.crt");
    }

    let said = desktop.run("isopod compose -p wiki up --host web=wiki.example.org 2>&1");
    assert!(!said.contains("warning") && !said.contains("private-ca"), "{said}");
    desktop.await_site("wiki.example.org", "own.crt");
    desktop.run("isopod why -n wiki ingress/wiki.example.org");
}
