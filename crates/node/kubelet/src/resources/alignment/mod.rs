//! Exclusive CPUs, memory and devices, NUMA-aligned as the policy requires: the CPU manager ([`cpus`]), the memory
//! manager ([`memory`]) and the topology manager ([`hints`]).

pub mod cpus;
mod distribution;
pub mod hints;
pub mod machine;
pub mod memory;

use std::collections::BTreeMap;
use std::path::PathBuf;

use cri::Cri;
use cri::api::LinuxContainerResources;
use k8s_openapi::api::core::v1::{Container, Pod};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::cpus::{AllocationError, CpuOptions, Cpus};
use self::hints::{Hint, Hints, Mask};
use self::machine::{CpuSet, Machine};
use self::memory::{Amounts, Block, Memory};
use crate::model::admission::Refusal;
use crate::model::pods::Pods;
use crate::model::{quantity, spec};

/// Machines with more nodes have too many combinations to choose from.
const NODES_MAX: usize = 8;

/// The topology manager policy: how strictly a container's resources must be NUMA-aligned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    #[default]
    None,
    BestEffort,
    Restricted,
    SingleNumaNode,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopologyOptions {
    /// `prefer-closest-numa-nodes`
    pub prefer_closest: bool,
    /// `max-allowable-numa-nodes`
    pub nodes_max: Option<usize>,
}

/// The configuration of the three managers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub static_cpus: bool,
    pub cpu_options: CpuOptions,
    /// The CPUs reserved for the system, if they are listed explicitly.
    pub reserved_cpus: CpuSet,
    pub static_memory: bool,
    /// Memory reserved for the system, by NUMA node.
    pub reserved_memory: BTreeMap<usize, Amounts>,
    pub topology: Policy,
    pub topology_options: TopologyOptions,
    /// Whether the topology manager scope is `pod`.
    pub whole_pods: bool,
    /// Whether a container with exclusive CPUs keeps its CFS quota.
    pub quota_with_exclusive_cpus: bool,
}

/// What the node keeps from pods, as the configuration has it.
pub struct Reserved<'a> {
    pub system: &'a BTreeMap<String, String>,
    pub kube: &'a BTreeMap<String, String>,
    pub eviction_hard: &'a BTreeMap<String, String>,
}

pub struct Alignment {
    root: PathBuf,
    settings: Settings,
    machine: Machine,
    cpus: Mutex<Option<Cpus>>,
    memory: Mutex<Option<Memory>>,
    /// Notified when the cpusets of containers in the shared pool may need an update.
    moved: Notify,
}

/// Whether a pod has pod-level requests or limits, which rule out exclusive CPUs and memory.
pub(super) fn has_pod_level(pod: &Pod) -> bool {
    let whole = spec::spec(pod).resources.iter();
    whole.flat_map(|r| r.requests.iter().chain(&r.limits)).any(|list| !list.is_empty())
}

/// The number of exclusive CPUs for a container.
pub(crate) fn whole_cpus(pod: &Pod, container: &Container) -> usize {
    if spec::qos(pod) != spec::Qos::Guaranteed || has_pod_level(pod) {
        return 0;
    }
    let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
    let milli = quantity::milli_of(requests, "cpu").unwrap_or(0);
    if milli % 1000 == 0 { usize::try_from(milli / 1000).unwrap_or(0) } else { 0 }
}

fn own_memory(pod: &Pod, container: &Container) -> Amounts {
    if spec::qos(pod) != spec::Qos::Guaranteed || has_pod_level(pod) {
        return Amounts::new();
    }
    let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
    let is_memory = |name: &str| name == "memory" || name.starts_with("hugepages-");
    let wanted = requests.into_iter().flatten().filter(|(name, _)| is_memory(name));
    wanted
        .filter_map(|(name, size)| Some((name.clone(), quantity::value(&size.0)?.try_into().ok()?)))
        .collect()
}

/// The peak concurrent demand of a pod's containers.
pub fn peak(pod: &Pod, of: impl Fn(&Container) -> u64) -> u64 {
    let (mut sidecars, mut most) = (0, 0);
    for container in spec::init_containers(pod) {
        most = most.max(sidecars + of(container));
        if spec::is_sidecar(container) {
            sidecars += of(container);
        }
    }
    most.max(sidecars + spec::spec(pod).containers.iter().map(of).sum::<u64>())
}

fn refusal(reason: &str, text: &str) -> Refusal {
    Refusal { reason: reason.into(), message: format!("Pod was rejected: {text}") }
}

