//! The record of the objects that this server has applied from its manifests. It is a file in the data directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use api::value::Read as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::editions::Edition;

/// The name of the file that records the applied objects. It is in the data directory, outside the manifests directory.
pub const RECORD: &str = "applied.json";

/// An object defined in a manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Applied {
    pub file: PathBuf,
    /// The line at which the object begins in its file. Only for messages.
    #[serde(skip)]
    pub line: usize,
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// The UID of the object in the cluster. `None` if the object was not applied yet.
    pub uid: Option<String>,
    /// The version of the object's manifest that this server has last applied or seen. `None` if the object was not
    /// applied yet, or was recorded without an edition.
    pub edition: Option<Edition>,
}

impl Applied {
    /// The entry for `object`, which begins at `line` of `file` and is not applied yet.
    pub fn of(file: &Path, line: usize, object: &Value) -> Applied {
        let metadata = &object["metadata"];
        Applied {
            file: file.to_owned(),
            line,
            api_version: object.text("apiVersion").to_owned(),
            kind: object.text("kind").to_owned(),
            namespace: metadata.text("namespace").to_owned(),
            name: metadata.text("name").to_owned(),
            uid: None,
            edition: None,
        }
    }

    /// The object's name, namespace, kind and API group, which identify it regardless of API version and file.
    fn identity(&self) -> (&str, &str, &str, &str) {
        let group = self.api_version.rsplit_once('/').map_or("", |(group, _)| group);
        // A namespace that is left out is the default one.
        let namespace = if self.namespace == "default" { "" } else { &self.namespace };
        (&self.name, namespace, &self.kind, group)
    }

    /// Whether `other` is the same object, regardless of API version and file.
    pub fn is(&self, other: &Applied) -> bool {
        self.identity() == other.identity()
    }

    pub fn is_for_helm(&self) -> bool {
        self.api_version.split('/').next() == Some(helm_controller::GROUP)
    }

    /// The object's key in the store's records: `GROUP/KIND/NAMESPACE/NAME`.
    pub fn key(&self) -> String {
        let (name, namespace, kind, group) = self.identity();
        format!("{group}/{kind}/{namespace}/{name}")
    }

    /// The texts that this server publishes to tell the other servers that it has this object: the key, UID and
    /// edition. The UID is needed because another server's file may write the same object in another way.
    pub fn claims(&self) -> impl Iterator<Item = String> {
        let edition = self.edition.as_ref().map(|edition| edition.claim(&self.key(), self.kind == "Secret"));
        std::iter::once(self.key()).chain(self.uid.clone()).chain(edition)
    }
}

/// Reads the record of applied objects. A missing file is an empty record.
pub fn read_record(path: &Path) -> Result<Vec<Applied>> {
    match std::fs::read(path) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("read {}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

pub fn write_record(path: &Path, record: &[Applied]) -> Result<()> {
    pki::write_private(path, &serde_json::to_string_pretty(record)?)
}
