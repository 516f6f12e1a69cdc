//! The last lines of failed containers, and past usage.

use std::path::Path;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::history::limited_user;

pub fn outlasts_pods_but_not_namespaces(cluster: &Cluster) {
    let shop = cluster.namespace("evidence-shop");
    let member = limited_user(&shop, "erin");
    let stranger = limited_user(&cluster.namespace("evidence-other"), "frank");
    let isopod = |kubeconfig: &Path, line: &str| {
        let mut isopod = cluster.machine.command(crate::sandbox::isopod());
        isopod.args(line.split(' ')).args(["-n", shop.name, "--kubeconfig"]).arg(kubeconfig);
        String::from_utf8(isopod.output().unwrap().stdout).unwrap()
    };
    let raw = |kubeconfig: &Path, kind: &str, name: &str| {
        let path = evidence::Query::about(kind, shop.name, name).unwrap().path();
        let mut kubectl = cluster.machine.command("kubectl");
        kubectl.args(["get", "--raw", &path, "--kubeconfig"]).arg(kubeconfig).env("HOME", &cluster.directory);
        serde_json::from_str::<evidence::Evidence>(&crate::machine::output(&mut kubectl)).unwrap()
    };

    shop.kubectl("create secret generic login --from-literal=PASSWORD=sesame");
    shop.apply(&format!(
        "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 10Mi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: web}}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}]
  containers:
    - {{name: web, image: {BUSYBOX}, command: [sleep, '600'], volumeMounts: [{{name: data, mountPath: /data}}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {{name: dump}}
spec:
  backoffLimit: 1
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: dump
          image: {BUSYBOX}
          envFrom: [{{secretRef: {{name: login}}}}]
          command: [sh, -c, 'echo error $((6000 + 789)) with $PASSWORD; exit 1']
"
    ));
    shop.kubectl("wait job/dump --for condition=Failed --timeout 120s");
    until("the Job's pod to go", || (!shop.kubectl("get pods -o name").contains("dump")).then_some(()));

    until("the last lines", || isopod(&member, "history job/dump").contains("| error 6789").then_some(()));
    let why = isopod(&member, "why job/dump");
    assert!(why.contains("| error 6789") && !why.contains("sesame"), "{why}");
    let point = until("a sample", || raw(&member, "pod", "web").usage.pop());
    assert!(point.volumes["data"] < 1 << 20, "an empty volume has the usage of its disk: {point:?}");

    shop.kubectl("delete pod web");
    assert_eq!(raw(&member, "pod", "web").failures, [], "a routine stop is no failure");
    assert_eq!(raw(&stranger, "job", "dump").failures, []);
    assert_eq!(raw(&stranger, "pod", "web").usage, []);

    let admin = cluster.kubeconfig();
    cluster.kubectl("delete namespace evidence-shop");
    assert_ne!(raw(&admin, "job", "dump").failures, []);
    assert_ne!(raw(&admin, "pod", "web").usage, []);

    cluster.kubectl("create namespace evidence-shop");
    assert_eq!(raw(&admin, "job", "dump").failures, []);
    assert_eq!(raw(&admin, "pod", "web").usage, []);
}
