//! What the runtime asks of a plugin.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use crate::types::{self, Error, Success};

/// One call of a plugin.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub container_id: String,
    /// Empty when the runtime no longer knows it (DEL only).
    pub netns: String,
    pub ifname: String,
    pub args: BTreeMap<String, String>,
    /// The raw `CNI_ARGS`, passed on to external plugins.
    pub raw_args: String,
    pub path: Vec<PathBuf>,
    pub config: Value,
}

impl Request {
    /// The version results are given in.
    pub fn version(&self) -> &str {
        self.config["cniVersion"].as_str().unwrap_or(types::VERSIONS[0])
    }

    pub fn network(&self) -> &str {
        self.config["name"].as_str().unwrap_or_default()
    }

    pub fn text(&self, field: &str) -> &str {
        self.config[field].as_str().unwrap_or_default()
    }

    pub fn flag(&self, field: &str) -> bool {
        self.config[field].as_bool().unwrap_or(false)
    }

    /// The result of the plugin before this one in the chain.
    pub fn previous(&self) -> Result<Option<Success>, Error> {
        match &self.config["prevResult"] {
            Value::Null => Ok(None),
            value => Success::from_json(value).map(Some),
        }
    }

    pub fn with_config(&self, config: Value) -> Request {
        Request { config, ..self.clone() }
    }

    /// The attachments that still exist, in a GC request.
    pub fn valid_attachments(&self) -> Vec<(String, String)> {
        let list = self.config["cni.dev/valid-attachments"].as_array();
        list.into_iter()
            .flatten()
            .filter_map(|a| Some((a["containerID"].as_str()?.to_owned(), a["ifname"].as_str()?.to_owned())))
            .collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Add,
    Del,
    Check,
    Gc,
    Status,
}

impl Command {
    pub fn name(self) -> &'static str {
        match self {
            Command::Add => "ADD",
            Command::Del => "DEL",
            Command::Check => "CHECK",
            Command::Gc => "GC",
            Command::Status => "STATUS",
        }
    }
}

/// Identifiers become file names: letters, digits, `_`, `.`, `-`, beginning with a letter or digit.
pub(crate) fn is_identifier(s: &str) -> bool {
    s.starts_with(|c: char| c.is_ascii_alphanumeric())
        && s.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}
