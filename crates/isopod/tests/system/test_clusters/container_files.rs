//! A template has the files that containers keep outside lasting volumes, and a fork runs the build that its job pushes.

use super::Host;
use crate::cluster::Cluster;

/// `push BUILD REGISTRY` pushes BusyBox as `web:1`, with the variable `BUILD` and the `VOLUME` /anonymous.
const PUSH: &str = r#"#!/bin/bash -e
cd "$(mktemp -d -p .)"
tar -xf "$IMAGES/busybox.tar"
layer=$(find . -type f -size +100k)
gzip -dcf "$layer" >layer.tar
echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\",
  \"config\": {\"Env\": [\"PATH=/bin\", \"BUILD=$1\"], \"Volumes\": {\"/anonymous\": {}}},
  \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [\"sha256:$(sha256sum layer.tar | cut -c 1-64)\"]}}" >config.json
echo '[{"Config": "config.json", "RepoTags": ["built.test/web:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf image.tar manifest.json config.json layer.tar
isopod ctr images import "$PWD/image.tar" >&2
isopod ctr images push --plain-http "$2/web:1" built.test/web:1 >&2
"#;

const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: memory, emptyDir: {medium: Memory}}]
      containers:
        - {name: web, image: 'localhost:5001/web:1', command: [httpd, -f], volumeMounts: [{name: memory, mountPath: /memory}]}
";
const COMPOSE: &str = "services: {kept: {image: 'localhost:5001/web:1', command: [httpd, -f], restart: always, stop_grace_period: 1s}}";

const FILES: &str = "/tmp/file /anonymous/file /memory/file";

pub fn are_saved_and_a_pushed_build_replaces_the_templates(cluster: &Cluster) {
    let host = Host::new(cluster);
    for (name, text) in [("push", PUSH), ("web.yaml", WEB), ("compose.yaml", COMPOSE)] {
        std::fs::write(host.directory.join(name), text).unwrap();
    }
    host.run("isopod up --name dev --nodes 1 --registry-port 5001; ISOPOD_NAME=dev bash -e push old localhost:5001");
    host.on("dev", "kubectl apply -f web.yaml; kubectl rollout status deployment/web --timeout 2m");
    host.on("dev", "isopod compose -p project up --yes");

    let web = |name: &str, script: &str| {
        host.on(name, &format!("kubectl exec deployment/web -- sh -ec '{script}'"))
    };
    let kept = |name: &str, script: &str| {
        host.on(name, &format!("isopod compose -p project exec -T kept sh -ec '{script}'"))
    };
    web("dev", &format!("echo seeded | tee {FILES}; rm /bin/yes"));
    kept("dev", "echo seeded >/tmp/file");

    host.run("isopod template create prepared --name dev --yes");
    kept("dev", "echo later >>/tmp/file");
    host.run("isopod up --from prepared --name fork");

    for name in ["dev", "fork"] {
        assert_eq!(
            web(name, &format!("cat {FILES}; test ! -e /bin/yes")),
            ["seeded"; 3].join("\n"),
            "{name}"
        );
    }
    assert_eq!(kept("fork", "echo own >>/tmp/file; cat /tmp/file"), "seeded\nown");
    assert_eq!(kept("dev", "cat /tmp/file"), "seeded\nlater");

    // The files last for one run, as they do anywhere.
    let restart =
        "kubectl rollout restart deployment/web >&2; kubectl rollout status deployment/web --timeout 2m >&2";
    host.on("fork", restart);
    assert_eq!(web("fork", "ls /anonymous /memory | grep file || echo $BUILD"), "old");
    host.run("isopod down --name fork --purge --force");

    let job = format!(
        "bash -e push new $LOCAL_REGISTRY; {restart}; kubectl exec deployment/web -- env | grep BUILD"
    );
    assert_eq!(host.run(&format!("isopod up --from prepared -- sh -ec '{job}'")), "BUILD=new");
    assert_eq!(web("dev", "echo $BUILD"), "old");

    host.run("isopod down --name dev --purge --force --yes; isopod template delete prepared");
    host.assert_nothing_is_left();
}
