//! Image garbage collection and container log rotation.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cri::api::{Container, Image};
use erased::Sort;
use image_name::ImageName;
use jiff::SignedDuration;
use mounts::Space;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{ReclaimDependencies, superseded_images};
use crate::host::clock;
use crate::host::files::blocking;
use crate::model::observed::Instance;
use crate::model::pods::PodHandle;
use crate::runtime::{layer_sizes, pod_logs, stats};

/// How often image garbage collection runs.
const IMAGE_PERIOD: Duration = Duration::from_secs(300);

/// Runs image garbage collection and log rotation until the kubelet stops. Each has its own loop, because removing
/// images may take minutes.
pub async fn run(deps: Arc<ReclaimDependencies>) {
    tokio::join!(collect_images(&deps), watch_logs(&deps));
}

/// Periodically removes unused images: when the image file system is too full, and, if so configured, when they are too
/// old or newer images of their repository have replaced them. Also cleans up stale log links, and the shim's files
/// with containers' exit codes.
async fn collect_images(deps: &ReclaimDependencies) {
    let started_at = Instant::now();
    while deps.tasks.pause(IMAGE_PERIOD).await {
        crate::runtime::log_links::sweep(&deps.config.pod_logs_dir);
        if deps.config.container_runtime_endpoint.is_none() {
            crate::runtime::exits::sweep(&deps.cri).await;
        }

        let used = Space::of(&deps.runtime.image_dir)
            .map_or(0, |disk| 100 - disk.free_bytes * 100 / disk.bytes.max(1));
        if is_too_full(used, deps.config.image_gc_high_percent, deps.config.image_maximum_gc_age) {
            let (wanted, freed) = (bytes_to_free(deps), free_images(deps, false).await);
            if freed < wanted {
                let message = format!(
                    "The image file system is {used}% full. Removing unused images freed {freed} of {wanted} bytes."
                );
                deps.events.warning(&deps.node.reference(), "FreeDiskSpaceFailed", message);
            }
        }

        // This runs even without a maximum age, because it records which images are in use.
        let age = deps.config.image_maximum_gc_age.unwrap_or(Duration::MAX);
        remove_images(deps, unused_images(deps, Age::Unused(age)).await, u64::MAX).await;
        // Wait for enough uptime: a board without a clock battery may have started with its clock years behind, which
        // makes every image look long unused.
        if deps.config.removes_superseded_images && started_at.elapsed() > superseded_images::UNUSED_FOR {
            remove_superseded_images(deps).await;
        }
    }
}

/// Removes the long-unused images whose repository has enough newer unused images on this node.
async fn remove_superseded_images(deps: &ReclaimDependencies) {
    let mut unused = unused_images(deps, Age::Unused(superseded_images::UNUSED_FOR)).await;
    // All images that this kubelet has not seen in use have the same time of last use, so their pull time decides.
    unused.order_by_key(|image| {
        let used_at = deps.images_in_use.lock().get(&image.id).copied();
        (used_at, deps.images.access.pulled_at(&image.id))
    });
    remove_images(deps, superseded_images::select(unused), u64::MAX).await;
}

/// Whether the image file system, at `used` percent, is full enough to remove images. A threshold of 100 without a
/// maximum age turns the removal off, even though the usage of a nearly full disk is rounded up to 100.
fn is_too_full(used: u64, high_percent: u8, maximum_age: Option<Duration>) -> bool {
    used >= u64::from(high_percent) && (high_percent < 100 || maximum_age.is_some())
}

/// The bytes that must be freed on the image file system to reach the low threshold of image garbage collection.
fn bytes_to_free(deps: &ReclaimDependencies) -> u64 {
    Space::of(&deps.runtime.image_dir).map_or(0, |disk| {
        (disk.bytes * u64::from(100 - deps.config.image_gc_low_percent) / 100).saturating_sub(disk.free_bytes)
    })
}

/// Removes the [`removable`] images (unused, and pulled by the kubelet), the longest unused first, until the disk usage
/// is down to the low threshold of image garbage collection. With `all`, it goes on until no removable image is left.
/// Returns the bytes freed.
pub async fn free_images(deps: &ReclaimDependencies, all: bool) -> u64 {
    let unused = unused_images(deps, Age::Requested(deps.config.image_minimum_gc_age)).await;
    remove_images(deps, unused, if all { u64::MAX } else { bytes_to_free(deps) }).await
}

