//! The three patch formats that need no knowledge of owners: JSON patch (RFC 6902), merge patch (RFC 7386) and
//! strategic merge patch. Server-side apply is in [`crate::managed_fields`].

use serde_json::{Map, Value};
use smallvec::SmallVec;

use crate::codec::{self, MediaType};
use crate::go;
use crate::list_index::ListIndex;
use crate::schema::{Field, Kind, ListType, Schema};
use crate::status::Status;

pub mod json;
mod plain;

use json::{JsonPatch, PatchError};
pub use plain::{PlainPatch, StatusPatch};

/// More operations in one JSON patch are refused.
pub const MAX_JSON_PATCH_OPERATIONS: usize = 10_000;

/// The Status for a patch that cannot be applied.
fn unprocessable() -> Status {
    Status {
        code: 422,
        reason: "Invalid".into(),
        details: Some(Box::default()),
        ..Status::bad_request("the server rejected our request due to an error in our request")
    }
}

/// RFC 6902: a list of operations.
pub fn json_patch(target: &Value, patch: &[u8]) -> Result<Value, Status> {
    let refused = |why: String| Status::bad_request(format!("error decoding patch: {why}"));
    let patch = JsonPatch::decode(patch).map_err(|why| refused(why.to_string()))?;
    if let Some(why) = patch.mistyped() {
        return Err(refused(why));
    }
    if patch.len() > MAX_JSON_PATCH_OPERATIONS {
        return Err(Status::request_entity_too_large(format!(
            "The allowed maximum operations in a JSON patch is {MAX_JSON_PATCH_OPERATIONS}, got {}",
            patch.len()
        )));
    }
    let mut value = target.clone();
    patch.apply(&mut value).map_err(|error| match error {
        PatchError::Operation(_) | PatchError::Test(_) => unprocessable(),
        PatchError::Limit(exceeded) => exceeded.into(),
    })?;
    Ok(value)
}

/// RFC 7386: objects are merged, null deletes, all else replaces.
pub fn merge_patch(target: &Value, patch: &[u8]) -> Result<Value, Status> {
    let decoding = |why: String| Status::bad_request(format!("error decoding patch: {why}"));
    let patch = parse(patch).map_err(decoding)?.ok_or_else(|| Status::bad_request("Invalid JSON Patch"))?;
    let mut value = target.clone();
    merge(&mut value, Value::Object(patch));
    Ok(value)
}

/// Upstream's library also drops null fields from added values, including objects in lists, except in a list that
/// replaces an object.
fn merge(target: &mut Value, patch: Value) {
    match (target, patch) {
        (Value::Object(target), Value::Object(patch)) => {
            for (name, value) in patch {
                match target.get_mut(&name) {
                    _ if value.is_null() => {
                        target.remove(&name);
                    }
                    Some(current) if !current.is_null() => merge(current, value),
                    _ => {
                        target.insert(name, without_nulls(value));
                    }
                }
            }
        }
        (target, patch) if target.is_object() => *target = patch,
        (target, patch) => *target = without_nulls(patch),
    }
}

fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(members) => members
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| (name, without_nulls(value)))
            .collect(),
        Value::Array(elements) => elements.into_iter().map(without_nulls).collect(),
        other => other,
    }
}

/// Merges by the patch strategies and merge keys of the schema; understands the `$patch`, `$retainKeys`,
/// `$setElementOrder/…` and `$deleteFromPrimitiveList/…` directives.
pub fn strategic_merge_patch(target: &Value, patch: &[u8], schema: &Schema) -> Result<Value, Status> {
    let patch = parse(patch).map_err(Status::bad_request)?;
    let mut value = target.clone();
    if let (Value::Object(target), Some(patch)) = (&mut value, patch) {
        merge_object(target, patch, Some(schema))?;
    }
    Ok(value)
}

