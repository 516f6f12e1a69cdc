//! Test clusters as a team uses them: beside each other and their host, as forks, with failing nodes, and tied to a
//! command.

pub mod container_files;
pub mod faults;
pub mod forks;
pub mod guide;
pub mod ownership;
pub mod released;
pub mod rootless;

use std::path::PathBuf;
use std::process::Command;

use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};
use crate::sandbox::{TEST_TOOLS, path_with};

/// Gives the sandbox a `/var/lib` and an `/etc` of its own, on the disk of its directory.
const PREPARE: &str = r#"
mkdir -p bin lib etc etc-work && ln -s "$ISOPOD" bin/isopod
mount --bind lib /var/lib
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc-work" /etc
mount --make-rshared /
"#;

/// A machine on which a test types commands as root.
pub struct Host<'a> {
    cluster: &'a Cluster,
    /// The working directory of the commands.
    pub directory: PathBuf,
    interfaces: Vec<String>,
}

impl Host<'_> {
    pub fn new(cluster: &Cluster) -> Host<'_> {
        let host =
            Host { cluster, directory: cluster.directory.clone(), interfaces: cluster.machine.interfaces() };
        output(host.command(PREPARE).env("ISOPOD", crate::sandbox::isopod()));
        host
    }

    /// A shell that stops at the first failure. `$IMAGES` is the directory of the example's images.
    fn command(&self, script: &str) -> Command {
        let mut shell = self.cluster.machine.command("bash");
        shell.args(["-eo", "pipefail", "-c", script]).current_dir(&self.directory);
        shell.env("PATH", path_with(&[self.directory.join("bin"), TEST_TOOLS.into()]));
        shell.env("ISOPOD_CGROUP_ROOT", &self.cluster.cgroup_root).env("IMAGES", crate::sandbox::images());
        shell.env_remove("SUDO_UID");
        shell
    }

    pub fn run(&self, script: &str) -> String {
        println!("$ {script}");
        output(&mut self.command(script)).trim().to_owned()
    }

    #[track_caller]
    fn fails(&self, script: &str, reason: &str) {
        let error = try_output(&mut self.command(script)).expect_err(script);
        assert!(error.contains(reason), "expected {reason:?}: {error}");
    }

    /// Waits until `script` succeeds and prints `expected`.
    #[track_caller]
    pub fn awaits(&self, script: &str, expected: &str) {
        let prints = || try_output(&mut self.command(script)).is_ok_and(|printed| printed.trim() == expected);
        until(&format!("{expected:?} from {script}"), || prints().then_some(()));
    }

    /// Runs `script` with the kubeconfig of the cluster `name`.
    pub fn on(&self, name: &str, script: &str) -> String {
        self.run(&format!("export KUBECONFIG=/etc/isopod/{name}.yaml; {script}"))
    }

    /// Starts the cluster `name` with the application of `site.yaml`.
    pub fn start_site(&self, name: &str, flags: &str) {
        std::fs::write(self.directory.join("site.yaml"), include_str!("site.yaml")).unwrap();
        self.run(&format!("isopod up --name {name} {flags}"));
        self.on(name, "isopod images import $IMAGES/busybox.tar; kubectl apply -f site.yaml");
        self.on(name, "kubectl rollout status deployment/site --timeout 2m");
    }

    /// Runs `script` in the site's pod.
    fn in_site(&self, name: &str, script: &str) -> String {
        self.on(name, &format!("kubectl exec deployment/site -- sh -ec '{script}'"))
    }

    #[track_caller]
    fn assert_nothing_is_left(&self) {
        assert_eq!(self.run("isopod cluster list"), "this machine has no cluster");
        assert_eq!(self.cluster.machine.interfaces(), self.interfaces);
        assert_eq!(self.run("nft list tables"), "");
        assert_eq!(self.run("grep machines /proc/self/mounts || true"), "");
        let files = "find /var/lib /etc/isopod /run/isopod* -type f ! -name lock 2>/dev/null || true";
        assert_eq!(self.run(files), "");
        self.awaits("ps -eo stat=,comm= | grep -E '^[^Z].*(isopod|containerd|httpd)' || true", "");
    }
}
