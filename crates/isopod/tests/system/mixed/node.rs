//! What kubeadm leaves to the owner of a node: the container runtime and the pod network.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::host::{Component, Host, UPSTREAM, write};
use crate::machine::{output, try_output};

/// As in `containerd.toml`.
const CNI_PLUGINS: &str = "/var/lib/cni/bin";

pub fn start_containerd(host: &mut Host<'_>) {
    let configuration = host.path("containerd.toml");
    write(&configuration, include_str!("containerd.toml"));
    host.start("containerd", host.machine.command("containerd").arg("--config").arg(configuration));
    host.until("containerd", || try_output(Command::new("ctr").arg("version")).is_ok());

    let pause = host.path("pause.tar");
    write(&pause, ::node::pause::image().unwrap());
    for archive in [pause, host.cluster.image("busybox.tar")] {
        output(Command::new("ctr").args(["--namespace", "k8s.io", "images", "import"]).arg(archive));
    }

    create_cgroup_root(host);
}

/// Upstream's kubelet expects its `cgroupRoot` to exist.
fn create_cgroup_root(host: &Host<'_>) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    for fields in mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>()) {
        let [_, hierarchy, "cgroup" | "cgroup2", ..] = fields[..] else { continue };
        fs::create_dir_all(format!("{hierarchy}{}", host.cgroup_root())).unwrap();

        // In version 2, a group has only the controllers that its parent passes on.
        let parent = format!("{hierarchy}{}", host.cluster.cgroup_root);
        let controllers = fs::read_to_string(format!("{parent}/cgroup.controllers")).unwrap_or_default();
        for controller in controllers.split_whitespace() {
            fs::write(format!("{parent}/cgroup.subtree_control"), format!("+{controller}")).unwrap();
        }
    }
}

pub fn start_pod_network(host: &mut Host<'_>) {
    if host.has_isopods(Component::Flannel) { start_flannel(host) } else { install_reference_plugins(host) }
}

fn start_flannel(host: &mut Host<'_>) {
    let cluster = host.cluster;
    cluster.apply(include_str!("flannel-account.yaml"));
    let kubeconfig = include_str!("flannel-kubeconfig.yaml")
        .replace("$ADDRESS", &cluster.machine.address.to_string())
        .replace("$TOKEN", cluster.kubectl("-n kube-system create token flannel").trim());
    write("/etc/kube-flannel/kubeconfig", kubeconfig);
    write("/etc/kube-flannel/net-conf.json", include_str!("net-conf.json"));

    let mut flannel = host.command(Component::Flannel);
    flannel.args(["--ip-masq", "--kube-subnet-mgr", "--kubeconfig-file=/etc/kube-flannel/kubeconfig"]);
    flannel.args(["--cni-bin-dir", CNI_PLUGINS]).env("NODE_NAME", host.node_name);
    host.start(Component::Flannel.name(), &mut flannel);
}

/// Neither Debian nor conda-forge has flannel, so upstream's clusters get the CNI project's own plugins.
fn install_reference_plugins(host: &mut Host<'_>) {
    let cluster = host.cluster;
    let pod_cidr = format!("get node {} -o jsonpath={{.spec.podCIDR}}", host.node_name);
    host.until("the node's pod CIDR", || !cluster.kubectl(&pod_cidr).is_empty());

    symlink(Path::new(UPSTREAM).join("lib/cni"), CNI_PLUGINS).unwrap();
    let network = include_str!("pod-network.json").replace("$POD_CIDR", &cluster.kubectl(&pod_cidr));
    write("/etc/cni/net.d/10-pods.conflist", network);
}
