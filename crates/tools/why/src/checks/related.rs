//! What else must work for an object to do its job, once its own chain holds.

use std::collections::HashSet;

use erased::Sort;
use serde_json::Value;

use super::{autoscaler, causes, pod, service, workload};
use crate::chain::{Chain, doubt, if_broken, unknown};
use crate::facts::{Flow, Optional};
use crate::inputs;
use crate::json::{Json, Read};
use crate::kinds::{AUTOSCALER, BUDGET, POD, SERVICE, WORKLOADS};
use crate::words::count;

/// The pods of this many controllers are looked into.
const INSPECTED_MAX: usize = 5;

fn is_workload(kind: &str) -> bool {
    WORKLOADS.iter().any(|workload| workload.name == kind)
}

pub fn check(chain: &mut Chain<'_>, object: &Value) -> Flow {
    if object.is_deleting() || !chain.reads_logs() {
        return Ok(());
    }

    let facts = chain.facts;
    let pods = match object.kind() {
        // The overview comes to these pods by their workloads.
        "Pod"
            if chain.is_brief && object.controller().is_some_and(|owner| is_workload(owner.text("kind"))) =>
        {
            vec![]
        }
        "Pod" if chain.is_brief && pod::is_interactive(object) => vec![],
        "Service" | "PersistentVolumeClaim" if chain.is_brief => vec![],
        "Pod" => vec![object],
        "Service" => service::selected_pods(facts, object)?,
        "PersistentVolumeClaim" => {
            let all = facts.list(POD, object.namespace())?.iter();
            let users: Vec<&Value> = all
                .filter(|pod| !pod::has_ended(pod) && pod::claims(pod).any(|name| name == object.name()))
                .collect();
            if_broken(chain.branch().worst(users.iter().copied(), pod::check))?;
            users
        }
        kind if is_workload(kind) => workload::pods(chain, object)?,
        _ => vec![],
    };

    if let Some(pod) = pods.iter().find(|pod| pod::is_ready(pod))
        && !chain.is_brief
        && (object.kind() == "Pod" || is_workload(object.kind()))
    {
        services(chain, pod).optional()?;
        scaling(chain, object, pod).optional()?;
    }
    inspect(chain, pods)
}

/// Looks into the oldest pod of each controller, which is the one most likely to have old settings.
fn inspect(chain: &mut Chain<'_>, mut pods: Vec<&Value>) -> Flow {
    pods.retain(|pod| pod::is_ready(pod));
    pods.order_by_key(|pod| pod.time("metadata.creationTimestamp"));
    let mut seen = HashSet::new();
    // The pods of a StatefulSet have roles of their own.
    pods.retain(|pod| {
        pod.controller()
            .is_none_or(|owner| owner["kind"] == "StatefulSet" || seen.insert(owner.text("uid").to_owned()))
    });
    pods.into_iter().take(INSPECTED_MAX).try_for_each(|pod| causes::of_running(chain, pod))
}

/// The Services that select the pod.
fn services(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    let facts = chain.facts;
    for other in facts.list(SERVICE, pod.namespace())? {
        if service::selects(other, pod) {
            let mut branch = chain.branch();
            let flow = service::check(&mut branch, other);
            chain.steps.extend(branch.steps);
            flow?;
        }
    }
    Ok(())
}

fn scaling(chain: &mut Chain<'_>, workload: &Value, pod: &Value) -> Flow {
    let facts = chain.facts;
    for budget in facts.list(BUDGET, pod.namespace())? {
        if budget.selector("spec.selector").matches_map(pod.labels())
            && budget.int("status.disruptionsAllowed") == 0
        {
            chain.note(format!("{} allows no eviction now, so it would hold up a drain.", budget.id()));
        }
    }
    for scaler in facts.list(AUTOSCALER, pod.namespace())? {
        let target = scaler.text("spec.scaleTargetRef.name");
        if workload.kind() != "Pod" && (target == workload.name() || scaler.name() == workload.name()) {
            if_broken(autoscaler::check(chain, scaler))?;
        }
    }
    Ok(())
}

/// A ConfigMap, Secret or ServiceAccount is checked by the pods that use it.
pub fn users(chain: &mut Chain<'_>, object: &Value) -> Flow {
    let id = object.id();
    let uses = |pod: &&Value| {
        let mut references = inputs::containers(pod).flat_map(|container| inputs::references(pod, container));
        match object.kind() {
            "ServiceAccount" => pod.text("spec.serviceAccountName") == id.name,
            "Secret"
                if pod.list("spec.imagePullSecrets").iter().any(|secret| secret.text("name") == id.name) =>
            {
                true
            }
            kind => references.any(|used| used.kind == kind && used.name == id.name),
        }
    };
    let all = chain.facts.list(POD, object.namespace())?.iter();
    let pods: Vec<&Value> =
        all.filter(|pod| !pod::has_ended(pod) && !pod.is_deleting()).filter(uses).collect();
    if pods.is_empty() {
        return unknown(
            id.clone(),
            format!("{id} exists, but no pod uses it, so nothing shows whether it is right."),
        )
        .end();
    }

    chain.ok(id.clone(), format!("{id} is used by {}", count(pods.len(), "pod")));
    chain.worst(pods.iter().copied(), pod::check)?;
    inspect(chain, pods)
}

/// A ResourceQuota or LimitRange is checked by the workloads that it may refuse.
pub fn limited(chain: &mut Chain<'_>, limit: &Value) -> Flow {
    let facts = chain.facts;
    facts.prefetch(WORKLOADS, limit.namespace())?;
    for kind in WORKLOADS {
        for owner in facts.list(kind, limit.namespace())?.iter().filter(|owner| owner.controller().is_none())
        {
            if_broken(workload::creation(&mut chain.branch(), owner))?;
        }
    }

    chain.ok(limit.id(), format!("{} holds up no workload", limit.id()));
    for (resource, hard) in limit.entries("status.hard") {
        if api::value::quantity(&limit.at("status.used")[resource]) >= api::value::quantity(hard) {
            chain.note(format!("Its {resource} is used up, so more is refused."));
        }
    }
    Ok(())
}

/// Ends the chain if the selector of a policy or budget matches no pod, so that it does nothing.
pub fn has_pods(chain: &Chain<'_>, object: &Value, field: &str) -> Flow {
    let selector = object.selector(field);
    let pods = chain.facts.list(POD, object.namespace())?;
    if selector.is_everything() || pods.iter().any(|pod| selector.matches_map(pod.labels())) {
        return Ok(());
    }

    doubt(
        "selects-nothing",
        object.id(),
        format!("{} has no effect: no pod in its namespace matches its selector {selector}.", object.id()),
    )
    .with([service::nearest(chain, &selector, pods.iter())?])
    .fix("Make the selector and the pods' labels agree.")
    .end()
}
