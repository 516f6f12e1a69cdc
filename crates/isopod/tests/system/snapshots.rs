//! Snapshots in the bucket of a real S3 service, which checks signatures.

use std::process::Child;

use crate::cluster::{Cluster, until};
use crate::machine::try_output;
use crate::recovery::Machines;

const SECRET: &str = "the-secret-key";
const BUCKET: &str = "--etcd-s3 --etcd-s3-bucket backups --etcd-s3-folder 'a folder+'";
const TLS: &str = "--etcd-s3-endpoint 127.0.0.1:9443 --etcd-s3-endpoint-ca s3/tls.crt";
const KEYS: &str = "AWS_ACCESS_KEY_ID=test:user AWS_SECRET_ACCESS_KEY=the-secret-key";

/// Runs on machine `a`.
pub struct Service(Child);

impl Service {
    pub fn start(m: &Machines) -> Service {
        let directory = m.directory.join("a/s3");
        std::fs::create_dir(&directory).expect("make its directory");
        fixtures::Certificate::for_hosts(&["127.0.0.1"])
            .write(directory.join("tls.crt"), directory.join("tls.key"));
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/s3_server.py");
        let line = format!("exec /usr/bin/python3 '{script}' \"$PWD/s3\" >s3/log 2>&1");
        let mut service = Service(m.shell("a", &line).spawn().expect("start the S3 service"));
        until("the S3 service", || {
            let has_ended = service.0.try_wait().expect("its status").is_some();
            assert!(
                !has_ended,
                "{}It needs python3-swift: scripts/install-dependencies",
                m.run("a", "cat s3/log")
            );
            directory.join("ready").exists().then_some(())
        });
        service
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The file names in the bucket, oldest first.
fn uploaded(m: &Machines, list: &str) -> Vec<String> {
    let listed = m.run("a", list);
    listed
        .lines()
        .filter_map(|line| Some(line.split_once("KB  s3://backups/a folder+/")?.1.to_owned()))
        .collect()
}

pub fn outlive_their_server_in_s3(cluster: &Cluster) {
    let m = Machines::new(cluster, "snapshots");
    let run = |line: &str| m.run("a", line);
    let has_failed = || run("kubectl get --raw /metrics").contains("snapshot_failed{member=\"a\"} 1");
    m.assert_refused(
        "a",
        &format!("unset AWS_ACCESS_KEY_ID; isopod up {BUCKET} {TLS}"),
        "--etcd-s3-access-key",
    );
    let service = Service::start(&m);
    let keys = format!("--etcd-s3-access-key test:user --etcd-s3-secret-key {SECRET}");
    run(&format!(
        "isopod up {BUCKET} {TLS} {keys} --etcd-s3-retention 1 --etcd-snapshot-schedule-cron '@every 3s'"
    ));
    run("kubectl create configmap first && isopod snapshot save kept");
    assert_eq!(run("grep -rlas sealed/server-token.age s3 | head -1 | wc -l"), "1\n");
    let scheduled = |name: &String| name.starts_with("scheduled-");
    let oldest =
        until("a scheduled upload", || uploaded(&m, "isopod snapshot list").into_iter().find(scheduled));
    until("its deletion", || (!uploaded(&m, "isopod snapshot list").contains(&oldest)).then_some(()));
    let visible = run("cat /proc/$(cat run/isopod.pid)/cmdline data/isopod.log; kubectl get --raw /flagz; \
         find data run -maxdepth 1 -type f -perm -o=r -exec cat {} +");
    assert!(visible.contains("backups") && !visible.contains(SECRET));
    run("isopod down");

    // Another cluster with the same node name and folder, whose settings are in a secret.
    run("rm -r data run kubeconfig && isopod up --etcd-s3 --etcd-s3-config-secret s3");
    let set_secret = |key: &str| {
        let entries =
            ["endpoint=127.0.0.1:9000", "insecure=true", "bucket=backups", "folder=a folder+", "retention=1"];
        let entries = entries.map(|entry| format!("'--from-literal=etcd-s3-{entry}'")).join(" ");
        run(&format!(
            "kubectl -n kube-system create secret generic s3 {entries} --from-literal=etcd-s3-access-key=test:user \
             --from-literal=etcd-s3-secret-key={key} --dry-run=client -o yaml | kubectl apply -f -"
        ));
    };
    set_secret("wrong");
    m.assert_refused("a", "isopod snapshot save", "SignatureDoesNotMatch");
    run("isopod snapshot verify data/snapshots/on-demand-*");
    assert!(has_failed() && run("isopod status").contains("PROBLEM: the latest snapshot failed"));
    set_secret(SECRET);
    until("the missed upload", || (!has_failed()).then_some(()));
    let of_first = uploaded(&m, "isopod snapshot list");
    assert!(of_first.iter().any(|name| name.starts_with("on-demand-")), "{of_first:?}");
    until("two snapshots", || {
        run("isopod snapshot save scheduled");
        (uploaded(&m, "isopod snapshot list").len() == of_first.len() + 2).then_some(())
    });
    assert!(!has_failed());
    run("isopod snapshot prune");
    let left = uploaded(&m, "isopod snapshot list");
    assert!(left.len() == of_first.len() + 1 && left.starts_with(&of_first), "{left:?} after {of_first:?}");
    run(&format!("isopod snapshot delete {}", left[of_first.len()]));
    assert_eq!(uploaded(&m, "isopod snapshot list"), of_first);

    // A new machine has only the bucket's flags and keys.
    run("isopod down && rm -r data run kubeconfig");
    let kept = of_first.iter().find(|name| name.starts_with("kept-")).expect("the requested snapshot");
    let snapshot = |line: &str| format!("{KEYS} isopod snapshot {line} {BUCKET}");
    let untrusted = snapshot("list --etcd-s3-endpoint 127.0.0.1:9443");
    assert!(try_output(&mut m.shell("a", &untrusted)).is_err());
    assert_eq!(uploaded(&m, &format!("{untrusted} --etcd-s3-skip-ssl-verify")), of_first);
    m.assert_refused("a", &snapshot(&format!("restore missing.tar.gz {TLS}")), "NoSuchKey");
    run(&snapshot(&format!("verify 's3://backups/a folder+/{kept}' {TLS}")));
    run(&snapshot(&format!("restore {kept} {TLS}")));
    drop(service);
    run("isopod up && kubectl get configmap first");
}

/// A webhook at the live server's port, which shows whether the copy can open a connection.
const WEBHOOK: &str = r#"{"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
  "metadata": {"name": "live"}, "webhooks": [{"name": "live.isopod.test", "sideEffects": "None",
  "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://LIVE:6443"},
  "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["namespaces"]}]}]}"#;

pub fn a_rehearsal_cannot_reach_the_live_cluster(cluster: &Cluster) {
    let m = Machines::new(cluster, "rehearsal");
    m.run("a", "isopod up --cluster-init && kubectl create configmap first && isopod snapshot save");
    m.assert_refused("a", "isopod snapshot restore --rehearse --force data/snapshots/*", "of its own");

    // The copy runs on the same machine, in the directories of `b`, with settings that lead to the live server.
    let in_copy = |line: &str| {
        format!(
            "export ISOPOD_ETCD_SNAPSHOT_DIR=$PWD/data/snapshots ISOPOD_SERVER=$A ISOPOD_DISABLE_AGENT=false; cd ../b; \
             export ISOPOD_DATA_DIR=data ISOPOD_RUN_DIR=run ISOPOD_WRITE_KUBECONFIG=kubeconfig KUBECONFIG=kubeconfig; {line}"
        )
    };
    let run = |line: &str| m.run("a", &in_copy(line));
    run("isopod snapshot restore --rehearse ../a/data/snapshots/*");
    m.assert_refused("a", &in_copy("isopod up --write-kubeconfig ../a/kubeconfig"), "of another server");
    m.assert_refused("a", &in_copy("isopod server rejoin"), "holds a rehearsal");

    run("isopod up && kubectl delete configmap first && isopod snapshot save copy");
    assert!(run("isopod status").contains("\nrehearsal "));
    assert_eq!(run("kubectl get nodes -o name"), "");
    m.assert_refused("c", "echo >/dev/tcp/$A/16443", "refused");

    run(&format!("echo '{WEBHOOK}' | sed s/LIVE/$A/ | kubectl create -f -"));
    let create = in_copy("kubectl create namespace new --dry-run=server");
    let why = until("a call of the webhook", || try_output(&mut m.shell("a", &create)).err());
    assert!(why.contains("unreachable"), "{why}");

    run("isopod down --purge --yes && rm -r data");
    assert!(!m.run("a", "kubectl get configmap first && isopod snapshot list").contains("copy-"));
}
