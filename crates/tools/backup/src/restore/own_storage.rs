//! Keeps the copy of a namespace away from the original's host paths, static volumes and shared volumes. Pure.

use std::collections::{BTreeMap, BTreeSet};

use api::value::Read as _;
use serde_json::{Value, json};
use undo::object::Id;

use super::plan::Contents;
use crate::api::{controller, namespace};
use crate::inventory::inner_disks::is_below;
use crate::volumes::{
    POD_SPECS, Volume, host_mounts, is_claim, is_pod, normalized, pod_spec, short_hash,
    writable_without_claim,
};

const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// Gives the copy a claim for each saved directory, and drops the workloads that need other storage of the original.
/// Returns sentences about both.
pub fn separate(
    objects: &mut Vec<Value>,
    original: &str,
    contents: &Contents,
    is_isolated: bool,
) -> Vec<String> {
    let saved: BTreeMap<&str, String> =
        contents.paths_in(original).map(|saved| (saved.place.path.as_str(), saved.place.key())).collect();
    let borrowed = borrowed_volumes(objects, original, contents);
    let mut claims = BTreeMap::new();
    let mut notes = BTreeSet::new();

    for object in objects.iter_mut() {
        let volume = object.text("spec.volumeName");
        if is_claim(object)
            && let Some(saved) = contents.path_of(volume)
        {
            object["spec"] = claim_spec(&saved.place.key());
        } else if is_claim(object) && !volume.is_empty() && contents.volume(volume).is_none() {
            // The original's volume may be free to bind.
            object["spec"]["volumeName"] = format!("copy-of-{volume:.200}").into();
        }

        let namespace = namespace(object).to_owned();
        for volume in pod_volumes(object) {
            let path = normalized(volume.text("hostPath.path"));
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

    objects.retain(|object| {
        let Some(spec) = pod_spec(object) else { return true };
        // Even a read-only directory may hold a socket. The saved paths that are left are plain files.
        let is_harmless =
            |path: &str| !is_isolated || TIME_ZONE_FILES.contains(&path) || saved.contains_key(path);
        let read = host_mounts(spec).into_iter().map(|mount| mount.path).find(|path| !is_harmless(path));

        let why = match (writable_without_claim(spec).first(), read) {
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
    notes.into_iter().collect()
}

/// The saved volumes of other Compose projects, by the `hostPath` that stands for each. Only pods count, because a
/// template can name any claim without passing admission control.
pub fn borrowed_volumes<'a>(
    objects: &[Value],
    original: &str,
    contents: &'a Contents,
) -> BTreeMap<String, &'a Volume> {
    let mounts = objects.iter().filter(|object| is_pod(object)).flat_map(|pod| host_mounts(&pod["spec"]));
    mounts
        .filter_map(|mount| {
            let claim = compose_pod::claim_at(&mount.path).filter(|(owner, _)| *owner != original)?;
            let mut volumes = contents.volumes.iter().map(|saved| &saved.place);
            let volume = volumes
                .find(|volume| volume.claim() == claim && volume.0["status"]["phase"] != "Released")?;
            Some((mount.path, volume))
        })
        .collect()
}

/// The claim in which a copy has the files of a host path.
pub fn claim_name(path: &str) -> String {
    format!("host-path-{}", &short_hash(&[path])[..8])
}

fn claim_spec(volume: &str) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path", "volumeName": volume,
        "resources": {"requests": {"storage": "1Gi"}}})
}

/// A claim binds only to a volume that has its class, access modes and size.
fn claim_spec_like(volume: &Volume) -> Value {
    let spec = &volume.0["spec"];
    json!({"accessModes": spec["accessModes"], "storageClassName": spec["storageClassName"], "volumeName": volume.name(),
        "resources": {"requests": spec["capacity"]}})
}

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
