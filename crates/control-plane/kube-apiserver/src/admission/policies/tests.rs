use std::sync::Arc;

use super::*;
use crate::admission::testing::{Request, context};
use crate::security::testing::FakeObjects;
use serde_json::json;

fn put_policy(objects: &FakeObjects, kind: &str, spec: Value, binding: Value) {
    let rules = json!([{"operations": ["*"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]);
    let mut spec = spec;
    spec["matchConstraints"] = json!({"resourceRules": rules});
    let mut binding = binding;
    binding["policyName"] = json!("p");
    objects.put(GROUP, &format!("{kind}admissionpolicies"), json!({"metadata": {"name": "p"}, "spec": spec}));
    objects.put(
        GROUP,
        &format!("{kind}admissionpolicybindings"),
        json!({"metadata": {"name": "b"}, "spec": binding}),
    );
}

fn deployment(replicas: i64) -> Request {
    let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"namespace": "a", "name": "d"},
        "spec": {"replicas": replicas, "template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}});
    Request::create("apps", "deployments", object)
}

#[test]
fn validating_policies_deny_or_warn() {
    let objects = Arc::new(FakeObjects::default());
    objects.put("", "namespaces", json!({"metadata": {"name": "a"}}));
    put_policy(
        &objects,
        "validating",
        json!({
            "variables": [{"name": "odd", "expression": "variables_unused == 1"},
                          {"name": "replicas", "expression": "object.spec.replicas"},
                          {"name": "isOdd", "expression": "variables.replicas % 2 == 1"}],
            "validations": [
                {"expression": "variables.replicas > 1", "messageExpression": "'wants replicas > 1, got ' + string(variables.replicas)"},
                {"expression": "variables.isOdd", "message": "must be odd", "reason": "Forbidden"},
                {"expression": "namespaceObject.metadata.name == 'a'"}]}),
        json!({"validationActions": ["Deny", "Warn"]}),
    );
    let context = context(&objects);
    let policies = Policies::default();
    for (replicas, want) in
        [(3, None), (1, Some((422, "wants replicas > 1, got 1"))), (4, Some((403, "must be odd")))]
    {
        let mut request = deployment(replicas);
        let got = request.with(|r| policies.validate(&context, r));
        match want {
            None => got.unwrap(),
            Some((code, text)) => {
                let status = got.unwrap_err();
                let full = format!("ValidatingAdmissionPolicy 'p' with binding 'b' denied request: {text}");
                assert!(status.message.ends_with(&full), "{status}");
                assert_eq!(status.code, code);
                assert!(request.notes.warnings[0].contains(text));
            }
        }
    }
}

#[test]
fn mutating_policies_patch_the_object() {
    let objects = Arc::new(FakeObjects::default());
    put_policy(
        &objects,
        "mutating",
        json!({"mutations": [
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": "Object{spec: Object.spec{replicas: 1337}}"}},
            {"patchType": "ApplyConfiguration", "applyConfiguration": {
                "expression": "Object{metadata: Object.metadata{annotations: {\"mutated-by\": \"admission-policy\"}}}"}},
            {"patchType": "JSONPatch", "jsonPatch": {
                "expression": "[JSONPatch{op: 'add', path: '/spec/paused', value: object.spec.replicas == 1337}]"}}]}),
        json!({}),
    );
    let context = context(&objects);
    let mut request = deployment(1);
    assert!(request.with(|r| Policies::default().mutate(&context, r, false)).unwrap());
    let object = &request.object;
    assert_eq!((&object["spec"]["replicas"], &object["spec"]["paused"]), (&json!(1337), &json!(true)));
    assert_eq!(object["metadata"]["annotations"]["mutated-by"], "admission-policy");
    assert_eq!(object["spec"]["template"]["spec"]["containers"][0]["image"], "i");
}

#[test]
fn params_are_resolved_and_missing_ones_deny() {
    let objects = Arc::new(FakeObjects::default());
    let bind = json!({"validationActions": ["Deny"], "paramRef": {"name": "limit", "parameterNotFoundAction": "Deny"}});
    put_policy(
        &objects,
        "validating",
        json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
               "validations": [{"expression": "object.spec.replicas <= int(params.data.max)"}]}),
        bind,
    );
    let context = context(&objects);
    let policies = Policies::default();
    let run =
        |replicas: i64| deployment(replicas).with(|r| policies.validate(&context, r)).map_err(|s| s.message);
    assert!(run(1).unwrap_err().contains("no params found"));
    objects.put(
        "",
        "configmaps",
        json!({"metadata": {"namespace": "a", "name": "limit"}, "data": {"max": "5"}}),
    );
    assert_eq!(run(5), Ok(()));
    assert!(run(6).unwrap_err().contains("failed expression: object.spec.replicas <= int(params.data.max)"));
}

