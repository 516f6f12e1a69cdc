use serde_json::{Value, json};

use super::*;
use crate::codec::{Strictness, normalize, read_applied};
use crate::schema;

fn deployment() -> &'static Schema {
    schema::for_kind("apps", "v1", "Deployment").unwrap()
}

fn writer<'a>(manager: &'a str, now: &'a str) -> Writer<'a> {
    Writer { manager, api_version: "apps/v1", subresource: "", now, reset_fields: &[&["status"]] }
}

fn object(spec: Value) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d", "namespace": "n"}, "spec": spec})
}

fn applied(spec: Value) -> Value {
    let text = object(spec).to_string();
    let read = read_applied(text.as_bytes(), Strictness::Strict).unwrap();
    type_applied(&read.value, deployment()).unwrap()
}

fn owned(object: &Value, manager: &str) -> Value {
    object["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|e| e["manager"] == manager)
        .map_or(Value::Null, |e| e["fieldsV1"].clone())
}

fn stored(mut value: Value) -> Value {
    value["metadata"]["uid"] = "u".into();
    value
}

const T1: &str = "2024-01-01T00:00:01Z";
const T2: &str = "2024-01-01T00:00:02Z";

#[test]
fn an_update_owns_only_the_set_elements_it_adds() {
    let mut first = object(json!({"replicas": 1}));
    update(None, &mut first, deployment(), &writer("one", T1));
    // Nobody owns what admission added.
    first["metadata"]["finalizers"] = json!(["a.b/c"]);
    let first = stored(first);
    let mut second = first.clone();
    second["metadata"]["finalizers"] = json!(["x.y/z", "a.b/c"]);
    update(Some(&first), &mut second, deployment(), &writer("two", T2));
    assert_eq!(owned(&second, "two")["f:metadata"]["f:finalizers"], json!({"v:\"x.y/z\"": {}}));
}

#[test]
fn an_applied_null_clears_a_value_and_is_owned() {
    let first = applied(json!({"minReadySeconds": 5, "strategy": {"type": "Recreate"}}));
    let live = stored(apply(None, &first, deployment(), &writer("one", T1), false).unwrap());
    let nulls = applied(json!({"minReadySeconds": null, "strategy": null}));

    let refused = apply(Some(&live), &nulls, deployment(), &writer("two", T2), false).unwrap_err();
    let forced = apply(Some(&live), &nulls, deployment(), &writer("two", T2), true).unwrap();

    assert!(refused.message.ends_with("conflict with \"one\": .spec.minReadySeconds"), "{}", refused.message);
    assert_eq!(forced["spec"].get("minReadySeconds"), None);
    assert_eq!(forced["spec"]["strategy"], json!({"type": "Recreate"}));
    assert_eq!(owned(&forced, "two"), json!({"f:spec": {"f:minReadySeconds": {}, "f:strategy": {}}}));
}

#[test]
fn updates_move_ownership() {
    let mut first = normalize(
        &object(json!({"replicas": 1, "template": {"spec": {"containers": [{"name": "a", "image": "1"}]}}})),
        deployment(),
        Strictness::Strict,
    )
    .unwrap()
    .value;
    update(None, &mut first, deployment(), &writer("one", T1));
    let first = stored(first);
    assert_eq!(
        owned(&first, "one")["f:spec"]["f:template"]["f:spec"]["f:containers"],
        json!({"k:{\"name\":\"a\"}": {".": {}, "f:name": {}, "f:image": {}, "f:resources": {}}})
    );
    assert_eq!(owned(&first, "one")["f:metadata"], Value::Null);

    let mut second = first.clone();
    second["spec"]["replicas"] = json!(2);
    update(Some(&first), &mut second, deployment(), &writer("two", T2));
    assert_eq!(owned(&second, "two"), json!({"f:spec": {"f:replicas": {}}}));
    assert_eq!(owned(&second, "one")["f:spec"]["f:replicas"], Value::Null);

    // Writing the same again changes nothing, times included; nor does a client that sends no managed fields.
    for mut same in [second.clone(), {
        let mut v = second.clone();
        take_managed_fields(&mut v);
        v
    }] {
        update(Some(&second), &mut same, deployment(), &writer("three", "2025-01-01T00:00:00Z"));
        assert_eq!(same, second);
    }

    // Removing a field takes it from its owner.
    let mut third = second.clone();
    third["spec"].as_object_mut().unwrap().remove("replicas");
    update(Some(&second), &mut third, deployment(), &writer("one", T2));
    assert_eq!(owned(&third, "two"), Value::Null);

    // An emptied list resets; tracking begins again with the next apply.
    let mut reset = third.clone();
    reset["metadata"]["managedFields"] = json!([{}]);
    update(Some(&third), &mut reset, deployment(), &writer("one", T2));
    assert_eq!(reset["metadata"].get("managedFields"), None);
}

#[test]
fn status_is_not_owned_through_the_object() {
    let mut value = object(json!({"replicas": 1}));
    value["status"] = json!({"replicas": 3});
    update(None, &mut value, deployment(), &writer("one", T1));
    assert_eq!(owned(&value, "one"), json!({"f:spec": {"f:replicas": {}}}));
}

#[test]
fn apply_merges_prunes_and_detects_conflicts() {
    let w = writer("a", T1);
    let first = apply(
        None,
        &applied(json!({"replicas": 1, "template": {"metadata": {"labels": {"x": "y"}},
            "spec": {"containers": [{"name": "a", "image": "1", "ports": [{"containerPort": 80}]},
            {"name": "b", "image": "1"}]}}})),
        deployment(),
        &w,
        false,
    )
    .unwrap();
    assert_eq!(
        owned(&first, "a")["f:spec"]["f:template"]["f:spec"]["f:containers"]["k:{\"name\":\"a\"}"],
        json!({".": {}, "f:name": {}, "f:image": {}, "f:ports": {
            "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}}})
    );
    assert_eq!(first["metadata"]["managedFields"][0]["operation"], "Apply");
    let first = stored(first);

    // The same again: nothing changes.
    let config = applied(json!({"replicas": 1, "template": {"metadata": {"labels": {"x": "y"}},
        "spec": {"containers": [{"name": "a", "image": "1", "ports": [{"containerPort": 80}]}, {"name": "b", "image": "1"}]}}}));
    assert_eq!(apply(Some(&first), &config, deployment(), &writer("a", T2), false).unwrap(), first);

    // Fields, list elements and map keys that are no longer applied are removed.
    let config = applied(json!({"template": {"spec": {"containers": [{"name": "a", "image": "2"}]}}}));
    let second = apply(Some(&first), &config, deployment(), &writer("a", T2), false).unwrap();
    assert_eq!(
        second["spec"]["template"],
        json!({"metadata": {}, "spec": {"containers": [{"name": "a", "image": "2", "resources": {}}]}})
    );
    assert_eq!(second["spec"].get("replicas"), None);

    // Another manager conflicts, or takes over when forced; sharing the value is fine.
    let config =
        applied(json!({"template": {"spec": {"containers": [{"name": "a", "image": "3"}, {"name": "c"}]}}}));
    let error = apply(Some(&second), &config, deployment(), &writer("b", T2), false).unwrap_err();
    assert_eq!(
        error.message,
        "Apply failed with 1 conflict: conflict with \"a\": .spec.template.spec.containers[name=\"a\"].image"
    );
    assert_eq!((error.code, error.details.unwrap().causes[0].reason.as_str()), (409, "FieldManagerConflict"));
    let third = apply(Some(&second), &config, deployment(), &writer("b", T2), true).unwrap();
    assert_eq!(
        third["spec"]["template"]["spec"]["containers"],
        json!([{"name": "a", "image": "3", "resources": {}}, {"name": "c", "resources": {}}])
    );
    assert_eq!(
        owned(&third, "a")["f:spec"]["f:template"]["f:spec"]["f:containers"],
        json!({"k:{\"name\":\"a\"}": {".": {}, "f:name": {}}})
    );

    // A shared field stays when one manager stops applying it.
    let config = applied(json!({}));
    let fourth = apply(Some(&third), &config, deployment(), &writer("a", T2), false).unwrap();
    assert_eq!(fourth["spec"]["template"]["spec"]["containers"][0]["image"], "3");
    assert_eq!(owned(&fourth, "a"), json!({"f:spec": {}}));
}

#[test]
fn apply_conflicts_with_updaters_unless_forced() {
    let mut live = object(json!({"replicas": 1, "paused": true}));
    update(None, &mut live, deployment(), &writer("kubectl-create", T1));
    let live = stored(live);
    let config = applied(json!({"replicas": 2}));
    let error = apply(Some(&live), &config, deployment(), &writer("a", T2), false).unwrap_err();
    assert_eq!(
        error.message,
        "Apply failed with 1 conflict: conflict with \"kubectl-create\" using apps/v1: .spec.replicas"
    );
    // Objects without managed fields get an owner for what is there.
    let mut untracked = live.clone();
    take_managed_fields(&mut untracked);
    let new = apply(Some(&untracked), &config, deployment(), &writer("a", T2), true).unwrap();
    assert_eq!(owned(&new, "before-first-apply"), json!({"f:spec": {"f:paused": {}}}));
    assert_eq!(owned(&new, "a"), json!({"f:spec": {"f:replicas": {}}}));
}

#[test]
fn rejects_invalid_apply_requests() {
    let config = json!({"apiVersion": "v1", "kind": "Deployment"});
    assert_eq!(apply(None, &config, deployment(), &writer("a", T1), false).unwrap_err().code, 400);
    let mut config = applied(json!({}));
    config["metadata"]["managedFields"] = json!([{"manager": "x"}]);
    assert_eq!(
        apply(None, &config, deployment(), &writer("a", T1), false).unwrap_err().message,
        "metadata.managedFields must be nil"
    );
    assert_eq!(validate_manager("", true).len(), 1);
}

#[test]
fn excess_update_managers_merge_into_ancient_changes() {
    let mut live = stored(object(json!({"replicas": 0})));
    update(None, &mut live, deployment(), &writer("m-00", T1));
    for i in 1..15 {
        let mut new = live.clone();
        new["metadata"]["annotations"][format!("a{i}")] = json!("x");
        let now = format!("2024-01-01T00:01:{i:02}Z");
        update(Some(&live), &mut new, deployment(), &writer(&format!("m-{i:02}"), &now));
        live = new;
    }
    let entries = live["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(entries.len(), MAX_UPDATE_MANAGERS);
    assert!(entries.iter().any(|e| e["manager"] == "ancient-changes"));
}

#[test]
fn apply_tracks_fields_of_custom_resources() {
    let schema = Schema::custom(&json!({"type": "object", "properties": {"spec": {"type": "object",
        "x-kubernetes-preserve-unknown-fields": true, "properties": {"items": {"type": "array",
        "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id"], "items": {"type": "object",
        "properties": {"id": {"type": "integer"}, "v": {"type": "string"}}}}}}}}));
    let w = Writer { manager: "a", api_version: "g/v1", subresource: "", now: T1, reset_fields: &[] };
    let config = json!({"apiVersion": "g/v1", "kind": "A", "metadata": {"name": "x"},
        "spec": {"items": [{"id": 1, "v": "x"}], "free": {"list": [1], "b": true}}});
    let new = apply(None, &config, &schema, &w, false).unwrap();
    assert_eq!(
        owned(&new, "a"),
        json!({"f:spec": {"f:items": {"k:{\"id\":1}": {".": {}, "f:id": {}, "f:v": {}}},
            "f:free": {".": {}, "f:list": {}, "f:b": {}}}})
    );
}

/// A custom resource's schema whose `spec` is a map, or else a list, with this type of merging.
fn schema_of_spec(is_map: bool, merging: &str) -> std::sync::Arc<Schema> {
    let spec = match is_map {
        true => {
            json!({"type": "object", "additionalProperties": {"type": "string"}, "x-kubernetes-map-type": merging})
        }
        false => json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": merging}),
    };
    Schema::custom(&json!({"type": "object", "properties": {"spec": spec}}))
}

#[test]
fn the_owner_of_a_member_owns_a_map_or_list_that_becomes_atomic() {
    for (merging, first, second) in
        [("granular", json!({"a": "1"}), json!({"b": "2"})), ("set", json!(["a"]), json!(["b"]))]
    {
        let granular = schema_of_spec(first.is_object(), merging);
        let atomic = schema_of_spec(first.is_object(), "atomic");
        let live = apply(None, &object(first), &granular, &writer("one", T1), false).unwrap();
        let mut second = object(second);

        let error = apply(Some(&live), &second, &atomic, &writer("two", T2), false).unwrap_err();
        assert!(error.message.ends_with(r#"conflict with "one": .spec"#), "{error}");

        update(Some(&live), &mut second, &atomic, &writer("two", T2));
        assert_eq!(owned(&second, "one"), Value::Null);
    }
}

#[test]
fn applying_null_keeps_the_members_of_other_managers() {
    for (merging, spec) in [("granular", json!({"a": "1"})), ("set", json!(["a"]))] {
        let schema = schema_of_spec(spec.is_object(), merging);
        let live = apply(None, &object(spec.clone()), &schema, &writer("one", T1), false).unwrap();

        let new = apply(Some(&live), &object(Value::Null), &schema, &writer("two", T2), false).unwrap();
        assert_eq!(new["spec"], spec);
    }
}

#[test]
fn reordered_elements_do_not_overtake_those_of_other_managers() {
    let schema = schema_of_spec(false, "set");
    let list = |letters: &str| object(json!(letters.chars().collect::<Vec<_>>()));
    for (live, config, want) in
        [("axb", "ba", "xba"), ("axb", "anb", "axnb"), ("axbyc", "cab", "xycab"), ("aax", "a", "ax")]
    {
        assert_eq!(merge(&list(live), &list(config), &schema), list(want));
    }
}

#[test]
fn an_update_that_removes_a_duplicate_owns_the_remaining_element() {
    let with = |containers: Value| object(json!({"template": {"spec": {"containers": containers}}}));
    let mut live = with(json!([{"name": "a"}, {"name": "a"}]));
    update(None, &mut live, deployment(), &writer("one", T1));

    let mut new = with(json!([{"name": "a", "image": "i"}]));
    update(Some(&live), &mut new, deployment(), &writer("two", T2));
    assert!(owned(&new, "two").to_string().contains("f:image"));
}

#[test]
fn a_manager_that_is_renamed_to_another_replaces_it() {
    let live =
        apply(None, &applied(json!({"replicas": 1})), deployment(), &writer("one", T1), false).unwrap();
    let live = apply(Some(&live), &applied(json!({"paused": true})), deployment(), &writer("two", T2), false)
        .unwrap();

    let mut new = live.clone();
    new["metadata"]["managedFields"][1]["manager"] = "one".into();
    update(Some(&live), &mut new, deployment(), &writer("editor", T2));
    assert_eq!(owned(&new, "one"), owned(&live, "two"));
}

#[test]
fn folding_managers_within_one_second_leaves_no_field_unowned() {
    let mut live = object(json!({"replicas": 0}));
    update(None, &mut live, deployment(), &writer("a", T1));
    for i in 0..20 {
        let mut new = live.clone();
        new["metadata"]["labels"][format!("label{i}")] = "x".into();
        update(Some(&live), &mut new, deployment(), &writer(&format!("a{i}"), T1));
        live = new;
    }

    let managed = live["metadata"]["managedFields"].to_string();
    assert_eq!(managed.matches(ANCIENT_CHANGES).count(), 1);
    assert!((0..20).all(|i| managed.contains(&format!("f:label{i}\""))));
}

#[test]
fn the_last_applied_annotation_is_dropped_when_it_becomes_too_large() {
    let mut live = object(json!({}));
    live["metadata"]["annotations"][LAST_APPLIED] = "{}".into();
    let config = object(json!({"a": "x".repeat(ANNOTATIONS_MAX_BYTES)}));

    let new = apply(Some(&live), &config, &schema_of_spec(true, "granular"), &writer("kubectl", T1), false)
        .unwrap();
    assert!(new["metadata"]["annotations"].is_null());
}

#[test]
#[cfg(debug_assertions)]
fn long_lists_are_merged_in_linear_steps() {
    const ITEMS: usize = 1000;
    let schema = crate::schema::for_kind("", "v1", "Pod").unwrap();
    let pod = |numbers: &[usize]| {
        let finalizers = Value::from_iter(numbers.iter().map(|number| format!("example.com/f{number}")));
        let volumes = Value::from_iter(numbers.iter().map(|number| json!({"name": format!("v{number}")})));
        json!({"metadata": {"finalizers": finalizers}, "spec": {"volumes": volumes}})
    };
    let (live, applied) = (Vec::from_iter(0..ITEMS), Vec::from_iter((1..=ITEMS).rev()));

    let merged = crate::list_index::assert_linear(2 * ITEMS, || merge(&pod(&live), &pod(&applied), schema));

    assert_eq!(merged, pod(&[&[0], &applied[..]].concat()));
}
