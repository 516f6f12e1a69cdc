//! A node's conditions, whether its kubelet can be reached, and what holds up its drain.

use kube_apiserver::registry::budgets::{self, Charge, Refusal, Standing};
use serde_json::Value;

use super::{attachment, deletion, lost_volume, pod};
use crate::answer::{Absence, Object, Step, Verdict};
use crate::chain::{Chain, broken, if_broken, noting, step, waiting};
use crate::facts::{Facts, Flow, Optional, Reply, Request, Stop};
use crate::json::{Json, Read};
use crate::kinds::{BUDGET, NODE, POD};
use crate::words::{count, list, span};

/// The cause for a node that gets no pod range, because all are in use.
pub const NO_POD_RANGE: &str = "no-pod-range";
/// The advice for a cluster that is short of pod ranges.
pub const MORE_POD_RANGES: &str = "Delete the Nodes of machines that are gone. --cluster-cidr cannot change, so more \
                                   nodes need a new cluster with a larger one, such as 10.128.0.0/11.";

pub fn check(chain: &mut Chain<'_>, node: &Value) -> Flow {
    let (facts, id) = (chain.facts, node.id());
    is_up(facts, node.name())?;
    attachment::check_back_in_service(node)?;
    has_room(facts, node.name())?;
    if !node.flag("spec.unschedulable") {
        chain.ok(id.clone(), format!("{id} is ready"));
        return kubelet(chain, node);
    }
    chain.ok(id.clone(), format!("{id} is ready, and cordoned"));
    drain(chain, node)?;
    kubelet(chain, node)
}

/// A node reports over its own connection, so it can be Ready while the API server cannot reach it.
fn kubelet(chain: &mut Chain<'_>, node: &Value) -> Flow {
    let port = node.int("status.daemonEndpoints.kubeletEndpoint.Port");
    if port == 0 {
        return Ok(());
    }

    let id = node.id();
    if let Some(Absence::Unreachable(failure)) = chain.facts.absent.get(node.name()) {
        return unreachable_kubelet(id, port, failure);
    }

    if chain.facts.has_tried_kubelets {
        return Ok(());
    }

    let failure = match chain.facts.ask(Request::Kubelet(node.name().to_owned()))? {
        Reply::Output(true, _) => {
            chain.ok(id, "The API server reaches its kubelet");
            return Ok(());
        }
        Reply::Output(false, failure) => failure.as_str(),
        Reply::TimedOut => "It did not answer in time.",
        // Few users may use nodes/proxy, and it refuses a node with a loopback address.
        _ => return Ok(()),
    };
    unreachable_kubelet(id, port, failure)
}

fn unreachable_kubelet(id: Object, port: i64, failure: &str) -> Flow {
    let text =
        format!("The kubelet of {id} is unreachable: logs, exec, port-forward and metrics fail there.");
    let fix = format!(
        "Check that the machine runs Isopod. If it does, upgrade its agent and let it connect to every server (its log names failed tunnels), or open its port {port} to them."
    );
    broken("kubelet-unreachable", id, text).with([failure]).fix(fix).end()
}

pub fn is_up(facts: &Facts, name: &str) -> Flow {
    let id = Object::new(NODE.name, None, name);
    let Some(node) = facts.get(NODE, "", name)? else {
        return broken("missing-node", id.clone(), format!("{id} does not exist."))
            .fix("If it was removed, its pods go in about a minute. Otherwise, correct the pod's nodeName.")
            .end();
    };

    check_not_merely_silent(facts, node)?;
    let silence = match node.condition("Ready", "Unknown") {
        Some(ready) => {
            Some(format!("stopped reporting {} ago", span(facts.since(ready, "lastTransitionTime"))))
        }
        None => facts.is_down(name).then(|| "does not answer".to_owned()),
    };
    if let Some(silence) = silence {
        return Step {
            since: silent_since(node),
            ..broken("node-down", id.clone(), format!("{id} {silence}."))
        }
        .with(attachment::held_by(node))
        .fix(format!(
            "Start the machine, or see isopod logs there. If it is gone for good: {}",
            lost_volume::removal(node)
        ))
        .end();
    }

    has_pod_range(facts, node)?;
    let fault = node.condition("Ready", "False").or(node.condition("NetworkUnavailable", "True"));
    match fault {
        Some(fault) => broken("node-not-ready", id.clone(), format!("{id} is not ready."))
            .with([fault.text("message")])
            .fix("See isopod logs on that machine.")
            .end(),
        None if node.condition("Ready", "True").is_none() => {
            waiting(id.clone(), format!("{id} has not reported yet.")).end()
        }
        None => Ok(()),
    }
}

