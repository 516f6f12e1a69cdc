//! The cluster under test, and helpers to access it.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::machine::{Machine, Network, output, try_output};
use crate::sandbox::{self, Sandbox};

/// The timeout of every wait; generous because test machines are busy.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub const BUSYBOX: &str = "isopod.local/examples/busybox:1";

pub struct Cluster {
    pub machine: Machine,
    pub network: Network,
    pub directory: PathBuf,
    pub cgroup_root: String,
}

impl Cluster {
    /// A machine on which nothing runs yet.
    pub fn new(sandbox: &Sandbox) -> Cluster {
        let directory = sandbox.directory.clone();
        std::fs::create_dir_all(directory.join("manifests")).expect("make the test's directory");

        let network = Network::new();
        Cluster { machine: network.add(1), network, directory, cgroup_root: format!("/{}", sandbox.name) }
    }

    /// Starts the server for the first time, and imports these archives of the example.
    pub fn start(&self, archives: &[&str]) {
        println!("{}", self.up().trim());

        for archive in archives {
            output(self.isopod("images", &[]).arg("import").arg(self.image(archive)));
        }
    }

    /// Starts the server and waits for the node.
    pub fn up(&self) -> String {
        output(&mut self.isopod("up", &["--kubelet-arg=max-pods=107".as_ref()]))
    }

    pub fn down(&self, purge: bool) -> String {
        output(
            self.isopod("down", &[])
                .arg("--force")
                .args(purge.then_some(["--purge", "--yes"]).into_iter().flatten()),
        )
    }

    /// The binary with the flags of this cluster.
    pub fn isopod(&self, command: &str, arguments: &[&std::ffi::OsStr]) -> Command {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        isopod
            .arg(command)
            .arg("--data-dir")
            .arg(self.data_dir())
            .arg("--run-dir")
            .arg(self.run_dir())
            .arg("--write-kubeconfig")
            .arg(self.kubeconfig())
            .args(["--node-name", "node-1", "--cgroup-root", &self.cgroup_root])
            .arg("--pod-manifest-path")
            .arg(self.directory.join("manifests"))
            .args(arguments);
        isopod
    }

    /// An image archive of the example.
    pub fn image(&self, archive: &str) -> PathBuf {
        sandbox::images().join(archive)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    pub fn run_dir(&self) -> PathBuf {
        self.directory.join("run")
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("kubeconfig")
    }

    pub fn server_pid(&self) -> i32 {
        let text = std::fs::read_to_string(self.run_dir().join("isopod.pid")).expect("the server's pid file");
        text.trim().parse().expect("a pid")
    }

    /// Control groups of this cluster that exist.
    pub fn cgroups(&self) -> Vec<PathBuf> {
        sandbox::cgroups::cgroups(&self.cgroup_root)
    }

    /// kubectl on the machine, as administrator.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut kubectl = self.machine.command("timeout");
        let seconds = (2 * TIMEOUT.as_secs()).to_string();
        kubectl
            .args(["-k", "5", &seconds, "kubectl", "--kubeconfig"])
            .arg(self.kubeconfig())
            .args(arguments)
            .env("HOME", &self.directory);
        kubectl
    }

    /// kubectl with blank-separated arguments; its standard output.
    pub fn kubectl(&self, line: &str) -> String {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        output(&mut self.kubectl_command(&arguments))
    }

    pub fn kubectl_fails(&self, line: &str) -> String {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        match try_output(&mut self.kubectl_command(&arguments)) {
            Ok(text) => panic!("kubectl {line} succeeded:\n{text}"),
            Err(why) => why,
        }
    }

    /// kubectl with something on its standard input.
    pub fn kubectl_with(&self, line: &str, input: &str) -> String {
        let arguments: Vec<&str> = line.split_whitespace().collect();
        let mut child = self
            .kubectl_command(&arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("start kubectl");
        child.stdin.take().expect("its input").write_all(input.as_bytes()).expect("write to kubectl");
        let output = child.wait_with_output().expect("kubectl ends");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "kubectl {line}: {stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        stdout
    }

    pub fn apply(&self, manifest: &str) -> String {
        self.kubectl_with("apply -f -", manifest)
    }

    /// A new namespace, ready for pods.
    pub fn namespace(&self, name: &'static str) -> Namespace<'_> {
        self.kubectl(&format!("create namespace {name}"));
        until(&format!("the default service account of {name}"), || {
            self.kubectl(&format!("get serviceaccounts -n {name} -o name")).contains("default").then_some(())
        });
        Namespace { cluster: self, name }
    }

    /// Prints diagnostics after a failure.
    pub fn print_diagnostics(&self) {
        for line in ["get pods -A -o wide", "get events -A --sort-by=.lastTimestamp"] {
            let arguments: Vec<&str> = line.split_whitespace().collect();
            let text = try_output(&mut self.kubectl_command(&arguments)).unwrap_or_else(|e| e);
            let lines: Vec<&str> = text.lines().collect();
            println!("--- kubectl {line}\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
        }
        let log = std::fs::read_to_string(self.data_dir().join("isopod.log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        println!("--- the server's log\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
    }
}

pub struct Namespace<'a> {
    pub cluster: &'a Cluster,
    pub name: &'static str,
}

impl Namespace<'_> {
    pub fn kubectl(&self, line: &str) -> String {
        self.cluster.kubectl(&format!("-n {} {line}", self.name))
    }

    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.cluster.kubectl_command(&["-n", self.name]);
        command.args(arguments);
        command
    }

    pub fn apply(&self, manifest: &str) -> String {
        self.cluster.kubectl_with(&format!("-n {} apply -f -", self.name), manifest)
    }

    /// A field of an object by JSON path.
    pub fn field(&self, object: &str, path: &str) -> String {
        output(&mut self.kubectl_command(&["get", object, "-o", &format!("jsonpath={path}")]))
    }

    pub fn wait(&self, condition: &str, object: &str) {
        self.kubectl(&format!("wait --timeout=120s --for={condition} {object}"));
    }

    pub fn exec(&self, pod: &str, script: &str) -> String {
        output(&mut self.kubectl_command(&["exec", pod, "--", "sh", "-c", script]))
    }
}

/// Polls until there is a value; panics on timeout.
#[track_caller]
pub fn until<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    // Most polls start a program, which takes CPU time from the other tests.
    fixtures::Wait::at_most(TIMEOUT).pausing_millis(100, 1000).block_until(what, poll)
}
