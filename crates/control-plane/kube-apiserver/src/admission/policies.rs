//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: rules in CEL, bound to requests and parameters.

mod compiled;
pub(super) mod param_access;
mod params;
mod source;
pub mod type_checking;

use apimachinery::limits::Extent;
use apimachinery::patch::json::{JsonPatch, PatchError};
use apimachinery::status::{Cause, FieldError, Status};
use apimachinery::{managed_fields, patch, schema};
use serde_json::{Value, json};

use self::compiled::{Evaluation, Expressions, Known, Mutation, Validation};
use self::source::{Bound, Policy, Source};
use super::conditions::{ConditionError, RequestVariables, SharedVariables, hold};
use super::matching::{self, SelectorError};
use super::{Context, items, refuse};
use crate::interfaces::{AdmissionRequest, AdmissionTarget, Presented};

const GROUP: &str = "admissionregistration.k8s.io";
/// The maximum length of a `messageExpression` result.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
const ANNOTATION_BYTES_MAX: usize = 10 << 10;
const FAILURES_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";
const AUDITED_FAILURES_MAX: usize = 50;

/// Validates a policy's expressions on write.
pub(super) fn check(spec: &Value, stored: expression::Stored<'_>) -> Vec<FieldError> {
    Expressions::new(spec, &Known { stored, ..Known::default() }).errors()
}

/// Whether `matchConstraints` or `matchResources` select the request, and in which version.
fn selects(
    context: &Context,
    constraints: &Value,
    request: &AdmissionRequest<'_>,
) -> Result<Option<Presented>, SelectorError> {
    if constraints.is_null() {
        return Ok(Some(own(request)));
    }
    let policy = &constraints["matchPolicy"];
    let excluded = matching::presented(&constraints["excludeResourceRules"], policy, request);
    if excluded.is_some() {
        return Ok(None);
    }
    let presented = match items(constraints, "resourceRules").len() {
        0 => Some(own(request)),
        _ => matching::presented(&constraints["resourceRules"], policy, request),
    };
    // In this order, so that a missing namespace fails only the requests that the policy is about.
    let selected = presented.is_some()
        && matching::object_matches(&constraints["objectSelector"], request)?
        && matching::namespace_matches(context, &constraints["namespaceSelector"], request)?;
    Ok(presented.filter(|_| selected))
}

fn own(request: &AdmissionRequest<'_>) -> Presented {
    Presented {
        group: request.group.to_owned(),
        version: request.version.to_owned(),
        resource: request.resource.to_owned(),
        kind: request.kind.to_owned(),
    }
}

/// Why a policy denies a request.
#[derive(Debug, PartialEq)]
struct Finding {
    message: String,
    reason: String,
    /// Which of the policy's validations, counted from 0.
    index: usize,
    /// Denies whatever the binding's `validationActions` are.
    always_denies: bool,
}

impl Finding {
    fn error(message: String) -> Finding {
        Finding { message, reason: String::new(), index: 0, always_denies: false }
    }
}

/// The values of a policy's audit annotations, or why one of them refuses the request.
type Annotations = Vec<(String, String)>;

fn message(validation: &Validation, evaluation: &Evaluation<'_>, computed: Option<String>) -> String {
    let _ = evaluation;
    computed
        .map(|m| m.trim().to_owned())
        .filter(|m| !m.is_empty() && m.len() <= MESSAGE_BYTES_MAX && !m.contains('\n'))
        .or_else(|| Some(validation.message.clone()).filter(|m| !m.is_empty()))
        .unwrap_or_else(|| format!("failed expression: {}", validation.rule.source.trim()))
}

/// Evaluates a policy's validations for one binding and parameter.
fn validations<'a>(
    policy: &'a Policy,
    evaluation: &Evaluation<'a>,
    annotations: &mut Annotations,
) -> Vec<Finding> {
    let mut out = Vec::new();
    for (index, validation) in policy.expressions().validations.iter().enumerate() {
        let failed = match evaluation.value(&validation.rule) {
            Ok(expression::Value::Bool(true)) => continue,
            Ok(_) => None,
            Err(_) if policy.ignores_failures() => continue,
            Err(why) => Some(why.to_string()),
        };
        let (message, reason) = match failed {
            Some(why) => (why, String::new()),
            None => {
                let computed = validation.message_rule.as_ref().and_then(|rule| {
                    let value = evaluation.run(rule).ok()?;
                    value.as_str().map(str::to_owned)
                });
                (message(validation, evaluation, computed), validation.reason.clone())
            }
        };
        out.push(Finding { message, reason, index, always_denies: false });
    }
    for (key, rule) in &policy.expressions().annotations {
        match evaluation.value(rule) {
            Ok(expression::Value::Null) => {}
            Ok(value) => {
                let text = value.as_str().unwrap_or_default().trim();
                let end =
                    (0..=text.len().min(ANNOTATION_BYTES_MAX)).rev().find(|i| text.is_char_boundary(*i));
                let text = &text[..end.unwrap_or(0)];
                if !text.is_empty() {
                    annotations.push((format!("{}/{key}", policy.name), text.to_owned()));
                }
            }
            Err(_) if policy.ignores_failures() => {}
            Err(why) => out.push(Finding { always_denies: true, ..Finding::error(why.to_string()) }),
        }
    }
    out
}

