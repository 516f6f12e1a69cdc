//! `pods/eviction`: deletion that respects disruption budgets.

use std::sync::Arc;

use apimachinery::status::{Cause, Status};
use http::{Response, StatusCode};
use serde_json::{Value, json};

use super::budgets::{self, Refusal, Standing};
use super::delete::DeleteOptions;
use super::subresource::{connect, set_condition};
use super::write::{OwnedWrite, Write};
use super::{Entry, Registry, meta, uninterrupted, verbs};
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
    write.dry_run |= DeleteOptions::from_value(&eviction["deleteOptions"])?.dry_run;
    let admitted = connect(&mut write, Operation::Create, &namespace, &name, "Eviction", &mut eviction).await;
    call.absorb(&mut write);
    admitted?;
    let mut options = DeleteOptions::from_value(&eviction["deleteOptions"])?;
    write.dry_run |= options.dry_run;

    loop {
        let pod = registry.read(registry.cache_of(entry)?, &entry.key(&namespace, &name)).await?;
        let pod = pod.ok_or_else(|| Status::not_found("pods", "", &name))?;
        let pod = pod.to_value().map_err(Status::internal)?;
        options.check_preconditions(entry, &pod)?;
        // A pod that takes over the name meanwhile is not meant.
        options.uid = Some(meta::text(&pod, "uid").to_owned());

        // A budget that is charged for a pod that stays would block all evictions for minutes.
        let owned = OwnedWrite::new(&write)?;
        let options = options.clone();
        let evicting = async move { attempt(&mut owned.resume(), &pod, options).await };
        if uninterrupted::run(Box::pin(evicting)).await? {
            let success = respond::status_value(&Status { code: 201, ..Status::success() });
            return Ok(respond::value(StatusCode::CREATED, &success, call.accept(false)?));
        }
    }
}

/// Evicts the pod as it was read. False if it has changed since, and must be judged again.
async fn attempt(write: &mut Write<'_>, pod: &Value, mut options: DeleteOptions) -> Result<bool, Status> {
    let (entry, registry) = (write.entry, write.registry);
    let (namespace, name) = (meta::text(pod, "namespace"), meta::text(pod, "name"));
    let exempt = match budgets::standing(pod) {
        Standing::Leaving => false,
        Standing::Pending => true,
        Standing::Guarded => {
            take_from_budget(registry, write, namespace, name, pod).await? == Charge::Unready
        }
    };
    // A pod that is exempt only because it is not ready may become ready at any time.
    let pinned = exempt && options.resource_version.is_none();
    if pinned {
        options.resource_version = Some(meta::text(pod, "resourceVersion").to_owned());
    }
    let mark = |pod: &mut Value| {
        options.check_preconditions(entry, pod)?;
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
    };
    let marked = write.amend(namespace, name, &mark).await;
    let deleted = match marked {
        Ok(marked) => {
            if let Some(version) = &mut options.resource_version {
                *version = marked.resource_version.to_string();
            }
            write.delete(namespace, name, &options).await.map(drop)
        }
        Err(status) => Err(status),
    };
    match deleted {
        Err(status) if pinned && status.code == 409 => Ok(false),
        other => other.map(|()| true),
    }
}

/// What an eviction has cost.
#[derive(PartialEq)]
enum Charge {
    NoBudget,
    /// Nothing, while the pod is not ready.
    Unready,
    Counted,
}

fn blocked(detail: String) -> Status {
    caused_by_budget(Status::too_many_requests(VIOLATES, 0), detail)
}

