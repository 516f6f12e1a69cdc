//! CEL in admission: the variables available to expressions, and match conditions.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use apimachinery::status::Status;
use expression::{
    AUTHORIZER, CALL_COST_MAX, CONDITIONS_COST_MAX, Environment, Error, Program, RESOURCE_CHECK, Type,
    Variables,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::Context;
use super::authorizer_value::Check;
use super::description::describe;
use crate::aggregate::aggregate;
use crate::interfaces::{AdmissionRequest, Presented};

const COMPILED_MAX: usize = 4096;

/// The CEL type of `request`.
static REQUEST: LazyLock<Type> = LazyLock::new(|| {
    let text = json!({"type": "string"});
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let kind = object(json!({"group": text, "version": text, "kind": text}));
    let resource = object(json!({"group": text, "version": text, "resource": text}));
    let texts = json!({"type": "array", "items": text});
    let user = object(json!({"username": text, "uid": text, "groups": texts,
        "extra": {"type": "object", "additionalProperties": texts}}));
    let request = object(
        json!({"kind": kind, "resource": resource, "subResource": text, "requestKind": kind,
        "requestResource": resource, "requestSubResource": text, "name": text, "namespace": text, "operation": text,
        "userInfo": user, "dryRun": {"type": "boolean"}, "options": {"x-kubernetes-int-or-string": true}}),
    );
    expression::schema::declare_plain(&request, "kubernetes.AdmissionRequest").map_or(Type::Dyn, |d| d.ty())
});

/// The CEL type of `namespaceObject`.
static NAMESPACE: LazyLock<Type> = LazyLock::new(|| {
    let text = json!({"type": "string"});
    let texts = json!({"type": "array", "items": text});
    let map = json!({"type": "object", "additionalProperties": text});
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let time = json!({"type": "string", "format": "date-time"});
    let metadata = object(
        json!({"name": text, "generateName": text, "namespace": text, "labels": map, "annotations": map,
        "UID": text, "creationTimestamp": time, "deletionGracePeriodSeconds": {"type": "integer"},
        "deletionTimestamp": time, "generation": {"type": "integer"}, "resourceVersion": text, "finalizers": texts}),
    );
    let condition = object(
        json!({"status": text, "type": text, "lastTransitionTime": time, "message": text, "reason": text}),
    );
    let namespace = object(json!({"metadata": metadata, "spec": object(json!({"finalizers": texts})),
        "status": object(json!({"conditions": {"type": "array", "items": condition}, "phase": text}))}));
    expression::schema::declare_plain(&namespace, "kubernetes.Namespace").map_or(Type::Dyn, |d| d.ty())
});

/// The CEL environment of webhook match conditions.
pub(super) static CONDITIONS: LazyLock<Environment> = LazyLock::new(|| {
    Environment::default()
        .variable("object", Type::Dyn)
        .variable("oldObject", Type::Dyn)
        .variable("request", REQUEST.clone())
        .variable("namespaceObject", NAMESPACE.clone())
        .variable("authorizer", Type::Opaque(AUTHORIZER))
        .variable("authorizer.requestResource", Type::Opaque(RESOURCE_CHECK))
});

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// The compiler's messages about syntax and types.
    #[error("compilation failed: {0}")]
    Invalid(String),
    #[error("must evaluate to {wanted} but got {got}")]
    WrongResult { wanted: String, got: String },
}

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    #[error("compile error: {0}")]
    Compile(CompileError),
    /// As `Compile`; upstream words it differently for a match condition.
    #[error(transparent)]
    CompileCondition(CompileError),
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    CostExceeded,
    #[error("expression '{expression}' resulted in error: {why}")]
    Failed { expression: String, why: String },
}

/// Why it is not known whether match conditions hold. The failure policy applies.
#[derive(Debug, thiserror::Error)]
pub enum ConditionError {
    /// The request cannot be presented to the expressions.
    #[error(transparent)]
    Request(Status),
    #[error("{}", aggregate(.0))]
    Expressions(Vec<ExpressionError>),
}

pub(super) type Compiled = Result<Arc<Program>, CompileError>;

static COMPILED: LazyLock<Mutex<HashMap<String, Compiled>>> = LazyLock::new(Mutex::default);

fn compile(source: &str, environment: &Environment) -> Compiled {
    Program::compile(source, environment).map(Arc::new).map_err(|e| CompileError::Invalid(e.to_string()))
}

/// Compiles a stored expression whose result is one of `wanted`, or is known only when it is evaluated.
pub(super) fn compile_to(source: &str, environment: &Environment, wanted: &[Type]) -> Compiled {
    let program = compile(source, environment)?;
    if matches!(program.output(), Type::Dyn) { Ok(program) } else { with_result(program, wanted) }
}

/// Compiles an expression that a write adds. Its result must be exactly one of `wanted`, unless that list is empty.
pub(super) fn compile_new(source: &str, environment: Environment, wanted: &[Type]) -> Compiled {
    with_result(compile(source, &environment.for_new_expression())?, wanted)
}

