//! Workloads: whether their controller can create pods, and what keeps those from running.

use std::cmp::Reverse;

use apimachinery::object::typed;
use erased::Sort;
use k8s_openapi::api::apps::v1::Deployment;
use kube_controller_manager::decisions::rollout_is_complete;
use serde_json::Value;
use terminal::command;

use super::{admission, jobs, pod, rollout};
use crate::answer::{Step, Verdict};
use crate::chain::{Chain, broken, stopped, waiting};
use crate::facts::{Facts, Flow, Stop};
use crate::json::{Json, Read};
use crate::kinds::{NODE, POD, REPLICA_SET};
use crate::words::{count, in_namespace, list};

const NO_PODS: &str = "Pods cannot be created";

/// The ReplicaSets of a Deployment, the newest first; a CronJob's latest Job; of any other workload, itself.
fn pod_owners<'a>(facts: &'a Facts, workload: &'a Value) -> Flow<Vec<&'a Value>> {
    if workload.kind() == "CronJob" {
        return Ok(jobs::runs(facts, workload)?.into_iter().take(1).collect());
    }
    if workload.kind() != "Deployment" {
        return Ok(vec![workload]);
    }
    let mut sets = facts.owned(REPLICA_SET, workload)?;
    sets.order_by_key(|set| Reverse(set.annotation("deployment.kubernetes.io/revision").parse::<u64>().ok()));
    Ok(sets)
}

/// A workload's pods. Those that tell most come first: of the newest revision, and not being deleted.
pub fn pods<'a>(chain: &Chain<'a>, workload: &Value) -> Flow<Vec<&'a Value>> {
    let listed = chain.facts.table(POD, workload.namespace());
    let owners = pod_owners(chain.facts, workload)?;
    listed?;

    let mut pods = Vec::new();
    for owner in owners {
        pods.extend(chain.facts.owned(POD, owner)?);
    }
    pods.order_by_key(|pod| pod.is_deleting());
    Ok(pods)
}

pub fn check(chain: &mut Chain<'_>, workload: &Value) -> Flow {
    let id = workload.id();
    if workload.flag("spec.suspend") {
        let command = command!(
            "kubectl patch",
            id.kind.to_lowercase(),
            id.name,
            ..in_namespace(workload.namespace()),
            r#"-p '{"spec":{"suspend":false}}'"#
        );
        return stopped("suspended", id.clone(), format!("{id} is suspended.")).fix(command).end();
    }
    match workload.kind() {
        "CronJob" => jobs::cron_job(chain, workload),
        "Job" => jobs::job(chain, workload),
        _ => replicas(chain, workload),
    }
}

/// Ends the chain if the controller's last attempt to create a pod failed.
pub fn creation(chain: &mut Chain<'_>, workload: &Value) -> Flow {
    let facts = chain.facts;
    let message = match workload.kind() {
        "Deployment" | "ReplicaSet" | "ReplicationController" => {
            let no_set =
                workload.condition("Progressing", "False").filter(|c| c["reason"] == "ReplicaSetCreateError");
            let owners = pod_owners(facts, workload)?;
            let failure = no_set.or_else(|| owners.first()?.condition("ReplicaFailure", "True"));
            failure.map(|condition| condition.text("message").to_owned())
        }
        _ => {
            let event = facts.event(workload, &["FailedCreate", "SuccessfulCreate"])?;
            event
                .filter(|event| event["reason"] == "FailedCreate")
                .map(|event| event.text("message").to_owned())
        }
    };
    message.map_or(Ok(()), |message| admission::refusal(chain, workload, NO_PODS, &message))
}

