//! Clusters of several nodes on one machine, as `isopod up --nodes` makes them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::Command;

use crate::cluster::Cluster;
use crate::machine::{Machine, output, try_output};

/// One such cluster and the machine that holds it.
pub struct Several {
    pub host: Machine,
    directory: PathBuf,
    cgroup_root: String,
}

/// Runs `scenario` on a cluster of so many nodes with the example's images, and checks that nothing of it is left.
pub fn with_nodes(
    cluster: &Cluster,
    name: &str,
    nodes: &str,
    flags: &[&str],
    scenario: impl FnOnce(&Several),
) {
    let directory = cluster.directory.join(name);
    std::fs::create_dir_all(&directory).expect("make its directory");
    let cgroup_root = format!("{}/{name}", cluster.cgroup_root);
    let several = Several { host: cluster.network.add(4), directory, cgroup_root };
    let interfaces = several.host.interfaces();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        println!("{}", output(several.isopod("up").args(["--nodes", nodes]).args(flags)).trim());
        let images = [cluster.image("busybox.tar"), cluster.image("nginx.tar")];
        output(several.isopod("images").arg("import").args(images));
        scenario(&several);
    }));
    if outcome.is_err() {
        println!("{}", several.try_kubectl("get pods,services,nodes -A -o wide").unwrap_or_else(|why| why));
    }
    output(several.isopod("down").args(["--purge", "--force", "--yes"]));
    assert!(outcome.is_ok(), "the cluster of {nodes} nodes failed");
    assert_eq!(several.host.interfaces(), interfaces);
    let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
    assert!(!mounts.contains(&several.directory.display().to_string()), "mounts are left");
    assert!(!several.directory.join("data").exists() && !several.directory.join("run").exists());
}

impl Several {
    pub fn isopod(&self, command: &str) -> Command {
        let mut isopod = self.host.command(crate::sandbox::isopod());
        isopod.arg(command).arg("--data-dir").arg(self.directory.join("data"));
        isopod.arg("--run-dir").arg(self.directory.join("run")).args(["--cgroup-root", &self.cgroup_root]);
        isopod.arg("--write-kubeconfig").arg(self.directory.join("kubeconfig"));
        isopod
    }

    /// A command that needs only the cluster's kubeconfig.
    pub fn client(&self, command: &str) -> Command {
        let mut isopod = self.host.command(crate::sandbox::isopod());
        isopod.arg(command).env("KUBECONFIG", self.directory.join("kubeconfig"));
        isopod
    }

    /// Restarts the cluster with other flags.
    pub fn restart(&self, nodes: &str, flags: &[&str]) {
        output(self.isopod("down").arg("--force"));
        output(self.isopod("up").args(["--nodes", nodes]).args(flags));
    }

    /// The data directory of a node that joined.
    pub fn data_of(&self, node: &str) -> PathBuf {
        self.directory.join("data/nodes").join(node)
    }

    /// What a node that joined remembers of the cluster's settings.
    pub fn settings(&self, node: &str) -> String {
        std::fs::read_to_string(self.data_of(node).join("cluster.json")).expect("the node's settings")
    }

    /// kubectl with blank-separated arguments; its standard output, or why it failed.
    pub fn try_kubectl(&self, line: &str) -> Result<String, String> {
        let mut kubectl = self.host.command("kubectl");
        kubectl.arg("--kubeconfig").arg(self.directory.join("kubeconfig")).args(line.split(' '));
        try_output(&mut kubectl)
    }

    pub fn kubectl(&self, line: &str) -> String {
        self.try_kubectl(line).unwrap_or_else(|why| panic!("{why}"))
    }

    pub fn apply(&self, manifest: &str) {
        let path = self.directory.join("manifest.yaml");
        std::fs::write(&path, manifest).expect("write the manifest");
        self.kubectl(&format!("apply -f {}", path.display()));
    }

    /// The page at `target`, fetched by the machine that holds the cluster.
    pub fn curl(&self, target: &str) -> String {
        self.try_curl(target).unwrap_or_else(|why| panic!("{why}"))
    }

    pub fn try_curl(&self, target: &str) -> Result<String, String> {
        try_output(self.host.command("curl").args(["-gsS", "-m", "10", &format!("http://{target}/")]))
    }
}
