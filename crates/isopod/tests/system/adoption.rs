//! `isopod adopt`, on the files of a k3s that is stopped.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::{output, try_output};
use crate::sandbox::path_with;

const VOLUME: &str = "k3s/storage/pvc-1_default_data";
const SYSTEMCTL: &str = "#!/bin/sh\n[ \"$1\" != is-active ] && echo \"$1\" >>/run/systemctl.log\n";

/// The directory of both clusters. Dropping it stops Isopod.
struct Host(PathBuf);

impl Host {
    fn isopod(&self, line: &str) -> Command {
        let mut command = Command::new(crate::sandbox::isopod());
        command.env("PATH", path_with(&[self.0.join("bin")]));
        command.env("ISOPOD_DATA_DIR", self.0.join("data")).env("ISOPOD_RUN_DIR", self.0.join("run"));
        command.args(line.split(' '));
        command
    }

    fn write(&self, path: impl AsRef<Path>, contents: impl AsRef<[u8]>) {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        atomic_file::write(&path, contents, 0o755).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.join(path)).unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.isopod("down --force").output();
    }
}

/// Gives this thread and its children an empty `/etc`, `/run` and `/var/log`.
fn hide_the_hosts_files(host: &Host) {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    output(Command::new("mount").args(["--make-rprivate", "/"]));
    let kept = ["/etc/passwd", "/etc/group", "/etc/hosts"].map(|path| (path, fs::read(path).unwrap()));
    for directory in ["/run", "/var/log", "/etc"] {
        output(Command::new("mount").args(["-t", "tmpfs", "-o", "mode=755", "tmpfs", directory]));
    }
    kept.into_iter().for_each(|(path, contents)| host.write(path, contents));
    host.write("/etc/resolv.conf", "");
}

fn lay_out_k3s(host: &Host, cluster: &Cluster) {
    let at = host.0.display();
    host.write("bin/systemctl", SYSTEMCTL);
    host.write("bin/k3s-killall.sh", "original");
    host.write("/etc/systemd/system/k3s.service", format!("ExecStart={at}/bin/k3s server -d {at}/k3s"));
    let cgroup = format!("cgroup-root={}/adopted", cluster.cgroup_root);
    let flags = json!({"node-name": "old", "kubelet-arg": [cgroup, format!("root-dir={at}/kubelet")]});
    host.write("/etc/rancher/k3s/config.yaml", flags.to_string());
    host.write(
        "/etc/rancher/k3s/config.yaml.d/twice.yaml",
        "nonroot-devices: false\nnonroot-devices: true\n",
    );
    host.write("k3s/agent/etc/kubelet.conf.d/50-pods.conf", "kind: KubeletConfiguration\nmaxPods: 42\n");
    let providers =
        json!([{"aescbc": {"keys": [{"name": "k3s", "secret": "A".repeat(32)}]}}, {"identity": {}}]);
    let encryption = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": providers}]});
    host.write("k3s/server/cred/encryption-config.json", encryption.to_string());
    host.write("k3s/agent/images/busybox.tar", fs::read(cluster.image("busybox.tar")).unwrap());
    host.write(format!("{VOLUME}/rows"), "before\n");

    for (from, to) in [
        ("ca.crt", "server-ca.crt"),
        ("ca.key", "server-ca.key"),
        ("ca.crt", "client-ca.crt"),
        ("front-proxy-ca.crt", "request-header-ca.crt"),
        ("front-proxy-ca.key", "request-header-ca.key"),
        ("sa.key", "service.key"),
        ("apiserver.crt", "serving-kube-apiserver.crt"),
    ] {
        host.write(
            format!("k3s/server/tls/{to}"),
            fs::read(cluster.data_dir().join("pki").join(from)).unwrap(),
        );
    }
}

