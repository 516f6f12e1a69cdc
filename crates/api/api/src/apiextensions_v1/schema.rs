//! Validates that a CRD schema is structural (KEP-1693) and uses only supported features.

use apimachinery::field_path::Path as FieldPath;
use apimachinery::schema::Schema;
use apimachinery::status::FieldError;
use apimachinery::structural::Validator;
use expression::rules::Rules;
use serde_json::{Value, json};

use crate::check::{Errors, Report};
use crate::path::Path;
use crate::value::Read;

/// The maximum nesting depth that is validated.
const DEPTH_MAX: usize = 100;
const LIST_TYPE: &str = "x-kubernetes-list-type";
const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const KEEPS_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const RULES: &str = "x-kubernetes-validations";

/// `stored` has the CRD's earlier expressions. It is `None` if the CRD already has this exact schema, whose expressions
/// are then not revalidated.
pub fn check(
    errors: &mut Errors,
    schema: &Value,
    path: &Path<'_>,
    with_status: bool,
    stored: Option<&expression::Stored<'_>>,
) {
    let before = errors.len();
    let kind = schema.text("type");
    if with_status && !kind.is_empty() && kind != "object" {
        let why = "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
        errors.invalid(&path.child("type"), kind, why);
    } else if with_status && only_for_status(schema) {
        errors.invalid(path, schema.clone(), ROOT_WITH_STATUS);
    }
    if schema.flag("nullable") {
        errors.forbidden(&path.child("nullable"), "nullable cannot be true at the root");
    }
    let unreadable = unreadable(schema, 0);
    let mut structure = Errors::new();
    if unreadable.is_none() {
        structure = violations(schema, path);
        if structure.is_empty() {
            defaults(&mut structure, schema, path, false, 0);
        }
    }
    let sound = unreadable.is_none() && structure.is_empty();
    errors.extend(structure);
    let mut found = Errors::new();
    let place = Place { root: true, in_metadata: false, defaults_forbidden: None };
    supported(&mut found, schema, &place, path, 0);
    let rules = match stored.filter(|_| sound) {
        Some(stored) => expression::rules::check(schema, &FieldPath::new(&path.to_string()), &found, stored),
        None => Vec::new(),
    };
    errors.extend(found);
    errors.extend(rules);
    if let Some(why) = unreadable.filter(|_| errors.len() == before) {
        errors.invalid(path, "", why);
    }
}

/// Why a schema is not structural.
pub fn violations(schema: &Value, path: &Path<'_>) -> Errors {
    let mut structure = Errors::new();
    structural(&mut structure, schema, Level::Root, path, 0);
    counterparts(&mut structure, schema, Some(schema), &path.to_string(), &path.to_string(), 0);
    structure.sort_by_cached_key(ToString::to_string);
    structure
}

/// The error for root fields that are not allowed with the status subresource.
const ROOT_WITH_STATUS: &str = "only [Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum \
    MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example \
    XPreserveUnknownFields XValidations] fields are allowed at the root of the schema if the status subresource is enabled";

/// Whether the root has members that would be ambiguous for the status: anything but the members named above.
fn only_for_status(schema: &Value) -> bool {
    const ALLOWED: [&str; 22] = [
        "description",
        "type",
        "format",
        "title",
        "maximum",
        "exclusiveMaximum",
        "minimum",
        "exclusiveMinimum",
        "maxLength",
        "minLength",
        "pattern",
        "maxItems",
        "minItems",
        "uniqueItems",
        "multipleOf",
        "required",
        "items",
        "properties",
        "externalDocs",
        "example",
        KEEPS_UNKNOWN,
        RULES,
    ];
    let empty = |value: &Value| match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::String(text) => text.is_empty(),
        _ => false,
    };
    let members = schema.as_object().into_iter().flatten();
    members.filter(|(_, value)| !empty(value)).any(|(name, _)| !ALLOWED.contains(&name.as_str()))
}

