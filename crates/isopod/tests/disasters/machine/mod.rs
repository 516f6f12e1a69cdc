//! A machine with its own disk and namespaces, and what can be done to it from outside.
//!
//! The disk holds `/var/lib`, `/var/log`, `/srv`, `/etc/isopod` and the CNI directories. A power cut loses all that
//! has not reached it, but the disk itself never tears or reorders a write.

mod boot;
mod cable;
mod disk;

use std::cell::{RefCell, RefMut};
use std::fs::File;
use std::net::Ipv6Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::sandbox::{TEST_TOOLS, curl, path_with};
use crate::waiting::{until, until_true};
use boot::Boot;
pub use cable::Quality;
use cable::SlowCable;
use disk::Disk;

const NODE_DISK_BYTES: u64 = 8 << 30;
/// The disk of a server without a node is quick to fill.
const SERVER_DISK_BYTES: u64 = 128 << 20;
/// Stands for a pod's volume on a server without a node.
const VOLUME: &str = "volumes/pvc-1_default_data/table";

/// Moves this thread, and those that it starts, to a new network with a switch for machines.
pub fn enter_new_network() {
    unshare(CloneFlags::CLONE_NEWNET).expect("make a network namespace");
    // Without a MAC address of its own, the switch would change it when a machine reboots.
    sh("ip link add switch address 02:00:00:00:01:00 type bridge; ip address add 192.0.2.1/24 dev switch");
    sh("ip link set switch up; ip link set lo up");
}

pub fn sh(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().expect("run sh").success(), "{script}");
}

/// What curl prints for a client at the switch, errors included. A shell reads `arguments`.
pub fn ask(arguments: &str) -> String {
    curl(&format!("--connect-timeout 2 {arguments}"))
}

pub struct Machine {
    pub name: &'static str,
    pub address: String,
    /// Where its commands run. It stands for the operator's own computer, and survives power cuts.
    pub home: PathBuf,
    pub program: PathBuf,
    /// `None` on a server without a node.
    pub cgroup_root: Option<String>,
    pub disk: Disk,
    number: usize,
    /// `None` while the power is off.
    boot: RefCell<Option<Boot>>,
    /// `None` while the machine is plugged straight into the switch.
    slow_cable: RefCell<Option<SlowCable>>,
}

/// A command that was started.
pub struct Running {
    child: Rc<RefCell<Child>>,
    output: PathBuf,
}

impl Running {
    pub fn has_ended(&self) -> bool {
        self.child.borrow_mut().try_wait().expect("ask for a command's status").is_some()
    }

    /// What it printed, as an error if it failed.
    pub fn finish(self) -> Result<String, String> {
        let printed = || std::fs::read_to_string(&self.output).unwrap_or_default();
        let status =
            until("the end of a command", || self.child.borrow_mut().try_wait().unwrap().ok_or_else(printed));
        if status.success() { Ok(printed()) } else { Err(printed()) }
    }

    pub fn kill(self) {
        let _ = self.child.borrow_mut().kill();
        let _ = self.child.borrow_mut().wait();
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
        let home = directory.join(name);
        std::fs::create_dir_all(&home).expect("make a machine's directory");
        let machine = Machine {
            name,
            address: format!("192.0.2.{}", 10 + number),
            disk: Disk::in_directory(&home),
            home,
            program: program.to_owned(),
            cgroup_root,
            number,
            boot: RefCell::default(),
            slow_cable: RefCell::default(),
        };
        machine.install();
        machine
    }

    fn install(&self) {
        self.disk.format(if self.has_node() { NODE_DISK_BYTES } else { SERVER_DISK_BYTES });
        self.disk.mount();
        for directory in boot::ON_DISK {
            std::fs::create_dir_all(self.file(directory)).expect("make a directory");
        }

        self.write("/etc/machine-id", &format!("{:032x}\n", rand::random::<u128>()));
        self.write("/etc/resolv.conf", "nameserver 192.0.2.1\n");
        if !self.has_node() {
            self.write(&format!("/var/lib/isopod/{VOLUME}"), self.name);
        }
        std::os::unix::fs::symlink(self.file("/etc/isopod/kubeconfig.yaml"), self.home.join("kubeconfig"))
            .expect("link the kubeconfig");

        self.power_on();
    }

    fn power_on(&self) {
        let Machine { name, address, .. } = self;
        self.boot.replace(Some(Boot::new(name, &self.disk.root)));

        let card = format!("eth0 address {} netns {}", self.mac_address(), self.boot().namespace.tid);
        sh(&format!(
            "ip link add to-{name} type veth peer name {card}; ip link set to-{name} master {} up",
            self.socket()
        ));
        self.sh(&format!(
            "ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.1"
        ));
    }

    /// The bridge that the machine's card is plugged into.
    fn socket(&self) -> String {
        self.slow_cable.borrow().as_ref().map_or("switch", |cable| &cable.bridge).to_owned()
    }

