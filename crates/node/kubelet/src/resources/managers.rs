//! Allocation of exclusive devices, CPUs and memory at pod admission, from the NUMA nodes that the topology manager
//! chooses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use super::alignment::machine::CpuSet;
use super::alignment::{Alignment, has_pod_level, unexpected};
use super::cgroup::Cgroups;
use super::devices::state::{NumaMask, mask};
use super::devices::{Devices, Named, without_claimed};
use super::dra::{self, Dra};
use super::memory_limits::MemoryLimits;
use crate::model::admission::Refusal;
use crate::model::observed::Observed;
use crate::model::pods::Pods;
use crate::model::spec;

/// Orphans are known only once every source of pods has answered, and the API server may be the pod that waits.
const ORPHANS_WAIT: Duration = Duration::from_secs(15);

/// The managers of all kinds of resources.
pub struct Managers {
    pub cgroups: Cgroups,
    pub alignment: Alignment,
    pub devices: Arc<Devices>,
    pub dra: Arc<Dra>,
    /// Only on a small machine.
    pub memory_limits: Option<Arc<MemoryLimits>>,
    pub(super) pods: Arc<Pods>,
    /// Held while a pod's exclusive devices, CPUs and memory are allocated.
    allocation: tokio::sync::Mutex<()>,
    orphans_released: CancellationToken,
    /// The requests that the cgroup of Burstable pods is weighed by.
    burstable_milli_cpu: parking_lot::Mutex<i64>,
    /// The protected memory of all pods and of the Burstable ones, once this kubelet has set it.
    reserved_memory: parking_lot::Mutex<Option<(i64, i64)>>,
}

impl Managers {
    /// Restores the devices and claims that are checkpointed in `root`.
    pub fn new(
        root: &std::path::Path,
        cgroups: Cgroups,
        alignment: Alignment,
        pods: Arc<Pods>,
    ) -> Result<Managers, dra::Error> {
        Ok(Managers {
            cgroups,
            alignment,
            devices: Arc::new(Devices::new(root)),
            dra: Arc::new(Dra::new(root)?),
            memory_limits: None,
            pods,
            allocation: Default::default(),
            orphans_released: CancellationToken::new(),
            reserved_memory: Default::default(),
            burstable_milli_cpu: Default::default(),
        })
    }

    /// Allocates resources to a pod's containers in start order. Running containers keep their allocation from before the
    /// kubelet restarted.
    pub async fn allocate(&self, pod: &Pod, observed: &Observed) -> Result<(), Refusal> {
        if !self.alignment.is_active() && !self.devices.are_wanted(pod) {
            return Ok(());
        }
        let may_wait =
            observed.sandboxes.is_empty() && self.orphans().iter().any(|uid| uid != spec::uid(pod));
        let outcome = self.try_allocate(pod, observed).await;
        if outcome.is_ok() || !may_wait {
            return outcome;
        }
        // A rejection is final, and the scheduler counts what deleted pods hold as free.
        let _ = tokio::time::timeout(ORPHANS_WAIT, self.orphans_released.cancelled()).await;
        self.try_allocate(pod, observed).await
    }

    async fn try_allocate(&self, pod: &Pod, observed: &Observed) -> Result<(), Refusal> {
        // Serialized, so that two pods cannot get the same device.
        let _guard = self.allocation.lock().await;
        for other in self.pods.list().iter().filter(|other| other.is_inactive()) {
            self.release(&other.uid);
        }
        let outcome = self.allocate_containers(pod, observed).await;
        // A pod with an empty `spec.resources` may already run on shared CPUs, and the kubelet's start must not end it.
        if let Err(refusal) = &outcome
            && spec::spec(pod).resources.is_some()
            && !has_pod_level(pod)
            && self.alignment.is_active()
            && observed.running().next().is_some()
        {
            tracing::warn!(
                pod = spec::name(pod),
                error = refusal.message,
                "failed to allocate exclusive resources to a running pod; it keeps its current CPUs and memory"
            );
            return Ok(());
        }
        // The next pod may be waiting for the lock already.
        if outcome.is_err() && !observed.instances.iter().any(|instance| instance.may_run()) {
            self.release(spec::uid(pod));
        }
        outcome
    }

    async fn allocate_containers(&self, pod: &Pod, observed: &Observed) -> Result<(), Refusal> {
        let (uid, alignment, devices) = (spec::uid(pod), &self.alignment, &self.devices);
        let nodes = alignment.nodes();
        // Resources of init containers that will have completed when later containers start.
        let (mut reusable, mut reusable_cpus) = (Named::new(), CpuSet::new());
        let whole = match alignment.is_for_pods() {
            true => Some(match self.held_nodes(pod) {
                0 => alignment.affinity(pod, None, &reusable_cpus, devices.hints_for_pod(pod, &nodes))?,
                // It was admitted before the kubelet restarted, and need not fit a second time beside itself.
                held => Some(held),
            }),
            false => None,
        };
        let init = spec::init_containers(pod).iter().map(|c| (c, !spec::is_sidecar(c)));
        for (container, ends) in init.chain(spec::spec(pod).containers.iter().map(|c| (c, false))) {
            let own = without_claimed(pod, container);
            let runs = observed.newest(&container.name).is_some_and(|i| i.running());
            let affinity = match whole {
                _ if runs => None,
                Some(affinity) => affinity,
                None => {
                    let hints = devices.hints(uid, &own, &reusable, &nodes);
                    alignment.affinity(pod, Some(container), &reusable_cpus, hints)?
                }
            };
            // After a kubelet restart no device is healthy until its plugin has registered again. That must not fail a
            // running pod for the sake of an init container that is done.
            let served = runs || ends && has_completed(observed, &container.name);
            devices.allocate(uid, &own, &reusable, affinity, served).await.map_err(unexpected)?;
            alignment.allocate(pod, container, &mut reusable_cpus, affinity, ends)?;
            for (resource, devices) in devices.held(uid, &container.name) {
                let devices: BTreeSet<String> = devices.into_keys().collect();
                let of_resource = reusable.entry(resource).or_default();
                match ends {
                    true => of_resource.extend(devices),
                    false => of_resource.retain(|device| !devices.contains(device)),
                }
            }
        }
        Ok(())
    }

