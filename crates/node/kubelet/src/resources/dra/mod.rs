//! Dynamic resource allocation on the node: drivers prepare a pod's ResourceClaims before its sandbox is created, and
//! unprepare them after its containers have terminated.

pub mod api;
pub(crate) mod checkpoint;
mod error;
pub mod registration;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use client::Client;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use parking_lot::Mutex;
use pod_rules::claims::{self, ClaimOf};

use self::api::{PrepareResponse, Request, UnprepareResponse};
use self::checkpoint::{Claim, Device, Driver, Nothing};
pub use self::error::Error;
use self::registration::Plugins;
use crate::host::locks::Locks;
use crate::model::spec;

const PREPARE: &str = "NodePrepareResources";
const UNPREPARE: &str = "NodeUnprepareResources";

/// Driver, pool and name of a device.
type DeviceId = (String, String, String);

/// A device's health as its driver reported it.
#[derive(Clone, Debug, PartialEq)]
struct Health {
    state: &'static str,
    message: String,
    /// After this time the health is unknown.
    until: std::time::Instant,
}

pub struct Dra {
    root: PathBuf,
    plugins: Mutex<Plugins>,
    /// By namespace and name.
    claims: Mutex<BTreeMap<(String, String), Claim>>,
    health: Mutex<HashMap<DeviceId, Health>>,
    /// Held while a claim is prepared or unprepared: pods may share it.
    locks: Locks,
}

fn lock_name(claim: &Claim) -> String {
    format!("{}/{}", claim.namespace, claim.name)
}

/// Strips the subrequest from a request name.
fn base(request: &str) -> &str {
    request.split('/').next().unwrap_or_default()
}

/// Whether a device belongs to a request; an empty name matches every request.
fn serves(device: &Device, request: &str) -> bool {
    let names = device.request_names.as_deref().unwrap_or_default();
    request.is_empty() || names.is_empty() || names.iter().any(|n| n == request || base(n) == request)
}

/// The claims that a container uses, each with its request and its name in the pod's spec.
fn uses<'a>(pod: &'a Pod, container: &'a Container) -> Vec<(&'a str, &'a str, &'a str)> {
    let listed = container.resources.iter().flat_map(|r| r.claims.iter().flatten());
    let mut out = Vec::new();
    for used in listed {
        let entry = claims::entries(pod).iter().find(|entry| entry.name == used.name);
        if let Some(ClaimOf::Named { name, .. }) =
            entry.map(|entry| claims::claim_of(entry, claims::statuses(pod)))
        {
            out.push((name, used.request.as_deref().unwrap_or_default(), used.name.as_str()));
        }
    }
    if let Some(extended) = pod.status.as_ref().and_then(|s| s.extended_resource_claim_status.as_ref()) {
        let own = extended.request_mappings.iter().filter(|m| m.container_name == container.name);
        out.extend(own.map(|m| (extended.resource_claim_name.as_str(), m.request_name.as_str(), "")));
    }
    out
}

impl Dra {
    /// Fails at a checkpoint that cannot be read: its claims would never be unprepared, and their devices given out again.
    pub fn new(root: &Path) -> Result<Dra, Error> {
        let known = checkpoint::read(root)
            .map_err(|error| Error::Restore { file: root.join(checkpoint::FILE), error })?;
        let known = known.into_iter().map(|c| ((c.namespace.clone(), c.name.clone()), c)).collect();
        Ok(Dra {
            root: root.to_owned(),
            plugins: Mutex::default(),
            claims: Mutex::new(known),
            health: Mutex::default(),
            locks: Locks::new(),
        })
    }

    fn save(&self) -> Result<(), Error> {
        // Under the lock: an older state must not replace a newer one.
        let claims = self.claims.lock();
        checkpoint::write(&self.root, claims.values().cloned().collect()).map_err(Error::Checkpoint)
    }

    /// Whether a pod still has prepared claims.
    pub fn holds(&self, uid: &str) -> bool {
        self.claims.lock().values().any(|claim| claim.pods.contains_key(uid))
    }

