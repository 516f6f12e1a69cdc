//! What a node remembers of loaded images. A file that is lost is rebuilt from the catalog as pods start.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// For each loaded name, the time of the last binding that the node has followed. `None` while the name may mean
    /// another image here than in the catalog.
    pub names: BTreeMap<String, Option<Timestamp>>,
    /// The IDs of the images that had each name, until they are removed.
    pub replaced: BTreeMap<String, BTreeSet<String>>,
}

pub struct Records {
    path: PathBuf,
    state: Mutex<State>,
    writing: tokio::sync::Mutex<()>,
}

impl Records {
    pub fn open(path: PathBuf) -> Records {
        let state = std::fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?));
        if let Err(error) = &state
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "failed to read the record of loaded images; rebuilding it");
        }
        Records { path, state: Mutex::new(state.unwrap_or_default()), writing: Default::default() }
    }

    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.lock())
    }

    /// A full disk must not keep pods from starting, so a failed write is only logged.
    pub async fn update(&self, change: impl FnOnce(&mut State)) {
        let _writing = self.writing.lock().await;
        let mut state = self.read(State::clone);
        change(&mut state);
        if std::mem::replace(&mut *self.state.lock(), state.clone()) == state {
            return;
        }

        let path = self.path.clone();
        let writing =
            erased::spawn_blocking(move || atomic_file::write(&path, serde_json::to_vec(&state)?, 0o600));
        if let Err(error) = writing.await.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(path = %self.path.display(), %error, "failed to write the record of loaded images");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_record_opens() {
        let records =
            Records::open(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/loaded.json").into());
        let state = records.read(State::clone);

        assert_eq!(state.names["docker.io/library/web:1"], "2026-12-30T16:00:00Z".parse().ok());
        assert_eq!(state.names["docker.io/library/web:2"], None);
        assert_eq!(state.replaced["docker.io/library/web:1"].len(), 1);
    }
}
