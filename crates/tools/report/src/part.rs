//! A file of the archive, before its text is scrubbed.

use serde_json::Value;

/// What one source gave. A source that failed halfway has both a content and an error.
pub struct Part {
    pub name: String,
    pub content: Option<Content>,
    pub error: Option<anyhow::Error>,
}

pub enum Content {
    Text(String),
    Json(Value),
}
