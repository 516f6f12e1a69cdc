//! The status of DeviceTaintRules: the evictions that they cause or would cause.

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

pub(super) const CONDITION: &str = "EvictionInProgress";

/// The counts reported in a rule's condition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// Pods that must be evicted, or would be with the effect NoExecute, and their namespaces.
    pub pods: usize,
    pub namespaces: usize,
    /// Selected devices in slices and in claims; counted for rules without effect.
    pub published: usize,
    pub allocated: usize,
    /// Pods that this process evicted because of the rule.
    pub evicted: usize,
}

fn count(n: usize, one: &str, more: &str) -> String {
    if n == 1 { format!("1 {one}") } else { format!("{n} {more}") }
}

pub(super) fn condition(rule: &DeviceTaintRule, counts: Counts, now: Timestamp) -> Condition {
    let Counts { pods, namespaces, published, allocated, evicted } = counts;
    let places = count(namespaces, "namespace", "different namespaces");
    let (status, reason, mut message) = match rule.spec.taint.effect.as_str() {
        "NoExecute" if pods > 0 => {
            let pods = count(pods, "pod needs", "pods need");
            ("True", "PodsPendingEviction", format!("{pods} to be evicted in {places}."))
        }
        "NoExecute" if evicted > 0 => ("False", "Completed", String::new()),
        "NoExecute" => ("False", "NotStarted", String::new()),
        "None" => {
            let published = count(published, "published device", "published devices");
            let allocated = count(allocated, "allocated device", "allocated devices");
            let pods = count(pods, "pod", "pods");
            let text = format!(
                "{published} selected. {allocated} selected. {pods} would be evicted in {places} if the effect was \
                 NoExecute. This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
            );
            ("False", "NoEffect", text)
        }
        _ => ("False", "OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
    };
    if evicted > 0 {
        let pods = count(evicted, "pod", "pods");
        let space = if message.is_empty() { "" } else { " " };
        message.push_str(&format!("{space}{pods} evicted since starting the controller."));
    }
    Condition {
        type_: CONDITION.into(),
        status: status.into(),
        reason: reason.into(),
        message,
        observed_generation: rule.metadata.generation,
        last_transition_time: Time(now),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rule_condition_reports_eviction_counts() {
        let none = Counts::default();
        for (effect, counts, want) in [
            ("NoExecute", none, ("False", "NotStarted", "")),
            (
                "NoExecute",
                Counts { pods: 1, namespaces: 1, ..none },
                ("True", "PodsPendingEviction", "1 pod needs to be evicted in 1 namespace."),
            ),
            (
                "NoExecute",
                Counts { pods: 3, namespaces: 2, evicted: 1, ..none },
                (
                    "True",
                    "PodsPendingEviction",
                    "3 pods need to be evicted in 2 different namespaces. 1 pod evicted since starting the controller.",
                ),
            ),
            (
                "NoExecute",
                Counts { evicted: 2, ..none },
                ("False", "Completed", "2 pods evicted since starting the controller."),
            ),
            ("NoSchedule", none, ("False", "OtherEffect", "Eviction only happens for the NoExecute effect.")),
            (
                "None",
                Counts { pods: 1, namespaces: 1, published: 4, allocated: 1, ..none },
                (
                    "False",
                    "NoEffect",
                    "4 published devices selected. 1 allocated device selected. 1 pod would be evicted in 1 namespace if \
                     the effect was NoExecute. This information will not be updated again. Recreate the DeviceTaintRule \
                     to trigger an update.",
                ),
            ),
        ] {
            let rule =
                json!({"metadata": {"generation": 7}, "spec": {"taint": {"key": "a", "effect": effect}}});
            let rule: DeviceTaintRule = apimachinery::object::typed(&rule).unwrap();
            let got = condition(&rule, counts, Timestamp::UNIX_EPOCH);
            assert_eq!((&*got.status, &*got.reason, &*got.message), want, "{effect} {counts:?}");
            assert_eq!(got.observed_generation, Some(7));
        }
    }
}
