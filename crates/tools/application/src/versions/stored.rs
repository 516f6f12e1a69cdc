//! The format in which `isopod update` stores the result of its last check for newer images in a namespace.
//!
//! The result has a ConfigMap of its own, so that viewers may read it and no deployer overwrites it. The history leaves
//! that ConfigMap out, and no restore recreates it.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::NewerTag;
use crate::image_version::Labels;

/// The name of the ConfigMap with the result of the last check for newer images, in each namespace that has been
/// checked.
pub const CONFIG_MAP: &str = "isopod-image-versions";
/// The key in the ConfigMap's data whose value is a [`StoredCheck`] as JSON.
pub const KEY: &str = "check";

/// The result of the last check for newer versions of each image in a namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredCheck {
    /// The result for each image. The key is the image's name in the pod templates, without a digest, such as
    /// `ghost:6`.
    pub images: BTreeMap<String, ImageCheck>,
    pub labels: Labels,
    /// The new versions that have already been handed to the notifier, such as `ghost:7`. The oldest comes first.
    pub announced: Vec<String>,
}

/// A registry's answer about one image tag. If a check fails, the findings of the check before it stay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageCheck {
    /// When the registry was asked.
    pub time: Timestamp,
    /// The newer image to which the tag points. `None` if the tag pointed to the image that was running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<MovedTag>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newer_tags: Vec<NewerTag>,
    /// The error that kept the check from learning which image the tag points to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The reason why `newer_tags` may be incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags_problem: Option<String>,
}

/// A tag that, when it was checked, pointed to another image than the pods were running.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MovedTag {
    /// The digest to which the tag points.
    pub to: String,
    /// The digests that pods were running under this tag, and whose images differ from the image `to`.
    pub outdated: BTreeSet<String>,
    /// Whether the newer image had been installed before, and a failed update or an undo had undone that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "wasTakenBack")]
    pub was_undone: bool,
}

impl StoredCheck {
    /// Parses the result in a ConfigMap. A damaged result counts as empty, and the next check replaces it.
    pub fn of(config_map: &Value) -> StoredCheck {
        let text = config_map["data"][KEY].as_str().unwrap_or_default();
        serde_json::from_str(text).unwrap_or_default()
    }
}
