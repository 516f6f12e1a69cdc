//! Checks that the CEL expressions in admission configuration objects compile.

use apimachinery::field_path::Path;
use apimachinery::status::FieldError;
use serde_json::Value;

use super::conditions::condition;
use super::{items, policies};

/// Validates the expressions of an admission configuration object, except those that were already stored.
pub fn errors(resource: &str, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    if old.is_some_and(|old| old["spec"] == object["spec"] && old["spec"].is_object()) {
        return Vec::new();
    }
    if resource.ends_with("policies") {
        return policies::check(&object["spec"], resource);
    }
    let stored: Vec<&Value> = old.into_iter().flat_map(|o| items(o, "webhooks")).collect();
    let mut errors = Vec::new();
    for (i, hook) in items(object, "webhooks").enumerate() {
        if stored.iter().any(|old| old["matchConditions"] == hook["matchConditions"]) {
            continue;
        }
        for (j, entry) in items(hook, "matchConditions").enumerate() {
            let path = Path::new("webhooks").index(i).child("matchConditions").index(j).child("expression");
            let source = entry["expression"].as_str().unwrap_or_default();
            errors.extend(
                condition(source).err().map(|why| FieldError::invalid(&path, source, why.to_string())),
            );
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn invalid_expressions_are_rejected_with_their_field_path() {
        let config = |expression: &str| {
            json!({"kind": "ValidatingWebhookConfiguration", "metadata": {"name": "c"}, "webhooks": [
                {"matchConditions": [{"name": "x", "expression": expression}]}]})
        };
        for (expression, want) in [
            ("object.metadata.namespace == 'production'", None),
            ("request.namespace == 'production'", None),
            ("authorizer.group('').resource('pods').namespace('x').check('get').allowed()", None),
            ("authorizer.requestResource.check('get').allowed() && request.userInfo.username == 'x'", None),
            ("... [] bad expression", Some("compilation failed")),
            ("params.x == 1", Some("undeclared reference to 'params'")),
            ("request.nothing == 1", Some("undefined field 'nothing'")),
            ("request.name", Some("must evaluate to bool but got string")),
        ] {
            let errors = super::errors("validatingwebhookconfigurations", &config(expression), None);
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            match want {
                None => assert_eq!(errors, Vec::<String>::new(), "{expression}"),
                Some(text) => {
                    assert!(
                        errors[0].starts_with("webhooks[0].matchConditions[0].expression: "),
                        "{errors:?}"
                    );
                    assert!(errors[0].contains(text), "{errors:?}");
                }
            }
        }
    }
}
