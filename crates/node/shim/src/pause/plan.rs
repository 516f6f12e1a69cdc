//! Decides whether the shim can start a sandbox, and prepares what the new process needs.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sched::CloneFlags;
use nix::sys::resource::Resource;

use super::filter;
use super::spec::{Namespace, Rlimit, Spec, User};
use crate::cgroup::systemd::Scope;

/// What containerd mounts in every sandbox. The pause program uses none of it.
const USUAL_MOUNTS: &str = "/proc /dev /dev/pts /dev/mqueue /dev/shm /sys /etc/resolv.conf";
/// The `kernel.` parameters that belong to an IPC namespace.
const IPC_SYSCTLS: &str = "msgmax msgmnb msgmni sem shmall shmmax shmmni shm_rmid_forced";

/// Why a container is left to the OCI runtime.
type Reason = String;

pub struct Plan {
    pub root: CString,
    pub namespaces: Namespaces,
    pub hostname: String,
    /// Files below `/proc` with their values: sysctls and the OOM score.
    pub parameters: Vec<(CString, String)>,
    /// With the soft and the hard limit.
    pub rlimits: Vec<(Resource, u64, u64)>,
    pub user: User,
    pub cgroup: String,
    pub scope: Option<Scope>,
}

pub struct Namespaces {
    pub new: CloneFlags,
    /// `None` for a pod in the host's network.
    pub network: Option<File>,
}

impl Plan {
    pub fn new(config: &[u8], bundle: &Path, id: &str, systemd_cgroup: bool) -> Result<Plan, Reason> {
        let root = bundle.join("rootfs");
        check_program(&root.join("pause"))?;
        let spec: Spec<'_> =
            serde_json::from_slice(config).map_err(|error| format!("unsupported spec: {error}"))?;
        check_spec(&spec)?;

        let namespaces = Namespaces::new(&spec.linux.namespaces)?;
        require(spec.hostname.is_empty() || namespaces.new.contains(CloneFlags::CLONE_NEWUTS), "hostname")?;

        let mut parameters = Vec::new();
        for (name, value) in spec.linux.sysctl {
            require(namespaces.contain_sysctl(&name), &format!("sysctl {name}"))?;
            parameters.push((c_string(format!("/proc/sys/{}", name.replace('.', "/")).into())?, value));
        }
        if let Some(score) = spec.process.oom_score_adj {
            parameters.push((c"/proc/self/oom_score_adj".into(), score.to_string()));
        }

        // The cleanup kills all that is in the cgroup, so it must be named for this container.
        let path = spec.linux.cgroups_path;
        let scope = Scope::parse(path);
        let cgroup = scope.as_ref().map_or_else(|| path.to_owned(), Scope::path);
        let is_own = path.rsplit(['/', ':']).next() == Some(id);
        require(is_own && scope.is_some() == systemd_cgroup && is_cgroup_path(&cgroup), "cgroup path")?;

        Ok(Plan {
            root: c_string(root.into_os_string().into_vec())?,
            namespaces,
            hostname: spec.hostname,
            parameters,
            rlimits: spec.process.rlimits.iter().map(rlimit).collect::<Result<_, _>>()?,
            user: spec.process.user,
            cgroup,
            scope,
        })
    }
}

/// Whether a path is absolute and normalized, and is not the root.
pub fn is_cgroup_path(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains(char::is_control);
    path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_name))
}

fn require(is_supported: bool, what: &str) -> Result<(), Reason> {
    if is_supported { Ok(()) } else { Err(format!("unsupported {what}")) }
}

fn c_string(bytes: Vec<u8>) -> Result<CString, Reason> {
    CString::new(bytes).map_err(|error| error.to_string())
}

/// The image may be anybody's, so the file is opened only if it is a regular one of the right size.
fn check_program(path: &Path) -> Result<(), Reason> {
    let is_own = pause_program::program().is_some_and(|program| {
        fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.len() == program.len() as u64)
            && fs::read(path).is_ok_and(|bytes| bytes == program)
    });
    if is_own { Ok(()) } else { Err("the image does not have Isopod's pause program".into()) }
}