/// The type error of a patched object, if any. Messages match upstream's conversion of maps to structs, which it uses
/// after strategic merge patches.
pub fn unrestorable(value: &Value, schema: &Schema) -> Option<String> {
    if value.is_null() {
        return None;
    }
    let kind = crate::go::kind(value);
    let scalar = |like: &[&str], name: &str| {
        if like.contains(&kind) { None } else { Some(format!("unrecognized type: {name}")) }
    };
    match (&schema.kind, value) {
        (Kind::Object(_), Value::Object(members)) => {
            members.iter().find_map(|(name, value)| unrestorable(value, &schema.field(name)?.schema))
        }
        (Kind::Object(_), _) => Some(format!("cannot restore struct from: {kind}")),
        (Kind::Map(values), Value::Object(members)) => {
            members.values().find_map(|value| unrestorable(value, values))
        }
        (Kind::Map(_), _) => Some(format!("cannot restore map from {kind}")),
        (Kind::List(items, _), Value::Array(elements)) => {
            elements.iter().find_map(|value| unrestorable(value, items))
        }
        (Kind::Bytes, Value::String(_)) => None,
        (Kind::List(..) | Kind::Bytes, _) => Some(format!("cannot restore slice from {kind}")),
        (Kind::String, Value::Number(_)) if kind == "int64" => {
            Some(format!("cannot convert int64 to {}", schema.go_type()))
        }
        (Kind::String, _) => scalar(&["string"], "string"),
        (Kind::Bool, _) => scalar(&["bool"], "bool"),
        (Kind::Int32 | Kind::Int64, Value::Number(n)) if n.as_f64().is_some_and(|n| n.fract() != 0.0) => {
            Some(format!("cannot convert float64 to {}", schema.go_type()))
        }
        (Kind::Int32, _) => scalar(&["int64", "float64"], "int32"),
        (Kind::Int64, _) => scalar(&["int64", "float64"], "int64"),
        (Kind::Double, _) => scalar(&["int64", "float64"], "float64"),
        // These types have custom decoders.
        _ => None,
    }
}

/// The members of a patch; none if it is null.
fn parse(patch: &[u8]) -> Result<Option<Map<String, Value>>, String> {
    match codec::decode_any(patch, MediaType::Json).map_err(|e| e.message)? {
        Value::Object(members) => Ok(Some(members)),
        Value::Null => Ok(None),
        other => Err(format!(
            "json: cannot unmarshal {} into Go value of type map[string]interface {{}}",
            codec::json::kind_of(&other)
        )),
    }
}

const ORDER: &str = "$setElementOrder/";
const DELETE: &str = "$deleteFromPrimitiveList/";

fn merge_object(
    target: &mut Map<String, Value>,
    mut patch: Map<String, Value>,
    schema: Option<&Schema>,
) -> Result<(), Status> {
    if !has_directives(&patch) {
        return merge_fields(target, patch, schema);
    }
    match patch.get("$patch").map(Value::as_str) {
        None => {}
        Some(Some("replace")) => {
            patch.remove("$patch");
            *target = without_directives(patch);
            return Ok(());
        }
        Some(Some("delete")) => {
            target.clear();
            return Ok(());
        }
        Some(_) => return Err(unknown_directive(&patch)),
    }
    if let Some(keys) = patch.remove("$retainKeys") {
        let Value::Array(keys) = keys else {
            return Err(Status::bad_request("invalid patch format of retainKeys"));
        };
        if patch.iter().any(|(k, v)| !v.is_null() && !k.starts_with('$') && !keys.iter().any(|x| x == k)) {
            return Err(Status::bad_request("invalid patch format of retainKeys"));
        }
        target.retain(|key, _| keys.iter().any(|k| k == key));
    }
    // Directives about lists are named after the list; the list itself may be missing from the patch.
    let mut orders = vec![];
    let directives: Vec<String> = patch.keys().filter(|k| k.starts_with('$')).cloned().collect();
    for name in directives {
        let directive = patch.remove(&name).unwrap_or_default();
        if let Some(list) = name.strip_prefix(ORDER) {
            let Value::Array(order) = directive else {
                return Err(Status::bad_request("invalid patch format of setElementOrder list"));
            };
            orders.push((list.to_owned(), order));
        } else if let Some(list) = name.strip_prefix(DELETE) {
            let Value::Array(gone) = directive else {
                return Err(Status::bad_request("invalid patch format of primitive list"));
            };
            if let Some(Value::Array(items)) = target.get_mut(list) {
                let gone = ListIndex::new(&gone);
                items.retain(|item| !gone.contains(&item));
            }
        } else {
            // A field that happens to begin with a dollar, such as `$ref`.
            patch.insert(name, directive);
        }
    }
    for (name, order) in orders {
        let field = schema.and_then(|s| s.field(&name));
        let additions = match patch.remove(&name) {
            Some(Value::Array(list)) => list,
            Some(other) => {
                patch.insert(name, other);
                continue;
            }
            None => vec![],
        };
        let current = match target.remove(&name) {
            Some(Value::Array(list)) => list,
            _ => vec![],
        };
        let key = field.map_or("", |f| f.patch_merge_key);
        check_order(&additions, &order, key)?;
        let (order, before) = (identities(&order, key), identities(&current, key));
        let merged = merge_list(current, additions, field)?;
        target.insert(name, Value::Array(reorder(merged, &order, &before, key)));
    }
    merge_fields(target, patch, schema)
}

