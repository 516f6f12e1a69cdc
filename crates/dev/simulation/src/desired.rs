//! What must hold some time after the last fault: everything is as its spec asks, and statuses tell the truth.
//!
//! Endpoints match the ready pods, no IPAddress outlives its Service, and no custom resource outlives its CRD. A
//! StatefulSet's foreground deletion may still be waiting for the claim of an orphaned pod.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::invariants::TRACKING;
use crate::object::{Object, items, number, text};
use crate::state::State;

/// The error names the first object that is not as desired.
pub fn check(state: &State) -> Result<()> {
    let ledgers =
        state.all("Ledger").map(|ledger| (ledger.uid().to_owned(), ledger.metadata.annotations.len()));

    // Pods come last: the fault of a workload says more than that of its pod.
    let (pods, others): (Vec<_>, Vec<_>) = state.everything().partition(|object| object.kind == "Pod");
    others
        .iter()
        .chain(&pods)
        .try_for_each(|object| check_object(state, object).with_context(|| object.to_string()))?;
    equal("the operator's cache", &state.operator_cache, &ledgers.collect())
}

/// With a limit for each index, a failed pod is the record of its index's failures until it is replaced, which a
/// suspended Job does not do.
fn awaits_its_replacement(state: &State, pod: &Object) -> bool {
    let Some(job) = pod.controller().and_then(|owner| state.owner(pod, owner)) else { return false };
    pod.phase() == "Failed"
        && pod.has_finalizer(TRACKING)
        && !job.spec["backoffLimitPerIndex"].is_null()
        && job.spec["suspend"] == true
        && !job.is_finished()
}

/// A user who turns from orphaning to deleting in the foreground may come when a set has let go of a pod, but not yet of
/// its claim. The set then waits for the claim, and the claim for a pod that nobody deletes.
fn awaits_an_orphans_claim(state: &State, set: &Object) -> bool {
    let has_orphan = |claim: &Object| {
        state.all("Pod").any(|pod| pod.uses_claim(claim.name()) && pod.controller().is_none())
    };
    let claims = state.controlled_by("PersistentVolumeClaim", set);
    set.has_finalizer("foregroundDeletion")
        && claims.iter().any(|claim| claim.is_deleting() && has_orphan(claim))
}

fn check_object(state: &State, object: &Object) -> Result<()> {
    if awaits_its_replacement(state, object) {
        return Ok(());
    }
    if object.is_deleting() {
        let is_in_use = object.kind == "PersistentVolumeClaim"
            && state.all("Pod").any(|pod| pod.uses_claim(object.name()) && !pod.node().is_empty());
        ensure!(
            is_in_use || awaits_an_orphans_claim(state, object),
            "its deletion does not end; finalizers: {:?}",
            object.metadata.finalizers
        );
        return Ok(());
    }
    for reference in &object.metadata.owner_references {
        ensure!(
            state.owner(object, reference).is_some(),
            "its owner {} {} is gone",
            reference.kind,
            reference.name
        );
    }
    match object.kind.as_str() {
        "Deployment" => deployment(state, object),
        "ReplicaSet" => replicas(state.controlled_by("Pod", object), object),
        "StatefulSet" => stateful_set(state, object),
        "DaemonSet" => daemon_set(state, object),
        "Job" => job(state, object),
        "CronJob" => cron_job(state, object),
        "Pod" => pod(state, object),
        "PodDisruptionBudget" => budget(state, object),
        "Service" => service(state, object),
        "IPAddress" => address(state, object),
        "CustomResourceDefinition" => {
            object.condition("Established").map(drop).context("it is not established")
        }
        "Ledger" | "Widget" => custom_object(state, object),
        "Endpoints" => state.named("Service", object.name()).map(drop).context("its Service is gone"),
        "PersistentVolumeClaim" | "PersistentVolume" => equal("the phase", object.phase(), "Bound"),
        "Node" => equal("the taints", items(&object.spec["taints"]), &[]),
        _ => Ok(()),
    }
}

