//! `isopod history`.

use std::path::{Path, PathBuf};

use crate::cluster::{BUSYBOX, Cluster, Namespace, until};
use crate::credentials::Server;
use crate::machine::{Machine, output, try_output};

/// May act as `history-boss`, but of all resources only to list pods.
const DEPUTY: &str = r#"---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: history-deputy}, rules: [
  {apiGroups: [authentication.k8s.io], resources: [users], resourceNames: [history-boss], verbs: ["impersonate:user-info"]},
  {apiGroups: [""], resources: [pods], verbs: ["impersonate-on:user-info:list"]},
  {nonResourceURLs: ["*"], verbs: ["impersonate-on:user-info:get"]}]}"#;

pub fn history(machine: &Machine, kubeconfig: &Path, line: &str) -> Result<String, String> {
    let mut isopod = machine.command(crate::sandbox::isopod());
    try_output(isopod.arg("history").arg("--kubeconfig").arg(kubeconfig).args(line.split_whitespace()))
}

/// The kubeconfig of a user who may edit this namespace and nothing else.
pub fn limited_user(namespace: &Namespace<'_>, name: &str) -> PathBuf {
    user_with_role(namespace, name, "edit")
}

pub fn user_with_role(namespace: &Namespace<'_>, name: &str, role: &str) -> PathBuf {
    let cluster = namespace.cluster;
    let mut isopod = cluster.machine.command(crate::sandbox::isopod());
    isopod.args(["kubeconfig", "create", name, "--role", role, "--namespace", namespace.name]);
    isopod.arg("--data-dir").arg(cluster.data_dir()).arg("--run-dir").arg(cluster.run_dir());
    let path = cluster.directory.join(format!("{name}.yaml"));
    std::fs::write(&path, output(isopod.arg("--write-kubeconfig").arg(cluster.kubeconfig()))).unwrap();
    path
}

