//! The commands of docs/guides/leaving.md, with the distribution's etcd.

use crate::cluster::Cluster;
use crate::recovery::{Machines, commands_of};

const PAGE: &str = include_str!("../../../../docs/guides/leaving.md");

/// Without a variable that names upstream's API server, Isopod's standalone one takes the same flags.
const BEFORE: &str = r#"
exec 3>&1 >&2
trap 'tail -n 5 apiserver.log || true; jobs -p | xargs -r kill -9 || true' EXIT
kube-apiserver() { exec ${ISOPOD_UPSTREAM_APISERVER:-isopod kube-apiserver} "$@"; }
DATA=$ISOPOD_DATA_DIR NODE=a

isopod up
kubectl create secret generic password --from-literal text=word
kubectl create -f - <<END
{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "pandas.example.com"},
 "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "pandas", "kind": "Panda"},
  "versions": [{"name": "v1", "served": true, "storage": true,
   "schema": {"openAPIV3Schema": {"type": "object", "properties": {"age": {"type": "integer"}}}}}]}}
{"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "proxy"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
 "template": {"metadata": {"labels": {"a": "b"}},
  "spec": {"nodeSelector": {"isopod.io/retired": "true", "os": "linux"}, "containers": [{"name": "c", "image": "i"}]}}}}
END
kubectl create deployment dns --image i --replicas 0
kubectl label deployment/dns daemonset/proxy isopod.io/retired=true
kubectl wait --for condition=Established crd/pandas.example.com
echo '{"apiVersion": "example.com/v1", "kind": "Panda", "metadata": {"name": "po"}, "age": 3}' | kubectl create -f -
kubectl create serviceaccount robot
TOKEN=$(echo '{"spec": {}}' | kubectl create --raw /api/v1/namespaces/default/serviceaccounts/robot/token -f - | grep -oP '"token":"\K[^"]+')
"#;

const REPORT: &str = r#"
{
  kubectl get secret password -o jsonpath='{.data.text}' | base64 -d
  kubectl get panda po -o jsonpath=' {.age} '
  kubectl get deployment dns -o jsonpath='{.spec.replicas} '
  kubectl get daemonset proxy -o jsonpath='{.spec.template.spec.nodeSelector} '
  curl -sS --cacert pki/ca.crt -H "Authorization: Bearer $TOKEN" -o /dev/null -w '%{http_code}' https://127.0.0.1:6443/apis
} >&3
"#;

pub fn objects_secrets_and_tokens_come_along(cluster: &Cluster) {
    if !prerequisites::program("etcd") || !prerequisites::program("etcdctl") {
        return;
    }

    let mut script = vec![BEFORE];
    for heading in
        ["Export the cluster", "Open it with upstream's API server", "Remove what only Isopod serves"]
    {
        script.extend(commands_of(PAGE, heading).into_iter().map(|(_, line)| line));
    }
    let end =
        script.iter().position(|line| line.starts_with("kill ")).expect("the page stops the API server");
    script.insert(end, REPORT);

    let report = Machines::new(cluster, "leaving").run("a", &script.join("\n"));
    assert_eq!(report, r#"word 3 1 {"os":"linux"} 200"#);
}
