//! `isopod console`, in a browser. The steps are in `crates/tools/console/tests`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::json;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::compose_lab;
use crate::history::limited_user;
use crate::machine::{output, try_output};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// A shell script that serves a front page on the port 8080.
const SERVE: &str = "echo Welcome >/dev/shm/index.html; exec httpd -f -p 8080 -h /dev/shm";

struct Console {
    process: Child,
    link: String,
}

impl Console {
    fn start(cluster: &Cluster, kubeconfig: &Path) -> Console {
        let mut isopod = cluster.machine.command(crate::sandbox::isopod());
        isopod.args(["console", "--no-browser", "--kubeconfig"]).arg(kubeconfig).stdout(Stdio::piped());
        let mut console = Console { process: isopod.spawn().unwrap(), link: String::new() };
        let mut line = String::new();
        BufReader::new(console.process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        console.link = line.split_whitespace().last().expect("a link").to_owned();
        console
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn install_tools() {
    assert!(["node", "npm", "chromium"].into_iter().all(prerequisites::program));
    output(&mut std::process::Command::new(Path::new(ROOT).join("scripts/setup/console-tools")));
}

pub fn works_in_a_browser(cluster: &Cluster) {
    let (shop, vault) = (cluster.namespace("console-shop"), cluster.namespace("console-vault"));
    vault.kubectl(&format!("run vault-keeper --image {BUSYBOX} -- false"));
    shop.apply(&format!(
        "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: files}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 10Mi}}}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{{name: files, persistentVolumeClaim: {{claimName: files}}}}]
      containers:
        - name: web
          image: {BUSYBOX}
          volumeMounts: [{{name: files, mountPath: /files}}]
          command:
            - sh
            - -c
            - |
              echo '<img src=x onerror=alert(1)>'
              dd if=/dev/urandom of=/files/data bs=1024 count=3072 conv=notrunc 2>/dev/null
              printf '\\033[2Kstarted %04500d cause\\n' 0
              httpd -f -p 8080
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: wordpress, annotations: {{meta.helm.sh/release-name: blog}}}}
spec:
  selector: {{matchLabels: {{app: wordpress}}}}
  template:
    metadata: {{labels: {{app: wordpress}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: wordpress
          image: {BUSYBOX}
          command: [nc, -ll, -p, '8080', -e, sh, -c, 'read request; echo HTTP/1.1 500 Error; echo; sleep 1']
---
apiVersion: batch/v1
kind: Job
metadata: {{name: dump}}
spec:
  backoffLimit: 1
  template:
    spec:
      restartPolicy: OnFailure
      containers: [{{name: dump, image: {BUSYBOX}, command: [sh, -c, 'echo error $((6000 + 789)); exit 1']}}]
---
apiVersion: v1
kind: Pod
metadata: {{name: once}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{{name: once, image: {BUSYBOX}, command: [sh, -c, 'mkdir /dev/shm/ran && exit 3; sleep 3600']}}]
"
    ));
    shop.kubectl(&format!("create cronjob archive --image {BUSYBOX} --schedule @yearly"));
    shop.kubectl("expose deployment web --port 80 --target-port 8080");
    shop.kubectl("expose deployment wordpress --type NodePort --port 8080");
    shop.kubectl("rollout status deployment/wordpress");
    shop.kubectl(
        "create ingress shop --rule shop.example.test/*=web:80 --rule shop.example.test/old=absent:80",
    );
    let admin = Console::start(cluster, &cluster.kubeconfig());
    let limited = Console::start(cluster, &limited_user(&shop, "carol"));
    let mut node = cluster.machine.command("node");
    node.arg(Path::new(ROOT).join("crates/tools/console/tests/browser.js"))
        .args([&admin.link, &limited.link]);
    output(node.arg(cluster.kubeconfig()).env("HOME", &cluster.directory));
}

pub fn published_restarts_an_application_from_a_phone(cluster: &Cluster) {
    deploy_a_release_with_a_stale_lock(cluster);
    deploy_and_change_a_compose_project(cluster);

    let with_cluster = |program: &str| {
        let mut command = cluster.machine.command(program);
        command.env("KUBECONFIG", cluster.kubeconfig()).env("ISOPOD_RUN_DIR", cluster.run_dir());
        command.env("HOME", &cluster.directory);
        command
    };
    output(with_cluster(crate::sandbox::isopod()).args(["console", "publish", "console.home.arpa"]));
    until("the published console", || {
        let line = "-ksS -m 10 --resolve console.home.arpa:443:127.0.0.1 https://console.home.arpa/";
        try_output(with_cluster("curl").args(line.split(' ')))
            .ok()
            .filter(|page| page.contains("console login"))
    });

    // The browser runs on another machine, because Chromium drops its connections whenever a pod's link appears.
    let address = cluster.machine.address.to_string();
    let kubeconfig = cluster.directory.join("remote-kubeconfig");
    let local = std::fs::read_to_string(cluster.kubeconfig()).unwrap();
    std::fs::write(&kubeconfig, local.replace("127.0.0.1", &address)).unwrap();

    let steps = Path::new(ROOT).join("crates/tools/console/tests/published.js");
    let mut node = std::process::Command::new("node");
    node.env("KUBECONFIG", kubeconfig).env("HOME", &cluster.directory).env("SERVER_ADDRESS", address);
    output(node.arg(steps).arg(crate::sandbox::isopod()));
}

/// The Helm release `wiki`, whose database crashes until it gets a new pod, and the stopped application `archive`.
fn deploy_a_release_with_a_stale_lock(cluster: &Cluster) {
    let home = cluster.namespace("home");
    let check = json!({"images": {BUSYBOX: {"time": jiff::Timestamp::now(),
        "newerTags": [{"tag": "2", "isMajor": true}]}}});

    home.apply(&format!(
        "
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: wiki-db, annotations: {{meta.helm.sh/release-name: wiki}}}}
spec:
  selector: {{matchLabels: {{app: wiki-db}}}}
  template:
    metadata: {{labels: {{app: wiki-db}}}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{{name: state, emptyDir: {{}}}}]
      containers:
        - name: db
          image: {BUSYBOX}
          volumeMounts: [{{name: state, mountPath: /state}}]
          command:
            - sh
            - -c
            - |
              until [ -e /state/lock ]; do sleep 1; done
              echo 'error: the lock file exists, so another server may be running'
              exit 1
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: wiki-web, annotations: {{meta.helm.sh/release-name: wiki}}}}
spec:
  selector: {{matchLabels: {{app: wiki-web}}}}
  template:
    metadata: {{labels: {{app: wiki-web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: web, image: {BUSYBOX}, command: [sh, -c, 'echo I am $HOSTNAME; {SERVE}']}}]
---
apiVersion: v1
kind: ConfigMap
metadata: {{name: isopod-image-versions}}
data: {{check: '{check}'}}
"
    ));
    home.kubectl("expose deployment wiki-web --port 80 --target-port 8080");
    home.kubectl("create ingress wiki --rule wiki.home.arpa/*=wiki-web:80");
    cluster.namespace("attic").kubectl(&format!("create deployment archive --image {BUSYBOX} --replicas 0"));

    home.kubectl("rollout status statefulset/wiki-db");
    home.exec("wiki-db-0", "touch /state/lock");
}

/// The project `blog`, whose web server waits for a migration, and that for a database.
fn deploy_and_change_a_compose_project(cluster: &Cluster) {
    let mut project = json!({"name": "blog", "services": {
        "db": {"command": ["sleep", "999"], "restart": "always"},
        "migrate": {"command": ["true"], "depends_on": {"db": {"condition": "service_started"}}},
        "web": {"command": ["sh", "-c", SERVE], "restart": "always", "ports": [{"target": 8080, "published": "8080"}],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
    }});
    for service in project["services"].as_object_mut().unwrap().values_mut() {
        service["image"] = json!(BUSYBOX);
        service["stop_grace_period"] = json!("1s");
    }

    compose_lab::run(cluster, &project, &["up"]).unwrap();
    project["services"]["web"]["environment"] = json!({"THEME": "dark"});
    compose_lab::run(cluster, &project, &["up"]).unwrap();
}
