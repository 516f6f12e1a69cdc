//! Finds the fields that users have added to the objects of a Compose project, such as a site's password or a backup
//! hook. Pure.
//!
//! The server records who wrote each field. An addition is a field that neither `up` nor another command of Isopod has
//! written. Server-side apply keeps additions, so only a command that deletes an object or undoes a change to it has to
//! care.

use std::fmt;

use apimachinery::managed_fields::set::{self, SELF, Set};
use serde_json::{Value, json};

use crate::compose::{ADDITIONS_MANAGER, FAILED_IMAGES, FIELD_MANAGER};

/// The key prefixes of the labels and annotations that only record an action of a command or a controller. These never
/// count as a user's additions.
const RECORD_PREFIXES: [&str; 8] = [
    "compose.isopod.io/",
    "deployment.kubernetes.io/revision",
    FAILED_IMAGES,
    "isopod.io/replaced-images",
    "isopod.io/restored-from",
    "isopod.io/update-backup",
    "kubectl.kubernetes.io/last-applied-configuration",
    crate::restart::RESTARTED_AT,
];

/// One field or list item that a user has added to an object of a Compose project, with its path and its value.
#[derive(Clone, Debug, PartialEq)]
pub struct Addition {
    path: Vec<Element>,
    value: Value,
}

/// One step in the path to a field.
#[derive(Clone, Debug, PartialEq)]
enum Element {
    Field(String),
    /// An item of a list, identified by its keys, as in `{"name": "web"}`, or by its whole value.
    Item(Value),
}

impl Element {
    /// Reads a key of `fieldsV1`, such as `f:spec` or `k:{"name":"web"}`.
    fn parse(text: &str) -> Option<Element> {
        match text.split_once(':')? {
            ("f", name) => Some(Element::Field(name.to_owned())),
            ("k" | "v", item) => serde_json::from_str(item).ok().map(Element::Item),
            _ => None,
        }
    }

    fn find<'a>(&self, parent: &'a Value) -> Option<&'a Value> {
        match self {
            Element::Field(name) => parent.get(name).filter(|value| !value.is_null()),
            Element::Item(keys) => parent.as_array()?.iter().find(|item| has_keys(item, keys)),
        }
    }

    fn find_or_create<'a>(&self, parent: &'a mut Value) -> &'a mut Value {
        let keys = match self {
            Element::Field(name) => return &mut parent[name],
            Element::Item(keys) => keys,
        };

        let mut items = parent.as_array().cloned().unwrap_or_default();
        let index = items.iter().position(|item| has_keys(item, keys)).unwrap_or(items.len());
        if index == items.len() {
            items.push(keys.clone());
        }
        *parent = items.into();
        &mut parent[index]
    }
}

fn has_keys(item: &Value, keys: &Value) -> bool {
    match keys.as_object() {
        Some(keys) => keys.iter().all(|(key, value)| item.get(key) == Some(value)),
        None => item == keys,
    }
}

impl Addition {
    fn value_in<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        self.path.iter().try_fold(object, |parent, element| element.find(parent))
    }

    /// Whether `object` has this field with the same value.
    pub fn is_in(&self, object: &Value) -> bool {
        self.value_in(object) == Some(&self.value)
    }

    /// Whether `object` has this field with any value.
    pub fn is_set_in(&self, object: &Value) -> bool {
        self.value_in(object).is_some()
    }

    /// Whether replacing the live object with `object` would drop an item of this list, which a user has written. That
    /// applies to lists that the server replaces whole, such as the rules of an Ingress: `object` has the same list,
    /// but lacks one of the addition's items.
    pub fn is_cut_by(&self, object: &Value) -> bool {
        match (&self.value, self.value_in(object)) {
            (Value::Array(items), Some(Value::Array(others))) => {
                items.iter().any(|item| item.is_object() && !others.contains(item))
            }
            _ => false,
        }
    }

    /// Sets this field in `object` to the value that the user gave it, and creates its missing parents.
    pub fn add_to(&self, object: &mut Value) {
        let place = self.path.iter().fold(object, |parent, element| element.find_or_create(parent));
        place.clone_from(&self.value);
    }

    /// Whether the field is only run-time state: how many pods run, which image they have, or a label or annotation
    /// that only notes an action of a command or controller ([`RECORD_PREFIXES`]). Such a field does not count as a
    /// user's addition.
    fn is_run_state(&self) -> bool {
        use Element::{Field, Item};
        match &self.path[..] {
            [Field(spec), Field(name)] => spec == "spec" && (name == "replicas" || name == "suspend"),
            [.., Item(_), Field(name)] => name == "image",
            [.., Field(key)] => RECORD_PREFIXES.iter().any(|record| key.starts_with(record)),
            _ => false,
        }
    }
}