    /// The NUMA nodes of the devices, CPUs and memory that a pod holds.
    fn held_nodes(&self, pod: &Pod) -> NumaMask {
        let (uid, mut held) = (spec::uid(pod), 0);
        for container in spec::init_containers(pod).iter().chain(&spec::spec(pod).containers) {
            held |= self.alignment.nodes_of(uid, &container.name);
            for nodes in self.devices.held(uid, &container.name).values().flat_map(BTreeMap::values) {
                held |= mask(nodes);
            }
        }
        held
    }

    /// Releases a pod's devices, CPUs and memory.
    pub fn release(&self, uid: &str) {
        self.devices.release(uid);
        self.alignment.release(uid);
    }

    /// UIDs of unknown pods that hold devices, CPUs or memory.
    fn orphans(&self) -> Vec<String> {
        let holders = self.devices.pods().into_iter().chain(self.alignment.pods());
        holders.filter(|uid| self.pods.get(uid).is_none()).collect()
    }

    /// Releases what pods hold that were deleted while the kubelet was down. All other pods must be known by now.
    pub fn release_orphans(&self) {
        self.orphans().iter().for_each(|uid| self.release(uid));
        self.orphans_released.cancel();
    }

    /// Whether every source of pods has answered since the kubelet started.
    pub fn knows_all_pods(&self) -> bool {
        self.orphans_released.is_cancelled()
    }

    /// Adjusts the cgroups of the QoS classes to their pods' requests.
    pub fn balance_classes(&self) {
        self.balance_cpu();
        self.reserve_memory();
    }

    fn reserve_memory(&self) {
        let mut applied = self.reserved_memory.lock();
        let (mut all, mut burstable) = (0, 0);
        if self.cgroups.memory_qos.reserves {
            for claims in self.pods.list().iter().filter_map(|pod| pod.claims()) {
                all += claims.requests.memory;
                burstable += if claims.is_burstable { claims.requests.memory } else { 0 };
            }
        }

        if *applied != Some((all, burstable)) {
            match self.cgroups.reserve_memory(all, burstable) {
                Ok(()) => *applied = Some((all, burstable)),
                Err(error) => tracing::warn!(%error, "failed to protect the memory that pods request"),
            }
        }
    }

    /// Weighs the cgroup of Burstable pods by their CPU requests, against Guaranteed and BestEffort pods.
    fn balance_cpu(&self) {
        let mut applied = self.burstable_milli_cpu.lock();
        let claims = self.pods.list().into_iter().filter_map(|pod| pod.claims());
        let wanted =
            claims.filter(|claims| claims.is_burstable).map(|claims| claims.requests.milli_cpu).sum();
        if wanted != *applied {
            match self.cgroups.weigh_burstable(wanted) {
                Ok(()) => *applied = wanted,
                Err(error) => {
                    tracing::warn!(%error, "failed to set the CPU weight of the Burstable QoS cgroup; its pods' share of CPU may not match their requests")
                }
            }
        }
    }
}

/// Whether a container has succeeded in the sandbox that still runs.
fn has_completed(observed: &Observed, name: &str) -> bool {
    let (Some(sandbox), Some(instance)) = (observed.current(), observed.newest(name)) else { return false };
    instance.sandbox == sandbox.id && instance.exited() && instance.exit_code == 0
}

#[cfg(test)]
mod tests {
    use cri::api::ContainerState::{Created, Exited};

    use super::*;
    use crate::model::observed::{Instance, Sandbox};

    #[test]
    fn an_init_container_that_completed_in_the_running_sandbox_needs_no_devices() {
        for (case, ready, sandbox, state, exit_code, want) in [
            ("completed", true, "s", Exited, 0, true),
            ("failed", true, "s", Exited, 1, false),
            ("not started", true, "s", Created, 0, false),
            ("in an earlier sandbox", true, "old", Exited, 0, false),
            ("after a reboot", false, "s", Exited, 0, false),
        ] {
            let (name, sandbox) = ("init".into(), sandbox.into());
            let observed = Observed {
                sandboxes: vec![Sandbox { id: "s".into(), ready, ..Sandbox::default() }],
                instances: vec![Instance { name, sandbox, state, exit_code, ..Instance::default() }.into()],
            };
            assert_eq!(has_completed(&observed, "init"), want, "{case}");
        }
    }
}
