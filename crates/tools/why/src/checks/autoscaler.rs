//! A HorizontalPodAutoscaler: its target, its metrics and its bounds.

use jiff::SignedDuration;
use serde_json::Value;

use super::workload;
use crate::chain::{Chain, broken, if_broken, noting, stopped, waiting};
use crate::facts::{Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{AUTOSCALER, WORKLOADS};
use crate::words::{count, list};

/// New pods have no usable metrics until they have been measured a few times.
const FIRST_METRICS: SignedDuration = SignedDuration::from_mins(3);

pub fn check(chain: &mut Chain<'_>, asked: &Value) -> Flow {
    let facts = chain.facts;
    // Version 1 has its metrics and conditions only in annotations.
    let scaler = facts.get(AUTOSCALER, asked.namespace(), asked.name())?.unwrap_or(asked);
    let id = scaler.id();
    let reference = scaler.at("spec.scaleTargetRef");
    let target = match WORKLOADS.into_iter().find(|kind| reference["kind"] == kind.name) {
        Some(kind) => facts.get(kind, scaler.namespace(), reference.text("name")).optional()?,
        None => None,
    };

    let Some(failure) =
        scaler.condition("AbleToScale", "False").or(scaler.condition("ScalingActive", "False"))
    else {
        return working(chain, scaler);
    };
    let target_id = scaler.beside(reference.text("kind"), reference.text("name"));
    let message = failure.text("message");
    let cannot =
        |why: &str| broken("autoscaler", id.clone(), format!("{id} cannot scale: {why}.")).with([message]);
    if let Some(Some(target)) = target {
        if let Some(lack) = missing_request(scaler, target).filter(|_| message.contains("missing request")) {
            return cannot(&lack)
                .fix("A utilization is a share of the request: set one in every container.")
                .end();
        }
        noting(
            if_broken(workload::check(&mut chain.branch(), target)),
            &format!("{id} cannot scale either."),
        )?;
    }

    let is_about_pods = failure.text("reason").contains("ResourceMetric");
    let step = match failure.text("reason") {
        "ScalingDisabled" => stopped(
            "scaled-to-zero",
            target_id.clone(),
            format!("{target_id} is scaled to 0, which turns {id} off."),
        ),
        "AmbiguousSelector" => {
            cannot("another autoscaler controls the same pods").fix("Keep one, with several metrics.")
        }
        "FailedGetScale" if target == Some(None) => cannot(&format!(
            "its target, {target_id}, does not exist"
        ))
        .fix(format!("Correct its scaleTargetRef. If the target was removed on purpose, delete {id}.")),
        "FailedGetScale" => cannot(&format!(
            "its target, {target_id} of apiVersion {:?}, has no scale",
            reference.text("apiVersion")
        ))
        .fix("Correct its scaleTargetRef."),
        _ if is_about_pods
            && (message.contains("no metrics returned") || message.contains("did not receive metrics"))
            && facts.since(failure, "lastTransitionTime") < FIRST_METRICS =>
        {
            let lack = target.flatten().and_then(|target| missing_request(scaler, target));
            waiting(id.clone(), format!("{id} waits for the first metrics of its pods."))
                .with(lack.map(|lack| format!("Note: {lack}.")))
        }
        "FailedGetPodsMetric" | "FailedGetObjectMetric" | "FailedGetExternalMetric" => {
            cannot("it does not get its custom or external metric")
                .fix("Such metrics need an adapter that serves them.")
        }
        reason => cannot(reason),
    };
    step.end()
}

fn missing_request(scaler: &Value, target: &Value) -> Option<String> {
    let mut metrics = scaler
        .list("spec.metrics")
        .iter()
        .filter(|metric| metric.text("resource.target.type") == "Utilization");
    metrics.find_map(|metric| {
        let resource = metric.text("resource.name");
        let lacks = |container: &&Value| {
            !container.at("resources.requests").has(resource)
                && !container.at("resources.limits").has(resource)
        };
        let names: Vec<&str> = target
            .list("spec.template.spec.containers")
            .iter()
            .filter(lacks)
            .map(|container| container.text("name"))
            .collect();
        (!names.is_empty())
            .then(|| format!("container {} of {} requests no {resource}", list(names), target.id()))
    })
}

fn working(chain: &mut Chain<'_>, scaler: &Value) -> Flow {
    let id = scaler.id();
    if !scaler.has("status.conditions") {
        return waiting(id.clone(), format!("{id} has not been evaluated yet.")).end();
    }

    let least = scaler.int("spec.minReplicas");
    let most = scaler.int("spec.maxReplicas");
    let replicas = count(scaler.int("status.desiredReplicas"), "replica");
    chain.ok(
        id.clone(),
        format!("{id} sets its target to {replicas} (minReplicas {least}, maxReplicas {most})"),
    );
    let held =
        scaler.condition("AbleToScale", "True").filter(|able| able.text("reason").ends_with("Stabilized"));
    for condition in scaler.condition("ScalingLimited", "True").into_iter().chain(held) {
        chain.note(condition.text("message"));
    }
    for (direction, behavior) in scaler.entries("spec.behavior") {
        if behavior["selectPolicy"] == "Disabled" {
            chain.note(format!("Its {direction} has the selectPolicy Disabled."));
        }
    }
    Ok(())
}
