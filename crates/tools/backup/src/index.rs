//! `index.json`, which is saved last and makes the files before it a backup.

use std::collections::{BTreeMap, BTreeSet};

use recovery::roots::HostPath;
use recovery::volumes::Volume;
use serde::{Deserialize, Serialize};
use terminal::command;
use volume_copy::exclusions::Exclusions;

use crate::files::stored_listing;
use crate::inventory::Entry;

pub const FILE: &str = "index.json";
pub const CLUSTER_FILE: &str = "cluster.tar";
pub const IMAGES_FILE: &str = "images.tar";
/// Raised only for a change that earlier releases would misread. Format 2 adds trees and host paths, and
/// format 3 embeds short listings, and adds exclusions and mounted volumes.
pub const FORMAT: u32 = 3;
/// Begins the note of a root that could not be saved as a tree. The reason follows.
pub const ARCHIVE_NOTE: &str = "it is saved as one tar archive, because ";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    pub format: u32,
    pub cluster_bytes: u64,
    /// The length of [`IMAGES_FILE`], which is from the server that made the backup.
    pub images_bytes: Option<u64>,
    /// The imported images of that server and of the other nodes.
    #[serde(default)]
    pub images: Vec<SavedImages>,
    /// Nodes whose images could not be copied.
    #[serde(default)]
    pub missing_images: Vec<String>,
    /// The names of all nodes, beginning with that of the server that made the backup.
    #[serde(default)]
    pub nodes: Vec<String>,
    pub objects: u64,
    pub volumes: Vec<SavedVolume>,
    /// Volumes that could not be copied.
    pub missing: Vec<Volume>,
    #[serde(default)]
    pub paths: Vec<SavedPath>,
    /// Host paths that could not be copied.
    #[serde(default)]
    pub missing_paths: Vec<HostPath>,
    /// `None` if no read-back was due.
    #[serde(default)]
    pub read_back: Option<ReadBack>,
    /// Sentences about all that went wrong. With any, the backup is partial.
    pub failures: Vec<String>,
    /// Sentences about what backups do not cover.
    pub not_covered: Vec<String>,
    /// The paths of the static volumes, which is all that format 1 has of them.
    #[serde(default)]
    pub host_paths: Vec<String>,
    #[serde(default)]
    pub static_volumes: Vec<Volume>,
    /// Each problem in it is also among the `failures`, or an inconsistent copy.
    #[serde(default)]
    pub inventory: Vec<Entry>,
    /// The keys of the host paths that turned out to be absent, sockets or devices.
    #[serde(default)]
    pub without_files: BTreeSet<String>,
    /// By key, what distinguishes each host path from another directory in its place.
    #[serde(default)]
    pub identities: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedVolume {
    pub volume: Volume,
    #[serde(flatten)]
    pub content: Content,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedPath {
    pub host: HostPath,
    #[serde(flatten)]
    pub content: Content,
}

/// How the files of a volume or host path are stored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Content {
    /// The name of the tree's top directory, or of the tar archive.
    pub file: String,
    /// Roughly the room that the files need. For an archive, exactly its length.
    pub bytes: u64,
    pub report: volume_copy::Report,
    /// `None` for a tar archive.
    #[serde(default)]
    pub tree: Option<StoredTree>,
    /// Whether the top directory only stands for the one file in it.
    #[serde(default)]
    pub is_single_file: bool,
    /// What its owners had excluded. A restore in place spares that.
    #[serde(default, skip_serializing_if = "Exclusions::is_empty")]
    pub excluded: Exclusions,
    /// Of a CSI or NFS volume: what distinguishes its file system from any other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredTree {
    /// The beginning of the restic snapshot's ID. Snapshots of earlier rounds may have the same name.
    pub snapshot: String,
    /// `None` if the listing has a snapshot of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<stored_listing::Embedded>,
    pub listing_bytes: u64,
    pub files: u64,
    /// How much the node had to send.
    pub sent_bytes: u64,
}

/// The share of the files that was read from the repository and compared with their checksums.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReadBack {
    /// Decides which share that is.
    pub turn: u64,
    pub files: u64,
    pub bytes: u64,
    /// A sentence for each volume or host path with damage.
    pub damaged: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedImages {
    pub node: String,
    pub file: String,
    pub bytes: u64,
    pub names: Vec<String>,
}

impl Index {
    /// The saved volumes and host paths, each with its name for messages.
    pub fn contents(&self) -> impl Iterator<Item = (String, &Content)> {
        let volumes = self.volumes.iter().map(|saved| (saved.volume.to_string(), &saved.content));
        volumes.chain(self.paths.iter().map(|saved| (saved.host.to_string(), &saved.content)))
    }