fn denied(request: &AdmissionRequest<'_>, policy: &str, binding: Option<&str>, finding: &Finding) -> Status {
    let message = match binding {
        Some(binding) => format!(
            "ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {}",
            finding.message
        ),
        None => format!("ValidatingAdmissionPolicy '{policy}' denied request: {}", finding.message),
    };
    let mut status = refuse(request, &message);
    let (reason, code) = match finding.reason.as_str() {
        "Forbidden" => ("Forbidden", 403),
        "Unauthorized" => ("Unauthorized", 401),
        "RequestEntityTooLarge" => ("RequestEntityTooLarge", 413),
        _ => ("Invalid", 422),
    };
    status.reason = reason.into();
    status.code = code;
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { message, ..Cause::default() });
    }
    status
}

/// A policy binding that matches the request, with its parameters.
struct Use<'a> {
    binding: &'a str,
    spec: &'a Value,
    params: Result<Vec<Value>, String>,
}

/// The policy's bindings that match a request; `Err` describes an invalid selector in the policy itself.
fn uses<'a>(
    context: &Context,
    Bound { policy, bindings }: &'a Bound,
    request: &AdmissionRequest<'_>,
) -> Result<Option<(Presented, Vec<Use<'a>>)>, SelectorError> {
    let Some(presented) = selects(context, &policy.spec["matchConstraints"], request)? else {
        return Ok(None);
    };
    let mut out = Vec::new();
    for binding in bindings {
        let spec = &binding.spec;
        let params = match selects(context, &spec["matchResources"], request) {
            Ok(None) => continue,
            Ok(Some(_)) => params::find(context, &policy.spec["paramKind"], &spec["paramRef"], request)
                .map_err(|why| why.to_string()),
            Err(why) => Err(why.to_string()),
        };
        out.push(Use { binding: &binding.name, spec, params });
    }
    Ok((!out.is_empty()).then_some((presented, out)))
}

fn conditions_hold(policy: &Policy, activation: &expression::Variables<'_>) -> Result<bool, ConditionError> {
    hold(policy.expressions().conditions.iter().map(|c| (c.source.as_str(), c.program.clone())), activation)
}

pub struct Policies {
    validating: Source,
    mutating: Source,
}

impl Default for Policies {
    fn default() -> Policies {
        Policies {
            validating: Source::new("validatingadmissionpolicies", "validatingadmissionpolicybindings"),
            mutating: Source::new("mutatingadmissionpolicies", "mutatingadmissionpolicybindings"),
        }
    }
}

impl Policies {
    /// Replaces the mutating or the validating policies that come from files. `objects` has their bindings too.
    pub(super) fn set_manifests(&self, mutating: bool, objects: &[Value]) {
        let source = if mutating { &self.mutating } else { &self.validating };
        source.set_manifests(objects);
    }

