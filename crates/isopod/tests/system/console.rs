//! `isopod console`, in a browser. The steps are in `crates/tools/console/tests/browser.js`.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use crate::cluster::{BUSYBOX, Cluster};
use crate::history::limited_user;
use crate::machine::output;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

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
              echo started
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
