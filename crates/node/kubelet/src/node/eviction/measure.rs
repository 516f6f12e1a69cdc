//! Pods' usage of a resource under pressure.

use std::sync::Arc;

use apimachinery::quantity::Quantity;
use erased::Sort;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::{Asks, Resources};

use super::ranking::{Candidate, Container};
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::model::thresholds::Signal;
use crate::node::ReclaimDependencies;
use crate::pod::resize_admission;
use crate::resources::cgroup_stats;
use crate::runtime::layer_sizes::LONG_WAIT;
use crate::runtime::stats::{self, Usage, value};
use crate::volumes::usage::files;

/// Upstream's default.
const GRACE_SECONDS: i64 = 30;

pub struct Victim {
    pub handle: Arc<PodHandle>,
    /// The pod's own grace period, in seconds.
    pub grace: u32,
}

pub struct Measure {
    pub signal: Signal,
    /// Whether images and containers share the kubelet's disk.
    pub one_disk: bool,
}

impl Measure {
    /// The running pods that may be evicted, with their usage.
    pub async fn candidates(&self, deps: &Arc<ReclaimDependencies>) -> cri::Result<Vec<Candidate<Victim>>> {
        let statistics = stats::usage_with_exited(&deps.cri);
        let mut usage = match super::is_of_disk(self.signal) {
            // Only the runtime knows the layers, and without them the wrong pod would go.
            true => statistics.await?,
            false => super::in_time(statistics).await.unwrap_or_default(),
        };
        if super::is_of_disk(self.signal)
            && !deps.runtime.layer_sizes.update(&deps.cri, &mut usage, LONG_WAIT).await
        {
            return Err(cri::CriError::Failed("the containers' files are still being counted".into()));
        }

        // A container's name stands for its latest sample.
        usage.order_by_key(|usage| std::cmp::Reverse(usage.at));
        let measure = Measure { ..*self };
        let deps = deps.clone();
        // Files are counted one by one.
        let counted = erased::spawn_blocking(move || {
            let handles = deps.pods.list().into_iter().filter(|handle| super::runs_on(handle));
            let pods = handles.filter_map(|handle| Some((handle.decode()?, handle)));
            let pods = pods.filter(|(pod, handle)| super::may_evict(handle, pod));
            pods.map(|(pod, handle)| measure.candidate(&deps, &pod, handle, &usage)).collect()
        });
        Ok(counted.await.unwrap_or_default())
    }

    fn candidate(
        &self,
        deps: &ReclaimDependencies,
        pod: &Pod,
        handle: Arc<PodHandle>,
        usage: &[Usage],
    ) -> Candidate<Victim> {
        let (pod, requests) = granted(pod);
        let (pod, spec) = (&pod, spec::spec(&pod));
        let requested = |name: &str| Some(u64::try_from(requests.get(name)).unwrap_or(0));
        let (used, requested, containers) = match self.signal {
            Signal::Memory | Signal::AllocatableMemory => {
                let containers = self.containers(pod, &handle, usage, |u| value(&u.memory.working_set_bytes));
                // What an exited container left in a memory-backed volume is charged to the pod alone.
                let of_pod = deps.cgroups.pod_dir("memory", pod).as_deref().and_then(cgroup_stats::memory);
                let used = of_pod.map(|memory| memory.working_set).or_else(|| sum(&containers));
                (used, requested("memory"), containers)
            }
            Signal::NodeFs | Signal::ImageFs => {
                let logs = crate::pod::sandbox::log_dir(&deps.config, pod);
                let own = |name: &str| files(&logs.join(name)).0;
                let containers = self.containers(pod, &handle, usage, |u| u.layer + own(&u.container));
                (
                    Some(self.disk(deps, pod, &handle, usage, false)),
                    requested("ephemeral-storage"),
                    containers,
                )
            }
            Signal::NodeFsInodes | Signal::ImageFsInodes => {
                (Some(self.disk(deps, pod, &handle, usage, true)), Some(0), Vec::new())
            }
            Signal::Pids => (Some(processes(deps, pod, &handle)), None, Vec::new()),
        };
        let grace = spec.termination_grace_period_seconds.unwrap_or(GRACE_SECONDS);
        Candidate {
            priority: spec.priority.unwrap_or(0),
            pod: Victim { handle, grace: u32::try_from(grace).unwrap_or(0) },
            used,
            requested,
            containers,
        }
    }

    /// The usage of the containers for which the runtime has statistics.
    fn containers(
        &self,
        pod: &Pod,
        handle: &PodHandle,
        usage: &[Usage],
        amount: impl Fn(&Usage) -> u64,
    ) -> Vec<Container> {
        let spec = spec::spec(pod);
        let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let known = all.filter_map(|container| {
            let usage = usage.iter().find(|u| u.uid == handle.uid && u.container == container.name)?;
            let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
            let request = requests.and_then(|r| r.get(self.signal.resource()));
            Some(Container {
                name: container.name.clone(),
                used: amount(usage),
                requested: request.and_then(|r| Quantity::parse(&r.0).ok()).unwrap_or(Quantity::ZERO),
            })
        });
        known.collect()
    }

    /// A pod's bytes or inodes on the disk under pressure. A separate imagefs holds the layers, nodefs the rest.
    fn disk(
        &self,
        deps: &ReclaimDependencies,
        pod: &Pod,
        handle: &PodHandle,
        usage: &[Usage],
        inodes: bool,
    ) -> u64 {
        let is_runtimes = matches!(self.signal, Signal::ImageFs | Signal::ImageFsInodes);
        let mut sum = 0;
        if self.one_disk || is_runtimes {
            let layers = usage.iter().filter(|u| u.uid == handle.uid);
            sum += layers.map(|u| if inodes { u.inodes } else { u.layer }).sum::<u64>();
        }
        if self.one_disk || !is_runtimes {
            let (bytes, files) = super::own_files(&deps.config, pod);
            sum += if inodes { files } else { bytes };
        }
        sum
    }
}

/// The pod with the resources that it runs with, and their total. A resize that still waits must not protect it from eviction.
fn granted(desired: &Pod) -> (Pod, Resources) {
    let pod = resize_admission::as_reported(desired);
    let requests = Asks::requests(&pod).total();
    (pod, requests)
}

fn sum(containers: &[Container]) -> Option<u64> {
    (!containers.is_empty()).then(|| containers.iter().map(|container| container.used).sum())
}

fn processes(deps: &ReclaimDependencies, pod: &Pod, handle: &PodHandle) -> u64 {
    let count =
        |id: &str| -> Option<u64> { cgroup_stats::tasks(&deps.cgroups.container_dir("pids", pod, id)?) };
    handle.observed().running().filter_map(|instance| count(&instance.id)).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_deferred_resize_does_not_raise_the_request_that_usage_is_compared_with() {
        let memory = |amount: &str| json!({"requests": {"memory": amount}});
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": memory("8Gi")}]}, "status": {
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": "Deferred"}],
            "containerStatuses": [{"name": "c", "allocatedResources": {"memory": "1Gi"}, "resources": memory("1Gi")}]}});
        let (pod, requests) = granted(&apimachinery::object::typed(&pod).unwrap());
        assert_eq!(requests.memory, 1 << 30);
        assert_eq!(json!(spec::spec(&pod).containers[0].resources), memory("1Gi"));
    }
}
