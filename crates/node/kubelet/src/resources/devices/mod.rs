//! The device manager: plugins register at a socket ([`registration`]) and advertise devices as a resource. Devices are
//! allocated at pod admission and held until the pod terminates.

pub mod api;
mod checkpoint;
mod error;
pub mod registration;
pub mod state;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::api::{
    AllocateRequest, AllocateResponse, ContainerAllocateRequest, ContainerAllocateResponse,
    ContainerPreferredAllocationRequest, Device, Empty, Options, PreStartContainerRequest,
    PreferredAllocationRequest, PreferredAllocationResponse,
};
pub use self::error::Error;
use self::state::{Allocation, Allocations, Choice, NumaMask};
use super::alignment;
use super::alignment::hints::{Hints, of_units};
use crate::model::{quantity, spec};
use crate::plugins::grpc::Plugin;

/// How long a resource stays in the node's capacity after its plugin disconnects.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// Devices by the resource's name.
pub type Named = BTreeMap<String, BTreeSet<String>>;

#[derive(Default)]
struct Resource {
    /// None until the plugin has registered with this kubelet.
    plugin: Option<Plugin>,
    options: Options,
    devices: BTreeMap<String, Device>,
    /// When the plugin disconnected.
    stopped_at: Option<Instant>,
    /// Cancels this registration's watch when the plugin registers again.
    watch: CancellationToken,
}

impl Resource {
    fn healthy(&self) -> BTreeSet<String> {
        let all = self.devices.values().filter(|d| self.stopped_at.is_none() && state::is_healthy(d));
        all.map(|d| d.id.clone()).collect()
    }

    fn is_forgotten(&self) -> bool {
        self.stopped_at.is_some_and(|at| at.elapsed() > FORGOTTEN_AFTER)
    }
}

#[derive(Default)]
struct State {
    resources: BTreeMap<String, Resource>,
    allocations: Allocations,
}

impl State {
    fn in_use(&self, resource: &str) -> BTreeSet<String> {
        let containers = self.allocations.values().flat_map(BTreeMap::values);
        containers.filter_map(|c| c.get(resource)).flat_map(Allocation::ids).collect()
    }

    fn of(&self, uid: &str, container: &str) -> Option<&BTreeMap<String, Allocation>> {
        self.allocations.get(uid)?.get(container)
    }

    /// Whether a device plugin provides the resource, or did when it was allocated to a container.
    fn knows(&self, resource: &str) -> bool {
        self.resources.get(resource).is_some_and(|r| !r.is_forgotten())
            || self.allocations.values().flat_map(BTreeMap::values).any(|c| c.contains_key(resource))
    }
}

/// A device resource's capacity and allocatable count.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Count {
    pub capacity: usize,
    pub allocatable: usize,
}

/// A container without the limits that the scheduler has met with a ResourceClaim. A device plugin may have, or have
/// had, a resource of the same name.
pub fn without_claimed<'a>(pod: &Pod, container: &'a Container) -> Cow<'a, Container> {
    let claim = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let mut own = Cow::Borrowed(container);
    for mapping in claim.iter().flat_map(|claim| &claim.request_mappings) {
        if mapping.container_name == container.name
            && let Some(limits) = own.to_mut().resources.as_mut().and_then(|r| r.limits.as_mut())
        {
            limits.remove(&mapping.resource_name);
        }
    }
    own
}

pub struct Devices {
    /// Whether no kubelet has run here before: it would have left its socket, if no checkpoint.
    pub is_first_start: bool,
    directory: PathBuf,
    state: Mutex<State>,
}

impl Devices {
    /// Restores allocations from the checkpoint. Resources are empty until their plugins register again.
    pub fn new(root: &Path) -> Devices {
        let directory = root.join("device-plugins");
        let mut state = State::default();
        match checkpoint::read(&directory) {
            Ok(Some((allocations, registered))) => {
                state.allocations = allocations;
                let gone = || Resource { stopped_at: Some(Instant::now()), ..Resource::default() };
                state.resources = registered.into_iter().map(|name| (name, gone())).collect();
            }
            Ok(None) => {}
            Err(error) => {
                tracing::error!(%error, file = %directory.join(checkpoint::FILE).display(), "failed to read the device manager's checkpoint file; earlier assignments of devices to pods are lost")
            }
        }
        let is_first_start = std::fs::read_dir(&directory).is_ok_and(|mut files| files.next().is_none());
        Devices { is_first_start, directory, state: Mutex::new(state) }
    }