/// When the node's condition began to say that it has stopped reporting.
pub fn silent_since(node: &Value) -> Option<jiff::Timestamp> {
    node.condition("Ready", "Unknown")?.time("lastTransitionTime")
}

/// Ends the chain if a node is not ready, and the controller has found no pod range for it.
fn has_pod_range(facts: &Facts, node: &Value) -> Flow {
    let works =
        node.condition("Ready", "True").is_some() && node.condition("NetworkUnavailable", "True").is_none();
    if works || node.has("spec.podCIDR") || facts.event(node, &["CIDRNotAvailable"])?.is_none() {
        return Ok(());
    }

    let id = node.id();
    broken(
        NO_POD_RANGE,
        id.clone(),
        format!("{id} cannot run pods: the cluster has no pod range left for it."),
    )
    .fix(MORE_POD_RANGES)
    .end()
}

/// Ends the chain if a node has stopped reporting its status, but still renews its Lease. Its machine runs then, and
/// must be neither started nor removed.
pub fn check_not_merely_silent(facts: &Facts, node: &Value) -> Flow {
    let Some(ready) = node.condition("Ready", "Unknown") else { return Ok(()) };
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}", node.name());
    let Some(lease) = facts.path(&path).optional()?.flatten() else { return Ok(()) };
    let Some(renewed) = lease.time("spec.renewTime") else { return Ok(()) };

    // The time in the Lease is from the node's clock, so only a renewal near the present counts.
    let (age, silence) = (facts.now.duration_since(renewed), facts.since(ready, "lastTransitionTime"));
    if age.as_secs().abs() >= lease.int("spec.leaseDurationSeconds") || age >= silence {
        return Ok(());
    }

    let id = node.id();
    broken(
        "node-not-ready",
        id.clone(),
        format!("{id} runs, but stopped reporting its status {} ago.", span(silence)),
    )
    .with(["It still renews its Lease, so its machine is on and reaches a server."])
    .fix("See isopod logs on that machine.")
    .end()
}

pub fn has_room(facts: &Facts, name: &str) -> Flow {
    let Some(node) = facts.get(NODE, "", name)? else { return Ok(()) };
    for (condition, cause, what, fix) in [
        (
            "DiskPressure",
            "disk-pressure",
            "disk space",
            "Free space on the disks of the kubelet and the runtime.",
        ),
        (
            "MemoryPressure",
            "memory-pressure",
            "memory",
            "Give the pods memory limits, or move some: see kubectl top pods -A",
        ),
        ("PIDPressure", "pid-pressure", "process IDs", "Stop the workload that makes so many processes."),
    ] {
        if let Some(pressure) = node.condition(condition, "True") {
            let since = span(facts.since(pressure, "lastTransitionTime"));
            let text = format!(
                "{} has been short of {what} for {since}: it evicts pods and refuses new ones.",
                node.id()
            );
            return broken(cause, node.id(), text).fix(fix).end();
        }
    }
    Ok(())
}

