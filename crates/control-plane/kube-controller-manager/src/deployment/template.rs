//! Comparing and naming pod templates.

use const_fnv1a_hash::fnv1a_hash_32;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::Value;

pub(crate) const HASH_LABEL: &str = "pod-template-hash";
/// Fields that select everything when empty, and not when absent.
const SELECTORS: [&str; 2] = ["labelSelector", "namespaceSelector"];

/// A template as a value in which absent and empty are the same, except for selectors, without the label that
/// distinguishes sets.
pub(crate) fn canonical(template: &PodTemplateSpec) -> Value {
    let mut value = serde_json::to_value(template).unwrap_or_default();
    if let Some(labels) = value.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH_LABEL);
    }
    prune(&mut value);
    value
}

/// Whether two templates are equal in their [`canonical`] form. Each sync compares the template of every ReplicaSet, so
/// that form is built only of the parts that a plain comparison cannot decide.
pub(crate) fn same(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let metadata =
        |of: &PodTemplateSpec| canonical(&PodTemplateSpec { metadata: of.metadata.clone(), spec: None });
    images(a).eq(images(b))
        && metadata(a) == metadata(b)
        && (a.spec == b.spec || canonical(a) == canonical(b))
}

fn images(template: &PodTemplateSpec) -> impl Iterator<Item = Option<&str>> {
    template.spec.iter().flat_map(|spec| &spec.containers).map(|container| container.image.as_deref())
}

fn prune(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|key, v| {
                prune(v);
                !matches!(v, Value::Null)
                    && !v.as_object().is_some_and(|m| m.is_empty() && !SELECTORS.contains(&key.as_str()))
                    && !v.as_array().is_some_and(|a| a.is_empty())
            });
        }
        Value::Array(items) => items.iter_mut().for_each(prune),
        _ => {}
    }
}

/// A short template hash, stable across runs; `collisions` varies it for the same template.
pub(crate) fn hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let mut bytes = canonical(template).to_string().into_bytes();
    bytes.extend(collisions.into_iter().flat_map(i32::to_le_bytes));
    apimachinery::names::safe_encode(&fnv1a_hash_32(&bytes, None).to_string())
}

/// `owner-hash`, with the owner's name shortened if the whole would be too long for a name.
pub(crate) fn hashed_name(owner: &str, hash: &str) -> String {
    const NAME_MAX: usize = 253;
    let prefix = owner.get(..NAME_MAX - 1 - hash.len()).unwrap_or(owner);
    format!("{}-{hash}", prefix.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn template(v: Value) -> PodTemplateSpec {
        apimachinery::object::typed(&v).unwrap()
    }

    #[test]
    fn comparison_ignores_the_hash_label_and_empty_fields() {
        let a =
            template(json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c"}]}}));
        let b = template(json!({"metadata": {"labels": {"a": "b", HASH_LABEL: "x"}, "annotations": {}},
            "spec": {"containers": [{"name": "c", "env": []}]}}));
        let c =
            template(json!({"metadata": {"labels": {"a": "c"}}, "spec": {"containers": [{"name": "c"}]}}));
        assert!(same(&a, &b));
        assert_eq!(hash(&a, None), hash(&b, None));
        assert!(!same(&a, &c));
        assert_ne!(hash(&a, None), hash(&c, None));
        assert_ne!(hash(&a, None), hash(&a, Some(1)));
    }

    #[test]
    fn the_hash_in_the_names_of_stored_sets_never_changes() {
        let template = template(json!({"spec": {"containers": [{"name": "c"}]}}));
        assert_eq!(hash(&template, None), "57fd66d564");
        assert_eq!(hash(&template, Some(1)), "6b779cccbf");
    }

    #[test]
    fn an_empty_selector_differs_from_an_absent_one() {
        let with = |field: &str, selector: Value| {
            let mut term = json!({"topologyKey": "zone"});
            term[field] = selector;
            let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
            canonical(&template(json!({"spec": {"containers": [], "affinity": affinity}})))
        };
        for field in ["labelSelector", "namespaceSelector"] {
            assert_ne!(with(field, json!({})), with(field, Value::Null), "{field}");
            assert_eq!(with(field, json!({})), with(field, json!({"matchLabels": {}})), "{field}");
        }
    }

    #[test]
    fn the_longest_owner_name_leaves_room_for_the_hash() {
        assert_eq!(hashed_name("web", "5f"), "web-5f");
        assert_eq!(hashed_name(&"a".repeat(253), "5f"), "a".repeat(250) + "-5f");
    }
}