    /// Gives the machine a cable of this quality, or a plain one. A cable that was pulled stays so.
    pub fn replace_cable(&self, quality: Option<Quality>, seed: u64) {
        if self.slow_cable.take().is_none() && quality.is_none() {
            return;
        }

        self.slow_cable.replace(quality.map(|quality| SlowCable::lay(self.name, quality, seed)));
        sh(&format!("ip link set to-{} master {}", self.name, self.socket()));
    }

    /// Connects the machine to a further `bridge`, by the link `BRIDGE-NAME`, until it loses its power.
    pub fn add_card(&self, bridge: &str, address: &str) {
        let (link, namespace) = (format!("{bridge}-{}", self.name), self.boot().namespace.tid);
        sh(&format!(
            "ip link add {link} type veth peer name eth1 netns {namespace}; ip link set {link} master {bridge} up"
        ));
        self.sh(&format!("ip address add {address} dev eth1; ip link set eth1 up"));
    }

    pub fn has_address(&self, address: &str) -> bool {
        let shown = self.start_script(&format!("ip -oneline address show to {address}")).finish();
        !shown.expect("list the addresses").is_empty()
    }

    /// The cable goes first, so that nobody hears from processes whose disk has failed.
    fn lose_power(&self) {
        self.pull_cable();
        self.disk.lose_power();
    }

    /// Removes what a machine that has lost its power still has in memory.
    fn end_boot(&self) {
        let boot = self.boot.take().expect("the machine is on");
        sh(&format!("ip link delete to-{}", self.name));
        boot.end(self.cgroup_root.as_deref());
        self.disk.unmount();
    }

    /// Boots after [`switch_off`]. Isopod is not started.
    pub fn switch_on(&self) {
        self.disk.mount();
        self.power_on();
    }

    /// See [`cut_power`].
    pub fn cut_power(&self) {
        cut_power(&[self]);
    }

