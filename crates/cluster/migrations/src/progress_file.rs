//! Keeps the [`Progress`] of a directory under the key `migrations` of a JSON file in it.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use crate::Progress;

const KEY: &str = "migrations";

/// The JSON object in a file, with the keys that this release no longer knows, or not yet. Empty if there is no file.
pub fn read_object(path: &Path) -> Result<Map<String, Value>> {
    match std::fs::read(path) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("{} is damaged", path.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Map::new()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

pub fn write_object(path: &Path, object: &Map<String, Value>) -> Result<()> {
    atomic_file::write(path, serde_json::to_vec_pretty(object)?, 0o644)
        .with_context(|| format!("write {}", path.display()))
}

pub fn read(path: &Path) -> Result<Progress> {
    let Some(stored) = read_object(path)?.remove(KEY) else { return Ok(Progress::default()) };
    serde_json::from_value(stored).with_context(|| format!("{} is damaged", path.display()))
}

pub fn record(path: &Path, progress: Progress) -> Result<()> {
    let stored = read(path)?;
    let mut object = read_object(path)?;
    object.insert(KEY.into(), json!(progress));

    match write_object(path, &object) {
        // A full disk must not keep a machine down only because it would repeat a step.
        Err(error) if progress.required == stored.required && progress.done > stored.done => {
            tracing::warn!("failed to record a finished migration, so the next start repeats it: {error:#}");
            Ok(())
        }
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_keys_of_the_file_stay() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.json");
        std::fs::write(&path, r#"{"unknown": [1]}"#).unwrap();

        record(&path, Progress { done: 2, required: 1 }).unwrap();

        let stored = json!({"unknown": [1], "migrations": {"done": 2, "required": 1}});
        assert_eq!(Value::Object(read_object(&path).unwrap()), stored);
    }

    #[test]
    fn a_failed_write_stops_only_a_step_that_earlier_releases_cannot_read() {
        let directory = tempfile::tempdir().unwrap();
        let unwritable = directory.path().join("missing/a.json");

        record(&unwritable, Progress { done: 1, required: 0 }).unwrap();
        record(&unwritable, Progress { done: 0, required: 1 }).unwrap_err();
    }
}
