//! A node with an external container runtime.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::cluster::{Cluster, until};
use crate::machine::{Machine, output, try_output};

/// A containerd that Isopod does not manage.
struct Runtime<'a> {
    host: &'a Machine,
    socket: PathBuf,
    process: Child,
}

impl Runtime<'_> {
    fn start<'a>(host: &'a Machine, directory: &Path) -> Runtime<'a> {
        let (socket, at) = (directory.join("containerd.sock"), directory.display());
        let configuration = format!(
            r#"version = 2
root = "{at}/root"
state = "{at}/state"
[grpc]
  address = "{at}/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "isopod.local/pause:1"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{at}/cni/bin"
    conf_dir = "{at}/cni/net.d"
"#
        );
        let file = directory.join("containerd.toml");
        std::fs::write(&file, configuration).expect("write containerd's configuration");
        let log = std::fs::File::create(directory.join("containerd.log")).expect("a log");
        let mut containerd = host.command("containerd");
        let process = containerd.arg("--config").arg(file).stdout(Stdio::null()).stderr(log).spawn();
        let runtime = Runtime { host, socket, process: process.expect("start containerd") };
        until("containerd", || try_output(runtime.ctr().arg("version")).ok());
        runtime
    }

    fn ctr(&self) -> Command {
        let mut ctr = self.host.command("ctr");
        ctr.arg("--address").arg(&self.socket).args(["--namespace", "k8s.io"]);
        ctr
    }
}

impl Drop for Runtime<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn down_ends_the_pods_in_a_runtime_that_was_there_before(cluster: &Cluster) {
    let directory = cluster.directory.join("runtime");
    std::fs::create_dir_all(&directory).expect("make its directory");
    let host = cluster.network.add(4);
    let runtime = Runtime::start(&host, &directory);
    let pause = directory.join("pause.tar");
    let own = cluster.run_dir().join("containerd/containerd.sock");
    let mut export = cluster.machine.command("ctr");
    export.arg("--address").arg(own).args(["--namespace", "k8s.io", "images", "export"]).arg(&pause);
    output(export.arg("isopod.local/pause:1"));
    for archive in [pause, cluster.image("busybox.tar")] {
        output(runtime.ctr().args(["images", "import"]).arg(archive));
    }

    let isopod = |command: &str| {
        let mut isopod = host.command(crate::sandbox::isopod());
        isopod.arg(command).arg("--data-dir").arg(directory.join("data"));
        isopod
            .arg("--run-dir")
            .arg(directory.join("run"))
            .arg("--write-kubeconfig")
            .arg(directory.join("kubeconfig"));
        isopod.args(["--cgroup-root", &format!("{}/runtime", cluster.cgroup_root)]);
        isopod.arg("--container-runtime-endpoint").arg(format!("unix://{}", runtime.socket.display()));
        isopod
    };
    output(&mut isopod("up"));
    let kubectl = |line: &str| {
        output(
            host.command("kubectl")
                .arg("--kubeconfig")
                .arg(directory.join("kubeconfig"))
                .args(line.split(' ')),
        )
    };
    kubectl("run web --image=isopod.local/examples/busybox:1 -- sleep 1000");
    kubectl("wait --timeout=60s --for=condition=Ready pod/web");
    let containers = || output(runtime.ctr().args(["containers", "list", "--quiet"])).lines().count();
    // The sandbox counts as a container too.
    assert_eq!(containers(), 2);
    // A finished pod has containers, but no volumes any more.
    kubectl("run done --image=isopod.local/examples/busybox:1 --restart=Never -- true");
    kubectl("wait --timeout=60s --for=jsonpath={.status.phase}=Succeeded pod/done");
    let volumes =
        directory.join("data/kubelet/pods").join(kubectl("get pod done -o jsonpath={.metadata.uid}"));
    until("the removal of the finished pod's volumes", || (!volumes.exists()).then_some(()));
    assert_eq!(containers(), 4);

    output(isopod("down").args(["--purge", "--force", "--yes"]));
    assert_eq!(containers(), 0);
    assert!(!host.interfaces().iter().any(|name| name == "cni0" || name.starts_with("veth")));
}
