//! Adds up what a pod's containers ask for, also during a resize.

use std::collections::BTreeMap;

use apimachinery::pod_resources::{Stage, peak};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use crate::resources::{Resources, is_sidecar, of_pods};

/// The default request for scoring a container that has no CPU or memory request.
const CPU_STAND_IN: i64 = 100;
const MEMORY_STAND_IN: i64 = 200 << 20;

/// Amounts, with whether CPU and memory are named at all. A request of zero gets no stand-in, but a missing one does.
#[derive(Clone, Debug, Default)]
pub struct ResourceList {
    amounts: Resources,
    names_cpu: bool,
    names_memory: bool,
}

impl ResourceList {
    pub fn from_map(map: &BTreeMap<String, String>) -> ResourceList {
        ResourceList::new(map.iter().map(|(name, amount)| (name.as_str(), amount.as_str())))
    }

    fn from_typed(map: Option<&BTreeMap<String, Text>>) -> ResourceList {
        ResourceList::new(map.into_iter().flatten().map(|(name, amount)| (name.as_str(), &*amount.0)))
    }

    fn new<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)> + Clone) -> ResourceList {
        let names = |wanted: &str| pairs.clone().any(|(name, _)| name == wanted);
        let (names_cpu, names_memory) = (names("cpu"), names("memory"));
        ResourceList { amounts: Resources::from_pairs(pairs), names_cpu, names_memory }
    }

    /// The names in the list that can be requested at pod level.
    fn pod_level_names(&self) -> impl Iterator<Item = &str> {
        let own = [self.names_cpu.then_some("cpu"), self.names_memory.then_some("memory")];
        let extended = self.amounts.extended.keys().map(|name| &**name);
        own.into_iter().flatten().chain(extended.filter(|name| of_pods(name)))
    }

    fn add(&mut self, other: &ResourceList) {
        self.amounts.add(&other.amounts);
        self.add_names(other);
    }

    fn at_least(&mut self, other: &ResourceList) {
        self.amounts.at_least(&other.amounts);
        self.add_names(other);
    }

    fn add_names(&mut self, other: &ResourceList) {
        self.names_cpu |= other.names_cpu;
        self.names_memory |= other.names_memory;
    }
}

/// The requests that the status of a container or pod reports.
#[derive(Clone, Debug, Default)]
pub struct Reported {
    pub allocated: Option<ResourceList>,
    pub actual: Option<ResourceList>,
}

impl Reported {
    fn new(allocated: Option<&BTreeMap<String, Text>>, actual: Option<&ResourceRequirements>) -> Reported {
        let list = |map: Option<&BTreeMap<String, Text>>| {
            map.filter(|map| !map.is_empty()).map(|map| ResourceList::from_typed(Some(map)))
        };
        Reported { allocated: list(allocated), actual: list(actual.and_then(|own| own.requests.as_ref())) }
    }
}

/// One container's requests.
#[derive(Clone, Debug, Default)]
pub struct Ask {
    pub desired: ResourceList,
    pub reported: Reported,
    /// Whether this is a restartable init container.
    pub sidecar: bool,
}

/// A pod's requests, per container.
#[derive(Clone, Debug, Default)]
pub struct Asks {
    pub containers: Vec<Ask>,
    /// In the order in which they run.
    pub init_containers: Vec<Ask>,
    /// Pod-level amounts, which override the containers' sums.
    pub whole: ResourceList,
    /// The totals in the pod's status. If it has both, they replace the sums of what the containers report.
    pub reported: Reported,
    /// Whether the kubelet has refused a resize for good. The desired amounts then do not count.
    pub is_infeasible: bool,
    pub overhead: Resources,
}

/// Which missing requests of containers get a stand-in.
#[derive(Clone, Copy, Default)]
struct StandIns {
    cpu: bool,
    memory: bool,
}

impl Asks {
    /// A pod's requests, including any resize in progress in its status. A missing request defaults to the limit: the
    /// API server applies that default, but static pod manifests may lack it.
    pub fn requests(pod: &Pod) -> Asks {
        let mut asks = Asks::of(pod, |resources| resources.requests.as_ref());
        let Some(spec) = &pod.spec else { return asks };
        let statuses = pod.status.iter().flat_map(|status| {
            status.container_statuses.iter().chain(&status.init_container_statuses).flatten()
        });

        let main = asks.containers.iter_mut().zip(&spec.containers);
        let init = asks.init_containers.iter_mut().zip(spec.init_containers.iter().flatten());
        for (ask, container) in main.chain(init) {
            ask.desired.add(&limits_without_requests(container));
            if let Some(status) = statuses.clone().find(|status| status.name == container.name) {
                ask.reported = Reported::new(status.allocated_resources.as_ref(), status.resources.as_ref());
            }
        }

        let Some(status) = &pod.status else { return asks };
        let mut conditions = status.conditions.iter().flatten();
        asks.is_infeasible =
            conditions.any(|c| c.type_ == "PodResizePending" && c.reason.as_deref() == Some("Infeasible"));
        // The reported totals include the overhead, so they are left out where the containers' statuses say enough.
        if asks.has_pod_level() && status.resources.is_some() {
            asks.reported = Reported::new(status.allocated_resources.as_ref(), status.resources.as_ref());
        }
        asks
    }

