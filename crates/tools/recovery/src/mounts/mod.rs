//! Reaches the files of a CSI or NFS volume through a pod's mount, and keeps other pods off it during a restore.

mod holder;
mod placement;
pub mod sharing;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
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
use crate::typed::{Claim, Pod};
use crate::volumes::{Volume, claims_of, short_hash};
use crate::wait::{Wait, wait_until};

/// How long a command waits for a node to mount a volume.
pub const MOUNT_TIMEOUT: Duration = Duration::from_secs(120);
/// The annotation of a PersistentVolume that has the receipt of its last restore: a
/// [`volume_copy::occupant::path_receipt`], which says which saved file system's files the volume has got. No node can
/// keep the receipt, because the volume may move.
const RECEIPT: &str = "isopod.io/restore-receipt";
/// The highest inode number that can mean the top directory of a file system. The top directory of every ext4, XFS,
/// Btrfs or ZFS file system has a fixed inode number up to this value.
const TOP_INODE_MAX: u64 = 256;

/// Whether the pod only keeps a volume mounted for a command, as a [`Holder`] does.
pub fn is_holder(pod: &Pod) -> bool {
    pod.label(HOLDER).is_some()
}

/// Whether the claim is marked as waiting for a restore, so that no pod starts on it.
pub fn is_restoring(claim: &Claim) -> bool {
    claim.annotation(RESTORING).is_some()
}

/// Among the `pods` that use a claim, the pod whose node is likeliest to have the volume mounted. `None` if no
/// scheduled application pod uses the claim.
pub fn best_user<'a>(claim: (&str, &str), pods: &'a [Pod]) -> Option<&'a Pod> {
    let placed = pods.iter().filter(|pod| !is_holder(pod) && pod.node().is_some());
    let users = placed.filter(|pod| claims_of(pod).any(|used| used == claim));
    users.max_by_key(|pod| (!pod.is_terminating(), pod.is_running(), pod.is_ready()))
}

/// Whether the namespace `scope` has its service account `default`. A new namespace admits no pod before a controller
/// has created that account.
pub fn has_default_account(api: &Connection, scope: &str) -> Result<bool> {
    Ok(api.find_object::<ServiceAccount>(Some(scope), "default").wait()?.is_some())
}

/// A CSI or NFS volume that a node has mounted.
pub struct Mount {
    /// The volume, annotated with the node that has mounted it.
    pub volume: Volume,
    /// The node's report on the mounted directory.
    pub state: HostPathState,
}

impl Mount {
    /// Asks the volume's node for its mount of the volume. `None` if the node has not mounted it. A dead mount is an
    /// error.
    pub fn find(api: &Connection, volume: Volume) -> Result<Option<Mount>> {
        let state = find_mounted(api.connect(volume.node())?, volume.name())?;
        Ok(state.exists.then_some(Mount { volume, state }))
    }

    /// Finds the volume's mount in one of the application pods that use its claim. `None` if no suitable pod has it
    /// mounted.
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

