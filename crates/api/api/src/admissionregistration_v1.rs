//! Webhook configurations and admission policies.

use apimachinery::url::{Url, UrlErrorKind};
use serde_json::{Value, json};

use crate::check::{self, Report};
use crate::features::Features;
use crate::meta;
use crate::path::Path;
use crate::strategy::{DEFAULT, Errors, Gated, Rules, SPEC_AND_METADATA, STATUS};
use crate::value::{Read, Write};

pub const GROUP: &str = "admissionregistration.k8s.io";

/// The end of the names of the objects that the API server reads from files.
pub const STATIC_SUFFIX: &str = ".static.k8s.io";

const BASE: Rules = Rules {
    group: GROUP,
    namespaced: false,
    has_expressions: true,
    validate_features: refuse_reserved_name,
    warnings: |new, _| warn_of_reserved_name(new),
    ..DEFAULT
};

/// Warns of a reserved name that validation has let pass, because the feature is off or the object is older.
fn warn_of_reserved_name(object: &Value) -> Vec<String> {
    if !object.text("metadata.name").ends_with(STATIC_SUFFIX) {
        return Vec::new();
    }
    vec![format!(
        "metadata.name: names ending with {STATIC_SUFFIX:?} are reserved for static manifest-based configurations \
         and cannot be managed via the API"
    )]
}

fn refuse_reserved_name(new: &Value, old: Option<&Value>, features: Features) -> Errors {
    let mut errors = Errors::new();
    let name = new.text("metadata.name");
    if features.admission_manifests && old.is_none() && name.ends_with(STATIC_SUFFIX) {
        let why = format!("names ending with {STATIC_SUFFIX:?} are reserved for static manifests");
        errors.invalid(&Path::new("metadata").child("name"), name, why);
    }
    errors
}

const MUTATING_WEBHOOKS: Rules = Rules {
    resource: "mutatingwebhookconfigurations",
    revalidates: true,
    unconditional_update: false,
    validate: validate_webhooks,
    validate_update: |new, _| validate_webhooks(new),
    defaults: |c| webhooks(c, true),
    generation: &["webhooks"],
    ..BASE
};

const VALIDATING_WEBHOOKS: Rules = Rules {
    resource: "validatingwebhookconfigurations",
    defaults: |c| webhooks(c, false),
    ..MUTATING_WEBHOOKS
};

pub static RULES: &[Rules] = &[
    Rules {
        warnings: |new, _| [warn_of_reserved_name(new), rules_for_reviews(new)].concat(),
        gated: Some(Gated {
            is_on: |features| features.webhooks_skip_reviews,
            otherwise: &MUTATING_WEBHOOKS,
        }),
        ..MUTATING_WEBHOOKS
    },
    Rules {
        warnings: |new, _| [warn_of_reserved_name(new), rules_for_reviews(new)].concat(),
        gated: Some(Gated {
            is_on: |features| features.webhooks_skip_reviews,
            otherwise: &VALIDATING_WEBHOOKS,
        }),
        ..VALIDATING_WEBHOOKS
    },
    Rules {
        resource: "validatingadmissionpolicies",
        revalidates: true,
        first_status: "{}",
        defaults: policy,
        validate: validate_policy,
        validate_status_update: |new, _| validate_policy_status(new),
        validate_update: |new, _| validate_policy(new),
        generation: &["spec"],
        unconditional_update: false,
        status: true,
        status_keeps_metadata: true,
        reset: STATUS,
        reset_by_status: SPEC_AND_METADATA,
        ..BASE
    },
    Rules {
        resource: "validatingadmissionpolicybindings",
        revalidates: true,
        defaults: binding,
        validate: validate_binding,
        validate_update: |new, _| validate_binding(new),
        generation: &["spec"],
        unconditional_update: false,
        ..BASE
    },
    Rules {
        resource: "mutatingadmissionpolicies",
        revalidates: true,
        defaults: policy,
        validate: validate_policy,
        validate_update: |new, _| validate_policy(new),
        generation: &["spec"],
        unconditional_update: false,
        ..BASE
    },
    Rules {
        resource: "mutatingadmissionpolicybindings",
        revalidates: true,
        defaults: binding,
        validate: validate_binding,
        validate_update: |new, _| validate_binding(new),
        generation: &["spec"],
        unconditional_update: false,
        ..BASE
    },
];

