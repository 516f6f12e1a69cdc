//! The check that every mixed cluster must pass.

use std::io::Write;
use std::process::Stdio;

use super::host::Host;
use crate::cluster::{Cluster, Namespace, until};
use crate::kubectl::Running;
use crate::lab::until_true;
use crate::machine::{output, try_output};

/// For a cluster without a provisioner.
pub fn provide_volumes(cluster: &Cluster) {
    cluster.apply(include_str!("volumes.yaml"));
}

pub fn check(host: &mut Host<'_>) {
    let cluster = host.cluster;
    let ready = format!("wait --timeout=0 --for=condition=Ready node/{}", host.node_name);
    let mut is_ready = cluster.kubectl_command(&ready.split(' ').collect::<Vec<_>>());
    host.until("a ready node", || try_output(&mut is_ready).is_ok());

    let namespace = cluster.namespace("check");
    namespace.apply(include_str!("workloads.yaml"));
    a_service_follows_a_rolling_update(&namespace);
    a_job_reaches_the_service(&namespace);

    let pod = the_only_web_pod(&namespace);
    assert_eq!(namespace.field(&pod, "{.spec.nodeName}"), host.node_name);
    assert_eq!(namespace.kubectl(&format!("logs {pod}")), "serving second\n");
    exec_works_over_a_websocket(&namespace, &pod);
    port_forward_works_over_a_websocket(&namespace, &pod);

    a_stateful_set_keeps_and_deletes_claims(&namespace);
    no_controller_has_exceeded_its_role(cluster);
    the_namespace_can_be_deleted(&namespace);
    host.assert_that_nothing_failed();
}

fn a_service_follows_a_rolling_update(namespace: &Namespace<'_>) {
    let url = format!("http://{}/", namespace.field("service/web", "{.spec.clusterIP}"));
    namespace.kubectl("rollout status --timeout=120s deployment/web");
    until_true("the first version's page", || page(namespace.cluster, &url) == "first\n");

    namespace.kubectl("set env deployment/web VERSION=second");
    namespace.kubectl("rollout status --timeout=120s deployment/web");
    the_only_web_pod(namespace);
    until_true("the second version's page", || page(namespace.cluster, &url) == "second\n");
}

/// Waits until the pods of earlier versions are gone.
fn the_only_web_pod(namespace: &Namespace<'_>) -> String {
    until("a single pod", || {
        let pods = namespace.kubectl("get pods -l app=web -o name");
        (pods.lines().count() == 1).then(|| pods.trim().to_owned())
    })
}

/// The page as the first machine gets it, or the error.
fn page(cluster: &Cluster, url: &str) -> String {
    try_output(cluster.machine.command("curl").args(["-sS", "--max-time", "10", url]))
        .unwrap_or_else(|why| why)
}

fn a_job_reaches_the_service(namespace: &Namespace<'_>) {
    namespace.apply(include_str!("job.yaml"));
    namespace.wait("condition=Complete", "job/visitor");
    assert_eq!(namespace.kubectl("logs job/visitor"), "second\n");
}

fn exec_works_over_a_websocket(namespace: &Namespace<'_>, pod: &str) {
    let mut exec = namespace.kubectl_command(&["-v=6", "exec", "--stdin", pod, "--", "sh"]);
    let mut exec = exec.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    exec.stdin.take().unwrap().write_all(b"cat /tmp/index.html\nexit 7\n").unwrap();
    let ended = exec.wait_with_output().unwrap();

    let log = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(String::from_utf8_lossy(&ended.stdout), "second\n", "{log}");
    assert_eq!(ended.status.code(), Some(7), "{log}");
    assert_that_a_websocket_was_used(&log);
}

fn port_forward_works_over_a_websocket(namespace: &Namespace<'_>, pod: &str) {
    let log = namespace.cluster.directory.join("port-forward.log");
    let mut kubectl = namespace.kubectl_command(&["-v=6", "port-forward", pod, "18080:8080"]);
    let mut forward = Running::new(kubectl.stderr(std::fs::File::create(&log).unwrap()));
    forward.until_line("Forwarding from 127.0.0.1");

    assert_eq!(page(namespace.cluster, "http://127.0.0.1:18080/"), "second\n");
    assert_that_a_websocket_was_used(&std::fs::read_to_string(log).unwrap());
}

/// If its WebSocket is refused, kubectl silently falls back to SPDY, which begins with a POST.
fn assert_that_a_websocket_was_used(log: &str) {
    let upgrade = log.lines().find(|line| line.contains("101 Switching Protocols"));
    assert!(upgrade.is_some_and(|line| line.contains("GET")) && !log.contains("POST"), "{log}");
}

fn a_stateful_set_keeps_and_deletes_claims(namespace: &Namespace<'_>) {
    namespace.wait("jsonpath={.status.readyReplicas}=2", "statefulset/store");
    namespace.exec("store-0", "echo kept >/data/file");

    namespace.kubectl("scale statefulset/store --replicas=1");
    namespace.kubectl("delete pod store-0 --timeout=120s");
    until_true("the deletion of the second claim", || {
        namespace.kubectl("get pvc -o name") == "persistentvolumeclaim/data-store-0\n"
    });

    let mut read = namespace.kubectl_command(&["exec", "store-0", "--", "cat", "/data/file"]);
    assert_eq!(until("the first pod's successor", || try_output(&mut read).ok()), "kept\n");
}

/// Isopod's controllers record these events, mostly in the namespace of the workload.
fn no_controller_has_exceeded_its_role(cluster: &Cluster) {
    assert_eq!(cluster.kubectl("get events --all-namespaces --field-selector reason=Forbidden"), "");
}

fn the_namespace_can_be_deleted(namespace: &Namespace<'_>) {
    output(&mut namespace.kubectl_command(&["delete", "namespace", namespace.name, "--timeout=120s"]));
    assert_eq!(namespace.kubectl("get all,pvc,serviceaccounts -o name"), "");
}
