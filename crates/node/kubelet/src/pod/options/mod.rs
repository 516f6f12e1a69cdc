//! Applies a pod's [`Options`], and sets up the networks of a group's members. Kubernetes' API can express neither.
//!
//! All of it happens before a container starts. `oci` edits the container's spec and `rules` writes the rules for a
//! pod's network namespace (both pure). `addresses` and `shared_network` apply them.

mod addresses;
mod neighbours;
mod oci;
mod rules;
mod shared_network;

use std::time::Duration;

use anyhow::{Context, Result};
use cri::api::{Any, Device};
use pod_options::Options;

use super::container_edits::ContainerEdits;
use super::operations::PodContext;
use crate::model::{options, spec};

pub(super) use self::shared_network::needs_fresh_network;

/// How often, and for how many rounds, a pod looks for its address in its status. The API server may be down.
const ADDRESS_POLL: Duration = Duration::from_millis(100);
const ADDRESS_POLLS_MAX: u32 = 50;
/// For an address to get from a pod's status through the EndpointSlices to cluster DNS.
const ADDRESS_SPREAD: Duration = Duration::from_millis(500);

impl PodContext {
    fn options_of(&self, container: &str) -> Result<Options> {
        if container != options::main_container(&self.pod) {
            return Ok(Options::default());
        }
        Ok(options::of(&self.pod)?)
    }

    pub(super) fn add_optional_devices(&self, container: &str, edits: &mut ContainerEdits) -> Result<()> {
        let options = self.options_of(container)?;
        edits.add_cdi(options.cdi_devices);
        edits.devices.extend(options.devices.into_iter().map(|device| Device {
            host_path: device.source,
            container_path: device.target,
            permissions: device.permissions,
        }));
        Ok(())
    }

    /// The service whose network the container needs, while that service is not running.
    pub(super) fn awaited_network(&self, container: &str) -> Option<String> {
        let wanted = self.options_of(container).ok()?.network_of?;
        shared_network::running_owner(self, &wanted).is_none().then_some(wanted.service)
    }

    /// Prepares the start of the container `id`. It can be repeated.
    pub(super) async fn apply_options(&self, id: &str, name: &str) -> Result<()> {
        let options = self.options_of(name)?;
        if !options.ulimits.is_empty() && options::check_host_access(&self.pod).is_err() {
            let own =
                std::fs::read_to_string("/proc/self/limits").context("read the node's resource limits")?;
            options::check_not_raised(&options, &own)?;
        }

        let has_limits =
            options.pids_limit.is_some() || !options.device_rules.is_empty() || !options.ulimits.is_empty();
        if has_limits || options.no_new_privileges || options.network_of.is_some() {
            let cri = &self.deps.cri;
            let stored = cri.oci_spec(id).await.context("read the container's spec from containerd")?;
            let mut spec: serde_json::Value = serde_json::from_slice(&stored.value)?;

            oci::add_limits(&mut spec, &options);
            if options.no_new_privileges {
                spec["process"]["noNewPrivileges"] = true.into();
            }
            if let Some(wanted) = &options.network_of {
                shared_network::join(self, wanted, &mut spec).await?;
            }
            cri.replace_oci_spec(id, Any { value: serde_json::to_vec(&spec)?, ..stored }).await?;
        }

        let is_member = options::label(&self.pod, pod_options::GROUP_LABEL).is_some()
            && name == options::main_container(&self.pod);
        if is_member && options.network_of.is_none() && !spec::host_network(&self.pod) {
            shared_network::restart_stranded_clients(self).await?;
            addresses::update(self, id).await?;
        }

        if options.await_address {
            self.await_address().await;
        }
        Ok(())
    }

    /// Waits until cluster DNS can know the pod's address, or gives up. Later runs in a sandbox do not wait.
    async fn await_address(&self) {
        let observed = self.handle.observed();
        let Some(sandbox) = observed.current() else { return };
        let main = options::main_container(&self.pod);
        if observed
            .instances
            .iter()
            .any(|run| run.name == main && run.sandbox == sandbox.id && run.was_started())
        {
            return;
        }

        let addresses = self.pod_ips(&observed);
        for _ in 0..ADDRESS_POLLS_MAX {
            let reported = self.handle.decode().and_then(|pod| pod.status?.pod_ip);
            if reported.is_some_and(|address| addresses.contains(&address)) {
                tokio::time::sleep(ADDRESS_SPREAD).await;
                return;
            }
            tokio::time::sleep(ADDRESS_POLL).await;
        }
        tracing::warn!("the pod's status lacks its address, so cluster DNS may not use its nameservers yet");
    }
}
