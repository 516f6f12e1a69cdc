//! The fields in which two states of an object differ.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::time::Duration;

use application::image_version::{Labels, short_name};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use similar::TextDiff;

pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Stands for a value that the history does not keep, or does not show to the caller.
pub const HIDDEN: &str = "(hidden)";
pub const HIDDEN_AND_CHANGED: &str = "(hidden, changed)";
/// Longer values are cut in a summary.
const SHORT_MAX: usize = 60;
const CONTEXT_LINES: usize = 2;
/// After this, a diff of lines is no longer the shortest.
const DIFF_WITHIN: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FieldChange {
    /// Such as `spec.ports[0].targetPort`. Items with distinct names go by them: `spec.containers[web].image`. A key with
    /// a dot is in brackets too: `data[app.conf]`.
    pub path: String,
    /// `None` if the field was added.
    pub before: Option<Value>,
    /// `None` if it was removed.
    pub after: Option<Value>,
}

impl FieldChange {
    /// Whether the field is the image of a container.
    pub fn is_of_image(&self) -> bool {
        self.path.ends_with("].image")
    }

    /// Whether the change has only placeholders.
    pub fn has_no_visible_value(&self) -> bool {
        self.before.iter().chain(&self.after).all(|value| value == HIDDEN || value == HIDDEN_AND_CHANGED)
    }

    /// The old and the new value of a container's image, as people read them. `None` for any other field.
    fn short_images(&self) -> Option<[String; 2]> {
        let (before, after) = (self.before.as_ref()?.as_str()?, self.after.as_ref()?.as_str()?);
        let is_one_line = !before.contains('\n') && !after.contains('\n');
        (self.is_of_image() && is_one_line).then(|| [short_name(before, after), short_name(after, before)])
    }

    /// The change for display, in which each image that has a version label is named by that instead of its digest.
    pub fn with_labels(&self, labels: &Labels) -> FieldChange {
        let labelled = |own: &Option<Value>, other: &Option<Value>| {
            let image = own.as_ref().and_then(Value::as_str).filter(|_| self.is_of_image());
            let other = other.as_ref().and_then(Value::as_str).unwrap_or_default();
            image
                .and_then(|image| labels.labelled_name(image, other))
                .map(Value::from)
                .or_else(|| own.clone())
        };

        let (before, after) = (labelled(&self.before, &self.after), labelled(&self.after, &self.before));
        FieldChange { path: self.path.clone(), before, after }
    }

    /// Like [`FieldChange::lines`], but an image is shown by its version instead of its full reference.
    pub fn short_lines(&self) -> Vec<String> {
        match self.short_images() {
            Some([before, after]) => vec![format!("- {before}"), format!("+ {after}")],
            None => self.lines(),
        }
    }

    /// The lines of a unified diff of the values, each beginning with `-`, `+` or a space; `...` stands for those left out.
    pub fn lines(&self) -> Vec<String> {
        let (before, after) = (text(self.before.as_ref()), text(self.after.as_ref()));
        let diff = TextDiff::configure().timeout(DIFF_WITHIN).diff_lines(&before, &after);
        let mut lines = Vec::new();
        for group in diff.grouped_ops(CONTEXT_LINES) {
            if !lines.is_empty() {
                lines.push("...".to_owned());
            }
            for change in group.iter().flat_map(|op| diff.iter_changes(op)) {
                lines.push(format!("{} {}", change.tag(), change.value().trim_end_matches('\n')));
            }
        }
        lines
    }
}

fn text(value: Option<&Value>) -> String {
    match value {
        None => String::new(),
        Some(Value::String(text)) if text.contains('\n') => text.clone(),
        Some(value) => String::from_utf8_lossy(&apimachinery::codec::encode_yaml(value)).into_owned(),
    }
}

fn short(value: &Value) -> Option<String> {
    let text = match value {
        Value::String(text) if !text.is_empty() => text.clone(),
        other => other.to_string(),
    };
    (text.len() <= SHORT_MAX && !text.contains('\n')).then_some(text)
}

/// `spec.replicas: 2 -> 3`, on one line.
impl fmt::Display for FieldChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        if let Some([before, after]) = self.short_images() {
            return write!(f, "{path}: {before} -> {after}");
        }

        match (self.before.as_ref().map(short), self.after.as_ref().map(short)) {
            (Some(Some(before)), Some(Some(after))) => write!(f, "{path}: {before} -> {after}"),
            (None, Some(Some(after))) => write!(f, "{path}: set to {after}"),
            (None, _) => write!(f, "{path} added"),
            (_, None) => write!(f, "{path} removed"),
            _ => write!(f, "{path} changed"),
        }
    }
}

/// Compares two states, without what changes at every write or repeats the rest.
pub fn between(mut before: Value, mut after: Value) -> Vec<FieldChange> {
    for object in [&mut before, &mut after] {
        let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { continue };
        for field in ["managedFields", "resourceVersion", "generation"] {
            metadata.remove(field);
        }
        if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
            annotations.remove(LAST_APPLIED);
            if annotations.is_empty() {
                metadata.remove("annotations");
            }
        }
    }
    let mut changes = Vec::new();
    compare(String::new(), Some(&before), Some(&after), &mut changes);
    changes
}

