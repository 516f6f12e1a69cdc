//! The run directory records the running server, its startup progress, and what it created on this machine. `up`,
//! `down`, `status` and the other commands rely only on these records.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use atomic_file::Replacement;
use serde::{Deserialize, Serialize};

const LOCK: &str = "isopod.lock";
const PID: &str = "isopod.pid";
pub const RECORD: &str = "isopod.json";
const PROGRESS: &str = "progress.json";
/// The flags that the running server or agent has started with.
pub const FLAGS: &str = "flags.json";
/// The flags of an earlier run, to start with after a restart has failed.
pub const FALLBACK: &str = "fallback.json";
pub(crate) const LEAVING: &str = "leaving";
pub const SILENT_NODES: &str = "silent-nodes.json";
/// Nothing writes this file, but a run directory that outlasts reboots may have it.
const LOST_PODS: &str = "silent-nodes.pods.json";
const CONFINED: &str = "confined";
pub const INGRESS_PROCESS: &str = "isopod-ingress";

/// Everything a server or a node writes into its run directory. `down --purge` deletes these and no other entries.
pub const ENTRIES: &[&str] = &[
    LOCK,
    PID,
    RECORD,
    PROGRESS,
    FLAGS,
    FALLBACK,
    LEAVING,
    SILENT_NODES,
    LOST_PODS,
    CONFINED,
    logging::control::SOCKET,
    "containerd",
    "flannel",
];

/// The resources that a server creates on this machine, recorded before they are created.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    pub data_dir: PathBuf,
    /// The cluster's kubeconfig.
    pub kubeconfig: PathBuf,
    /// The service that the server runs as, and logs to.
    pub unit: Option<String>,
    /// None: a control plane without a node.
    pub node: Option<NodeRecord>,
    pub api_vip: Option<std::net::IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeRecord {
    pub name: String,
    /// None: a containerd that Isopod started.
    pub container_runtime_endpoint: Option<String>,
    pub cgroup_root: String,
    /// It was there before the node, and stays after it.
    pub cgroup_root_existed: bool,
    /// Kernel settings that were off before the node turned them on.
    pub enabled_forwarding: Vec<String>,
}

/// Startup progress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    pub pid: i32,
    pub steps: Vec<Step>,
    /// The latest warning or error in the log of this start.
    pub warning: Option<String>,
    pub ready: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Step {
    pub seconds: f64,
    pub what: String,
}

/// An exclusive lock on a run directory. The kernel releases it when the process exits, even after a crash.
///
/// A process must not open the lock's file a second time: closing any of its handles would free the lock.
pub struct Lock {
    _file: File,
}

impl Lock {
    pub fn take(run_dir: &Path) -> Result<Lock> {
        std::fs::create_dir_all(run_dir).with_context(|| format!("create {}", run_dir.display()))?;
        let path = run_dir.join(LOCK);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            // Whoever can read the file can lock it, and so keep every server from starting.
            .and_then(|file| file.set_permissions(std::fs::Permissions::from_mode(0o600)).map(|()| file))
            .with_context(|| format!("open {}", path.display()))?;
        let mut lock = whole_file(libc::F_WRLCK);
        // SAFETY: the descriptor is open and the structure outlives the call.
        if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &lock) } == 0 {
            return Ok(Lock { _file: file });
        }
        // SAFETY: as above.
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &mut lock) };
        bail!(
            "another isopod (process {}) uses the run directory {}. Stop it with isopod down, or choose other directories \
             with --data-dir and --run-dir",
            lock.l_pid,
            run_dir.display()
        )
    }
}

fn whole_file(kind: i32) -> libc::flock {
    // SAFETY: all zeros are a valid value of this plain structure.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = kind as libc::c_short;
    lock.l_whence = libc::SEEK_SET as libc::c_short;
    lock
}

