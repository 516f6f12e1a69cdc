//! Annotations of pods and pod templates that configure the kubelet, the runtime or a controller.

use serde_json::{Value, json};

use super::{container, scheduling, volume};
use crate::check::{Errors, Report};
use crate::path::Path;
use crate::value::{Read, Write};
use crate::warnings::APP_ARMOR_DEPRECATED;
pub use crate::well_known::{APPARMOR_CONTAINER, SECCOMP_CONTAINER, SECCOMP_POD};

pub(super) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

/// Validates the annotations, at `path`, of a pod or template.
pub(super) fn validate(errors: &mut Errors, pod: &Value, path: &Path<'_>) {
    for (key, value) in pod.entries("metadata.annotations") {
        let value = value.as_str().unwrap_or_default();
        if key == MIRROR && pod.text("spec.nodeName").is_empty() {
            errors.invalid(&path.key(key), value, "must set spec.nodeName if mirror pod annotation is set");
        } else if key == DELETION_COST {
            let plain = value == "0" || !value.trim_start_matches('-').starts_with('0');
            if !plain || value.starts_with('+') || value.parse::<i32>().is_err() {
                errors.invalid(&path.key(key), value, "must be a 32bit integer");
            }
        } else if key == TOLERATIONS && !value.is_empty() {
            match serde_json::from_str::<Vec<Value>>(value) {
                Ok(tolerations) => scheduling::tolerations(errors, &tolerations, &path.child(key)),
                Err(why) => errors.invalid(path, TOLERATIONS, why.to_string()),
            }
        } else if key == SECCOMP_POD || key.starts_with(SECCOMP_CONTAINER) {
            match seccomp_profile(value) {
                Some(profile) => {
                    volume::descending_path(errors, profile.text("localhostProfile"), &path.child(key))
                }
                None => errors.invalid(&path.child(key), value, "must be a valid seccomp profile"),
            }
        } else if let Some(name) = key.strip_prefix(APPARMOR_CONTAINER) {
            if !container::all(pod.at("spec")).any(|container| container.text("name") == name) {
                errors.invalid(&path.key(key), name, "container not found");
            }
            if !value.is_empty() && profile(value).is_none() {
                errors.invalid(&path.key(key), value, format!("invalid AppArmor profile name: {value:?}"));
            }
        }
    }
}

/// PodSecurity checks no update of annotations, so those that the kubelet obeys must not change.
pub(super) fn validate_update(errors: &mut Errors, new: &Value, old: &Value) {
    let metadata = Path::new("metadata");
    let path = metadata.child("annotations");
    let (now, before) = (new.at("metadata.annotations"), old.at("metadata.annotations"));
    let changed = old.entries("metadata.annotations").filter(|(key, value)| now.get(key) != Some(*value));
    let added = new.entries("metadata.annotations").filter(|(key, _)| before.get(key).is_none());
    let changes = changed.map(|(key, _)| (key, "remove or update")).chain(added.map(|(key, _)| (key, "add")));
    for (key, change) in changes {
        if key == MIRROR {
            errors.forbidden(&path.key(key), format!("may not {change} mirror pod annotation"));
        } else if key.starts_with(APPARMOR_CONTAINER) {
            errors.forbidden(&path.key(key), format!("may not {change} AppArmor annotations"));
        }
    }
    validate(errors, new, &path);
}

/// The value of the field `appArmorProfile` that an annotation stands for.
fn profile(annotation: &str) -> Option<Value> {
    match annotation {
        "unconfined" => Some(json!({"type": "Unconfined"})),
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        _ => annotation
            .strip_prefix("localhost/")
            .map(|name| json!({"type": "Localhost", "localhostProfile": name})),
    }
}

fn seccomp_profile(annotation: &str) -> Option<Value> {
    profile(if annotation == "docker/default" { "runtime/default" } else { annotation })
}

/// A profile that is given both as an annotation and as a field must be the same. `path` is that of the spec.
pub(super) fn match_fields(errors: &mut Errors, pod: &Value, path: &Path<'_>) {
    let (annotations, spec) = (pod.at("metadata.annotations"), pod.at("spec"));
    if annotations.is_null() {
        return;
    }
    let mut compare = |key: &str, field: &Value, holder: &Path<'_>| {
        let Some(annotation) = annotations.get_or_null(key).as_str().filter(|_| !field.is_null()) else {
            return;
        };
        let (what, name, annotated) = match key.starts_with(APPARMOR_CONTAINER) {
            true => ("apparmor", "appArmorProfile", profile(annotation)),
            false => ("seccomp", "seccompProfile", seccomp_profile(annotation)),
        };
        let annotated = annotated.unwrap_or_default();
        let members = [("type", "type"), ("localhostProfile", "profile")];
        if let Some((member, part)) =
            members.iter().find(|(member, _)| annotated.at(member) != field.at(member))
        {
            let why = format!("{what} {part} in annotation and field must match");
            errors.forbidden(&holder.child("securityContext").child(name).child(member), why);
        }
    };
    compare(SECCOMP_POD, spec.at("securityContext.seccompProfile"), path);
    for list in container::LISTS {
        let list_path = path.child(list);
        for (i, container) in spec.list(list).iter().enumerate() {
            let (name, path) = (container.text("name"), list_path.index(i));
            compare(
                &[SECCOMP_CONTAINER, name].concat(),
                container.at("securityContext.seccompProfile"),
                &path,
            );
            if spec.text("os.name") != "windows" {
                let holder = if container.has("securityContext.appArmorProfile") { container } else { spec };
                compare(
                    &[APPARMOR_CONTAINER, name].concat(),
                    holder.at("securityContext.appArmorProfile"),
                    &path,
                );
            }
        }
    }
}

