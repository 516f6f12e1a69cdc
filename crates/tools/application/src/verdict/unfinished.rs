//! The updates and restores that still run, or were interrupted.
//!
//! The crates `update` and `backup` record them in ConfigMaps of `kube-system`, which only administrators can read.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use client::{ApiError, JsonApi};
use serde::Deserialize;
use terminal::{CommandLine, command};

use crate::advice;
use crate::data::Storage;
use crate::model::Application;

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const UPDATE_PREFIX: &str = "isopod-update-";
const BACKUP_STATUS: &str = "isopod-backup";

/// The part of a record that says which application it concerns, and how the work continues.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(untagged)]
pub enum Unfinished {
    Update {
        namespace: String,
        application: String,
    },
    Restore {
        /// A claim such as `shop/data`, or a host path such as `node-1:/srv/shop`.
        label: String,
        /// What follows `isopod backup restore`. Versions up to 0.5.0 did not record it.
        #[serde(default)]
        arguments: Vec<String>,
        /// What follows `isopod trash restore`, if the files come from there instead.
        #[serde(default)]
        trash: Vec<String>,
    },
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BackupStatus {
    rewrites: BTreeMap<String, Unfinished>,
    refills: BTreeMap<String, Unfinished>,
}

impl Unfinished {
    /// Updates come first, because continuing one also finishes its restore. Empty if the user may not see them.
    pub async fn read(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let listed = match api.listing_metadata().list(CONFIG_MAPS).await {
            Err(error) if error.code() == Some(403) => return Ok(Vec::new()),
            listed => listed?,
        };
        let names = listed.iter().filter_map(|object| object["metadata"]["name"].as_str());
        let paths: Vec<String> = names
            .filter(|name| name.starts_with(UPDATE_PREFIX) || *name == BACKUP_STATUS)
            .map(|name| format!("{CONFIG_MAPS}/{name}"))
            .collect();

        let mut found = Vec::new();
        for path in paths {
            let stored = api.find(&path).await?.unwrap_or_default();
            let text = |key: &str| stored["data"][key].as_str().unwrap_or_default();

            // The commands that own these records report one that is damaged.
            found.splice(..0, serde_json::from_str::<Unfinished>(text("journal")));
            let status: BackupStatus = serde_json::from_str(text("status")).unwrap_or_default();
            found.extend(status.refills.into_values().chain(status.rewrites.into_values()));
        }
        Ok(found)
    }

    pub fn concerns(&self, other: &Application) -> bool {
        match self {
            Unfinished::Update { namespace, application } => {
                *namespace == other.namespace && *application == other.name
            }
            Unfinished::Restore { label, .. } => other.data.iter().any(|data| match &data.storage {
                Storage::Claim { namespace, name } => *label == format!("{namespace}/{name}"),
                Storage::HostPath { path } => {
                    label.split_once(':').is_some_and(|(_, restored)| Path::new(path).starts_with(restored))
                }
            }),
        }
    }

    /// A sentence with the command that continues the work.
    pub fn advice(&self) -> String {
        let command = match self {
            Unfinished::Update { namespace, application } => command!("update -n", namespace, application),
            Unfinished::Restore { trash, .. } if !trash.is_empty() => {
                command!("trash restore", ..CommandLine::arguments(trash))
            }
            Unfinished::Restore { arguments, .. } if arguments.is_empty() => {
                return "If it was interrupted, repeat that command".to_owned();
            }
            Unfinished::Restore { arguments, .. } => {
                command!("backup restore", ..CommandLine::arguments(arguments))
            }
        };
        format!("If it was interrupted, continue it: {}", advice::isopod(command))
    }
}

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfinished::Update { application, .. } => write!(f, "an update of {application}")?,
            Unfinished::Restore { label, .. } => write!(f, "a restore of {label}")?,
        }
        f.write_str(" is unfinished: it still runs, or was interrupted")
    }
}
