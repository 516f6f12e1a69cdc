//! `isopod compose`, with the real Compose.

use std::process::Stdio;

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::sandbox::{TEST_TOOLS, path_with};

const PROJECT: &str = r#"
services:
  web:
    image: isopod.local/examples/nginx:1
    environment: {TEXT: "$$(HOME) $$$$\nend"}
    healthcheck: {test: [CMD, wget, -qO-, "http://web"], interval: 1s, retries: 60}
    networks: {default: {aliases: [My_site.lan]}}
    volumes: ["page:/usr/share/nginx/html"]
  fetch_page:
    image: isopod.local/examples/busybox:1
    command: sh -c 'until timeout 3 wget -qO- http://My_site.lan; do sleep 1; done; echo ran >>/page/runs'
    depends_on: {web: {condition: service_healthy}}
    volumes: ["page:/page"]
  tool:
    image: isopod.local/examples/busybox:1
    profiles: [tools]
volumes: {page: {}}
"#;

pub fn a_project_answers_over_https_and_keeps_its_files(cluster: &Cluster) {
    let directory = cluster.directory.join("compose");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("compose.yaml"), PROJECT).unwrap();
    // The machine's own container engines stay out of the test.
    for engine in ["docker", "podman"] {
        std::os::unix::fs::symlink("/bin/false", directory.join(engine)).unwrap();
    }
    let run = |program: &str, line: &str| {
        let mut command = cluster.machine.command(program);
        command.env("PATH", path_with(&[&directory, std::path::Path::new(TEST_TOOLS)]));
        command.env("KUBECONFIG", cluster.kubeconfig()).env("ISOPOD_RUN_DIR", cluster.run_dir());
        try_output(command.current_dir(&directory).args(line.split_whitespace()).stdin(Stdio::null()))
    };
    let isopod = |line: &str| run(crate::sandbox::isopod(), line);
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

    std::fs::write(directory.join("unrelated.yaml"), "services: {wiki: {image: wiki}}").unwrap();
    assert!(!isopod("compose -f unrelated.yaml down --volumes").unwrap().contains("removing"));
    await_runs(1);

    assert_eq!(isopod("compose exec -u 7 web id -u").unwrap().trim(), "7");
    isopod("compose cp compose.yaml web:/usr/share/nginx/html").unwrap();
    assert_eq!(
        isopod("compose run --rm -v page:/p -w /p tool cat compose.yaml").unwrap().trim(),
        PROJECT.trim()
    );

    let pod = || cluster.kubectl("get -n compose pod web-0 -o jsonpath={.metadata.uid}");
    let before = pod();
    assert!(!isopod("compose up --force-recreate web").unwrap().contains("fetch_page:"));
    assert_ne!(pod(), before);
    await_runs(1);

    // An update that never becomes ready, and adds a service.
    let broken = PROJECT.replace("end\"}", "broken\"}\n    command: sleep 999");
    let broken = broken.replace(
        "    profiles: [tools]",
        "    command: sleep 999\n    restart: always\n    stop_grace_period: 1s",
    );
    std::fs::write(
        directory.join("compose.yaml"),
        broken.replace("    networks:", "    stop_grace_period: 1s\n    networks:"),
    )
    .unwrap();
    assert!(
        isopod("compose up --wait-timeout 2s")
            .unwrap_err()
            .contains("isopod undo -n compose compose --change ")
    );
    let undone = isopod("undo compose --yes").unwrap();
    assert!(undone.contains("deployment/tool") && undone.contains("Undo your edits"), "{undone}");
    assert!(isopod("compose exec web env").unwrap().contains("TEXT=$(HOME) $$\nend"));
    assert!(isopod("undo namespace/compose --yes").unwrap().contains("Nothing to do"));
    await_runs(1);

    std::fs::write(directory.join("compose.yaml"), PROJECT).unwrap();
    assert!(isopod("compose up --dry-run web").unwrap().contains("Nothing to do"));

    let address = || cluster.kubectl("get -n compose service web -o jsonpath={.spec.clusterIP}");
    let before = address();
    cluster.kubectl("annotate -n compose ingress compose.lan example.org/owner=ada");
    isopod("compose down").unwrap();
    assert!(
        isopod("why -n compose ingress/compose.lan").unwrap_or_else(|said| said).contains("which is down")
    );
    isopod("compose up").unwrap();
    assert_eq!(address(), before);
    await_runs(2);
    assert!(isopod("compose up").unwrap().contains("web: unchanged"));
    await_runs(3);

    // What a user has added survives a new name and `down`, or stops the command.
    assert!(isopod("compose up --host none").unwrap_err().contains("example.org/owner"));
    cluster.kubectl("annotate -n compose statefulset/web job/fetch-page example.org/owner=ada");
    isopod("compose up --host web=renamed.lan").unwrap();
    assert!(isopod("compose down").unwrap().contains("stopping statefulset/web"));
    isopod("compose up").unwrap();
    for object in ["ingress/renamed.lan", "statefulset/web", "job/fetch-page"] {
        assert!(cluster.kubectl(&format!("get -n compose {object} -o yaml")).contains("example.org/owner"));
    }

    assert!(isopod("compose down -p kube-system").unwrap_err().contains("not a Compose project"));
    isopod("compose down --volumes").unwrap();
    assert_eq!(
        cluster.kubectl("get -n compose pods,pvc,services,networkpolicies,ingresses -o name").trim(),
        ""
    );
    assert!(!cluster.kubectl("get namespace compose -o yaml").contains("compose.isopod.io/settings"));
    assert!(!cluster.kubectl("get ingressclass isopod -o yaml").contains("private-domains"));
    cluster.kubectl("delete namespace compose --wait=false");
}
