//! Keeps what is known of silent nodes through a restart of Isopod, in files that belong to one boot.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The lost pods have a file of their own, so that an earlier release can still read the names.
pub fn pods_file(names_file: &Path) -> PathBuf {
    names_file.with_extension("pods.json")
}

/// A missing or damaged file accuses nobody.
pub fn read<T: DeserializeOwned + Default>(file: &Path) -> T {
    std::fs::read(file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

pub fn write<T: Serialize + Default + PartialEq>(file: &Path, silent: &T) {
    let outcome = if *silent == T::default() {
        std::fs::remove_file(file)
    } else {
        std::fs::write(file, serde_json::json!(silent).to_string())
    };

    if let Err(error) = outcome
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(file = %file.display(), %error, "failed to record the silent nodes for the next start");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::detector::LostPods;

    #[test]
    fn the_file_lists_the_silent_nodes_and_goes_with_the_last() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("silent");
        let silent = BTreeSet::from(["m2".to_owned()]);

        write(&file, &silent);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), r#"["m2"]"#);
        assert_eq!(read::<BTreeSet<String>>(&file), silent);

        write(&file, &BTreeSet::<String>::new());
        assert!(!file.exists() && read::<BTreeSet<String>>(&file).is_empty());
    }

    #[test]
    fn stored_lost_pods_are_read_whole() {
        let directory = tempfile::tempdir().unwrap();
        let stored = serde_json::json!({"m2": {"addresses": ["10.244.1.2"], "podNetworkWorked": true}});
        std::fs::write(directory.path().join("silent.pods.json"), stored.to_string()).unwrap();

        let lost: BTreeMap<String, LostPods> = read(&pods_file(&directory.path().join("silent.json")));
        assert_eq!(serde_json::json!(lost), stored);
    }
}
