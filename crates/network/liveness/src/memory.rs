//! Keeps what is known of other nodes through a restart of Isopod. Which nodes are silent belongs to one boot, while
//! which have ever answered is durable.

use std::io::ErrorKind;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use crate::detector::ProvenNodes;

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

/// Writes each change of `proven` to `file`. It runs beside the probes, which must not wait for a slow disk.
pub async fn keep_proven(file: &Path, mut proven: watch::Receiver<ProvenNodes>) {
    while proven.changed().await.is_ok() {
        let text = serde_json::json!(*proven.borrow_and_update()).to_string();
        let path = file.to_owned();
        let written = erased::spawn_blocking(move || atomic_file::write(&path, text, 0o600)).await;

        if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(file = %file.display(), %error, "failed to record the answering nodes for the next boot");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_file_lists_the_silent_nodes_and_goes_with_the_last() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("silent");
        let silent = BTreeSet::from(["m2".to_owned(), "m3/IPv6".to_owned()]);

        write(&file, &silent);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), r#"["m2","m3/IPv6"]"#);
        assert_eq!(read::<BTreeSet<String>>(&file), silent);

        write(&file, &BTreeSet::<String>::new());
        assert!(!file.exists() && read::<BTreeSet<String>>(&file).is_empty());
    }

    #[tokio::test]
    async fn proven_nodes_are_stored_with_their_addresses() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("proven");
        let stored = r#"{"m2":["10.244.1.0","192.0.2.2"]}"#;

        let (sender, receiver) = watch::channel(ProvenNodes::new());
        sender.send_replace(serde_json::from_str(stored).unwrap());
        drop(sender);
        keep_proven(&file, receiver).await;

        assert_eq!(std::fs::read_to_string(&file).unwrap(), stored);
        assert_eq!(read::<ProvenNodes>(&file)["m2"].len(), 2);
    }
}