    /// Gets a mount from which a backup can read the volume. It uses the mount of a suitable application pod, or else
    /// starts a pod just to mount the volume, and adds that to `holders`. Fails if the claim waits for a restore.
    pub fn borrow<'a>(api: &'a Connection, volume: &Volume, holders: &mut Vec<Holder<'a>>) -> Result<Mount> {
        ensure!(!is_restoring(&claim_of(api, volume)?), "it waits for a restore");
        Mount::of_user(api, volume)?.map_or_else(|| Mount::hold(api, volume, None, holders), Ok)
    }

    /// Starts a pod just to mount the volume, on `node` if one is given, waits for the mount, and adds the pod to
    /// `holders`. The mount outlasts the claim's own pods, until `holders` are dropped.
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

    /// The receipt of the volume's last restore, which says which saved file system's files it has got. `None` if the
    /// volume has no receipt.
    pub fn receipt(&self) -> Option<&str> {
        self.volume.annotation(RECEIPT)
    }

    /// A string that distinguishes the mounted file system from others, as a rule also from a new file system under the
    /// same name or address. [`Mount::has_unique_identity`] describes the exception.
    pub fn identity(&self) -> String {
        let spec = self.volume.spec();
        let (csi, nfs) = (spec.csi.clone().unwrap_or_default(), spec.nfs.clone().unwrap_or_default());
        let address = [&csi.driver, &csi.volume_handle, &nfs.server, &nfs.path].map(String::as_str);
        let directory = self.state.identity.as_deref().unwrap_or_default();
        identity::with_witnesses(format!("{:.16}-{directory}", short_hash(&address)), &self.state.witnesses)
    }

    /// The identities that show that this volume still has the files of the backed-up file system with the identity
    /// `saved`. The list has `saved` itself, preceded by the identity of the file system to which those files were
    /// restored, if the volume's receipt records such a restore.
    pub fn expected_identities<'a>(&'a self, saved: &'a str) -> Vec<&'a str> {
        let receipt = self.receipt().and_then(|receipt| receipt.split_once(" from "));
        let receipt = receipt.filter(|(_, origin)| {
            identity::base(origin) == identity::base(saved)
                && identity::have_common_witness(origin, saved) != Some(false)
        });
        receipt.map(|(restored, _)| restored).into_iter().chain([saved]).collect()
    }

    /// Whether the [`identity::base`] (the volume's address and its directory's identity) alone identifies this file
    /// system. False for a network share that is a whole file system, because a new file system at the same address has
    /// the same base.
    pub fn has_unique_identity(&self) -> bool {
        let inode = self.state.identity.as_deref().and_then(|identity| identity.parse::<u64>().ok());
        !self.state.is_network || inode.is_none_or(|inode| inode > TOP_INODE_MAX)
    }
}

pub(crate) fn is_for_one_pod(access_modes: &[String]) -> bool {
    access_modes.iter().any(|mode| mode == "ReadWriteOncePod")
}

/// Gets the claim that is bound to `volume`, and fails if there is none.
pub fn claim_of(api: &Connection, volume: &Volume) -> Result<Claim> {
    let claim = find_claim(api, volume.claim())?.filter(|claim| claim.volume_name() == volume.name());
    claim.context("no claim has the volume any longer")
}

/// Records on a PersistentVolume which saved file system's files it has got. `None` removes that record.
pub fn set_receipt(api: &Connection, volume: &Volume, receipt: Option<String>) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {RECEIPT: receipt}}});
    patch_volume(api, volume.name(), patch).map(drop)
}

/// Keeps pods from starting on a claim if `is_restoring` is true, and lets them start again if it is false.
pub fn set_restoring(api: &Connection, claim: (&str, &str), is_restoring: bool) -> Result<()> {
    let patch = json!({"metadata": {"annotations": {RESTORING: is_restoring.then_some("true")}}});
    patch_claim(api, claim, patch).map(drop)
}

/// Waits until the command's own pod (a [`Holder`]) has mounted a volume whose application pods were stopped. The
/// holder may have had to wait for those pods to end.
pub fn await_handover(api: &Connection, volume: &Volume) -> Result<()> {
    wait_until(&format!("{volume} is mounted"), MOUNT_TIMEOUT, || {
        Ok(Mount::find(api, volume.clone())?.is_some())
    })
}

/// Returns the real cause of a failed copy if a CSI or NFS volume among `roots` has lost its mount, and otherwise
/// `error`. A node that gives up a mount can only close the connection, so this asks the node for the reason.
pub fn explain(api: &Connection, roots: &[Root], error: anyhow::Error) -> anyhow::Error {
    let mut volumes = roots.iter().filter_map(Root::mounted);
    let cause = volumes.find_map(|volume| match Mount::find(api, volume.clone()) {
        Ok(Some(_)) => None,
        Ok(None) => Some(anyhow::anyhow!("the pod that mounted {volume} ended during the copy")),
        Err(cause) => Some(cause),
    });
    cause.unwrap_or(error)
}