    /// The volumes that have a copy, and the static volumes, whose files are saved as host paths.
    pub fn all_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().map(|saved| &saved.volume).chain(&self.static_volumes)
    }

    /// How many of the host paths are single files, such as a project's `.env`.
    pub fn single_files(&self) -> usize {
        self.paths.iter().filter(|saved| saved.content.is_single_file).count()
    }

    /// One line for each reason why roots are saved as tar archives.
    pub fn archive_notes(&self) -> BTreeSet<String> {
        let notes = self.contents().flat_map(|(_, content)| &content.report.notes);
        let reasons = notes.filter_map(|note| note.strip_prefix(ARCHIVE_NOTE));
        reasons
            .map(|why| {
                format!("note: a tar archive is sent whole after any change. It is used because {why}")
            })
            .collect()
    }

    /// The names and sizes of the backup's other files and trees, without the listings.
    pub fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.cluster_files().chain(self.contents().map(|(_, content)| (content.file.as_str(), content.bytes)))
    }

    /// The names and lengths of the listings that have snapshots of their own.
    pub fn listings(&self) -> impl Iterator<Item = (String, u64)> {
        self.contents().filter_map(|(_, content)| {
            let tree = content.tree.as_ref().filter(|tree| tree.listing.is_none())?;
            Some((stored_listing::file_name(&content.file), tree.listing_bytes))
        })
    }

    /// The names and lengths of the archives with objects and images.
    pub fn cluster_files(&self) -> impl Iterator<Item = (&str, u64)> {
        let images = self.images_bytes.map(|bytes| (IMAGES_FILE, bytes));
        let elsewhere = self.images.iter().filter(|saved| saved.file != IMAGES_FILE);
        let images = images.into_iter().chain(elsewhere.map(|saved| (saved.file.as_str(), saved.bytes)));
        std::iter::once((CLUSTER_FILE, self.cluster_bytes)).chain(images)
    }

    /// Distinguishes a missing disk from a directory that its application has emptied. `None` without that place.
    pub fn has_files_of_other_directory(&self, key: &str, identity: Option<&String>) -> Option<bool> {
        let path = self.paths.iter().find(|saved| saved.host.key() == key).map(|saved| &saved.content);
        let volume = self.volumes.iter().find(|saved| saved.volume.name() == key).map(|saved| &saved.content);
        let content = path.or(volume)?;

        let saved = self.identities.get(key).or(content.identity.as_ref());
        let is_same = saved.zip(identity).is_some_and(|(saved, present)| {
            recovery::identity::base(saved) == recovery::identity::base(present)
        });
        Some(!is_same && content.tree.as_ref().is_none_or(|tree| tree.files > 0))
    }

    /// Why the backup is no success, as the rest of a sentence after "is".
    pub fn flaw(&self) -> Option<String> {
        if !self.failures.is_empty() {
            return Some(format!("partial: {}", self.failures.join("; ")));
        }

        let torn: Vec<String> = self.inconsistent().map(|(label, why)| format!("{label}: {why}")).collect();
        (!torn.is_empty()).then(|| format!("not consistent: {}", torn.join("; ")))
    }

    /// The copies that are not of one instant, each with the reason.
    pub fn inconsistent(&self) -> impl Iterator<Item = (String, &str)> {
        self.contents().filter_map(|(label, content)| Some((label, content.report.inconsistent.as_deref()?)))
    }
}

impl SavedVolume {
    pub fn describe(&self) -> String {
        format!("{} on {}: {}", self.volume, self.volume.node(), self.content.describe())
    }
}

impl SavedPath {
    pub fn describe(&self) -> String {
        format!("{}: {}", self.host, self.content.describe())
    }
}

impl Content {
    /// A failure that quotes no hook. Their output may hold secrets, and failures are stored in a ConfigMap.
    pub fn hook_failure(&self, backup: &str) -> Option<String> {
        let has_failed = !self.report.failed_hooks.is_empty();
        has_failed.then(|| format!("a hook failed ({} shows why)", command!("isopod backup list", backup)))
    }

