//! The entries of those who may not read Secrets. An earlier value may be a password that was put in the wrong place,
//! so they get only the values that the object still has. Pure.

use std::collections::HashMap;

use serde_json::Value;

use crate::diff::{self, FieldChange, HIDDEN, HIDDEN_AND_CHANGED};

pub const REASON: &str =
    "earlier values are shown only to those who may read the Secrets of the object's namespace";

/// The changes from `before` to `after`, with placeholders for all values that `present` does not have in that field.
/// `present` is the object as the caller can read it now.
pub fn changes(before: Value, after: Value, present: Option<&Value>) -> Vec<FieldChange> {
    let (since_before, since_after) = (present_values(&before, present), present_values(&after, present));

    let mut changes = diff::between(before, after);
    for FieldChange { path, before, after } in &mut changes {
        hide_unless(before, since_after.get(path.as_str()), HIDDEN);
        hide_unless(after, since_before.get(path.as_str()), HIDDEN_AND_CHANGED);
    }
    changes
}

/// The values of `present` that differ from those of `state`, by their paths.
fn present_values(state: &Value, present: Option<&Value>) -> HashMap<String, Value> {
    let changes = present.into_iter().flat_map(|present| diff::between(state.clone(), present.clone()));
    changes.filter_map(|change| Some((change.path, change.after?))).collect()
}

fn hide_unless(value: &mut Option<Value>, present: Option<&Value>, placeholder: &str) {
    if value.is_some() && value.as_ref() != present {
        *value = Some(placeholder.into());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_values_that_an_object_still_has_are_shown() {
        for (before, after, present, want) in [
            (json!({"a": 1}), json!({"a": 2}), Some(json!({"a": 2})), "a: (hidden) -> 2"),
            (json!({"a": 1}), json!({"a": 2}), Some(json!({"a": 1})), "a: 1 -> (hidden, changed)"),
            (
                json!({"a": 1}),
                json!({"a": 2}),
                Some(json!({"a": 3, "b": 2})),
                "a: (hidden) -> (hidden, changed)",
            ),
            (json!({}), json!({"a": 2}), Some(json!({})), "a: set to (hidden, changed)"),
            (json!({}), json!({"a": [1, 2]}), Some(json!({"a": [1]})), "a: set to (hidden, changed)"),
            (json!({"a": 1}), json!({"a": 2}), None, "a: (hidden) -> (hidden, changed)"),
            (json!({"a": 1}), json!({}), Some(json!({})), "a removed"),
        ] {
            let found = changes(before, after, present.as_ref());
            assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), [want]);
            assert!(found[0].after.is_some() || found[0].before == Some(HIDDEN.into()));
        }
    }
}
