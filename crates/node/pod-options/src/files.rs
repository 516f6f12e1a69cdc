//! What becomes of the files that a member's container has outside its volumes.

use std::collections::BTreeMap;
use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::stored::FILES_PREFIX;

/// The annotation of a member's pod that has the [`TmpfsRoot`]s of its first container as JSON, by mount path. It is no
/// part of [`Options`](crate::Options), so that a kubelet that does not know it still runs the pod.
pub const TMPFS_ROOTS: &str = "isopod.io/tmpfs-roots";

/// Tells the nodes which of the files that they keep for a member's containers are obsolete. It is an annotation of the
/// group's namespace, so a node that was off still learns of a removal. Without it, the files stay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilesRecord {
    /// Files that were begun under a lower generation are obsolete. It is the time of the member's last creation or
    /// removal in milliseconds, so it still rises after a restore has brought back an earlier record.
    pub generation: i64,
    /// The [revisions](crate::REVISION) whose pods share their files, newest first. They differ only in what makes no new
    /// container, such as the number of replicas.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revisions: Vec<String>,
    /// A digest of what the `revisions` have in common. Nodes ignore it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub configuration: String,
    /// Whether the generation was raised for the member's removal. Nodes ignore this, because an undo can bring the
    /// member back.
    #[serde(skip_serializing_if = "Not::not")]
    pub removed: bool,
    /// The UIDs of the pods whose replicas were removed. The files that these pods had last are obsolete.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed_pods: Vec<String>,
}

impl FilesRecord {
    /// The key of a member's annotation.
    pub fn key(member: &str) -> String {
        format!("{FILES_PREFIX}{member}")
    }

    /// The records among a namespace's annotations, by member. An unreadable record is left out, so its files stay.
    pub fn all_in(annotations: &BTreeMap<String, String>) -> BTreeMap<String, FilesRecord> {
        let records = annotations.iter().filter_map(|(key, text)| {
            Some((key.strip_prefix(FILES_PREFIX)?.to_owned(), serde_json::from_str(text).ok()?))
        });
        records.collect()
    }
}

/// The mode and owner of the top directory of a tmpfs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TmpfsRoot {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_records_are_read_whole_and_an_unreadable_one_is_left_out() {
        const STORED: &str = r#"{"generation":1799510400000,"revisions":["a","b"],"configuration":"c","removed":true,"removedPods":["5f0c"]}"#;
        let annotations =
            [("files.compose.isopod.io/web", STORED), ("files.compose.isopod.io/db", "{"), ("a", "{}")];
        let records = FilesRecord::all_in(&annotations.map(|(key, text)| (key.into(), text.into())).into());

        assert_eq!(serde_json::to_string(&records).unwrap(), format!(r#"{{"web":{STORED}}}"#));
    }

    #[test]
    fn stored_tmpfs_roots_are_read_whole() {
        const STORED: &str = r#"{"/run":{"mode":448,"uid":33,"gid":33},"/tmp":{"mode":493}}"#;
        let roots: BTreeMap<String, TmpfsRoot> = serde_json::from_str(STORED).unwrap();

        assert_eq!(serde_json::to_string(&roots).unwrap(), STORED);
    }
}
