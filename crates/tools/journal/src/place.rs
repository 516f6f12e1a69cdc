//! The things that a step replaces: the files in places, and the values of Secrets and ConfigMaps.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A volume or host path that a step writes to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Place {
    /// The place's identifier: the name of its PersistentVolume, or a key that stands for the host path.
    pub key: String,
    /// The place's name in messages: a claim such as `shop/data`, or a host path such as `node-1:/srv/shop`.
    pub label: String,
    pub node: String,
    /// The path of the volume's directory or of the host path on `node`. Empty for a CSI or NFS volume.
    pub path: String,
    /// The namespace and name of the volume's claim; `None` for a host path.
    pub claim: Option<(String, String)>,
    /// The claim that is bound to this host path through a static PersistentVolume, such as `shop/photos`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub static_claim: Option<String>,
    /// Whether the place had no files when the step began.
    pub was_empty: bool,
    /// The paths within the place to which `--path` limits the step. Empty if the step covers all files.
    pub paths: Vec<PathBuf>,
    /// The paths on `node` from which the step keeps pods away. Pods that mount such a path do not start until it is
    /// released.
    pub held: BTreeSet<String>,
    /// Whether the step is done with this place: it has let pods use it again, or a later step has taken it over.
    pub is_finished: bool,
    /// The name under which the node keeps this place's replaced files, if no backup could save them. `None` if the
    /// node keeps none, or if the name is not known yet.
    pub kept: Option<String>,
    /// The names under which the node already kept replaced files of this place before this step. A name that appears
    /// later is this step's, and goes into `kept`. `None` once the step has learnt that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_before: Option<BTreeSet<String>>,
}

/// The backup in which a step has saved the files that it was about to replace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplacedBackup {
    pub name: String,
    pub namespace: String,
    pub bytes: u64,
    /// The values of the restore's `--host-paths`, which an undo of the restore needs too.
    pub host_paths: Vec<PathBuf>,
}

/// A Secret or ConfigMap whose values a step replaces.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReplacedValues {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// The name of the copy of the object, which preserves the old values.
    pub copy: String,
}
