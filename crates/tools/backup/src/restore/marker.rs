//! The marker file of a whole cluster's unfinished restore, and the holds on the paths that it lists.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use journal::Journal;
use recovery::connection::Connection;
use recovery::roots::HostPath;
use volume_copy::awaited;

use super::plan::Plan;
use crate::config::Config;

/// The contents of the marker file, which exists while a whole cluster's restore has put its snapshot in place and has
/// not ended.
///
/// While the API server runs, the journal records the restore. The marker has only the facts that are needed without an
/// API server: between the snapshot and the first start, and whenever the server is stopped again before the restore
/// has ended. A repeated command that finds the marker starts the restored server instead of replacing it. A command
/// that does replace the server reads from it which host paths pods still wait for. So the marker is written once, and
/// removed just before the journal entry is closed.
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreMarker {
    /// The name of the backup that is being restored.
    pub backup: String,
    /// The nodes that the first attempt named with `--keep-node`, which keep their files even if they do not answer.
    /// The nodes that later attempts name are in the journal entry.
    pub kept_nodes: Vec<String>,
    /// True if the machine was a server of this very cluster before the restore. Nodes that do not answer are then
    /// probably only stopped, so no node is treated as lost.
    pub keeps_all_nodes: bool,
    /// The paths on this machine that have, or may have, other files than the backup. Pods that mount these paths wait
    /// until the restore has dealt with them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub occupied_paths: Vec<String>,
}

impl RestoreMarker {
    pub fn save(&self, config: &Config) -> Result<()> {
        Ok(atomic_file::write(&config.restore_marker(), serde_json::to_vec(self)?, 0o600)?)
    }
}

/// Reads this machine's [`RestoreMarker`] file. Returns `None` if no restore of a whole cluster is unfinished on this
/// machine.
pub fn read_marker(config: &Config) -> Result<Option<RestoreMarker>> {
    let failed = || format!("read {}", config.restore_marker().display());
    match fs::read(config.restore_marker()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        json => serde_json::from_slice(&json.with_context(failed)?).with_context(failed),
    }
}

/// Reads this machine's [`RestoreMarker`] file. Fails if the file is gone, because another command has finished the
/// restore.
pub fn require_marker(config: &Config) -> Result<RestoreMarker> {
    read_marker(config)?.context("another command has finished the restore")
}

/// Sets how long this machine's pods wait for `path`. It writes the node's records directly, and needs no server.
pub fn set_local_hold(config: &Config, path: &str, hold: awaited::Hold) -> Result<()> {
    let records = config.data_dir.join(awaited::RECORDS);
    awaited::set(&records, Path::new(path), hold).with_context(|| format!("write to {}", records.display()))
}

/// Lets pods use the paths in [`RestoreMarker::occupied_paths`] again, except for paths that the `plan` may leave with
/// the wrong files, or whose write the journal shows as unfinished.
pub fn release_occupied_paths(config: &Config, api: &Connection, plan: &Plan) -> Result<()> {
    let journal = Journal::load(api)?;
    for path in read_marker(config)?.into_iter().flat_map(|marker| marker.occupied_paths) {
        let host = HostPath { node: config.node_name.clone(), path };
        if journal.unfinished(&host.key()).is_none() && !plan.blocked.contains(&host) {
            set_local_hold(config, &host.path, awaited::Hold::Released)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_of_an_unfinished_restore_is_read() {
        let stored = r#"{"backup":"20261229-094303-73d5","keptNodes":["b"],"keepsAllNodes":false}"#;
        let marker: RestoreMarker = serde_json::from_str(stored).unwrap();
        assert_eq!(marker.kept_nodes, ["b"]);
        assert_eq!(serde_json::to_string(&marker).unwrap(), stored);
    }
}