fn has_directives(patch: &Map<String, Value>) -> bool {
    // Keys are sorted, and the dollar sign comes before letters and digits.
    patch.keys().take_while(|name| name.bytes().next() <= Some(b'$')).any(|name| name.starts_with('$'))
}

fn merge_fields(
    target: &mut Map<String, Value>,
    patch: Map<String, Value>,
    schema: Option<&Schema>,
) -> Result<(), Status> {
    for (name, value) in patch {
        let field = schema.and_then(|s| s.field(&name));
        let member = field.map(|f| &*f.schema).or_else(|| schema?.additional());
        match value {
            Value::Null => {
                target.remove(&name);
            }
            value => match (target.get_mut(&name), value) {
                (Some(Value::Object(current)), Value::Object(value)) => {
                    if field.is_some_and(|f| f.patch_strategy == "replace") {
                        *current = without_directives(value);
                    } else {
                        merge_object(current, value, member)?;
                    }
                }
                (Some(Value::Array(current)), Value::Array(value)) => {
                    *current = merge_list(std::mem::take(current), value, field)?;
                }
                // If the target is absent or of another type, the patch value is used as is.
                (_, mut value) => match strip_directives(&mut value) {
                    true => {
                        target.insert(name, value);
                    }
                    false => {
                        target.remove(&name);
                    }
                },
            },
        }
    }
    Ok(())
}

/// Strips nulls and directives from a value with nothing to merge into. False if it is a directive itself.
fn strip_directives(value: &mut Value) -> bool {
    match value {
        Value::Object(members) => {
            if has_directives(members) {
                if members.contains_key("$patch") {
                    return false;
                }
                *members = without_directives(std::mem::take(members));
            }
            members.retain(|_, value| !value.is_null() && strip_directives(value));
        }
        Value::Array(elements) => elements.retain_mut(strip_directives),
        _ => {}
    }
    true
}

/// The error for an unknown `$patch` directive.
fn unknown_directive(patch: &Map<String, Value>) -> Status {
    let kind = match patch.get("$patch") {
        Some(Value::String(directive)) => directive.clone(),
        Some(other) => format!("%!s({}={})", go::kind(other), go::plain(other)),
        None => String::new(),
    };
    let patch = go::plain(&Value::Object(patch.clone()));
    Status::unknown(format!("unknown patch type: {kind} in map: {patch}"))
}

/// A patch's elements must follow its own `$setElementOrder`.
fn check_order(patch: &[Value], order: &[Value], key: &str) -> Result<(), Status> {
    let same = |element: &Value, ordered: &Value| match key {
        "" => element == ordered,
        key => element.get(key).is_some() && element.get(key) == ordered.get(key),
    };
    // Deleted elements are not ordered.
    let mut left = patch.iter().filter(|e| e.get("$patch").is_none()).peekable();
    for ordered in order {
        left.next_if(|element| same(element, ordered));
    }
    if left.peek().is_none() {
        return Ok(());
    }
    let shown = |list: &[Value]| go::plain(&Value::Array(list.to_vec()));
    Err(Status::unknown(format!(
        "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
        shown(patch),
        shown(order)
    )))
}