    fn save(&self) {
        let state = self.state.lock();
        let active = state.resources.iter().filter(|(_, r)| !r.is_forgotten());
        let registered = active.map(|(name, r)| (name.clone(), r.healthy().into_iter().collect())).collect();
        // Under the lock: an older state must not replace a newer one.
        if let Err(error) = checkpoint::write(&self.directory, &state.allocations, registered) {
            tracing::error!(%error, file = %self.directory.join(checkpoint::FILE).display(), "failed to write the device manager's checkpoint file; assignments of devices to pods may be lost when the kubelet restarts");
        }
    }

    /// Every resource that has or had a plugin.
    pub fn counts(&self) -> BTreeMap<String, Count> {
        let state = self.state.lock();
        let count = |r: &Resource| Count {
            capacity: if r.is_forgotten() { 0 } else { r.devices.len() },
            allocatable: r.healthy().len(),
        };
        state.resources.iter().map(|(name, resource)| (name.clone(), count(resource))).collect()
    }

    /// The container's limits for device plugin resources.
    fn wanted(&self, container: &Container) -> Vec<(String, usize)> {
        let limits = container.resources.as_ref().and_then(|r| r.limits.as_ref());
        let state = self.state.lock();
        let wanted = limits.into_iter().flatten().filter(|(name, _)| state.knows(name));
        wanted
            .filter_map(|(name, count)| Some((name.clone(), quantity::value(&count.0)?.try_into().ok()?)))
            .collect()
    }

    /// Whether a pod requests a device plugin's resource.
    pub fn are_wanted(&self, pod: &Pod) -> bool {
        let mut containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
        containers.any(|container| !self.wanted(&without_claimed(pod, container)).is_empty())
    }

    /// Allocates the devices in a container's limits. `reusable` holds those of the pod's init containers; `runs` is
    /// set if the container was started before the kubelet restarted, and needs no other start.
    pub async fn allocate(
        &self,
        uid: &str,
        container: &Container,
        reusable: &Named,
        affinity: Option<NumaMask>,
        runs: bool,
    ) -> Result<(), Error> {
        let mut changed = false;
        for (resource, wanted) in self.wanted(container) {
            let reusable = reusable.get(&resource).cloned().unwrap_or_default();
            let Some(choice) =
                self.choose(uid, &container.name, &resource, wanted, &reusable, affinity, runs)?
            else {
                continue;
            };
            let preferred = self.preferred(&resource, &choice, wanted).await?;
            let ids = choice.finish(&preferred);
            let plugin = self.plugin(&resource)?.0;
            let request =
                ContainerAllocateRequest { devices_ids: ids.iter().cloned().collect::<Vec<String>>() };
            let request = AllocateRequest { container_requests: vec![request] };
            let answer: AllocateResponse =
                plugin.call("/v1beta1.DevicePlugin/Allocate", request).await.map_err(Error::Allocate)?;
            let response = answer.container_responses.into_iter().next();
            let response = response.ok_or(Error::EmptyAllocation)?;
            let mut state = self.state.lock();
            let known = state.resources.get(&resource).map(|r| r.devices.clone()).unwrap_or_default();
            let of_pod = state.allocations.entry(uid.to_owned()).or_default();
            let of_container = of_pod.entry(container.name.clone()).or_default();
            of_container.insert(resource, Allocation::new(&ids, &known, response));
            changed = true;
        }
        if changed {
            self.save();
        }
        Ok(())
    }

    /// Topology hints for a container's devices, by resource.
    pub fn hints(&self, uid: &str, container: &Container, reusable: &Named, nodes: &[usize]) -> Vec<Hints> {
        let wanted = self.wanted(container);
        let hints = wanted.into_iter().map(|(resource, wanted)| {
            let held = self.state.lock().of(uid, &container.name).and_then(|c| c.get(&resource).cloned());
            let reusable = reusable.get(&resource).cloned().unwrap_or_default();
            self.hint(&resource, wanted, held.map(|a| a.ids()), &reusable, nodes)
        });
        hints.collect()
    }

    /// As [`Self::hints`], for all containers of a pod together.
    pub fn hints_for_pod(&self, pod: &Pod, nodes: &[usize]) -> Vec<Hints> {
        let containers = spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
        let names: BTreeSet<String> =
            containers.flat_map(|c| self.wanted(&without_claimed(pod, c))).map(|(name, _)| name).collect();
        let of = |c: &Container, name: &String| {
            self.wanted(&without_claimed(pod, c))
                .iter()
                .find(|(known, _)| known == name)
                .map_or(0, |(_, count)| *count as u64)
        };
        let hints = names.iter().map(|name| {
            let wanted = alignment::peak(pod, |c| of(c, name)) as usize;
            self.hint(name, wanted, None, &BTreeSet::new(), nodes)
        });
        hints.collect()
    }