    /// Collects either the requests or the limits in a pod's spec.
    pub fn of(pod: &Pod, list: impl Fn(&ResourceRequirements) -> Option<&BTreeMap<String, Text>>) -> Asks {
        let Some(spec) = &pod.spec else { return Asks::default() };
        let ask = |container: &Container| Ask {
            desired: ResourceList::from_typed(container.resources.as_ref().and_then(&list)),
            reported: Reported::default(),
            sidecar: is_sidecar(container),
        };
        Asks {
            containers: spec.containers.iter().map(ask).collect(),
            init_containers: spec.init_containers.iter().flatten().map(ask).collect(),
            whole: ResourceList::from_typed(spec.resources.as_ref().and_then(&list)),
            overhead: Resources::from_typed(spec.overhead.as_ref()),
            ..Asks::default()
        }
    }

    /// The pod's effective requests.
    pub fn total(&self) -> Resources {
        self.sum(StandIns::default()).amounts
    }

    /// As [`Asks::total`], with defaults for missing CPU and memory requests; for scoring.
    pub fn total_with_stand_ins(&self) -> Resources {
        self.sum(StandIns { cpu: true, memory: true }).amounts
    }

    /// How a pod with pod-level requests counts on its node when others are scored: defaults apply only to a resource that
    /// nothing in the pod requests. `None` without pod-level requests.
    pub fn pod_level_total_with_stand_ins(&self) -> Option<Resources> {
        self.has_pod_level().then(|| {
            let total = self.sum(StandIns::default());
            let cpu = !total.names_cpu && self.overhead.milli_cpu == 0;
            let memory = !total.names_memory && self.overhead.memory == 0;
            self.sum(StandIns { cpu, memory }).amounts
        })
    }

    fn has_pod_level(&self) -> bool {
        self.whole.pod_level_names().next().is_some()
    }

    fn sum(&self, stand_ins: StandIns) -> ResourceList {
        let mut total = self.of_containers(stand_ins);

        if self.has_pod_level() {
            let whole = self.of_pod_level();
            for name in whole.pod_level_names() {
                total.amounts.set(name, whole.amounts.get(name));
            }
            total.add_names(&whole);
        }

        total.amounts.add(&self.overhead);
        total
    }

    /// The largest of the containers' totals in each [`Stage`].
    fn of_containers(&self, stand_ins: StandIns) -> ResourceList {
        let mut total =
            if self.is_infeasible { ResourceList::default() } else { self.peak(Stage::Desired, stand_ins) };
        let mut all = self.containers.iter().chain(&self.init_containers);

        if let Reported { allocated: Some(allocated), actual: Some(actual) } = &self.reported {
            total.at_least(allocated);
            total.at_least(actual);
        } else if self.is_infeasible
            || all.any(|ask| ask.reported.allocated.is_some() || ask.reported.actual.is_some())
        {
            total.at_least(&self.peak(Stage::Allocated, stand_ins));
            total.at_least(&self.peak(Stage::Actual, stand_ins));
        }
        total
    }

    /// The largest of the pod-level amounts in each [`Stage`].
    fn of_pod_level(&self) -> ResourceList {
        let mut reported = self.reported.allocated.iter().chain(&self.reported.actual).peekable();
        let is_replaced = self.is_infeasible && reported.peek().is_some();

        let mut whole = if is_replaced { ResourceList::default() } else { self.whole.clone() };
        reported.for_each(|list| whole.at_least(list));
        whole
    }

    /// The most that the containers need at one time in one stage.
    fn peak(&self, stage: Stage, stand_ins: StandIns) -> ResourceList {
        let of_container = |ask: &Ask| {
            let desired = (!self.is_infeasible).then_some(&ask.desired);
            let chosen = stage.choose(desired, ask.reported.allocated.as_ref(), ask.reported.actual.as_ref());

            let mut list = chosen.cloned().unwrap_or_default();
            if stand_ins.cpu && !list.names_cpu {
                list.amounts.milli_cpu = CPU_STAND_IN;
            }
            if stand_ins.memory && !list.names_memory {
                list.amounts.memory = MEMORY_STAND_IN;
            }
            list
        };

        let init_containers = self.init_containers.iter().map(|ask| (of_container(ask), ask.sidecar));
        let containers = self.containers.iter().map(of_container);
        peak(containers, init_containers, ResourceList::add, ResourceList::at_least)
    }
}

/// The container's limits for the resources that it does not request.
fn limits_without_requests(container: &Container) -> ResourceList {
    let Some(ResourceRequirements { limits, requests, .. }) = &container.resources else {
        return ResourceList::default();
    };
    let is_requested = |name: &String| requests.as_ref().is_some_and(|requests| requests.contains_key(name));
    let missing = limits.iter().flatten().filter(|(name, _)| !is_requested(name));
    ResourceList::new(missing.map(|(name, amount)| (name.as_str(), &*amount.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(amount: &str) -> ResourceList {
        ResourceList::new([("cpu", amount)].into_iter())
    }

    fn holding(amount: &str) -> Reported {
        Reported { allocated: Some(cpu(amount)), actual: Some(cpu(amount)) }
    }

    fn resizing(from: &str, to: &str) -> Ask {
        Ask { desired: cpu(to), reported: holding(from), sidecar: false }
    }

    #[test]
    fn cpu_that_moves_between_containers_counts_once() {
        let asks = Asks { containers: vec![resizing("3", "1"), resizing("2", "3")], ..Asks::default() };
        assert_eq!(asks.total().milli_cpu, 5000);
    }

    #[test]
    fn an_init_container_that_shrinks_counts_with_what_it_holds() {
        let asks = Asks { init_containers: vec![resizing("3", "1")], ..Asks::default() };
        assert_eq!(asks.total().milli_cpu, 3000);
    }

    #[test]
    fn the_totals_in_a_pods_status_replace_those_of_its_containers() {
        let asks = Asks { containers: vec![resizing("3", "1")], reported: holding("2"), ..Asks::default() };
        assert_eq!(asks.total().milli_cpu, 2000);
    }
}
