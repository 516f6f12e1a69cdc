//! Finds the fields that the API server has derived from lines which a manifest no longer has. Pure.
//!
//! Server-side apply removes only the fields that the manager owns, and nobody owns a derived field. So a password would
//! stay in a Secret's `data` after its removal from `stringData`. Before such a manifest is applied, the manager is made
//! the owner of these fields, and the apply then removes them like any other field.

use api::value::Read;
use serde_json::{Value, json};

/// The names that lead to a field, such as `["data", "password"]`.
type FieldPath<'a> = Vec<&'a str>;

/// A field that the manifest's next apply has to remove.
struct Leftover<'a> {
    path: FieldPath<'a>,
    /// True if the manifest cannot be applied while the field exists, so that other owners lose the field.
    is_contradicted: bool,
}

/// Where a kind has the fields that the API server derives.
#[derive(Default)]
pub struct DerivedFields {
    has_string_data: bool,
    pod_spec: Option<&'static str>,
    strategy: Option<&'static str>,
}

impl DerivedFields {
    /// `None` for a kind without such fields.
    pub fn of_kind(api_version: &str, kind: &str) -> Option<DerivedFields> {
        let none = DerivedFields::default();
        let template = Some("spec.template.spec");
        Some(match (api_version, kind) {
            ("v1", "Secret") => DerivedFields { has_string_data: true, ..none },
            ("v1", "Pod") => DerivedFields { pod_spec: Some("spec"), ..none },
            ("v1", "PodTemplate") => DerivedFields { pod_spec: Some("template.spec"), ..none },
            ("v1", "ReplicationController") | ("apps/v1", "ReplicaSet") | ("batch/v1", "Job") => {
                DerivedFields { pod_spec: template, ..none }
            }
            ("batch/v1", "CronJob") => {
                DerivedFields { pod_spec: Some("spec.jobTemplate.spec.template.spec"), ..none }
            }
            ("apps/v1", "Deployment") => {
                DerivedFields { pod_spec: template, strategy: Some("spec.strategy"), ..none }
            }
            ("apps/v1", "StatefulSet" | "DaemonSet") => {
                DerivedFields { pod_spec: template, strategy: Some("spec.updateStrategy"), ..none }
            }
            _ => return None,
        })
    }

    /// A merge patch that makes `manager` the owner of the fields of `live` that `manifest` has left behind. `None` if
    /// there are no such fields.
    pub fn ownership_patch(&self, manager: &str, live: &Value, manifest: &Value) -> Option<Value> {
        let is_own = |entry: &Value| {
            entry["manager"] == manager && entry["operation"] == "Apply" && entry["subresource"].is_null()
        };
        let (own, mut entries): (Vec<Value>, Vec<Value>) =
            live.list("metadata.managedFields").iter().cloned().partition(is_own);
        let mut own = own.into_iter().next().unwrap_or_else(|| {
            json!({"manager": manager, "operation": "Apply", "apiVersion": live["apiVersion"],
                "fieldsType": "FieldsV1", "fieldsV1": {}})
        });

        let owned = own["fieldsV1"].clone();
        let mut leftovers = self.removed_keys(&owned, manifest);
        leftovers.extend(self.former_account(&owned, live, manifest));
        leftovers.extend(self.former_rolling_update(live, manifest));
        if leftovers.is_empty() {
            return None;
        }

        for Leftover { path, is_contradicted } in &leftovers {
            add_field(&mut own["fieldsV1"], path);
            if *is_contradicted {
                entries.iter_mut().for_each(|entry| remove_field(&mut entry["fieldsV1"], path));
            }
        }
        entries.push(own);
        let version = live.text("metadata.resourceVersion");
        Some(json!({"metadata": {"resourceVersion": version, "managedFields": entries}}))
    }

    /// The keys of a Secret's `data` that the last apply had in `stringData`, and that `manifest` lacks.
    fn removed_keys<'a>(&self, owned: &'a Value, manifest: &Value) -> Vec<Leftover<'a>> {
        let applied = owned["f:stringData"].as_object().filter(|_| self.has_string_data);
        applied
            .into_iter()
            .flat_map(|fields| fields.keys())
            .filter_map(|field| field.strip_prefix("f:"))
            .filter(|key| manifest["stringData"].get(key).is_none())
            .map(|key| Leftover { path: vec!["data", key], is_contradicted: false })
            .collect()
    }

    /// A pod spec has its account under two names, and the API server copies either to the other. Returns the copy, if
    /// the manifest has changed or removed the original.
    fn former_account(&self, owned: &Value, live: &Value, manifest: &Value) -> Option<Leftover<'static>> {
        let spec = self.pod_spec?;
        let (live, manifest) = (live.at(spec), manifest.at(spec));
        let spellings = [("serviceAccountName", "serviceAccount"), ("serviceAccount", "serviceAccountName")];
        let (_, copy) = spellings.into_iter().find(|(original, copy)| {
            has_field(owned, &field_path(spec, original))
                && manifest.text(original) != live.text(original)
                && !manifest.has(copy)
        })?;
        Some(Leftover { path: field_path(spec, copy), is_contradicted: false })
    }

    /// The settings of a rolling update, if the manifest asks for another strategy.
    fn former_rolling_update(&self, live: &Value, manifest: &Value) -> Option<Leftover<'static>> {
        let strategy = self.strategy?;
        let wanted = manifest.at(strategy);
        let is_left = !matches!(wanted.text("type"), "" | "RollingUpdate")
            && !wanted.has("rollingUpdate")
            && live.at(strategy).has("rollingUpdate");
        is_left.then(|| Leftover { path: field_path(strategy, "rollingUpdate"), is_contradicted: true })
    }
}

/// The path of the field `name` in the object at `parent`, such as `spec.strategy`.
fn field_path<'a>(parent: &'a str, name: &'a str) -> FieldPath<'a> {
    parent.split('.').chain([name]).collect()
}

/// Whether `fields`, the `fieldsV1` of an entry of `managedFields`, has a field.
fn has_field(fields: &Value, path: &[&str]) -> bool {
    !path.iter().fold(fields, |fields, name| &fields[format!("f:{name}")]).is_null()
}

fn add_field(fields: &mut Value, path: &[&str]) {
    *path.iter().fold(fields, |fields, name| &mut fields[format!("f:{name}")]) = json!({});
}

fn remove_field(fields: &mut Value, path: &[&str]) {
    let Some((last, parents)) = path.split_last() else { return };
    let parent = parents.iter().try_fold(fields, |fields, name| fields.get_mut(format!("f:{name}")));
    if let Some(parent) = parent.and_then(Value::as_object_mut) {
        parent.remove(&format!("f:{last}"));
    }
}
