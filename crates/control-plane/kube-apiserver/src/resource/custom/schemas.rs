//! The schemas of a definition. Few of the definitions that operators install are ever written to, and a schema takes many
//! times the memory of its text, so that each is read from the definition's bytes when it is first needed.

use std::sync::{Arc, OnceLock};

use apimachinery::object::Encoded;
use apimachinery::resources::api_version;
use apimachinery::schema::Schema;
use apimachinery::structural::Validator;
use expression::rules::Rules as CelRules;
use serde_json::Value;

const EMBEDDED: &str = "x-kubernetes-embedded-resource";

/// A version that objects may be in.
pub struct Version {
    pub api_version: String,
    pub schema: Arc<Schema>,
    has_defaults: bool,
    /// Whether the schema has embedded resources.
    pub has_embedded: bool,
    /// The schema to take defaults from, if it declares some for the type or metadata of an embedded resource. In
    /// `schema` those fields have their built-in types, without defaults.
    declared: Option<Arc<Schema>>,
}

impl Version {
    /// Sets the fields that the object lacks and the schema has defaults for.
    pub fn apply_defaults(&self, object: &mut Value) {
        if !self.has_defaults {
            return;
        }
        apimachinery::defaults::apply(object, self.declared.as_ref().unwrap_or(&self.schema));
        // Metadata is the one place where a default may have unknown fields.
        if self.has_embedded {
            apimachinery::prune::prune(object, &self.schema);
        }
    }
}

/// All versions of a CRD: stored objects may be in any of them.
pub struct Schemas {
    definition: Arc<Encoded>,
    versions: OnceLock<Vec<Version>>,
}

/// The validation of one version's objects.
pub struct Checks {
    pub validator: Validator,
    /// Validates only the status, for writes to the status subresource.
    pub status_validator: Option<Validator>,
    pub rules: Option<CelRules>,
}

impl Schemas {
    pub fn new(definition: Arc<Encoded>) -> Schemas {
        Schemas { definition, versions: OnceLock::new() }
    }

    fn spec(&self) -> Value {
        // Cached objects are always valid JSON.
        self.definition.to_value().map(|mut v| v["spec"].take()).unwrap_or_default()
    }

    pub fn versions(&self) -> &[Version] {
        self.versions.get_or_init(|| {
            let mut spec = self.spec();
            if spec["preserveUnknownFields"] == true {
                for version in spec["versions"].as_array_mut().into_iter().flatten() {
                    preserve_unknown_fields(&mut version["schema"]["openAPIV3Schema"]);
                }
            }

            let group = spec["group"].as_str().unwrap_or_default();
            let version = |version: &Value| {
                let open_api = &version["schema"]["openAPIV3Schema"];
                let has_embedded = mentions(open_api, EMBEDDED);
                Version {
                    api_version: api_version(group, version["name"].as_str().unwrap_or_default()),
                    schema: Schema::custom(open_api),
                    has_defaults: mentions(open_api, "default"),
                    has_embedded,
                    declared: has_embedded.then(|| declared_schema(open_api)).flatten(),
                }
            };
            spec["versions"].as_array().into_iter().flatten().map(version).collect()
        })
    }

    /// A version, such as `example.com/v1`.
    pub fn find(&self, api_version: &str) -> Option<&Version> {
        self.versions().iter().find(|v| v.api_version == api_version)
    }

    /// The `openAPIV3Schema` of a version.
    pub fn open_api(&self, version: &str) -> Value {
        let mut spec = self.spec();
        let versions = spec["versions"].as_array_mut().map(std::mem::take).unwrap_or_default();
        let found = versions.into_iter().find(|v| v["name"] == version);
        found.map(|mut v| v["schema"]["openAPIV3Schema"].take()).unwrap_or_default()
    }

    pub fn checks(&self, version: &str, has_status: bool) -> Checks {
        let open_api = self.open_api(version);
        let status = open_api["properties"].get("status").filter(|_| has_status);
        Checks {
            validator: Validator::new(&open_api),
            status_validator: status.map(Validator::new),
            rules: CelRules::new(&open_api),
        }
    }
}

/// Turns pruning off at every level, for a CRD from `v1beta1`, whose schema may describe only some of the fields.
fn preserve_unknown_fields(schema: &mut Value) {
    visit(schema, &mut |nested| nested["x-kubernetes-preserve-unknown-fields"] = true.into());
}

/// The schema with its embedded resources as plain objects, unless that adds no defaults.
fn declared_schema(open_api: &Value) -> Option<Arc<Schema>> {
    let mut plain = open_api.clone();
    let mut adds_defaults = false;
    visit(&mut plain, &mut |nested| {
        if nested[EMBEDDED] == true {
            nested[EMBEDDED] = false.into();
            let has_default = |name: &str| mentions(&nested["properties"][name], "default");
            adds_defaults |= ["apiVersion", "kind", "metadata"].into_iter().any(has_default);
        }
    });
    adds_defaults.then(|| Schema::custom(&plain))
}

/// Calls `change` with a schema and with those of its fields and items, at every level.
fn visit(schema: &mut Value, change: &mut impl FnMut(&mut Value)) {
    if schema.is_object() {
        change(schema);
    }
    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                properties.values_mut().for_each(|nested| visit(nested, change));
            }
            ("items" | "additionalProperties", nested) => visit(nested, change),
            _ => {}
        }
    }
}

/// Whether a schema or any nested schema has this keyword.
fn mentions(schema: &Value, member: &str) -> bool {
    match schema {
        Value::Object(members) => {
            members.contains_key(member) || members.values().any(|inner| mentions(inner, member))
        }
        Value::Array(items) => items.iter().any(|inner| mentions(inner, member)),
        _ => false,
    }
}
