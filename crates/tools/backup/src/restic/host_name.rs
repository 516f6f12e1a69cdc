//! The host name under which Isopod runs restic, such as `pi-3f9a1c20-be7710d4.lan`.
//!
//! Restic takes a lock for stale if the lock has its own host name, and no process has the lock's process ID. That is
//! wrong between two machines or containers of one name. So restic gets a name that also stands for this installation,
//! and for the boot and PID namespace in which its process ID is valid.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nix::unistd::{gethostname, sethostname};
use recovery::volumes::short_hash;

const NAME_BYTES_MAX: usize = 64;
const HASH_CHARS: usize = 8;

#[derive(Clone, Debug, PartialEq)]
pub struct HostName {
    /// Stands for the data directory on this machine. It outlasts a reboot.
    pub installation: String,
    /// Stands for the boot and the PID namespace.
    pub processes: String,
    pub text: String,
}

impl HostName {
    /// The name for the installation that has `state_dir`. `None` if this process may not give a program a host name,
    /// which needs root.
    pub fn own(state_dir: &Path) -> Option<HostName> {
        // Machines that were cloned from one image have the same machine ID.
        let machine = fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let directory = fs::metadata(state_dir).ok().map(|found| (found.ino(), found.created().ok()));
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let namespace = fs::read_link("/proc/self/ns/pid").ok()?;

        let name = HostName::new(
            &gethostname().ok()?.to_string_lossy(),
            &short_hash(&[&machine, &format!("{directory:?}")])[..HASH_CHARS],
            &short_hash(&[&boot, &namespace.to_string_lossy()])[..HASH_CHARS],
        );

        // The namespace of this trial ends with its thread.
        let trial = std::thread::scope(|scope| scope.spawn(|| enter(&name.text)).join());
        matches!(trial, Ok(Ok(()))).then_some(name)
    }

    /// Keeps the `machine`'s name for whoever reads a lock, and its domain because resolvers search that by default.
    pub fn new(machine: &str, installation: &str, processes: &str) -> HostName {
        let (label, domain) = machine.split_at(machine.find('.').unwrap_or(machine.len()));
        let hashes = format!("-{installation}-{processes}");
        let domain = if hashes.len() + domain.len() < NAME_BYTES_MAX { domain } else { "" };

        let room = NAME_BYTES_MAX - hashes.len() - domain.len();
        let label: String = label.chars().filter(char::is_ascii).take(room).collect();
        HostName {
            installation: installation.to_owned(),
            processes: processes.to_owned(),
            text: format!("{label}{hashes}{domain}"),
        }
    }

    /// Reads the host name of a lock. `None` if it does not have this form.
    pub fn parse(text: &str) -> Option<HostName> {
        let mut parts = text.split('.').next()?.rsplit('-').map(str::to_owned);
        let (processes, installation) = (parts.next()?, parts.next()?);
        Some(HostName { installation, processes, text: text.to_owned() })
    }

    /// Makes the program see this name as that of its host.
    pub fn apply_to(&self, command: &mut Command) {
        let name = self.text.clone();
        // SAFETY: these are plain system calls, which allocate nothing.
        unsafe { command.pre_exec(move || Ok(enter(&name)?)) };
    }
}

/// Gives the calling thread a host name of its own.
fn enter(name: &str) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWUTS)?;
    sethostname(name)
}

/// Wraps `command` so that its program runs in an empty PID namespace, and so finds every other process ID unused.
pub fn without_other_processes(command: &Command) -> Command {
    // Only the children of a process enter its new PID namespace, so the shell must not replace itself.
    let mut shell = Command::new("sh");
    shell.args(["-c", r#""$@"; exit $?"#, "sh"]).arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }

    // SAFETY: this is a plain system call, which allocates nothing.
    unsafe { shell.pre_exec(|| Ok(unshare(CloneFlags::CLONE_NEWPID)?)) };
    shell
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_the_machines_domain_and_fits_the_kernels_limit() {
        let long = "a".repeat(60);
        for (machine, expected) in [
            ("pi", "pi-11111111-22222222".to_owned()),
            ("pi-4.home-net.lan", "pi-4-11111111-22222222.home-net.lan".to_owned()),
            (&format!("{long}.lan"), format!("{long:.42}-11111111-22222222.lan")),
            (&format!("pi.{long}"), "pi-11111111-22222222".to_owned()),
        ] {
            let name = HostName::new(machine, "11111111", "22222222");

            assert_eq!(name.text, expected);
            assert_eq!(HostName::parse(&expected), Some(name));
        }
    }
}