fn equal<T: PartialEq + std::fmt::Debug>(what: &str, found: T, wanted: T) -> Result<()> {
    ensure!(found == wanted, "{what}: {found:?} instead of {wanted:?}");
    Ok(())
}

fn statuses(object: &Object, fields: &[&str], wanted: i64) -> Result<()> {
    fields.iter().try_for_each(|field| equal(field, number(&object.status[field]), wanted))
}

fn active(mut pods: Vec<&Arc<Object>>) -> Vec<&Arc<Object>> {
    pods.retain(|pod| pod.is_active());
    pods
}

/// The pods are of the workload's present template.
fn current(pods: &[&Arc<Object>], workload: &Object) -> Result<()> {
    ensure!(workload.is_observed(), "its generation is not observed");
    pods.iter().try_for_each(|pod| equal(pod.name(), pod.image(), workload.image()))
}

fn replicas(pods: Vec<&Arc<Object>>, workload: &Object) -> Result<()> {
    let pods = active(pods);
    equal("pods", pods.len() as i64, workload.replicas())?;
    current(&pods, workload)?;
    statuses(workload, &["replicas", "readyReplicas", "availableReplicas"], workload.replicas())
}

fn deployment(state: &State, deployment: &Object) -> Result<()> {
    if deployment.spec["paused"] == true {
        return statuses(deployment, &["replicas"], active(state.pods_of(deployment)).len() as i64);
    }
    replicas(state.pods_of(deployment), deployment)?;
    statuses(deployment, &["updatedReplicas"], deployment.replicas())
}