    /// Calls the drivers to prepare all claims of a pod.
    pub async fn prepare(&self, client: &Client, pod: &Pod) -> Result<(), Error> {
        let extended = pod.status.as_ref().is_some_and(|s| s.extended_resource_claim_status.is_some());
        if claims::entries(pod).is_empty() && !extended {
            return Ok(());
        }
        let fetched = self.fetch(client, pod).await?;
        let _guards = self.locks.lock_all(fetched.iter().map(lock_name).collect()).await;
        // Before anything is recorded: the pod could not terminate until a missing driver had unprepared its claims.
        for claim in &fetched {
            let key = (claim.namespace.clone(), claim.name.clone());
            let is_prepared = self.claims.lock().get(&key).is_some_and(|known| known.prepared);
            for driver in claim.drivers.keys().filter(|_| !is_prepared) {
                self.plugins.lock().find(driver)?;
            }
        }
        let mut batches: BTreeMap<String, Vec<api::Claim>> = BTreeMap::new();
        for claim in &fetched {
            let key = (claim.namespace.clone(), claim.name.clone());
            let mut known = self.claims.lock();
            let entry = known.entry(key).or_insert_with(|| claim.clone());
            if entry.uid != claim.uid {
                return Err(Error::OldClaimRemains { claim: claim.name.clone(), uid: entry.uid.clone() });
            }
            entry.pods.insert(spec::uid(pod).to_owned(), Nothing {});
            if !entry.prepared {
                let wanted = api::Claim {
                    namespace: claim.namespace.clone(),
                    uid: claim.uid.clone(),
                    name: claim.name.clone(),
                };
                for driver in claim.drivers.keys() {
                    batches.entry(driver.clone()).or_default().push(wanted.clone());
                }
            }
        }
        // Checkpoint first, so that anything the drivers prepare can be unprepared.
        self.save()?;
        for (driver, claims) in batches {
            let (plugin, service) = self.plugins.lock().find(&driver)?;
            let request = Request { claims: claims.clone() };
            let answer: PrepareResponse =
                plugin.call(service.prepare, request).await.map_err(|e| Error::Call(PREPARE, e))?;
            for claim in &claims {
                let result = answer.claims.get(&claim.uid).ok_or(Error::Skipped(PREPARE))?;
                if !result.error.is_empty() {
                    let (claim, message) = (claim.name.clone(), result.error.clone());
                    return Err(Error::Refused { method: PREPARE, claim, message });
                }
                let devices = result.devices.iter().cloned().map(|d| Device {
                    pool_name: d.pool_name,
                    device_name: d.device_name,
                    share_id: d.share_id,
                    request_names: Some(d.request_names),
                    cdi_ids: Some(d.cdi_device_ids),
                });
                let devices = Driver { devices: Some(devices.collect()) };
                if let Some(known) =
                    self.claims.lock().get_mut(&(claim.namespace.clone(), claim.name.clone()))
                {
                    known.drivers.insert(driver.clone(), devices);
                }
            }
        }
        for claim in fetched {
            if let Some(known) = self.claims.lock().get_mut(&(claim.namespace, claim.name)) {
                known.prepared = true;
            }
        }
        self.save()
    }

