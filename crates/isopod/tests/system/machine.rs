//! A network namespace that serves as a machine: its own interfaces, routes and nftables, joined to the sandbox by a pair of
//! virtual interfaces. The sandbox's end is the outside world.

use std::ffi::OsStr;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

const BRIDGE: &str = "switch";

pub struct Machine {
    name: String,
    namespace: File,
    /// The machine's address.
    pub address: Ipv4Addr,
}

/// The network between the machines of a sandbox, whose own end acts as the outside world.
pub struct Network;

/// In a range that is set aside for documentation.
fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, number)
}

/// The bridge's end of a machine's cable.
fn link(number: u8) -> String {
    format!("to-{number}")
}

/// The same for every interface that gets the address of this number. The neighbours remember an earlier machine's, and
/// would send to it for up to a minute; and a bridge without one of its own changes it with its ports.
fn hardware_address(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

impl Network {
    pub fn new() -> Network {
        ip(&["link", "add", BRIDGE, "address", &hardware_address(1), "type", "bridge"]);
        ip(&["address", "add", &format!("{}/29", address(1)), "dev", BRIDGE]);
        ip(&["link", "set", BRIDGE, "up"]);
        Network
    }

    /// Adds a machine; `number` is 1 to 5.
    pub fn add(&self, number: u8) -> Machine {
        let name = format!("machine-{number}");
        let link = link(number);
        let gateway = address(1);
        let address = address(number + 1);

        // An earlier machine's interface disappears shortly after its namespace.
        let _ = Command::new("ip").args(["link", "delete", &link]).stderr(Stdio::null()).status();
        ip(&["netns", "add", &name]);
        ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &name]);
        ip(&["link", "set", &link, "master", BRIDGE, "up"]);
        ip(&["-n", &name, "link", "set", "lo", "up"]);
        ip(&["-n", &name, "address", "add", &format!("{address}/29"), "dev", "eth0"]);
        ip(&["-n", &name, "link", "set", "eth0", "address", &hardware_address(number + 1), "up"]);
        ip(&["-n", &name, "route", "add", "default", "via", &gateway.to_string()]);

        let namespace = File::open(format!("/run/netns/{name}")).expect("open the namespace");
        Machine { name, namespace, address }
    }

    /// Pulls a machine's cable, or puts it back.
    pub fn cut(&self, number: u8, cut: bool) {
        ip(&["link", "set", &link(number), if cut { "down" } else { "up" }]);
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