/// Warns of formats that are not checked, and of sets whose items cannot be compared.
pub fn warnings(definition: &Value) -> Vec<String> {
    let mut found = vec![];
    let mut all: Vec<&Value> = vec![];
    for version in definition.list("spec.versions") {
        all.push(version.at("schema.openAPIV3Schema"));
    }
    // Pre-order: the schema itself, then its children.
    while let Some(schema) = all.pop() {
        if !schema.is_object() {
            continue;
        }
        let format = schema.text("format");
        if !format.is_empty() && !is_known_format(schema.text("type"), format) {
            found.push(format!("unrecognized format {format:?}"));
        }
        let items = schema.at("items")["type"].as_str().unwrap_or_default();
        if schema.text("x-kubernetes-list-type") == "set" && matches!(items, "object" | "array") {
            found.push(format!(
                "x-kubernetes-list-type: set for items of type {items:?} is not supported by server-side apply or CEL validation rules"
            ));
        }
        all.extend(["items", "additionalProperties", "not"].iter().map(|name| schema.at(name)));
        all.extend(schema.entries("properties").map(|(_, s)| s));
        all.extend(["allOf", "anyOf", "oneOf"].iter().flat_map(|name| schema.list(name)));
    }
    found
}

fn is_known_format(kind: &str, format: &str) -> bool {
    const OF_STRINGS: &str = " bsonobjectid uri email hostname ipv4 ipv6 cidr mac uuid uuid3 uuid4 uuid5 isbn isbn10 isbn13 \
                              creditcard ssn hexcolor rgbcolor byte password date duration datetime k8sshortname \
                              k8slongname ";
    match kind {
        "" | "string" => OF_STRINGS.contains(&format!(" {} ", format.replace('-', ""))),
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        _ => false,
    }
}

/// Why upstream cannot convert a schema, or a nested one, to a structural schema. Other errors usually report the same
/// problem.
fn unreadable(schema: &Value, depth: usize) -> Option<String> {
    if depth > DEPTH_MAX || !schema.is_object() {
        return None;
    }
    let filled = |name: &str| match schema.get_or_null(name) {
        Value::String(text) => !text.is_empty(),
        Value::Object(members) => !members.is_empty(),
        Value::Bool(_) => true,
        _ => false,
    };
    let names =
        ["id", "$schema", "$ref", "patternProperties", "dependencies", "additionalItems", "definitions"];
    if let Some(name) = names.into_iter().find(|name| filled(name)) {
        let name = if name == "$schema" { "schema" } else { name };
        return Some(format!("OpenAPIV3Schema '{name}' is not supported"));
    }
    if schema.get_or_null(KEEPS_UNKNOWN) == false {
        return Some(format!("internal error: '{KEEPS_UNKNOWN}' must be true or undefined"));
    }
    if !schema.list("items").is_empty() {
        return Some("OpenAPIV3Schema 'items' must be a schema, but is an array".to_owned());
    }
    let inner = |inner: &Value| unreadable(inner, depth + 1);
    let single = ["items", "additionalProperties", "not"].iter().find_map(|name| inner(schema.at(name)));
    single
        .or_else(|| schema.entries("properties").find_map(|(_, s)| inner(s)))
        .or_else(|| ["allOf", "anyOf", "oneOf"].iter().flat_map(|name| schema.list(name)).find_map(inner))
}

/// The unsupported fields of a schema, with their error messages.
fn unsupported(schema: &Value) -> Vec<(&'static str, &'static str)> {
    let filled = |name: &str| !schema.text(name).is_empty();
    let mut found = vec![];
    if filled("id") {
        found.push(("id", "id is not supported"));
    }
    if !schema.at("additionalItems").is_null() {
        found.push(("additionalItems", "additionalItems is not supported"));
    }
    if schema.entries("patternProperties").next().is_some() {
        found.push(("patternProperties", "patternProperties is not supported"));
    }
    if schema.entries("definitions").next().is_some() {
        found.push(("definitions", "definitions is not supported"));
    }
    if schema.at("dependencies").is_object() {
        found.push(("dependencies", "dependencies is not supported"));
    }
    if !schema.get_or_null("$ref").is_null() {
        found.push(("$ref", "$ref is not supported"));
    }
    if schema.text("type") == "null" {
        found.push(("type", "type cannot be set to null, use nullable as an alternative"));
    }
    if !schema.list("items").is_empty() {
        found.push(("items", "items must be a schema object and not an array"));
    }
    found
}