/// The Isopod server that runs with this run directory, and so holds its lock. Never to be called in a server.
pub fn server(run_dir: &Path) -> Option<i32> {
    let path = run_dir.join(LOCK);
    let Ok(file) = File::open(&path) else {
        // Other users cannot open the file, but may read the kernel's list.
        let inode = path.metadata().ok()?.ino();
        let pid = std::fs::read_to_string(run_dir.join(PID)).ok()?.trim().parse().ok()?;
        return is_listed(&std::fs::read_to_string("/proc/locks").ok()?, pid, inode).then_some(pid);
    };
    let mut lock = whole_file(libc::F_RDLCK);
    // SAFETY: the descriptor is open and the structure outlives the call.
    let answered = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &mut lock) } == 0;
    (answered && lock.l_type != libc::F_UNLCK as libc::c_short && lock.l_pid > 0).then_some(lock.l_pid)
}

/// Whether a list of proc_locks(5) has a write lock of this process on this inode.
fn is_listed(locks: &str, pid: i32, inode: u64) -> bool {
    locks.lines().any(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "POSIX", _, "WRITE", holder, file, ..] => {
            holder == pid.to_string() && file.ends_with(&format!(":{inode}"))
        }
        _ => false,
    })
}

/// The directory of the processes that face the network.
pub fn confined(run_dir: &Path) -> privsep::Directory {
    privsep::Directory::new(run_dir.join(CONFINED))
}

/// Answers `isopod log-level` until the result is dropped. The caller must hold the directory's [`Lock`].
pub fn serve_log_level(run_dir: &Path) -> Option<logging::control::Listener> {
    let listener = logging::control::Listener::start(run_dir);
    if let Err(error) = &listener {
        tracing::warn!(directory = %run_dir.display(), %error, "failed to create the socket for `isopod log-level`; the log level cannot be changed at run time");
    }
    listener.ok()
}

pub fn write_pid(run_dir: &Path) -> Result<()> {
    write(&run_dir.join(PID), format!("{}\n", std::process::id()).as_bytes())
}

/// Writes [`FLAGS`] or [`FALLBACK`]. Only the owner may read them, because flags can be secret.
pub fn write_flags(run_dir: &Path, name: &str, flags: &BTreeMap<String, Vec<String>>) -> Result<()> {
    let path = run_dir.join(name);
    atomic_file::write(&path, serde_json::to_vec(flags)?, 0o600)
        .with_context(|| format!("write {}", path.display()))
}

pub fn read_flags(run_dir: &Path, name: &str) -> Option<BTreeMap<String, Vec<String>>> {
    serde_json::from_slice(&std::fs::read(run_dir.join(name)).ok()?).ok()
}

/// When the running server or agent was started.
pub fn started(run_dir: &Path) -> Option<std::time::SystemTime> {
    run_dir.join(PID).metadata().ok()?.modified().ok()
}

pub fn remove_pid(run_dir: &Path) {
    for name in [PID, PROGRESS, FLAGS] {
        let _ = std::fs::remove_file(run_dir.join(name));
    }
}

impl NodeRecord {
    /// The record of a node that is about to start, with the state of the machine that `down` is to bring back.
    pub fn before_start(
        run_dir: &Path,
        name: String,
        runtime: Option<String>,
        cgroup_root: &str,
    ) -> NodeRecord {
        // An earlier server may have changed the machine for a node that is still running.
        let earlier = Record::read(run_dir).ok().flatten().and_then(|record| record.node);
        NodeRecord {
            cgroup_root_existed: match &earlier {
                Some(node) if node.cgroup_root == cgroup_root => node.cgroup_root_existed,
                _ => crate::node_cleanup::has_cgroup(cgroup_root),
            },
            enabled_forwarding: earlier
                .map_or_else(crate::forwarding::disabled, |node| node.enabled_forwarding),
            name,
            container_runtime_endpoint: runtime,
            cgroup_root: cgroup_root.to_owned(),
        }
    }
}

impl Record {
    /// The record of what this server or agent is about to create on the machine.
    pub fn of_this_process(data_dir: &Path, kubeconfig: &Path, node: Option<NodeRecord>) -> Record {
        let unit = crate::unit::of_process(std::process::id() as i32)
            .filter(|_| crate::notification::has_service_manager());
        Record { data_dir: data_dir.to_owned(), kubeconfig: kubeconfig.to_owned(), unit, node, api_vip: None }
    }

