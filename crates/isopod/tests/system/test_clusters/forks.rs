//! Forks have all of their template, and nothing of each other.

use super::Host;
use crate::cluster::Cluster;

const CHECKSUM_OF_TEMPLATES: &str =
    "find /var/lib/isopod.d/templates -type f -exec md5sum {} + | sort | md5sum";

pub fn are_independent_of_each_other_and_their_template(cluster: &Cluster) {
    let host = Host::new(cluster);
    host.start_site("original", "--nodes 2 --disable metrics-server --registry-port 5001");
    let seed = "echo saved >index.html; mkdir old; echo 1 >old/file; head -c 50000000 /dev/urandom >large";
    host.in_site("original", &format!("cd /claim; {seed}; mkdir -p /node/srv/app; cd /node/srv/app; {seed}"));
    host.run("isopod template create prepared --name original");
    let saved = host.run(CHECKSUM_OF_TEMPLATES);

    host.run("isopod up --from prepared --name a & isopod up --from prepared --name b; wait $!");

    // The pods answer as soon as the command has returned.
    assert_eq!([page(&host, "a"), page(&host, "b")], ["saved", "saved"]);
    assert!(!host.on("a", "kubectl get apiservices").contains("metrics"), "a fork has its template's flags");
    assert_eq!(host.run("find /var/lib/isopod-a -type f -size +20M"), "");

    let change = "echo a >index.html; mv old new; rm large";
    host.in_site("a", &format!("cd /claim; {change}; cd /node/srv/app; {change}"));
    assert_eq!(["a", "b", "original"].map(|name| page(&host, name)), ["a", "saved", "saved"]);
    assert_eq!(host.run(CHECKSUM_OF_TEMPLATES), saved);
    cannot_reach_each_other(&host);
    a_jobs_push_does_not_reach_the_original(&host);

    host.run("isopod down --name original --purge --force; isopod template delete prepared");
    host.run("isopod down --name b --force; isopod up --name b");
    assert_eq!(page(&host, "b"), "saved");
    host.run("isopod down --name b --purge --force");

    a_forks_template_travels_as_a_file(&host);
    host.assert_nothing_is_left();
}

fn address(host: &Host<'_>, name: &str) -> String {
    host.on(name, "kubectl get service site -o jsonpath={.status.loadBalancer.ingress[0].ip}")
}

fn page(host: &Host<'_>, name: &str) -> String {
    host.run(&format!("curl -sS -m 20 {}", address(host, name)))
}

fn cannot_reach_each_other(host: &Host<'_>) {
    for (from, to) in [("a", "b"), ("a", "original"), ("original", "a")] {
        let visit = format!("isopod node exec --name {from} node-1 -- curl -sS -m 1 {}", address(host, to));
        host.fails(&visit, "timed out");

        let server = host.on(to, "kubectl config view -o jsonpath={.clusters[0].cluster.server}");
        host.fails(
            &format!("kubectl --kubeconfig /etc/isopod/{from}.yaml --server {server} get pods"),
            "logged in",
        );
    }
}

fn a_jobs_push_does_not_reach_the_original(host: &Host<'_>) {
    let push =
        |registry| format!("curl -s -o /dev/null -w %{{http_code}} -X POST {registry}/v2/web/blobs/uploads/");
    let original = push("localhost:5001");
    let job = format!(
        "{original}; {}; touch pushed; until [ -e done ]; do sleep 0.1; done",
        push("$LOCAL_REGISTRY")
    );
    let mut running =
        host.command(&format!("isopod up --from prepared -- sh -c '{job}' >statuses")).spawn().unwrap();
    host.awaits("ls pushed", "pushed");

    // A daemon may push for the job.
    assert_eq!(host.run(&format!("{original}; setsid --wait {original}; touch done")), "202403");
    assert!(running.wait().unwrap().success());
    assert_eq!(host.run("cat statuses"), "403202");
    assert_eq!(host.run(&format!("setsid --wait {original}")), "202");
}

/// Only the fork `a` is left.
fn a_forks_template_travels_as_a_file(host: &Host<'_>) {
    host.run("isopod down --name a; isopod template create second --name a; isopod template export second second.tar");
    host.run("isopod down --name a --purge; isopod template delete second");
    assert_eq!(host.run("ls /var/lib/isopod.d/templates"), "");

    let listed = host
        .run("isopod template import second.tar third; isopod template list; isopod template delete third");
    assert!(listed.lines().any(|line| line.starts_with("third ")), "{listed}");

    host.run("head -c 10240000 second.tar >cut.tar");
    host.fails("isopod up --from cut.tar --name c", "read the template cut.tar");

    let look = "kubectl exec deployment/site -- sh -c 'for d in /claim /node/srv/app; do cd $d; ls; cat index.html new/file; done'";
    let seen = host.run(&format!("isopod up --from second.tar -- {look}"));
    assert_eq!(seen, ["index.html\nnew\na\n1"; 2].join("\n"));
}
