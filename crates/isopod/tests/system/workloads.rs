//! Features that a typical chart needs: claims without a storage class, and an autoscaler.

use crate::cluster::{BUSYBOX, Cluster, until};

pub fn claims_get_volumes_on_their_pods_node(cluster: &Cluster) {
    let n = cluster.namespace("claims");
    n.apply(&format!(
        "
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: db}}
spec:
  serviceName: db
  selector: {{matchLabels: {{app: db}}}}
  template:
    metadata: {{labels: {{app: db}}}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {{runAsUser: 1000, fsGroup: 2000}}
      containers:
        - name: db
          image: {BUSYBOX}
          command: [sh, -c, 'echo started >> /data/starts; sleep 3600']
          volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
    - metadata: {{name: data}}
      spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
"
    ));
    n.kubectl("rollout status --timeout=120s statefulset/db");
    assert_eq!(n.field("pvc/data-db-0", "{.spec.storageClassName} {.status.phase}"), "local-path Bound");
    let volume = n.field("pvc/data-db-0", "{.spec.volumeName}");
    let directory = cluster.data_dir().join(format!("volumes/{volume}_claims_data-db-0"));
    let starts = || std::fs::read_to_string(directory.join("starts")).expect("the pod's file");
    assert_eq!(starts(), "started\n");
    let events =
        n.kubectl("get events --field-selector involvedObject.name=data-db-0 -o jsonpath={.items[*].reason}");
    assert!(events.contains("ProvisioningSucceeded"), "{events}");
    let metrics = || cluster.kubectl("get --raw /api/v1/nodes/node-1/proxy/metrics");
    let size =
        "kubelet_volume_stats_capacity_bytes{namespace=\"claims\",persistentvolumeclaim=\"data-db-0\"}";
    until("the claim's metrics", || metrics().contains(size).then_some(()));

    n.kubectl("delete pod db-0");
    until("the next pod's start", || (starts() == "started\nstarted\n").then_some(()));

    n.kubectl("delete statefulset db");
    n.kubectl("delete pvc data-db-0 --timeout=60s");
    until("the directory to go", || (!directory.exists()).then_some(()));
    until("the volume to go", || {
        let left = cluster.kubectl("get pv -o name");
        (!left.contains(&volume)).then_some(())
    });
}

pub fn autoscalers_follow_the_load(cluster: &Cluster) {
    let n = cluster.namespace("autoscaling");
    n.apply(&format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: busy}}
spec:
  selector: {{matchLabels: {{app: busy}}}}
  template:
    metadata: {{labels: {{app: busy}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: busy
          image: {BUSYBOX}
          command: [sh, -c, 'while true; do :; done']
          resources: {{requests: {{cpu: 20m}}, limits: {{cpu: 50m}}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{name: busy}}
spec:
  scaleTargetRef: {{apiVersion: apps/v1, kind: Deployment, name: busy}}
  minReplicas: 1
  maxReplicas: 3
  metrics:
    - {{type: Resource, resource: {{name: cpu, target: {{type: Utilization, averageUtilization: 50}}}}}}
"
    ));
    until("more pods under load", || {
        let replicas = n.field("deployment/busy", "{.spec.replicas}");
        replicas.parse::<u32>().is_ok_and(|r| r > 1).then_some(())
    });
    let events =
        n.kubectl("get events --field-selector reason=SuccessfulRescale -o jsonpath={.items[*].message}");
    assert!(events.contains("cpu resource utilization (percentage of request) above target"), "{events}");
    assert_eq!(
        n.field("hpa/busy", "{.status.conditions[?(@.type=='ScalingActive')].reason}"),
        "ValidMetricFound"
    );
}