/// Frees disk space by removing the exited containers that have large writable layers, if a later run of the same
/// container has started or the pod has finished. Returns the bytes freed.
pub async fn free_dead_containers(deps: &ReclaimDependencies) -> u64 {
    // The bytes or inodes above which a layer is worth removing. Removing a container with a smaller layer would cost
    // its logs and gain little.
    const WORTHWHILE: (u64, u64) = (1 << 20, 1000);
    let mut exited = stats::usage_with_exited(&deps.cri).await.unwrap_or_default();
    exited.retain(|usage| {
        let observed = deps.pods.get(&usage.uid).map(|handle| handle.observed());
        observed.is_some_and(|observed| observed.by_id(&usage.id).is_some_and(|instance| instance.exited()))
    });
    deps.runtime.layer_sizes.update(&deps.cri, &mut exited, layer_sizes::LONG_WAIT).await;

    let mut freed = 0;
    for usage in exited {
        let Some(handle) = deps.pods.get(&usage.uid) else { continue };
        let observed = handle.observed();
        // Until its successor starts, a container may have the only copy of data that belongs in a volume.
        let is_replaced = observed
            .newest(&usage.container)
            .is_some_and(|newest| newest.id != usage.id && newest.was_started());
        let Some(instance) = observed.by_id(&usage.id).filter(|instance| instance.exited()) else { continue };
        let is_large = usage.layer > WORTHWHILE.0 || usage.inodes > WORTHWHILE.1;
        if is_large && (is_replaced || has_finished(&handle)) && remove_exited(deps, &handle, instance).await
        {
            freed += usage.layer;
        }
    }
    freed
}

/// Frees disk space by removing the exited containers of pods in the phase `Succeeded` or `Failed`, because even a
/// small container keeps its image and its logs on the disk. Returns whether it removed any.
pub async fn free_finished_pods(deps: &ReclaimDependencies) -> bool {
    let mut has_removed = false;
    for handle in deps.pods.list().into_iter().filter(|handle| has_finished(handle)) {
        let observed = handle.observed();
        // Oldest first, or an earlier run would pass for the last one.
        for instance in observed.instances.iter().rev() {
            has_removed |= instance.exited() && remove_exited(deps, &handle, instance).await;
        }
    }
    has_removed
}

/// Whether the pod's phase in the API is `Succeeded` or `Failed`. The API then has the containers' exit codes too.
fn has_finished(handle: &PodHandle) -> bool {
    matches!(handle.decode().and_then(|pod| pod.status?.phase).as_deref(), Some("Succeeded" | "Failed"))
}

/// Removes an exited container and its logs, which cannot be served without the container. Returns whether the
/// container was removed.
async fn remove_exited(deps: &ReclaimDependencies, handle: &PodHandle, instance: &Instance) -> bool {
    if let Err(error) = deps.cri.remove_container(&instance.id).await {
        tracing::warn!(
            namespace = handle.namespace,
            pod = handle.name,
            container = instance.name,
            %error,
            "failed to remove an exited container"
        );
        return false;
    }
    tracing::info!(pod = handle.name, container = instance.name, "exited container removed");
    let log = PathBuf::from(&instance.log_path);
    if let Err(error) = blocking(move || pod_logs::remove_of_instance(&log)).await {
        tracing::warn!(log = instance.log_path, %error, "failed to remove an old container log");
    }
    handle.observe_again();
    true
}

/// How old an unused image must be to be removed.
#[derive(Clone, Copy)]
pub(super) enum Age {
    /// The minimum time since a pod last asked for the image, because that pod's container may not exist yet. The time
    /// of the image's last use must not count here, or the image of an evicted pod would stay while further pods are
    /// evicted for its space.
    Requested(Duration),
    /// The minimum time since a container last used the image, or a pod asked for it.
    Unused(Duration),
}

/// Lists the runtime's images, and returns the [`removable`] ones. The result is empty if the runtime does not answer.
async fn unused_images(deps: &ReclaimDependencies, age: Age) -> Vec<Image> {
    let (Ok(images), Ok(containers)) = (deps.cri.list_images().await, deps.cri.list_containers(None).await)
    else {
        return Vec::new();
    };
    removable(deps, images, &containers, age)
}

/// Selects the `images` that may be removed, least recently used first: they were pulled by the kubelet, are older than
/// `age`, and are used neither by any of the `containers` (running or not) nor as a volume. Pinned images and the
/// sandbox image stay. So do imported and loaded images, because no registry may have them. Also records which images
/// are in use now.
pub(super) fn removable(
    deps: &ReclaimDependencies,
    images: Vec<Image>,
    containers: &[Container],
    age: Age,
) -> Vec<Image> {
    let mounted = volume_images(deps);
    let (now, mut requested, mut used) = (clock::now(), deps.images.used.lock(), deps.images_in_use.lock());
    let sandbox = &deps.config.containerd.sandbox_image;

    let mut unused = Vec::new();
    for image in images {
        let is_mounted = image.repo_tags.iter().chain(&image.repo_digests).any(|name| mounted.contains(name));
        let in_use = is_mounted
            || containers.iter().any(|c| {
                c.image_ref == image.id
                    || c.image.as_ref().is_some_and(|s| s.image == image.id)
                    || image.repo_digests.contains(&c.image_ref)
            });

        let requested_at = requested.entry(image.id.clone()).or_insert(deps.started_at);
        let used_at = used.entry(image.id.clone()).or_insert(deps.started_at);
        // The clock may have gone back.
        *requested_at = now.min(*requested_at);
        *used_at = if in_use { now } else { now.min(*used_at).max(*requested_at) };
        let (since, age) = match age {
            Age::Requested(age) => (*requested_at, age),
            Age::Unused(age) => (*used_at, age),
        };

        let access = &deps.images.access;
        let is_imported = !access.was_pulled(&image.id)
            || image.repo_tags.iter().any(|tag| access.is_imported_as(tag, &image));
        let is_loaded =
            deps.images.source.iter().any(|source| image.repo_tags.iter().any(|tag| source.keeps(tag)));
        let is_kept = in_use || image.pinned || is_loaded || is_imported || image.repo_tags.contains(sandbox);
        if !is_kept
            && now.duration_since(since) > SignedDuration::try_from(age).unwrap_or(SignedDuration::MAX)
        {
            unused.push((*used_at, image));
        }
    }

    unused.order_by_key(|(at, _)| *at);
    unused.into_iter().map(|(_, image)| image).collect()
}

