//! Whether disruption budgets let a pod be evicted. Pure; `isopod why` explains drains with it.

use apimachinery::selector::LabelSelector;
use serde_json::Value;

use super::meta;

/// Evictions that a budget records before its controller must confirm some.
const DISRUPTED_PODS_MAX: usize = 2000;

#[derive(Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has ended or is being deleted, so no budget counts it again.
    Leaving,
    /// No budget counts it yet.
    Pending,
    /// Its budget decides.
    Guarded,
}

pub fn standing(pod: &Value) -> Standing {
    match pod["status"]["phase"].as_str().unwrap_or_default() {
        _ if meta::is_deleting(pod) => Standing::Leaving,
        "Succeeded" | "Failed" => Standing::Leaving,
        "Pending" | "" => Standing::Pending,
        _ => Standing::Guarded,
    }
}

/// What the eviction of a guarded pod costs.
#[derive(Debug, PartialEq)]
pub enum Charge<'a> {
    NoBudget,
    /// Nothing, while the pod is not ready.
    Unready,
    /// One disruption of this budget, unless it has a [`refusal`].
    To(&'a Value),
    /// It is refused, as all these budgets cover the pod.
    Ambiguous(Vec<&'a Value>),
}

/// `budgets` are those of the pod's namespace.
pub fn charge<'a>(pod: &Value, budgets: &'a [Value]) -> Charge<'a> {
    // An invalid selector covers no pod.
    let covers = |budget: &&Value| {
        LabelSelector::from_value(&budget["spec"]["selector"])
            .is_ok_and(|selector| selector.matches_map(&pod["metadata"]["labels"]))
    };
    let covering: Vec<&Value> = budgets.iter().filter(covers).collect();
    if covering.len() > 1 {
        return Charge::Ambiguous(covering);
    }
    let Some(&budget) = covering.first() else { return Charge::NoBudget };
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let is_ready = conditions.any(|c| c["type"] == "Ready" && c["status"] == "True");
    let (healthy, desired) = (count(budget, "currentHealthy"), count(budget, "desiredHealthy"));
    let always = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
    if !is_ready && (always || healthy >= desired && desired > 0) {
        Charge::Unready
    } else {
        Charge::To(budget)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The controller has not seen its latest change.
    Uncounted,
    /// The controller has not confirmed too many evictions.
    Unconfirmed,
    Exhausted {
        healthy: i64,
        desired: i64,
    },
}

/// Why a budget allows no disruption now.
pub fn refusal(budget: &Value) -> Option<Refusal> {
    if count(budget, "observedGeneration") < budget["metadata"]["generation"].as_i64().unwrap_or(0) {
        return Some(Refusal::Uncounted);
    }
    if budget["status"]["disruptedPods"].as_object().is_some_and(|pods| pods.len() > DISRUPTED_PODS_MAX) {
        return Some(Refusal::Unconfirmed);
    }
    let (healthy, desired) = (count(budget, "currentHealthy"), count(budget, "desiredHealthy"));
    (count(budget, "disruptionsAllowed") <= 0).then_some(Refusal::Exhausted { healthy, desired })
}

pub(super) fn count(budget: &Value, field: &str) -> i64 {
    budget["status"][field].as_i64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unready_pod_is_free_only_while_its_one_budget_is_met() {
        let budget = |healthy: i64, desired: i64| json!({"spec": {"selector": {}}, "status": {"currentHealthy": healthy, "desiredHealthy": desired}});
        let budgets = [budget(1, 1), budget(0, 1), budget(0, 0)];
        let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let unready = json!({});
        assert_eq!(charge(&ready, &[]), Charge::NoBudget);
        assert_eq!(charge(&ready, &budgets[..1]), Charge::To(&budgets[0]));
        assert_eq!(charge(&unready, &budgets[..1]), Charge::Unready);
        assert_eq!(charge(&unready, &budgets[1..2]), Charge::To(&budgets[1]));
        assert_eq!(charge(&unready, &budgets[2..]), Charge::To(&budgets[2]));
        assert_eq!(charge(&unready, &budgets), Charge::Ambiguous(budgets.iter().collect()));
    }

    #[test]
    fn a_budget_refuses_while_its_controller_is_behind_or_nothing_is_left() {
        let many: serde_json::Map<String, Value> =
            (0..=DISRUPTED_PODS_MAX).map(|n| (n.to_string(), Value::Null)).collect();
        for (status, want) in [
            (json!({"observedGeneration": 2, "disruptionsAllowed": 1}), None),
            (json!({"observedGeneration": 1, "disruptionsAllowed": 1}), Some(Refusal::Uncounted)),
            (
                json!({"observedGeneration": 2, "disruptionsAllowed": 1, "disruptedPods": many}),
                Some(Refusal::Unconfirmed),
            ),
            (
                json!({"observedGeneration": 2, "desiredHealthy": 3}),
                Some(Refusal::Exhausted { healthy: 0, desired: 3 }),
            ),
        ] {
            assert_eq!(refusal(&json!({"metadata": {"generation": 2}, "status": status})), want);
        }
    }
}
