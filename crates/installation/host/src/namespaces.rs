//! Simulated machines: network, mount and UTS namespaces, pinned by files so that they outlive their processes.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};

use anyhow::{Context, Result, anyhow};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, CpuSet, sched_getaffinity, sched_setaffinity, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, statfs};
use nix::unistd::Pid;

const NONE: Option<&str> = None;

/// The directory whose files pin the namespaces of a cluster's machines.
pub struct NamespaceDir {
    directory: PathBuf,
}

/// Setup that runs in the new namespaces before a machine is used.
type Prepare = Arc<dyn Fn() -> Result<()> + Send + Sync>;

impl NamespaceDir {
    pub fn new(directory: PathBuf) -> NamespaceDir {
        NamespaceDir { directory }
    }

    /// Prepares the directory for pinning namespaces: its mounts must not propagate back into them.
    pub fn prepare(&self) -> Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        if is_mount_point(&self.directory)? {
            return Ok(());
        }
        let context = || format!("prepare {}", self.directory.display());
        let directory = Some(&self.directory);
        mount(directory, &self.directory, NONE, MsFlags::MS_BIND, NONE).with_context(context)?;
        mount(NONE, &self.directory, NONE, MsFlags::MS_PRIVATE, NONE).with_context(context)
    }

    /// Creates only a network namespace.
    pub fn make_network(&self, name: &str) -> Result<Machine> {
        self.make(name, CloneFlags::CLONE_NEWNET, Arc::new(|| Ok(())))
    }

    /// Creates a machine with the host name `name`. `mount_files` runs in its namespaces, where it still sees the host's
    /// files, and may run more than once.
    pub fn make_machine(
        &self,
        name: &str,
        mount_files: impl Fn() -> Result<()> + Send + Sync + 'static,
    ) -> Result<Machine> {
        let (host_name, directory) = (name.to_owned(), self.directory.clone());
        let all = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS;
        let prepare = move || {
            // Mounts propagate from the host, but not back to it.
            mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)
                .context("separate the mounts")?;
            // Otherwise this machine would pin the namespaces of earlier ones.
            umount2(&directory, MntFlags::MNT_DETACH).context("unmount the other nodes' namespaces")?;
            nix::unistd::sethostname(&host_name).context("set the host name")?;

            mount_files()?;

            // Pods may request mount propagation.
            mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SHARED, NONE).context("share the mounts")
        };
        self.make(name, all, Arc::new(prepare))
    }

    fn make(&self, name: &str, kinds: CloneFlags, prepare: Prepare) -> Result<Machine> {
        let mut outcome = self.try_make(name, kinds, prepare.clone(), None);
        // A mount namespace older than the enclosing one cannot be pinned. Linux 6.18 infers age from IDs allocated in
        // per-CPU ranges; the CPU that created the enclosing namespace yields higher IDs.
        for processor in processors() {
            let Err(error) = &outcome else { break };
            if error.downcast_ref::<Errno>() != Some(&Errno::EINVAL) {
                break;
            }
            outcome = self.try_make(name, kinds, prepare.clone(), Some(processor));
        }
        outcome.with_context(|| format!("create the namespaces of node {name}"))?;
        self.find(name).with_context(|| format!("open the namespaces of node {name}"))
    }

    /// Creates the namespaces, optionally on a given CPU. Cleans up on failure.
    fn try_make(
        &self,
        name: &str,
        kinds: CloneFlags,
        prepare: Prepare,
        processor: Option<usize>,
    ) -> Result<()> {
        // A dedicated thread enters the new namespaces and exits once they are pinned.
        let (made, is_made) = mpsc::channel();
        let (kept, is_kept) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            let stay = processor.map_or(Ok(()), stay_on);
            let outcome =
                stay.and_then(|()| unshare(kinds)).context("make namespaces").and_then(|()| prepare());
            let _ = made.send(outcome.map(|()| nix::unistd::gettid()));
            let _ = is_kept.recv();
        });
        let thread_id = is_made.recv().context("the thread that creates namespaces exited").and_then(|id| id);
        let outcome = thread_id.and_then(|id| {
            for kind in KINDS.iter().filter(|k| kinds.contains(k.flag)) {
                let file = self.file(name, kind);
                File::create(&file).with_context(|| format!("make {}", file.display()))?;
                let namespace = format!("/proc/self/task/{id}/ns/{}", kind.name);
                mount(Some(namespace.as_str()), &file, NONE, MsFlags::MS_BIND, NONE)
                    .with_context(|| format!("keep a namespace at {}", file.display()))?;
            }
            Ok(())
        });
        drop(kept);
        let _ = thread.join();
        if outcome.is_err() {
            self.remove_machine(name);
        }
        outcome
    }

    fn file(&self, name: &str, kind: &Kind) -> PathBuf {
        self.directory.join(format!("{name}.{}", kind.name))
    }

    /// Finds an existing machine.
    pub fn find(&self, name: &str) -> Option<Machine> {
        let mut namespaces = Vec::new();
        for kind in &KINDS {
            let path = self.file(name, kind);
            if is_namespace(&path) {
                namespaces.push((File::open(path).ok()?, kind.flag));
            }
        }
        (!namespaces.is_empty()).then(|| Machine { network: self.file(name, &KINDS[0]), namespaces })
    }

    /// Unpins one machine, which is destroyed when its last process exits.
    pub fn remove_machine(&self, name: &str) {
        KINDS.iter().for_each(|kind| release(&self.file(name, kind)));
    }

    /// Unpins all machines. Each is destroyed when its last process exits.
    pub fn remove(&self) -> Result<()> {
        for entry in std::fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            release(&entry.path());
        }
        let _ = umount2(&self.directory, MntFlags::MNT_DETACH);
        match std::fs::remove_dir(&self.directory) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("remove {}", self.directory.display()))
            }
            _ => Ok(()),
        }
    }
}

