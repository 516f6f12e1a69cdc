//! Why `isopod history` fails.

use crate::client::Error;

#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("{0}")]
    Usage(&'static str),
    #[error(transparent)]
    History(#[from] Error),
    #[error("{0:?} is no resource type, and {1}")]
    Unknown(String, application::FindError),
    #[error("cannot list the changes: {0}")]
    Changes(String),
    #[error(transparent)]
    Encoding(#[from] serde_json::Error),
}
