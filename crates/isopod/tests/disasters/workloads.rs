//! Pods that each get a new volume, and add a random line to a file in it whenever their container starts.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::api;
use crate::cluster::Cluster;
use crate::waiting::until;

pub const PODS: &str = "/api/v1/namespaces/default/pods";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

#[derive(Clone)]
pub struct Workload {
    /// Of the pod and of its claim.
    name: String,
    volume: String,
    file: PathBuf,
    line: String,
}

fn get(cluster: &Cluster, path: &str) -> Value {
    until(path, || cluster.api.get(cluster.members[0], path))
}

pub fn create(cluster: &Cluster, path: &str, object: &Value) {
    let (at, created) = (cluster.members[0], format!("{path}/{}", api::name(object)));
    // An attempt that failed may have created it.
    until(&created, || {
        cluster
            .api
            .call(at, "POST", path, Some(object))
            .or_else(|why| cluster.api.get(at, &created).or(Err(why)))
    });
}

impl Workload {
    /// Returns when its container runs on the machine.
    pub fn start(cluster: &Cluster, on: usize, name: &str) -> Workload {
        let machine = &cluster.machines[on];
        cluster.note(format!("the pod {name} is created for {}", machine.name));
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
                "resources": {"requests": {"storage": "1Mi"}}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "nodeSelector": {"kubernetes.io/hostname": machine.name},
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
            "containers": [{"name": "main", "image": "isopod.local/examples/busybox:1",
                "command": ["sh", "-c", "cat /proc/sys/kernel/random/uuid >>/data/starts; sync /data/starts /data; exec sleep 100000"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
        create(cluster, CLAIMS, &claim);
        create(cluster, PODS, &pod);
        until("a new pod", || check_running(cluster, name));
        let claim = get(cluster, &format!("{CLAIMS}/{name}"));
        let volume = claim["spec"]["volumeName"].as_str().expect("a bound claim").to_owned();
        let file = machine.data(&format!("volumes/{volume}_default_{name}/starts"));
        let line = until("the pod's first line", || match std::fs::read_to_string(&file) {
            Ok(line) if line.ends_with('\n') => Ok(line),
            other => Err(format!("{}: {other:?}", file.display())),
        });
        Workload { name: name.to_owned(), volume, file, line }
    }

    /// Deletes the other pods. Their claims stay.
    pub fn delete_others(&self, cluster: &Cluster) {
        let path = format!("{PODS}?fieldSelector=metadata.name!%3D{}", self.name);
        until("the deletion of pods", || cluster.api.call(cluster.members[0], "DELETE", &path, None));
    }

    pub fn assert_files(&self) {
        let text = std::fs::read_to_string(&self.file).unwrap_or_default();
        assert!(text.starts_with(&self.line), "{} is lost", self.file.display());
    }

    pub fn assert_claim(&self, cluster: &Cluster) {
        let claim = get(cluster, &format!("{CLAIMS}/{}", self.name));
        assert!(claim["spec"]["volumeName"] == self.volume && claim["status"]["phase"] == "Bound", "{claim}");
    }
}

fn check_running(cluster: &Cluster, name: &str) -> Result<(), String> {
    let pod = cluster.api.get(cluster.members[0], &format!("{PODS}/{name}"))?;
    let container = &pod["status"]["containerStatuses"][0];
    if container["state"]["running"].is_null() {
        return Err(format!("on the node {}: {}", pod["spec"]["nodeName"], pod["status"]));
    }
    Ok(())
}
