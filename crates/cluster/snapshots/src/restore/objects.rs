//! Reads the objects of a snapshot and of the store that it replaces, so that the caller can keep parts of the present.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use membership::life;
use serde_json::Value;
use storage::KeyRange;

use super::stage;
use crate::config::Config;
use crate::directory::Scratch;

/// API objects by their keys in the store, such as `/registry/deployments/shop/web`.
pub type StoredObjects = BTreeMap<String, Value>;

/// The objects that a restore stores differently than its snapshot has them, by their keys. `None` leaves one out.
pub type Edits = BTreeMap<String, Option<Value>>;

/// Reads these `resources` from the stopped server's store. Empty if there is no store.
pub fn present_objects(config: &Config, resources: &[&str]) -> Result<StoredObjects> {
    let data_dir = &config.data_dir;
    if !data_dir.join(life::STORE).exists() || membership::store_version(data_dir).is_none() {
        return Ok(StoredObjects::new());
    }
    read(data_dir, resources)
}

/// Reads these `resources` from a snapshot, which is unpacked among the temporary files.
pub fn saved_objects(path: &Path, config: &Config, resources: &[&str]) -> Result<StoredObjects> {
    let scratch = Scratch::create()?;
    let staged = scratch.0.join("unpacked");
    stage(path, &staged, None, config)?;
    read(&staged, resources)
}

/// Leaves out the objects that are encrypted.
fn read(data_dir: &Path, resources: &[&str]) -> Result<StoredObjects> {
    let stored = etcd::read_range(Arc::new(life::lock_store(data_dir)?), KeyRange::prefix("/registry/"))?;

    let mut objects = StoredObjects::new();
    for entry in &stored.kvs {
        let key = String::from_utf8_lossy(&entry.key);
        if resources.iter().any(|resource| key.starts_with(&format!("/registry/{resource}/")))
            && let Ok(object) = serde_json::from_slice(&entry.value)
        {
            objects.insert(key.into_owned(), object);
        }
    }
    Ok(objects)
}
