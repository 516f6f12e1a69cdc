//! The parts of a cluster that a change can concern.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The part of the cluster that a restore, update, move or undo changes and locks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Scope {
    Cluster,
    Namespace(String),
    Application { namespace: String, name: String },
}

impl Scope {
    /// Whether everything in `other` is in this scope too.
    pub fn contains(&self, other: &Scope) -> bool {
        match (self, other) {
            (Scope::Cluster, _) => true,
            (Scope::Namespace(own), Scope::Application { namespace, .. }) => own == namespace,
            _ => self == other,
        }
    }

    /// Whether either of the two scopes contains the other.
    pub fn overlaps(&self, other: &Scope) -> bool {
        self.contains(other) || other.contains(self)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Cluster => f.write_str("the cluster"),
            Scope::Namespace(name) => write!(f, "the namespace {name}"),
            Scope::Application { namespace, name } => write!(f, "{namespace}/{name}"),
        }
    }
}