    /// Fetches the pod's claims from the API, and checks that the pod may use them.
    async fn fetch(&self, client: &Client, pod: &Pod) -> Result<Vec<Claim>, Error> {
        let namespace = spec::namespace(pod);
        let mut names = Vec::new();
        for entry in claims::entries(pod) {
            match claims::claim_of(entry, claims::statuses(pod)) {
                ClaimOf::Named { name, made_for_pod } => names.push((name, made_for_pod)),
                ClaimOf::NotNeeded => {}
                ClaimOf::NotThereYet => {
                    let (namespace, pod) = (namespace.into(), spec::name(pod).into());
                    return Err(Error::NotCreated { namespace, pod });
                }
            }
        }
        let extended = pod.status.as_ref().and_then(|s| s.extended_resource_claim_status.as_ref());
        names.extend(extended.map(|s| (s.resource_claim_name.as_str(), true)));
        let mut out = Vec::new();
        for (name, made_for_pod) in names {
            let api = client.namespaced::<ResourceClaim>(namespace);
            let claim = api.get(name).await;
            let claim = claim.map_err(|e| Error::Fetch { claim: name.into(), error: e.into() })?;
            if made_for_pod && !claims::is_made_for(&claim, pod) {
                let (namespace, pod) = (namespace.into(), spec::name(pod).into());
                return Err(Error::NotOwner { namespace, claim: name.into(), pod });
            }
            let uid = claim.metadata.uid.clone().unwrap_or_default();
            if !claims::is_reserved_for(&claim, pod) {
                let (pod, pod_uid) = (spec::name(pod).into(), spec::uid(pod).into());
                return Err(Error::NotReserved { pod, pod_uid, claim: name.into(), uid });
            }
            let allocation = claim.status.and_then(|s| s.allocation);
            let allocation = allocation.ok_or_else(|| Error::NotAllocated(name.into()))?;
            let results = allocation.devices.and_then(|d| d.results).unwrap_or_default();
            let drivers = results.into_iter().map(|r| (r.driver, Driver::default())).collect();
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            out.push(Claim { uid, name, namespace, drivers, ..Claim::default() });
        }
        Ok(out)
    }

    /// A container's CDI device names, for the runtime.
    pub fn devices(&self, pod: &Pod, container: &Container) -> Result<Vec<String>, Error> {
        let mut out = Vec::new();
        let known = self.claims.lock();
        for (name, request, _) in uses(pod, container) {
            let claim = known.get(&(spec::namespace(pod).to_owned(), name.to_owned()));
            let claim = claim.ok_or_else(|| Error::NotPrepared(name.into()))?;
            let devices = claim.drivers.values().flat_map(|d| d.devices.iter().flatten());
            let devices = devices.filter(|device| serves(device, request));
            out.extend(devices.flat_map(|device| device.cdi_ids.iter().flatten()).cloned());
        }
        Ok(out)
    }

    /// Unprepares the claims that only this pod used.
    pub async fn unprepare(&self, uid: &str) -> Result<(), Error> {
        if !self.holds(uid) {
            return Ok(());
        }
        let names = self.claims.lock().values().filter(|c| c.pods.contains_key(uid)).map(lock_name).collect();
        let _guards = self.locks.lock_all(names).await;
        let mut done: Vec<(String, String)> = Vec::new();
        let mut batches: BTreeMap<String, Vec<api::Claim>> = BTreeMap::new();
        for (key, claim) in self.claims.lock().iter_mut().filter(|(_, c)| c.pods.contains_key(uid)) {
            if claim.pods.len() > 1 {
                claim.pods.remove(uid);
                continue;
            }
            done.push(key.clone());
            // If only some drivers get to unprepare it, the next pod must not take it for prepared.
            claim.prepared = false;
            let wanted = api::Claim {
                namespace: claim.namespace.clone(),
                uid: claim.uid.clone(),
                name: claim.name.clone(),
            };
            for driver in claim.drivers.keys() {
                batches.entry(driver.clone()).or_default().push(wanted.clone());
            }
        }

        // A driver that is gone or hangs must not keep the devices of another.
        let calls = batches.into_iter().map(|(driver, claims)| self.unprepare_with(driver, claims));
        futures::future::join_all(calls).await.into_iter().collect::<Result<(), _>>()?;
        self.claims.lock().retain(|key, _| !done.contains(key));
        self.save()
    }

