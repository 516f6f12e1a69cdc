//! Keeps the copy of a namespace (`--into`) away from the original's host paths, static volumes and shared volumes. The
//! functions here do no I/O.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use k8s_openapi::api::core::v1::PersistentVolumeClaimSpec;
use recovery::object::{Id, controller, namespace};
use recovery::typed::{Claim, Pod};
use recovery::volumes::{Volume, host_mounts, normalized, short_hash, writable_without_claim};
use recovery::workloads::{POD_SPECS, Workload};
use serde_json::{Value, json};

use super::plan::Contents;
use crate::inventory::inner_disks::is_below;

/// The host files that even an isolated copy may mount read-only.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// Edits the `objects` of a copy of the namespace `original`, so that the copy has its own storage. Each saved host
/// directory becomes a claim, and workloads that need other storage of the original are dropped. Returns notes for the
/// user about both changes.
pub fn separate(
    objects: &mut Vec<Value>,
    original: &str,
    contents: &Contents,
    is_isolated: bool,
) -> Result<Vec<String>> {
    let saved: BTreeMap<&str, String> =
        contents.paths_in(original).map(|saved| (saved.place.path.as_str(), saved.place.key())).collect();
    let borrowed = borrowed_volumes(&Pod::among(objects)?, original, contents);
    let mut claims = BTreeMap::new();
    let mut notes = BTreeSet::new();

    for object in objects.iter_mut() {
        if let Some(mut claim) = Claim::of(object)? {
            let volume = claim.volume_name().to_owned();
            if let Some(saved) = contents.path_of(&volume) {
                let spec: PersistentVolumeClaimSpec = client::view(&claim_spec(&saved.place.key()))?;
                claim.edit(|claim| claim.spec = Some(spec));
            } else if !volume.is_empty() && contents.volume(&volume).is_none() {
                // The original's volume may be free to bind.
                claim.set_volume_name(&format!("copy-of-{volume:.200}"));
            }
            *object = claim.into();
        }

        let namespace = namespace(object).to_owned();
        for volume in pod_volumes(object) {
            let path = normalized(volume["hostPath"]["path"].as_str().unwrap_or_default());
            let (origin, spec) = match (borrowed.get(&path), saved.get(path.as_str())) {
                (Some(shared), _) => (shared.to_string(), claim_spec_like(shared)),
                (None, Some(key)) if contents.volume(key).is_some() => (path.clone(), claim_spec(key)),
                _ => continue,
            };

            let name = claim_name(&path);
            for inner in saved.keys().filter(|inner| is_below(inner, &path)) {
                notes.insert(format!("the claim {name} lacks the files of {inner}, if that is another disk"));
            }

            *volume = json!({"name": volume["name"], "persistentVolumeClaim": {"claimName": name}});
            notes.insert(format!("the copy has the files of {origin} in the claim {name}"));
            let metadata = json!({"namespace": namespace, "name": name});
            claims.insert(name, json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}));
        }
    }

    let mut workloads = objects.iter().map(Workload::of).collect::<Result<Vec<_>>>()?.into_iter();
    objects.retain(|object| {
        let Some(Workload { pod, .. }) = workloads.next().flatten() else { return true };

        // Even a read-only directory may hold a socket. The saved paths that are left are plain files.
        let is_harmless =
            |path: &str| !is_isolated || TIME_ZONE_FILES.contains(&path) || saved.contains_key(path);
        let read = host_mounts(&pod).into_iter().map(|mount| mount.path).find(|path| !is_harmless(path));

        let why = match (writable_without_claim(&pod).first(), read) {
            (Some(place), _) => format!("it would write to the original's {place}"),
            (None, Some(path)) => format!("it mounts {path}, which needs --no-isolation"),
            (None, None) => return true,
        };
        if controller(object).is_none() {
            notes.insert(format!("{} is not copied, because {why}", Id::of(object)));
        }
        false
    });

    objects.extend(claims.into_values());
    Ok(notes.into_iter().collect())
}

/// Finds the saved volumes of other Compose projects that the `pods` of the namespace `original` mount. The map's key
/// is the `hostPath` that stands for the volume in a pod.
///
/// Only pods count, because a template can name any claim without passing admission control.
pub fn borrowed_volumes<'a>(
    pods: &[Pod],
    original: &str,
    contents: &'a Contents,
) -> BTreeMap<String, &'a Volume> {
    pods.iter()
        .flat_map(host_mounts)
        .filter_map(|mount| {
            let claim = pod_options::claim_at(&mount.path).filter(|(owner, _)| *owner != original)?;
            let mut volumes = contents.volumes.iter().map(|saved| &saved.place);
            let volume = volumes.find(|volume| volume.claim() == claim && volume.phase() != "Released")?;
            Some((mount.path, volume))
        })
        .collect()
}

/// The name of the claim in which a namespace's copy has the files of the host path `path`.
pub fn claim_name(path: &str) -> String {
    format!("host-path-{}", &short_hash(&[path])[..8])
}

/// The spec of a `local-path` claim that binds to the PersistentVolume named `volume`.
fn claim_spec(volume: &str) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path", "volumeName": volume,
        "resources": {"requests": {"storage": "1Gi"}}})
}

/// The spec of a claim that binds to `volume`. It repeats the volume's class, access modes and size, because a claim
/// binds only if those match.
fn claim_spec_like(volume: &Volume) -> Value {
    let spec = volume.spec();
    json!({"accessModes": spec.access_modes, "storageClassName": spec.storage_class_name, "volumeName": volume.name(),
        "resources": {"requests": spec.capacity}})
}

/// The `volumes` in the pod spec of a pod or workload. Empty for other objects.
fn pod_volumes(object: &mut Value) -> &mut [Value] {
    let pointer = POD_SPECS
        .iter()
        .map(|spec| format!("{spec}/volumes"))
        .find(|pointer| object.pointer(pointer).is_some());
    pointer
        .and_then(|pointer| object.pointer_mut(&pointer)?.as_array_mut())
        .map(Vec::as_mut_slice)
        .unwrap_or_default()
}