fn replicas(chain: &mut Chain<'_>, workload: &Value) -> Flow {
    let (id, status) = (workload.id(), workload.at("status"));
    let is_daemon = workload.kind() == "DaemonSet";
    let (wanted, ready, updated) = match is_daemon {
        true => (
            status.int("desiredNumberScheduled"),
            status.int("numberReady"),
            status.int("updatedNumberScheduled"),
        ),
        false => (workload.int("spec.replicas"), status.int("readyReplicas"), status.int("updatedReplicas")),
    };
    let is_seen = status.int("observedGeneration") >= workload.int("metadata.generation");
    let strategy = workload.at("spec.updateStrategy");
    let is_rolled_out = match workload.kind() {
        "Deployment" => typed::<Deployment>(workload)
            .is_ok_and(|d| d.status.as_ref().is_some_and(|s| rollout_is_complete(&d, s))),
        _ if strategy["type"] == "RollingUpdate" => {
            updated >= wanted - strategy.int("rollingUpdate.partition")
        }
        _ => true,
    };
    let is_complete = is_seen && is_rolled_out && ready >= wanted;
    if is_daemon && wanted == 0 && is_seen {
        return no_nodes(chain, workload);
    }
    if !is_daemon && wanted == 0 {
        let command = command!(
            "kubectl scale",
            format!("{}/{}", id.kind.to_lowercase(), id.name),
            ..in_namespace(workload.namespace()),
            "--replicas=1"
        );
        return stopped("scaled-to-zero", id.clone(), format!("{id} is scaled to 0.")).fix(command).end();
    }

    let mut pods = pods(chain, workload)?;
    evictions(chain, workload, &pods)?;
    if !chain.is_brief {
        // The pods are checked one after the other, and their events should come with one request.
        pods.iter().for_each(|pod| drop(chain.facts.events(pod)));
    }
    // Pods that have been replaced do not matter, but a StatefulSet's pod is replaced only once it is gone.
    pods.retain(|pod| !(pod::has_ended(pod) && !pod.is_deleting() || is_complete && pod.is_deleting()));
    let counts = match is_rolled_out || updated >= wanted || ready == 0 {
        true => format!("{id} has {ready} of {} ready", count(wanted, "pod")),
        false => format!("{id} has updated {updated} of {}, and has {ready} ready", count(wanted, "pod")),
    };
    let mut branch = chain.branch();
    let outcome = branch.worst(pods.iter().copied(), pod::check);
    let is_broken = matches!(&outcome, Err(Stop::End(step)) if step.cause.is_some());
    if !is_complete && !is_broken && !matches!(outcome, Err(Stop::Wanted)) {
        creation(chain, workload)?;
    }
    if let Err(Stop::End(step)) = outcome {
        chain.ok(
            id,
            format!(
                "{} has created {} (ready: {ready} of {wanted})",
                workload.id(),
                count(pods.len(), "pod")
            ),
        );
        chain.steps.extend(branch.steps);
        return stalled(workload, &pods, *step).end();
    }
    outcome?;
    if is_complete {
        chain.ok(id, counts);
        return rollout::check(chain, workload, &pods, wanted - updated);
    }
    if workload.flag("spec.paused") && is_seen {
        return broken("paused", id.clone(), format!("The rollout of {id} is paused."))
            .fix(command!(
                "kubectl rollout resume",
                format!("deployment/{}", id.name),
                ..in_namespace(workload.namespace())
            ))
            .end();
    }
    waiting(id, format!("{counts}; its controller is at work.")).end()
}

/// A pod that outgrows its own storage limit is replaced by one that will do the same.
fn evictions(chain: &Chain<'_>, workload: &Value, pods: &[&Value]) -> Flow {
    const RECENT_MINUTES: i64 = 10;
    let owners = pod_owners(chain.facts, workload)?;
    let evicted = pods.iter().find(|pod| {
        pod.text("status.reason") == "Evicted"
            && !pod.text("status.message").contains("The node ")
            && owners.first().is_some_and(|current| pod.is_controlled_by(current))
            && pod.condition("Ready", "False").is_some_and(|ready| {
                chain.facts.since(ready, "lastTransitionTime").as_mins() < RECENT_MINUTES
            })
    });
    evicted.map_or(Ok(()), |pod| pod::check(&mut chain.branch(), pod))
}