fn webhooks(configuration: &mut Value, mutating: bool) {
    for webhook in configuration.list_mut("webhooks") {
        webhook.put_default("failurePolicy", "Fail");
        matching(webhook);
        webhook.put_default("timeoutSeconds", 10);
        if mutating {
            webhook.put_default("reinvocationPolicy", "Never");
        }
        for rule in webhook.list_mut("rules") {
            rule.put_default("scope", "*");
        }
        if let Some(service) = webhook.find_mut("clientConfig.service") {
            service.put_default("port", 443);
        }
    }
}

fn matching(holder: &mut Value) {
    holder.put_default("matchPolicy", "Equivalent");
    holder.put_default("namespaceSelector", json!({}));
    holder.put_default("objectSelector", json!({}));
    for list in ["resourceRules", "excludeResourceRules"] {
        for rule in holder.list_mut(list) {
            rule.put_default("scope", "*");
        }
    }
}

fn policy(policy: &mut Value) {
    policy.put_default("spec.failurePolicy", "Fail");
    if let Some(constraints) = policy.find_mut("spec.matchConstraints") {
        matching(constraints);
    }
}

fn binding(binding: &mut Value) {
    if let Some(resources) = binding.find_mut("spec.matchResources") {
        matching(resources);
    }
}

/// Whether a resource is a token or access review, for which no admission policy or webhook is called.
pub fn is_review(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        ("authentication.k8s.io", "selfsubjectreviews" | "tokenreviews")
            | (
                "authorization.k8s.io",
                "localsubjectaccessreviews"
                    | "selfsubjectaccessreviews"
                    | "selfsubjectrulesreviews"
                    | "subjectaccessreviews"
            )
    )
}

/// Warns about the rules of webhooks that name a review. A rule with a wildcard is not meant for reviews in particular.
fn rules_for_reviews(configuration: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for (i, webhook) in configuration.list("webhooks").iter().enumerate() {
        for (j, rule) in webhook.list("rules").iter().enumerate() {
            let (groups, resources) = (rule.list("apiGroups"), rule.list("resources"));
            if groups.iter().chain(resources).any(|name| name == "*") {
                continue;
            }

            for group in groups.iter().filter_map(Value::as_str) {
                for resource in resources.iter().filter_map(Value::as_str).filter(|r| is_review(group, r)) {
                    let warning = format!(
                        "webhooks[{i}].rules[{j}]: {resource}.{group} is excluded from admission webhooks; \
                         this rule will have no effect"
                    );
                    if !warnings.contains(&warning) {
                        warnings.push(warning);
                    }
                }
            }
        }
    }
    warnings
}

fn validate_webhooks(configuration: &Value) -> Errors {
    let mut errors = Errors::new();
    let (webhooks, list) = (configuration.list("webhooks"), Path::new("webhooks"));
    for (i, one) in webhooks.iter().enumerate() {
        let (path, name) = (list.index(i), one.text("name"));
        webhook(&mut errors, one, &path);
        review_versions(
            &mut errors,
            one.list("admissionReviewVersions"),
            &path.child("admissionReviewVersions"),
        );
        if !name.is_empty() && webhooks[..i].iter().any(|before| before.text("name") == name) {
            errors.duplicate(&path.child("name"), name);
        }
    }
    errors
}