    fn boot(&self) -> RefMut<'_, Boot> {
        RefMut::map(self.boot.borrow_mut(), |boot| boot.as_mut().expect("the machine is on"))
    }

    /// Where the test finds a path on the machine's disk.
    pub fn file(&self, path: &str) -> PathBuf {
        self.disk.root.join(path.trim_start_matches('/'))
    }

    /// Puts a file on the disk, durably.
    pub fn write(&self, path: &str, text: &str) {
        let file = self.file(path);
        std::fs::create_dir_all(file.parent().unwrap()).expect("make a directory");
        std::fs::write(file, text).expect("write a file");
        self.disk.sync();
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
        self.file("/var/lib/isopod").join(entry)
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
        self.start_command(self.command(&self.program), line)
    }

    /// As [`Machine::start`], but the clock of the command and of what it starts is so many seconds ahead.
    pub fn start_with_clock(&self, line: &str, seconds_ahead: i32) -> Running {
        let mut command = self.command(&self.program);
        // The program `faketime` would wait for the server to end.
        command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
        command.env("FAKETIME", format!("{seconds_ahead:+}")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        self.start_command(command, line)
    }

    fn start_command(&self, mut command: Command, line: &str) -> Running {
        let is_agent = line.starts_with("agent ");
        let output = self.home.join(if is_agent { "agent.out" } else { "command.out" });
        if !is_agent {
            let _ = std::fs::remove_file(&output);
        }
        let file = File::options().create(true).append(true).open(&output).expect("open a command's output");
        command.args(line.split_whitespace());
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("share the output")).stderr(file);
        if is_agent {
            // The kernel shares the processors among sessions, and each server has one of its own too.
            // SAFETY: setsid is a single system call and touches nothing of the parent's.
            unsafe { command.pre_exec(|| nix::unistd::setsid().map(drop).map_err(std::io::Error::from)) };
        }
        Running { child: self.spawn(command), output }
    }

    /// Starts a shell script, in which `isopod` is the program under test.
    pub fn start_script(&self, script: &str) -> Running {
        let output = self.home.join("command.out");
        let _ = std::fs::remove_file(&output);
        let file = File::options().create(true).append(true).open(&output).expect("open a command's output");

        let programs = self.program.parent().expect("the program's directory");
        let mut command = self.command(Path::new("bash"));
        command.args(["-euc", script]).env("PATH", path_with(&[programs, Path::new(TEST_TOOLS)]));
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("share the output")).stderr(file);
        Running { child: self.spawn(command), output }
    }

    /// A command with the machine's environment, for [`Machine::spawn`].
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.home);
        command.env_clear().envs(std::env::var_os("ISOPOD_LOG").map(|level| ("ISOPOD_LOG", level)));
        command
            .env("HOME", &self.home)
            .env("PATH", path_with(&[TEST_TOOLS]))
            .env("ISOPOD_NODE_NAME", self.name);
        command.env("TMPDIR", "/run/tmp");
        match &self.cgroup_root {
            Some(root) => command.env("ISOPOD_CGROUP_ROOT", root),
            None => command.env("ISOPOD_DISABLE_AGENT", "true"),
        };
        command
    }

    pub fn spawn(&self, command: Command) -> Rc<RefCell<Child>> {
        self.boot().spawn(command)
    }

    /// Like [`Machine::file`], but also finds what the machine has mounted since it booted.
    pub fn mounted(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.boot().init()).into()
    }

    /// Those in its network namespace, which containers are not, except for its first process.
    pub fn processes(&self) -> Vec<Pid> {
        let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let init = self.boot().init();
        let own = namespace(init.as_raw()).expect("the machine's namespace");
        all_processes().filter(|pid| *pid != init && namespace(pid.as_raw()).as_ref() == Some(&own)).collect()
    }

    pub fn runs(&self) -> bool {
        !self.processes().is_empty()
    }

    /// Kills its [`Machine::processes`]. Unlike a power cut, this loses nothing that they wrote.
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

    /// Signals all its processes, also those of containers.
    pub fn signal_all(&self, signal: Signal) {
        for pid in self.boot().processes() {
            let _ = kill(pid, signal);
        }
    }

    /// The process of its server or agent.
    pub fn pid(&self) -> Pid {
        let file = format!("/proc/{}/root/run/isopod/isopod.pid", self.boot().init());
        let inside = std::fs::read_to_string(file).expect("read the pid file");
        let is_named = |pid: &Pid| status(*pid).contains(&format!("NSpid:\t{pid}\t{}\n", inside.trim()));
        let pid = self.processes().into_iter().find(is_named).expect("the process of the pid file");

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

    /// Puts a newly installed machine with the same name and address in its place.
    pub fn reinstall(&self) {
        self.lose_power();
        self.end_boot();
        std::fs::remove_dir_all(&self.home).expect("delete the machine's files");
        std::fs::create_dir(&self.home).expect("make a machine's directory");
        self.install();
    }

    pub fn sh(&self, script: &str) {
        self.boot().namespace.sh(script);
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

    pub fn mac_address(&self) -> String {
        format!("02:00:00:00:00:{:02x}", self.number)
    }

    /// The machine has it from [`Machine::lease_ipv6`] until it loses its lease or its power.
    pub fn ipv6_address(&self) -> Ipv6Addr {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x10 + self.number as u16)
    }

    pub fn lease_ipv6(&self) {
        let address = self.ipv6_address();
        self.sh(&format!(
            "ip address add {address}/64 dev eth0 nodad; ip route replace default via 2001:db8::1"
        ));
    }

    /// Gives its [`Machine::processes`] together so many percent of a core, or lifts the limit.
    pub fn limit_processor(&self, percent: Option<u32>) {
        let version_1 = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let (hierarchy, file, unlimited) =
            if version_1 { ("/cpu", "cpu.cfs_quota_us", "-1") } else { ("", "cpu.max", "max") };
        let root = self.cgroup_root.as_ref().expect("the machine has a node");
        let cgroup = PathBuf::from(format!("/sys/fs/cgroup{hierarchy}{root}/limited"));

        std::fs::create_dir_all(&cgroup).expect("make a control group");
        for pid in self.processes() {
            let moved = std::fs::write(cgroup.join("cgroup.procs"), pid.to_string());
            assert!(moved.is_ok() || status(pid).is_empty(), "move a process: {moved:?}");
        }

        // The quota is in microseconds of each tenth of a second.
        let quota = percent.map_or(unlimited.to_owned(), |percent| (percent * 1000).to_string());
        std::fs::write(cgroup.join(file), quota).expect("set a processor quota");
    }

    pub fn pull_cable(&self) {
        sh(&format!("ip link set to-{} down", self.name));
    }

    /// Cuts its member of the store off, while clients still reach its API server.
    pub fn block_peers(&self) {
        self.drop_packets("input", "tcp dport 2380");
        self.drop_packets("input", "tcp sport 2380");
    }

    /// Drops the packets that match at a hook of nftables, until [`Machine::reconnect`].
    pub fn drop_packets(&self, hook: &str, matching: &str) {
        self.sh(&format!(
            "nft 'add table inet wall; add chain inet wall {hook} {{ type filter hook {hook} priority -400; }}; \
             add rule inet wall {hook} {matching} drop'"
        ));
    }

    pub fn reconnect(&self) {
        sh(&format!("ip link set to-{} up", self.name));
        self.sh("nft 'add table inet wall; delete table inet wall'; ip neighbour flush dev eth0");
    }
}

/// The machines lose their power together, and boot again. Isopod is not started.
pub fn cut_power(machines: &[&Machine]) {
    switch_off(machines);
    machines.iter().for_each(|machine| machine.switch_on());
}

/// The machines lose their power together, and stay off.
pub fn switch_off(machines: &[&Machine]) {
    machines.iter().for_each(|machine| machine.lose_power());
    machines.iter().for_each(|machine| machine.end_boot());
}

/// Those of the sandbox.
pub fn all_processes() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").expect("list the processes").flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}

/// Empty if the process is gone.
fn status(pid: Pid) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default()
}

/// Waits until all threads of a process have ended, and with them its locks.
pub fn await_end(pid: Pid) {
    until_true("the end of a process", || {
        let status = status(pid);
        status.is_empty() || status.contains("State:\tZ") && status.contains("Threads:\t1\n")
    });
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.boot.get_mut().is_some() {
            self.lose_power();
            self.end_boot();
        }
    }
}
