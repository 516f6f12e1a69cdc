//! The ranking of pods for eviction, and the eviction message. Pure.

use std::cmp::Reverse;

use apimachinery::quantity::{Format, Quantity};
use erased::Sort;

use crate::model::thresholds::{Observations, Threshold};

/// A container's usage and request of the resource.
#[derive(Clone, Debug, PartialEq)]
pub struct Container {
    pub name: String,
    pub used: u64,
    pub requested: Quantity,
}

/// A pod that may be evicted.
#[derive(Clone, Debug)]
pub struct Candidate<T> {
    pub pod: T,
    pub priority: i32,
    /// `None` if unknown.
    pub used: Option<u64>,
    /// `None` if requests do not apply to the resource.
    pub requested: Option<u64>,
    pub containers: Vec<Container>,
}

impl<T> Candidate<T> {
    /// Ranks pods with unknown usage first, then those that exceed their request; within these by lowest priority, then
    /// by highest usage above the request.
    fn rank(&self) -> impl Ord + use<T> {
        let (used, requested) = (self.used.unwrap_or_default(), self.requested.unwrap_or_default());
        let is_within_request = self.requested.is_some() && used <= requested;
        let beyond = i128::from(used) - i128::from(requested);
        (self.used.is_some(), is_within_request, self.priority, Reverse(beyond))
    }
}

pub fn sort<T>(candidates: &mut [Candidate<T>]) {
    candidates.order_by_key(Candidate::rank);
}

/// The eviction message, in upstream's wording. `due` are the thresholds that are met.
pub fn message(resource: &str, due: &[Threshold], seen: &Observations, containers: &[Container]) -> String {
    let mut text = format!("The node was low on resource: {resource}. ");
    let format = if matches!(resource, "inodes" | "pids") { Format::DecimalSi } else { Format::BinarySi };
    let shown = |amount: u64| Quantity::new(i64::try_from(amount).unwrap_or(i64::MAX), format);
    let passed = due.iter().find(|threshold| threshold.signal.resource() == resource);
    if let Some((threshold, observed)) = passed.and_then(|t| Some((t, seen.get(t.signal)?))) {
        let (quantity, available) = (threshold.value.of(observed.capacity), observed.available);
        text += &format!("Threshold quantity: {}, available: {}. ", shown(quantity), shown(available));
    }
    for Container { name, used, requested } in containers {
        let used = shown(*used);
        if used.value() > requested.value() {
            text += &format!(
                "Container {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::thresholds::{Amount, Observation, Signal};

    #[test]
    fn pods_above_their_requests_are_evicted_first() {
        let candidate =
            |pod, priority, used, requested| Candidate { pod, priority, used, requested, containers: vec![] };
        let mut pods = vec![
            candidate("within its request", 0, Some(90), Some(100)),
            candidate("important", 1000, Some(500), Some(0)),
            candidate("little beyond", 0, Some(210), Some(200)),
            candidate("much beyond", 0, Some(100), Some(0)),
            candidate("unknown", 2000, None, Some(0)),
        ];
        sort(&mut pods);
        let order: Vec<&str> = pods.iter().map(|c| c.pod).collect();
        assert_eq!(order, ["unknown", "much beyond", "little beyond", "important", "within its request"]);
        // PIDs have no requests.
        let mut pods = vec![candidate("important", 5, Some(9), None), candidate("idle", 0, Some(1), None)];
        pods.push(candidate("busy", 0, Some(7), None));
        sort(&mut pods);
        assert_eq!(pods.iter().map(|c| c.pod).collect::<Vec<_>>(), ["busy", "idle", "important"]);
    }

    #[test]
    fn the_message_names_threshold_and_containers() {
        let due = [Threshold {
            signal: Signal::Memory,
            value: Amount::Exact(100 << 20),
            grace: Default::default(),
            reclaim: Amount::Exact(0),
        }];
        let seen =
            Observations(vec![(Signal::Memory, Observation { available: 50 << 20, capacity: 1 << 30 })]);
        let container = |name: &str, used, requested| Container {
            name: name.into(),
            used,
            requested: Quantity::parse(requested).unwrap(),
        };
        let containers = [container("a", 8 << 10, "0"), container("b", 1 << 20, "1Gi")];
        assert_eq!(
            message("memory", &due, &seen, &containers),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
             Container a was using 8Ki, request is 0, has larger consumption of memory. "
        );
        assert_eq!(message("pids", &due, &seen, &[]), "The node was low on resource: pids. ");
    }
}