fn requests(pod: &Value) -> Vec<&Value> {
    pod.list("spec.containers").iter().map(|container| container.at("resources.requests")).collect()
}

/// Adds what the workload's controller makes of a pod that does not get ready.
fn stalled(workload: &Value, pods: &[&Value], step: Step) -> Step {
    let is_overdue =
        workload.condition("Progressing", "False").is_some_and(|c| c["reason"] == "ProgressDeadlineExceeded");
    if step.cause.is_none() && is_overdue {
        let step = Step { verdict: Verdict::Broken, cause: Some("progress-deadline"), ..step };
        return step.with(["The rollout has exceeded its progressDeadlineSeconds."]);
    }
    let has_ready_old_pod = pods
        .first()
        .is_some_and(|new| pods.iter().any(|old| pod::is_ready(old) && old.controller() != new.controller()));
    let lacks_room = matches!(
        step.cause,
        Some("insufficient-cpu" | "insufficient-memory" | "insufficient-resource" | "too-many-pods")
    );
    let is_same_size = pods.windows(2).all(|pair| requests(pair[0]) == requests(pair[1]));
    let is_exclusive =
        matches!(step.cause, Some("host-port" | "pod-anti-affinity" | "volume-in-use" | "port-in-use"));
    if has_ready_old_pod && (is_exclusive || lacks_room && is_same_size) {
        return step.fix("A rolling update keeps the old pod until the new one is ready. If the old one is in the way, use the strategy Recreate, or maxUnavailable: 1.");
    }

    let is_stale =
        |pod: &&&Value| pod.label("controller-revision-hash") != workload.text("status.updateRevision");
    match pods.iter().find(|pod| !pod::is_ready(pod) && !pod.is_deleting()).filter(is_stale) {
        Some(pod) if workload.kind() == "StatefulSet" && step.cause.is_some() => step
            .with([format!(
                "{} is of an earlier revision, and is not replaced while it is not ready.",
                pod.id()
            )])
            .fix(command!("kubectl delete pod", pod.name(), ..in_namespace(pod.namespace()))),
        _ => step,
    }
}

fn no_nodes(chain: &mut Chain<'_>, set: &Value) -> Flow {
    let (id, spec) = (set.id(), typed(set.at("spec.template.spec")).unwrap_or_default());
    // A DaemonSet may well wait for nodes of its kind.
    if chain.is_brief {
        return Ok(());
    }
    let nodes = chain.facts.list(NODE, "")?.iter();
    let selected: Vec<&Value> = nodes
        .filter(|node| typed(node).is_ok_and(|node| pod_rules::placement::selects(&spec, &node)))
        .collect();
    if selected.is_empty() {
        let selector =
            apimachinery::selector::LabelSelector::from_map(set.at("spec.template.spec.nodeSelector"));
        let what = if selector.requirements().is_empty() {
            "node affinity".into()
        } else {
            format!("nodeSelector {selector}")
        };
        return stopped(
            "node-selector",
            id.clone(),
            format!("{id} has no pods: no node matches its {what}."),
        )
        .end();
    }
    let taints = |node: &&Value| {
        let taints = node
            .list("spec.taints")
            .iter()
            .map(|taint| format!("{}:{}", taint.text("key"), taint.text("effect")));
        node.has("spec.taints").then(|| format!("{}: {}", node.name(), list(taints)))
    };
    match selected.iter().map(taints).collect::<Option<Vec<_>>>() {
        Some(taints) => broken(
            "taint",
            id.clone(),
            format!("{id} has no pods: it does not tolerate the taints of its nodes."),
        )
        .with(taints)
        .end(),
        None => waiting(id.clone(), format!("{id} has no pods yet.")).end(),
    }
}
