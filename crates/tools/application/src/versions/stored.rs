//! What `isopod update` keeps of its last check in a namespace.
//!
//! It is a ConfigMap of its own, so that viewers may read it and no deployer overwrites it. The history leaves it out, and
//! no restore brings it back.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::NewerTag;
use crate::image_version::Labels;

/// The name of the ConfigMap, in each namespace that has been checked.
pub const CONFIG_MAP: &str = "isopod-image-versions";
/// The key whose value is a [`StoredCheck`] as JSON.
pub const KEY: &str = "check";

/// The result of the last check of each image in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredCheck {
    /// By the names in the pod templates, without their digests, such as `ghost:6`.
    pub images: BTreeMap<String, ImageCheck>,
    pub labels: Labels,
    /// The new versions that the notifier has been given, the oldest first, such as `ghost:7`.
    pub announced: Vec<String>,
}

/// What a registry has said about one tag. After a failure, the earlier findings stay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageCheck {
    /// When the registry was asked.
    pub time: Timestamp,
    /// `None` if the tag pointed to the image that ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<MovedTag>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newer_tags: Vec<NewerTag>,
    /// Why it is unknown where the tag points.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Why newer tags may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags_problem: Option<String>,
}

/// A tag that points to another image than pods ran.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MovedTag {
    /// The digest to which the tag points.
    pub to: String,
    /// The digests that ran, and whose images differ from that one.
    pub outdated: BTreeSet<String>,
    /// Whether a failed update or an undo had taken the newer image back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_taken_back: bool,
}

impl StoredCheck {
    /// Reads the ConfigMap. A damaged one counts as empty, and the next check replaces it.
    pub fn of(config_map: &Value) -> StoredCheck {
        let text = config_map["data"][KEY].as_str().unwrap_or_default();
        serde_json::from_str(text).unwrap_or_default()
    }
}