    pub fn validate(&self, context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if matching::is_review(request) {
            return Ok(());
        }
        let policies =
            self.validating.load(context, !matching::is_exempt(request.group, request.resource))?;
        let mut refusal: Option<Status> = None;
        let mut warnings: Vec<String> = Vec::new();
        let mut audited: Vec<Value> = Vec::new();
        let mut shared = SharedVariables::default();
        for bound @ Bound { policy, .. } in policies.iter() {
            let (presented, uses) = match uses(context, bound, request) {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(_) if policy.ignores_failures() => continue,
                Err(why) => {
                    let finding = Finding::error(format!("failed to configure policy: {why}"));
                    refusal.get_or_insert_with(|| denied(request, &policy.name, None, &finding));
                    continue;
                }
            };
            let activation = shared.get(context, &presented, request)?;
            let mut annotations = Annotations::new();
            for used in &uses {
                let params = match &used.params {
                    Ok(params) => params,
                    Err(_) if policy.ignores_failures() => continue,
                    Err(why) => {
                        let finding = Finding::error(format!("failed to configure binding: {why}"));
                        refusal.get_or_insert_with(|| {
                            denied(request, &policy.name, Some(used.binding), &finding)
                        });
                        continue;
                    }
                };
                for params in params {
                    let mut variables = activation.variables();
                    variables.set("params", expression::Value::from_json(params, None));
                    let findings = match conditions_hold(policy, &variables) {
                        Ok(false) => continue,
                        Ok(true) => validations(
                            policy,
                            &Evaluation::new(policy.expressions(), variables),
                            &mut annotations,
                        ),
                        Err(_) if policy.ignores_failures() => continue,
                        Err(why) => vec![Finding::error(why.to_string())],
                    };
                    for finding in findings {
                        let actions = match finding.always_denies {
                            true => vec!["Deny"],
                            false => {
                                items(used.spec, "validationActions").filter_map(Value::as_str).collect()
                            }
                        };
                        for action in actions {
                            match action {
                                "Deny" => {
                                    refusal.get_or_insert_with(|| {
                                        denied(request, &policy.name, Some(used.binding), &finding)
                                    });
                                }
                                "Warn" => warnings.push(format!(
                                    "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
                                    policy.name, used.binding, finding.message
                                )),
                                "Audit" if audited.len() < AUDITED_FAILURES_MAX => {
                                    audited.push(json!({"message": finding.message, "policy": policy.name,
                                        "binding": used.binding, "expressionIndex": finding.index,
                                        "validationActions": used.spec["validationActions"]}));
                                }
                                _ => {}
                            }
                        }
                    }
                }
            }
            for (key, value) in annotations {
                let all = request.notes.annotations.entry(key).or_default();
                if all.is_empty() {
                    *all = value;
                } else if !all.split(", ").any(|v| v == value) {
                    *all = format!("{all}, {value}");
                }
            }
        }
        if !audited.is_empty() {
            request
                .notes
                .annotations
                .insert(FAILURES_ANNOTATION.to_owned(), Value::Array(audited).to_string());
        }
        request.notes.warnings.extend(warnings);
        refusal.map_or(Ok(()), Err)
    }

    /// Whether the rules of any policy with a binding may match such a write. Bindings can only narrow them.
    /// A policy that cannot be read may.
    pub fn may_match(&self, context: &Context, target: &AdmissionTarget<'_>) -> bool {
        let matches = |Bound { policy, .. }: &Bound| {
            let mut rules = items(&policy.spec["matchConstraints"], "resourceRules");
            rules.len() == 0 || rules.any(|rule| matching::may_match(rule, target))
        };
        let with_stored = !matching::is_exempt(target.group, target.resource);
        [&self.validating, &self.mutating]
            .iter()
            .any(|source| source.load(context, with_stored).ok().is_none_or(|all| all.iter().any(matches)))
    }

    /// Applies the mutating policies and returns whether the object changed. On reinvocation only policies that request
    /// it run.
    pub fn mutate(
        &self,
        context: &Context,
        request: &mut AdmissionRequest<'_>,
        second: bool,
    ) -> Result<bool, Status> {
        if matching::is_review(request) || !request.object.is_object() {
            return Ok(false);
        }
        let policies = self.mutating.load(context, !matching::is_exempt(request.group, request.resource))?;
        let mut changed = false;
        let mut failures: Vec<String> = Vec::new();
        let is_due = |bound: &&Bound| !second || bound.policy.spec["reinvocationPolicy"] == "IfNeeded";
        for bound @ Bound { policy, .. } in policies.iter().filter(is_due) {
            let mut fail = |binding: Option<&str>, why: String| {
                if policy.ignores_failures() {
                    return;
                }
                failures.push(match binding {
                    Some(binding) => {
                        format!("policy '{}' with binding '{binding}' denied request: {why}", policy.name)
                    }
                    None => format!("policy {:?} denied request: {why}", policy.name),
                });
            };
            let (presented, uses) = match uses(context, bound, request) {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(why) => {
                    fail(None, format!("failed to configure policy: {why}"));
                    continue;
                }
            };
            for used in uses {
                match used.params {
                    Err(why) => fail(Some(used.binding), format!("failed to configure binding: {why}")),
                    Ok(params) => {
                        for params in params {
                            match apply(context, policy, &presented, &params, request) {
                                Ok(did) => changed |= did,
                                Err(why) => fail(Some(used.binding), why),
                            }
                        }
                    }
                }
            }
        }
        let Some(first) = failures.first() else { return Ok(changed) };
        let mut status = refuse(request, "admission request denied by policy");
        status.message = first.clone();
        status.reason = "Invalid".into();
        if let Some(details) = &mut status.details {
            details.causes.extend(failures.iter().map(|m| Cause { message: m.clone(), ..Cause::default() }));
        }
        Err(status)
    }
}