fn caused_by_budget(mut status: Status, detail: String) -> Status {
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
) -> Result<Charge, Status> {
    let table = registry.table.load_full();
    let Some(entry) = table.find("policy", "v1", "poddisruptionbudgets") else {
        return Ok(Charge::NoBudget);
    };
    let mut all = Vec::new();
    for budget in registry.list_all(entry, namespace).await? {
        all.push(budget.to_value().map_err(Status::internal)?);
    }
    let budget = match budgets::charge(pod, &all) {
        budgets::Charge::NoBudget => return Ok(Charge::NoBudget),
        budgets::Charge::Unready => return Ok(Charge::Unready),
        budgets::Charge::To(budget) => meta::text(budget, "name").to_owned(),
        budgets::Charge::Ambiguous(_) => {
            return Err(Status::internal(
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
            ));
        }
    };
    let now = registry.clock.now_rfc3339();
    let budget_write = Write {
        registry,
        entry,
        subresource: "status",
        user: write.user,
        impersonator: write.impersonator.clone(),
        policy: None,
        dry_run: write.dry_run,
        manager: write.manager.clone(),
        change: write.change.clone(),
        options: Value::Null,
        notes: Notes::default(),
    };
    budget_write
        .amend(namespace, &budget, &|stored| {
            match budgets::refusal(stored) {
                Some(Refusal::Uncounted) => {
                    let why = format!("The disruption budget {budget} is still being processed by the server.");
                    return Err(blocked(why).retry_after(10));
                }
                Some(Refusal::Unconfirmed) => {
                    let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
                    let status = Status::forbidden("poddisruptionbudget", "policy", &budget, why);
                    let detail = format!("The disruption budget {budget} has too many unconfirmed evictions");
                    return Err(caused_by_budget(status, detail));
                }
                Some(Refusal::Exhausted { healthy, desired }) => {
                    return Err(blocked(format!(
                        "The disruption budget {budget} needs {desired} healthy pods and has {healthy} currently"
                    )));
                }
                None => {}
            }
            let allowed = budgets::count(stored, "disruptionsAllowed") - 1;
            stored["status"]["disruptionsAllowed"] = allowed.into();
            stored["status"]["disruptedPods"][name] = now.as_str().into();
            Ok(true)
        })
        .await?;
    Ok(Charge::Counted)
}

#[cfg(test)]
mod tests {
    use apimachinery::user::UserInfo;

    use super::*;
    use crate::registry::testing::{lagging_registry, put};

    #[tokio::test]
    async fn budgets_and_pods_count_as_they_are_in_the_store() {
        let (registry, _data) = lagging_registry();
        let (table, user) = (registry.table.load_full(), UserInfo::default());
        let pods = table.find_any("", "pods").unwrap();
        let mut write = Write::own(&registry, pods, &user);
        let budget = json!({"metadata": {"namespace": "n", "name": "b"},
            "spec": {"selector": {}, "unhealthyPodEvictionPolicy": "AlwaysAllow"}, "status": {"disruptionsAllowed": 0}});
        put(&registry, "policy", "poddisruptionbudgets", budget).await;
        let pod = json!({"metadata": {"namespace": "n", "name": "p"}, "spec": {},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        let pod = put(&registry, "", "pods", pod).await;
        assert_eq!(attempt(&mut write, &pod, DeleteOptions::default()).await.unwrap_err().code, 429);

        for status in [json!({"phase": "Running"}), json!({"phase": "Pending"})] {
            let mut earlier = pod.clone();
            earlier["status"] = status;
            meta::set(&mut earlier, "resourceVersion", "1");
            assert!(!attempt(&mut write, &earlier, DeleteOptions::default()).await.unwrap());
        }
        let stored = registry.read(registry.cache_of(pods).unwrap(), "n/p").await.unwrap().unwrap();
        assert_eq!(Some(stored.resource_version), meta::resource_version(&pod));
    }

    #[tokio::test]
    async fn a_budget_with_an_invalid_selector_covers_no_pod() {
        let (registry, _data) = lagging_registry();
        let (table, user) = (registry.table.load_full(), UserInfo::default());
        let write = Write::own(&registry, table.find_any("", "pods").unwrap(), &user);
        let budget = json!({"metadata": {"namespace": "n", "name": "b"},
            "spec": {"selector": {"matchExpressions": [{"key": "a", "operator": "Near"}]}}});
        put(&registry, "policy", "poddisruptionbudgets", budget).await;
        let charge = take_from_budget(&registry, &write, "n", "p", &json!({})).await.unwrap();
        assert!(charge == Charge::NoBudget);
    }

    #[tokio::test]
    async fn only_eviction_and_deletion_may_grow_a_pod_beyond_the_size_limit() {
        let (registry, _data) = lagging_registry();
        let (table, user) = (registry.table.load_full(), UserInfo::default());
        let mut write = Write::own(&registry, table.find_any("", "pods").unwrap(), &user);
        write.dry_run = true;
        put(&registry, "", "pods", json!({"metadata": {"namespace": "n", "name": "p"}, "spec": {}})).await;
        for (subresource, deletes, want) in
            [("binding", false, Some(413)), ("eviction", false, None), ("", true, None)]
        {
            write.subresource = subresource;
            let grow = |pod: &mut Value| -> Result<bool, Status> {
                pod["metadata"]["annotations"] = json!({"a": "x".repeat(4 << 20)});
                if deletes {
                    meta::set(pod, "deletionTimestamp", "2020-01-01T00:00:00Z");
                }
                Ok(true)
            };
            assert_eq!(write.amend("n", "p", &grow).await.err().map(|status| status.code), want);
        }
    }
}
