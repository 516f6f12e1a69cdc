//! Completes the records of CSI volumes, by which the kubelet has their drivers take them back.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use mounts::entries;
use sha2::{Digest, Sha256};

use super::volumes_of;
use crate::Outcome;

const RECORD: &str = "vol_data.json";

type Record = BTreeMap<String, String>;

struct Volume {
    directory: PathBuf,
    record: Record,
}

/// The pods' volumes. Those without a readable record are left to the kubelet, which repairs or reports them.
fn volumes(root: &Path) -> Result<Vec<Volume>> {
    let pods = entries(&root.join("pods"))?;
    let directories = pods.iter().flat_map(|pod| volumes_of(pod, "csi").unwrap_or_default());

    let volumes = directories.filter_map(|directory| {
        let record = serde_json::from_slice(&std::fs::read(directory.join(RECORD)).ok()?).ok()?;
        Some(Volume { directory, record })
    });
    Ok(volumes.collect())
}

/// Reads only the directory, because the entry may be a dead mount.
fn has_entry(directory: &Path, name: &str) -> Result<bool> {
    Ok(entries(directory)?.iter().any(|entry| entry.ends_with(name)))
}

fn write_record(directory: &Path, record: &Record) -> Result<()> {
    let path = directory.join(RECORD);
    Ok(atomic_file::replace(&path, &serde_json::to_vec(record)?).map_err(atomic_file::at(&path))?)
}

pub fn mark_block_volumes(root: &Path) -> Result<Outcome> {
    for Volume { directory, mut record } in volumes(root)? {
        if !record.contains_key("block") && has_entry(&directory, "device")? {
            record.insert("block".into(), "true".into());
            write_record(&directory, &record)?;
        }
    }
    Ok(Outcome::Done)
}

/// Those builds unstaged a volume with its last pod, so each staged volume is in a pod's record.
pub fn record_staged_volumes(root: &Path) -> Result<Outcome> {
    for Volume { mut record, .. } in volumes(root)? {
        record.retain(|key, _| key == "driverName" || key == "volumeHandle");
        let (Some(driver), Some(handle)) = (record.get("driverName"), record.get("volumeHandle")) else {
            continue;
        };

        let staged =
            root.join("plugins/kubernetes.io/csi").join(driver).join(hex::encode(Sha256::digest(handle)));
        if has_entry(&staged, "globalmount")? && !has_entry(&staged, RECORD)? {
            write_record(&staged, &record)?;
        }
    }
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::samples::{files, write};

    /// Gives a pod the volume `name`, with the record of 0.1.0, and returns its directory.
    fn publish(root: &Path, name: &str, target: &str) -> PathBuf {
        let directory = root.join("pods/u/volumes/kubernetes.io~csi").join(name);
        let record = json!({"specVolID": name, "driverName": "disks.test", "volumeHandle": name});
        write(&directory.join(RECORD), &record.to_string());
        write(&directory.join(target), "");
        directory
    }

    fn record(directory: &Path) -> Value {
        serde_json::from_slice(&std::fs::read(directory.join(RECORD)).unwrap()).unwrap()
    }

    #[test]
    fn only_a_volume_with_a_device_is_marked_as_a_block_volume() {
        let root = tempfile::tempdir().unwrap();
        let (block, file_system) = (publish(root.path(), "a", "device"), publish(root.path(), "b", "mount"));

        mark_block_volumes(root.path()).unwrap();

        let marked =
            json!({"specVolID": "a", "driverName": "disks.test", "volumeHandle": "a", "block": "true"});
        assert_eq!(record(&block), marked);
        assert_eq!(record(&file_system)["block"], Value::Null);
    }

    #[test]
    fn only_a_staged_volume_gets_a_record_of_its_staging() {
        let root = tempfile::tempdir().unwrap();
        publish(root.path(), "a", "mount");
        publish(root.path(), "never-staged", "mount");
        let driver = root.path().join("plugins/kubernetes.io/csi/disks.test");
        let staged = driver.join("ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb");
        std::fs::create_dir_all(staged.join("globalmount")).unwrap();

        record_staged_volumes(root.path()).unwrap();

        assert_eq!(record(&staged), json!({"driverName": "disks.test", "volumeHandle": "a"}));
        assert_eq!(entries(&driver).unwrap(), [staged]);
    }

    #[test]
    fn a_damaged_record_is_left_to_the_kubelet() {
        let root = tempfile::tempdir().unwrap();
        write(&publish(root.path(), "a", "device").join(RECORD), "{");
        let before = files(root.path());

        mark_block_volumes(root.path()).unwrap();
        record_staged_volumes(root.path()).unwrap();

        assert_eq!(files(root.path()), before);
    }
}