    async fn unprepare_with(&self, driver: String, claims: Vec<api::Claim>) -> Result<(), Error> {
        let (plugin, service) = self.plugins.lock().find(&driver)?;
        let request = Request { claims: claims.clone() };
        let answer: UnprepareResponse =
            plugin.call(service.unprepare, request).await.map_err(|e| Error::Call(UNPREPARE, e))?;

        for claim in claims {
            let result = answer.claims.get(&claim.uid).ok_or(Error::Skipped(UNPREPARE))?;
            if !result.error.is_empty() {
                let (claim, message) = (claim.name, result.error.clone());
                return Err(Error::Refused { method: UNPREPARE, claim, message });
            }
        }
        Ok(())
    }

    /// Uids of the pods that have claims here.
    pub fn pods(&self) -> Vec<String> {
        self.claims.lock().values().flat_map(|claim| claim.pods.keys().cloned()).collect()
    }

    /// The health of a container's devices, for its status.
    pub fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        let used = uses(pod, container);
        if used.is_empty() {
            return Vec::new();
        }
        let (known, health) = (self.claims.lock(), self.health.lock());
        let mut out = Vec::new();
        for (name, request, entry) in used.into_iter().filter(|(.., entry)| !entry.is_empty()) {
            let Some(claim) = known.get(&(spec::namespace(pod).to_owned(), name.to_owned())) else {
                continue;
            };
            let mut resources: Vec<ResourceHealth> = Vec::new();
            for (driver, state) in &claim.drivers {
                for device in state.devices.iter().flatten().filter(|device| serves(device, base(request))) {
                    let id = (driver.clone(), device.pool_name.clone(), device.device_name.clone());
                    let own = health.get(&id).filter(|h| h.until > std::time::Instant::now());
                    let first = device.cdi_ids.iter().flatten().next().cloned();
                    let resource_id = first.unwrap_or_else(|| format!("{}/{}/{}", id.0, id.1, id.2));
                    if !resources.iter().any(|known| known.resource_id == resource_id) {
                        resources.push(ResourceHealth {
                            resource_id,
                            health: Some(own.map_or("Unknown", |h| h.state).to_owned()),
                            message: own.map(|h| h.message.clone()).filter(|m| !m.is_empty()),
                        });
                    }
                }
            }
            let name = match request {
                "" => format!("claim:{entry}"),
                request => format!("claim:{entry}/{request}"),
            };
            if !resources.is_empty() {
                out.push(ResourceStatus { name, resources: Some(resources) });
            }
        }
        out
    }

    /// A container's devices (driver, pool, device, share and CDI names), by claim name.
    pub fn held(&self, pod: &Pod, container: &Container) -> BTreeMap<String, Vec<Held>> {
        let known = self.claims.lock();
        let mut out: BTreeMap<String, Vec<Held>> = BTreeMap::new();
        for (name, ..) in uses(pod, container) {
            let Some(claim) = known.get(&(spec::namespace(pod).to_owned(), name.to_owned())) else {
                continue;
            };
            let devices = claim.drivers.iter().flat_map(|(driver, state)| {
                state.devices.iter().flatten().map(|device| Held {
                    driver: driver.clone(),
                    pool: device.pool_name.clone(),
                    device: device.device_name.clone(),
                    share_id: device.share_id.clone(),
                    cdi_ids: device.cdi_ids.clone().unwrap_or_default(),
                })
            });
            out.entry(name.to_owned()).or_insert_with(|| devices.collect());
        }
        out
    }
}

/// A device that a container has through a claim.
pub struct Held {
    pub driver: String,
    pub pool: String,
    pub device: String,
    pub share_id: Option<String>,
    pub cdi_ids: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_checkpoint_is_refused_by_name() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join(checkpoint::FILE);
        for text in ["", r#"{"Data": "{}", "Checksum": 1}"#] {
            std::fs::write(&file, text).unwrap();
            let refusal = Dra::new(root.path()).err().map(|e| e.to_string()).unwrap_or_default();
            assert!(refusal.ends_with(&format!("remove {}", file.display())), "{text}: {refusal}");
        }
        std::fs::remove_file(&file).unwrap();
        assert!(Dra::new(root.path()).unwrap().pods().is_empty());
    }
}