pub fn unexpected(error: impl std::fmt::Display) -> Refusal {
    let text = format!("Allocate failed due to {error}, which is unexpected");
    refusal("UnexpectedAdmissionError", &text)
}

impl Alignment {
    /// Fails if the configuration or a checkpoint of an earlier run is invalid.
    pub fn start(root: PathBuf, settings: Settings, kept: &Reserved<'_>) -> anyhow::Result<Alignment> {
        let machine = Machine::detect();

        let nodes_max = settings.topology_options.nodes_max.unwrap_or(NODES_MAX).max(NODES_MAX);
        anyhow::ensure!(
            settings.topology == Policy::None || machine.memory.len() <= nodes_max,
            "unsupported on machines with more than {nodes_max} NUMA Nodes"
        );
        let mut cpus = None;
        if settings.static_cpus {
            let reserved = match settings.reserved_cpus.is_empty() {
                true => {
                    let milli =
                        |of: &BTreeMap<String, String>| of.get("cpu").and_then(|q| quantity::milli_value(q));
                    let both = [kept.system, kept.kube];
                    let milli: i64 = both.iter().filter_map(|of| milli(of)).sum();
                    Ok(usize::try_from(milli.max(0)).unwrap_or(0).div_ceil(1000))
                }
                false => Err(settings.reserved_cpus.clone()),
            };
            let started = Cpus::start(&root, machine.clone(), settings.cpu_options, reserved);
            cpus = Some(started?);
        }
        let mut memory = None;
        if settings.static_memory {
            check_reserved_memory(&settings, kept, &machine)?;
            let started = Memory::start(&root, &machine, &settings.reserved_memory);
            memory = Some(started?);
        }
        let (cpus, memory) = (Mutex::new(cpus), Mutex::new(memory));
        let alignment = Alignment { root, settings, machine, cpus, memory, moved: Notify::new() };
        alignment.save();
        Ok(alignment)
    }

    fn save(&self) {
        let cpus = self.cpus.lock().as_ref().map(|cpus| cpus.write(&self.root));
        let memory = self.memory.lock().as_ref().map(|memory| memory.write(&self.root));
        for (manager, file, written) in [("CPU", cpus::FILE, cpus), ("memory", memory::FILE, memory)] {
            let Some(Err(error)) = written else { continue };
            tracing::error!(%error, file = %self.root.join(file).display(), "failed to write the {manager} manager's checkpoint; its assignments to containers may be lost when the kubelet restarts");
        }
    }

    /// Whether any of the managers is enabled.
    pub fn is_active(&self) -> bool {
        let settings = &self.settings;
        settings.static_cpus || settings.static_memory || settings.topology != Policy::None
    }

    /// Whether alignment is per pod rather than per container.
    pub fn is_for_pods(&self) -> bool {
        self.settings.whole_pods && self.settings.topology != Policy::None
    }

    pub fn nodes(&self) -> Vec<usize> {
        self.machine.nodes()
    }

    /// The NUMA affinity of a container, or of the whole pod if none is given. `more` holds the device hints.
    pub fn affinity(
        &self,
        pod: &Pod,
        container: Option<&Container>,
        reusable: &CpuSet,
        more: Vec<Hints>,
    ) -> Result<Option<Mask>, Refusal> {
        if self.settings.topology == Policy::None {
            return Ok(None);
        }
        let uid = spec::uid(pod);
        let mut all = more;
        let name = container.map(|c| c.name.as_str()).unwrap_or_default();
        if let Some(cpus) = self.cpus.lock().as_ref() {
            let wanted = match container {
                Some(container) => whole_cpus(pod, container),
                None => peak(pod, |c| whole_cpus(pod, c) as u64) as usize,
            };
            all.push((wanted > 0).then(|| cpus.hints(uid, name, wanted, reusable)));
        }
        if let Some(memory) = self.memory.lock().as_ref() {
            let wanted = match container {
                Some(container) => own_memory(pod, container),
                None => {
                    let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
                    let names: Vec<String> =
                        containers.flat_map(|c| own_memory(pod, c).into_keys()).collect();
                    let of =
                        |name: &String| peak(pod, |c| own_memory(pod, c).get(name).copied().unwrap_or(0));
                    names.into_iter().map(|name| (name.clone(), of(&name))).collect()
                }
            };
            all.push((!wanted.is_empty()).then(|| memory.hints(uid, name, &wanted)));
        }
        let nodes = self.nodes();
        let distance = |mask: Mask| distance(&nodes, mask);
        let settings = &self.settings;
        let (Hint { nodes, .. }, admitted) =
            hints::merge(settings.topology, settings.topology_options, &nodes, &distance, all);
        match admitted {
            true => Ok(nodes),
            false => {
                Err(refusal("TopologyAffinityError", "Resources cannot be allocated with Topology locality"))
            }
        }
    }

