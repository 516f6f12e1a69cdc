//! What holds an object that is being deleted.

use apimachinery::object::typed;
use kube_controller_manager::decisions::{borrows_claim, keeps_claim};
use serde_json::Value;
use terminal::command;

use super::{admission, node, progress};
use crate::answer::Object;
use crate::chain::{Chain, broken, if_broken, noting, waiting};
use crate::facts::{Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{API_SERVICE, CLAIM, JOB, POD, REPLICA_SET};
use crate::words::{between, in_namespace, list, span};

pub fn check(chain: &mut Chain<'_>, object: &Value) -> Flow {
    let (facts, id) = (chain.facts, object.id());
    let overdue = facts.since(object, "metadata.deletionTimestamp");
    if object.kind() == "Pod" && object.int("metadata.deletionGracePeriodSeconds") > 0 {
        super::lost_volume::check(facts, object.namespace(), super::pod::claims(object)).optional()?;
        let node = object.text("spec.nodeName");
        noting(
            if_broken(node::is_up(facts, node)),
            "Its pods stay Terminating until it confirms their end.",
        )?;
        if overdue.is_negative() {
            return waiting(
                id.clone(),
                format!("{id} is stopping; its grace period ends in {}.", span(overdue.abs())),
            )
            .end();
        }
        let event = facts.event(object, &["FailedKillPod", "FailedPreStopHook"])?;
        let step = broken(
            "not-stopped",
            id.clone(),
            format!("Node {node} has not stopped {id}, {} after its grace period.", span(overdue)),
        )
        .with(event.map(|event| event.text("message")))
        .fix("See isopod logs on that machine.");
        return progress::explain(chain, object, step)?.after(overdue).end();
    }
    if object.kind() == "Namespace" && !object.list("spec.finalizers").is_empty() {
        return namespace(chain, object);
    }
    let finalizers = object.texts("metadata.finalizers");
    let mut foreign = vec![];
    for finalizer in &finalizers {
        match *finalizer {
            "kubernetes.io/pvc-protection" => claim_users(chain, object)?,
            "kubernetes.io/pv-protection" if object["status"]["phase"] == "Bound" => {
                let claim = object.at("spec.claimRef");
                let claim = Object::new(CLAIM.name, Some(claim.text("namespace")), claim.text("name"));
                return broken(
                    "volume-bound",
                    id.clone(),
                    format!("{id} is deleted only after {claim}, which is bound to it."),
                )
                .fix("Delete the claim, if its data may go.")
                .end();
            }
            "foregroundDeletion" => dependents(chain, object)?,
            "kubernetes.io/pv-protection" | "orphan" | "batch.kubernetes.io/job-tracking" => {}
            other => foreign.push(other),
        }
    }
    let Some(first) = foreign.first() else {
        let evidence = (!finalizers.is_empty())
            .then(|| format!("It waits for the cluster's own finalizer {}.", list(&finalizers)));
        return waiting(id.clone(), format!("{id} has been in deletion for {}.", span(overdue)))
            .with(evidence)
            .lasting(overdue)
            .end();
    };
    let index = finalizers.iter().position(|finalizer| finalizer == first).unwrap_or_default();
    let patch = format!(r#"[{{"op":"remove","path":"/metadata/finalizers/{index}"}}]"#);
    let scope = in_namespace(object.namespace());
    let command = command!(
        "kubectl patch",
        object.kind().to_lowercase(),
        object.name(),
        ..scope,
        "--type=json -p",
        patch
    );
    let fix = format!("Start the controller that removes it. To skip its cleanup: {command}");
    let text =
        format!("The finalizer {} has held the deletion of {id} for {}.", list(foreign), span(overdue));
    broken("finalizer", id, text).fix(fix).after(overdue).end()
}

fn claim_users(chain: &mut Chain<'_>, claim: &Value) -> Flow {
    let Ok(decoded) = typed(claim) else { return Ok(()) };
    let pods = chain.facts.list(POD, claim.namespace())?.iter();
    let named = pods.filter(|pod| super::pod::claims(pod).any(|name| name == claim.name()));
    let users: Vec<&Value> =
        named.filter(|pod| typed(pod).is_ok_and(|pod| keeps_claim(&pod, &decoded))).collect();
    if users.is_empty() {
        return claim_borrowers(chain, claim);
    }
    if users.iter().all(|pod| pod.is_deleting()) {
        return noting(chain.worst(users, check), &format!("{} is deleted after it.", claim.id()));
    }
    let text = format!(
        "{} is deleted only when no pod uses it: {}.",
        claim.id(),
        list(users.iter().map(|pod| pod.id()))
    );
    broken("claim-in-use", claim.id(), text).fix("Delete these pods, or scale down their workload.").end()
}

fn claim_borrowers(chain: &Chain<'_>, claim: &Value) -> Flow {
    let borrows =
        |pod: &&Value| typed(pod).is_ok_and(|pod| borrows_claim(&pod, claim.namespace(), claim.name()));
    let Some(pod) = chain.facts.list_widely(POD, claim.namespace())?.iter().find(borrows) else {
        return Ok(());
    };

    let text =
        format!("{} is not deleted while the Compose project {} uses it.", claim.id(), pod.namespace());
    broken("claim-in-use", claim.id(), text)
        .fix("Stop that project. To keep the files, then undo the deletion with isopod undo.")
        .end()
}

fn dependents(chain: &mut Chain<'_>, owner: &Value) -> Flow {
    let blocks = |object: &&Value| {
        let mut owners = object.list("metadata.ownerReferences").iter();
        object.is_deleting() && owners.any(|r| r["uid"] == owner.uid() && r.flag("blockOwnerDeletion"))
    };
    // Each kind is followed only to those after it, so that owners that own each other end the search.
    let kinds = [REPLICA_SET, JOB, POD];
    let after = kinds.iter().position(|kind| kind.name == owner.kind()).map_or(0, |index| index + 1);
    for kind in &kinds[after..] {
        let objects = chain.facts.list(*kind, owner.namespace()).optional()?.unwrap_or_default();
        noting(
            chain.worst(objects.iter().filter(blocks), check),
            &format!("{} is deleted after it.", owner.id()),
        )?;
    }
    Ok(())
}

/// Follows what the namespace controller reports in its conditions.
fn namespace(chain: &mut Chain<'_>, namespace: &Value) -> Flow {
    let (facts, id) = (chain.facts, namespace.id());
    let note = format!("{id} is deleted after that.");
    let message = |kind| namespace.condition(kind, "True").map(|condition| condition.text("message"));
    if let Some(message) = message("NamespaceDeletionDiscoveryFailure") {
        let apis = facts.list(API_SERVICE, "").optional()?.unwrap_or_default();
        if_broken(chain.worst(apis, super::api_service))?;
        let text = format!("{id} cannot be emptied while an API does not answer.");
        return broken("api-unavailable", id, text).with([message]).end();
    }
    if let Some(message) = message("NamespaceDeletionContentFailure") {
        return noting(
            admission::refusal(chain, namespace, "Its contents cannot be deleted", message),
            &note,
        );
    }
    let remaining = message("NamespaceContentRemaining");
    for part in remaining.and_then(|message| between(message, ": ", "\n")).unwrap_or_default().split(", ") {
        let name = part.split(' ').next().unwrap_or_default().trim_end_matches('.');
        let kind = if name.is_empty() { None } else { super::kind(facts, name)? };
        let Some((kind, true)) = kind else { continue };
        let objects = facts.list(kind, namespace.name())?.iter().filter(|object| object.is_deleting());
        noting(if_broken(chain.branch().worst(objects, check)), &note)?;
    }
    let overdue = facts.since(namespace, "metadata.deletionTimestamp");
    let since = span(overdue);
    let foreign: Vec<&str> =
        namespace.texts("spec.finalizers").into_iter().filter(|f| *f != "kubernetes").collect();
    if !foreign.is_empty() {
        return broken(
            "finalizer",
            id.clone(),
            format!("The finalizer {} in the spec has held the deletion of {id} for {since}.", list(foreign)),
        )
        .fix("Start the controller that removes it.")
        .after(overdue)
        .end();
    }
    waiting(id.clone(), format!("{id} has been in deletion for {since}."))
        .with(remaining.into_iter().chain(message("NamespaceFinalizersRemaining")))
        .lasting(overdue)
        .end()
}
