//! Starts a sandbox's pause process without the OCI runtime, which would take longer for it than for a container.
//!
//! Only Isopod's own pause program is started this way, and only from a spec that is understood in full. That program
//! needs nothing, so it gets less than its spec grants: no capabilities, no descriptors, no mounts except a read-only
//! root, and a handful of system calls, none of which opens a file or a device.

mod filter;
mod plan;
mod process;
mod spec;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::path::Path;

use crate::cgroup::{Cgroup, systemd};
use plan::Plan;
use process::Child;

/// A file in the bundle with the path of the process's cgroup and a newline. It is written before the cgroup is
/// created, and the process exits with the shim until it is in that cgroup. So the file leads to all that a killed
/// shim leaves behind.
const RECORD: &str = "pause-cgroup";

/// What became of a container that might be a sandbox.
#[derive(Debug)]
pub enum Outcome {
    /// The pause program runs with this PID, as a child of the caller.
    Started(i32),
    /// The container needs the OCI runtime, for this reason.
    LeftToRuntime(String),
    /// The start failed and was undone, so the OCI runtime may try.
    Failed(io::Error),
}

/// Starts the pause process of a bundle whose root is mounted. The program is executed at once, so that no copy of
/// the shim waits in the pod's namespaces.
pub fn create(bundle: &Path, id: &str, systemd_cgroup: bool) -> io::Result<Outcome> {
    let config = fs::read(bundle.join("config.json"))?;
    let plan = match Plan::new(&config, bundle, id, systemd_cgroup) {
        Ok(plan) => plan,
        Err(reason) => return Ok(Outcome::LeftToRuntime(reason)),
    };

    match start(&plan, bundle) {
        Ok(pid) => Ok(Outcome::Started(pid)),
        Err(error) => {
            if clean_up(bundle)? {
                fs::remove_file(bundle.join(RECORD))?;
            }
            Ok(Outcome::Failed(error))
        }
    }
}

fn start(plan: &Plan, bundle: &Path) -> io::Result<i32> {
    let cgroup = Cgroup::at(&plan.cgroup)?;
    if !cgroup.processes()?.is_empty() {
        return Err(io::Error::other(format!("the cgroup {} is in use", plan.cgroup)));
    }
    let child = Child::spawn(plan)?;
    fs::write(bundle.join(RECORD), format!("{}\n", plan.cgroup))?;

    if let Some(scope) = &plan.scope {
        scope.start(child.pid())?;
        if !cgroup.processes()?.contains(&child.pid()) {
            return Err(io::Error::other(format!("systemd did not move the process to {}", plan.cgroup)));
        }
    }
    // With version 1, systemd manages only some of the hierarchies.
    if plan.scope.is_none() || !cgroup.is_unified() {
        cgroup.create()?;
        cgroup.restrict()?;
        cgroup.add(child.pid())?;
    }

    child.execute()
}

/// Kills the bundle's pause process and removes its cgroup, as far as they exist. Returns false if the container is
/// the OCI runtime's.
pub fn clean_up(bundle: &Path) -> io::Result<bool> {
    let record = match fs::read_to_string(bundle.join(RECORD)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        record => record?,
    };

    // A record that was cut short could name a parent cgroup. Nothing was created after it.
    let Some(path) = record.strip_suffix('\n').filter(|path| plan::is_cgroup_path(path)) else {
        return Ok(true);
    };
    let cgroup = Cgroup::at(path)?;
    if cgroup.exists() {
        cgroup.destroy()?;
        // systemd may not have noticed yet that the scope is empty, and now it cannot.
        if let Some(unit) = path.rsplit('/').next().filter(|name| name.ends_with(".scope")) {
            systemd::stop(unit)?;
        }
    }
    Ok(true)
}
