//! The commands of docs/getting-started/from-kind.md, with the chart of `helm create` and an operator of Kopf's.

use std::os::unix::fs::PermissionsExt;

use super::Host;
use crate::cluster::Cluster;
use crate::programs::images::KOPF;

const PAGE: &str = include_str!("../../../../../docs/getting-started/from-kind.md");

/// The test is root already.
const SUDO: &str = "#!/bin/sh\nexec \"$@\"\n";
/// No engine runs here, so containerd's client builds nothing, and pushes the example's nginx.
const DOCKER: &str = r#"#!/bin/sh -e
[ "$1" = push ] || exit 0
isopod ctr --name dev images import "$IMAGES/nginx.tar"
isopod ctr --name dev images push --plain-http "$2" isopod.local/examples/nginx:1
"#;
/// The team's tests: the operator works, the chart's site answers, and no earlier job has left anything.
const MAKEFILE: &str = "e2e:
\techo '{apiVersion: example.test/v1, kind: Greeting, metadata: {name: job}}' | kubectl create -f -
\tkubectl wait greeting/job --for jsonpath={.status.greet}=hello --timeout 60s
\tkubectl get --raw /api/v1/namespaces/default/services/web-chart:80/proxy/ | grep Welcome
\techo passed >>results
";

pub fn leads_from_kind_to_a_fork_for_each_job(cluster: &Cluster) {
    if let Some(path) = KOPF.lack() {
        return prerequisites::missing(path);
    }
    if !prerequisites::program("make") {
        return;
    }

    let host = Host::new(cluster);
    let operator = include_str!("operator.yaml");
    for (name, text) in
        [("bin/sudo", SUDO), ("bin/docker", DOCKER), ("Makefile", MAKEFILE), ("operator.yaml", operator)]
    {
        let path = host.directory.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    host.run(&format!("helm create chart; ln -s {} operator.tar", KOPF.archive().display()));

    for block in PAGE.split("```").skip(1).step_by(2) {
        if let Some(commands) = block.strip_prefix("sh\n") {
            println!("{}", host.run(commands));
        }
    }

    assert_eq!(host.run("cat results"), "passed\npassed");
    host.run("grep -r greeted logs/*/*/pods");
    host.assert_nothing_is_left();
}
