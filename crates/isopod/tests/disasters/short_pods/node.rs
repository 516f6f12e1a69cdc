//! Finds a node's processes, and what its pods leave behind. `/proc` shows only this test's PID namespace.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;

use crate::machine::{self, Machine};
use crate::waiting::until;

pub struct Node<'a> {
    machine: &'a Machine,
    /// The processes and mounts from before the first pod.
    earlier: Vec<String>,
}

impl Node<'_> {
    pub fn new(machine: &Machine) -> Node<'_> {
        let mut node = Node { machine, earlier: Vec::new() };
        node.earlier = [node.other_processes(), node.mounts()].concat();
        node
    }

    fn running(&self, program: &str) -> impl Iterator<Item = Pid> {
        self.machine.processes().into_iter().filter(move |pid| executable(*pid).ends_with(program))
    }

    pub fn containerd(&self) -> Pid {
        until("containerd", || self.running("containerd").next().ok_or("it does not run".into()))
    }

    pub fn await_containerd(&self) {
        until("an answer from containerd", || self.machine.start("images list").finish());
    }

    /// Isopod's shims, with the names of their pods. A shim works in its sandbox's bundle.
    pub fn shims(&self) -> Vec<(Pid, String)> {
        let with_pod = |pid| {
            let spec: Value = serde_json::from_str(&proc_file(pid, "cwd/config.json")).ok()?;
            Some((pid, spec["annotations"]["io.kubernetes.cri.sandbox-name"].as_str()?.to_owned()))
        };
        self.running("containerd-shim-isopod-v2").filter_map(with_pod).collect()
    }

    pub fn has_own_pause(&self) -> bool {
        self.shims().iter().any(|(pid, _)| !proc_file(*pid, "cwd/pause-cgroup").is_empty())
    }

    /// The processes, mounts and cgroups that a node without pods must not have.
    pub fn leftovers(&self) -> Vec<String> {
        let mut found = [self.other_processes(), self.mounts()].concat();
        found.retain(|entry| !self.earlier.contains(entry));

        let root = self.machine.cgroup_root.as_ref().expect("a node");
        let cgroups = crate::sandbox::cgroups::cgroups_below(&format!("{root}/kubepods"));
        assert!(!cgroups.is_empty(), "no hierarchy has {root}/kubepods");
        for path in cgroups {
            if !["kubepods", "besteffort", "burstable"].iter().any(|name| path.ends_with(name)) {
                found.push(format!("cgroup {}", path.display()));
            }
        }
        found
    }

    /// All but Isopod and containerd.
    fn other_processes(&self) -> Vec<String> {
        let containerd = self.containerd();
        machine::all_processes()
            .filter(|pid| *pid != containerd && executable(*pid) != self.machine.program)
            .map(|pid| format!("process {pid} {}", proc_file(pid, "cmdline").replace('\0', " ")))
            .collect()
    }

    fn mounts(&self) -> Vec<String> {
        let table =
            fs::read_to_string(format!("/proc/{}/mounts", self.containerd())).expect("read the mounts");
        table.lines().filter_map(|line| line.split(' ').nth(1)).map(|path| format!("mount {path}")).collect()
    }
}

pub fn kill(pid: Pid) {
    let _ = nix::sys::signal::kill(pid, Signal::SIGKILL);
    machine::await_end(pid);
}

fn executable(pid: Pid) -> PathBuf {
    fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default()
}

fn proc_file(pid: Pid, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}