fn release(file: &Path) {
    let _ = umount2(file, MntFlags::MNT_DETACH);
    let _ = std::fs::remove_file(file);
}

fn stay_on(processor: usize) -> nix::Result<()> {
    let mut only = CpuSet::new();
    only.set(processor)?;
    sched_setaffinity(Pid::from_raw(0), &only)
}

/// The CPUs that this process may run on.
fn processors() -> Vec<usize> {
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap_or_default();
    (0..CpuSet::count()).filter(|n| allowed.is_set(*n).unwrap_or(false)).collect()
}

struct Kind {
    name: &'static str,
    flag: CloneFlags,
}

/// In order of entry: after the mount namespace is entered, the other namespace files are unreachable.
const KINDS: [Kind; 3] = [
    Kind { name: "net", flag: CloneFlags::CLONE_NEWNET },
    Kind { name: "uts", flag: CloneFlags::CLONE_NEWUTS },
    Kind { name: "mnt", flag: CloneFlags::CLONE_NEWNS },
];

pub struct Machine {
    namespaces: Vec<(File, CloneFlags)>,
    /// The network namespace's file, for use with `ip`.
    pub network: PathBuf,
}

impl Machine {
    /// Does `work` on the machine, in a thread of its own. Sockets that it opens stay in the machine's network.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let inside = || {
            // Threads share their root and working directory, unless one asks for its own.
            unshare(CloneFlags::CLONE_FS)?;
            for (file, flag) in &self.namespaces {
                setns(file.as_fd(), *flag)?;
            }
            work()
        };

        let outcome = std::thread::scope(|scope| scope.spawn(inside).join());
        outcome.map_err(|_| anyhow!("the thread that entered a node has panicked"))?
    }

    /// The processes in the machine's network namespace. Pods with a network of their own are not among them.
    pub fn processes(&self) -> Result<Vec<i32>> {
        let ids =
            std::fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let is_inside =
            |id: &i32| mounts::is_same_file(Path::new(&format!("/proc/{id}/ns/net")), &self.network);
        Ok(ids.filter(is_inside).collect())
    }

    /// A command that runs on the machine.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        self.command_in(CloneFlags::all(), program)
    }

    /// A command that runs in the machine's network, with the host's files.
    pub fn network_command(&self, program: impl AsRef<OsStr>) -> Result<Command> {
        self.command_in(CloneFlags::CLONE_NEWNET, program)
    }

    fn command_in(&self, kinds: CloneFlags, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut namespaces = Vec::new();
        for (file, flag) in self.namespaces.iter().filter(|(_, flag)| kinds.contains(*flag)) {
            namespaces.push((file.try_clone()?, *flag));
        }
        // Entering a mount namespace resets the working directory, which relative paths in the arguments depend on.
        let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
        let mut command = Command::new(program);
        // SAFETY: unshare, setns and chdir are single system calls, and the files were opened before.
        unsafe {
            command.pre_exec(move || {
                // A command that replaces this process still shares its root with other threads here.
                unshare(CloneFlags::CLONE_FS)?;
                for (file, flag) in &namespaces {
                    setns(file.as_fd(), *flag)?;
                }
                let _ = nix::unistd::chdir(&directory);
                Ok(())
            });
        }
        Ok(command)
    }
}

fn is_namespace(path: &Path) -> bool {
    statfs(path).is_ok_and(|status| status.filesystem_type() == NSFS_MAGIC)
}

fn is_mount_point(path: &Path) -> Result<bool> {
    Ok(crate::node_cleanup::mounts()?.iter().any(|mounted| mounted == path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rerun;

    /// Linux 6.18 allocates namespace IDs per CPU, so a new namespace may appear older than the enclosing one.
    #[test]
    fn machines_are_made_whatever_processor_made_the_mounts_around() {
        if !prerequisites::root() {
            return;
        }
        if rerun::is_child() {
            make_machines();
            return;
        }
        let anywhere = sched_getaffinity(Pid::from_raw(0)).unwrap();
        for processor in processors() {
            let mut within = rerun::this_test();
            // SAFETY: each of these is a single system call.
            unsafe {
                within.pre_exec(move || {
                    stay_on(processor)?;
                    unshare(CloneFlags::CLONE_NEWNS)?;
                    sched_setaffinity(Pid::from_raw(0), &anywhere)?;
                    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
                    Ok(())
                });
            }
            let output = within.output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
    }

    fn make_machines() {
        let directory = tempfile::tempdir().unwrap();
        let namespace_dir = NamespaceDir::new(directory.path().join("machines"));
        namespace_dir.prepare().unwrap();
        for n in 0..16 {
            namespace_dir.make_machine(&format!("machine-{n}"), || Ok(())).unwrap();
        }
        namespace_dir.remove().unwrap();
    }
}