fn webhook(errors: &mut Errors, webhook: &Value, path: &Path<'_>) {
    let name = webhook.text("name");
    let wrong = check::dns1123_subdomain(name);
    if name.is_empty() || wrong.is_empty() {
        check::fully_qualified_name(errors, &path.child("name"), name, 3);
    } else {
        errors.invalid(&path.child("name"), name, wrong.join(","));
    }
    for (i, one) in webhook.list("rules").iter().enumerate() {
        rule(errors, one, &path.child("rules").index(i));
    }

    for (member, supported) in
        [("failurePolicy", ["Fail", "Ignore"]), ("matchPolicy", ["Equivalent", "Exact"])]
    {
        if webhook.has(member) {
            errors.one_of(&path.child(member), webhook.text(member), &supported);
        }
    }
    if webhook.has("sideEffects") {
        errors.one_of(&path.child("sideEffects"), webhook.text("sideEffects"), &["None", "NoneOnDryRun"]);
    } else {
        errors.required(&path.child("sideEffects"), "must specify one of None, NoneOnDryRun");
    }
    if let Some(seconds) = webhook.maybe_int("timeoutSeconds").filter(|s| !(1..=30).contains(s)) {
        let why = "the timeout value must be between 1 and 30 seconds";
        errors.invalid(&path.child("timeoutSeconds"), seconds, why);
    }
    for member in ["namespaceSelector", "objectSelector"] {
        meta::label_selector(errors, webhook.at(member), &path.child(member));
    }
    if webhook.has("reinvocationPolicy") {
        let policy = webhook.text("reinvocationPolicy");
        errors.one_of(&path.child("reinvocationPolicy"), policy, &["IfNeeded", "Never"]);
    }

    client_config(errors, webhook.at("clientConfig"), &path.child("clientConfig"));
    conditions(errors, webhook.list("matchConditions"), &path.child("matchConditions"));
}

fn review_versions(errors: &mut Errors, versions: &[Value], path: &Path<'_>) {
    if versions.is_empty() {
        errors.required(path, "must specify one of v1, v1beta1");
        return;
    }

    for (i, version) in versions.iter().enumerate() {
        let text = version.as_str().unwrap_or_default();
        if versions[..i].contains(version) {
            errors.invalid(&path.index(i), text, "duplicate version");
        } else {
            errors.invalid_each(&path.index(i), text, check::dns1035_label(text));
        }
    }
    if !versions.iter().any(|v| v == "v1" || v == "v1beta1") {
        errors.invalid(path, versions.to_vec(), "must include at least one of v1, v1beta1");
    }
}

fn conditions(errors: &mut Errors, conditions: &[Value], path: &Path<'_>) {
    const MAX: usize = 64;
    if conditions.len() > MAX {
        errors.too_many(path, conditions.len(), MAX);
    }
    let mut names: Vec<&str> = vec![];
    for (i, condition) in conditions.iter().enumerate() {
        let path = path.index(i);
        let name = condition.text("name");
        if condition.text("expression").trim().is_empty() {
            errors.required(&path.child("expression"), "");
        }
        if name.is_empty() {
            errors.required(&path.child("name"), "");
        } else {
            errors.invalid_each(&path.child("name"), name, check::qualified_name(name));
            if names.contains(&name) {
                errors.duplicate(&path.child("name"), name);
            }
            names.push(name);
        }
    }
}

