//! Reaches the files of a CSI or NFS volume through a pod's mount, and keeps other pods off it during a restore.

mod holder;
mod placement;
pub mod sharing;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
pub use holder::{Holder, delete_abandoned};
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::json;
use volume_copy::HostPathState;
use volume_copy::client::find_mounted;
use volume_copy::mounted::{HOLDER, RESTORING};

use crate::connection::Connection;
use crate::identity;
use crate::rebind::{find_claim, patch_claim, patch_volume};
use crate::roots::Root;
use crate::typed::{Claim, Node, Pod};
use crate::volumes::{Volume, claims_of, short_hash};
use crate::wait::{Wait, wait_until};

pub const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);
/// On a PersistentVolume: the [`volume_copy::occupant::path_receipt`] of its last restore. No node can keep that, because
/// the volume may move.
const RECEIPT: &str = "isopod.io/restore-receipt";
/// The top directory of every ext4, XFS, Btrfs or ZFS file system has a fixed inode number up to this one.
const TOP_INODE_MAX: u64 = 256;

pub fn is_holder(pod: &Pod) -> bool {
    pod.label(HOLDER).is_some()
}

/// Whether pods wait until a restore has dealt with this claim.
pub fn is_restoring(claim: &Claim) -> bool {
    claim.annotation(RESTORING).is_some()
}

/// The pod whose node is likeliest to have the volume of a claim.
pub fn best_user<'a>(claim: (&str, &str), pods: &'a [Pod]) -> Option<&'a Pod> {
    let placed = pods.iter().filter(|pod| !is_holder(pod) && pod.node().is_some());
    let users = placed.filter(|pod| claims_of(pod).any(|used| used == claim));
    users.max_by_key(|pod| (!pod.is_terminating(), pod.is_running(), pod.is_ready()))
}

/// A new namespace admits no pod before a controller has given it that account.
pub fn has_default_account(api: &Connection, scope: &str) -> Result<bool> {
    Ok(api.find_object::<ServiceAccount>(Some(scope), "default").wait()?.is_some())
}

/// A volume that a node has mounted.
pub struct Mount {
    /// With that node.
    pub volume: Volume,
    pub state: HostPathState,
}

impl Mount {
    /// `None` unless the volume's node has it mounted. A dead mount is an error.
    pub fn find(api: &Connection, volume: Volume) -> Result<Option<Mount>> {
        let state = find_mounted(api.connect(volume.node())?, volume.name())?;
        Ok(state.exists.then_some(Mount { volume, state }))
    }

    /// The mount of one of the claim's own pods.
    pub fn of_user(api: &Connection, volume: &Volume) -> Result<Option<Mount>> {
        let pods = api.list_in::<Pod>(volume.claim().0).wait()?;
        // A Job's pod may well end before the copy does.
        let lasts = |pod: &&Pod| {
            pod.spec().restart_policy.as_deref() == Some("Always") || is_for_one_pod(volume.access_modes())
        };
        match best_user(volume.claim(), &pods).filter(lasts) {
            Some(pod) => Mount::find(api, volume.mounted_on(pod.node())),
            None => Ok(None),
        }
    }