fn without_directives(mut patch: Map<String, Value>) -> Map<String, Value> {
    patch
        .retain(|k, v| !v.is_null() && !k.starts_with(ORDER) && !k.starts_with(DELETE) && k != "$retainKeys");
    patch
}

fn merge_list(
    mut current: Vec<Value>,
    patch: Vec<Value>,
    field: Option<&Field>,
) -> Result<Vec<Value>, Status> {
    let Some(field) = field.filter(|f| f.merges()) else {
        return Ok(patch);
    };
    let items = field.schema.items();
    if !items.is_some_and(|s| matches!(s.kind, Kind::Object(_))) {
        let before = current.clone();
        let index = ListIndex::new(before.iter().chain(&patch));
        let is_new = |(position, value): &(usize, &Value)| index.first(value) == Some(*position);
        current.extend((before.len()..).zip(&patch).filter(is_new).map(|(_, value)| value.clone()));
        return Ok(reorder(current, &patch, &before, ""));
    }
    let key = field.patch_merge_key;
    let directive = |v: &Value| v.get("$patch").and_then(Value::as_str).map(str::to_owned);
    if patch.iter().any(|v| directive(v).as_deref() == Some("replace")) {
        return Ok(patch
            .into_iter()
            .filter(|v| directive(v).as_deref() != Some("replace"))
            .map(|v| match v {
                Value::Object(map) => Value::Object(without_directives(map)),
                other => other,
            })
            .collect());
    }
    let ids = |list: &[Value]| -> Vec<Option<Value>> { list.iter().map(|v| v.get(key).cloned()).collect() };
    let (order, before) = (ids(&patch), ids(&current));

    // The elements that exist for each identity are listed at the position of its first mention.
    let index = ListIndex::new(before.iter().chain(&order));
    let group_of = |id| index.first(&id).unwrap_or_default();
    let mut groups = vec![SmallVec::<usize, 1>::new(); before.len() + order.len()];
    before.iter().enumerate().for_each(|(position, id)| groups[group_of(id)].push(position));

    let mut slots: Vec<Option<Value>> = current.into_iter().map(Some).collect();
    for (element, id) in patch.into_iter().zip(&order) {
        let Value::Object(element) = element else {
            return Err(unprocessable());
        };
        if id.is_none() {
            return Err(Status::unknown(format!(
                "map: {} does not contain declared merge key: {key}",
                go::plain(&Value::Object(element))
            )));
        }

        let same = &mut groups[group_of(id)];
        match element.get("$patch").and_then(Value::as_str) {
            Some("delete") => {
                same.drain(..).for_each(|position| slots[position] = None);
                continue;
            }
            Some("merge") => {
                return Err(Status::unknown("merging lists cannot yet be specified in the patch"));
            }
            _ if element.contains_key("$patch") => return Err(unknown_directive(&element)),
            _ => {}
        }
        if same.is_empty() {
            same.push(slots.len());
            slots.push(Some(Map::new().into()));
        }
        if let Some(Value::Object(target)) = &mut slots[same[0]] {
            merge_object(target, element, items)?;
        }
    }

    // As in upstream, added elements precede those that the patch does not mention.
    let [order, before] = [order, before].map(|ids| Vec::from_iter(ids.into_iter().flatten()));
    Ok(reorder(slots.into_iter().flatten().collect(), &order, &before, key))
}

/// What tells an element from the others of its list: its merge key, or all of it if there is no such key.
fn identity<'a>(element: &'a Value, key: &str) -> &'a Value {
    if key.is_empty() { element } else { &element[key] }
}

fn identities(list: &[Value], key: &str) -> Vec<Value> {
    list.iter().map(|element| identity(element, key).clone()).collect()
}