#[derive(Clone, Copy, PartialEq)]
enum Level {
    Root,
    Item,
    Field,
}

fn is_any_type(schema: &Value) -> bool {
    schema.flag(INT_OR_STRING) || schema.flag(KEEPS_UNKNOWN)
}

/// Every field must have a type, which makes pruning, defaulting and merging well defined.
fn structural(errors: &mut Errors, schema: &Value, level: Level, path: &Path<'_>, depth: usize) {
    if depth > DEPTH_MAX {
        errors.invalid(path, Value::Null, "schema is nested too deep");
        return;
    }
    let kind = schema.text("type");
    let items = schema.at("items");
    if kind == "array" && items.is_null() {
        errors.required(&path.child("items"), "must be specified");
    }
    if items.is_object() {
        structural(errors, items, Level::Item, &path.child("items"), depth + 1);
    }
    for (name, inner) in schema.entries("properties") {
        structural(errors, inner, Level::Field, &path.child("properties").key(name), depth + 1);
    }
    let additional = schema.at("additionalProperties");
    if !additional.is_null() {
        let path = path.child("additionalProperties");
        if level == Level::Root {
            errors.forbidden(&path, "must not be used at the root");
        }
        if additional.is_object() {
            structural(errors, additional, Level::Field, &path, depth + 1);
        }
    }
    if schema.flag(INT_OR_STRING) {
        for other in [KEEPS_UNKNOWN, EMBEDDED] {
            if schema.flag(other) {
                let why = "must be false if x-kubernetes-int-or-string is true";
                errors.invalid(&path.child(other), true, why);
            }
        }
    }
    let int_or_string = json!([{"type": "integer"}, {"type": "string"}]);
    let any_of = schema.at("anyOf") == &int_or_string;
    let first_of_all = schema.list("allOf").first().is_some_and(|s| s.at("anyOf") == &int_or_string);
    value_checks(errors, schema, (any_of, first_of_all), path, depth);
    let embedded = schema.flag(EMBEDDED);
    let type_path = path.child("type");
    match level {
        _ if embedded && kind.is_empty() => {
            errors.required(&type_path, "must be object if x-kubernetes-embedded-resource is true");
        }
        _ if embedded && kind != "object" => {
            errors.invalid(&type_path, kind, "must be object if x-kubernetes-embedded-resource is true");
        }
        _ if !kind.is_empty() || is_any_type(schema) => {}
        Level::Root => errors.required(&type_path, "must not be empty at the root"),
        Level::Item => errors.required(&type_path, "must not be empty for specified array items"),
        Level::Field => errors.required(&type_path, "must not be empty for specified object fields"),
    }
    if embedded && !additional.is_null() {
        let why = "must not be used if x-kubernetes-embedded-resource is set";
        errors.forbidden(&path.child("additionalProperties"), why);
    }
    if level == Level::Root && !kind.is_empty() && kind != "object" {
        errors.invalid(&type_path, kind, "must be object at the root");
    }
    let properties = path.child("properties");
    let property = |name: &str| schema.get_or_null("properties").get_or_null(name);
    if level == Level::Root || embedded {
        for (name, wanted) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
            let found = property(name);
            if !found.is_null() && found.text("type") != wanted {
                let why = format!("must be {wanted}");
                errors.invalid(&properties.key(name).child("type"), found.text("type"), why);
            }
        }
    }
    if level == Level::Root && !is_plain_metadata(property("metadata")) {
        let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        errors.forbidden(&properties.key("metadata"), why);
    }
    let bare = schema.entries("properties").next().is_none();
    if embedded && !schema.flag(KEEPS_UNKNOWN) && bare {
        let why = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(&path.child("properties"), why);
    }
}

/// Whether the metadata schema specifies only the name fields.
fn is_plain_metadata(metadata: &Value) -> bool {
    let Some(members) = metadata.as_object() else { return true };
    members.iter().all(|(name, value)| match name.as_str() {
        "type" | "default" => true,
        "properties" => {
            value.as_object().is_some_and(|all| all.keys().all(|k| k == "name" || k == "generateName"))
        }
        _ => false,
    })
}

