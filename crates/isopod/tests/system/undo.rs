//! `isopod undo`.

use std::path::Path;
use std::process::Stdio;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::history::limited_user;
use crate::machine::{Machine, try_output};

pub fn undo(machine: &Machine, kubeconfig: &Path, line: &str) -> Result<String, String> {
    let mut isopod = machine.command(crate::sandbox::isopod());
    isopod.arg("undo").arg("--kubeconfig").arg(kubeconfig).args(line.split_whitespace());
    try_output(isopod.stdin(Stdio::null()))
}

const SHOP: &str = "---
{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {WORD: WORD}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {word: WORD, WORD: only}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: migrate}, spec: {template: {spec: {restartPolicy: Never,
  containers: [{name: a, image: 'IMAGE', command: ['true']}]}}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete},
  template: {metadata: {labels: {app: db}}, spec: {terminationGracePeriodSeconds: 1, containers: [
    {name: a, image: 'IMAGE', command: [sleep, '999'], volumeMounts: [{name: data, mountPath: /data}]}]}},
  volumeClaimTemplates: [
    {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}]}}";

pub fn brings_back_a_namespace_with_its_files(cluster: &Cluster) {
    let shop = cluster.namespace("undo-shop");
    let as_admin = |line: &str| undo(&cluster.machine, &cluster.kubeconfig(), line);
    let apply = |word: &str| {
        let manifest = SHOP.replace("WORD", word).replace("IMAGE", BUSYBOX);
        cluster.kubectl_with("-n undo-shop apply --server-side -f -", &manifest);
    };
    let in_database = |script: &str| {
        until("the database's pod", || {
            try_output(&mut shop.kubectl_command(&["exec", "db-0", "--", "sh", "-c", script])).ok()
        })
    };
    apply("tiger");
    in_database("echo orders > /data/file");
    shop.wait("condition=Complete", "job/migrate");
    let completed = shop.field("job/migrate", "{.status.completionTime}");

    cluster.kubectl("delete namespace undo-shop --wait=false");
    let plan = as_admin("namespace/undo-shop --dry-run").unwrap();
    assert!(plan.contains("the files of persistentvolumeclaim/data-db-0"), "{plan}");
    assert!(as_admin("namespace/undo-shop").unwrap_err().contains("nothing was changed"));
    cluster.kubectl_fails("get namespace undo-shop");

    let printed = as_admin("namespace/undo-shop --yes --wait-timeout 2m").unwrap();
    assert!(printed.ends_with(": Running\nDone.\n"), "{printed}");
    assert_eq!(in_database("cat /data/file || true").trim(), "orders");
    assert_eq!(shop.field("secret/key", "{.data.tiger}"), "dGlnZXI=");
    assert_eq!(
        shop.field("pvc/data-db-0", "{.metadata.ownerReferences[*].uid}"),
        shop.field("sts/db", "{.metadata.uid}")
    );
    assert!(as_admin("namespace/undo-shop --yes").unwrap().contains("Nothing to do"));

    apply("lion");
    assert_eq!(shop.field("cm/settings", "{.data}"), r#"{"lion":"only","word":"lion"}"#);
    assert_eq!(shop.field("job/migrate", "{.status.completionTime}"), completed);
    assert_eq!(shop.field("pods", "{.items[*].metadata.name}"), "db-0");

    let editor = limited_user(&shop, "undo-editor");
    let as_editor = |line: &str| undo(&cluster.machine, &editor, line);
    for _ in 0..2 {
        as_editor("configmap/settings --yes").unwrap();
        assert_eq!(shop.field("cm/settings", "{.data.word}"), "tiger");
    }
    assert!(as_editor("secret/key --yes").unwrap_err().contains("only cluster administrators"));

    apply("puma");
    assert_eq!(shop.field("cm/settings", "{.data}"), r#"{"puma":"only","word":"puma"}"#);
    assert!(!as_admin("-n undo-shop secret/key --yes").unwrap().contains("bGlvbg"));
    assert_eq!(shop.field("secret/key", "{.data.lion}"), "bGlvbg==");

    cluster.kubectl("-n undo-shop set env statefulset/db --from configmap/settings");
    cluster.kubectl("create clusterrole undo-shop --verb get --resource pods");
    cluster.kubectl("-n undo-shop delete clusterrole/undo-shop configmap/settings");
    cluster.kubectl("delete namespace undo-shop --wait=false");
    let plan = as_admin("namespace/undo-shop --dry-run").unwrap();
    assert!(plan.contains("create   configmap/settings"), "{plan}");
    assert!(plan.contains("run: isopod undo clusterrole.rbac.authorization.k8s.io/undo-shop"), "{plan}");
}
