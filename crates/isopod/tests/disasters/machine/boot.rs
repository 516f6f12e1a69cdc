//! What a machine has only until its power fails: processes, mounts, `/run`, control groups, a network and a boot ID.

use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testkit::netns::Namespace;

use crate::sandbox::cgroups::cgroups_below;
use crate::waiting::until_true;

/// The directories that are on a machine's disk.
pub const ON_DISK: [&str; 6] = ["etc/isopod", "etc/cni", "opt/cni", "srv", "var/lib", "var/log"];

/// The overlays keep new mount points off the host.
const MOUNTS: &str = r#"
mount -n -t proc proc /proc
mount -n -t tmpfs -o mode=755 tmpfs /run
mkdir -m 1777 /run/tmp
mount -n -t tmpfs tmpfs /dev/shm
for top in etc opt; do
    mkdir -p /run/boot/$top /run/boot/$top.work
    mount -n -t overlay -o lowerdir=/$top,upperdir=/run/boot/$top,workdir=/run/boot/$top.work overlay /$top
done
for path in $on_disk; do
    mkdir -p /$path
    mount -n --bind "$disk/$path" /$path
done
cp --remove-destination "$disk/etc/machine-id" "$disk/etc/resolv.conf" /etc
cat /proc/sys/kernel/random/uuid >/run/boot/id
mount -n --bind /run/boot/id /proc/sys/kernel/random/boot_id
mount -n --make-rshared /
"#;

pub struct Boot {
    /// Its thread is in all namespaces of the machine.
    pub namespace: Namespace,
    init: Child,
    /// The first process cannot end until the test has reaped these.
    commands: Vec<Rc<RefCell<Child>>>,
}

impl Boot {
    pub fn new(host_name: &'static str, disk: &Path) -> Boot {
        let namespace = Namespace::new();
        let init = namespace.run(move || {
            let kinds = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWUTS;
            unshare(kinds).expect("make a machine's namespaces");
            let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
            mount(None::<&str>, "/", None::<&str>, private, None::<&str>).expect("make the mounts private");
            nix::unistd::sethostname(host_name).expect("set the host name");

            // Bash reaps orphans while it waits for input that never comes.
            Command::new("bash").args(["-c", "read"]).stdin(Stdio::piped()).spawn()
        });
        let init = init.expect("start a machine's first process");

        namespace.sh(&format!("disk='{}' on_disk='{}'{MOUNTS}", disk.display(), ON_DISK.join(" ")));
        Boot { namespace, init, commands: Vec::new() }
    }

    pub fn init(&self) -> Pid {
        Pid::from_raw(self.init.id() as i32)
    }

    pub fn spawn(&mut self, mut command: Command) -> Rc<RefCell<Child>> {
        let child = self.namespace.run(move || command.spawn()).expect("start a command");
        let child = Rc::new(RefCell::new(child));
        self.commands.push(child.clone());
        child
    }

    /// All but the first process, also those of containers. Parents come before their children.
    pub fn processes(&self) -> Vec<Pid> {
        let running =
            self.commands.iter().filter(|command| matches!(command.borrow_mut().try_wait(), Ok(None)));
        let mut pending: Vec<Pid> =
            running.map(|command| Pid::from_raw(command.borrow().id() as i32)).collect();
        pending.extend(children(self.init()));

        let mut found = Vec::new();
        while let Some(pid) = pending.pop() {
            pending.extend(children(pid));
            found.push(pid);
        }
        found
    }

    /// Kills all processes, also those of containers, and removes the control groups.
    pub fn end(mut self, cgroup_root: Option<&str>) {
        let cgroups = || cgroup_root.map(cgroups_below).unwrap_or_default();

        // Killing the first process would end all others too, but their CPU time would not count as the test's.
        until_true("the end of a machine's processes", || {
            self.commands.retain(|command| {
                let mut command = command.borrow_mut();
                let _ = command.kill();
                command.try_wait().expect("ask for a command's status").is_none()
            });
            let orphans = children(self.init());
            for pid in &orphans {
                let _ = kill(*pid, Signal::SIGKILL);
            }

            // With cgroup v1, a pod that a backup has frozen cannot die.
            for cgroup in cgroups() {
                let _ = fs::write(cgroup.join("freezer.state"), "THAWED");
            }
            self.commands.is_empty() && orphans.is_empty()
        });
        self.init.kill().and_then(|()| self.init.wait()).expect("end a machine's first process");

        until_true("the removal of a machine's control groups", || {
            cgroups().iter().rev().all(|cgroup| fs::remove_dir(cgroup).is_ok())
        });
    }
}

fn children(parent: Pid) -> Vec<Pid> {
    let line = format!("PPid:\t{parent}\n");
    super::all_processes().filter(|pid| super::status(*pid).contains(&line)).collect()
}
