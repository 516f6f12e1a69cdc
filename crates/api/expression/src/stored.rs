//! Tells the expressions that a write adds from those that are already stored.
//!
//! A new expression may use only what the previous version of Kubernetes knows too, so that a cluster can go back to
//! that version. A stored expression must go on compiling, whatever release accepted it.

use std::collections::BTreeSet;

use serde_json::Value as Json;

/// The fields that hold expressions, in CRDs, admission policies and webhook configurations.
const FIELDS: [&str; 4] = ["rule", "expression", "messageExpression", "valueExpression"];

/// The expressions that count as already stored.
#[derive(Clone, Debug, Default)]
pub enum Stored<'a> {
    /// Every expression, for an object that is read and not written.
    #[default]
    All,
    Only(BTreeSet<&'a str>),
}

impl<'a> Stored<'a> {
    /// The expressions anywhere in `old`, the object that a write replaces. `old` is null for a new object.
    pub fn in_object(old: &'a Json) -> Stored<'a> {
        let mut sources = BTreeSet::new();
        let mut pending = vec![old];

        while let Some(value) = pending.pop() {
            match value {
                Json::Array(items) => pending.extend(items),
                Json::Object(members) => {
                    sources.extend(FIELDS.iter().filter_map(|field| members.get(*field)?.as_str()));
                    pending.extend(members.values());
                }
                _ => {}
            }
        }
        Stored::Only(sources)
    }

    /// Whether the expression with the text `source` is already stored.
    pub fn contains(&self, source: &str) -> bool {
        match self {
            Stored::All => true,
            Stored::Only(sources) => sources.contains(source),
        }
    }
}
