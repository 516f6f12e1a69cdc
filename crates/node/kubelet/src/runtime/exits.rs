//! The exits that Isopod's shim records. They correct containerd, which loses an exit code if it or the shim ends at the
//! wrong moment. The records lie beside containerd's socket, and belong to one boot.

use std::fs;
use std::path::{Path, PathBuf};

use cri::Cri;
use serde::{Deserialize, Serialize};

use crate::host::files::blocking;
use crate::model::observed::Instance;

/// What containerd reports after it has lost a container's shim, and its task.
const GUESSED_CODES: [i32; 2] = [137, 255];

#[derive(Serialize, Deserialize)]
struct Exit {
    id: String,
    code: i32,
    /// In nanoseconds since 1970.
    at: i64,
    oom_killed: bool,
}

/// The shims of the containerd at `socket` keep records if this directory exists.
pub fn directory(socket: &Path) -> PathBuf {
    socket.with_file_name("exits")
}

/// Gives an instance that has exited its real exit code.
pub async fn correct(socket: &Path, instance: &mut Instance) {
    if !GUESSED_CODES.contains(&instance.exit_code) {
        return;
    }
    let record = directory(socket).join(&instance.id);
    let reported = instance.clone();
    let found = blocking(move || std::io::Result::Ok(differing_exit(&record, &reported))).await;
    let Ok(Some(exit)) = found else { return };

    tracing::debug!(container = exit.id, code = exit.code, "took a lost exit code from the shim's record");
    let reason = match exit.code {
        _ if exit.oom_killed => "OOMKilled",
        0 => "Completed",
        _ => "Error",
    };
    instance.reason = reason.into();
    instance.exit_code = exit.code;
    instance.finished_at = exit.at;
}

/// containerd's wrong code outlasts a reboot, so the record is copied to the directory of the container's log.
fn differing_exit(record: &Path, reported: &Instance) -> Option<Exit> {
    let read = |path: &Path| {
        let exit: Exit = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        (exit.id == reported.id && exit.code != reported.exit_code).then_some(exit)
    };
    let copy = Path::new(&reported.log_path).with_extension("exit");
    if let Some(exit) = read(&copy) {
        return Some(exit);
    }

    let exit = read(record)?;
    if let Err(error) = atomic_file::write(&copy, serde_json::to_vec(&exit).ok()?, 0o600) {
        tracing::warn!(file = %copy.display(), %error, "failed to save a container's exit code; a reboot will lose it");
    }
    Some(exit)
}

/// Removes the records of containers that no longer exist. What fails is left to the next time.
pub async fn sweep(cri: &Cri) {
    // Listed first, so that no record is newer than the list of containers.
    let records = mounts::entries(&directory(cri.socket())).unwrap_or_default();
    if records.is_empty() {
        return;
    }
    let Ok(containers) = cri.list_containers(None).await else { return };

    for record in records {
        // A record that is being written has an extension.
        let id = record.file_stem().unwrap_or_default();
        if !containers.iter().any(|container| id == container.id.as_str()) {
            let _ = fs::remove_file(&record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lost_exit_code_is_restored_for_its_container_even_after_a_reboot() {
        let place = tempfile::tempdir().unwrap();
        let socket = place.path().join("containerd.sock");
        let code_of = async |id: &str| {
            let log_path = place.path().join("0.log").display().to_string();
            let mut instance = Instance { id: id.into(), exit_code: 255, log_path, ..Instance::default() };
            correct(&socket, &mut instance).await;
            instance.exit_code
        };
        let record = directory(&socket).join("job");

        atomic_file::replace(&record, b"").unwrap();
        assert_eq!(code_of("job").await, 255);

        atomic_file::replace(&record, br#"{"id":"job","code":0,"at":1,"oom_killed":false}"#).unwrap();
        assert_eq!(code_of("job").await, 0);

        fs::remove_file(&record).unwrap();
        assert_eq!(code_of("job").await, 0);
        assert_eq!(code_of("other").await, 255);
    }
}