    fn hint(
        &self,
        resource: &str,
        wanted: usize,
        held: Option<BTreeSet<String>>,
        reusable: &BTreeSet<String>,
        nodes: &[usize],
    ) -> Hints {
        let state = self.state.lock();
        let known = state.resources.get(resource)?;
        let masks = |ids: &BTreeSet<String>| -> Vec<NumaMask> {
            let places = ids.iter().filter_map(|id| known.devices.get(id));
            places.map(|device| state::mask(&state::nodes(device))).collect()
        };
        let all: Vec<NumaMask> = known.devices.values().map(|d| state::mask(&state::nodes(d))).collect();
        let anywhere = all.iter().fold(0, |all, mask| all | mask);
        if anywhere == 0 {
            return None;
        }
        let nodes: Vec<usize> = nodes.iter().copied().filter(|node| anywhere >> node & 1 == 1).collect();
        Some(match held {
            Some(held) if held.len() != wanted => Vec::new(),
            Some(held) => of_units(&nodes, &all, &masks(&held), &[], wanted),
            None => {
                let used = state.in_use(resource);
                let free: BTreeSet<String> = known.healthy().difference(&used).cloned().collect();
                of_units(&nodes, &all, &masks(&free), &masks(reusable), wanted)
            }
        })
    }

    /// The candidate devices for a container; `None` if it already has its devices.
    #[expect(clippy::too_many_arguments, reason = "each is a fact of its own")]
    fn choose(
        &self,
        uid: &str,
        container: &str,
        resource: &str,
        wanted: usize,
        reusable: &BTreeSet<String>,
        affinity: Option<NumaMask>,
        runs: bool,
    ) -> Result<Option<Choice>, Error> {
        let state = self.state.lock();
        let held = state.of(uid, container).and_then(|c| c.get(resource)).map(Allocation::ids);
        if let Some(held) = held.as_ref().filter(|held| held.len() != wanted) {
            let (uid, container, resource) = (uid.into(), container.into(), resource.into());
            return Err(Error::RequestChanged { uid, container, resource, held: held.len(), wanted });
        }
        if runs {
            return Ok(None);
        }
        let known = state.resources.get(resource).filter(|r| !r.is_forgotten());
        let known = known.ok_or_else(|| Error::NotRegistered(resource.into()))?;
        let healthy = known.healthy();
        if healthy.is_empty() {
            return Err(Error::NoneHealthy(resource.into()));
        }
        if let Some(held) = held {
            return match held.is_subset(&healthy) {
                true => Ok(None),
                false => Err(Error::NoLongerHealthy(resource.into())),
            };
        }
        if wanted == 0 {
            return Ok(None);
        }
        let free: BTreeSet<String> = healthy.difference(&state.in_use(resource)).cloned().collect();
        let choice = Choice::new(wanted, reusable, &free, &known.devices, affinity);
        choice.map(Some).map_err(|available| {
            let missing = wanted - reusable.len().min(wanted);
            Error::TooFew { resource: resource.into(), missing, available }
        })
    }

    fn plugin(&self, resource: &str) -> Result<(Plugin, Options), Error> {
        let state = self.state.lock();
        let found = state.resources.get(resource).and_then(|r| Some((r.plugin.clone()?, r.options)));
        found.ok_or_else(|| Error::NoEndpoint(resource.into()))
    }