fn check_spec(spec: &Spec<'_>) -> Result<(), Reason> {
    let Spec { process, linux, annotations, .. } = spec;
    require(spec.oci_version.starts_with("1."), "version")?;

    // Other annotations may be instructions to the runtime. One of them marks a shared process namespace.
    let kind = annotations.get("io.kubernetes.cri.container-type");
    require(kind.is_some_and(|kind| kind == "sandbox"), "container type")?;
    for name in annotations.keys() {
        require(name.starts_with("io.kubernetes.cri."), &format!("annotation {name}"))?;
    }

    require(process.args == ["/pause"] && process.cwd == "/", "command")?;
    require(process.no_new_privileges, "privileges")?;
    // To the kernel, the largest ID means "stay root".
    let mut ids = [&process.user.uid, &process.user.gid].into_iter().chain(&process.user.additional_gids);
    require(ids.all(|id| i32::try_from(*id).is_ok()), "user or group")?;

    require(spec.root.path == "rootfs" && spec.root.readonly, "root")?;
    require(
        spec.mounts.iter().all(|mount| USUAL_MOUNTS.split(' ').any(|path| path == mount.destination)),
        "mount",
    )?;
    let is_absent = |path: &&str| path.starts_with("/proc/") || path.starts_with("/sys/");
    require(linux.masked_paths.iter().all(is_absent), "masked path")?;

    require(linux.resources.cpu.shares == 2, "CPU shares")?;
    require(linux.seccomp.as_ref().is_none_or(filter::is_within), "seccomp profile")
}

fn rlimit(limit: &Rlimit<'_>) -> Result<(Resource, u64, u64), Reason> {
    let resource = match limit.r#type {
        "RLIMIT_CORE" => Resource::RLIMIT_CORE,
        "RLIMIT_MEMLOCK" => Resource::RLIMIT_MEMLOCK,
        "RLIMIT_NOFILE" => Resource::RLIMIT_NOFILE,
        "RLIMIT_NPROC" => Resource::RLIMIT_NPROC,
        other => return Err(format!("unsupported limit {other}")),
    };
    Ok((resource, limit.soft, limit.hard))
}

impl Namespaces {
    fn new(listed: &[Namespace<'_>]) -> Result<Namespaces, Reason> {
        let mut new = CloneFlags::empty();
        let mut network = None;
        for namespace in listed {
            match (namespace.r#type, namespace.path) {
                ("pid", None) => new |= CloneFlags::CLONE_NEWPID,
                ("mount", None) => new |= CloneFlags::CLONE_NEWNS,
                ("ipc", None) => new |= CloneFlags::CLONE_NEWIPC,
                ("uts", None) => new |= CloneFlags::CLONE_NEWUTS,
                ("cgroup", None) => new |= CloneFlags::CLONE_NEWCGROUP,
                ("network", Some(path)) if path.starts_with('/') => {
                    network =
                        open_network(path).map_err(|error| format!("failed to open {path}: {error}"))?;
                }
                (other, _) => return Err(format!("unsupported {other} namespace")),
            }
        }

        require(new.contains(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS), "host namespace")?;
        Ok(Namespaces { new, network })
    }

    /// Whether a sysctl belongs to a namespace that the pod does not share with the host.
    fn contain_sysctl(&self, name: &str) -> bool {
        let has_ipc = self.new.contains(CloneFlags::CLONE_NEWIPC);
        let parts: Vec<&str> = name.split('.').collect();
        let is_contained = match parts[..] {
            ["net", _, ..] => self.network.is_some(),
            ["fs", "mqueue", _] => has_ipc,
            ["kernel", "domainname"] => self.new.contains(CloneFlags::CLONE_NEWUTS),
            ["kernel", name] => has_ipc && IPC_SYSCTLS.split(' ').any(|known| known == name),
            _ => false,
        };
        is_contained && parts.iter().all(|part| !part.is_empty() && !part.contains('/'))
    }
}

/// Returns `None` if the path leads to the shim's own network namespace.
fn open_network(path: &str) -> io::Result<Option<File>> {
    let file = File::open(path)?;
    let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    let is_own = identity(file.metadata()?) == identity(fs::metadata("/proc/thread-self/ns/net")?);
    Ok((!is_own).then_some(file))
}