    /// Allocates a container's CPUs and memory. `reusable` holds the CPUs of init containers that will have exited.
    pub fn allocate(
        &self,
        pod: &Pod,
        container: &Container,
        reusable: &mut CpuSet,
        affinity: Option<Mask>,
        ends: bool,
    ) -> Result<(), Refusal> {
        let uid = spec::uid(pod);
        let mut changed = false;
        if let Some(cpus) = self.cpus.lock().as_mut() {
            let wanted = whole_cpus(pod, container);
            if wanted > 0 {
                changed = true;
                cpus.allocate(uid, &container.name, wanted, reusable, affinity).map_err(|why| match why {
                    AllocationError::TooFewCpus { .. } => unexpected(why),
                    _ => refusal("SMTAlignmentError", &why.to_string()),
                })?;
            }
            for cpu in cpus.of(uid, &container.name).into_iter().flatten() {
                if ends {
                    reusable.insert(*cpu)
                } else {
                    reusable.remove(cpu)
                };
            }
        }
        if let Some(memory) = self.memory.lock().as_mut() {
            let wanted = own_memory(pod, container);
            if !wanted.is_empty() {
                changed = true;
                memory.allocate(uid, &container.name, &wanted, affinity, ends).map_err(unexpected)?;
            }
        }
        if changed {
            self.save();
            self.moved.notify_one();
        }
        Ok(())
    }

    /// Releases a pod's CPUs and memory.
    pub fn release(&self, uid: &str) {
        let cpus = self.cpus.lock().as_mut().is_some_and(|cpus| cpus.release(uid));
        let memory = self.memory.lock().as_mut().is_some_and(|memory| memory.release(uid));
        if cpus || memory {
            self.save();
            self.moved.notify_one();
        }
    }

    /// UIDs of the pods that hold CPUs or memory.
    pub(super) fn pods(&self) -> Vec<String> {
        let mut pods = self.cpus.lock().as_ref().map(Cpus::pods).unwrap_or_default();
        pods.extend(self.memory.lock().as_ref().map(Memory::pods).unwrap_or_default());
        pods
    }

    /// A container's cpuset; `None` if CPUs are not managed.
    fn allowed(&self, uid: &str, container: &str) -> Option<String> {
        let cpus = self.cpus.lock();
        let cpus = cpus.as_ref()?;
        Some(machine::format(cpus.of(uid, container).unwrap_or(&cpus.shared)))
    }

    /// Lifts the CFS quota of a container with exclusive CPUs: its cpuset limits it, and a quota would only add stalls.
    pub(crate) fn lift_quota(&self, uid: &str, container: &str, resources: &mut LinuxContainerResources) {
        if resources.cpu_quota > 0
            && !self.settings.quota_with_exclusive_cpus
            && !self.cpus_of(uid, container).is_empty()
        {
            resources.cpu_quota = -1;
        }
    }

    /// Sets the cpuset of a container that is about to be created.
    pub fn confine(&self, uid: &str, container: &str, resources: &mut LinuxContainerResources) {
        if let Some(allowed) = self.allowed(uid, container) {
            resources.cpuset_cpus = allowed;
        }
        self.lift_quota(uid, container, resources);
        let memory = self.memory.lock();
        let blocks = memory.as_ref().map(|memory| memory.of(uid, container)).unwrap_or_default();
        let nodes: CpuSet = blocks.iter().flat_map(|block| &block.nodes).copied().collect();
        if !nodes.is_empty() {
            resources.cpuset_mems = machine::format(&nodes);
        }
    }

    /// Called after a container has started: CPUs of its cpuset may have become exclusive since its creation.
    pub fn started(&self) {
        self.moved.notify_one();
    }

    /// A container's exclusive CPUs.
    pub fn cpus_of(&self, uid: &str, container: &str) -> CpuSet {
        self.cpus.lock().as_ref().and_then(|cpus| cpus.of(uid, container)).cloned().unwrap_or_default()
    }

    pub fn memory_of(&self, uid: &str, container: &str) -> Vec<Block> {
        self.memory.lock().as_ref().map(|memory| memory.of(uid, container).to_vec()).unwrap_or_default()
    }