fn stateful_set(state: &State, set: &Object) -> Result<()> {
    replicas(state.pods_of(set), set)?;
    equal("currentRevision", &set.status["currentRevision"], &set.status["updateRevision"])?;
    let goes_with_set = set.spec["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] == "Delete";
    for ordinal in 0..set.replicas() {
        let name = format!("{}-{ordinal}", set.name());
        ensure!(
            state.named("Pod", &name).is_some_and(|pod| pod.is_controlled_by(set.uid())),
            "it lacks {name}"
        );
        for template in items(&set.spec["volumeClaimTemplates"]) {
            let name = format!("{}-{name}", text(&template["metadata"]["name"]));
            let claim =
                state.named("PersistentVolumeClaim", &name).with_context(|| format!("it lacks {name}"))?;
            let owners: Vec<&str> =
                claim.metadata.owner_references.iter().map(|owner| owner.uid.as_str()).collect();
            if !claim.is_deleting() {
                equal(
                    &format!("the owners of {name}"),
                    owners,
                    goes_with_set.then(|| set.uid()).into_iter().collect(),
                )?;
            }
        }
    }
    Ok(())
}

fn daemon_set(state: &State, set: &Object) -> Result<()> {
    let pods = active(state.pods_of(set));
    let mut served: Vec<&str> = pods.iter().map(|pod| pod.node()).collect();
    served.sort_unstable();
    equal("the nodes of its pods", served, state.all("Node").map(|node| node.name()).collect())?;
    current(&pods, set)?;
    statuses(set, &["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"], pods.len() as i64)
}

fn job(state: &State, job: &Object) -> Result<()> {
    ensure!(
        job.is_finished() || job.condition("Suspended").is_some(),
        "it is neither finished nor suspended"
    );
    ensure!(job.is_finished() || job.spec["suspend"] == true, "it is not resumed");
    equal("active pods", active(state.controlled_by("Pod", job)).len(), 0)?;
    statuses(job, &["active", "ready", "terminating"], 0)?;
    for outcome in ["succeeded", "failed"] {
        equal("uncounted pods", items(&job.status["uncountedTerminatedPods"][outcome]), &[])?;
    }
    let (succeeded, completions) = (number(&job.status["succeeded"]), number(&job.spec["completions"]));
    ensure!(job.condition("Complete").is_none() || succeeded >= completions, "it is complete too early");
    Ok(())
}

fn cron_job(state: &State, cron_job: &Object) -> Result<()> {
    equal("active Jobs", items(&cron_job.status["active"]), &[])?;
    let jobs = state.controlled_by("Job", cron_job);
    let completed = jobs.iter().filter(|job| job.condition("Complete").is_some()).count() as i64;
    ensure!(
        completed <= number(&cron_job.spec["successfulJobsHistoryLimit"]),
        "it keeps {completed} completed Jobs"
    );
    Ok(())
}

fn pod(state: &State, pod: &Object) -> Result<()> {
    ensure!(!pod.has_finalizer(TRACKING), "it is still tracked");
    ensure!(pod.has_ended() || pod.is_healthy(), "it is not ready: {}", pod.status["conditions"]);
    ensure!(state.named("Node", pod.node()).is_some() || pod.node().is_empty(), "its node is gone");
    Ok(())
}

fn budget(state: &State, budget: &Object) -> Result<()> {
    ensure!(budget.is_observed(), "its generation is not observed");
    let pods = state.selected_by(budget);
    let healthy = pods.iter().filter(|pod| pod.is_healthy()).count() as i64;
    let wanted = budget.spec["minAvailable"].as_i64().unwrap_or_else(|| {
        let mut workloads: Vec<&Object> = pods.iter().map(|pod| state.workload_of(pod)).collect();
        workloads.sort_by_key(|workload| workload.uid());
        workloads.dedup_by_key(|workload| workload.uid().to_owned());
        let expected: i64 = workloads.iter().map(|workload| workload.replicas()).sum();
        (expected - number(&budget.spec["maxUnavailable"])).max(0)
    });
    statuses(budget, &["currentHealthy"], healthy)?;
    statuses(budget, &["desiredHealthy"], wanted)?;
    let expects_pods = number(&budget.status["expectedPods"]) > 0;
    statuses(budget, &["disruptionsAllowed"], if expects_pods { (healthy - wanted).max(0) } else { 0 })
}

fn custom_object(state: &State, object: &Object) -> Result<()> {
    let mut definitions = state.all("CustomResourceDefinition");
    ensure!(definitions.any(|crd| crd.spec["names"]["kind"] == object.kind), "its CRD is gone");
    Ok(())
}

fn address(state: &State, address: &Object) -> Result<()> {
    let service =
        state.named("Service", text(&address.spec["parentRef"]["name"])).context("its Service is gone")?;
    equal("the cluster IP of its Service", text(&service.spec["clusterIP"]), address.name())
}

fn service(state: &State, service: &Object) -> Result<()> {
    let address = text(&service.spec["clusterIP"]);
    ensure!(
        matches!(address, "" | "None") || state.named("IPAddress", address).is_some(),
        "it has no IPAddress"
    );
    if service.spec["selector"].is_null() {
        return Ok(());
    }

    let endpoint = |address: &Value, ports: &Value| format!("{}:{}", text(address), ports[0]["port"]);
    let sorted = |mut endpoints: Vec<String>| {
        endpoints.sort();
        endpoints
    };
    let port = &service.spec["ports"][0]["targetPort"];
    let ready = state.selected_by(service).into_iter().filter(|pod| pod.is_healthy());
    let wanted = sorted(ready.map(|pod| format!("{}:{port}", text(&pod.status["podIP"]))).collect());

    let subsets = items(&state.named("Endpoints", service.name()).context("it has no Endpoints")?.subsets);
    let found =
        subsets.iter().flat_map(|s| items(&s["addresses"]).iter().map(|a| endpoint(&a["ip"], &s["ports"])));
    equal("its Endpoints", &sorted(found.collect()), &wanted)?;

    let mut found = Vec::new();
    for slice in
        state.all("EndpointSlice").filter(|slice| slice.label("kubernetes.io/service-name") == service.name())
    {
        // All pods are ready by now, so an endpoint that is not is wrong, too.
        for entry in items(&slice.endpoints) {
            ensure!(entry["conditions"]["ready"] == true, "{slice} has an endpoint that is not ready");
            found.push(endpoint(&entry["addresses"][0], &slice.ports));
        }
    }
    equal("its EndpointSlices", sorted(found), wanted)
}
