//! The advice for a reference whose target is missing: what refers may be left over, and the target's namespace may
//! take no new objects.

use terminal::command;

use crate::answer::{Object, Step};
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::Json;
use crate::kinds::NAMESPACE;

/// The kinds that only lead to a Service, so that deleting one loses no data.
const ROUTING_KINDS: [&str; 4] = ["Ingress", "HTTPRoute", "GRPCRoute", "Service"];
/// The words by which a fix advises a new object.
const CREATING_WORDS: [&str; 2] = ["create", "install"];

/// Adds to the fix of a missing Service that `user`, which names the Service, may be left over.
///
/// This gives no command to paste. If the Service was deleted by mistake, the first command must be the undo.
pub fn offer_to_delete_route(step: Step, user: &Object) -> Step {
    if !ROUTING_KINDS.contains(&user.kind.as_str()) {
        return step;
    }
    add_to_fix(step, &format!("If the Service was removed on purpose, delete {user} or its reference."))
}

/// Adds the command that deletes `user`, a webhook's configuration or an APIService, if `flow` has found that its server
/// is gone. These outlive the namespace of their server, and then block requests in the whole cluster.
pub fn offer_to_delete_extension(facts: &Facts, flow: Flow, user: &Object) -> Flow {
    let Err(Stop::End(step)) = flow else { return flow };

    let is_gone = matches!(step.cause, Some("missing-service" | "wrong-selector" | "no-endpoints"));
    if !is_gone && !is_in_deleted_namespace(facts, &step.object)? {
        return step.end();
    }
    let command = command!("kubectl delete", user.kind.to_lowercase(), user.name);
    add_to_fix(*step, &format!("If its server was uninstalled: {command}")).end()
}

/// Removes the advice to create something from a finding in a namespace that is being deleted.
pub fn drop_impossible_advice(facts: &Facts, flow: Flow) -> Flow {
    let Err(Stop::End(step)) = flow else { return flow };

    let fix = step.fix.clone().unwrap_or_default();
    if !advises_creating(&fix) || !is_in_deleted_namespace(facts, &step.object)? {
        return step.end();
    }

    let namespace = step.object.namespace.clone().unwrap_or_default();
    let mut rest: String = fix.split_inclusive(". ").filter(|sentence| !advises_creating(sentence)).collect();
    if rest.is_empty() {
        rest = format!(
            "To see what delays its deletion: {}",
            command!("isopod why", format!("namespace/{namespace}"))
        );
    }
    step.with([format!("Namespace {namespace} is being deleted, and takes no new objects.")]).fix(rest).end()
}

fn advises_creating(text: &str) -> bool {
    text.split(' ').any(|word| CREATING_WORDS.iter().any(|creating| word.eq_ignore_ascii_case(creating)))
}

fn is_in_deleted_namespace(facts: &Facts, object: &Object) -> Flow<bool> {
    let Some(namespace) = &object.namespace else { return Ok(false) };
    Ok(facts.get(NAMESPACE, "", namespace).optional()?.flatten().is_some_and(Json::is_deleting))
}

fn add_to_fix(step: Step, sentence: &str) -> Step {
    let fix = match step.fix.as_deref() {
        Some(fix) => format!("{}. {sentence}", fix.trim_end_matches('.')),
        None => sentence.to_owned(),
    };
    step.fix(fix)
}
