//! The quality of service class of a pod.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use crate::resources::of_pods;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    Guaranteed,
    Burstable,
    BestEffort,
}

impl QosClass {
    pub fn name(self) -> &'static str {
        match self {
            QosClass::Guaranteed => "Guaranteed",
            QosClass::Burstable => "Burstable",
            QosClass::BestEffort => "BestEffort",
        }
    }

    pub fn parse(name: &str) -> Option<QosClass> {
        let all = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];
        all.into_iter().find(|class| class.name() == name)
    }

    /// The class the API server gave the pod, or the one it would give.
    pub fn of(pod: &Pod) -> QosClass {
        let given = pod.status.as_ref().and_then(|s| s.qos_class.as_deref());
        given.and_then(QosClass::parse).unwrap_or_else(|| QosClass::from_spec(pod))
    }

    /// Computed from the CPU and memory of all containers, or from pod-level resources if set.
    pub fn from_spec(pod: &Pod) -> QosClass {
        let Some(spec) = &pod.spec else { return QosClass::BestEffort };
        let says = |list: &Option<BTreeMap<String, Text>>| list.iter().flatten().any(|(n, _)| of_pods(n));
        if let Some(whole) = spec.resources.as_ref().filter(|r| says(&r.requests) || says(&r.limits)) {
            return class(std::iter::once(Some(whole)));
        }
        let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        class(all.map(|c| c.resources.as_ref()))
    }
}

fn class<'a>(all: impl Iterator<Item = Option<&'a ResourceRequirements>>) -> QosClass {
    let (mut any, mut guaranteed) = (false, true);
    for resources in all {
        for name in ["cpu", "memory"] {
            let amount = |list: Option<&BTreeMap<String, Text>>| {
                list.and_then(|l| l.get(name)).and_then(|q| Quantity::parse(&q.0).ok())
            };
            let limit = amount(resources.and_then(|r| r.limits.as_ref())).filter(|q| q.sign() > 0);
            // A missing request defaults to the limit.
            let request = amount(resources.and_then(|r| r.requests.as_ref())).or(limit);
            any |= limit.is_some() || request.is_some_and(|q| q.sign() > 0);
            guaranteed &= limit.is_some() && request == limit;
        }
    }
    match (any, guaranteed) {
        (false, _) => QosClass::BestEffort,
        (true, true) => QosClass::Guaranteed,
        (true, false) => QosClass::Burstable,
    }
}