#[test]
fn mutations_cannot_grow_an_object_beyond_the_limits() {
    let objects = Arc::new(FakeObjects::default());
    let copy = |i: usize| {
        let annotations = format!("{{'k{i}': object.metadata.annotations.long}}");
        let expression = format!("Object{{metadata: Object.metadata{{annotations: {annotations}}}}}");
        json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
    };
    let mutations: Value = (0..4).map(copy).collect();
    put_policy(&objects, "mutating", json!({"mutations": mutations}), json!({}));
    let mut request = deployment(1);
    request.object["metadata"]["annotations"] = json!({"long": "x".repeat(1 << 20)});
    let refused = request.with(|r| Policies::default().mutate(&context(&objects), r, false)).unwrap_err();
    assert!(refused.message.contains("would be larger than"), "{}", refused.message);
}

#[test]
fn a_long_chain_of_variables_fails_instead_of_overflowing_the_stack() {
    for (length, allowed) in [(50, true), (1000, false)] {
        let objects = Arc::new(FakeObjects::default());
        let variable = |i: usize| {
            let expression = if i == 0 { "true".to_owned() } else { format!("variables.v{}", i - 1) };
            json!({"name": format!("v{i}"), "expression": expression})
        };
        let spec = json!({"variables": (0..=length).map(variable).collect::<Value>(),
            "validations": [{"expression": format!("variables.v{length}")}]});
        put_policy(&objects, "validating", spec, json!({"validationActions": ["Deny"]}));
        let outcome = deployment(1).with(|r| Policies::default().validate(&context(&objects), r));
        assert_eq!(
            outcome.err().map(|s| s.message.contains("nested too deeply")),
            (!allowed).then_some(true)
        );
    }
}

#[test]
fn conditions_find_only_the_fields_that_a_request_has() {
    let objects = Arc::new(FakeObjects::default());
    let condition = "!has(request.subResource) && !has(request.name) && has(request.namespace)";
    let spec = json!({"matchConditions": [{"name": "c", "expression": condition}],
        "validations": [{"expression": "false"}]});
    put_policy(&objects, "validating", spec, json!({"validationActions": ["Deny"]}));
    let mut request = deployment(1);
    request.object["metadata"] = json!({"namespace": "a", "generateName": "d-"});
    let refused = request.with(|r| Policies::default().validate(&context(&objects), r)).unwrap_err();
    assert!(refused.message.ends_with("failed expression: false"), "{}", refused.message);
}

#[test]
fn expressions_see_the_kind_of_a_subresource() {
    let objects = Arc::new(FakeObjects::default());
    let scale =
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"namespace": "a", "name": "d"}});
    let mut request = Request { subresource: "scale", ..Request::create("apps", "deployments", scale) };
    let conditions =
        json!([{"expression": "request.kind.group == 'autoscaling' && request.resource.group == 'apps'"}]);
    let context = context(&objects);
    let holds = request.with(|r| {
        crate::admission::conditions::all_hold(
            &conditions,
            &RequestVariables::new(&context, &own(r), r).unwrap(),
        )
    });
    assert!(holds.unwrap());
}

