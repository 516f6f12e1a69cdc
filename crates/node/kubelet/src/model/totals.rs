//! The sum of a pod's requests and limits.

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use super::{quantity, spec};

/// A pod's total requests and limits.
#[derive(Debug, PartialEq)]
pub struct Totals {
    pub cpu_request: i64,
    pub memory_request: i64,
    /// Set only if every container has one.
    pub cpu_limit: Option<i64>,
    pub memory_limit: Option<i64>,
}

pub fn pod_totals(pod: &Pod) -> Totals {
    let requests = |c: &Container, name: &str| {
        let r = c.resources.as_ref();
        let get = |l: Option<&quantity::Resources>| match name {
            "cpu" => quantity::milli_of(l, name),
            _ => quantity::of(l, name),
        };
        get(r.and_then(|r| r.requests.as_ref()))
            .or_else(|| get(r.and_then(|r| r.limits.as_ref())))
            .unwrap_or(0)
    };
    let limit = |c: &Container, name: &str| {
        let l = c.resources.as_ref().and_then(|r| r.limits.as_ref());
        match name {
            "cpu" => quantity::milli_of(l, name),
            _ => quantity::of(l, name),
        }
    };
    let overhead = spec::spec(pod).overhead.as_ref();
    let pod_level = spec::spec(pod).resources.as_ref();
    let fold = |of: &dyn Fn(&Container) -> i64| {
        let mut sidecars = 0;
        let mut peak = 0;
        for c in spec::init_containers(pod) {
            if spec::is_sidecar(c) {
                sidecars += of(c);
                peak = peak.max(sidecars);
            } else {
                peak = peak.max(sidecars + of(c));
            }
        }
        let main: i64 = spec::spec(pod).containers.iter().map(of).sum();
        peak.max(main + sidecars)
    };
    let whole = |name: &str| -> Option<i64> {
        let all = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
        let every = all.into_iter().all(|c| limit(c, name).is_some_and(|l| l > 0));
        every.then(|| fold(&|c| limit(c, name).unwrap_or(0)))
    };
    let extra_cpu = quantity::milli_of(overhead, "cpu").unwrap_or(0);
    let extra_memory = quantity::of(overhead, "memory").unwrap_or(0);
    let level = |list: fn(&ResourceRequirements) -> Option<&quantity::Resources>, name: &str| {
        let list = pod_level.and_then(list);
        if name == "cpu" { quantity::milli_of(list, name) } else { quantity::of(list, name) }
    };
    Totals {
        cpu_request: level(|r| r.requests.as_ref(), "cpu").unwrap_or_else(|| fold(&|c| requests(c, "cpu")))
            + extra_cpu,
        memory_request: level(|r| r.requests.as_ref(), "memory")
            .unwrap_or_else(|| fold(&|c| requests(c, "memory")))
            + extra_memory,
        cpu_limit: level(|r| r.limits.as_ref(), "cpu")
            .or_else(|| whole("cpu"))
            .filter(|l| *l > 0)
            .map(|l| l + extra_cpu),
        memory_limit: level(|r| r.limits.as_ref(), "memory")
            .or_else(|| whole("memory"))
            .filter(|l| *l > 0)
            .map(|l| l + extra_memory),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_level_limit_of_zero_is_no_limit() {
        for (limit, want) in [("0", (None, None)), ("2", (Some(2000), Some(2)))] {
            let pod = serde_json::json!({"spec": {"containers": [{"name": "c"}],
                "resources": {"limits": {"cpu": limit, "memory": limit}}}});
            let totals = pod_totals(&apimachinery::object::typed(&pod).unwrap());
            assert_eq!((totals.cpu_limit, totals.memory_limit), want, "{limit}");
        }
    }
}
