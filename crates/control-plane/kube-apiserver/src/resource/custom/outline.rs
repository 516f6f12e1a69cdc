//! A CRD without its schemas: enough to serve its resource until the first write.

use api::apiextensions_v1::conditions::APPROVED;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Definition<'a> {
    metadata: Value,
    #[serde(borrow)]
    spec: Spec<'a>,
    #[serde(default)]
    status: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec<'a> {
    group: Value,
    names: Value,
    scope: Value,
    #[serde(default)]
    conversion: Value,
    #[serde(default)]
    preserve_unknown_fields: Value,
    #[serde(borrow)]
    versions: Vec<Version<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Version<'a> {
    name: Value,
    served: Value,
    storage: Value,
    #[serde(default)]
    deprecated: Value,
    #[serde(default)]
    deprecation_warning: Value,
    #[serde(default)]
    subresources: Value,
    #[serde(default)]
    additional_printer_columns: Value,
    #[serde(default)]
    selectable_fields: Value,
    #[serde(borrow, default)]
    schema: Option<Schema<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Schema<'a> {
    #[serde(borrow, default, rename = "openAPIV3Schema")]
    open_api: Option<&'a RawValue>,
}

/// Decodes a CRD, without schemas, most annotations and managed fields. `hasDefaults` marks a version's schema that may have
/// defaults.
pub fn read(definition: &[u8]) -> serde_json::Result<Value> {
    let Definition { metadata, spec, status } = serde_json::from_slice(definition)?;
    let version = |v: Version<'_>| {
        let schema = v.schema.and_then(|s| s.open_api).map_or("", RawValue::get);
        json!({
            "name": v.name,
            "served": v.served,
            "storage": v.storage,
            "deprecated": v.deprecated,
            "deprecationWarning": v.deprecation_warning,
            "subresources": v.subresources,
            "additionalPrinterColumns": v.additional_printer_columns,
            "selectableFields": v.selectable_fields,
            "schema": {"hasDefaults": memchr::memmem::find(schema.as_bytes(), b"\"default\":").is_some()},
        })
    };
    let kept = ["name", "uid", "generation", "finalizers", "deletionTimestamp"];
    let approval = metadata["annotations"].get(APPROVED).cloned();
    let mut metadata: serde_json::Map<String, Value> = kept
        .iter()
        .filter_map(|name| metadata.get(name).map(|value| ((*name).to_owned(), value.clone())))
        .collect();
    if let Some(approval) = approval {
        metadata.insert("annotations".to_owned(), json!({APPROVED: approval}));
    }

    Ok(json!({
        "metadata": metadata,
        "spec": {
            "group": spec.group,
            "names": spec.names,
            "scope": spec.scope,
            "conversion": spec.conversion,
            "preserveUnknownFields": spec.preserve_unknown_fields,
            "versions": spec.versions.into_iter().map(version).collect::<Vec<_>>(),
        },
        "status": status,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outlines_have_all_but_schemas() {
        let schema =
            |inner: Value| json!({"openAPIV3Schema": {"type": "object", "properties": {"a": inner}}});
        let version = |name: &str, inner: Value| {
            json!({"name": name, "served": true, "storage": false, "schema": schema(inner),
                "subresources": {"status": {}}})
        };
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "as.b.c", "uid": "u", "annotations": {"long": "text"}},
            "spec": {"group": "b.c", "names": {"plural": "as"}, "scope": "Cluster", "versions": [
                version("v1", json!({"type": "string"})),
                version("v2", json!({"type": "string", "default": "x"}))]},
            "status": {"conditions": []}});
        let outline = read(definition.to_string().as_bytes()).unwrap();
        assert_eq!(outline["metadata"], json!({"name": "as.b.c", "uid": "u"}));
        assert_eq!(outline["status"], definition["status"]);
        let versions = &outline["spec"]["versions"];
        assert_eq!(
            (&versions[0]["name"], &versions[0]["subresources"]),
            (&json!("v1"), &json!({"status": {}}))
        );
        assert_eq!(versions[0]["schema"], json!({"hasDefaults": false}));
        assert_eq!(versions[1]["schema"], json!({"hasDefaults": true}));
    }
}
