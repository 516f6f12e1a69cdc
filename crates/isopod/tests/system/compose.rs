//! `isopod compose`. Debian 12 has no Compose 2, so a script prints the resolved project in its place.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::cluster::{Cluster, until};
use crate::machine::try_output;

const COMPOSE: &str = r#"#!/bin/sh
case "$*" in
  *version*) echo 2.40.0 ;;
  *--services) printf 'web\nfetch_page\n' ;;
  *) cat project.json ;;
esac
"#;

fn project() -> Value {
    let page = |target: &str| json!([{"type": "volume", "source": "page", "target": target}]);
    let web = json!({
        "image": "isopod.local/examples/nginx:1",
        "environment": {"TEXT": "$$(HOME) $$$$\nend"},
        "healthcheck": {"test": ["CMD", "wget", "-qO-", "http://web"], "interval": "1s", "retries": 60},
        "networks": {"default": {"aliases": ["My_site.lan"]}},
        "volumes": page("/usr/share/nginx/html"),
    });
    let fetch = json!({
        "image": "isopod.local/examples/busybox:1",
        "command": ["sh", "-c", "until timeout 3 wget -qO- http://My_site.lan; do sleep 1; done; echo ran >>/page/runs"],
        "depends_on": {"web": {"condition": "service_healthy"}},
        "networks": {"default": null},
        "volumes": page("/page"),
    });
    json!({"name": "compose", "services": {"web": web, "fetch_page": fetch},
        "networks": {"default": {"name": "compose_default"}}, "volumes": {"page": {"name": "compose_page"}}})
}

pub fn a_project_answers_over_https_and_keeps_its_files(cluster: &Cluster) {
    let directory = cluster.directory.join("compose");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("project.json"), project().to_string()).unwrap();
    std::fs::write(directory.join("docker"), COMPOSE).unwrap();
    std::fs::set_permissions(directory.join("docker"), std::fs::Permissions::from_mode(0o755)).unwrap();
    let run = |program: &str, line: &str| {
        let mut command = cluster.machine.command(program);
        command.env("PATH", format!("{}:{}", directory.display(), std::env::var("PATH").unwrap()));
        command.env("KUBECONFIG", cluster.kubeconfig()).env("ISOPOD_RUN_DIR", cluster.run_dir());
        try_output(command.current_dir(&directory).args(line.split_whitespace()).stdin(Stdio::null()))
    };
    let isopod = |line: &str| run(env!("CARGO_BIN_EXE_isopod"), line);
    let await_runs = |runs: usize| {
        let line = "-fsS -m 10 --cacert ca.crt --resolve compose.lan:443:127.0.0.1 https://compose.lan/runs";
        until("the script's runs", || run("curl", line).ok().filter(|page| page.lines().count() == runs));
    };

    assert!(isopod("compose up --host web=compose.lan").unwrap().contains("https://compose.lan/"));
    std::fs::write(directory.join("ca.crt"), isopod("private-ca").unwrap()).unwrap();
    await_runs(1);
    assert!(
        isopod("compose logs fetch_page").unwrap().contains("Welcome"),
        "the volume has the image's page"
    );
    assert!(isopod("compose exec web env").unwrap().contains("TEXT=$(HOME) $$\nend"));
    assert!(cluster.kubectl("get -n compose statefulset web -o wide").contains("isopod.local/compose/"));

    let unrelated = json!({"name": "compose", "services": {"wiki": {}}});
    std::fs::write(directory.join("project.json"), unrelated.to_string()).unwrap();
    assert!(!isopod("compose down --volumes").unwrap().contains("removing"));
    await_runs(1);
    std::fs::write(directory.join("project.json"), project().to_string()).unwrap();

    isopod("compose down").unwrap();
    isopod("compose up").unwrap();
    await_runs(2);
    assert!(isopod("compose up").unwrap().contains("web: unchanged"));

    assert!(isopod("compose down -p kube-system").unwrap_err().contains("not a Compose project"));
    isopod("compose down --volumes").unwrap();
    assert_eq!(cluster.kubectl("get -n compose pods,pvc,services,networkpolicies -o name").trim(), "");
    cluster.kubectl("annotate ingressclass isopod ingress.isopod.local/private-domains-");
    cluster.kubectl("delete namespace compose --wait=false");
}