#[test]
fn an_error_in_an_audit_annotation_follows_the_failure_policy() {
    for (on_failure, allowed) in [("Fail", false), ("Ignore", true)] {
        let objects = Arc::new(FakeObjects::default());
        let spec = json!({"failurePolicy": on_failure,
            "auditAnnotations": [{"key": "k", "valueExpression": "string(object.spec.missing)"}]});
        put_policy(&objects, "validating", spec, json!({"validationActions": ["Warn"]}));
        let mut request = deployment(1);
        assert_eq!(request.with(|r| Policies::default().validate(&context(&objects), r)).is_ok(), allowed);
        assert!(request.notes.warnings.is_empty());
    }
}

#[test]
fn a_failed_test_skips_its_patch_and_admits_the_request() {
    let objects = Arc::new(FakeObjects::default());
    let guarded = "[JSONPatch{op: 'add', path: '/spec/paused', value: true}, \
        JSONPatch{op: 'test', path: '/spec/replicas', value: 2}]";
    let next = "[JSONPatch{op: 'add', path: '/spec/minReadySeconds', value: 5}]";
    let mutations =
        [guarded, next].map(|e| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": e}}));
    put_policy(&objects, "mutating", json!({"mutations": mutations}), json!({}));
    for (replicas, paused) in [(1, Value::Null), (2, json!(true))] {
        let mut request = deployment(replicas);
        request.with(|r| Policies::default().mutate(&context(&objects), r, false)).unwrap();
        assert_eq!(request.object["spec"]["paused"], paused);
        assert_eq!(request.object["spec"]["minReadySeconds"], 5);
    }
}

#[test]
fn an_apply_configuration_keeps_the_list_items_of_a_custom_resource() {
    let text = json!({"type": "string"});
    let routes = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "items": {"type": "object", "required": ["name"], "properties": {"name": text}}});
    let spec = json!({"type": "object", "properties": {"routes": routes, "hosts": {"type": "array", "items": text}}});
    let schema = schema::Schema::custom(&json!({"type": "object", "properties": {"spec": spec}}));
    let object = json!({"apiVersion": "example.com/v1", "kind": "Gate", "metadata": {"name": "g"},
        "spec": {"routes": [{"name": "own"}], "hosts": ["own"]}});
    let merge = |spec: Value| merged(&object, json!({"spec": spec}), Some(&*schema));
    let added = merge(json!({"routes": [{"name": "added"}]})).unwrap();
    assert_eq!(added["spec"]["routes"], json!([{"name": "own"}, {"name": "added"}]));
    assert!(merge(json!({"hosts": ["other"]})).unwrap_err().contains("may not mutate atomic"));
}

#[test]
fn an_ignored_failure_skips_only_its_own_mutation() {
    let objects = Arc::new(FakeObjects::default());
    let failing = "[JSONPatch{op: 'add', path: '/spec/paused', value: object.spec.missing == 1}]";
    let next = "[JSONPatch{op: 'add', path: '/spec/minReadySeconds', value: 5}]";
    let mutations =
        [failing, next].map(|e| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": e}}));
    put_policy(&objects, "mutating", json!({"failurePolicy": "Ignore", "mutations": mutations}), json!({}));
    let mut request = deployment(1);
    assert!(request.with(|r| Policies::default().mutate(&context(&objects), r, false)).unwrap());
    assert_eq!(request.object["spec"]["paused"], Value::Null);
    assert_eq!(request.object["spec"]["minReadySeconds"], 5);
}

#[test]
fn the_audit_annotation_lists_every_failed_validation() {
    let objects = Arc::new(FakeObjects::default());
    objects.put("", "namespaces", json!({"metadata": {"name": "a"}}));
    let spec =
        json!({"validations": [{"expression": "false"}, {"expression": "true"}, {"expression": "false"}]});
    put_policy(&objects, "validating", spec, json!({"validationActions": ["Audit"]}));
    let context = context(&objects);
    let mut request = deployment(1);
    request.with(|r| Policies::default().validate(&context, r)).unwrap();
    let failures: Vec<Value> = serde_json::from_str(&request.notes.annotations[FAILURES_ANNOTATION]).unwrap();
    let indexes: Vec<Option<u64>> = failures.iter().map(|f| f["expressionIndex"].as_u64()).collect();
    assert_eq!(indexes, [Some(0), Some(2)]);
}