/// Value validations must not specify structure. `int_or_string` indicates which of the two standard int-or-string patterns
/// are present; those are exempt.
fn value_checks(
    errors: &mut Errors,
    schema: &Value,
    int_or_string: (bool, bool),
    path: &Path<'_>,
    depth: usize,
) {
    for name in ["anyOf", "allOf", "oneOf"] {
        if name == "anyOf" && int_or_string.0 {
            continue;
        }
        let path = path.child(name);
        for (i, inner) in schema.list(name).iter().enumerate() {
            let any_of = name == "allOf" && i == 0 && int_or_string.1;
            nested(errors, inner, any_of, &path.index(i), depth + 1);
        }
    }
    if schema.at("not").is_object() {
        nested(errors, schema.at("not"), false, &path.child("not"), depth + 1);
    }
    let pattern = schema.text("pattern");
    if let Err(why) = apimachinery::regexp::check(pattern) {
        let why = format!("must be a valid regular expression, but isn't: error parsing regexp: {why}");
        errors.invalid(&path.child("pattern"), pattern, why);
    }
}

/// Value validations may only refer to declared fields. `clause`, at `clause_path`, is the schema itself or one nested
/// in its value validations; `schema`, at `path`, describes the same values.
fn counterparts(
    errors: &mut Errors,
    clause: &Value,
    schema: Option<&Value>,
    path: &str,
    clause_path: &str,
    depth: usize,
) {
    let Some(schema) = schema.filter(|s| s.is_object()) else {
        let why = format!("because it is defined in {clause_path}");
        errors.push(FieldError::required(&FieldPath::new(path), why));
        return;
    };
    if depth > DEPTH_MAX {
        return;
    }
    let mut within = |clause: &Value, schema: Option<&Value>, path: &str, clause_path: String| {
        counterparts(errors, clause, schema, path, &clause_path, depth + 1);
    };
    if clause.at("not").is_object() {
        within(clause.at("not"), Some(schema), path, format!("{clause_path}.not"));
    }
    for name in ["allOf", "anyOf", "oneOf"] {
        for (i, inner) in clause.list(name).iter().enumerate() {
            within(inner, Some(schema), path, format!("{clause_path}.{name}[{i}]"));
        }
    }
    // The schema is its own counterpart.
    if depth == 0 {
        return;
    }
    if clause.at("items").is_object() {
        let items = schema.get("items");
        within(clause.at("items"), items, &format!("{path}.items"), format!("{clause_path}.items"));
    }
    for (name, inner) in clause.entries("properties") {
        let property = schema.get_or_null("properties").get(name);
        let at = format!("properties[{name}]");
        within(inner, property, &format!("{path}.{at}"), format!("{clause_path}.{at}"));
    }
}

fn nested(errors: &mut Errors, schema: &Value, any_of: bool, path: &Path<'_>, depth: usize) {
    if depth > DEPTH_MAX {
        errors.invalid(path, Value::Null, "schema is nested too deep");
        return;
    }
    value_checks(errors, schema, (any_of, false), path, depth);
    if schema.at("items").is_object() {
        nested(errors, schema.at("items"), false, &path.child("items"), depth + 1);
    }
    let properties = path.child("properties");
    for (name, inner) in schema.entries("properties") {
        nested(errors, inner, false, &properties.key(name), depth + 1);
    }
    let mut forbid = |name: &str, is_set: bool, what: &str| {
        if is_set {
            errors.forbidden(&path.child(name), format!("must be {what} to be structural"));
        }
    };
    let filled = |name: &str| !schema.text(name).is_empty();
    forbid("type", filled("type"), "empty");
    let additional = schema.at("additionalProperties");
    forbid("additionalProperties", !additional.is_null() && additional != false, "undefined");
    forbid("default", !schema.at("default").is_null(), "undefined");
    forbid("title", filled("title"), "empty");
    forbid("description", filled("description"), "empty");
    forbid("nullable", schema.flag("nullable"), "false");
    forbid(KEEPS_UNKNOWN, schema.flag(KEEPS_UNKNOWN), "false");
    forbid(EMBEDDED, schema.flag(EMBEDDED), "false");
    forbid(INT_OR_STRING, schema.flag(INT_OR_STRING), "false");
    forbid(LIST_KEYS, !schema.list(LIST_KEYS).is_empty(), "empty");
    forbid(LIST_TYPE, schema.get_or_null(LIST_TYPE).is_string(), "undefined");
    forbid(MAP_TYPE, schema.get_or_null(MAP_TYPE).is_string(), "undefined");
    forbid(RULES, !schema.list(RULES).is_empty(), "empty");
    if !schema.get_or_null("properties").get_or_null("metadata").is_null() {
        errors.forbidden(&properties.key("metadata"), "must not be specified in a nested context");
    }
}