    /// Whether this kernel setting was off before the node of `run_dir` first started.
    pub fn enables_forwarding(run_dir: &Path, setting: &str) -> bool {
        let node = Record::read(run_dir).ok().flatten().and_then(|record| record.node);
        node.is_some_and(|node| node.enabled_forwarding.iter().any(|name| name == setting))
    }

    /// Removes the address that the server may have had when it was killed.
    pub fn remove_api_vip(&self) {
        if let Some(Err(error)) = self.api_vip.map(service_lb::Floating::remove) {
            tracing::warn!(%error, "failed to remove the --api-vip address from the network interface; the address will expire by itself");
        }
    }

    /// What the last server with this run directory recorded.
    pub fn read(run_dir: &Path) -> Result<Option<Record>> {
        let path = run_dir.join(RECORD);
        match std::fs::read(&path) {
            Ok(text) => {
                serde_json::from_slice(&text).map(Some).with_context(|| format!("read {}", path.display()))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
        }
    }

    /// Confined processes of an earlier run go on only if this has a node.
    pub fn write(&self, run_dir: &Path) -> Result<()> {
        let path = run_dir.join(RECORD);
        let next = stage(&path, &serde_json::to_vec_pretty(self)?)?;
        if self.node.is_some() {
            confined(run_dir).tie_to(next.temporary_path())?;
        }
        next.commit_without_sync().with_context(|| format!("write {}", path.display()))
    }

    /// Removes the record. Call it only after everything it lists has been cleaned up.
    pub fn remove(run_dir: &Path) {
        let _ = std::fs::remove_file(run_dir.join(RECORD));
    }
}

impl Progress {
    pub fn read(run_dir: &Path) -> Option<Progress> {
        serde_json::from_slice(&std::fs::read(run_dir.join(PROGRESS)).ok()?).ok()
    }

    pub fn write(&self, run_dir: &Path) -> Result<()> {
        write(&run_dir.join(PROGRESS), &serde_json::to_vec(self)?)
    }
}

fn write(path: &Path, contents: &[u8]) -> Result<()> {
    stage(path, contents)?.commit_without_sync().with_context(|| format!("write {}", path.display()))
}

fn stage(path: &Path, contents: &[u8]) -> Result<Replacement> {
    Replacement::begin(path, 0o644)
        .and_then(|mut replacement| replacement.write_all(contents).map(|()| replacement))
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_server_is_refused_before_it_writes_anything() {
        let directory = tempfile::tempdir().unwrap();
        let lock = directory.path().join(LOCK);
        std::fs::write(&lock, "").unwrap();
        let file = OpenOptions::new().write(true).open(&lock).unwrap();
        // Another process holds the lock: a second one of the same process would always be granted.
        // SAFETY: the child makes system calls only, and never returns.
        let other = unsafe {
            match libc::fork() {
                0 => {
                    libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &whole_file(libc::F_WRLCK));
                    loop {
                        libc::pause();
                    }
                }
                pid => pid,
            }
        };
        assert!(other > 0);
        let held = (0..500).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            server(directory.path()) == Some(other)
        });
        let error = Lock::take(directory.path()).err().map(|error| error.to_string());
        // SAFETY: the child is this test's own and has not been waited for.
        unsafe {
            libc::kill(other, libc::SIGKILL);
            libc::waitpid(other, std::ptr::null_mut(), 0);
        }
        assert!(held);
        assert!(error.as_ref().is_some_and(|error| error.contains(&format!("process {other}"))), "{error:?}");
        assert_eq!(server(directory.path()), None);
        Lock::take(directory.path()).unwrap();
    }

    #[test]
    fn other_users_cannot_take_the_lock_and_still_see_who_holds_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(LOCK);
        std::fs::write(&path, "").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        let _lock = Lock::take(directory.path()).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        let locks =
            "1: POSIX  ADVISORY  WRITE 7 fe:00:112 0 EOF\n2: POSIX  ADVISORY  READ 8 fe:00:112 0 EOF\n";
        for (pid, inode, holds) in [(7, 112, true), (7, 12, false), (8, 112, false)] {
            assert_eq!(is_listed(locks, pid, inode), holds, "{pid} {inode}");
        }
    }
}