    /// The NUMA nodes of a container's exclusive CPUs and memory.
    pub(super) fn nodes_of(&self, uid: &str, container: &str) -> Mask {
        let (cpus, blocks) = (self.cpus_of(uid, container), self.memory_of(uid, container));
        let of_cpus = cpus.iter().filter_map(|cpu| self.machine.cpus.get(cpu)).map(|place| place.node);
        hints::mask(of_cpus.chain(blocks.into_iter().flat_map(|block| block.nodes)))
    }

    /// The CPUs and memory that can be allocated exclusively.
    pub fn allocatable(&self) -> (CpuSet, Vec<Block>) {
        let cpus = self.cpus.lock().as_ref().map(Cpus::allocatable).unwrap_or_default();
        (cpus, self.memory.lock().as_ref().map(Memory::allocatable).unwrap_or_default())
    }
}

/// The reservations per NUMA node must add up to the total reserved memory.
fn check_reserved_memory(settings: &Settings, kept: &Reserved<'_>, machine: &Machine) -> anyhow::Result<()> {
    let by_node: u64 = settings.reserved_memory.values().filter_map(|r| r.get("memory")).sum();
    let total: u64 = machine.memory.values().filter_map(|m| m.get("memory")).sum();
    let reserved = [kept.system, kept.kube];
    let reserved = reserved.iter().filter_map(|of| quantity::value(of.get("memory")?)).sum::<i64>() as u64;
    let threshold = kept.eviction_hard.get("memory.available");
    let threshold = threshold.and_then(|text| quantity::threshold(text, total)).unwrap_or(0);
    let wanted = reserved + threshold;
    anyhow::ensure!(
        by_node == wanted,
        "reservedMemory: the total amount {by_node} of type \"memory\" is not equal to the value {wanted} determined by \
         systemReserved, kubeReserved and evictionHard"
    );
    Ok(())
}

/// The mean distance between the NUMA nodes, as the firmware reports it.
fn distance(all: &[usize], mask: Mask) -> f64 {
    let nodes: Vec<usize> = all.iter().copied().filter(|n| mask >> n & 1 == 1).collect();
    let mut sum = 0.0;
    for from in &nodes {
        let text = std::fs::read_to_string(format!("/sys/devices/system/node/node{from}/distance"));
        let row: Vec<f64> =
            text.unwrap_or_default().split_whitespace().filter_map(|d| d.parse().ok()).collect();
        let known = all.iter().zip(row).filter(|(to, _)| nodes.contains(to));
        sum += known.map(|(_, distance)| distance).sum::<f64>();
    }
    sum / (nodes.len() * nodes.len()).max(1) as f64
}

