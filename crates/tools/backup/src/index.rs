//! `index.json`, which is saved last and makes the files before it a backup.

use serde::{Deserialize, Serialize};

use crate::volumes::Volume;

pub const FILE: &str = "index.json";
pub const CLUSTER_FILE: &str = "cluster.tar";
pub const IMAGES_FILE: &str = "images.tar";
/// Raised only for a change that earlier releases would misread.
pub const FORMAT: u32 = 1;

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
    /// The names of all nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
    pub objects: u64,
    pub volumes: Vec<SavedVolume>,
    /// Volumes that could not be copied.
    pub missing: Vec<Volume>,
    /// Sentences about all that went wrong. With any, the backup is partial.
    pub failures: Vec<String>,
    /// Sentences about what backups do not cover.
    pub not_covered: Vec<String>,
    /// The paths of the `hostPath` PersistentVolumes among those.
    #[serde(default)]
    pub host_paths: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedVolume {
    pub volume: Volume,
    pub file: String,
    pub bytes: u64,
    pub report: volume_copy::Report,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedImages {
    pub node: String,
    pub file: String,
    pub bytes: u64,
    pub names: Vec<String>,
}

impl Index {
    /// The names and lengths of the backup's other files.
    pub fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        let volumes = self.volumes.iter().map(|saved| (saved.file.as_str(), saved.bytes));
        let images = self.images_bytes.map(|bytes| (IMAGES_FILE, bytes));
        let elsewhere = self.images.iter().filter(|saved| saved.file != IMAGES_FILE);
        let images = images.into_iter().chain(elsewhere.map(|saved| (saved.file.as_str(), saved.bytes)));
        std::iter::once((CLUSTER_FILE, self.cluster_bytes)).chain(images).chain(volumes)
    }

    /// Why the backup is no success, as the rest of a sentence after "is".
    pub fn flaw(&self) -> Option<String> {
        if !self.failures.is_empty() {
            return Some(format!("partial: {}", self.failures.join("; ")));
        }

        let describe =
            |saved: &SavedVolume| Some(format!("{}: {}", saved.volume, saved.report.inconsistent.as_ref()?));
        let torn: Vec<String> = self.volumes.iter().filter_map(describe).collect();
        (!torn.is_empty()).then(|| format!("not consistent: {}", torn.join("; ")))
    }

    pub fn inconsistent(&self) -> impl Iterator<Item = &SavedVolume> {
        self.volumes.iter().filter(|saved| saved.report.inconsistent.is_some())
    }
}

impl SavedVolume {
    pub fn describe(&self) -> String {
        let how = match (&self.report.inconsistent, self.report.in_use) {
            (Some(why), _) => format!("NOT CONSISTENT: {why}"),
            (None, true) => format!("frozen for {} ms", self.report.frozen_millis),
            (None, false) => "not in use".to_owned(),
        };
        let notes: String = self.report.notes.iter().map(|note| format!("; {note}")).collect();
        format!(
            "{} on {}: {}, {how}{notes}",
            self.volume,
            self.volume.node(),
            crate::output::size(self.bytes)
        )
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
}
