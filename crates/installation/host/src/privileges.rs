//! What this process may do to its machine. Root in a container may lack capabilities, or be held back by seccomp,
//! AppArmor or read-only mounts, so the kernel is asked. No question changes anything.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;

use anyhow::{Result, ensure};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{AccessFlags, access, geteuid};

/// The whole message for a user who has left out sudo.
pub const NEEDS_ROOT: &str = "this command needs root. Run it with sudo";

/// The `cgroup_root` of a node whose pods get no cgroups, and so no limits. An ordinary user may have none to give.
pub const NO_CGROUPS: &str = "none";

/// Fails, with the remedy, unless this process may run pods below the cgroup `cgroup_root`.
pub fn check_for_node(cgroup_root: &str) -> Result<()> {
    ensure!(geteuid().is_root(), NEEDS_ROOT);

    let abilities = [
        (may_mount(), "create namespaces and mounts (CAP_SYS_ADMIN)"),
        (may_configure_network(), "configure the network (CAP_NET_ADMIN)"),
        (cgroup_root == NO_CGROUPS || may_create_cgroups(cgroup_root), "write to /sys/fs/cgroup"),
    ];
    let missing =
        Vec::from_iter(abilities.iter().filter(|(is_allowed, _)| !is_allowed).map(|(_, what)| *what));
    ensure!(
        missing.is_empty(),
        "no pod can run here, because even root may not:\n  - {}\n\
         If this is a container, start it with --privileged (in LXC, allow nesting).\n\
         For a control plane without pods, run isopod up with --disable-agent.",
        missing.join("\n  - ")
    );
    Ok(())
}

/// Whether this process may change the interfaces, routes and firewall of its network namespace.
pub fn may_configure_network() -> bool {
    let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) else { return false };

    // The kernel checks the permission first, and then rejects this request for its lack of an address.
    // SAFETY: all zeros are a valid value of this plain structure.
    let request: libc::arpreq = unsafe { std::mem::zeroed() };
    // SAFETY: the socket is open, and the structure outlives the call.
    let outcome = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSARP as _, &request) };
    !is_denied(Errno::result(outcome).map(drop))
}

fn may_mount() -> bool {
    // The namespace ends with the thread.
    let trial = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
    });
    trial.join().is_ok_and(|outcome| !is_denied(outcome))
}

fn may_create_cgroups(cgroup_root: &str) -> bool {
    let top = Path::new("/sys/fs/cgroup");
    let is_unified = top.join("cgroup.controllers").exists();
    let hierarchy = if is_unified { top.to_owned() } else { top.join("memory") };

    // A missing hierarchy is no matter of privileges, and has another remedy.
    let root = hierarchy.join(cgroup_root.trim_matches('/'));
    let parent = root.ancestors().find(|path| path.join("cgroup.procs").exists());
    parent.is_none_or(|parent| !is_denied(access(parent, AccessFlags::W_OK)))
}

fn is_denied(outcome: nix::Result<()>) -> bool {
    matches!(outcome, Err(Errno::EPERM | Errno::EACCES | Errno::EROFS))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;

    use super::*;
    use crate::rerun;

    const CAP_NET_ADMIN: libc::c_ulong = 12;
    const CAP_SYS_ADMIN: libc::c_ulong = 21;

    #[test]
    fn root_without_capabilities_is_refused_with_the_remedy() {
        if rerun::is_child() {
            let refusal = check_for_node("").unwrap_err().to_string();
            for word in ["CAP_NET_ADMIN", "CAP_SYS_ADMIN", "--privileged", "--disable-agent"] {
                assert!(refusal.contains(word), "{refusal}");
            }
            return;
        }
        if !prerequisites::root() {
            return;
        }
        assert!(may_mount() && may_configure_network());

        let mut confined = rerun::this_test();
        // SAFETY: prctl is a single system call, and takes only integers here.
        unsafe {
            confined.pre_exec(|| {
                for capability in [CAP_NET_ADMIN, CAP_SYS_ADMIN] {
                    Errno::result(libc::prctl(libc::PR_CAPBSET_DROP, capability))?;
                }
                Ok(())
            });
        }
        let output = confined.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