/// Updates the cpusets of containers in the shared pool whenever exclusive CPUs are allocated or released.
pub async fn run(alignment: &Alignment, pods: &Pods, cri: &Cri, shutdown: &CancellationToken) {
    if !alignment.settings.static_cpus {
        return;
    }
    let period = std::time::Duration::from_secs(10);
    let mut applied: BTreeMap<String, String> = BTreeMap::new();
    loop {
        let mut now: BTreeMap<String, String> = BTreeMap::new();
        for pod in pods.list() {
            for instance in pod.observed().running() {
                let Some(allowed) = alignment.allowed(&pod.uid, &instance.name) else { continue };
                if applied.get(&instance.id) != Some(&allowed) {
                    let resources = LinuxContainerResources {
                        cpuset_cpus: allowed.clone(),
                        ..LinuxContainerResources::default()
                    };
                    if let Err(error) = cri.update_resources(&instance.id, resources).await {
                        tracing::debug!(container = instance.id, %error, "failed to update the container's cpuset");
                        continue;
                    }
                }
                now.insert(instance.id.clone(), allowed);
            }
        }
        applied = now;
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = alignment.moved.notified() => {}
            // For updates that failed, and containers that their workers had not observed yet.
            () = tokio::time::sleep(period) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_with_exclusive_cpus_lose_their_quota() {
        let root = tempfile::tempdir().unwrap();
        let place = |core| (core, machine::Place { core, ..Default::default() });
        let machine = Machine { cpus: (0..4).map(place).collect(), ..Machine::default() };
        let mut cpus = Cpus::start(root.path(), machine.clone(), CpuOptions::default(), Ok(1)).unwrap();
        cpus.allocate("u", "exclusive", 2, &CpuSet::new(), None).unwrap();
        let alignment = Alignment {
            root: root.path().into(),
            settings: Settings::default(),
            machine,
            cpus: Mutex::new(Some(cpus)),
            memory: Mutex::default(),
            moved: Notify::new(),
        };
        for (container, want) in [("exclusive", -1), ("shared", 200_000)] {
            let mut resources = LinuxContainerResources { cpu_quota: 200_000, ..Default::default() };
            alignment.confine("u", container, &mut resources);
            assert_eq!(resources.cpu_quota, want, "{container}");
        }
    }

    /// Starts the managers of a machine that has three CPUs for pods.
    fn managers(root: &std::path::Path, whole_pods: bool) -> crate::resources::Managers {
        let place = |core| (core, machine::Place { core, ..Default::default() });
        let machine = Machine { cpus: (0..4).map(place).collect(), memory: [(0, Amounts::new())].into() };
        let cpus = Cpus::start(root, machine.clone(), CpuOptions::default(), Ok(1)).unwrap();
        let alignment = Alignment {
            root: root.into(),
            settings: Settings { topology: Policy::SingleNumaNode, whole_pods, ..Settings::default() },
            machine,
            cpus: Mutex::new(Some(cpus)),
            memory: Mutex::default(),
            moved: Notify::new(),
        };
        let cgroups = crate::resources::cgroup::Cgroups::detect(false, "", 1);
        crate::resources::Managers::new(root, cgroups, alignment, Default::default()).unwrap()
    }

    /// Whether a pod gets two CPUs for each of its containers.
    async fn admits(managers: &crate::resources::Managers, uid: &str, containers: &[&str]) -> bool {
        let size = serde_json::json!({"cpu": "2", "memory": "1Gi"});
        let container =
            |name| serde_json::json!({"name": name, "resources": {"requests": size, "limits": size}});
        let containers: Vec<_> = containers.iter().map(container).collect();
        let pod = serde_json::json!({"metadata": {"uid": uid}, "spec": {"containers": containers}});
        managers.allocate(&apimachinery::object::typed(&pod).unwrap(), &Default::default()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_is_aligned_as_a_whole_is_admitted_again_after_a_restart() {
        let root = tempfile::tempdir().unwrap();
        for (start, uid, is_admitted) in [(1, "a", true), (2, "a", true), (3, "b", false)] {
            assert_eq!(admits(&managers(root.path(), true), uid, &["c"]).await, is_admitted, "start {start}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_pod_leaves_the_cpus_of_its_first_container_to_the_next_pod() {
        let root = tempfile::tempdir().unwrap();
        let managers = managers(root.path(), false);
        assert!(!admits(&managers, "a", &["first", "second"]).await);
        assert!(admits(&managers, "b", &["c"]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_pod_waits_for_the_cpus_of_one_that_was_deleted_while_the_kubelet_was_down() {
        let root = tempfile::tempdir().unwrap();
        assert!(admits(&managers(root.path(), false), "a", &["c"]).await);
        let managers = managers(root.path(), false);
        let mut admission = std::pin::pin!(admits(&managers, "b", &["c"]));
        assert!(futures::FutureExt::now_or_never(&mut admission).is_none());
        managers.release_orphans();
        assert!(admission.await);
    }

    fn with_pod_level(resources: serde_json::Value) -> Pod {
        let size = serde_json::json!({"cpu": "4", "memory": "1Gi"});
        let container = serde_json::json!({"name": "c", "resources": {"requests": size, "limits": size}});
        let spec = serde_json::json!({"resources": resources, "containers": [container]});
        apimachinery::object::typed(&serde_json::json!({"spec": spec})).unwrap()
    }

    #[test]
    fn empty_pod_level_resources_leave_cpus_and_memory_exclusive() {
        let size = serde_json::json!({"cpu": "4", "memory": "1Gi"});
        for (resources, want) in
            [(serde_json::json!({}), (4, 1)), (serde_json::json!({"requests": size, "limits": size}), (0, 0))]
        {
            let pod = with_pod_level(resources);
            let container = &spec::spec(&pod).containers[0];
            assert_eq!((whole_cpus(&pod, container), own_memory(&pod, container).len()), want);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_empty_pod_level_resources_stays_on_shared_cpus_only_if_it_runs() {
        use crate::model::observed::{Instance, Observed};
        let root = tempfile::tempdir().unwrap();
        let (managers, pod) = (managers(root.path(), false), with_pod_level(serde_json::json!({})));
        let state = cri::api::ContainerState::Running;
        let instances = vec![Instance { name: "c".into(), state, ..Instance::default() }.into()];
        assert!(managers.allocate(&pod, &Observed { instances, ..Observed::default() }).await.is_ok());
        assert!(managers.allocate(&pod, &Observed::default()).await.is_err());
    }
}