pub fn tells_each_user_what_they_may_read(cluster: &Cluster) {
    let (shop, vault) = (cluster.namespace("history-shop"), cluster.namespace("history-vault"));
    let alice = limited_user(&shop, "alice");
    let as_admin = |line: &str| history(&cluster.machine, &cluster.kubeconfig(), line).unwrap();
    let as_alice = |line: &str| history(&cluster.machine, &alice, line);
    let kubectl_as_alice = |line: &str| {
        let mut kubectl = cluster.machine.command("kubectl");
        kubectl.arg("--kubeconfig").arg(&alice).env("HOME", &cluster.directory);
        try_output(kubectl.args(line.split(' ')))
    };
    shop.kubectl("create rolebinding impersonated --clusterrole edit --user alice");
    vault.kubectl("create configmap vault-plans --from-literal=a=vault-text");
    vault.kubectl(&format!("run vault-pod --image {BUSYBOX} -- false"));
    shop.kubectl(&format!("create deployment web --image {BUSYBOX} -- sh -c false"));
    shop.kubectl("create service clusterip web --tcp 80:3000");
    shop.apply("---\n{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {a: tiger}}");
    shop.apply("---\n{apiVersion: v1, kind: Secret, metadata: {name: key}, stringData: {a: lion}}");
    let port = |port: &str| {
        format!(r#"patch svc web -p {{"spec":{{"ports":[{{"port":80,"targetPort":{port}}}]}}}}"#)
    };
    shop.kubectl(&format!("--as alice {}", port("8080")));
    kubectl_as_alice(&format!("{} --dry-run=server", port("1111"))).unwrap();
    kubectl_as_alice(&port("99999")).unwrap_err();
    kubectl_as_alice("delete service web").unwrap();

    let service = as_alice("svc/web --diff=false").unwrap();
    let lines: Vec<&str> = service.lines().skip(1).collect();
    let [created, changed, deleted] = lines[..] else { panic!("{service}") };
    let change = "by isopod-admin as alice (kubectl-patch): spec.ports[80-3000].targetPort: 3000 -> 8080";
    assert!(changed.ends_with(change) && deleted.ends_with("deleted   by alice (kubectl)"), "{service}");
    let as_created = as_alice(&format!("svc/web --at {}", created.split(' ').next().unwrap())).unwrap();
    cluster.apply(&as_created);
    assert_eq!(shop.field("svc/web", "{.spec.ports[0].targetPort}"), "3000");
    cluster.apply(&as_created);
    assert!(as_alice("secret/key").unwrap().contains("+ (hidden, changed)"));
    assert!(as_alice("secret/key --at now").unwrap_err().contains("no values of Secrets"));

    assert!(
        kubectl_as_alice("run root --image none --privileged").unwrap_err().contains("enforce=privileged")
    );

    shop.kubectl("set env deployment/web PASSWORD=puma");
    shop.kubectl("set env deployment/web PASSWORD-");
    let viewer = user_with_role(&shop, "victor", "view");
    let as_viewer = |line: &str| history(&cluster.machine, &viewer, line);
    let entries = until("the viewer's role", || as_viewer("deployment/web").ok());
    assert!(entries.contains("env") && !entries.contains("puma"), "{entries}");
    assert!(as_viewer("web --list").unwrap().contains("changed deployment/web (env)"));
    assert!(as_alice("deployment/web").unwrap().contains("puma"));

    until("a restart and an event among the Deployment's entries", || {
        let entries = as_alice("deployment/web").unwrap();
        (entries.contains("restart 1 after exit code 1") && entries.contains("Scheduled:")).then_some(())
    });
    let everything = as_admin("--since 1d --diff");
    assert!(["vault-plans", "vault-pod", "Ready is True"].iter().all(|text| everything.contains(text)));
    assert!(!everything.contains(" lease/") && !everything.contains("dGlnZXI"), "{everything}");
    for line in ["--since 1d -o json", "-n history-vault -o json", "configmaps -o json", "namespaces -o json"]
    {
        let entries = as_alice(line).unwrap();
        assert!(!entries.contains("vault") && !entries.contains("kube-system\""), "{line}: {entries}");
    }
    for name in ["vault-plans", "absent", "vault-plans --at now"] {
        assert!(as_alice(&format!("-n history-vault cm/{name}")).unwrap_err().contains("forbidden"));
    }
    kubectl_as_alice("create --raw /isopod/history/blocks -f /dev/null").unwrap_err();

    cluster.apply(DEPUTY);
    cluster.kubectl("create clusterrolebinding history-boss --clusterrole cluster-admin --user history-boss");
    cluster.kubectl("create clusterrolebinding history-deputy --clusterrole history-deputy --user alice");
    let as_boss = |path: &str| kubectl_as_alice(&format!("--as history-boss get --raw {path}"));
    let entries =
        until("the deputy's role", || as_boss("/apis/isopod.io/history?namespace=history-vault").ok());
    assert!(entries.contains("vault-pod") && !entries.contains("vault-plans"), "{entries}");
    assert!(as_boss("/isopod/v1/earlier-secrets").unwrap_err().contains("only cluster administrators"));
    cluster.kubectl("delete clusterrolebinding history-boss history-deputy");

    vault.kubectl("delete pod vault-pod");
    cluster.kubectl("delete namespace history-vault");
    let again = cluster.namespace("history-vault");
    again.kubectl("create rolebinding alice --clusterrole view --user alice");
    again.kubectl("create configmap fresh");
    let entries =
        until("the new role", || as_alice("-n history-vault").ok().filter(|text| text.contains("fresh")));
    assert!(!entries.contains("vault-p"), "what the earlier namespace held: {entries}");
}

pub fn is_complete_on_a_server_that_was_down(cluster: &Cluster) {
    let servers = [2, 3, 4].map(|number| Server::new(cluster, number));
    let [first, second, third] = &servers;
    first.up("--cluster-init");
    let join = format!("--server {} --token {}", first.url(), first.read("data/server-token"));
    [second, third].iter().for_each(|server| server.up(&join));
    let shows = |server: &Server, names: &[&str]| {
        until(&format!("{names:?} in the history of {}", server.name), || {
            let kubeconfig = server.directory.join("kubeconfig");
            let entries = history(&server.machine, &kubeconfig, "--user isopod-admin").ok()?;
            let objects = entries.lines().skip(1).filter_map(|line| line.split_whitespace().nth(2));
            objects.eq(names.iter().map(|name| format!("configmap/{name}"))).then_some(())
        })
    };
    third.kubectl("create configmap one");
    shows(first, &["one"]);
    third.isopod("down");
    first.kubectl("create configmap two");
    second.kubectl("create configmap three");
    shows(second, &["one", "two", "three"]);
    first.isopod("down");
    third.up("");
    shows(third, &["one", "two", "three"]);
}
