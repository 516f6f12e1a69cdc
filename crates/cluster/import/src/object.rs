//! An API object of the store.

use std::fmt;

use bytes::Bytes;
use serde_json::Value;
use storage::KeyValue;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// The plural; with its group only for a custom resource.
    pub resource: String,
    pub namespace: String,
    pub name: String,
}

impl Id {
    pub fn new(resource: &str, namespace: &str, name: &str) -> Id {
        Id { resource: resource.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(formatter, "{} {}{separator}{}", self.resource, self.namespace, self.name)
    }
}

pub struct Object {
    pub stored: KeyValue,
    /// Decrypted, converted and defaulted. A tree of values would take ten times the memory.
    pub json: Bytes,
}

impl Object {
    pub fn value(&self) -> Value {
        serde_json::from_slice(&self.json).expect("the decoder has parsed this JSON")
    }
}
