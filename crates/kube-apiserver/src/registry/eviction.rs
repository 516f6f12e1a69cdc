//! `pods/eviction`: deletion that respects disruption budgets.

use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::status::{Cause, Status};
use http::{Response, StatusCode};
use serde_json::{Value, json};

use super::delete::DeleteOptions;
use super::subresource::{connect, set_condition};
use super::write::Write;
use super::{Entry, Registry, meta, verbs};
use crate::encode::decoding::Shape;
use crate::http::call::Call;
use crate::http::{Body, respond};
use crate::interfaces::{Notes, Operation};

const VIOLATES: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

/// Deletes a pod when the disruption budgets over it allow.
pub async fn evict(
    registry: &Registry,
    entry: &Arc<Entry>,
    call: &mut Call,
) -> Result<Response<Body>, Status> {
    let mut eviction = call.decode(Shape::builtin("policy", "v1", "Eviction")).await?;
    let user = call.user.clone();
    let (namespace, name) = (call.info.namespace.clone(), call.info.name.clone());
    let said = meta::text(&eviction, "name");
    if said != name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object"));
    }
    verbs::check_namespace(&call.info, &eviction)?;
    if eviction["deleteOptions"]["ignoreStoreReadErrorWithClusterBreakingPotential"] == true {
        let path = apimachinery::field_path::Path::new("deleteOptions")
            .child("ignoreStoreReadErrorWithClusterBreakingPotential");
        let why = "can not be set for pod eviction, try after removing the option";
        let error = apimachinery::status::FieldError::invalid(&path, true, why);
        return Err(Status::invalid("Eviction", "policy", &name, vec![error]));
    }
    let mut write = call.write(registry, entry, &user, "eviction")?;
    let mut options = DeleteOptions::from_value(&eviction["deleteOptions"])?;
    write.dry_run |= options.dry_run;
    let admitted = connect(&mut write, Operation::Create, &namespace, &name, "Eviction", &mut eviction).await;
    call.absorb(&mut write);
    admitted?;
    let cache = registry.cache_of(entry)?;
    let pod = registry
        .read(cache, &entry.key(&namespace, &name))
        .await?
        .ok_or_else(|| Status::not_found("pods", "", &name))?;
    let pod = pod.to_value().map_err(Status::internal)?;
    options.check_preconditions(entry, &pod)?;
    // A pod that takes over the name meanwhile is not meant.
    options.uid = Some(meta::text(&pod, "uid").to_owned());
    let free = ignores_budgets(&pod);
    if !free {
        take_from_budget(registry, &write, &namespace, &name, &pod).await?;
    }
    let marked = write
        .amend(&namespace, &name, &|pod| {
            options.check_preconditions(entry, pod)?;
            if free && !ignores_budgets(pod) {
                // It has started meanwhile; the next attempt counts it.
                return Err(Status::too_many_requests(VIOLATES, 1));
            }
            if meta::is_deleting(pod) {
                return Ok(false);
            }
            set_condition(
                pod,
                json!({"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI",
                    "message": "Eviction API: evicting", "lastProbeTime": null,
                    "lastTransitionTime": registry.clock.now_rfc3339()}),
            );
            Ok(true)
        })
        .await?;
    if let Some(version) = &mut options.resource_version {
        *version = marked.resource_version.to_string();
    }
    // Admission has seen the eviction; it does not see a deletion as well.
    write.policy = None;
    write.delete(&namespace, &name, &options).await?;
    let success = respond::status_value(&Status { code: 201, ..Status::success() });
    Ok(respond::value(StatusCode::CREATED, &success, call.accept(false)?))
}

fn ignores_budgets(pod: &Value) -> bool {
    let phase = pod["status"]["phase"].as_str().unwrap_or_default();
    matches!(phase, "Succeeded" | "Failed" | "Pending" | "") || meta::is_deleting(pod)
}

fn blocked(detail: String) -> Status {
    let mut status = Status::too_many_requests(VIOLATES, 0);
    let cause = Cause { reason: "DisruptionBudget".to_owned(), message: detail, field: String::new() };
    status.details.get_or_insert_default().causes.push(cause);
    status
}

/// Counts one disruption against the budget that covers the pod.
async fn take_from_budget(
    registry: &Registry,
    write: &Write<'_>,
    namespace: &str,
    name: &str,
    pod: &Value,
) -> Result<(), Status> {
    let table = registry.table.load_full();
    let Some(budgets) = table.find("policy", "v1", "poddisruptionbudgets") else { return Ok(()) };
    let all = registry.cache_of(budgets)?.snapshot(&format!("{namespace}/"), None).items;
    let mut covering = Vec::new();
    for budget in all {
        let value = budget.to_value().map_err(Status::internal)?;
        let selector = LabelSelector::from_value(&value["spec"]["selector"]).map_err(Status::internal)?;
        if selector.matches_map(&pod["metadata"]["labels"]) {
            covering.push(value);
        }
    }
    match covering.as_slice() {
        [] => return Ok(()),
        [_] => {}
        _ => {
            return Err(Status::internal(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
            ));
        }
    }
    let budget = meta::text(&covering[0], "name").to_owned();
    let ready = pod["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|c| c["type"] == "Ready" && c["status"] == "True");
    let now = registry.clock.now_rfc3339();
    let budget_write = Write {
        registry,
        entry: budgets,
        subresource: "status",
        user: write.user,
        policy: None,
        dry_run: write.dry_run,
        manager: write.manager.clone(),
        options: Value::Null,
        notes: Notes::default(),
    };
    budget_write
        .amend(namespace, &budget, &|stored| {
            let status = &stored["status"];
            let number = |field: &str| status[field].as_i64().unwrap_or(0);
            let always = stored["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
            let healthy_enough =
                number("currentHealthy") >= number("desiredHealthy") && number("desiredHealthy") > 0;
            if !ready && (always || healthy_enough) {
                return Ok(false);
            }
            if number("observedGeneration") < stored["metadata"]["generation"].as_i64().unwrap_or(0) {
                let why = format!("The disruption budget {budget} is still being processed by the server.");
                return Err(blocked(why).retry_after(10));
            }
            if number("disruptionsAllowed") <= 0 {
                return Err(blocked(format!(
                    "The disruption budget {budget} needs {} healthy pods and has {} currently",
                    number("desiredHealthy"),
                    number("currentHealthy")
                )));
            }
            let allowed = number("disruptionsAllowed") - 1;
            stored["status"]["disruptionsAllowed"] = allowed.into();
            stored["status"]["disruptedPods"][name] = now.as_str().into();
            Ok(true)
        })
        .await?;
    Ok(())
}