/// How a webhook is reached: a URL, or a service.
pub fn client_config(errors: &mut Errors, config: &Value, path: &Path<'_>) {
    const FORM: &str = "; desired format: https://host[/path]";
    match (config.has("url"), config.has("service")) {
        (true, false) => {
            let (text, path) = (config.text("url"), path.child("url"));
            // Unlike the URL of a request, this one may be empty or relative, and have a fragment.
            if let Err(error) = Url::parse(text.split('#').next().unwrap_or_default())
                && !matches!(error.kind, UrlErrorKind::Empty | UrlErrorKind::Relative)
            {
                errors.required(&path, format!("url must be a valid URL: {error}{FORM}"));
                return;
            }

            let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
            if scheme != "https" {
                errors.invalid(&path, scheme, format!("'https' is the only allowed URL scheme{FORM}"));
            }
            let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
            if host.is_empty() || scheme.is_empty() {
                errors.invalid(&path, "", format!("host must be specified{FORM}"));
            }
            if let Some((user, _)) = host.rsplit_once('@') {
                errors.invalid(&path, user, "user information is not permitted in the URL");
            }
            let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
            if !fragment.is_empty() {
                errors.invalid(&path, fragment, "fragments are not permitted in the URL");
            }
            if let Some((_, query)) = rest.split_once('?').filter(|(_, query)| !query.is_empty()) {
                errors.invalid(&path, query, "query parameters are not permitted in the URL");
            }
        }
        (false, true) => {
            let (service, path) = (config.at("service"), path.child("service"));
            // Upstream mixes the two up.
            for (name, blamed) in [("namespace", "name"), ("name", "namespace")] {
                if service.text(name).is_empty() {
                    errors.required(&path.child(blamed), "");
                }
            }
            if let Some(message) = check::port_number(service.maybe_int("port").unwrap_or(443)) {
                errors.invalid(
                    &path.child("port"),
                    service.int("port"),
                    format!("port is not valid: {message}"),
                );
            }
            let url = service.text("path");
            let path = path.child("path");
            if !url.is_empty() && url != "/" {
                if !url.starts_with('/') {
                    errors.invalid(&path, url, "must start with a '/'");
                }
                // Skip the first character, whether or not it is a slash.
                let rest = url.char_indices().nth(1).map_or("", |(i, _)| &url[i..]);
                let rest = rest.strip_suffix('/').unwrap_or(rest);
                for (i, step) in rest.split('/').enumerate() {
                    if step.is_empty() {
                        errors.invalid(&path, url, format!("segment[{i}] may not be empty"));
                        continue;
                    }
                    for why in check::dns1123_subdomain(step) {
                        errors.invalid(&path, url, format!("segment[{i}]: {why}"));
                    }
                }
            }
        }
        _ => errors.required(path, "exactly one of url or service is required"),
    }
}