/// Returns the program if its result is one of `wanted`, or if that list is empty.
fn with_result(program: Arc<Program>, wanted: &[Type]) -> Compiled {
    let output = program.output();
    if wanted.is_empty() || wanted.iter().any(|ty| ty.to_string() == output.to_string()) {
        return Ok(program);
    }

    let wanted = match wanted {
        [only] => only.to_string(),
        many => {
            let names: Vec<String> = many.iter().map(ToString::to_string).collect();
            format!("one of [{}]", names.join(" "))
        }
    };
    Err(CompileError::WrongResult { wanted, got: output.to_string() })
}

/// Compiles a webhook's match condition, or returns it from the cache.
pub fn condition(source: &str) -> Compiled {
    if let Some(known) = COMPILED.lock().get(source) {
        return known.clone();
    }
    let fresh = compile_to(source, &CONDITIONS, &[Type::Bool]);
    let mut all = COMPILED.lock();
    if all.len() >= COMPILED_MAX {
        all.clear();
    }
    all.insert(source.to_owned(), fresh.clone());
    fresh
}

/// The CEL variables of an admission request.
pub(super) struct RequestVariables {
    pub object: Value,
    old: Value,
    request: Value,
    namespace: Value,
    authorizer: Check,
    request_resource: Check,
}

impl RequestVariables {
    pub fn new(
        context: &Context,
        presented: &Presented,
        request: &AdmissionRequest<'_>,
    ) -> Result<RequestVariables, Status> {
        let is_namespace = request.group.is_empty() && request.kind == "Namespace";
        let namespace = if request.namespace.is_empty() || is_namespace {
            None
        } else {
            context.objects.get("", "namespaces", "", request.namespace)
        };
        let old = request.old_object.map(|o| request.versions.present(o, presented)).transpose()?;
        Ok(RequestVariables {
            object: request.versions.present(request.object, presented)?.into_owned(),
            old: old.unwrap_or_default().into_owned(),
            request: describe(presented, request),
            namespace: namespace.and_then(|n| n.to_value().ok()).unwrap_or(Value::Null),
            authorizer: Check::authorizer(&context.authorizers, request.user),
            request_resource: Check::of_request(&context.authorizers, request),
        })
    }

    pub fn variables(&self) -> Variables<'_> {
        let mut out = Variables::default();
        let data = |v| expression::Value::from_json(v, None);
        out.set("object", data(&self.object));
        out.set("oldObject", data(&self.old));
        out.set("request", data(&self.request));
        out.set("namespaceObject", data(&self.namespace));
        out.set("authorizer", self.authorizer.clone().value());
        out.set("authorizer.requestResource", self.request_resource.clone().value());
        out
    }
}

/// The variables of one request, made once for all the webhooks or policies that see it in the same version. The
/// request's objects must not change meanwhile.
#[derive(Default)]
pub(super) struct SharedVariables(Vec<(Presented, RequestVariables)>);

impl SharedVariables {
    pub fn get(
        &mut self,
        context: &Context,
        presented: &Presented,
        request: &AdmissionRequest<'_>,
    ) -> Result<&RequestVariables, Status> {
        let known = self.0.iter().position(|(version, _)| version == presented);
        let position = known.unwrap_or(self.0.len());
        if known.is_none() {
            self.0.push((presented.clone(), RequestVariables::new(context, presented, request)?));
        }
        Ok(&self.0[position].1)
    }
}

/// The error of an expression that failed.
pub(super) fn failure(source: &str, error: &Error) -> ExpressionError {
    match error {
        Error::Cancelled => ExpressionError::CostExceeded,
        Error::Failed(why) => ExpressionError::Failed { expression: source.to_owned(), why: why.to_string() },
    }
}

/// Whether all conditions are true. A false condition takes precedence over evaluation errors.
pub(super) fn hold<'c>(
    conditions: impl Iterator<Item = (&'c str, Compiled)>,
    variables: &Variables<'_>,
) -> Result<bool, ConditionError> {
    let mut errors = Vec::new();
    let mut budget = CONDITIONS_COST_MAX;
    for (source, program) in conditions {
        let program = match program {
            Ok(program) => program,
            Err(why) => {
                errors.push(ExpressionError::CompileCondition(why));
                continue;
            }
        };
        let (value, cost) = evaluate(&program, variables, budget.min(CALL_COST_MAX));
        budget = budget.saturating_sub(cost);
        match value {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(why) => errors.push(failure(source, &why)),
        }
    }
    if errors.is_empty() { Ok(true) } else { Err(ConditionError::Expressions(errors)) }
}

fn evaluate(program: &Program, variables: &Variables<'_>, limit: u64) -> (Result<bool, Error>, u64) {
    let evaluated = program.evaluate(variables, limit);
    let value = match evaluated.value {
        Ok(expression::Value::Bool(b)) => Ok(b),
        Ok(_) => Err(Error::Failed("the result is not a bool".into())),
        Err(why) => Err(why),
    };
    (value, evaluated.cost)
}

/// Whether a webhook's match conditions hold for the request.
pub(super) fn all_hold(conditions: &Value, activation: &RequestVariables) -> Result<bool, ConditionError> {
    let conditions = conditions.as_array().into_iter().flatten().map(|c| {
        let source = c["expression"].as_str().unwrap_or_default();
        (source, condition(source))
    });
    hold(conditions, &activation.variables())
}