fn remove_embedded_metadata(value: &mut Value, schema: &Schema) {
    match (value, schema.items()) {
        (Value::Array(items), Some(schema)) => {
            items.iter_mut().for_each(|item| remove_embedded_metadata(item, schema));
        }
        (Value::Object(members), _) => {
            if schema.embedded() {
                members.remove("metadata");
            }
            for (name, member) in members {
                if let Some(schema) = schema.member(name) {
                    remove_embedded_metadata(member, schema);
                }
            }
        }
        _ => {}
    }
}

/// Defaults must be valid values. `in_metadata` is true within a resource's kind, version and metadata.
fn defaults(errors: &mut Errors, schema: &Value, path: &Path<'_>, in_metadata: bool, depth: usize) {
    if depth > DEPTH_MAX || !schema.is_object() {
        return;
    }
    let resource = depth == 0 || schema.flag(EMBEDDED);
    let default = schema.at("default");
    if !default.is_null() {
        let own = path.child("default");
        let text = own.to_string();
        let within = |error: FieldError| {
            let path = match error.path.as_str() {
                // The default itself.
                "" | "<nil>" => text.clone(),
                inner if inner.starts_with('[') => format!("{text}{inner}"),
                inner => format!("{text}.{inner}"),
            };
            FieldError { path, ..error }
        };
        let fields = Schema::within_custom(schema);
        if !in_metadata || resource {
            // A later release may know more fields of metadata, so those are pruned only when the default is used.
            let mut checked = default.clone();
            remove_embedded_metadata(&mut checked, &fields);
            if !apimachinery::prune::prune(&mut checked, &fields).is_empty() {
                errors.invalid(&own, default.clone(), "must not have unknown fields");
            }
        }
        let mut found = Errors::new();
        crate::embedded::validate(&mut found, default, &fields, &own);
        if found.is_empty() {
            found.extend(Validator::new(schema).validate(default).into_iter().map(within));
        }
        if found.is_empty()
            && let Some(rules) = Rules::within(schema)
        {
            // Validate it as an unchanged value, then as a new one.
            found = rules.validate(default, Some(default)).errors;
            if found.is_empty() {
                found = rules.validate(default, None).errors;
            }
            found = found.into_iter().map(within).collect();
        }
        errors.extend(found);
    }
    defaults(errors, schema.at("items"), &path.child("items"), in_metadata && !resource, depth + 1);
    for (name, inner) in schema.entries("properties") {
        let of_metadata = resource && ["metadata", "apiVersion", "kind"].contains(&name.as_str());
        let in_metadata = of_metadata || in_metadata && !resource;
        defaults(errors, inner, &path.child("properties").key(name), in_metadata, depth + 1);
    }
}

/// Where in the schema the walk is.
#[derive(Clone)]
struct Place {
    root: bool,
    in_metadata: bool,
    /// The reason why defaults are forbidden here.
    defaults_forbidden: Option<String>,
}

