//! Workloads and PodGroups: pods that are scheduled together.

mod features;
pub(crate) mod versions;

use serde_json::Value;

use crate::check::{self, IMMUTABLE, Report};
use crate::equality;
use crate::meta;
use crate::path::Path;
use crate::scheduling_v1::GROUP;
use crate::strategy::{DEFAULT, Errors, Rules, SPEC_AND_METADATA, WITH_STATUS};
use crate::value::{Read, Write};

const TEMPLATES_MAX: usize = 8;
const TEMPLATES: &str = "spec.podGroupTemplates";

pub static RULES: &[Rules] = &[
    Rules {
        group: GROUP,
        resource: "workloads",
        validate: workload,
        validate_update: workload_update,
        ..DEFAULT
    },
    Rules {
        group: GROUP,
        resource: "podgroups",
        status_keeps_metadata: true,
        reset_by_status: SPEC_AND_METADATA,
        defaults: default_disruption,
        prepare_for_create: default_disruption,
        prepare_for_status_update: |new, old| {
            if old.list("spec.resourceClaims").is_empty() {
                new.remove("status.resourceClaimStatuses");
            }
        },
        validate: pod_group,
        validate_update: pod_group_update,
        validate_status_update: pod_group_status,
        ..WITH_STATUS
    },
];

fn default_disruption(group: &mut Value) {
    group.put_default("spec.disruptionMode", "Pod");
}

fn workload(workload: &Value) -> Errors {
    let mut errors = Errors::new();
    let spec = Path::new("spec");
    let reference = workload.at("spec.controllerRef");
    if !reference.is_null() {
        let path = spec.child("controllerRef");
        let group = reference.text("apiGroup");
        if !group.is_empty() {
            errors.invalid_each(&path.child("apiGroup"), group, check::dns1123_subdomain(group));
        }
        name(&mut errors, reference, "kind", &path, check::path_segment);
        name(&mut errors, reference, "name", &path, check::path_segment);
    }
    let templates = workload.list(TEMPLATES);
    let path = spec.child("podGroupTemplates");
    number_of_templates(&mut errors, templates, &path);
    if templates.is_empty() || templates.len() > TEMPLATES_MAX {
        return errors;
    }
    for (i, template) in templates.iter().enumerate() {
        if templates[..i].iter().any(|other| other.text("name") == template.text("name")) {
            errors.duplicate(&path.index(i), template.clone());
        }
    }
    for (i, template) in templates.iter().enumerate() {
        let path = path.index(i);
        name(&mut errors, template, "name", &path, check::dns1123_label);
        policy(&mut errors, template.at("schedulingPolicy"), &path.child("schedulingPolicy"));
        features::check(&mut errors, template, &path);
    }
    errors
}

fn number_of_templates(errors: &mut Errors, templates: &[Value], path: &Path<'_>) {
    if templates.len() > TEMPLATES_MAX {
        errors.too_many(path, templates.len(), TEMPLATES_MAX);
    }
    if templates.is_empty() {
        errors.required(path, "");
    }
}

fn workload_update(new: &Value, old: &Value) -> Errors {
    let mut errors = Errors::new();
    let path = Path::new("spec");
    immutable(&mut errors, new, old, "controllerRef");

    let path = path.child("podGroupTemplates");
    let templates = new.list(TEMPLATES);
    if !equality::same(&fixed_parts(templates), &fixed_parts(old.list(TEMPLATES))) {
        errors.invalid(&path, Value::Null, IMMUTABLE);
        number_of_templates(&mut errors, templates, &path);
        return errors;
    }

    for (i, template) in templates.iter().enumerate() {
        gang_size(&mut errors, template.at("schedulingPolicy"), &path.index(i).child("schedulingPolicy"));
    }
    errors
}

/// Templates without what may change: their order, and the sizes of their gangs.
fn fixed_parts(templates: &[Value]) -> Value {
    let mut templates = templates.to_vec();
    templates.sort_by(|a, b| a.text("name").cmp(b.text("name")));

    for template in &mut templates {
        if template.has("schedulingPolicy.gang") {
            template.put("schedulingPolicy.gang.minCount", 1);
        }
    }
    templates.into()
}

fn pod_group(group: &Value) -> Errors {
    let mut errors = Errors::new();
    let spec = Path::new("spec");
    let reference = group.at("spec.podGroupTemplateRef");
    if !reference.is_null() {
        let path = spec.child("podGroupTemplateRef");
        one_member(&mut errors, reference, &["workload"], &path);
        let workload = reference.at("workload");
        if !workload.is_null() {
            let path = path.child("workload");
            name(&mut errors, workload, "workloadName", &path, check::dns1123_subdomain);
            name(&mut errors, workload, "podGroupTemplateName", &path, check::dns1123_label);
        }
    }
    policy(&mut errors, group.at("spec.schedulingPolicy"), &spec.child("schedulingPolicy"));
    features::check(&mut errors, group.at("spec"), &spec);
    errors
}

