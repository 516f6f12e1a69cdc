//! In-place resizes, and the room that they need on the node.

use crate::cluster::{BUSYBOX, Cluster, until};

pub fn resizes_wait_for_room_and_free_it(cluster: &Cluster) {
    let n = cluster.namespace("resizing");
    let allocatable = n.field("node/node-1", "{.status.allocatable.memory}");
    let allocatable = apimachinery::quantity::Quantity::parse(&allocatable).unwrap();
    // Two such requests do not fit the node.
    let large = format!("{}Mi", (allocatable.value() >> 20) * 51 / 100);
    let create = |name: &str, memory: &str| {
        n.apply(&format!(
            "
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: {BUSYBOX}
      command: [sh, -c, 'until [ -e /tmp/exit ]; do sleep 1; done']
      resources: {{requests: {{memory: {memory}}}}}
"
        ));
        n.wait("condition=Ready", &format!("pod/{name}"));
    };
    let resize = |name: &str, memory: &str| {
        let containers = format!(r#"[{{"name":"main","resources":{{"requests":{{"memory":"{memory}"}}}}}}]"#);
        n.kubectl(&format!(
            r#"patch pod {name} --subresource=resize -p {{"spec":{{"containers":{containers}}}}}"#
        ));
    };
    let actual = "{.status.containerStatuses[0].resources.requests.memory}";
    let pending = r#"{.status.conditions[?(@.type=="PodResizePending")].reason}"#;
    let wait_for = |pod: &str, field: &str, want: &str| {
        until(&format!("{field} of {pod} to be {want:?}"), || (n.field(pod, field) == want).then_some(()));
    };

    let wait_for_metric = |series: &str| {
        let metrics = || cluster.kubectl("get --raw /api/v1/nodes/node-1/proxy/metrics");
        until(&format!("the metric {series}"), || metrics().contains(series).then_some(()));
    };

    create("first", &large);
    resize("first", "16Mi");
    wait_for("pod/first", actual, "16Mi");
    // The kubelet admits the pod that the scheduler puts into the freed room.
    create("second", &large);

    resize("first", &large);
    wait_for("pod/first", pending, "Deferred");
    wait_for_metric("kubelet_pod_pending_resizes{reason=\"deferred\"} 1\n");
    n.exec("first", "touch /tmp/exit");
    wait_for("pod/first", "{.status.containerStatuses[0].restartCount}", "1");
    assert_eq!(n.field("pod/first", actual), "16Mi", "a restart does not jump the queue");

    n.kubectl("delete pod second");
    wait_for("pod/first", actual, &n.field("pod/first", "{.spec.containers[0].resources.requests.memory}"));
    assert_eq!(n.field("pod/first", pending), "");
    until("the events of the resize", || {
        let events = n.kubectl("get events");
        ["ResizeDeferred", "ResizeStarted", "ResizeCompleted"]
            .iter()
            .all(|e| events.contains(e))
            .then_some(())
    });

    for series in [
        "kubelet_pod_pending_resizes{reason=\"deferred\"} 0\n",
        "kubelet_pod_in_progress_resizes 0\n",
        "kubelet_pod_deferred_accepted_resizes_total{retry_trigger=",
        "kubelet_pod_resize_duration_milliseconds_count{success=\"true\"}",
        "kubelet_container_requested_resizes_total{resource=\"memory\",requirement=\"requests\",operation=\"increase\"} 1\n",
    ] {
        wait_for_metric(series);
    }

    // The scheduler fills the room of a pod that is deleted by force while its containers still stop.
    n.kubectl("delete pod first --force");
    create("third", &large);
    n.kubectl("delete pod third");
}