fn supported(errors: &mut Errors, schema: &Value, place: &Place, path: &Path<'_>, depth: usize) {
    if depth > DEPTH_MAX || !schema.is_object() {
        return;
    }
    let kind = schema.text("type");
    if !kind.is_empty() {
        let known = ["array", "boolean", "integer", "number", "object", "string"];
        errors.one_of(&path.child("type"), kind, &known);
    }
    if let Some(why) = &place.defaults_forbidden
        && !schema.at("default").is_null()
    {
        errors.forbidden(&path.child("default"), format!("must not be set {why}"));
    }
    for (name, why) in unsupported(schema) {
        errors.forbidden(&path.child(name), why);
    }
    if place.in_metadata && schema.flag(EMBEDDED) {
        errors.forbidden(&path.child(EMBEDDED), "must not be used inside of resource meta");
    }
    if schema.flag("uniqueItems") {
        errors.forbidden(
            &path.child("uniqueItems"),
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        );
    }
    let inner = Place { root: false, ..place.clone() };
    let has_properties = schema.entries("properties").next().is_some();
    let additional = schema.at("additionalProperties");
    if !additional.is_null() {
        let path = path.child("additionalProperties");
        if has_properties && additional != true {
            errors.forbidden(&path, "additionalProperties and properties are mutual exclusive");
        }
        let mut place = inner.clone();
        if place.in_metadata {
            place.defaults_forbidden =
                Some("inside additionalProperties applying to object metadata".to_owned());
        }
        supported(errors, additional, &place, &path, depth + 1);
    }
    for (name, property) in schema.entries("properties") {
        let mut inside = inner.clone();
        if (place.root || schema.flag(EMBEDDED))
            && ["metadata", "kind", "apiVersion"].contains(&name.as_str())
        {
            inside.in_metadata = true;
            if place.root {
                inside.defaults_forbidden = Some(format!("in top-level {name}"));
            }
        }
        supported(errors, property, &inside, &path.child("properties").key(name), depth + 1);
    }
    supported(errors, schema.at("not"), &inner, &path.child("not"), depth + 1);
    for list in ["allOf", "oneOf", "anyOf"] {
        let path = path.child(list);
        for (i, one) in schema.list(list).iter().enumerate() {
            supported(errors, one, &inner, &path.index(i), depth + 1);
        }
    }
    supported(errors, schema.at("items"), &inner, &path.child("items"), depth + 1);
    if schema.get_or_null(KEEPS_UNKNOWN) == &Value::Bool(false) {
        errors.invalid(&path.child(KEEPS_UNKNOWN), false, "must be true or undefined");
    }
    for (extension, wanted) in [(MAP_TYPE, "object"), (LIST_TYPE, "array")] {
        if !schema.get_or_null(extension).is_string() || kind == wanted {
            continue;
        }
        let why = format!("must be {wanted} if {extension} is specified");
        match kind {
            "" => errors.required(&path.child("type"), why),
            kind => errors.invalid(&path.child("type"), kind, why),
        }
    }
    if let Some(map_type) = schema.get_or_null(MAP_TYPE).as_str() {
        errors.one_of(&path.child(MAP_TYPE), map_type, &["atomic", "granular"]);
    }
    list_type(errors, schema, path);
    if !schema.list(RULES).is_empty() {
        errors.extend(expression::rules::check_texts(schema, &FieldPath::new(&path.to_string())));
    }
}