    fn describe(&self) -> String {
        let how = match (&self.report.inconsistent, self.report.in_use) {
            (Some(why), _) => format!("NOT CONSISTENT: {why}"),
            (None, true) => format!("frozen for {} ms", self.report.frozen_millis),
            (None, false) => "not in use".to_owned(),
        };

        let notes = self.report.notes.iter().chain(&self.report.failed_hooks);
        let notes = notes.map(|note| if note.starts_with(ARCHIVE_NOTE) { "tar archive" } else { note });
        let notes: String = notes.map(|note| format!("; {note}")).collect();
        format!("{}, {how}{notes}", terminal::size(self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_is_read() {
        let stored = r#"{"format":1,"clusterBytes":10,"imagesBytes":20,"objects":3,"missing":[],"failures":[],"notCovered":[],
            "volumes":[{"file":"shop_db_pvc-1.tar","bytes":3000,
                "report":{"inconsistent":null,"inUse":true,"frozenMillis":12,"failedHooks":[],"notes":[]},
                "volume":{"metadata":{"name":"pvc-1","annotations":{"local.path.provisioner/selected-node":"a"}},
                    "spec":{"claimRef":{"namespace":"shop","name":"db"}}}}]}"#;
        let index: Index = serde_json::from_str(stored).unwrap();
        assert!(index.files().eq([("cluster.tar", 10), ("images.tar", 20), ("shop_db_pvc-1.tar", 3000)]));
        assert_eq!(index.volumes[0].describe(), "shop/db on a: 3 KB, frozen for 12 ms");
    }

    #[test]
    fn the_images_of_several_nodes_are_read() {
        let stored = r#"{"format":1,"clusterBytes":10,"imagesBytes":20,"objects":3,"missing":[],"failures":[],"notCovered":[],
            "volumes":[],"nodes":["a","b","c"],"missingImages":["c"],"images":[
                {"node":"a","file":"images.tar","bytes":20,"names":["x"]},{"node":"b","file":"images-b.tar","bytes":30,"names":["y"]}]}"#;
        let index: Index = serde_json::from_str(stored).unwrap();
        assert!(index.files().eq([("cluster.tar", 10), ("images.tar", 20), ("images-b.tar", 30)]));
        assert_eq!((index.nodes.len(), index.missing_images.len()), (3, 1));
    }

    const KEY: &str = "host_usb_550fcfdda48955da";
    const WITH_HOST_PATHS: &str = r#"{"format":2,"clusterBytes":10,"objects":3,"missing":[],"failures":[],"notCovered":[],
        "volumes":[],"missingPaths":[{"node":"b","path":"/srv"}],"withoutFiles":["host_app.sock_0"],
        "staticVolumes":[{"metadata":{"name":"usb"},"spec":{"local":{"path":"/mnt/usb"}}}],
        "identities":{"host_usb_550fcfdda48955da":"2-17"},
        "paths":[{"host":{"node":"a","path":"/mnt/usb"},"file":"f","bytes":9,"report":{},
            "tree":{"snapshot":"ab","listingBytes":1,"files":1,"sentBytes":9}}]}"#;

    #[test]
    fn the_first_format_with_host_paths_is_read() {
        let index: Index = serde_json::from_str(WITH_HOST_PATHS).unwrap();
        assert_eq!(index.paths[0].host.key(), KEY);
        assert_eq!(index.missing_paths[0].to_string(), "b:/srv");
        assert_eq!(index.static_volumes[0].path(), "/mnt/usb");
        assert!(index.without_files.contains("host_app.sock_0"));
    }

    #[test]
    fn an_empty_directory_has_lost_its_files_unless_it_is_the_saved_one_or_that_had_none() {
        let mut index: Index = serde_json::from_str(WITH_HOST_PATHS).unwrap();
        for (identity, files, is_lost) in
            [(Some("2-17"), 1, false), (Some("2-99"), 1, true), (None, 1, true), (Some("2-99"), 0, false)]
        {
            index.paths[0].content.tree.as_mut().unwrap().files = files;
            assert_eq!(
                index.has_files_of_other_directory(KEY, identity.map(String::from).as_ref()),
                Some(is_lost)
            );
        }
    }

    #[test]
    fn an_empty_share_has_lost_its_files_unless_it_has_the_stored_identity() {
        let stored = r#"{"volume":{"metadata":{"name":"pv"},"spec":{"nfs":{}}},"file":"f","bytes":9,"report":{},
            "identity":"ab-2","excluded":["cache"]}"#;
        let index = Index { volumes: vec![serde_json::from_str(stored).unwrap()], ..Index::default() };

        assert!(index.volumes[0].content.excluded.covers(b"./cache"));
        for (identity, is_lost) in [("ab-2", false), ("ab-3", true)] {
            assert_eq!(index.has_files_of_other_directory("pv", Some(&identity.into())), Some(is_lost));
        }
    }

    #[test]
    fn a_hooks_output_is_in_the_listing_but_not_in_the_failure() {
        let mut content = Content::default();
        assert_eq!(content.hook_failure("b"), None);

        content.report.failed_hooks.push("exit code 1 + mysqldump -pswordfish".into());
        assert!(content.describe().contains("swordfish"));
        assert!(!content.hook_failure("b").unwrap().contains("swordfish"));
    }

    #[test]
    fn the_reason_for_tar_archives_is_given_once() {
        let mut index: Index = serde_json::from_str(WITH_HOST_PATHS).unwrap();
        index.paths[0].content.report.notes.push(format!("{ARCHIVE_NOTE}FUSE is missing"));
        index.paths.push(index.paths[0].clone());

        assert!(index.paths[0].describe().ends_with("; tar archive"));
        assert_eq!(String::from_iter(index.archive_notes()).matches("FUSE").count(), 1);
    }
}