fn pod_group_update(new: &Value, old: &Value) -> Errors {
    let mut errors = Errors::new();
    for member in [
        "podGroupTemplateRef",
        "schedulingConstraints",
        "resourceClaims",
        "disruptionMode",
        "priorityClassName",
        "priority",
    ] {
        immutable(&mut errors, new, old, member);
    }

    // Only the size of a gang may change.
    if new.has("spec.schedulingPolicy.gang") && old.has("spec.schedulingPolicy.gang") {
        policy(&mut errors, new.at("spec.schedulingPolicy"), &Path::new("spec").child("schedulingPolicy"));
    } else {
        immutable(&mut errors, new, old, "schedulingPolicy");
    }
    errors
}

fn pod_group_status(new: &Value, _: &Value) -> Errors {
    let mut errors = Errors::new();
    let status = Path::new("status");
    meta::conditions(&mut errors, new.list("status.conditions"), &status.child("conditions"));
    let claims = new.list("spec.resourceClaims");
    for (i, claim) in new.list("status.resourceClaimStatuses").iter().enumerate() {
        let name = claim.text("name");
        if !claims.iter().any(|c| c.text("name") == name) {
            let list = status.child("resourceClaimStatuses");
            errors.invalid(
                &list.index(i).child("name"),
                name,
                "must match the name of an entry in `spec.resourceClaims`",
            );
        }
    }
    errors
}

/// Reports a member of the spec that changed.
fn immutable(errors: &mut Errors, new: &Value, old: &Value, member: &str) {
    if !equality::same(new.at("spec").at(member), old.at("spec").at(member)) {
        errors.invalid(&Path::new("spec").child(member), Value::Null, IMMUTABLE);
    }
}

fn policy(errors: &mut Errors, policy: &Value, path: &Path<'_>) {
    one_member(errors, policy, &["basic", "gang"], path);
    gang_size(errors, policy, path);
}

fn gang_size(errors: &mut Errors, policy: &Value, path: &Path<'_>) {
    if policy.has("gang") {
        let gang = path.child("gang");
        let path = gang.child("minCount");
        match policy.int("gang.minCount") {
            0 => errors.required(&path, ""),
            count if count < 0 => errors.invalid(&path, count, "must be greater than or equal to 1"),
            _ => {}
        }
    }
}

/// Exactly one of `members` must be there.
fn one_member(errors: &mut Errors, value: &Value, members: &[&str], path: &Path<'_>) {
    let given: Vec<&str> = members.iter().copied().filter(|member| value.has(member)).collect();
    let all: Vec<String> = members.iter().map(|member| format!("`{member}`")).collect();
    let all = all.join(", ");
    match given.len() {
        0 => errors.invalid(path, "", format!("must specify one of: {all}")),
        1 => {}
        _ => {
            let given = format!("{{{}}}", given.join(", "));
            errors.invalid(path, given, format!("must specify exactly one of: {all}"));
        }
    }
}

