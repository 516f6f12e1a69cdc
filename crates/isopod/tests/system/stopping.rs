//! What `down` and `up` do to the pods of a node, on a machine of its own.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::{Machine, output, try_output};

struct Node {
    machine: Machine,
    directory: PathBuf,
}

impl Node {
    fn isopod(&self, line: &str) -> Command {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        isopod.args(line.split(' ')).env("HOME", &self.directory);
        // As on a hardened system.
        let strict_umask = || {
            nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
            Ok(())
        };
        // SAFETY: umask is one system call, which may be made between fork and exec.
        unsafe { isopod.pre_exec(strict_umask) };
        isopod
            .env("ISOPOD_DATA_DIR", self.directory.join("data"))
            .env("ISOPOD_RUN_DIR", self.directory.join("run"));
        isopod
    }

    fn run(&self, line: &str) -> String {
        output(&mut self.isopod(line))
    }

    fn secrets_file_system(&self) -> String {
        until("the pod", || {
            try_output(&mut self.isopod("kubectl exec p -c main -- stat -f -c %T /secret")).ok()
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(why) = try_output(&mut self.isopod("down --purge --force --yes")) {
            println!("down: {why}");
        }
    }
}

pub fn down_is_graceful_and_up_brings_the_same_node_back(cluster: &Cluster) {
    let node = Node { machine: cluster.network.add(4), directory: cluster.directory.join("stopping") };
    let at = node.directory.display();
    let cgroup_root = format!("{}/stopping", cluster.cgroup_root);
    node.run(&format!("up --node-name first --cgroup-root {cgroup_root} --write-kubeconfig {at}/kubeconfig"));
    node.run(&format!("images import {}", cluster.image("busybox.tar").display()));
    let container = |name: &str| {
        format!(
            r#"name: {name}, image: "{BUSYBOX}", lifecycle: {{preStop: {{exec: {{command: [touch, /out/{name}-hook]}}}}}},
            command: [sh, -c, "trap 'echo {name} >>/out/order; exit' TERM; touch /out/{name}; sleep 600 & wait"],
            volumeMounts: [{{name: out, mountPath: /out}}, {{name: secret, mountPath: /secret}}]"#
        )
    };
    let (main, sidecar) = (container("main"), container("sidecar"));
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{containers: [{{{main}}}],
            initContainers: [{{{sidecar}, restartPolicy: Always}}],
            volumes: [{{name: out, hostPath: {{path: {at}/out}}}}, {{name: secret, secret: {{secretName: s}}}}]}}}}"
    );
    let storage = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: storage}}, spec: {{priorityClassName: storage, containers: [{{{}}}],
            volumes: [{{name: out, hostPath: {{path: {at}/out}}}}, {{name: secret, secret: {{secretName: s}}}}]}}}}",
        container("storage")
    );
    std::fs::write(node.directory.join("pod.yaml"), format!("---\n{pod}\n---\n{storage}")).unwrap();
    node.run("kubectl create priorityclass storage --value 1000000000");
    node.run("kubectl create secret generic s --from-literal=key=value");
    until("the pod's creation", || {
        try_output(&mut node.isopod(&format!("kubectl apply -f {at}/pod.yaml"))).ok()
    });
    let wrote = |name: &str| node.directory.join("out").join(name).exists();
    until("all containers", || (wrote("main") && wrote("sidecar") && wrote("storage")).then_some(()));

    let uid = node.run("kubectl get pod p -o jsonpath={.metadata.uid}");
    let secret = format!("{at}/data/kubelet/pods/{uid}/volumes/kubernetes.io~secret/secret/key");
    let can_read = |user| try_output(Command::new("cat").arg(&secret).uid(user).gid(user)).is_ok();
    assert_eq!((can_read(0), can_read(65534)), (true, false));

    assert_eq!(node.run("kubectl exec p -c main -- stat -c %a /etc/resolv.conf").trim(), "644");

    assert!(node.run("down").contains("stopped default/p"));
    assert!(wrote("main-hook") && wrote("sidecar-hook"));
    assert_eq!(
        std::fs::read_to_string(node.directory.join("out/order")).unwrap(),
        "main\nsidecar\nstorage\n"
    );

    node.run("up");
    assert_eq!(node.run("kubectl get nodes -o name").trim(), "node/first");
    assert_eq!(node.secrets_file_system().trim(), "tmpfs");

    std::fs::create_dir_all(node.directory.join("data/volumes/precious")).unwrap();
    std::fs::write(node.directory.join("data/volumes/precious/rows"), "1").unwrap();
    let refusal = try_output(node.isopod("down --purge").stdin(std::process::Stdio::null())).unwrap_err();
    assert!(refusal.contains("pass --yes"), "{refusal}");
    assert_eq!(node.run("kubectl get nodes -o name").trim(), "node/first");

    assert!(node.run("down --purge --force --yes").contains("volumes/precious"));
    assert_eq!(
        std::fs::read_to_string(node.directory.join("out/order")).unwrap(),
        "main\nsidecar\nstorage\n"
    );
}
