//! Identifies the process that holds a lock, so that its own machine sees at once when it has been killed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

static CURRENT: LazyLock<Process> = LazyLock::new(|| {
    let id = std::process::id();
    let machine = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "a client".into());
    let started = start_time(id).ok().flatten();

    Process {
        machine: machine.trim().to_owned(),
        id,
        table: process_table().filter(|_| started.is_some()),
        user: fs::metadata("/proc/self").map_or(u32::MAX, |own| own.uid()),
        started: started.unwrap_or_else(|| Timestamp::now().to_string()),
    }
});

/// The identity of a process that holds a lock, by which its own machine can tell whether it still runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Process {
    /// The host name, for messages.
    pub machine: String,
    pub id: u32,
    /// The boot ID and the PID namespace in which `id` is valid. `None` if `/proc` does not show them.
    table: Option<String>,
    user: u32,
    /// The process' start time, which distinguishes it from a later process with the same ID.
    started: String,
}

impl Process {
    pub fn current() -> Process {
        CURRENT.clone()
    }

    pub fn is_current(&self) -> bool {
        *self == *CURRENT
    }

    /// Whether the process is still running. `None` if it is on another machine, or if `/proc` may hide it from this
    /// user.
    pub fn is_alive(&self) -> Option<bool> {
        if self.is_current() {
            return Some(true);
        }
        if self.table.is_none() || self.table != CURRENT.table || ![0, self.user].contains(&CURRENT.user) {
            return None;
        }
        Some(start_time(self.id).ok()?.as_ref() == Some(&self.started))
    }
}

fn process_table() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;

    // The `/proc` of an outer namespace numbers the processes differently.
    let is_own = fs::read_link("/proc/self").ok()?.as_os_str() == std::process::id().to_string().as_str();
    is_own.then(|| format!("{} {}", boot.trim(), namespace.display()))
}

/// The start time of a process in clock ticks, or `None` if the process has ended.
fn start_time(id: u32) -> std::io::Result<Option<String>> {
    let status = match fs::read_to_string(format!("/proc/{id}/stat")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        status => status?,
    };

    // The fields follow the program's name, which may contain anything.
    let mut fields = status.rsplit(')').next().unwrap_or_default().split_whitespace();
    let is_zombie = fields.next() == Some("Z");
    Ok(fields.nth(18).filter(|_| !is_zombie).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_its_own_machine_knows_whether_a_process_is_alive() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let started = start_time(child.id()).unwrap().unwrap();
        let process = Process { id: child.id(), started, ..Process::current() };

        assert_eq!(process.is_alive(), Some(true));
        assert_eq!(Process { started: "1".into(), ..process.clone() }.is_alive(), Some(false));
        assert_eq!(Process { table: Some("another boot".into()), ..process.clone() }.is_alive(), None);

        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(process.is_alive(), Some(false));
    }
}