/// Displays the field's path, such as `spec.containers[web].env[DEBUG]`. The value is not shown, because it may be a
/// password.
impl fmt::Display for Addition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let mut text = String::new();
        for element in &self.path {
            text += &match element {
                Element::Field(name) if name.contains(['.', '/']) => format!("[{name}]"),
                Element::Field(name) => format!(".{name}"),
                Element::Item(Value::Object(keys)) => {
                    format!("[{}]", keys.values().map(plain).collect::<Vec<_>>().join(","))
                }
                Element::Item(item) => format!("[{}]", plain(item)),
            };
        }
        write!(f, "{}", text.trim_start_matches('.').escape_debug())
    }
}

/// The paths of `additions`, with commas between.
pub fn names(additions: &[Addition]) -> String {
    additions.iter().map(Addition::to_string).collect::<Vec<_>>().join(", ")
}

/// Whether an entry of `managedFields` records writes by a user: by any manager other than Isopod's. The manager under
/// which `up` copies a user's fields to a recreated object counts as a user. Writes to a subresource, such as `status`
/// or `scale`, do not count.
pub fn is_by_user(entry: &Value) -> bool {
    let manager = entry["manager"].as_str().unwrap_or_default();
    let is_isopod = manager == "isopod" || manager.starts_with("isopod-") && manager != ADDITIONS_MANAGER;
    !is_isopod && entry["subresource"].is_null()
}

/// Returns the fields that users have added to an object of a Compose project. `object` must be as the server has
/// stored it, with its `managedFields`. Fields that `up` has also written are left out, and so is run-time state such
/// as `replicas` and images.
pub fn of(object: &Value) -> Vec<Addition> {
    let written_by = |is_counted: fn(&Value) -> bool| {
        let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
        let mut fields = Set::new();
        for own in entries.filter(|entry| is_counted(entry)).filter_map(|entry| entry["fieldsV1"].as_object())
        {
            set::union(&mut fields, own);
        }
        fields
    };

    let mut added = written_by(is_by_user);
    set::subtract(&mut added, &written_by(|entry| entry["manager"] == FIELD_MANAGER));
    let added = if object["kind"] == "Job" { changeable_fields_of_job(object) } else { added.into() };

    let mut additions = Vec::new();
    collect_additions(object, &added, &written_by(|_| true).into(), &[], &mut additions);
    additions.retain(|addition| !addition.is_run_state());
    additions
}

/// Returns the set of a Job's fields that a user can have added, in the format of `fieldsV1`. A Job runs again as a
/// copy, which has lost the record of who wrote each field. But few fields can be added to an existing Job.
fn changeable_fields_of_job(job: &Value) -> Value {
    let mut fields = json!({"f:spec": {"f:activeDeadlineSeconds": {}, "f:ttlSecondsAfterFinished": {}}});
    for map in ["annotations", "labels"] {
        for key in job["metadata"][map].as_object().into_iter().flat_map(|entries| entries.keys()) {
            fields["f:metadata"][format!("f:{map}")][format!("f:{key}")] = json!({});
        }
    }
    fields
}