fn fill_store(host: &Host) {
    let script = "trap 'echo stopped >>/data/rows; exit' TERM; httpd -h /data; sleep 1000 & wait";
    let objects = json!({
        "namespaces/default": {"kind": "Namespace", "metadata": {"name": "default", "uid": "1"}},
        "namespaces/kube-system": {"kind": "Namespace", "metadata": {"name": "kube-system", "uid": "0"}},
        "secrets/default/pin": {"kind": "Secret", "metadata": {"namespace": "default", "name": "pin", "uid": "6"}},
        "minions/old": {"kind": "Node", "metadata": {"name": "old", "uid": "2"}},
        "persistentvolumes/pvc-1": {"kind": "PersistentVolume", "metadata": {"name": "pvc-1", "uid": "3"},
            "spec": {"hostPath": {"path": host.0.join(VOLUME)}, "claimRef": {"namespace": "default", "name": "data", "uid": "4"},
                "capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteOnce"]},
            "status": {"phase": "Bound"}},
        "persistentvolumeclaims/default/data": {"kind": "PersistentVolumeClaim",
            "metadata": {"namespace": "default", "name": "data", "uid": "4", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "pvc-1", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
            "status": {"phase": "Bound"}},
        "pods/default/web": {"kind": "Pod", "metadata": {"namespace": "default", "name": "web", "uid": "5"},
            "spec": {"nodeName": "old", "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
                "containers": [{"name": "web", "image": BUSYBOX, "command": ["sh", "-c", script],
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]},
            "status": {"phase": "Running", "qosClass": "BestEffort", "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "web", "ready": true, "state": {"running": {"startedAt": "2020-01-01T00:00:00Z"}}}]}},
    });

    host.write("k3s/server/db/state.db", "");
    let database = rusqlite::Connection::open(host.0.join("k3s/server/db/state.db")).unwrap();
    let columns =
        "id INTEGER PRIMARY KEY, name, created, deleted, create_revision, prev_revision, lease, value";
    database.execute(&format!("CREATE TABLE kine ({columns})"), ()).unwrap();
    for (key, mut object) in objects.as_object().unwrap().clone() {
        object["apiVersion"] = "v1".into();
        let row = (format!("/registry/{key}"), object.to_string());
        database.execute("INSERT INTO kine VALUES (NULL, ?, 1, 0, 0, 0, 0, ?)", row).unwrap();
    }
}

pub fn k3s_is_adopted_and_gets_its_volume_back(cluster: &Cluster) {
    let machine = cluster.network.add(4);
    machine.run(|| {
        let host = Host(cluster.directory.join("adoption"));
        hide_the_hosts_files(&host);
        lay_out_k3s(&host, cluster);
        fill_store(&host);
        let old_store = || fs::read(host.0.join("k3s/server/db/state.db")).unwrap();
        let before = old_store();

        let refusal = try_output(&mut host.isopod("adopt --yes")).unwrap_err();
        assert!(refusal.contains("Nothing was changed"), "{refusal}");
        assert!(!host.0.join("data").exists() && !Path::new("/etc/isopod").exists());

        let cgroup_roots: Vec<_> = cluster.cgroups().iter().map(|parent| parent.join("adopted")).collect();
        cgroup_roots.iter().for_each(|root| fs::create_dir_all(root).unwrap());
        output(&mut host.isopod("adopt --yes --ignore kubelet-dir,disk-space --timeout 2m"));
        assert_eq!(output(&mut host.isopod("kubectl exec web -- cat /data/rows")).trim(), "before");
        assert!(!host.0.join(VOLUME).exists());
        output(&mut host.isopod("kubectl create configmap later"));

        assert_eq!(
            output(&mut host.isopod("kubectl get node old -o jsonpath={.status.capacity.pods}")),
            "42"
        );
        assert!(host.read("data/containerd/config.toml").contains("from_security_context = true"));
        assert_eq!(output(Command::new("curl").args(["-sk", "https://127.0.0.1:6443/ping"])), "pong");
        output(&mut host.isopod("secrets-encrypt rotate-keys --yes"));
        output(&mut host.isopod("kubectl get secret pin"));

        // What a copy of k3s-killall.sh would do.
        let address = || output(&mut host.isopod("kubectl get pod web -o jsonpath={.status.podIP}"));
        let first = address();
        assert!(first.starts_with("10.42."), "{first}");
        for link in [&netwatch::pod_ports::name(first.parse().unwrap()), "cni0"] {
            output(Command::new("ip").args(["link", "delete", link]));
        }
        until("the pod's new network", || {
            let next = Some(address()).filter(|next| *next != first)?.parse().ok()?;
            std::net::TcpStream::connect(std::net::SocketAddr::new(next, 80)).ok()
        });

        let printed = output(&mut host.isopod("adopt --revert --yes"));
        assert!(printed.contains("default/later") && !printed.contains("default/pin"), "{printed}");
        assert_eq!(host.read(&format!("{VOLUME}/rows")), "before\nstopped\nstopped\n");
        assert_eq!(host.read("bin/k3s-killall.sh"), "original");
        assert!(host.read("/run/systemctl.log").ends_with("disable\nstop\ndaemon-reload\nenable\n"));
        assert!(old_store() == before);

        // The old kubelet does not start without its cgroup root.
        assert!(!cgroup_roots.is_empty() && cgroup_roots.iter().all(|root| root.is_dir()));
        for parent in cluster.cgroups() {
            let _ = fs::remove_dir(parent.join("adopted"));
        }
    });
}