/// Sorts the elements listed in `order`; the others keep their relative position from the live list `before`. Both
/// hold the [`identity`] of each element.
fn reorder(list: Vec<Value>, order: &[Value], before: &[Value], key: &str) -> Vec<Value> {
    struct Ranks {
        in_order: Option<usize>,
        in_live: Option<usize>,
    }
    let (order, before) = (ListIndex::new(order), ListIndex::new(before));
    let ranks = list.iter().map(|element| {
        let own = identity(element, key);
        Ranks { in_order: order.first(&own), in_live: before.first(&own) }
    });
    let ranks: Vec<Ranks> = ranks.collect();

    let (mut ordered, others): (Vec<_>, Vec<_>) =
        ranks.into_iter().zip(list).partition(|(ranks, _)| ranks.in_order.is_some());
    ordered.sort_by_key(|(ranks, _)| ranks.in_order);

    let mut out = Vec::with_capacity(ordered.len() + others.len());
    let mut others = others.into_iter().peekable();
    for (ranks, element) in ordered {
        let was_earlier = |other: &Ranks| other.in_live.zip(ranks.in_live).is_some_and(|(a, b)| a < b);
        while let Some((_, other)) = others.next_if(|(other, _)| was_earlier(other)) {
            out.push(other);
        }
        out.push(element);
    }
    out.extend(others.map(|(_, other)| other));
    out
}