const APP_ARMOR_FIELD: &str = "securityContext.appArmorProfile";

/// A container's AppArmor annotation that says something else than the fields of the container and its pod.
struct LoneAnnotation {
    key: String,
    /// The field that the annotation stands for. `None` if it is not valid.
    field: Option<Value>,
}

fn lone_app_armor_annotation(pod: &Value, container: &Value) -> Option<LoneAnnotation> {
    let annotations = pod.at("metadata.annotations").as_object()?;
    if container.has(APP_ARMOR_FIELD) || pod.text("spec.os.name") == "windows" {
        return None;
    }

    let key = [APPARMOR_CONTAINER, container.text("name")].concat();
    let field = profile(annotations.get(&key)?.as_str()?).filter(|field| {
        let mut errors = Errors::new();
        container::profiles(&mut errors, &json!({"appArmorProfile": field}), &Path::ROOT);
        errors.is_empty()
    });

    (field.as_ref() != Some(pod.at("spec").at(APP_ARMOR_FIELD))).then_some(LoneAnnotation { key, field })
}

/// Warns of the AppArmor annotations of a new pod that stand in for fields.
pub fn app_armor_warnings(pod: &Value) -> Vec<String> {
    let containers = container::LISTS.iter().flat_map(|list| pod.at("spec").list(list));
    containers
        .filter_map(|container| lone_app_armor_annotation(pod, container))
        .map(|LoneAnnotation { key, .. }| format!("metadata.annotations[{key}]: {APP_ARMOR_DEPRECATED}"))
        .collect()
}

/// Gives the containers of a new pod the fields that their AppArmor annotations stand for, so that policies on the
/// field see them.
pub(super) fn copy_app_armor_to_fields(pod: &mut Value) {
    for list in container::LISTS {
        for index in 0..pod["spec"].list(list).len() {
            let annotation = lone_app_armor_annotation(pod, &pod["spec"][list][index]);
            if let Some(field) = annotation.and_then(|annotation| annotation.field) {
                pod["spec"][list][index].put(APP_ARMOR_FIELD, field);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPARMOR: &str = "container.apparmor.security.beta.kubernetes.io/c";
    const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/c";

    fn pod(key: &str, value: &str, context: Value) -> Value {
        json!({"metadata": {"annotations": {key: value}}, "spec": {"containers": [{"name": "c", "securityContext": context}]}})
    }

    #[test]
    fn profiles_in_annotations_are_valid_and_agree_with_fields() {
        let default = json!({"type": "RuntimeDefault"});
        let local = json!({"type": "Localhost", "localhostProfile": "a"});
        for (key, value, context, want) in [
            (APPARMOR, "localhost/a", json!({"appArmorProfile": local}), ""),
            (APPARMOR, "", json!({}), ""),
            (APPARMOR, "other", json!({}), "invalid AppArmor profile name"),
            (&[APPARMOR, "x"].concat(), "unconfined", json!({}), "container not found"),
            (APPARMOR, "unconfined", json!({"appArmorProfile": default}), "apparmor type in annotation"),
            (APPARMOR, "localhost/b", json!({"appArmorProfile": local}), "apparmor profile in annotation"),
            (SECCOMP, "docker/default", json!({"seccompProfile": default}), ""),
            (SECCOMP, "unconfined", json!({"seccompProfile": default}), "seccomp type in annotation"),
            (SECCOMP_POD, "localhost/../a", json!({}), "must not contain '..'"),
            (SECCOMP_POD, "", json!({}), "must be a valid seccomp profile"),
            (TOLERATIONS, r#"[{"operator":"Equal"}]"#, json!({}), "operator must be Exists"),
            (DELETION_COST, "01", json!({}), "must be a 32bit integer"),
        ] {
            let (pod, mut errors) = (pod(key, value, context), Errors::new());
            validate(&mut errors, &pod, &Path::ROOT);
            match_fields(&mut errors, &pod, &Path::ROOT);
            let got = errors.first().map_or("", |error| &error.detail);
            assert!(got.starts_with(want) && got.is_empty() == want.is_empty(), "{pod}: {errors:?}");
        }
    }

    #[test]
    fn an_app_armor_annotation_is_warned_of_unless_a_field_says_the_same() {
        let unconfined = json!({"appArmorProfile": {"type": "Unconfined"}});
        for (value, of_pod, of_container, is_warned_of) in [
            ("unconfined", json!({}), json!({}), true),
            ("localhost/", json!({}), json!({}), true),
            ("runtime/default", unconfined.clone(), json!({}), true),
            ("unconfined", unconfined.clone(), json!({}), false),
            ("unconfined", json!({}), unconfined.clone(), false),
        ] {
            let mut pod = pod(APPARMOR, value, of_container);
            pod["spec"]["securityContext"] = of_pod;
            let warning = format!("metadata.annotations[{APPARMOR}]: {APP_ARMOR_DEPRECATED}");
            assert_eq!(app_armor_warnings(&pod), Vec::from_iter(is_warned_of.then_some(warning)), "{pod}");
        }
    }

    #[test]
    fn app_armor_annotations_become_fields() {
        for (value, want) in
            [("unconfined", json!({"type": "Unconfined"})), ("localhost/", Value::Null), ("", Value::Null)]
        {
            let mut pod = pod(APPARMOR, value, json!({}));
            copy_app_armor_to_fields(&mut pod);
            assert_eq!(pod["spec"]["containers"][0]["securityContext"]["appArmorProfile"], want, "{value}");
        }
    }
}
