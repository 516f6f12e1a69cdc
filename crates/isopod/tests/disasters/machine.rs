//! A network namespace with directories of its own, and what can be done to it from outside.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testkit::netns::Namespace;

use crate::sandbox::mount_memory;
use crate::waiting::{until, until_true};

/// The disk of a server without a node.
const DISK: &str = "size=64m,mode=755";
const FILLER: &str = "filler";
/// Stands for a pod's volume on a server without a node.
const VOLUME: &str = "volumes/pvc-1_default_data/table";

/// Moves this thread, and those that it starts, to a new network with a switch for machines.
pub fn enter_new_network() {
    unshare(CloneFlags::CLONE_NEWNET).expect("make a network namespace");
    sh("ip link add switch type bridge; ip address add 192.0.2.1/24 dev switch; ip link set switch up");
}

pub fn sh(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().expect("run sh").success(), "{script}");
}

/// What curl prints for a client at the switch, errors included. A shell reads `arguments`.
pub fn ask(arguments: &str) -> String {
    let script = format!("exec 2>&1; curl -gsS --noproxy '*' --connect-timeout 2 -m 10 {arguments}");
    let output = Command::new("sh").args(["-c", &script]).output().expect("run sh");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub struct Machine {
    pub name: &'static str,
    pub address: String,
    /// Where its commands run.
    pub home: PathBuf,
    pub program: PathBuf,
    /// `None` on a server without a node.
    pub cgroup_root: Option<String>,
    namespace: Namespace,
}

/// A command that was started.
pub struct Running {
    child: Child,
    output: PathBuf,
}

impl Running {
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("ask for a command's status").is_some()
    }

    /// What it printed, as an error if it failed.
    pub fn finish(mut self) -> Result<String, String> {
        let printed = || std::fs::read_to_string(&self.output).unwrap_or_default();
        let status = until("the end of a command", || self.child.try_wait().unwrap().ok_or_else(printed));
        if status.success() { Ok(printed()) } else { Err(printed()) }
    }

    pub fn kill(mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Machine {
    pub fn new(
        name: &'static str,
        number: usize,
        directory: &Path,
        program: &Path,
        cgroup_root: Option<String>,
    ) -> Machine {
        let (namespace, address) = (Namespace::new(), format!("192.0.2.{}", 10 + number));
        sh(&format!(
            "ip link add to-{name} type veth peer name eth0 netns {}; ip link set to-{name} master switch up",
            namespace.tid
        ));
        namespace.sh(&format!(
            "ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.1"
        ));
        let (home, program) = (directory.join(name), program.to_owned());
        let machine = Machine { name, address, home, program, cgroup_root, namespace };
        machine.install();
        machine
    }

    fn install(&self) {
        std::fs::create_dir_all(&self.home).expect("make a machine's directory");
        if !self.has_node() {
            mount_memory(&self.data(""), DISK);
            std::fs::create_dir_all(self.data(VOLUME).parent().unwrap()).expect("make a volume");
            std::fs::write(self.data(VOLUME), self.name).expect("fill a volume");
        }
    }

    pub fn has_node(&self) -> bool {
        self.cgroup_root.is_some()
    }

    pub fn assert_volume(&self) {
        let is_there = std::fs::read_to_string(self.data(VOLUME)).is_ok_and(|text| text == self.name);
        assert!(self.has_node() || is_there, "the volume on {} is lost", self.name);
    }

    /// An entry of its data directory.
    pub fn data(&self, entry: &str) -> PathBuf {
        self.home.join("data").join(entry)
    }

    pub fn url(&self) -> String {
        format!("https://{}:6443", self.address)
    }

    pub fn log(&self) -> String {
        let logs = [self.data("isopod.log"), self.home.join("agent.out")];
        let bytes = logs.iter().find_map(|path| std::fs::read(path).ok()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Starts `isopod` with blank-separated arguments.
    pub fn start(&self, line: &str) -> Running {
        let is_agent = line.starts_with("agent ");
        let output = self.home.join(if is_agent { "agent.out" } else { "command.out" });
        if !is_agent {
            let _ = std::fs::remove_file(&output);
        }
        let file = File::options().create(true).append(true).open(&output).expect("open a command's output");
        let mut command = Command::new(&self.program);
        command.args(line.split_whitespace()).current_dir(&self.home).env("HOME", &self.home);
        command.env("ISOPOD_DATA_DIR", self.home.join("data")).env("ISOPOD_RUN_DIR", self.home.join("run"));
        command
            .env("ISOPOD_WRITE_KUBECONFIG", self.home.join("kubeconfig"))
            .env("ISOPOD_NODE_NAME", self.name);
        match &self.cgroup_root {
            Some(root) => command.env("ISOPOD_CGROUP_ROOT", root),
            None => command.env("ISOPOD_DISABLE_AGENT", "true"),
        };
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("share the output")).stderr(file);
        Running { child: self.namespace.run(move || command.spawn()).expect("start isopod"), output }
    }

    /// Those in its network namespace, which containers are not.
    pub fn processes(&self) -> Vec<Pid> {
        let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let own = namespace(self.namespace.tid).expect("the machine's namespace");
        all_processes().filter(|pid| namespace(pid.as_raw()).as_ref() == Some(&own)).collect()
    }

    pub fn runs(&self) -> bool {
        !self.processes().is_empty()
    }

    /// Kills all its processes, as a power cut does.
    pub fn crash(&self) {
        until_true("the end of a machine's processes", || {
            let processes = self.processes();
            for pid in &processes {
                let _ = kill(*pid, Signal::SIGKILL);
            }
            processes.iter().for_each(|pid| await_end(*pid));
            processes.is_empty()
        });
    }

    /// The process of its server or agent.
    pub fn pid(&self) -> Pid {
        let text = std::fs::read_to_string(self.home.join("run/isopod.pid")).expect("read the pid file");
        let pid = Pid::from_raw(text.trim().parse().expect("a pid"));
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok();
        assert_eq!(program.as_ref(), Some(&self.program), "the program that runs on {}", self.name);
        pid
    }

    /// Stops its server or agent as a service manager does, which leaves the pods running.
    pub fn terminate(&self) {
        let pid = self.pid();
        kill(pid, Signal::SIGTERM).expect("signal the process");
        await_end(pid);
    }

    /// Puts a newly installed machine with the same name and address in the place of a server without a node.
    pub fn reinstall(&self) {
        self.crash();
        umount2(&self.data(""), MntFlags::MNT_DETACH).expect("remove the disk");
        std::fs::remove_dir_all(&self.home).expect("delete the machine's files");
        self.install();
    }

    pub fn sh(&self, script: &str) {
        self.namespace.sh(script);
    }

    pub fn lose_lease(&self) {
        self.sh("ip address flush dev eth0 scope global");
    }

    pub fn lease(&mut self, address: &str) {
        self.lose_lease();
        self.sh(&format!("ip address add {address}/24 dev eth0; ip route add default via 192.0.2.1"));
        sh("ip neighbour flush dev switch");
        self.address = address.to_owned();
    }

    pub fn pull_cable(&self) {
        sh(&format!("ip link set to-{} down", self.name));
    }

    /// Cuts its member of the store off, while clients still reach its API server.
    pub fn block_peers(&self) {
        self.namespace
            .sh("nft 'add table ip wall; add chain ip wall in { type filter hook input priority 0; }; \
             add rule ip wall in tcp dport 2380 drop; add rule ip wall in tcp sport 2380 drop'");
    }

    pub fn reconnect(&self) {
        sh(&format!("ip link set to-{} up", self.name));
        self.namespace.sh("nft 'add table ip wall; delete table ip wall'; ip neighbour flush dev eth0");
    }

    pub fn fill_disk(&self) {
        assert!(!self.has_node(), "only a disk of the machine's own may be filled");
        let mut filler = File::create(self.data(FILLER)).expect("make a file");
        let full = std::io::copy(&mut std::io::repeat(0), &mut filler).expect_err("the disk's end");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
    }

    pub fn free_disk(&self) {
        std::fs::remove_file(self.data(FILLER)).expect("make room");
    }
}

/// Those of the sandbox.
pub fn all_processes() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").expect("list the processes").flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}

/// Waits until all threads of a process have ended, and with them its locks.
pub fn await_end(pid: Pid) {
    until_true("the end of a process", || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.is_empty() || status.contains("State:\tZ") && status.contains("Threads:\t1\n")
    });
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.has_node() {
            let mut down = self.start("down --force");
            let _ = down.child.wait();
        }
        self.crash();
        let _ = umount2(&self.data(""), MntFlags::MNT_DETACH);
    }
}
