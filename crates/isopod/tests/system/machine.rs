//! A network namespace that serves as a machine: its own interfaces, routes and nftables, joined to this host by a pair of
//! virtual interfaces. The host's end is the outside world.

use std::ffi::OsStr;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

/// The name prefix of everything a test run creates; the PID follows.
pub const PREFIX: &str = "isopod-test-";

pub struct Machine {
    name: String,
    namespace: File,
    /// The machine's address.
    pub address: Ipv4Addr,
}

/// The network between the machines of a test run; the host's end acts as the outside world.
pub struct Network {
    run: u32,
    /// The first three octets of the machines' addresses.
    range: [u8; 3],
}

/// Ranges set aside for documentation.
const RANGES: [[u8; 3]; 3] = [[192, 0, 2], [198, 51, 100], [203, 0, 113]];

/// One in which this host has no address, except for other test runs: machines must not have the host's own.
fn free_range() -> [u8; 3] {
    let addresses = output(Command::new("ip").args(["-4", "-o", "address"]));
    let own: Vec<&str> = addresses.lines().filter(|line| !line.contains(" isob")).collect();
    let is_free = |[a, b, c]: &[u8; 3]| !own.iter().any(|line| line.contains(&format!(" {a}.{b}.{c}.")));
    RANGES.into_iter().find(is_free).expect("a range in which this host has no address")
}

/// The same for every interface that gets the address of this number. The neighbours remember an earlier machine's, and
/// would send to it for up to a minute; and a bridge without one of its own changes it with its ports.
fn hardware_address(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

impl Network {
    pub fn new() -> Network {
        let network = Network { run: std::process::id(), range: free_range() };
        let bridge = network.bridge();
        ip(&["link", "add", &bridge, "address", &hardware_address(1), "type", "bridge"]);
        ip(&["address", "add", &format!("{}/29", network.address(1)), "dev", &bridge]);
        ip(&["link", "set", &bridge, "up"]);
        network
    }

    /// The network left behind by an earlier test run.
    pub fn left_by(run: u32) -> Network {
        Network { run, range: free_range() }
    }

    fn bridge(&self) -> String {
        format!("isob{}", self.run)
    }

    /// Eight addresses for each test run.
    fn address(&self, number: u8) -> Ipv4Addr {
        let [a, b, c] = self.range;
        Ipv4Addr::new(a, b, c, (self.run % 32) as u8 * 8 + number)
    }

    fn machine_name(&self, number: u8) -> String {
        format!("{PREFIX}{}-{number}", self.run)
    }

    /// Adds a machine; `number` is 1 to 5.
    pub fn add(&self, number: u8) -> Machine {
        let (name, link) = (self.machine_name(number), format!("iso{}-{number}", self.run));
        let address = self.address(number + 1);
        // An earlier machine's interface disappears shortly after its namespace.
        let _ = Command::new("ip").args(["link", "delete", &link]).stderr(Stdio::null()).status();
        ip(&["netns", "add", &name]);
        ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &name]);
        ip(&["link", "set", &link, "master", &self.bridge(), "up"]);
        ip(&["-n", &name, "link", "set", "lo", "up"]);
        ip(&["-n", &name, "address", "add", &format!("{address}/29"), "dev", "eth0"]);
        ip(&["-n", &name, "link", "set", "eth0", "address", &hardware_address(number + 1), "up"]);
        ip(&["-n", &name, "route", "add", "default", "via", &self.address(1).to_string()]);
        self.find(number).expect("open the namespace")
    }

    /// Pulls a machine's cable, or puts it back.
    pub fn cut(&self, number: u8, cut: bool) {
        let link = format!("iso{}-{number}", self.run);
        ip(&["link", "set", &link, if cut { "down" } else { "up" }]);
    }

    /// A machine that was added before.
    pub fn find(&self, number: u8) -> Option<Machine> {
        let name = self.machine_name(number);
        let namespace = File::open(format!("/run/netns/{name}")).ok()?;
        Some(Machine { name, namespace, address: self.address(number + 1) })
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["link", "delete", &self.bridge()]).stderr(Stdio::null()).status();
    }
}

impl Machine {
    /// Runs `work` on a thread whose sockets belong to the machine.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            nix::sched::setns(self.namespace.as_fd(), nix::sched::CloneFlags::CLONE_NEWNET)
                .expect("enter the namespace");
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// A command that runs on the machine.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let namespace = self.namespace.try_clone().expect("another handle of the namespace");
        let mut command = Command::new(program);
        // SAFETY: setns is a single system call and touches nothing of the parent's.
        unsafe {
            command.pre_exec(move || {
                nix::sched::setns(namespace.as_fd(), nix::sched::CloneFlags::CLONE_NEWNET)
                    .map_err(std::io::Error::from)
            });
        }
        command
    }

    /// Names of the machine's interfaces.
    pub fn interfaces(&self) -> Vec<String> {
        let text = output(self.command("ip").args(["-o", "link"]));
        text.lines()
            .filter_map(|l| l.split_whitespace().nth(1))
            .map(|n| n.trim_end_matches(':').split('@').next().unwrap_or(n).to_owned())
            .collect()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The veth pair is deleted with the namespace.
        let _ = Command::new("ip").args(["netns", "delete", &self.name]).status();
    }
}

fn ip(arguments: &[&str]) {
    output(Command::new("ip").args(arguments));
}

/// Runs a command; panics with its output if it fails.
pub fn output(command: &mut Command) -> String {
    match try_output(command) {
        Ok(text) => text,
        Err(why) => panic!("{why}"),
    }
}

/// Standard output, or why it failed.
pub fn try_output(command: &mut Command) -> Result<String, String> {
    let shown = format!("{command:?}").replace('"', "");
    let Output { status, stdout, stderr } = command.output().map_err(|e| format!("{shown}: {e}"))?;
    let stdout = String::from_utf8_lossy(&stdout).into_owned();
    if status.success() {
        return Ok(stdout);
    }
    Err(format!("{shown}: {status}\n{stdout}{}", String::from_utf8_lossy(&stderr)))
}
