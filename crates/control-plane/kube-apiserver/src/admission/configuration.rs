//! Checks that the CEL expressions in admission configuration objects compile.

use apimachinery::field_path::Path;
use apimachinery::status::FieldError;
use expression::{Stored, Type};
use serde_json::Value;

use super::conditions::{CONDITIONS, compile_new, condition};
use super::{items, policies};

/// Validates the expressions of an admission configuration object that replaces `old`. Unchanged parts are skipped,
/// and the expressions in `stored` are spared the rules for new ones.
pub fn errors(resource: &str, object: &Value, old: Option<&Value>, stored: Stored<'_>) -> Vec<FieldError> {
    if old.is_some_and(|old| old["spec"] == object["spec"] && old["spec"].is_object()) {
        return Vec::new();
    }
    if resource.ends_with("policies") {
        return policies::check(&object["spec"], stored);
    }

    let old_hooks: Vec<&Value> = old.into_iter().flat_map(|o| items(o, "webhooks")).collect();
    let mut errors = Vec::new();
    for (i, hook) in items(object, "webhooks").enumerate() {
        if old_hooks.iter().any(|old| old["matchConditions"] == hook["matchConditions"]) {
            continue;
        }
        for (j, entry) in items(hook, "matchConditions").enumerate() {
            let path = Path::new("webhooks").index(i).child("matchConditions").index(j).child("expression");
            let source = entry["expression"].as_str().unwrap_or_default();
            let compiled = if stored.contains(source) {
                condition(source)
            } else {
                compile_new(source, CONDITIONS.clone(), &[Type::Bool])
            };
            errors.extend(compiled.err().map(|why| FieldError::invalid(&path, source, why.to_string())));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
            ("object.spec.paused", Some("must evaluate to bool but got dyn")),
            ("request.name", Some("must evaluate to bool but got string")),
        ] {
            let errors = errors(
                "validatingwebhookconfigurations",
                &config(expression),
                None,
                Stored::in_object(&Value::Null),
            );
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

    #[test]
    fn the_stricter_rules_for_new_expressions_spare_the_stored_ones() {
        const POLICIES: &str = "validatingadmissionpolicies";
        let asks = "string(authorizer.path('/').check('get').allowed())";
        for (validation, want) in [
            (json!({"expression": "object.spec.paused"}), "must evaluate to bool but got dyn"),
            (json!({"expression": "object.items.includes(1)"}), "undeclared reference to 'includes'"),
            (
                json!({"expression": "true", "messageExpression": asks}),
                "undeclared reference to 'authorizer'",
            ),
        ] {
            let old = json!({"spec": {"validations": [validation]}});
            let changed = json!({"spec": {"validations": [{"expression": "1 < 2"}, validation]}});

            let of_create = errors(POLICIES, &old, None, Stored::in_object(&Value::Null));
            assert!(of_create[0].detail.contains(want), "{of_create:?}");
            assert_eq!(errors(POLICIES, &changed, Some(&old), Stored::in_object(&old)), []);
        }
    }

    #[test]
    fn a_variable_that_holds_an_object_is_dynamic() {
        let policy = json!({"spec": {"variables": [{"name": "user", "expression": "request.userInfo"}],
            "validations": [{"expression": "has(variables.user.unknown) || variables.user['username'] == 'ann'"}]}});
        assert_eq!(errors("validatingadmissionpolicies", &policy, None, Stored::in_object(&Value::Null)), []);
    }
}
