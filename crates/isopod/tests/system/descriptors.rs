//! No process of a node has a descriptor that was not meant for it.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};

use crate::cluster::Cluster;
use crate::machine::output;

const CALLERS_FILE: &str = "callers-lock";

/// Runs `isopod up` as `flock` or a careless script would: with a file left open.
pub fn up_with_an_open_file(cluster: &Cluster) {
    let file = File::create(cluster.directory.join(CALLERS_FILE)).unwrap();
    let mut up = cluster.isopod("up", &[]);
    // SAFETY: fcntl is a single system call and touches nothing of the parent's.
    unsafe { up.pre_exec(move || Ok(fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty())).map(drop)?)) };
    output(&mut up);
}

/// Checks the runtime, the shims, nft, the confined processes and the containers, after [`up_with_an_open_file`].
pub fn assert_none_is_inherited(cluster: &Cluster) {
    let server = PathBuf::from(format!("/proc/{}", cluster.server_pid()));
    let of_server = descriptors(&server);
    assert!(!of_server.is_empty());

    // This also covers the programs that it starts later, such as restic and Helm.
    let inheritable: Vec<_> = of_server.iter().filter(|descriptor| descriptor.survives_exec).collect();
    assert!(inheritable.is_empty(), "the server's children would inherit {inheritable:?}");

    for process in fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()) {
        for Descriptor { target, survives_exec } in descriptors(&process) {
            let is_servers = survives_exec
                && target.to_string_lossy().starts_with("socket:")
                && of_server.iter().any(|descriptor| descriptor.target == target);
            let name = || fs::read_to_string(process.join("comm")).unwrap_or_default();
            assert!(
                !is_servers && target != cluster.directory.join(CALLERS_FILE),
                "{} has inherited {target:?}",
                name().trim()
            );
        }
    }
}

#[derive(Debug)]
struct Descriptor {
    target: PathBuf,
    survives_exec: bool,
}

/// A process's descriptors other than its standard streams.
fn descriptors(process: &Path) -> Vec<Descriptor> {
    let read = |entry: fs::DirEntry| {
        let number = entry.file_name().to_str()?.parse::<u32>().ok().filter(|number| *number > 2)?;
        let info = fs::read_to_string(process.join(format!("fdinfo/{number}"))).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = OFlag::from_bits_retain(i32::from_str_radix(flags.trim(), 8).ok()?);
        Some(Descriptor {
            target: fs::read_link(entry.path()).ok()?,
            survives_exec: !flags.contains(OFlag::O_CLOEXEC),
        })
    };
    fs::read_dir(process.join("fd")).into_iter().flatten().flatten().filter_map(read).collect()
}
