//! Keeps pods off volumes and host paths while their files change.
//!
//! A hold is a mark that keeps pods from starting. A node refuses to mount a held path, also after a reboot, so the
//! successors of stopped pods wait. A CSI or NFS volume has no path, and is held by an annotation on its claim.

use std::path::Path;

use anyhow::{Context, Result};
use journal::Place;
use volume_copy::awaited::Hold;
use volume_copy::client;

use crate::connection::Connection;
use crate::mounts;
use crate::roots::Root;
use crate::typed::{Claim, PersistentVolume, Pod};
use crate::volumes::{Volume, host_mounts};
use crate::wait::{Wait, unless_frozen};

/// Tells a node whether, and until when, it must keep pods from mounting `path`.
pub fn set_on_path(api: &Connection, node: &str, path: &str, hold: Hold) -> Result<()> {
    let connection = api.connect(node)?;
    unless_frozen(|| client::hold(connection, Path::new(path), hold))
        .with_context(|| format!("cannot set whether pods on node {node} may use {path}"))
}

/// The namespace and name of the claim of a CSI or NFS volume, which has no path to hold. `None` for a host path, or
/// for a volume with a path.
fn mounted_claim(place: &Place) -> Option<(&str, &str)> {
    let (namespace, name) = place.claim.as_ref().filter(|_| place.path.is_empty())?;
    Some((namespace, name))
}

/// Keeps pods from starting on a place (a volume or host path) until the place is released.
pub(crate) fn hold(api: &Connection, place: &Place) -> Result<()> {
    place.held.iter().try_for_each(|path| set_on_path(api, &place.node, path, Hold::UntilReleased))?;
    mounted_claim(place).map_or(Ok(()), |claim| mounts::set_restoring(api, claim, true))
}

/// Lets pods mount the paths again that were blocked for `place` (a volume or host path). A path stays blocked if one
/// of the `others`, the unfinished places of other steps, blocks it on the same node.
pub(crate) fn release_paths(api: &Connection, place: &Place, others: &[&Place]) -> Result<()> {
    let is_shared = |path| others.iter().any(|other| other.node == place.node && other.held.contains(path));
    let mut own = place.held.iter().filter(|path| !is_shared(*path));
    own.try_for_each(|path| set_on_path(api, &place.node, path, Hold::Released))
}

/// Lets pods start on the claim of a CSI or NFS volume again. Does nothing for other volumes and for host paths.
pub(crate) fn release_claim(api: &Connection, place: &Place) -> Result<()> {
    mounted_claim(place).map_or(Ok(()), |claim| mounts::set_restoring(api, claim, false))
}

/// Whether the place (a volume or host path) is held, so that pods wait for it to get its files.
pub fn is_held(api: &Connection, place: &Place) -> Result<bool> {
    Ok(match mounted_claim(place) {
        Some(claim) => crate::rebind::find_claim(api, claim)?.as_ref().is_some_and(mounts::is_restoring),
        None => client::find_host_path(api.connect(&place.node)?, Path::new(&place.path))?.is_held,
    })
}

/// Whether a claim will still exist once its pods are stopped. False if it is being deleted, or is a pod's ephemeral
/// volume.
pub fn outlasts_pods(claim: &Claim) -> bool {
    !claim.is_terminating() && !claim.is_controlled_by("Pod")
}

/// The pods that write to one of `roots` (volumes or host paths), or that mount one of them or a part of one. Pods that
/// have ended are left out.
pub fn users_of(api: &Connection, roots: &[&Root]) -> Result<Vec<Pod>> {
    let volumes: Vec<Volume> =
        api.list_all::<PersistentVolume>().wait()?.iter().map(Volume::stored).collect();
    let uses = |pod: &Pod, root: &Root| {
        if let Some(volume) = root.mounted() {
            return volume.is_used_by(pod) && !mounts::is_holder(pod);
        }

        let is_within = |path: &str| Path::new(path).starts_with(root.path());
        let mounts = host_mounts(pod).iter().any(|mount| is_within(&mount.path))
            || volumes.iter().any(|volume| is_within(volume.path()) && volume.is_used_by(pod));
        mounts && pod.is_on(root.node()) || writes_to(pod, root, &[])
    };

    let mut pods = api.list_all::<Pod>().wait()?;
    pods.retain(|pod| !pod.has_ended() && roots.iter().any(|root| uses(pod, root)));
    Ok(pods)
}

/// Whether a pod is on the node of `root` (a volume or host path) and can write to it: through a writable host mount of
/// it or of a directory above or within it, or through a claim. `volumes` are further PersistentVolumes that lead to
/// the same files. A claim counts even if it is mounted read-only.
pub fn writes_to(pod: &Pod, root: &Root, volumes: &[Volume]) -> bool {
    let has_claim = matches!(root, Root::Volume(volume) if volume.is_used_by(pod))
        || volumes.iter().any(|volume| volume.is_used_by(pod));
    let has_mount = host_mounts(pod).iter().any(|mount| mount.is_writable && mount.reaches(root.path()));
    pod.is_on(root.node()) && (has_claim || has_mount)
}

/// Fails if one of `pods` is a static pod, because deleting a static pod's object would not stop it.
pub(crate) fn refuse_static_pods(pods: &[Pod]) -> Result<()> {
    if let Some(pod) = pods.iter().find(|pod| pod.is_controlled_by("Node")) {
        anyhow::bail!("the static pod {} uses the files. Move its manifest away first", pod.name());
    }
    Ok(())
}

/// The paths that no pod may mount while `place` (a volume or host path) changes: its own path, and the directories
/// above it through which `pods` can write to it. Empty for a CSI or NFS volume.
pub(crate) fn paths_to_hold(place: &Place, pods: &[Pod]) -> Vec<String> {
    if place.path.is_empty() {
        return Vec::new();
    }

    let above = pods.iter().flat_map(host_mounts).filter(|mount| {
        mount.is_writable && mount.reaches(&place.path) && Path::new(&place.path).starts_with(&mount.path)
    });
    above.map(|mount| mount.path).chain([place.path.clone()]).collect()
}
