//! How much of the machine's swap space containers may use.

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::model::quantity;
use crate::model::spec::{self, Qos};

/// Upstream's `memorySwap.swapBehavior`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behavior {
    #[default]
    NoSwap,
    /// Containers of Burstable pods get swap in proportion to their memory request.
    LimitedSwap,
}

/// A container's swap limit in bytes, given the machine's memory and swap capacity.
pub fn limit(behavior: Behavior, pod: &Pod, container: &Container, memory: i64, swap: i64) -> i64 {
    let resources = container.resources.as_ref();
    let request = quantity::of(resources.and_then(|r| r.requests.as_ref()), "memory");
    let limit = quantity::of(resources.and_then(|r| r.limits.as_ref()), "memory");
    let request = request.or(limit).unwrap_or(0);
    let may = behavior == Behavior::LimitedSwap
        && !spec::is_critical(pod)
        && spec::qos(pod) == Qos::Burstable
        && Some(request) != limit;
    if !may || request <= 0 || request > memory {
        return 0;
    }
    (request as f64 / memory as f64 * swap as f64) as i64
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_of_burstable_pods_get_the_share_that_they_request() {
        use Behavior::{LimitedSwap, NoSwap};
        let (burstable, guaranteed) = (
            json!({"requests": {"memory": "1Gi"}, "limits": {"memory": "2Gi"}}),
            json!({"limits": {"cpu": 1, "memory": "1Gi"}}),
        );
        for (behavior, class, resources, want) in [
            (LimitedSwap, "", burstable.clone(), 1 << 29),
            (NoSwap, "", burstable.clone(), 0),
            (LimitedSwap, "system-node-critical", burstable, 0),
            (LimitedSwap, "", guaranteed, 0),
            (LimitedSwap, "", json!({"requests": {"cpu": 1}}), 0),
            (LimitedSwap, "", json!({"requests": {"memory": "9Gi"}}), 0),
            (LimitedSwap, "", json!({}), 0),
        ] {
            let priority = if class.is_empty() { 0 } else { 2_000_001_000 };
            let pod: Pod =
                apimachinery::object::typed(&json!({"metadata": {}, "spec": {"priority": priority,
                "priorityClassName": class, "containers": [{"name": "a", "resources": resources}]}}))
                .unwrap();
            let container = &spec::spec(&pod).containers[0];
            assert_eq!(limit(behavior, &pod, container, 8 << 30, 4 << 30), want, "{behavior:?} {resources}");
        }
    }
}
