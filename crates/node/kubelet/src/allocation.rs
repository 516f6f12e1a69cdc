//! Allocation of exclusive devices, CPUs and memory at pod admission, from the NUMA nodes that the topology manager
//! chooses.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;

use crate::alignment::machine::CpuSet;
use crate::alignment::unexpected;
use crate::devices::Named;
use crate::kubelet::Kubelet;
use crate::pod::admission::Refusal;
use crate::pod::observed::Observed;
use crate::pod::spec;

/// Allocates resources to a pod's containers in start order. Running containers keep their allocation from before the
/// kubelet restarted.
pub async fn allocate(kubelet: &Kubelet, pod: &Pod, observed: &Observed) -> Result<(), Refusal> {
    if !kubelet.alignment.is_active() && !kubelet.devices.are_wanted(pod) {
        return Ok(());
    }
    // Serialized, so that two pods cannot get the same device.
    let _guard = kubelet.allocation.lock().await;
    let (uid, alignment, devices) = (spec::uid(pod), &kubelet.alignment, &kubelet.devices);
    for other in kubelet.pods.list().iter().filter(|other| other.is_inactive()) {
        release(kubelet, &other.uid);
    }
    let nodes = alignment.nodes();
    // Resources of init containers that will have completed when later containers start.
    let (mut reusable, mut reusable_cpus) = (Named::new(), CpuSet::new());
    let whole = match alignment.is_for_pods() {
        true => Some(alignment.affinity(pod, None, &reusable_cpus, devices.hints_for_pod(pod, &nodes))?),
        false => None,
    };
    let init = spec::init_containers(pod).iter().map(|c| (c, !spec::is_sidecar(c)));
    for (container, ends) in init.chain(spec::spec(pod).containers.iter().map(|c| (c, false))) {
        let runs = observed.newest(&container.name).is_some_and(|i| i.running());
        let affinity = match whole {
            _ if runs => None,
            Some(affinity) => affinity,
            None => {
                let hints = devices.hints(uid, container, &reusable, &nodes);
                alignment.affinity(pod, Some(container), &reusable_cpus, hints)?
            }
        };
        // After a kubelet restart no device is healthy until its plugin has registered again. That must not fail a
        // running pod for the sake of an init container that is done.
        let served = runs || ends && has_completed(observed, &container.name);
        devices.allocate(uid, container, &reusable, affinity, served).await.map_err(unexpected)?;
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

/// Whether a container has succeeded in the sandbox that still runs.
fn has_completed(observed: &Observed, name: &str) -> bool {
    let (Some(sandbox), Some(instance)) = (observed.current(), observed.newest(name)) else { return false };
    instance.sandbox == sandbox.id && instance.exited() && instance.exit_code == 0
}

/// Releases a pod's devices, CPUs and memory.
pub fn release(kubelet: &Kubelet, uid: &str) {
    kubelet.devices.release(uid);
    kubelet.alignment.release(uid);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cri::api::ContainerState::{Created, Exited};
    use crate::pod::observed::{Instance, Sandbox};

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