    async fn preferred(
        &self,
        resource: &str,
        choice: &Choice,
        wanted: usize,
    ) -> Result<BTreeSet<String>, Error> {
        let (plugin, options) = self.plugin(resource)?;
        if choice.offered.is_empty() || !options.get_preferred_allocation_available {
            return Ok(BTreeSet::new());
        }
        let request = ContainerPreferredAllocationRequest {
            available_device_ids: choice.offered.iter().cloned().collect(),
            must_include_device_ids: choice.taken.iter().cloned().collect(),
            allocation_size: i32::try_from(wanted).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest { container_requests: vec![request] };
        let answer: PreferredAllocationResponse = plugin
            .call("/v1beta1.DevicePlugin/GetPreferredAllocation", request)
            .await
            .map_err(|e| Error::Call("GetPreferredAllocation", e))?;
        let first = answer.container_responses.into_iter().next();
        Ok(first.map(|r| r.device_ids.into_iter().collect()).unwrap_or_default())
    }

    /// The plugins' runtime settings for a container that is about to start.
    pub async fn prepare(
        &self,
        uid: &str,
        container: &Container,
    ) -> Result<Vec<ContainerAllocateResponse>, Error> {
        let wanted = self.wanted(container);
        for (resource, _) in wanted.iter().filter(|(_, count)| *count > 0) {
            let held = self.state.lock().of(uid, &container.name).and_then(|c| c.get(resource).cloned());
            let Some(held) = held else {
                // The container predates this kubelet, and its devices are not in the checkpoint.
                self.allocate(uid, container, &Named::new(), None, false).await?;
                continue;
            };
            if self
                .state
                .lock()
                .resources
                .get(resource)
                .is_some_and(|r| r.plugin.is_none() && !r.is_forgotten())
            {
                // The plugin has yet to register with this kubelet; the checkpoint has its settings for the container.
                continue;
            }
            let (plugin, options) = self.plugin(resource)?;
            if options.pre_start_required {
                let request = PreStartContainerRequest { devices_ids: held.ids().into_iter().collect() };
                plugin
                    .call::<_, Empty>("/v1beta1.DevicePlugin/PreStartContainer", request)
                    .await
                    .map_err(|e| Error::Call("PreStartContainer", e))?;
            }
        }
        let state = self.state.lock();
        let held = state.of(uid, &container.name).into_iter().flat_map(BTreeMap::values);
        Ok(held.map(|allocation| allocation.response.clone()).collect())
    }

    /// A container's devices by resource, each with its NUMA nodes.
    pub fn held(&self, uid: &str, container: &str) -> BTreeMap<String, BTreeMap<String, Vec<i64>>> {
        let state = self.state.lock();
        let held = state.of(uid, container).into_iter().flatten();
        held.map(|(resource, allocation)| (resource.clone(), allocation.places())).collect()
    }

    /// All healthy devices, in the format of [`Self::held`].
    pub fn healthy(&self) -> BTreeMap<String, BTreeMap<String, Vec<i64>>> {
        let state = self.state.lock();
        let place = |r: &Resource| {
            let healthy = r.devices.values().filter(|d| r.stopped_at.is_none() && state::is_healthy(d));
            healthy.map(|d| (d.id.clone(), state::nodes(d))).collect()
        };
        state.resources.iter().map(|(name, resource)| (name.clone(), place(resource))).collect()
    }

    /// The health of a container's devices, for its status.
    pub fn health(&self, uid: &str, container: &str) -> Vec<ResourceStatus> {
        let state = self.state.lock();
        let held = state.of(uid, container).into_iter().flatten();
        held.map(|(resource, allocation)| {
            let known = state.resources.get(resource);
            let health = |id: &String| {
                let healthy = known.and_then(|r| r.devices.get(id)).is_none_or(state::is_healthy);
                if healthy { "Healthy" } else { "Unhealthy" }
            };
            let one = |id: String| ResourceHealth {
                health: Some(health(&id).to_owned()),
                resource_id: id,
                message: None,
            };
            ResourceStatus {
                name: resource.clone(),
                resources: Some(allocation.ids().into_iter().map(one).collect()),
            }
        })
        .collect()
    }

    /// Releases a pod's devices.
    pub fn release(&self, uid: &str) {
        let had = self.state.lock().allocations.remove(uid);
        if had.is_some() {
            self.save();
        }
    }

    /// UIDs of the pods that hold devices.
    pub(super) fn pods(&self) -> Vec<String> {
        self.state.lock().allocations.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_container_restarts_with_its_devices_before_their_plugin_registers_again() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("device-plugins")).unwrap();
        let before = Devices::new(root.path());
        let name = "example.com/gpu".to_owned();
        let held = Allocation::new(&["a".to_owned()].into(), &BTreeMap::new(), Default::default());
        before.state.lock().resources.insert(name.clone(), Resource::default());
        before.state.lock().allocations.insert("u".into(), [("c".into(), [(name, held)].into())].into());
        before.save();
        let container = serde_json::json!({"name": "c", "resources": {"limits": {"example.com/gpu": "1"}}});
        let container = apimachinery::object::typed(&container).unwrap();
        let after = Devices::new(root.path());
        assert_eq!(after.prepare("u", &container).await.unwrap().len(), 1);
        assert!(after.prepare("new", &container).await.is_err(), "new devices need the plugin");
    }

    #[test]
    fn a_resource_that_a_claim_provides_needs_no_device_plugin() {
        let root = tempfile::tempdir().unwrap();
        let devices = Devices::new(root.path());
        devices.state.lock().resources.insert("example.com/gpu".into(), Resource::default());
        for (claimed_for, want) in [("c", false), ("other", true)] {
            let pod = serde_json::json!({
                "spec": {"containers": [{"name": "c", "resources": {"limits": {"example.com/gpu": "1"}}}]},
                "status": {"extendedResourceClaimStatus": {"resourceClaimName": "claim", "requestMappings": [
                    {"containerName": claimed_for, "resourceName": "example.com/gpu", "requestName": "r"}]}}});
            assert_eq!(
                devices.are_wanted(&apimachinery::object::typed(&pod).unwrap()),
                want,
                "{claimed_for}"
            );
        }
    }
}