/// The full names of the images that active pods mount as image volumes. The runtime does not report these as in use,
/// because it knows them only as mounts.
fn volume_images(deps: &ReclaimDependencies) -> Vec<String> {
    let active = deps.pods.list().into_iter().filter(|handle| !handle.is_inactive());
    let volumes = active.filter_map(|handle| handle.decode()?.spec?.volumes).flatten();
    volumes.filter_map(|volume| ImageName::new(&volume.image?.reference?).full()).collect()
}

/// Removes the `unused` images in order, until `target` bytes are freed. Returns the bytes freed.
async fn remove_images(deps: &ReclaimDependencies, unused: Vec<Image>, target: u64) -> u64 {
    let mut freed = 0;
    for image in unused {
        if freed >= target {
            break;
        }
        match deps.cri.remove_image(&image.id).await {
            Ok(()) => {
                deps.images.access.forget(&image.id);
                deps.images.used.lock().remove(&image.id);
                deps.images_in_use.lock().remove(&image.id);
                tracing::info!(image = image.repo_tags.join(","), bytes = image.size, "unused image removed");
                freed += image.size;
            }
            Err(error) => tracing::warn!(image = image.id, %error, "failed to remove an unused image"),
        }
    }
    freed
}

/// Periodically rotates the container logs that are too large, and reopens missing ones. Each rotation is a task, so
/// that a container whose shim hangs does not delay the others.
async fn watch_logs(deps: &Arc<ReclaimDependencies>) {
    let mut rotations: HashMap<String, JoinHandle<()>> = HashMap::new();
    while deps.tasks.pause(deps.config.container_log_monitor_interval).await {
        deps.config.containerd.restore_pod_helper();
        rotations.retain(|_, task| !task.is_finished());

        for handle in deps.pods.list() {
            for instance in handle.observed().running() {
                let (id, log) = (instance.id.clone(), PathBuf::from(&instance.log_path));
                let is_missing = match std::fs::metadata(&log) {
                    Ok(file) if file.len() > deps.config.container_log_max_size => false,
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => true,
                    _ => continue,
                };
                let renew = || deps.tasks.spawn(renew_log(deps.clone(), log, id, is_missing));
                rotations.entry(instance.id.clone()).or_insert_with(renew);
            }
        }
    }
}

/// Rotates the log of the container `id`, or has the runtime create the log file again if it `is_missing`.
async fn renew_log(deps: Arc<ReclaimDependencies>, log: PathBuf, id: String, is_missing: bool) {
    let renewed = match is_missing {
        // After an interrupted rotation the runtime would fill the renamed file without limit.
        true => deps.cri.reopen_log(&id).await.map_err(Into::into),
        false => rotate(&deps, &log, &id).await,
    };
    if let Err(error) = renewed {
        tracing::warn!(log = %log.display(), %error, "failed to rotate a container log");
    }
}

/// Renames a container's log, has the runtime open a new one, and then compresses and prunes the rotated files.
async fn rotate(deps: &ReclaimDependencies, path: &Path, id: &str) -> anyhow::Result<()> {
    let stamp = clock::now().strftime("%Y%m%d-%H%M%S").to_string();
    let rotated = format!("{}.{stamp}", path.display());
    std::fs::rename(path, &rotated)?;
    if let Err(error) = deps.cri.reopen_log(id).await {
        // Undo the renaming, or the runtime would keep writing to a file that is never read.
        let _ = std::fs::rename(&rotated, path);
        return Err(error.into());
    }

    let (log, keep) = (path.to_owned(), (deps.config.container_log_max_files.max(2) - 1) as usize);
    // Compression occupies a whole CPU, so only one container's logs are compressed at a time.
    let _turn = deps.compressing_logs.lock().await;
    Ok(blocking(move || super::rotated_logs::shrink(&log, keep)).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_high_threshold_of_100_turns_image_collection_off() {
        let age = Some(Duration::from_secs(3600));
        for (used, high, age, want) in
            [(84, 85, None, false), (85, 85, None, true), (100, 100, None, false), (100, 100, age, true)]
        {
            assert_eq!(is_too_full(used, high, age), want, "{used} {high} {age:?}");
        }
    }
}
