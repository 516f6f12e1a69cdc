//! One item of the trash, and how lists show it.

use std::time::Duration;

use apimachinery::duration::human;
use client::path::segment;
use client::{ApiError, JsonApi};
use http::Method;
use jiff::Timestamp;
use journal::Step;
use serde::Serialize;
use serde_json::Value;
use terminal::count;

use super::backed_up;
use crate::node_directories::{self, DeletedDirectory};

/// How long a node may take to erase or restore one directory. Erasing millions of files takes long.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3600);

/// One item in the trash: a deleted volume, the files that a restore has replaced, or one place of an update's copy.
#[derive(Clone, Serialize)]
pub struct DeletedVolume {
    pub volume: String,
    pub claim: String,
    pub node: String,
    #[serde(flatten)]
    pub directory: DeletedDirectory,
    /// The name of the backup that has the files. `None` if a node has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// All host paths that the files come from. `directory` has only the first.
    #[serde(rename = "hostPaths", skip_serializing_if = "Vec::is_empty")]
    host_paths: Vec<String>,
}

impl DeletedVolume {
    pub fn new(node: &str, directory: DeletedDirectory) -> DeletedVolume {
        let (volume, claim) = directory.name.split_once('_').unwrap_or((&directory.name, ""));
        DeletedVolume {
            volume: volume.into(),
            claim: claim.replace('_', "/"),
            node: node.into(),
            host_paths: directory.host_path.iter().cloned().collect(),
            directory,
            backup: None,
        }
    }

    /// The item of the trash for the files that the restore `step` has replaced.
    pub fn of_step(step: &Step) -> DeletedVolume {
        let claims =
            step.places.iter().filter(|place| place.claim.is_some()).map(|place| place.label.as_str());
        let hosts = step.places.iter().filter(|place| place.claim.is_none());
        DeletedVolume {
            host_paths: hosts.map(|place| place.path.clone()).collect(),
            volume: step.id.clone(),
            claim: claims.collect::<Vec<_>>().join(","),
            node: step.places.first().map(|place| place.node.clone()).unwrap_or_default(),
            directory: backed_up::directory(step),
            backup: step.backup.as_ref().map(|backup| backup.name.clone()),
        }
    }

    pub fn is_called(&self, name: &str) -> bool {
        self.directory.name == name || self.volume == name || self.copy_name() == Some(name)
    }

    /// The name of the update's copy of which the item is a part, if it is one.
    pub fn copy_name(&self) -> Option<&str> {
        self.directory.update_copy.as_ref().map(|copy| copy.name.as_str())
    }

    /// The host path, or the name of the CSI or NFS volume, that keeps these replaced files. `None` if the item is from
    /// a `local-path` volume.
    pub fn place(&self) -> Option<&String> {
        self.directory.host_path.as_ref().or(self.directory.persistent_volume.as_ref())
    }

    /// For the replaced files of a CSI or NFS volume, sets `claim` from that volume among `persistent_volumes`. Returns
    /// false if the volume no longer exists, so that the files are gone too, and true for all other items.
    pub fn find_claim(&mut self, persistent_volumes: &[Value]) -> bool {
        let Some(name) = &self.directory.persistent_volume else { return true };
        let Some(live) = persistent_volumes.iter().find(|live| live["metadata"]["name"] == *name) else {
            return false;
        };

        let claim = &live["spec"]["claimRef"];
        if let Some((namespace, name)) = claim["namespace"].as_str().zip(claim["name"].as_str()) {
            self.claim = format!("{namespace}/{name}");
        }
        true
    }

    pub fn label(&self) -> String {
        format!("{} on node {}", self.directory.name, self.node)
    }

    fn row(&self, now: Timestamp) -> [String; 6] {
        let between = |from, to: Timestamp| human(to.duration_since(from).try_into().unwrap_or_default());
        let places = std::iter::once(&self.claim).chain(&self.host_paths);
        let places = Vec::from_iter(places.filter(|place| !place.is_empty()).map(String::as_str)).join(",");
        let expires = self.directory.expires.or(self.directory.update_copy.as_ref().map(|copy| copy.expires));
        [
            self.place().filter(|_| places.is_empty()).cloned().unwrap_or(places),
            self.node.clone(),
            megabytes(self.directory.bytes),
            format!("{} ago", between(self.directory.deleted, now)),
            expires.map_or("never".into(), |expires| format!("in {}", between(now, expires))),
            self.copy_name().unwrap_or(&self.volume).to_owned(),
        ]
    }

    /// Asks the node to change this directory: `DELETE` with the `action` "trash" erases it, and `POST` with "restore"
    /// moves it out of the trash.
    pub async fn change(&self, api: &JsonApi, method: Method, action: &str) -> Result<Value, ApiError> {
        let path =
            format!("{}/{}/{action}", node_directories::path(&self.node)?, segment(&self.directory.name)?);
        api.with_timeout(CHANGE_TIMEOUT).request(method, &path, None).await
    }
}

pub fn table(volumes: &[DeletedVolume]) -> String {
    if volumes.is_empty() {
        return String::new();
    }

    let now = Timestamp::now();
    let header = ["CLAIM", "NODE", "SIZE", "DELETED", "EXPIRES", "VOLUME"].map(String::from);
    terminal::table([header].into_iter().chain(volumes.iter().map(|volume| volume.row(now))))
}

/// The number and total size of `volumes`, as text for the user.
pub fn total(volumes: &[DeletedVolume]) -> String {
    let bytes = volumes.iter().map(|volume| volume.directory.bytes).fold(0, u64::saturating_add);
    format!("{}, {}", count(volumes.len(), "volume"), terminal::size(bytes))
}

/// Formats a size in whole megabytes, rounded up. The unit is always the same, because scripts add up the column.
fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn replaced() -> DeletedVolume {
        let listed =
            json!({"name": "b", "deleted": "2026-01-01T00:00:00Z", "bytes": 1, "persistentVolume": "pv"});
        DeletedVolume::new("node", apimachinery::object::typed(&listed).unwrap())
    }

    #[test]
    fn replaced_files_are_listed_under_their_claim_until_its_volume_is_gone() {
        let live =
            json!({"metadata": {"name": "pv"}, "spec": {"claimRef": {"namespace": "shop", "name": "data"}}});
        let mut files = replaced();

        assert!(files.find_claim(&[live]));
        assert_eq!(files.row(Timestamp::now())[0], "shop/data");
        assert!(!files.find_claim(&[]));
    }

    #[test]
    fn a_restore_is_listed_with_all_of_its_claims_and_host_paths() {
        let places =
            json!([{"path": "/srv/a"}, {"label": "shop/db", "claim": ["shop", "db"]}, {"path": "/srv/b"}]);
        let entry = journal::testing::entry(json!({"replaced-1": {"places": places}}));

        assert_eq!(
            DeletedVolume::of_step(entry.own_step().unwrap()).row(Timestamp::now())[0],
            "shop/db,/srv/a,/srv/b"
        );
    }
}