    /// For a backup: the mount of a running pod, or else that of a new holder.
    pub fn borrow<'a>(api: &'a Connection, volume: &Volume, holders: &mut Vec<Holder<'a>>) -> Result<Mount> {
        ensure!(!is_restoring(&claim_of(api, volume)?), "it waits for a restore");
        Mount::of_user(api, volume)?.map_or_else(|| Mount::hold(api, volume, None, holders), Ok)
    }

    /// A mount that outlasts the claim's pods, until `holders` are dropped.
    pub fn hold<'a>(
        api: &'a Connection,
        volume: &Volume,
        node: Option<&str>,
        holders: &mut Vec<Holder<'a>>,
    ) -> Result<Mount> {
        let holder = Holder::start(api, &claim_of(api, volume)?, node, None)?;
        let mount = holder.await_mount(Instant::now() + MOUNT_TIMEOUT)?;
        holders.push(holder);
        Ok(mount)
    }

    pub fn receipt(&self) -> Option<&str> {
        self.volume.annotation(RECEIPT)
    }

    /// Distinguishes the file system from any other, also from a new one under the same name or address.
    pub fn identity(&self) -> String {
        let spec = self.volume.spec();
        let (csi, nfs) = (spec.csi.clone().unwrap_or_default(), spec.nfs.clone().unwrap_or_default());
        let address = [&csi.driver, &csi.volume_handle, &nfs.server, &nfs.path].map(String::as_str);
        let directory = self.state.identity.as_deref().unwrap_or_default();
        identity::with_witnesses(format!("{:.16}-{directory}", short_hash(&address)), &self.state.witnesses)
    }

    /// The identities that this file system must have had if it has the files of the `saved` one: that one's own, or the
    /// one to which they were restored.
    pub fn expected_identities<'a>(&'a self, saved: &'a str) -> Vec<&'a str> {
        let receipt = self.receipt().and_then(|receipt| receipt.split_once(" from "));
        let receipt = receipt.filter(|(_, origin)| {
            identity::base(origin) == identity::base(saved)
                && identity::have_common_witness(origin, saved) != Some(false)
        });
        receipt.map(|(restored, _)| restored).into_iter().chain([saved]).collect()
    }

    /// False for a share that is a whole file system, because a new one at its address has the same [`identity::base`].
    pub fn has_unique_identity(&self) -> bool {
        let inode = self.state.identity.as_deref().and_then(|identity| identity.parse::<u64>().ok());
        !self.state.is_network || inode.is_none_or(|inode| inode > TOP_INODE_MAX)
    }
}

fn is_for_one_pod(access_modes: &[String]) -> bool {
    access_modes.iter().any(|mode| mode == "ReadWriteOncePod")
}

pub fn claim_of(api: &Connection, volume: &Volume) -> Result<Claim> {
    let claim = find_claim(api, volume.claim())?.filter(|claim| claim.volume_name() == volume.name());
    claim.context("no claim has the volume any longer")
}

pub fn set_receipt(api: &Connection, volume: &Volume, receipt: Option<String>) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {RECEIPT: receipt}}});
    patch_volume(api, volume.name(), patch).map(drop)
}

/// Keeps pods from starting on a claim, or lets them again.
pub fn set_restoring(api: &Connection, claim: (&str, &str), is_restoring: bool) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {RESTORING: is_restoring.then_some("true")}}});
    patch_claim(api, claim, patch).map(drop)
}

/// Fails if one of the roots is mounted, and a node would start pods on it in spite of [`set_restoring`].
pub fn check_nodes<'a>(api: &Connection, roots: impl IntoIterator<Item = &'a Root>) -> Result<()> {
    let Some(volume) = roots.into_iter().find_map(Root::mounted) else { return Ok(()) };
    for node in api.list_all::<Node>().wait()?.iter().filter(|node| node.is_ready()) {
        if let Ok(Err(error)) = api.connect(node.name()).map(|connection| find_mounted(connection, ""))
            && error.kind() == std::io::ErrorKind::Unsupported
        {
            bail!(
                "node {} would start pods on {volume} during the restore; upgrade Isopod there",
                node.name()
            );
        }
    }
    Ok(())
}

/// Waits for the holder of a volume whose pods were stopped. It may have had to wait for their end.
pub fn await_handover(api: &Connection, volume: &Volume) -> Result<()> {
    wait_until(&format!("{volume} is mounted"), MOUNT_TIMEOUT, || {
        Ok(Mount::find(api, volume.clone())?.is_some())
    })
}

/// A node that gives up a mount can only close the connection. This asks it why.
pub fn explain(api: &Connection, roots: &[Root], error: anyhow::Error) -> anyhow::Error {
    let mut volumes = roots.iter().filter_map(Root::mounted);
    let cause = volumes.find_map(|volume| match Mount::find(api, volume.clone()) {
        Ok(Some(_)) => None,
        Ok(None) => Some(anyhow::anyhow!("the pod that mounted {volume} ended during the copy")),
        Err(cause) => Some(cause),
    });
    cause.unwrap_or(error)
}
