//! How nodes store, and report to servers, what a restore has displaced. `aside` moves the files.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::exclusions::Exclusions;
use crate::place::DataLocation;

/// Holds the replaced files of host paths. No walk enters a directory of this name, so backups leave it out.
pub const DIRECTORY: &str = ".isopod-replaced";

/// A volume or host path, as its node has found it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Site {
    /// As pods name it.
    pub place: DataLocation,
    pub path: PathBuf,
    pub is_file: bool,
}

/// The files that one command has displaced from one place, or that an update has copied there.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replaced {
    pub name: String,
    pub site: Site,
    /// The directory of the volumes, or the one that has [`DIRECTORY`].
    pub(crate) holder: PathBuf,
    /// When the command began, in milliseconds since the Unix epoch.
    pub began: i64,
    pub bytes: u64,
    /// Whether the command concerned the whole place, and not only some paths in it.
    pub is_whole: bool,
    /// Whether it also has the files that the command left alone, so that it can give back one consistent state.
    pub is_exact: bool,
    /// The receipt that the place had with these files.
    pub(crate) receipt: Option<String>,
    /// Whether it is among the deleted volumes, and expires with them. Only stored records say so.
    pub(crate) expires: bool,
    /// Whether the directory is that of a retained volume, whose files are only copied.
    #[serde(default)]
    pub(crate) is_retained: bool,
    pub stage: Stage,
    /// If the files are a copy from before an update, the name of all that update's saved data, such as
    /// `20270109-155106-1f3a.copy2`. Such a copy expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<String>,
    /// The parts of the place that these files lack, and that stay as they are when the files return.
    #[serde(default, skip_serializing_if = "Exclusions::is_empty")]
    pub(crate) excluded: Exclusions,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// The command that displaces the files has not finished.
    Filling,
    Kept,
    /// The place is making way for these files.
    Vacating,
    /// They are moving into the place.
    Returning,
}

/// A request to a node. No pod may be using the place.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BringBack {
    /// That of a [`Replaced`], or of a deleted volume's directory.
    pub name: String,
    pub place: DataLocation,
    /// Whether to copy the files, because their volume is retained.
    pub keeps_source: bool,
    /// Whether to fail if the files are a part of the place, and the rest has been written to since they left it.
    #[serde(default)]
    pub refuses_mix: bool,
    /// The paths for which pods wait. The node releases them, so that a lost answer leaves none waiting.
    pub held: Vec<PathBuf>,
}
