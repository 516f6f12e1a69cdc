//! Memory QoS on cgroup v2: requested memory is protected from reclaim, and usage is throttled below the limit. Pure.

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use crate::model::quantity;
use crate::model::spec::{self, Qos};
use crate::model::totals::pod_totals;

/// The kubelet's settings. The default does nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MemoryQos {
    /// Where throttling begins, between the request (0) and the limit (1).
    pub throttling_factor: Option<f64>,
    /// `memoryReservationPolicy: TieredReservation`.
    pub reserves: bool,
}

/// A cgroup's `memory.min`, `memory.low` and `memory.high`. The default is the kernel's.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Levels {
    pub min: i64,
    pub low: i64,
    pub high: Option<i64>,
}

impl Levels {
    pub fn files(self) -> [(&'static str, String); 3] {
        let high = self.high.map_or_else(|| "max".to_owned(), |bytes| bytes.to_string());
        [("memory.min", self.min.to_string()), ("memory.low", self.low.to_string()), ("memory.high", high)]
    }

    pub fn slice_properties(self) -> [(&'static str, u64); 3] {
        let high = self.high.map_or(u64::MAX, |bytes| bytes as u64);
        [("MemoryMin", self.min as u64), ("MemoryLow", self.low as u64), ("MemoryHigh", high)]
    }
}

fn limit_of(resources: Option<&ResourceRequirements>) -> Option<i64> {
    quantity::of(resources?.limits.as_ref(), "memory").filter(|limit| *limit > 0)
}

impl MemoryQos {
    pub fn is_used(self) -> bool {
        self != MemoryQos::default()
    }

    /// A container without a limit is throttled with its pod if that has one, or else below the node's allocatable memory.
    pub fn of_container(self, pod: &Pod, container: &Container, allocatable: i64) -> Levels {
        let own = container.resources.as_ref();
        let request = quantity::of(own.and_then(|own| own.requests.as_ref()), "memory").unwrap_or(0);
        let of_node = limit_of(spec::spec(pod).resources.as_ref()).is_none().then_some(allocatable);
        self.levels(spec::qos(pod), request, limit_of(own).or(of_node))
    }

    pub fn of_pod(self, pod: &Pod) -> Levels {
        let totals = pod_totals(pod);
        let limit = limit_of(spec::spec(pod).resources.as_ref()).and(totals.memory_limit);
        self.levels(spec::qos(pod), totals.memory_request, limit)
    }

    fn levels(self, class: Qos, request: i64, limit: Option<i64>) -> Levels {
        let reserved_for = |wanted| if self.reserves && class == wanted { request } else { 0 };
        let above_request = self
            .throttling_factor
            .zip(limit)
            .map(|(factor, limit)| ((limit - request) as f64 * factor) as i64);
        Levels {
            min: reserved_for(Qos::Guaranteed),
            low: reserved_for(Qos::Burstable),
            high: above_request.filter(|bytes| *bytes > 0).map(|bytes| request.saturating_add(bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_are_protected_by_class_and_throttling_begins_below_the_nearest_limit() {
        let settings = MemoryQos { throttling_factor: Some(0.5), reserves: true };
        let sized = |limit: &str| json!({"requests": {"cpu": "1", "memory": "100"}, "limits": {"cpu": "1", "memory": limit}});
        let levels = |min, low, high| Levels { min, low, high };

        for (own, whole, of_container, of_pod) in [
            (Some(sized("100")), None, levels(100, 0, None), levels(100, 0, None)),
            (Some(sized("300")), None, levels(0, 100, Some(200)), levels(0, 100, None)),
            (None, None, levels(0, 0, Some(500)), levels(0, 0, None)),
            (None, Some(sized("300")), levels(0, 0, None), levels(0, 100, Some(200))),
        ] {
            let pod = json!({"spec": {"resources": whole, "containers": [{"name": "c", "resources": own}]}});
            let pod: Pod = apimachinery::object::typed(&pod).unwrap();
            assert_eq!(settings.of_container(&pod, &spec::spec(&pod).containers[0], 1000), of_container);
            assert_eq!(settings.of_pod(&pod), of_pod);
            assert_eq!(MemoryQos::default().of_pod(&pod), Levels::default());
        }
    }
}