fn name(errors: &mut Errors, object: &Value, member: &str, path: &Path<'_>, rule: fn(&str) -> Vec<String>) {
    let path = path.child(member);
    match object.text(member) {
        "" => errors.required(&path, ""),
        name => errors.invalid_each(&path, name, rule(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn paths(errors: Errors) -> Vec<String> {
        errors.into_iter().map(|error| error.path).collect()
    }

    #[test]
    fn rejects_invalid_workloads() {
        let gang = json!({"gang": {"minCount": 3}});
        let template = |name: &str, policy: &Value| json!({"name": name, "schedulingPolicy": policy});
        let many: Vec<Value> = (0..9).map(|i| template(&format!("t{i}"), &gang)).collect();
        for (templates, reference, want) in [
            (json!([template("a", &gang), template("b", &json!({"basic": {}}))]), Value::Null, vec![]),
            (json!([]), Value::Null, vec!["spec.podGroupTemplates"]),
            (json!(many), Value::Null, vec!["spec.podGroupTemplates"]),
            (
                json!([template("a", &gang), template("a", &gang)]),
                Value::Null,
                vec!["spec.podGroupTemplates[1]"],
            ),
            (json!([template("A_", &gang)]), Value::Null, vec!["spec.podGroupTemplates[0].name"]),
            (
                json!([template("a", &json!({}))]),
                Value::Null,
                vec!["spec.podGroupTemplates[0].schedulingPolicy"],
            ),
            (json!([template("a", &gang)]), json!({"kind": "Job", "name": "a"}), vec![]),
            (
                json!([template("a", &gang)]),
                json!({"apiGroup": "a_b", "kind": "a/b"}),
                vec!["spec.controllerRef.apiGroup", "spec.controllerRef.kind", "spec.controllerRef.name"],
            ),
        ] {
            let object = json!({"spec": {"podGroupTemplates": templates, "controllerRef": reference}});
            assert_eq!(paths(workload(&object)), want, "{object}");
        }
    }

    #[test]
    fn rejects_invalid_pod_groups() {
        let reference = |workload: &str, template: &str| json!({"workload": {"workloadName": workload, "podGroupTemplateName": template}});
        for (policy, reference, want) in [
            (json!({"gang": {"minCount": 1}}), Value::Null, vec![]),
            (json!({"basic": {}}), reference("w", "t"), vec![]),
            (json!({"gang": {"minCount": 0}}), Value::Null, vec!["spec.schedulingPolicy.gang.minCount"]),
            (json!({"gang": {"minCount": -1}}), Value::Null, vec!["spec.schedulingPolicy.gang.minCount"]),
            (json!({"gang": {"minCount": 1}, "basic": {}}), Value::Null, vec!["spec.schedulingPolicy"]),
            (Value::Null, json!({}), vec!["spec.podGroupTemplateRef", "spec.schedulingPolicy"]),
            (
                json!({"basic": {}}),
                reference("w/w", ""),
                vec![
                    "spec.podGroupTemplateRef.workload.workloadName",
                    "spec.podGroupTemplateRef.workload.podGroupTemplateName",
                ],
            ),
        ] {
            let object = json!({"spec": {"schedulingPolicy": policy, "podGroupTemplateRef": reference}});
            assert_eq!(paths(pod_group(&object)), want, "{object}");
        }
    }

    #[test]
    fn specs_are_immutable() {
        let old = json!({"spec": {"schedulingPolicy": {"basic": {}}, "disruptionMode": "Pod",
            "podGroupTemplates": [{"name": "a"}]}});
        for (member, value, want) in [
            ("schedulingPolicy", json!({"gang": {"minCount": 1}}), "spec.schedulingPolicy"),
            ("podGroupTemplateRef", json!({"workload": {}}), "spec.podGroupTemplateRef"),
            ("disruptionMode", json!("PodGroup"), "spec.disruptionMode"),
        ] {
            let mut new = old.clone();
            new["spec"][member] = value;
            assert_eq!(paths(pod_group_update(&new, &old)), [want]);
        }
        assert!(pod_group_update(&old, &old).is_empty() && workload_update(&old, &old).is_empty());
        let mut new = old.clone();
        new["spec"]["podGroupTemplates"][0]["name"] = json!("b");
        assert_eq!(paths(workload_update(&new, &old)), ["spec.podGroupTemplates"]);
        new["spec"]["podGroupTemplates"] = json!([]);
        assert_eq!(paths(workload_update(&new, &old)).len(), 2);
    }

    #[test]
    fn the_size_of_a_gang_may_change_to_a_valid_one() {
        let spec = |size: i64| json!({"name": "a", "schedulingPolicy": {"gang": {"minCount": size}}});
        let group = |size| json!({"spec": spec(size)});
        let workload = |size| json!({"spec": {"podGroupTemplates": [spec(size)]}});

        for (size, errors) in [(5, 0), (0, 1), (-1, 1)] {
            assert_eq!(pod_group_update(&group(size), &group(2)).len(), errors, "{size}");
            assert_eq!(workload_update(&workload(size), &workload(2)).len(), errors, "{size}");
        }
    }

    #[test]
    fn pods_keep_their_group_when_pod_groups_are_enabled() {
        for (resource, path) in [("pods", "/spec"), ("podtemplates", "/template/spec")] {
            let rules = crate::strategy("", resource);
            let mut object = json!({"spec": {}, "template": {"spec": {}}});
            let group = json!({"podGroupName": "a"});
            object.pointer_mut(path).unwrap()["schedulingGroup"] = group.clone();
            let stored = object.clone();
            let shown = |object: &Value| object.pointer(path).unwrap()["schedulingGroup"] == group;
            rules.prepare_for_create(&mut object);
            assert!(shown(&object));
            rules.drop_scheduling_group(&mut object, Some(&stored));
            assert!(shown(&object), "it was stored");
            rules.drop_scheduling_group(&mut object, None);
            assert!(!shown(&object));
        }
    }
}