fn compare(path: String, before: Option<&Value>, after: Option<&Value>, changes: &mut Vec<FieldChange>) {
    if before == after {
        return;
    }
    // The first label or key is a change of that label or key.
    let is_flat = |value: &Value| value.as_object().is_some_and(|map| map.values().all(Value::is_string));
    let by_key = match (before, after) {
        (Some(before), Some(after)) => before.is_object() && after.is_object(),
        _ => !path.ends_with(']') && before.or(after).is_some_and(is_flat),
    };
    let found = changes.len();
    if by_key {
        let maps = before.into_iter().chain(after).filter_map(Value::as_object);
        for key in maps.flat_map(|map| map.keys()).collect::<BTreeSet<_>>() {
            let path = match (path.is_empty(), key.contains('.')) {
                (_, true) => format!("{path}[{key}]"),
                (true, false) => key.clone(),
                (false, false) => format!("{path}.{key}"),
            };
            compare(path, before.and_then(|map| map.get(key)), after.and_then(|map| map.get(key)), changes);
        }
    } else if let (Some(Value::Array(before)), Some(Value::Array(after))) = (before, after) {
        compare_items(&path, before, after, changes);
    }
    // What is left: plain values, and lists that differ in their order or have no way to pair their items.
    if changes.len() == found {
        changes.push(FieldChange { path, before: before.cloned(), after: after.cloned() });
    }
}

fn compare_items(path: &str, before: &[Value], after: &[Value], changes: &mut Vec<FieldChange>) {
    if let (Some(old), Some(new)) = (by_name(before), by_name(after)) {
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            compare(format!("{path}[{name}]"), old.get(name).copied(), new.get(name).copied(), changes);
        }
    } else if before.len() == after.len() && before.iter().chain(after).all(Value::is_object) {
        for (index, (old, new)) in before.iter().zip(after).enumerate() {
            compare(format!("{path}[{index}]"), Some(old), Some(new), changes);
        }
    }
}

fn by_name(items: &[Value]) -> Option<HashMap<&str, &Value>> {
    let named = items.iter().map(|item| Some((item.get("name")?.as_str()?, item)));
    named.collect::<Option<HashMap<_, _>>>().filter(|named| named.len() == items.len())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changes_are_named_by_their_innermost_field() {
        let (a, b) = (json!({"name": "a", "image": "v1"}), json!({"name": "b"}));
        let pinned = json!({"name": "a", "image": format!("v1@sha256:{}", "4".repeat(64))});
        for (before, after, want) in [
            (json!({"c": [a]}), json!({"c": [pinned]}), "c[a].image: v1 -> v1@444444444444"),
            (json!({"ports": [{"to": 3000}]}), json!({"ports": [{"to": 80}]}), "ports[0].to: 3000 -> 80"),
            (json!({"c": [a, b]}), json!({"c": [b, {"name": "a", "image": "v2"}]}), "c[a].image: v1 -> v2"),
            (json!({"c": [a, b]}), json!({"c": [b]}), "c[a] removed"),
            (
                json!({"c": [b, {"name": "c"}]}),
                json!({"c": [{"name": "c"}, b]}),
                r#"c: [{"name":"b"},{"name":"c"}] -> [{"name":"c"},{"name":"b"}]"#,
            ),
            (json!({}), json!({"data": {"a.conf": "x"}}), "data[a.conf]: set to x"),
            (json!({}), json!({"selector": {}}), "selector: set to {}"),
            (json!({"text": "a\nb"}), json!({"text": "a\nc"}), "text changed"),
            (
                json!({"metadata": {"generation": 1, "managedFields": []}}),
                json!({"metadata": {"generation": 2, "annotations": {LAST_APPLIED: "{}"}}}),
                "",
            ),
        ] {
            let found: Vec<String> = between(before, after).iter().map(ToString::to_string).collect();
            assert_eq!(found.join("; "), want);
        }
    }

    #[test]
    fn an_image_is_shown_by_its_version_except_in_the_full_diff() {
        let image = |tag: &str| Some(Value::from(format!("app:{tag}@sha256:{}", tag.repeat(64))));
        let change = FieldChange { path: "c[a].image".into(), before: image("1"), after: image("2") };

        assert_eq!(change.to_string(), "c[a].image: app:1 -> app:2");
        assert_eq!(change.short_lines(), ["- app:1", "+ app:2"]);
        assert!(change.lines().concat().contains(&"2".repeat(64)));

        let labels = json!([{"digest": format!("sha256:{}", "2".repeat(64)), "version": "2.5"}]);
        let labelled = change.with_labels(&serde_json::from_value(labels).unwrap());
        assert_eq!(labelled.to_string(), "c[a].image: app:1 -> app:2 (2.5)");
    }

    #[test]
    fn long_text_shows_the_changed_lines_with_their_neighbours() {
        let before: String = (1..=20).map(|n| format!("line {n}\n")).collect();
        let after = before.replace("line 1\n", "first\n").replace("line 20\n", "");
        let change = FieldChange { path: "a".into(), before: Some(before.into()), after: Some(after.into()) };
        let want =
            ["- line 1", "+ first", "  line 2", "  line 3", "...", "  line 18", "  line 19", "- line 20"];
        assert_eq!(change.lines(), want);
    }
}