/// Appends the additions below `parent`, which is the value at `path`, to `additions`. `added` is the set of fields
/// below `parent` that users have added, and `written` is the set of fields that any manager has written there.
fn collect_additions(
    parent: &Value,
    added: &Value,
    written: &Value,
    path: &[Element],
    additions: &mut Vec<Addition>,
) {
    let has_children = |fields: &Value| fields.as_object().is_some_and(|fields| !fields.is_empty());

    for (key, below) in added.as_object().into_iter().flatten() {
        let Some(element) = Element::parse(key) else { continue };
        let Some(value) = element.find(parent) else { continue };
        let is_new_item = matches!(element, Element::Item(_)) && below.get(SELF).is_some();
        let path = [path, &[element]].concat();

        // The manager that created a map still owns the map when its entries are gone, or belong to another manager.
        let is_leaf = !has_children(below) && !has_children(&written[key]) && *value != json!({});
        if is_new_item || is_leaf {
            additions.push(Addition { path, value: value.clone() });
        } else {
            collect_additions(value, below, &written[key], &path, additions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment(manager: &str, fields: Value) -> Value {
        let web =
            json!({"name": "web", "image": "app", "env": [{"name": "DEBUG", "value": "1"}], "resources": {}});
        let annotations = json!({"kubectl.kubernetes.io/restartedAt": "now", "velero.io/hook": "dump"});
        let template = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [web]}});
        let applied = json!({"f:metadata": {"f:labels": {"f:app": {}}}});
        let managers = json!([{"manager": FIELD_MANAGER, "fieldsV1": applied}, {"manager": manager, "fieldsV1": fields}]);
        json!({"kind": "Deployment", "metadata": {"labels": {"app": "a"}, "managedFields": managers},
            "spec": {"replicas": 2, "template": template}})
    }

    fn in_container(fields: Value) -> Value {
        json!({"f:spec": {"f:template": {"f:spec": {"f:containers": {r#"k:{"name":"web"}"#: fields}}}}})
    }

    #[test]
    fn only_what_a_user_has_added_counts() {
        let annotation = |key: &str| json!({"f:spec": {"f:template": {"f:metadata": {"f:annotations": {".": {}, format!("f:{key}"): {}}}}}});
        let hook = "spec.template.metadata.annotations[velero.io/hook]";
        let variable =
            json!({"f:env": {".": {}, r#"k:{"name":"DEBUG"}"#: {".": {}, "f:name": {}, "f:value": {}}}});

        for (case, manager, fields, expected) in [
            ("a hook", "kubectl-patch", annotation("velero.io/hook"), hook),
            ("an inherited hook", ADDITIONS_MANAGER, annotation("velero.io/hook"), hook),
            ("a command of Isopod", "isopod-update", annotation("velero.io/hook"), ""),
            ("a restart", "kubectl-rollout", annotation("kubectl.kubernetes.io/restartedAt"), ""),
            (
                "a variable",
                "kubectl-set",
                in_container(variable),
                "spec.template.spec.containers[web].env[DEBUG]",
            ),
            ("an image", "kubectl-set", in_container(json!({"f:image": {}})), ""),
            ("an emptied map", "kubectl-edit", in_container(json!({"f:resources": {}})), ""),
            ("replicas", "kubectl-edit", json!({"f:spec": {"f:replicas": {}}}), ""),
            ("also in the file", "kubectl", json!({"f:metadata": {"f:labels": {".": {}, "f:app": {}}}}), ""),
        ] {
            assert_eq!(names(&of(&deployment(manager, fields))), expected, "{case}");
        }
    }

    #[test]
    fn a_copied_job_still_shows_its_additions() {
        let labels = json!({"compose.isopod.io/project": "shop", "team": "a"});
        let job = json!({"kind": "Job", "metadata": {"labels": labels}, "spec": {"backoffLimit": 0}});
        assert_eq!(names(&of(&job)), "metadata.labels.team");
    }

    #[test]
    fn an_addition_joins_the_item_that_it_was_made_in() {
        let variable = json!({"f:env": {r#"k:{"name":"DEBUG"}"#: {".": {}, "f:name": {}}}});
        let addition = of(&deployment("kubectl-set", in_container(variable))).remove(0);
        let mut other =
            json!({"spec": {"template": {"spec": {"containers": [{"name": "a"}, {"name": "web"}]}}}});
        assert!(!addition.is_set_in(&other));

        addition.add_to(&mut other);
        let expected = json!([{"name": "a"}, {"name": "web", "env": [{"name": "DEBUG", "value": "1"}]}]);
        assert_eq!(other["spec"]["template"]["spec"]["containers"], expected);
        assert!(addition.is_in(&other));
    }
}
