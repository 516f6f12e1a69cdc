//! The schemas of a definition. Few of the definitions that operators install are ever written to, and a schema takes many
//! times the memory of its text, so that each is read from the definition's bytes when it is first needed.

use std::sync::{Arc, OnceLock};

use apimachinery::object::Encoded;
use apimachinery::resources::api_version;
use apimachinery::schema::Schema;
use apimachinery::structural::Validator;
use expression::rules::Rules as CelRules;
use serde_json::Value;

/// A version that objects may be in.
pub struct Version {
    pub api_version: String,
    pub schema: Arc<Schema>,
    pub has_defaults: bool,
    /// Whether the schema has embedded resources.
    pub has_embedded: bool,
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
                Version {
                    api_version: api_version(group, version["name"].as_str().unwrap_or_default()),
                    schema: Schema::custom(open_api),
                    has_defaults: mentions(open_api, "default"),
                    has_embedded: mentions(open_api, "x-kubernetes-embedded-resource"),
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
    let Some(keywords) = schema.as_object_mut() else { return };
    keywords.insert("x-kubernetes-preserve-unknown-fields".to_owned(), true.into());
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                properties.values_mut().for_each(preserve_unknown_fields)
            }
            ("items" | "additionalProperties", nested) => preserve_unknown_fields(nested),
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
