//! Why the API server refuses a controller's request, from its message; and webhooks that cannot be called.

use serde_json::Value;

use super::service;
use crate::answer::{Object, Step};
use crate::chain::{Chain, broken, if_broken, noting, waiting};
use crate::facts::{Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::{PRIORITY_CLASS, QUOTA, RUNTIME_CLASS, SERVICE_ACCOUNT, WEBHOOKS};
use crate::words::between;

/// `effect` begins a sentence: "No pods can be created".
pub fn refusal(chain: &mut Chain<'_>, owner: &Value, effect: &str, message: &str) -> Flow {
    let (facts, namespace) = (chain.facts, owner.namespace());
    let detail = message.split_once("is forbidden: ").map_or(message, |(_, detail)| detail);
    // Controllers retry less and less often, so their last error may be out of date.
    let changed = |id: Object| {
        waiting(
            id.clone(),
            format!("{id} has changed since it was in the way; the controller will try again."),
        )
        .end()
    };
    for (kind, scope, start, end, cause) in [
        (
            SERVICE_ACCOUNT,
            namespace,
            format!("looking up service account {namespace}/"),
            ":",
            "missing-service-account",
        ),
        (PRIORITY_CLASS, "", "no PriorityClass with name ".into(), " ", "missing-priority-class"),
        (RUNTIME_CLASS, "", "pod rejected: RuntimeClass \"".into(), "\"", "missing-runtime-class"),
    ] {
        let Some(name) = between(message, &start, end) else { continue };
        let id = Object::new(kind.name, Some(scope).filter(|scope| !scope.is_empty()), name);
        if facts.get(kind, scope, name).optional()?.flatten().is_some() {
            return changed(id);
        }
        return broken(cause, id.clone(), format!("{effect}: {id} does not exist."))
            .fix(format!("Create it, or correct its name in {}.", owner.id()))
            .end();
    }
    let step = if let Some(name) = between(message, "exceeded quota: ", ",") {
        let id = owner.beside(QUOTA.name, name);
        let part = |start, end| between(message, start, end).unwrap_or_default();
        let (requested, used, limits) =
            (part("requested: ", ", "), part("used: ", ", "), part("limited: ", " "));
        if let Some(quota) = facts.get(QUOTA, namespace, name).optional()? {
            let holds = |path: &str, pairs: &str| {
                let mut pairs = pairs.split(',').filter_map(|pair| pair.split_once('='));
                quota.is_some_and(|quota| pairs.any(|(resource, amount)| quota.at(path)[resource] == amount))
            };
            if !holds("spec.hard", limits) {
                return changed(id);
            }
        }
        broken("quota", id.clone(), format!("{effect}: {id} is used up."))
            .with([format!("Limit {limits}; used {used}; requested {requested}.")])
            .fix("Raise the quota, or request less. A rolling update needs room for its extra pods.")
    } else if let Some(name) = between(message, "failed quota: ", ":") {
        let id = owner.beside(QUOTA.name, name);
        broken(
            "quota-needs-requests",
            owner.id(),
            format!("{effect}: {id} demands requests or limits that the pod lacks."),
        )
        .with([detail.splitn(3, ": ").last().unwrap_or(detail)])
        .fix("Set them in the containers, or give the namespace a LimitRange with defaults.")
    } else if let Some(name) = between(message, "failed calling webhook \"", "\"") {
        return dead_webhook(chain, owner, effect, name, message);
    } else if let Some(name) = between(message, "admission webhook \"", "\"") {
        broken("webhook-denied", owner.id(), format!("{effect}: webhook {name} denies it."))
            .with([message.split_once("the request: ").map_or(message, |(_, reason)| reason)])
    } else if let Some(name) = between(message, "ValidatingAdmissionPolicy '", "'") {
        broken("policy-denied", owner.id(), format!("{effect}: ValidatingAdmissionPolicy {name} denies it."))
            .with([message.split_once("denied request: ").map_or(message, |(_, reason)| reason)])
    } else if let Some(level) = between(message, "violates PodSecurity \"", "\"") {
        broken(
            "pod-security",
            owner.id(),
            format!("{effect}: the namespace enforces the Pod Security level {level}."),
        )
        .with([message.split_once(&format!("{level}\": ")).map_or(message, |(_, reason)| reason)])
        .fix("Change these fields, or the namespace's label pod-security.kubernetes.io/enforce.")
    } else if message.contains(" usage per ") || message.contains("limit to request ratio") {
        broken("limit-range", owner.id(), format!("{effect}: the pod is outside the namespace's LimitRange."))
            .with([detail])
    } else {
        broken("refused", owner.id(), format!("{effect}: the API server refuses it.")).with([detail])
    };
    step.end()
}

fn dead_webhook(chain: &mut Chain<'_>, owner: &Value, effect: &str, name: &str, message: &str) -> Flow {
    let (mut id, mut is_gone) = (owner.id(), true);
    for kind in WEBHOOKS {
        let all = chain.facts.list(kind, "").optional()?;
        is_gone &= all.is_some();
        for configuration in all.unwrap_or_default() {
            for hook in configuration.list("webhooks").iter().filter(|hook| hook["name"] == name) {
                if hook["failurePolicy"] != "Ignore" {
                    if !chain.is_behind_webhook {
                        webhook(chain, configuration, hook)?;
                    }
                    (id, is_gone) = (configuration.id(), false);
                }
            }
        }
    }
    if is_gone {
        return waiting(
            id,
            format!("Webhook {name} is no longer in the way; the controller will try again."),
        )
        .end();
    }
    if chain.is_behind_webhook {
        let text = format!(
            "The pods of {}, which serve a webhook, cannot be created while webhook {name} is down.",
            owner.id()
        );
        return broken("webhook-down", id, text)
            .fix("Exclude their namespace with the webhook's namespaceSelector.")
            .end();
    }
    broken("webhook-down", id, format!("{effect}: the call to webhook {name} failed."))
        .with([message.split_once(&format!("{name}\": ")).map_or(message, |(_, error)| error)])
        .end()
}

/// Returns unless the webhook's Service is known to be broken.
fn webhook(chain: &Chain<'_>, configuration: &Value, hook: &Value) -> Flow {
    let (id, name) = (configuration.id(), hook.text("name"));
    let mut branch = Chain { is_behind_webhook: true, ..chain.branch() };
    match if_broken(service::by_reference(&mut branch, hook.at("clientConfig.service"), id.clone())) {
        Err(Stop::End(cause)) if cause.cause == Some("missing-service") => {
            let text = format!("Webhook {name} of {id} fails every request that it matches: {}", cause.text);
            Step { fix: cause.fix, ..broken("webhook-down", id, text) }.end()
        }
        flow => noting(flow, &format!("So webhook {name} of {id} fails every request that it matches.")),
    }
}

pub fn webhooks(chain: &mut Chain<'_>, configuration: &Value) -> Flow {
    for hook in configuration.list("webhooks").iter().filter(|hook| hook["failurePolicy"] != "Ignore") {
        webhook(chain, configuration, hook)?;
    }
    chain.ok(
        configuration.id(),
        format!("No Service that {} depends on is known to be broken", configuration.id()),
    );
    Ok(())
}