/// Applies a policy's mutations in order, each to the result of the previous one.
fn apply(
    context: &Context,
    policy: &Policy,
    presented: &Presented,
    params: &Value,
    request: &mut AdmissionRequest<'_>,
) -> Result<bool, String> {
    let before = request.object.clone();
    for (i, mutation) in policy.expressions().mutations.iter().enumerate() {
        let activation =
            RequestVariables::new(context, presented, request).map_err(|status| status.message)?;
        let mut variables = activation.variables();
        variables.set("params", expression::Value::from_json(params, None));
        if i == 0 && !conditions_hold(policy, &variables).map_err(|why| why.to_string())? {
            return Ok(false);
        }
        let evaluation = Evaluation::new(policy.expressions(), variables);
        match mutated(&evaluation, mutation, &activation.object, presented, request) {
            Ok(Some(object)) => *request.object = object,
            Ok(None) => {}
            // Otherwise an object that makes one mutation fail would escape all that follow.
            Err(_) if policy.ignores_failures() => {}
            Err(why) => return Err(why),
        }
    }
    Ok(*request.object != before)
}

/// The request's object after one mutation of `shown`, its presented form; `None` if the mutation does not apply.
fn mutated<'a>(
    evaluation: &Evaluation<'a>,
    mutation: &'a Mutation,
    shown: &Value,
    presented: &Presented,
    request: &AdmissionRequest<'_>,
) -> Result<Option<Value>, String> {
    let value = evaluation.value(&mutation.rule).map_err(|why| why.to_string())?;
    let value = value.to_json().map_err(|why| why.to_string())?;
    let patched = if mutation.json_patch {
        let operations = serde_json::to_vec(&value).map_err(|e| e.to_string())?;
        let operations = JsonPatch::decode(&operations).map_err(|e| e.to_string())?;
        let mut object = shown.clone();
        match operations.apply(&mut object) {
            Ok(()) => object,
            // A `test` is the condition of its patch.
            Err(PatchError::Test(_)) => return Ok(None),
            Err(why) => return Err(format!("JSON Patch: {why}")),
        }
    } else {
        merged(shown, value, request.versions.schema(presented))?
    };
    Extent::of(&patched).check_change(|| Extent::of(shown)).map_err(|why| why.to_string())?;
    request.versions.restore(patched, request.object).map(Some).map_err(|status| status.message)
}

/// Merges an apply configuration into the object like server-side apply, but without a field manager.
fn merged(
    object: &Value,
    mut configuration: Value,
    schema: Option<&schema::Schema>,
) -> Result<Value, String> {
    let Some(schema) = schema else {
        let bytes = serde_json::to_vec(&configuration).map_err(|e| e.to_string())?;
        return patch::merge_patch(object, &bytes).map_err(|e| e.message);
    };
    let mut atomic = Vec::new();
    atomics(&configuration, schema, "", &mut atomic);
    if !atomic.is_empty() {
        return Err(format!(
            "error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomic.join(", ")
        ));
    }
    for field in ["apiVersion", "kind"] {
        configuration[field] = object[field].clone();
    }
    managed_fields::typed::check(&configuration, schema)
        .map_err(|why| format!("error applying patch: failed to merge patch: {why}"))?;
    Ok(managed_fields::merge(object, &configuration, schema))
}

/// The paths of atomic values in a configuration: merging one would remove the fields that it omits.
fn atomics(value: &Value, schema: &schema::Schema, path: &str, out: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            if schema.atomic() {
                out.push(path.to_owned());
            }
            for (name, inner) in members {
                if let Some(schema) = schema.member(name) {
                    atomics(inner, schema, &format!("{path}.{name}"), out);
                }
            }
        }
        Value::Array(items) => match &schema.kind {
            schema::Kind::List(_, schema::ListType::Atomic) => out.push(path.to_owned()),
            _ => {
                let Some(inner) = schema.items() else { return };
                for (i, item) in items.iter().enumerate() {
                    atomics(item, inner, &format!("{path}[{i}]"), out);
                }
            }
        },
        _ => {}
    }
}

#[cfg(test)]
mod tests;