/// Validates the operations, groups, versions and resources that a webhook or policy matches.
fn rule(errors: &mut Errors, rule: &Value, path: &Path<'_>) {
    let operations = rule.list("operations");
    let at = path.child("operations");
    if operations.is_empty() {
        errors.required(&at, "");
    }
    let all = |list: &[Value]| list.len() > 1 && list.iter().any(|v| v == "*");
    if all(operations) {
        errors.invalid(&at, operations.to_vec(), "if '*' is present, must not specify other operations");
    }
    for (i, operation) in operations.iter().enumerate() {
        errors.one_of(
            &at.index(i),
            operation.as_str().unwrap_or_default(),
            &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"],
        );
    }
    for (member, noun) in [("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let list = rule.list(member);
        let at = path.child(member);
        if list.is_empty() {
            errors.required(&at, "");
        }
        if all(list) {
            errors.invalid(&at, list.to_vec(), format!("if '*' is present, must not specify other {noun}"));
        }
        if member == "apiVersions" {
            for (i, version) in list.iter().enumerate() {
                if version == "" {
                    errors.required(&at.index(i), "");
                }
            }
        }
    }
    let resources: Vec<&str> = rule.list("resources").iter().filter_map(Value::as_str).collect();
    let at = path.child("resources");
    if resources.is_empty() {
        errors.required(&at, "");
    }
    for (i, resource) in resources.iter().enumerate() {
        let at = at.index(i);
        if resource.is_empty() {
            errors.required(&at, "");
            continue;
        }
        // Upstream compares a resource only with the wildcards before it.
        if let Some((name, sub)) = resource.split_once('/') {
            for wildcard in [format!("{name}/*"), format!("*/{sub}")] {
                if resources[..i].contains(&wildcard.as_str()) {
                    let why = format!("if '{wildcard}' is present, must not specify {resource}");
                    errors.invalid(&at, *resource, why);
                }
            }
        }
    }
    if resources.len() > 1 && resources.contains(&"*/*") {
        errors.invalid(&at, resources.clone(), "if '*/*' is present, must not specify other resources");
    }
    // Upstream looks only at the last resource without a subresource, so it accepts `[pods, "*"]`.
    let last_plain = resources.iter().rfind(|resource| !resource.is_empty() && !resource.contains('/'));
    if resources.contains(&"*") && last_plain.is_some_and(|resource| *resource != "*") {
        errors.invalid(
            &at,
            resources,
            "if '*' is present, must not specify other resources without subresources",
        );
    }
    if rule.has("scope") {
        errors.one_of(&path.child("scope"), rule.text("scope"), &["*", "Cluster", "Namespaced"]);
    }
}

fn validate_policy(policy: &Value) -> Errors {
    let mut errors = Errors::new();
    let path = Path::new("spec");
    let spec = policy.at("spec");
    let mutates = policy.text("kind") == "MutatingAdmissionPolicy" || spec.has("mutations");
    if spec.has("failurePolicy") {
        errors.one_of(&path.child("failurePolicy"), spec.text("failurePolicy"), &["Fail", "Ignore"]);
    }
    if spec.has("paramKind") {
        param_kind(&mut errors, spec.at("paramKind"), &path.child("paramKind"));
    }
    let constraints = path.child("matchConstraints");
    if !spec.has("matchConstraints") {
        errors.required(&constraints, "");
    } else {
        match_resources(&mut errors, spec.at("matchConstraints"), &constraints);
        if spec.list("matchConstraints.resourceRules").is_empty() {
            errors.required(&constraints.child("resourceRules"), "");
        }
    }
    if mutates {
        mutable_operations(&mut errors, spec.at("matchConstraints"), &constraints);
    }
    conditions(&mut errors, spec.list("matchConditions"), &path.child("matchConditions"));
    for (i, variable) in spec.list("variables").iter().enumerate() {
        let list = path.child("variables");
        let (at, name) = (list.index(i), variable.text("name"));
        if name.trim().is_empty() {
            errors.required(&at.child("name"), "name is not specified");
        } else if !expression::is_identifier(name) {
            errors.invalid(&at.child("name"), name, "must be a valid CEL identifier");
        }
        if variable.text("expression").trim().is_empty() {
            errors.required(&at.child("expression"), "expression is not specified");
        }
    }
    if mutates {
        if spec.list("mutations").is_empty() {
            errors.required(&path.child("mutations"), "mutations must contain at least one item");
        }
        for (i, mutation) in spec.list("mutations").iter().enumerate() {
            let list = path.child("mutations");
            self::mutation(&mut errors, mutation, &list.index(i));
        }
        let at = path.child("reinvocationPolicy");
        match spec.text("reinvocationPolicy") {
            "" => errors.required(&at, ""),
            given => errors.one_of(&at, given, &["IfNeeded", "Never"]),
        }
    } else {
        let validations = spec.list("validations");
        if validations.is_empty() && spec.list("auditAnnotations").is_empty() {
            errors.required(
                &path.child("validations"),
                "validations or auditAnnotations must contain at least one item",
            );
            errors.required(
                &path.child("auditAnnotations"),
                "validations or auditAnnotations must contain at least one item",
            );
        }
        for (i, one) in validations.iter().enumerate() {
            validation(&mut errors, one, &path.child("validations").index(i));
        }
        let name = policy.text("metadata.name");
        audit_annotations(&mut errors, spec.list("auditAnnotations"), name, &path.child("auditAnnotations"));
    }
    errors
}

/// Validates one of a policy's `validations`. An expression of several lines needs no message: upstream documents that
/// rule, but does not apply it.
fn validation(errors: &mut Errors, validation: &Value, path: &Path<'_>) {
    if validation.text("expression").trim().is_empty() {
        errors.required(&path.child("expression"), "expression is not specified");
    }
    for member in ["messageExpression", "message"] {
        let text = validation.text(member);
        if !text.is_empty() && text.trim().is_empty() {
            errors.invalid(&path.child(member), text, "must be non-empty if specified");
        }
    }

    let message = validation.text("message");
    if message.trim().contains(['\n', '\r']) {
        errors.invalid(&path.child("message"), message, "must not contain line breaks");
    }
    if validation.has("reason") {
        let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
        errors.one_of(&path.child("reason"), validation.text("reason"), &reasons);
    }
}

fn audit_annotations(errors: &mut Errors, annotations: &[Value], policy_name: &str, list: &Path<'_>) {
    const MAX: usize = 20;
    const EXPRESSION_BYTES_MAX: usize = 5 << 10;
    if annotations.len() > MAX {
        errors.invalid(list, annotations.to_vec(), format!("must not have more than {MAX} auditAnnotations"));
    }

    for (i, annotation) in annotations.iter().enumerate() {
        let (path, key) = (list.index(i), annotation.text("key"));
        if policy_name.is_empty() {
            errors.invalid(&path.child("key"), key, "requires metadata.name be non-empty");
        } else {
            let qualified = format!("{policy_name}/{key}");
            errors.invalid_each(&path.child("key"), &qualified, check::qualified_name(&qualified));
        }

        let (at, source) = (path.child("valueExpression"), annotation.text("valueExpression").trim());
        if source.is_empty() {
            errors.required(&at, "valueExpression is not specified");
        } else if source.len() > EXPRESSION_BYTES_MAX {
            errors.required(&at, format!("must not exceed {EXPRESSION_BYTES_MAX} bytes in length"));
        }
        if annotations[..i].iter().any(|before| before.text("key") == key) {
            errors.duplicate(&path.child("key"), key);
        }
    }
}

fn validate_policy_status(policy: &Value) -> Errors {
    let mut errors = Errors::new();
    let list = Path::new("status.typeChecking.expressionWarnings");
    for (i, warning) in policy.list("status.typeChecking.expressionWarnings").iter().enumerate() {
        if warning.text("warning").is_empty() {
            errors.required(&list.index(i).child("warning"), "");
        }
        if warning.text("fieldRef").trim().is_empty() {
            errors.required(&list.index(i).child("fieldRef"), "");
        }
    }

    meta::conditions(&mut errors, policy.list("status.conditions"), &Path::new("status.conditions"));
    errors
}

/// A deletion cannot be mutated.
fn mutable_operations(errors: &mut Errors, matching: &Value, path: &Path<'_>) {
    let path = path.child("resourceRules");
    for operation in matching.list("resourceRules").iter().flat_map(|rule| rule.list("operations")) {
        let operation = operation.as_str().unwrap_or_default();
        errors.one_of(&path.child("operations"), operation, &["*", "CONNECT", "CREATE", "UPDATE"]);
    }
}

/// Validates a policy's `paramKind`.
fn param_kind(errors: &mut Errors, of: &Value, path: &Path<'_>) {
    let (version, kind) = (of.text("apiVersion"), of.text("kind"));
    let at = path.child("apiVersion");
    let (group, name) = version.split_once('/').unwrap_or(("", version));
    if version.is_empty() {
        errors.required(&at, "");
    } else if name.contains('/') {
        errors.invalid(&at, version, format!("unexpected GroupVersion string: {version}"));
    } else {
        let wrong = check::dns1123_subdomain(group);
        if !group.is_empty() && !wrong.is_empty() {
            errors.invalid(&at, group, wrong.join(","));
        }
        let wrong = check::dns1035_label(name);
        if name.is_empty() {
            errors.invalid(&at, version, "version must be specified");
        } else if !wrong.is_empty() {
            errors.invalid(&at, name, wrong.join(","));
        }
    }
    let wrong = check::dns1035_label(&kind.to_lowercase());
    if kind.is_empty() {
        errors.required(&path.child("kind"), "");
    } else if !wrong.is_empty() {
        let why = format!("may have mixed case, but should otherwise match: {}", wrong.join(","));
        errors.invalid(&path.child("kind"), kind, why);
    }
}

fn mutation(errors: &mut Errors, mutation: &Value, path: &Path<'_>) {
    let kinds = [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];
    let kind = mutation.text("patchType");
    if kind.is_empty() {
        errors.required(&path.child("patchType"), "");
        return;
    }
    if kinds.iter().all(|(k, _)| *k != kind) {
        errors.not_supported(&path.child("patchType"), kind, &["ApplyConfiguration", "JSONPatch"]);
        return;
    }
    for (k, member) in kinds {
        let at = path.child(member);
        match (k == kind, mutation.has(member)) {
            (true, false) => errors.required(&at, format!("must be specified when patchType is {kind}")),
            (true, true) if mutation.at(member).text("expression").trim().is_empty() => {
                errors.required(&at.child("expression"), "");
            }
            (false, true) => {
                let why = format!("must not be specified when patchType is {kind}");
                errors.invalid(&at, format!("{{{member}}}"), why);
            }
            _ => {}
        }
    }
}

fn match_resources(errors: &mut Errors, matching: &Value, path: &Path<'_>) {
    if matching.has("matchPolicy") {
        errors.one_of(&path.child("matchPolicy"), matching.text("matchPolicy"), &["Equivalent", "Exact"]);
    }
    for member in ["namespaceSelector", "objectSelector"] {
        meta::label_selector(errors, matching.at(member), &path.child(member));
    }
    for member in ["resourceRules", "excludeResourceRules"] {
        for (i, rule) in matching.list(member).iter().enumerate() {
            let list = path.child(member);
            let path = list.index(i);
            let names = rule.list("resourceNames");
            for (j, name) in names.iter().enumerate() {
                let at = path.child("resourceNames");
                let text = name.as_str().unwrap_or_default();
                errors.invalid_each(&at.index(j), text, check::path_segment(text));
                if names[..j].contains(name) {
                    errors.duplicate(&at.index(j), text);
                }
            }
            self::rule(errors, rule, &path);
        }
    }
}

fn validate_binding(binding: &Value) -> Errors {
    let mut errors = Errors::new();
    let path = Path::new("spec");
    let spec = binding.at("spec");
    let name = spec.text("policyName");
    if name.is_empty() {
        errors.required(&path.child("policyName"), "");
    } else {
        errors.invalid_each(&path.child("policyName"), name, check::dns1123_subdomain(name));
    }
    let reference = spec.at("paramRef");
    if !reference.is_null() {
        let path = path.child("paramRef");
        let name = reference.text("name");
        let both = !name.is_empty() && reference.has("selector");
        const EXCLUSIVE: &str = "name and selector are mutually exclusive";
        errors.invalid_each(&path.child("name"), name, check::path_segment(name));
        if both {
            errors.forbidden(&path.child("name"), EXCLUSIVE);
        }
        meta::label_selector(&mut errors, reference.at("selector"), &path.child("selector"));
        if both {
            errors.forbidden(&path.child("selector"), EXCLUSIVE);
        }
        if name.is_empty() && !reference.has("selector") {
            errors.required(&path, "one of name or selector must be specified");
        }
        match reference.text("parameterNotFoundAction") {
            "" => errors.required(&path.child("parameterNotFoundAction"), ""),
            action => errors.one_of(&path.child("parameterNotFoundAction"), action, &["Deny", "Allow"]),
        }
    }
    if spec.has("matchResources") {
        match_resources(&mut errors, spec.at("matchResources"), &path.child("matchResources"));
        if binding.text("kind") == "MutatingAdmissionPolicyBinding" {
            mutable_operations(&mut errors, spec.at("matchResources"), &path.child("matchResources"));
        }
    }
    if spec.has("validationActions") || binding.text("kind") == "ValidatingAdmissionPolicyBinding" {
        let actions: Vec<&str> = spec.list("validationActions").iter().filter_map(Value::as_str).collect();
        let path = path.child("validationActions");
        if actions.is_empty() {
            errors.required(&path, "");
        }
        for (i, action) in actions.iter().enumerate() {
            errors.one_of(&path.index(i), action, &["Audit", "Deny", "Warn"]);
            if actions[..i].contains(action) {
                errors.duplicate(&path.index(i), *action);
            }
        }
        if actions.contains(&"Deny") && actions.contains(&"Warn") {
            errors.invalid(
                &path,
                actions,
                "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)",
            );
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message of the first error, or an empty text.
    fn first(errors: &Errors) -> &str {
        errors.first().map_or("", |error| &error.detail)
    }

    fn rule_for(group: &str, resources: &[&str]) -> Value {
        json!({"apiGroups": [group], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": resources})
    }

    fn policy_with(field: &str, entry: Value) -> Value {
        let constraints = json!({"resourceRules": [rule_for("", &["pods"])]});
        json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": constraints, field: [entry]}})
    }

    #[test]
    fn only_a_line_break_within_a_message_is_refused() {
        for (validation, want) in [
            (json!({"expression": "true &&\ntrue"}), ""),
            (json!({"expression": "true", "message": "folded by YAML\n"}), ""),
            (json!({"expression": "true", "message": "two\nlines"}), "must not contain line breaks"),
            (json!({"expression": "true", "message": "two\rlines"}), "must not contain line breaks"),
            (json!({"expression": "true", "message": "\n"}), "must be non-empty if specified"),
            (json!({"expression": "true", "messageExpression": " "}), "must be non-empty if specified"),
        ] {
            let errors = validate_policy(&policy_with("validations", validation.clone()));
            assert_eq!(first(&errors), want, "{validation}");
        }
    }

    #[test]
    fn the_expression_of_an_audit_annotation_is_limited_to_5_kib() {
        for (length, want) in [(5118, ""), (5119, "must not exceed 5120 bytes in length")] {
            let annotation = json!({"key": "k", "valueExpression": format!("'{}'\n", "a".repeat(length))});
            assert_eq!(first(&validate_policy(&policy_with("auditAnnotations", annotation))), want);
        }
    }

    #[test]
    fn a_wildcard_conflicts_only_with_the_resources_after_it() {
        for (resources, is_valid) in [
            (["pods", "*"], true),
            (["*", "pods"], false),
            (["pods/log", "pods/*"], true),
            (["pods/*", "pods/log"], false),
            (["pods/*", "pods/*"], false),
            (["pods/status", "*/status"], true),
            (["*/status", "pods/status"], false),
            (["*", "pods/log"], true),
        ] {
            let mut errors = Errors::new();
            rule(&mut errors, &rule_for("", &resources), &Path::ROOT);
            assert_eq!(errors.is_empty(), is_valid, "{resources:?}");
        }
    }

    #[test]
    fn a_webhook_needs_a_name_without_a_final_dot_and_a_url_that_parses() {
        for (name, url, want) in [
            ("a.example.com", "https://example.com:8443/a", ""),
            ("a.example.com.", "https://example.com", "a lowercase RFC 1123 subdomain"),
            ("a.example.com", "https://example.com:port", "url must be a valid URL"),
        ] {
            let one = json!({"name": name, "sideEffects": "None", "clientConfig": {"url": url}});
            let mut errors = Errors::new();
            webhook(&mut errors, &one, &Path::ROOT);
            assert!(first(&errors).starts_with(want) && errors.is_empty() == want.is_empty(), "{errors:?}");
        }
    }

    #[test]
    fn a_webhook_rule_that_names_a_review_gets_a_warning_if_reviews_are_skipped() {
        let rules = [
            rule_for("", &["pods"]),
            rule_for("authentication.k8s.io", &["tokenreviews", "tokenreviews"]),
            rule_for("authorization.k8s.io", &["subjectaccessreviews", "*"]),
        ];
        let configuration = json!({"webhooks": [{"rules": rules}]});

        for resource in ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"] {
            let strategy = crate::strategy(GROUP, resource);
            let warnings = strategy.warnings(&configuration, None);
            assert_eq!(warnings.len(), 1);
            assert!(warnings[0].starts_with("webhooks[0].rules[1]: tokenreviews.authentication.k8s.io is"));
            assert_eq!(strategy.with_features(Features::default()).warnings(&configuration, None), [""; 0]);
        }
    }
}
