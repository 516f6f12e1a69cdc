//! Decides which CRD of a group gets a name. A CRD keeps the names in its status until it gives them up. Pure.

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::aggregate::aggregate;
use crate::resource::{custom, meta};

/// Names conflict only with others of their sort.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Sort {
    Resource,
    Kind,
}

/// The fields of `spec.names` that can conflict, each with the reason that reports it.
const FIELDS: [(&str, Sort, &str); 5] = [
    ("plural", Sort::Resource, "PluralConflict"),
    ("singular", Sort::Resource, "SingularConflict"),
    ("shortNames", Sort::Resource, "ShortNamesConflict"),
    ("kind", Sort::Kind, "KindConflict"),
    ("listKind", Sort::Kind, "ListKindConflict"),
];

/// The names that a CRD gets.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Accepted {
    /// Its `status.acceptedNames`.
    pub names: Value,
    /// The reason and message, if it does not get all that it asks for.
    pub conflict: Option<(&'static str, String)>,
}

impl Accepted {
    /// For a CRD with the name of a built-in resource.
    pub fn nothing(definition: &Value) -> Accepted {
        let message = format!("{} is already in use", definition["spec"]["names"]["plural"]);
        Accepted { names: json!({"kind": "", "plural": ""}), conflict: Some(("PluralConflict", message)) }
    }
}

/// The CRD that holds each name, by group, sort and name.
#[derive(Default)]
pub(super) struct Names(HashMap<(String, Sort, String), String>);

impl Names {
    /// Records that a CRD holds `names`.
    pub fn hold(&mut self, definition: &Value, names: &Value) {
        for (field, sort, _) in FIELDS {
            for name in each(&names[field]) {
                self.0.insert(key(definition, sort, &name), meta::text(definition, "name").to_owned());
            }
        }
    }

    /// Gives a CRD the names that it asks for. A field with a name of another CRD stays as it was accepted before.
    pub fn accept(&mut self, definition: &Value) -> Accepted {
        let requested = &definition["spec"]["names"];
        let before = &definition["status"]["acceptedNames"];
        let own = meta::text(definition, "name");
        let mut names = requested.as_object().cloned().unwrap_or_default();
        let mut conflict = None;
        let mut reported = None;

        for (field, sort, reason) in FIELDS {
            let held = each(&before[field]);
            let errors: Vec<String> = each(&requested[field])
                .into_iter()
                .filter(|name| !held.contains(name))
                .filter(|name| self.0.get(&key(definition, sort, name)).is_some_and(|holder| holder != own))
                .map(|name| format!("{name:?} is already in use"))
                .collect();
            if errors.is_empty() {
                continue;
            }

            conflict = Some((reason, aggregate(&errors)));
            if let Some(error) = errors.into_iter().find(|error| reports(definition, reason, error)) {
                reported = Some((reason, error));
            }
            match before.get(field) {
                Some(kept) => names.insert(field.to_owned(), kept.clone()),
                None => names.remove(field),
            };
        }

        let names = Value::Object(names);
        self.hold(definition, &names);
        // A conflict that is already reported stays, so that servers which pick different ones of several do not
        // overwrite each other without end.
        Accepted { names, conflict: reported.or(conflict) }
    }
}

/// Whether a CRD has a condition with this reason and message.
fn reports(definition: &Value, reason: &str, message: &str) -> bool {
    let mut conditions = definition["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["reason"] == reason && condition["message"] == message)
}

fn key(definition: &Value, sort: Sort, name: &str) -> (String, Sort, String) {
    (definition["spec"]["group"].as_str().unwrap_or_default().to_owned(), sort, name.to_owned())
}

/// The names in a field, which has one or a list of them.
fn each(field: &Value) -> Vec<String> {
    field.as_str().map_or_else(|| custom::texts(field), |name| vec![name.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_conflict_stays_for_as_long_as_it_exists() {
        let contested = json!({"singular": "thing", "kind": "Thing"});
        let mut names = Names::default();
        names.hold(&json!({"metadata": {"name": "first"}}), &contested);

        for (name, reason) in [("thing", "SingularConflict"), ("earlier", "KindConflict")] {
            let condition =
                json!({"reason": "SingularConflict", "message": format!("{name:?} is already in use")});
            let second = json!({"metadata": {"name": "second"}, "spec": {"names": contested},
                "status": {"conditions": [condition]}});
            assert_eq!(names.accept(&second).conflict.unwrap().0, reason);
        }
    }
}