/// Validates the extensions that control list merging.
fn list_type(errors: &mut Errors, schema: &Value, path: &Path<'_>) {
    let list_type = schema.text(LIST_TYPE);
    let items = schema.at("items");
    let items_path = path.child("items");
    if list_type == "set" && schema.text("type") == "array" && items.is_object() {
        let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
        let of_items = items.text(LIST_TYPE);
        match items.text("type") {
            "array" if !of_items.is_empty() && of_items != "atomic" => {
                errors.invalid(&items_path.child(LIST_TYPE), of_items, why);
            }
            "object" if items.text(MAP_TYPE) != "atomic" => {
                errors.invalid(&items_path.child(MAP_TYPE), items.get_or_null(LIST_TYPE).clone(), why);
            }
            _ => {}
        }
    }
    if let Some(list_type) = schema.get_or_null(LIST_TYPE).as_str() {
        errors.one_of(&path.child(LIST_TYPE), list_type, &["atomic", "set", "map"]);
    }
    let keys = schema.list(LIST_KEYS);
    if !keys.is_empty() {
        let why = "must be map if x-kubernetes-list-map-keys is non-empty";
        match schema.get_or_null(LIST_TYPE).as_str() {
            Some("map") => {}
            None => errors.required(&path.child(LIST_TYPE), why),
            Some(other) => errors.invalid(&path.child(LIST_TYPE), other, why),
        }
    }
    let keys_path = path.child(LIST_KEYS);
    if list_type == "map" {
        if keys.is_empty() {
            errors.required(&keys_path, "must not be empty if x-kubernetes-list-type is map");
        }
        if items.is_null() {
            errors.required(&items_path, "must have a schema if x-kubernetes-list-type is map");
        }
        if items.is_object() && items.text("type") != "object" {
            let why = "must be object if parent array's x-kubernetes-list-type is map";
            errors.invalid(&items_path.child("type"), items.text("type"), why);
        } else if items.is_object() {
            list_keys(errors, items, keys, &items_path, &keys_path);
        }
    }
    if !matches!(list_type, "set" | "map") || !items.is_object() {
        return;
    }
    if items.flag("nullable") {
        let why = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        errors.forbidden(&items_path.child("nullable"), why);
    }
    if list_type != "map" {
        return;
    }
    let properties = items_path.child("properties");
    for key in keys.iter().filter_map(Value::as_str) {
        let property = items.get_or_null("properties").get_or_null(key);
        if property.is_null() {
            continue;
        }
        let path = properties.key(key);
        if !items.list("required").iter().any(|r| r == key) && property.at("default").is_null() {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&path.child("default"), why);
        }
        if property.flag("nullable") {
            let why = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.forbidden(&path.child("nullable"), why);
        }
    }
}