/// Whether lists of this schema are merged by keys.
pub fn list_keys(schema: &Schema) -> Option<&[std::borrow::Cow<'static, str>]> {
    match &schema.kind {
        Kind::List(_, ListType::Map(keys)) => Some(keys),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;
    use serde_json::json;

    #[test]
    #[cfg(debug_assertions)]
    fn long_lists_are_patched_and_ordered_in_linear_steps() {
        const ITEMS: usize = 1000;
        let schema = schema::for_kind("", "v1", "Pod").unwrap();
        let named = |number: usize| json!({"name": format!("v{number}")});
        let finalizer = |number: usize| format!("example.com/f{number}");
        let pod = |numbers: Vec<usize>| {
            json!({"metadata": {"finalizers": Value::from_iter(numbers.iter().copied().map(finalizer))},
                "spec": {"volumes": Value::from_iter(numbers.into_iter().map(named))}})
        };
        let (live, wanted) = (pod((0..ITEMS).collect()), pod((1..=ITEMS).rev().collect()));

        let mut patch = wanted.clone();
        patch["metadata"]["$deleteFromPrimitiveList/finalizers"] = json!([finalizer(0)]);
        patch["spec"]["$setElementOrder/volumes"] = wanted["spec"]["volumes"].clone();
        patch["spec"]["volumes"].as_array_mut().unwrap().push(json!({"name": "v0", "$patch": "delete"}));

        let apply = || strategic_merge_patch(&live, patch.to_string().as_bytes(), schema).unwrap();
        assert_eq!(crate::list_index::assert_linear(4 * ITEMS, apply), wanted);
    }

    #[test]
    fn applies_strategic_merge_patches() {
        let schema = schema::for_kind("", "v1", "Pod").unwrap();
        let pod = json!({"metadata": {"name": "x", "labels": {"a": "1", "b": "2"}, "finalizers": ["f", "g"]},
            "spec": {"nodeName": "n", "containers": [
                {"name": "a", "image": "1", "args": ["x"], "ports": [{"containerPort": 80}]},
                {"name": "b", "image": "1"}],
                "volumes": [{"name": "v", "emptyDir": {}}], "nodeSelector": {"x": "y"}}});
        for (patch, pointer, want) in [
            (
                json!({"metadata": {"labels": {"a": null, "c": "3"}}}),
                "/metadata/labels",
                json!({"b": "2", "c": "3"}),
            ),
            (json!({"spec": {"nodeName": null}}), "/spec/nodeName", Value::Null),
            (
                json!({"spec": {"containers": [{"name": "b", "image": "2"}, {"name": "c"}]}}),
                "/spec/containers",
                json!([{"name": "a", "image": "1", "args": ["x"], "ports": [{"containerPort": 80}]},
                    {"name": "b", "image": "2"}, {"name": "c"}]),
            ),
            (
                json!({"spec": {"containers": [{"name": "a", "$patch": "delete"}]}}),
                "/spec/containers",
                json!([{"name": "b", "image": "1"}]),
            ),
            (
                json!({"spec": {"containers": [{"$patch": "replace"}, {"name": "z"}]}}),
                "/spec/containers",
                json!([{"name": "z"}]),
            ),
            (
                json!({"spec": {"$setElementOrder/containers": [{"name": "c"}, {"name": "b"}, {"name": "a"}],
                    "containers": [{"name": "c"}]}}),
                "/spec/containers",
                json!([{"name": "c"}, {"name": "b", "image": "1"},
                    {"name": "a", "image": "1", "args": ["x"], "ports": [{"containerPort": 80}]}]),
            ),
            (
                json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name", "configMap"], "configMap": {"name": "c"}}]}}),
                "/spec/volumes",
                json!([{"name": "v", "configMap": {"name": "c"}}]),
            ),
            (
                json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["f"], "finalizers": ["h"]}}),
                "/metadata/finalizers",
                json!(["h", "g"]),
            ),
            (
                json!({"spec": {"nodeSelector": {"$patch": "replace", "q": "r"}}}),
                "/spec/nodeSelector",
                json!({"q": "r"}),
            ),
            (
                json!({"spec": {"containers": [{"name": "a", "args": ["y"], "ports": [{"containerPort": 81}]}]}}),
                "/spec/containers/0",
                json!({"name": "a", "image": "1", "args": ["y"], "ports": [{"containerPort": 81}, {"containerPort": 80}]}),
            ),
            (json!({"spec": {"containers": [{"name": "c"}]}}), "/spec/containers/0/name", json!("c")),
            (
                json!({"spec": {"tolerations": [{"key": "a", "value": null}, {"$patch": "delete", "key": "b"}],
                    "imagePullSecrets": [{}], "hostAliases": [{"hostnames": ["x"]}]}}),
                "/spec/tolerations",
                json!([{"key": "a"}]),
            ),
            (
                json!({"spec": {"hostAliases": [{"hostnames": ["x"]}]}}),
                "/spec/hostAliases",
                json!([{"hostnames": ["x"]}]),
            ),
            (
                json!({"spec": {"affinity": {"nodeAffinity": null, "podAffinity": {}}}}),
                "/spec/affinity",
                json!({"podAffinity": {}}),
            ),
        ] {
            let patched = strategic_merge_patch(&pod, patch.to_string().as_bytes(), schema).unwrap();
            assert_eq!(patched.pointer(pointer).cloned().unwrap_or_default(), want, "{patch}");
        }
        for (bad, code, message) in [
            ("[]", 400, "json: cannot unmarshal array into Go value of type map[string]interface {}"),
            ("a: b", 400, "invalid character 'a' looking for beginning of value"),
            (
                r#"{"spec":{"containers":[{"image":"x"}]}}"#,
                500,
                "map: map[image:x] does not contain declared merge key: name",
            ),
            (r#"{"spec":{"$patch":"x","a":1}}"#, 500, "unknown patch type: x in map: map[$patch:x a:1]"),
            (r#"{"spec":{"$patch":"merge"}}"#, 500, "unknown patch type: merge in map: map[$patch:merge]"),
            (r#"{"spec":{"$patch":5}}"#, 500, "unknown patch type: %!s(int64=5) in map: map[$patch:5]"),
            (
                r#"{"spec":{"containers":[{"name":"a","$patch":"merge"}]}}"#,
                500,
                "merging lists cannot yet be specified in the patch",
            ),
            (
                r#"{"spec":{"$setElementOrder/containers":[{"name":"z"}],"containers":[{"name":"a"}]}}"#,
                500,
                "The order in patch list:\n[map[name:a]]\n doesn't match $setElementOrder list:\n[map[name:z]]\n",
            ),
        ] {
            let status = strategic_merge_patch(&pod, bad.as_bytes(), schema).unwrap_err();
            assert_eq!((status.code, status.message.as_str()), (code, message), "{bad}");
        }
        assert_eq!(strategic_merge_patch(&pod, b"null", schema).unwrap(), pod);
    }

    #[test]
    fn applies_json_and_merge_patches() {
        let target = json!({"a": {"b": 1, "c": [1, 2]}});
        for (patch, want) in [
            (
                r#"[{"op":"replace","path":"/a/b","value":2},{"op":"add","path":"/a/c/-","value":3}]"#,
                json!({"a": {"b": 2, "c": [1, 2, 3]}}),
            ),
            (r#"[{"op":"test","path":"/a/b","value":1},{"op":"remove","path":"/a"}]"#, json!({})),
            (r#"[{"op":"add","path":"/d"}]"#, json!({"a": {"b": 1, "c": [1, 2]}, "d": null})),
        ] {
            assert_eq!(json_patch(&target, patch.as_bytes()).unwrap(), want);
        }
        for (patch, code) in [
            (r#"[{"op":"test","path":"/a/b","value":2}]"#, 422),
            (r#"[{"op":"remove","path":"/x"}]"#, 422),
            (r#"[{"op":"x"}]"#, 422),
            (r#"[{"op":"add","value":1}]"#, 422),
            ("[null]", 422),
            ("[1]", 400),
            ("{}", 400),
        ] {
            assert_eq!(json_patch(&target, patch.as_bytes()).unwrap_err().code, code, "{patch}");
        }
        assert_eq!(
            merge_patch(&target, br#"{"a":{"b":null,"c":[3]},"d":"e"}"#).unwrap(),
            json!({"a": {"c": [3]}, "d": "e"})
        );
        for (target, patch, want) in [
            (json!({"a": 1}), r#"{"a":[{"x":null,"y":1},null]}"#, json!({"a": [{"y": 1}, null]})),
            (json!({"a": {}}), r#"{"a":[{"x":null}]}"#, json!({"a": [{"x": null}]})),
            (json!({"a": null}), r#"{"a":{"x":null,"y":{"z":null}}}"#, json!({"a": {"y": {}}})),
        ] {
            assert_eq!(merge_patch(&target, patch.as_bytes()).unwrap(), want, "{patch}");
        }
        for (bad, message) in [
            ("null", "Invalid JSON Patch"),
            ("", "error decoding patch: unexpected end of JSON input"),
            (
                "1",
                "error decoding patch: json: cannot unmarshal number into Go value of type map[string]interface {}",
            ),
        ] {
            assert_eq!(merge_patch(&target, bad.as_bytes()).unwrap_err().message, message);
        }
    }

    #[test]
    fn reports_type_mismatches_in_patched_objects() {
        let pod = schema::for_kind("", "v1", "Pod").unwrap();
        for (value, want) in [
            (json!({"metadata": {"labels": {"a": "b"}}, "spec": {"priority": 1, "nodeName": null}}), None),
            (json!({"metadata": {"labels": "invalid"}}), Some("cannot restore map from string")),
            (json!({"metadata": "x"}), Some("cannot restore struct from: string")),
            (json!({"spec": {"containers": {"a": 1}}}), Some("cannot restore slice from map")),
            (json!({"spec": {"containers": [{"name": true}]}}), Some("unrecognized type: string")),
            (json!({"spec": {"nodeName": 3}}), Some("cannot convert int64 to string")),
            (json!({"spec": {"priority": "x"}}), Some("unrecognized type: int32")),
            (json!({"spec": {"priority": 1.5}}), Some("cannot convert float64 to int32")),
            (json!({"spec": {"hostNetwork": "x"}}), Some("unrecognized type: bool")),
        ] {
            assert_eq!(unrestorable(&value, pod).as_deref(), want, "{value}");
        }
    }

    /// CVE-2019-1002100.
    #[test]
    fn the_operations_of_a_json_patch_are_limited_in_number() {
        let patch = |count| json!(vec![json!({"op": "test", "path": "/a"}); count]).to_string();
        let code = |count| json_patch(&json!({}), patch(count).as_bytes()).err().map(|status| status.code);
        assert_eq!((code(MAX_JSON_PATCH_OPERATIONS), code(MAX_JSON_PATCH_OPERATIONS + 1)), (None, Some(413)));
    }
}