fn drain(chain: &mut Chain<'_>, node: &Value) -> Flow {
    let stays = |pod: &Value| {
        pod.controller().is_some_and(|owner| matches!(owner.text("kind"), "DaemonSet" | "Node"))
    };
    let all = chain.facts.pods_on(node.name())?.iter();
    let pods: Vec<&Value> =
        all.filter(|pod| pod.text("spec.nodeName") == node.name() && !stays(pod)).collect();
    chain.facts.prefetch([BUDGET], "")?;
    chain.worst(pods.iter().copied(), |chain, pod| match pod.is_deleting() {
        true => deletion::check(chain, pod),
        false => eviction(chain, pod),
    })?;
    let with = |flag: &str, what: &str, is: fn(&Value) -> bool| {
        let names: Vec<Object> =
            pods.iter().filter(|pod| !pod::has_ended(pod) && is(pod)).map(|pod| pod.id()).collect();
        (!names.is_empty()).then(|| format!("kubectl drain needs {flag} for {}: {what}", list(names)))
    };
    let notes = [
        with("--force", "nothing would replace it", |pod| pod.controller().is_none()),
        with("--delete-emptydir-data", "it has an emptyDir", |pod| {
            pod.list("spec.volumes").iter().any(|v| v.has("emptyDir"))
        }),
    ];
    let text = match pods.len() {
        0 => "It is drained".to_owned(),
        left => format!("No budget or finalizer holds its drain, with {} left", count(left, "pod")),
    };
    chain.steps.push(step(Verdict::Ok, node.id(), text).with(notes.into_iter().flatten()));
    Ok(())
}

/// Whether the pod could be evicted, by what the disruption controller has published for its budget.
fn eviction(chain: &mut Chain<'_>, pod: &Value) -> Flow {
    if budgets::standing(pod) != Standing::Guarded {
        return Ok(());
    }
    let facts = chain.facts;
    match budgets::charge(pod, facts.list(BUDGET, pod.namespace())?) {
        Charge::NoBudget | Charge::Unready => Ok(()),
        Charge::To(budget) => noting(allows(chain, budget), &format!("It holds {} on the node.", pod.id())),
        Charge::Ambiguous(covering) => {
            let names = list(covering.iter().map(|budget| budget.name()));
            broken(
                "overlapping-budgets",
                covering[0].id(),
                format!("{} cannot be evicted: it has the budgets {names}.", pod.id()),
            )
            .fix("Change their selectors so that each pod has one.")
            .end()
        }
    }
}

fn allows(chain: &mut Chain<'_>, budget: &Value) -> Flow {
    let (id, status) = (budget.id(), budget.at("status"));
    let (healthy, needed) = match budgets::refusal(budget) {
        None => return Ok(()),
        Some(Refusal::Uncounted) => {
            return waiting(id.clone(), format!("{id} has changed, and has not been counted again yet."))
                .end();
        }
        Some(Refusal::Unconfirmed) => {
            return waiting(id.clone(), format!("{id} has too many evictions that are not confirmed yet."))
                .end();
        }
        Some(Refusal::Exhausted { healthy, desired }) => (healthy, desired),
    };
    let text =
        format!("{id} allows no eviction: it needs {}, and has {healthy}.", count(needed, "ready pod"));
    let mut step = broken("disruption-budget", id, text);
    if let Some(failure) =
        budget.condition("DisruptionAllowed", "False").filter(|c| c["reason"] == "SyncFailed")
    {
        return step.with([failure.text("message")]).end();
    }
    if status.int("expectedPods") <= needed {
        return step.fix("Add a replica, or loosen the budget: as it is, no pod may ever go.").end();
    }
    let selector = budget.selector("spec.selector");
    let pods = chain.facts.list(POD, budget.namespace()).optional()?.unwrap_or_default();
    let unready = pods
        .iter()
        .filter(|pod| selector.matches_map(pod.labels()) && !pod::has_ended(pod) && !pod::is_ready(pod));
    match if_broken(chain.branch().worst(unready, pod::check)) {
        Err(Stop::End(cause)) => {
            step = step.with([format!("Another of its pods is not ready: {}", cause.text)])
        }
        other => other?,
    }
    step.fix("Get its other pods ready.").end()
}

pub fn budget(chain: &mut Chain<'_>, budget: &Value) -> Flow {
    allows(chain, budget)?;
    let selector = budget.selector("spec.selector");
    let pods = chain.facts.list(POD, budget.namespace())?.iter();
    chain.worst(pods.filter(|pod| selector.matches_map(pod.labels())), eviction)?;

    let allowed = count(budget.int("status.disruptionsAllowed"), "eviction");
    chain.ok(budget.id(), format!("{} allows {allowed}", budget.id()));
    Ok(())
}