fn list_keys(errors: &mut Errors, items: &Value, keys: &[Value], items_path: &Path<'_>, path: &Path<'_>) {
    for (i, key) in keys.iter().enumerate() {
        let name = key.as_str().unwrap_or_default();
        let property = items.get_or_null("properties").get_or_null(name);
        if property.is_null() {
            errors.invalid(path, keys.to_vec(), "entries must all be names of item properties");
        } else if matches!(property.text("type"), "array" | "object") {
            let properties = items_path.child("properties");
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&properties.key(name).child("type"), items.text("type"), why);
        }
        if keys[..i].contains(key) {
            errors.invalid(path, keys.to_vec(), "must not contain duplicate entries");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_schemas() {
        for (properties, want) in [
            (
                json!({"a": {}}),
                "s.properties[a].type: Required value: must not be empty for specified object fields",
            ),
            (
                json!({"a": {"type": "string", "pattern": "("}}),
                "s.properties[a].pattern: Invalid value: \"(\": must be a valid regular expression, but isn't: error parsing regexp: missing closing ): `(`",
            ),
            (json!({"a": {"type": "string", "pattern": "^[^[]+$"}}), ""),
            (
                json!({"a": {"type": "integer", "default": "x"}}),
                "s.properties[a].default: Invalid value: \"string\":  in body must be of type integer: \"string\"",
            ),
            (
                json!({"a": {"type": "object", "default": {"b": 1}, "properties": {"b": {"type": "string"}}}}),
                "s.properties[a].default.b: Invalid value: \"integer\": b in body must be of type string: \"integer\"",
            ),
            (
                json!({"a": {"type": "string", "anyOf": [{"type": "string"}]}}),
                "s.properties[a].anyOf[0].type: Forbidden: must be empty to be structural",
            ),
            (
                json!({"a": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}}),
                "",
            ),
            (
                json!({"a": {"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": [{"type": "integer"}, {"type": "string"}]}]}}),
                "",
            ),
            (json!({"a": {"$ref": "#/x"}}), "s.properties[a].$ref: Forbidden: $ref is not supported"),
            (
                json!({"a": {"type": "object", "x-kubernetes-map-type": "x"}}),
                "s.properties[a].x-kubernetes-map-type: Unsupported value: \"x\": supported values: \"atomic\", \"granular\"",
            ),
            (
                json!({"a": {"type": "object", "x-kubernetes-preserve-unknown-fields": false}}),
                "s.properties[a].x-kubernetes-preserve-unknown-fields: Invalid value: false: must be true or undefined",
            ),
            (
                json!({"metadata": {"type": "object", "properties": {"name": {"type": "string", "pattern": "a"}}}}),
                "",
            ),
            (
                json!({"metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}}),
                "s.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but metadata is implicitly specified",
            ),
            (
                json!({"a": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
                    "items": {"type": "object", "properties": {"k": {"type": "string"}}}}}),
                "s.properties[a].items.properties[k].default: Required value: this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property",
            ),
            (
                json!({"a": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "object"}}}),
                "s.properties[a].items.x-kubernetes-map-type: Invalid value: null: must be atomic as item of a list with x-kubernetes-list-type=set",
            ),
            (
                json!({"a": {"type": "string", "pattern": "(?=b)"}}),
                "s.properties[a].pattern: Invalid value: \"(?=b)\": must be a valid regular expression, but isn't: error parsing regexp: invalid or unsupported Perl syntax: `(?=`",
            ),
            (
                json!({"a": {"type": "object", "$schema": "x"}}),
                "s: Invalid value: \"\": OpenAPIV3Schema 'schema' is not supported",
            ),
            (json!({"a": {"type": "string", "allOf": [{"additionalProperties": false}]}}), ""),
            (
                json!({"a": {"type": "object", "default": {"b": 1}}}),
                "s.properties[a].default: Invalid value: {\"b\":1}: must not have unknown fields",
            ),
            (json!({"a": {"type": "object", "additionalProperties": {"type": "string", "default": {}}}}), ""),
            (
                json!({"a": {"type": "object", "x-kubernetes-embedded-resource": true,
                    "x-kubernetes-preserve-unknown-fields": true, "default": {"kind": "A"}}}),
                "s.properties[a].default.apiVersion: Required value",
            ),
            (
                json!({"a": {"type": "integer", "default": 1, "x-kubernetes-validations": [{"rule": "self > 1"}]}}),
                "s.properties[a].default: Invalid value: 1: failed rule: self > 1",
            ),
            (
                json!({"a": {"type": "string", "x-kubernetes-list-type": ""}}),
                "s.properties[a].type: Invalid value: \"string\": must be array if x-kubernetes-list-type is specified, s.properties[a].x-kubernetes-list-type: Unsupported value: \"\": supported values: \"atomic\", \"set\", \"map\"",
            ),
            (
                json!({"a": {"type": "foo", "x-kubernetes-validations": [{"rule": " "}]},
                    "b": {"type": "string", "x-kubernetes-validations": [{"rule": "self"}]}}),
                "s.properties[a].type: Unsupported value: \"foo\": supported values: \"array\", \"boolean\", \"integer\", \"number\", \"object\", \"string\", s.properties[a].x-kubernetes-validations[0].rule: Required value: rule is not specified, s.properties[b].x-kubernetes-validations[0].rule: Invalid value: {\"rule\":\"self\"}: cel expression must evaluate to a bool",
            ),
            (
                json!({"kind": {"type": "string", "default": "x"}}),
                "s.properties[kind].default: Forbidden: must not be set in top-level kind",
            ),
        ] {
            let mut errors = Errors::new();
            let schema = json!({"type": "object", "properties": properties});
            check(&mut errors, &schema, &Path::new("s"), false, Some(&expression::Stored::All));
            let got: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert_eq!(got.join(", "), want, "{schema}");
        }
    }

    #[test]
    fn value_validations_must_refer_to_declared_fields() {
        let schema = json!({"type": "object", "properties": {"a": {"type": "object"}},
            "anyOf": [{"required": ["b"]}, {"properties": {"a": {"properties": {"c": {"minLength": 1}}}}}],
            "not": {"properties": {"b": {}}}});
        let mut errors = Errors::new();
        check(&mut errors, &schema, &Path::new("s"), false, Some(&expression::Stored::All));
        let got: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(
            got,
            [
                "s.properties[a].properties[c]: Required value: because it is defined in s.anyOf[1].properties[a].properties[c]",
                "s.properties[b]: Required value: because it is defined in s.not.properties[b]",
            ]
        );
    }
}
