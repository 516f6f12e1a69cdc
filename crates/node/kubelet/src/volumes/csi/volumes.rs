//! CSI volumes of pods: staged once per node, published per pod, then unpublished and unstaged. The data needed for
//! teardown is recorded beside each volume, in the same place as upstream.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::Client;
use k8s_openapi::api::core::v1::{CSIVolumeSource, PersistentVolume, Pod, Secret};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment, VolumeAttachmentStatus};
use mounts::entries;
use sha2::{Digest, Sha256};

use super::api::{
    Access, AccessMode, Empty, MountVolume, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse,
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest, UsageUnit,
    VolumeCapability, VolumeUsage,
};
use super::staging::{self, Volume};
use super::{Capabilities, Csi, Error, limits};
use crate::host::files::is_listed;
use crate::model::api_error::ApiError;
use crate::model::mounted::Measure;
use crate::model::spec;
use crate::plugins::host_view::{self, Scope};
use crate::volumes::ownership::Ownership;
use crate::volumes::usage::Usage;

pub(super) const DATA: &str = "vol_data.json";
/// The names of the publish targets of file system and block volumes.
pub(crate) const TARGET: &str = "mount";
const BLOCK_TARGET: &str = "device";
/// Marks block volumes, whose target may be gone when they are unpublished.
const BLOCK: &str = "block";
/// Marks volumes that the driver has not reported as published, or whose fsGroup walk has not completed. They may be
/// mounted, but are not ready.
const PENDING: &str = "fsGroupPending";
/// Marks volumes that the driver was not asked to publish, or has always refused. Their pods can go without it.
const NEVER_PUBLISHED: &str = "neverPublished";
type Strings = BTreeMap<String, String>;

fn hash(parts: &[&str]) -> String {
    let mut sha = Sha256::new();
    parts.iter().for_each(|part| sha.update(part.as_bytes()));
    hex::encode(sha.finalize())
}

/// The name of the VolumeAttachment of a volume and a node.
pub fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    format!("csi-{}", hash(&[handle, driver, node]))
}

/// How a volume is used; a driver without SINGLE_NODE_MULTI_WRITER gets the older one.
pub(super) fn access_mode(modes: &[String], capabilities: Capabilities) -> Access {
    let fine = capabilities.single_node_multi_writer;
    match modes.first().map(String::as_str) {
        Some("ReadOnlyMany") => Access::MultiNodeReaderOnly,
        Some("ReadWriteMany") => Access::MultiNodeMultiWriter,
        Some("ReadWriteOncePod") if fine => Access::SingleNodeSingleWriter,
        Some("ReadWriteOnce") | None if fine => Access::SingleNodeMultiWriter,
        _ => Access::SingleNodeWriter,
    }
}

/// Whether a volume's files are given to the pod's group by the kubelet.
fn gives_to_group(policy: &str, fs_type: &str, modes: Option<&[String]>, read_only: bool) -> bool {
    match policy {
        _ if read_only => false,
        "None" => false,
        "File" => true,
        _ => {
            let once =
                |modes: &[String]| modes.iter().any(|m| m == "ReadWriteOnce" || m == "ReadWriteOncePod");
            !fs_type.is_empty() && modes.is_none_or(once)
        }
    }
}

/// Whether the pod uses a persistent volume's claim with `readOnly`. Volumes of a pod that name the same claim share one
/// mount, so all of them must.
pub(crate) fn is_claimed_read_only(pod: &Pod, volume: &PersistentVolume) -> bool {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.name.as_ref());
    let sources = spec::spec(pod).volumes.iter().flatten().filter_map(|v| v.persistent_volume_claim.as_ref());
    let mut uses = sources.filter(|source| Some(&source.claim_name) == claim).peekable();
    uses.peek().is_some() && uses.all(|source| source.read_only == Some(true))
}

/// An attachment that is being deleted counts as absent: it reports `attached` until the driver has detached the volume.
fn attachment_status(attachment: Option<VolumeAttachment>) -> VolumeAttachmentStatus {
    attachment.filter(|a| a.metadata.deletion_timestamp.is_none()).and_then(|a| a.status).unwrap_or_default()
}

/// The description of a persistent or inline volume.
struct Wanted {
    /// Of the volume's directory: the persistent volume's name, or the pod's name for it.
    name: String,
    driver: String,
    handle: String,
    fs_type: String,
    context: Strings,
    read_only: bool,
    modes: Option<Vec<String>>,
    mount_flags: Vec<String>,
    /// Namespace and name of secrets for staging and publishing.
    stage_secret: Option<(String, String)>,
    publish_secret: Option<(String, String)>,
    ephemeral: bool,
    /// Given to containers as a device, without a file system.
    block: bool,
}

/// Makes a persistent volume available to a pod and returns where.
pub async fn persistent(
    csi: &Arc<Csi>,
    pod: &Pod,
    volume: &PersistentVolume,
    group: Option<u32>,
) -> Result<PathBuf, Error> {
    let spec = volume.spec.clone().unwrap_or_default();
    let source = spec.csi.ok_or(Error::NoSource)?;
    let secret = |r: Option<k8s_openapi::api::core::v1::SecretReference>| {
        r.map(|r| (r.namespace.unwrap_or_default(), r.name.unwrap_or_default()))
    };
    let wanted = Wanted {
        name: volume.metadata.name.clone().unwrap_or_default(),
        driver: source.driver,
        handle: source.volume_handle,
        fs_type: source.fs_type.unwrap_or_default(),
        context: source.volume_attributes.unwrap_or_default(),
        read_only: source.read_only.unwrap_or(false) || is_claimed_read_only(pod, volume),
        modes: Some(spec.access_modes.unwrap_or_default()),
        mount_flags: spec.mount_options.unwrap_or_default(),
        stage_secret: secret(source.node_stage_secret_ref),
        publish_secret: secret(source.node_publish_secret_ref),
        ephemeral: false,
        block: spec.volume_mode.as_deref() == Some("Block"),
    };
    set_up(csi, pod, wanted, group).await
}

/// By which a driver knows a volume that lives as long as its pod.
pub fn inline_handle(pod: &Pod, name: &str) -> String {
    format!("csi-{}", hash(&[spec::uid(pod), name]))
}

/// How full a volume is, if its driver reports it.
pub async fn usage(csi: &Csi, driver: &str, handle: &str, path: &Path) -> Option<Usage> {
    let service = csi.driver(driver).ok().filter(|service| service.capabilities.measures)?;
    let staging = staging_directory(&csi.paths.root, driver, handle);
    let request = NodeGetVolumeStatsRequest {
        volume_id: handle.to_owned(),
        volume_path: csi.path_for(&service, path),
        staging_target_path: if is_listed(&staging) {
            csi.path_for(&service, &staging)
        } else {
            String::new()
        },
    };
    let answer = service.plugin.call("/csi.v1.Node/NodeGetVolumeStats", request).await;
    match answer {
        Ok(NodeGetVolumeStatsResponse { usage }) => Some(sum(&usage)),
        Err(error) => {
            tracing::debug!(driver, handle, %error, "failed to get volume statistics from the driver");
            None
        }
    }
}

fn sum(parts: &[VolumeUsage]) -> Usage {
    let mut usage = Usage::default();
    for part in parts {
        let [available, total, used] = [part.available, part.total, part.used].map(|n| n.max(0) as u64);
        match part.unit() {
            UsageUnit::Bytes => (usage.available, usage.capacity, usage.used) = (available, total, used),
            UsageUnit::Inodes => {
                (usage.inodes_free, usage.inodes, usage.inodes_used) = (available, total, used)
            }
            _ => {}
        }
    }
    usage
}

/// Makes a volume that lives as long as its pod.
pub async fn inline(
    csi: &Arc<Csi>,
    pod: &Pod,
    name: &str,
    source: &CSIVolumeSource,
    group: Option<u32>,
) -> Result<PathBuf, Error> {
    let secret = source.node_publish_secret_ref.as_ref();
    let wanted = Wanted {
        name: name.to_owned(),
        driver: source.driver.clone(),
        handle: inline_handle(pod, name),
        fs_type: source.fs_type.clone().unwrap_or_default(),
        context: source.volume_attributes.clone().unwrap_or_default(),
        read_only: source.read_only.unwrap_or(false),
        modes: None,
        mount_flags: Vec::new(),
        stage_secret: None,
        publish_secret: secret.map(|s| (spec::namespace(pod).to_owned(), s.name.clone())),
        ephemeral: true,
        block: false,
    };
    set_up(csi, pod, wanted, group).await
}

#[derive(Debug, thiserror::Error)]
#[error("fetching secret {namespace}/{name} failed: {error}")]
pub struct SecretError {
    namespace: String,
    name: String,
    error: ApiError,
}

pub async fn secrets(client: &Client, named: &Option<(String, String)>) -> Result<Strings, SecretError> {
    let Some((namespace, name)) = named else { return Ok(Strings::new()) };
    let secret: Secret = client.namespaced(namespace).get(name).await.map_err(|e| SecretError {
        namespace: namespace.clone(),
        name: name.clone(),
        error: e.into(),
    })?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(secret.data.unwrap_or_default().into_iter().map(|(key, data)| (key, text(data.0))).collect())
}

/// The directory of a pod's volume; the driver mounts to `mount` in it.
fn directory(root: &Path, uid: &str, name: &str) -> PathBuf {
    root.join("pods").join(uid).join("volumes/kubernetes.io~csi").join(name)
}

pub(super) fn staging_directory(root: &Path, driver: &str, handle: &str) -> PathBuf {
    Volume { driver: driver.to_owned(), handle: handle.to_owned() }.directory(root)
}

/// What the attacher has for the driver's calls on this node. Fails unless the volume is attached.
async fn attachment_context(
    csi: &Csi,
    pod: &Pod,
    wanted: &Wanted,
    driver: &CSIDriverSpec,
) -> Result<Strings, Error> {
    let name = attachment_name(&wanted.handle, &wanted.driver, &csi.node.name);
    let attachment: Option<VolumeAttachment> = match csi.client.all().get_opt(&name).await {
        // Nodes may read attachments to themselves alone, and one that is not there yet is to nobody.
        Err(kube::Error::Api(status)) if status.code == 403 => None,
        found => found?,
    };
    let status = attachment_status(attachment);
    if !status.attached {
        limits::check(csi, pod, (&wanted.driver, driver), &status).await;
        return Err(Error::NotAttached);
    }
    Ok(status.attachment_metadata.unwrap_or_default())
}

fn target(directory: &Path, block: bool) -> PathBuf {
    directory.join(if block { BLOCK_TARGET } else { TARGET })
}

/// Where a pod has a volume whose setup is complete, be it from an earlier kubelet.
pub(super) fn published(csi: &Csi, pod: &Pod, name: &str, block: bool) -> io::Result<Option<PathBuf>> {
    let own = directory(&csi.paths.root, spec::uid(pod), name);
    let target = target(&own, block);
    let is_there = csi.mounter.is_mount_point(&target)?
        || is_listed(&target) && csi.published.lock().get(&target) == Some(&false);
    Ok((is_there && completed_record(&own).is_some()).then_some(target))
}

async fn set_up(csi: &Arc<Csi>, pod: &Pod, wanted: Wanted, group: Option<u32>) -> Result<PathBuf, Error> {
    let root = &csi.paths.root;
    let own = directory(root, spec::uid(pod), &wanted.name);
    let target = target(&own, wanted.block);
    let is_published = published(csi, pod, &wanted.name, wanted.block)?.is_some();
    let known: Option<CSIDriver> = csi.client.all().get_opt(&wanted.driver).await?;
    let known = known.map(|d| d.spec).unwrap_or_default();
    // A volume of an earlier kubelet is published once more, which lets its driver repair a dead mount.
    if is_published && known.requires_republish != Some(true) && csi.published.lock().contains_key(&target) {
        return Ok(target);
    }
    let driver = csi.driver(&wanted.driver)?;
    let mode = if wanted.ephemeral { "Ephemeral" } else { "Persistent" };
    let modes = known.volume_lifecycle_modes.clone().unwrap_or_else(|| vec!["Persistent".into()]);
    if !modes.iter().any(|m| m == mode) {
        return Err(Error::UnsupportedMode { mode, driver: wanted.driver, supported: modes });
    }
    let node = &csi.node.name;
    let is_attached = !wanted.ephemeral && known.attach_required.unwrap_or(true);
    let mut publish_context = Strings::new();
    if is_attached {
        publish_context = attachment_context(csi, pod, &wanted, &known).await?;
    }
    let lock = csi.locks.lock(&wanted.handle).await;
    let by_driver = group.filter(|_| driver.capabilities.mount_group);
    let capability = VolumeCapability {
        block: wanted.block.then_some(Empty {}),
        mount: (!wanted.block).then(|| MountVolume {
            fs_type: wanted.fs_type.clone(),
            mount_flags: wanted.mount_flags.clone(),
            volume_mount_group: by_driver.map(|g| g.to_string()).unwrap_or_default(),
        }),
        access_mode: Some(AccessMode {
            mode: access_mode(wanted.modes.as_deref().unwrap_or_default(), driver.capabilities).into(),
        }),
    };

    let mut record: Strings = [
        ("specVolID", wanted.name.as_str()),
        ("volumeHandle", wanted.handle.as_str()),
        ("driverName", wanted.driver.as_str()),
        ("nodeName", node.as_str()),
        ("volumeLifecycleMode", mode),
        ("attachmentID", attachment_name(&wanted.handle, &wanted.driver, node).as_str()),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into();
    if wanted.block {
        record.insert(BLOCK.into(), "true".into());
    }
    let policy = known.fs_group_policy.as_deref().unwrap_or("ReadWriteOnceWithFSType");
    let ownership = Ownership::of(pod)
        .filter(|_| by_driver.is_none() && !wanted.block)
        // Republishing renews the files of an inline volume. A persistent one may be too large to walk each time.
        .filter(|_| !is_published || wanted.ephemeral)
        .filter(|_| gives_to_group(policy, &wanted.fs_type, wanted.modes.as_deref(), wanted.read_only));
    if !is_published {
        record.insert(PENDING.into(), "true".into());
    }
    let is_new = !is_published && read_record(&own)?.is_none_or(|old| old.contains_key(NEVER_PUBLISHED));
    if is_new {
        record.insert(NEVER_PUBLISHED.into(), "true".into());
    }
    // Written first: whatever the driver does from here on can be undone.
    write_record(&own, &record)?;
    csi.node.changed.notify_one();
    let volume = Volume { driver: wanted.driver.clone(), handle: wanted.handle.clone() };
    if is_attached && !is_published {
        csi.wait_until_reported(volume.unique_name()).await?;
        // A detach may have begun before the controller saw that.
        publish_context = attachment_context(csi, pod, &wanted, &known).await?;
    }
    let mut staging = String::new();
    if driver.capabilities.stages && !wanted.ephemeral {
        let directory = volume.directory(root);
        staging = csi.path_for(&driver, &directory);
        if !csi.staging.is_certain(&directory, csi.mounter.is_mount_point(&directory)) {
            let request = NodeStageVolumeRequest {
                volume_id: wanted.handle.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: staging.clone(),
                volume_capability: Some(capability.clone()),
                secrets: secrets(&csi.client, &wanted.stage_secret).await?,
                volume_context: wanted.context.clone(),
            };
            staging::record(&directory, &volume)?;
            let stage = staging::stage(csi.clone(), driver.plugin.clone(), request, directory, is_published);
            lock.complete(&csi.tasks, stage).await?;
        }
    }
    let mut context = wanted.context.clone();
    if known.pod_info_on_mount.unwrap_or(false) {
        let account = spec::spec(pod).service_account_name.as_deref().unwrap_or_default();
        let facts = [
            ("csi.storage.k8s.io/pod.name", spec::name(pod)),
            ("csi.storage.k8s.io/pod.namespace", spec::namespace(pod)),
            ("csi.storage.k8s.io/pod.uid", spec::uid(pod)),
            ("csi.storage.k8s.io/serviceAccount.name", account),
            ("csi.storage.k8s.io/ephemeral", if wanted.ephemeral { "true" } else { "false" }),
        ];
        context.extend(facts.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
    let mut publish_secrets = secrets(&csi.client, &wanted.publish_secret).await?;
    if let Some(tokens) = super::tokens::of_pod(csi, pod, &known).await? {
        match known.service_account_token_in_secrets {
            Some(true) => publish_secrets.insert(super::tokens::KEY.into(), tokens),
            _ => context.insert(super::tokens::KEY.into(), tokens),
        };
    }
    let request = NodePublishVolumeRequest {
        volume_id: wanted.handle.clone(),
        publish_context,
        staging_target_path: staging,
        target_path: csi.path_for(&driver, &target),
        volume_capability: Some(capability),
        readonly: wanted.read_only,
        secrets: publish_secrets,
        volume_context: context,
    };
    let before = record.clone();
    if record.remove(NEVER_PUBLISHED).is_some() {
        // A failed call does not say whether it reached the driver.
        driver.plugin.call::<_, Empty>("/csi.v1.Node/NodeGetCapabilities", Empty {}).await?;
        write_record(&own, &record)?;
    }
    host_view::update(root, Scope::Pod(spec::uid(pod)));
    let publish =
        async move { Ok(driver.plugin.call::<_, Empty>("/csi.v1.Node/NodePublishVolume", request).await?) };
    if let Err(error) = lock.complete(&csi.tasks, publish).await {
        if is_new && is_refusal(&error) {
            write_record(&own, &before)?;
        }
        return Err(error);
    }
    if let Some(ownership) = ownership {
        let applied = ownership.apply(&target).await;
        applied.map_err(|error| Error::FsGroup { volume: wanted.handle.clone(), error })?;
    }
    if record.remove(PENDING).is_some() {
        write_record(&own, &record)?;
    }
    let is_mount = csi.mounter.is_mount_point(&target)?;
    csi.published.lock().insert(target.clone(), is_mount);
    Ok(target)
}

/// `None` if the record is missing, corrupt or unreadable, which no retry would change.
fn read_record(directory: &Path) -> io::Result<Option<Strings>> {
    match std::fs::read_to_string(directory.join(DATA)) {
        Ok(text) => Ok(serde_json::from_str(&text).ok()),
        Err(e) if matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) => Err(e),
        Err(_) => Ok(None),
    }
}

pub(super) fn write_record(directory: &Path, record: &Strings) -> io::Result<()> {
    // Spares retries and republishing an fsync, and lets teardown work on a full disk.
    if read_record(directory).is_ok_and(|old| old.as_ref() == Some(record)) {
        return Ok(());
    }
    atomic_file::replace(&directory.join(DATA), &serde_json::to_vec(record)?)
}

/// The record of a mounted volume, unless its setup must be repeated.
fn completed_record(directory: &Path) -> Option<Strings> {
    read_record(directory).ok()?.filter(|record| !record.contains_key(PENDING))
}

/// The records of a pod's volumes. Fails rather than omit a volume that its driver must unpublish.
pub(super) fn records_to_unpublish(
    root: &Path,
    uid: &str,
    is_mounted: impl Fn(&Path) -> std::io::Result<bool>,
) -> Result<Vec<(PathBuf, Strings)>, Error> {
    let mut records = Vec::new();
    for dir in entries(&directory(root, uid, "")).map_err(|e| Error::Listing("CSI volumes", e))? {
        let file = dir.join(DATA);
        match read_record(&dir).map_err(atomic_file::at(&file))? {
            Some(record) => records.push((dir, record)),
            None if is_mounted(&dir.join(TARGET))? || is_mounted(&dir.join(BLOCK_TARGET))? => {
                return Err(Error::RecordLost(file));
            }
            None => {}
        }
    }
    Ok(records)
}

/// The records of all CSI volumes in pods' directories, each with its directory.
pub fn recorded(root: &Path) -> Vec<(PathBuf, Strings)> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    let volumes = list(root.join("pods")).flat_map(|pod| list(pod.join("volumes/kubernetes.io~csi")));
    let read = |dir: PathBuf| {
        let record = read_record(&dir).ok()??;
        Some((dir, record))
    };
    volumes.filter_map(read).collect()
}

/// Has drivers take back the volumes of a pod. One that fails or hangs must not keep the others on this node.
pub async fn tear_down(csi: &Arc<Csi>, uid: &str) -> Result<(), Error> {
    super::refresh::stop(csi, uid).await;
    csi.tokens.forget(uid);
    host_view::update(&csi.paths.root, Scope::Pod(uid));
    replace_lost_records(csi, uid).await?;
    let records = records_to_unpublish(&csi.paths.root, uid, |path| csi.mounter.is_mount_point(path))?;
    let calls = records.into_iter().map(|(directory, record)| unpublish(csi, directory, record));
    futures::future::join_all(calls).await.into_iter().collect()
}

/// Rewrites a pod's damaged records from memory. A volume that this kubelet has not set up has no known driver, and is
/// unmounted without it.
async fn replace_lost_records(csi: &Arc<Csi>, uid: &str) -> Result<(), Error> {
    let known = csi.pods.get(uid).map(|pod| pod.volumes()).unwrap_or_default();
    for own in entries(&directory(&csi.paths.root, uid, "")).map_err(|e| Error::Listing("CSI volumes", e))? {
        if !own.is_dir() || read_record(&own)?.is_some_and(|record| !Volume::of(&record).driver.is_empty()) {
            continue;
        }
        mounts::remove_tree(&own.join(DATA))?;

        for point in [own.join(TARGET), own.join(BLOCK_TARGET)] {
            if !csi.mounter.is_mount_point(&point)? {
                continue;
            }
            let measure = known.values().find(|volume| volume.path == point).map(|volume| &volume.measure);
            if let Some(Measure::Driver { driver, handle }) = measure {
                let mut record = Strings::from([
                    ("driverName".into(), driver.clone()),
                    ("volumeHandle".into(), handle.clone()),
                ]);
                if point.ends_with(BLOCK_TARGET) {
                    record.insert(BLOCK.into(), "true".into());
                }
                write_record(&own, &record)?;
            } else {
                tracing::warn!(path = %point.display(), "the record of a CSI volume is damaged; unmounting it without its driver");
                crate::volumes::disk::unmount(&csi.mounter, &point).await.map_err(io::Error::other)?;
                staging::release_all(csi);
            }
        }
    }
    Ok(())
}

fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Driver(error) if staging::is_final(&error.0))
}

async fn unpublish(csi: &Arc<Csi>, directory: PathBuf, record: Strings) -> Result<(), Error> {
    let volume = Volume::of(&record);
    let _guard = csi.locks.lock(&volume.handle).await;
    let target = target(&directory, record.contains_key(BLOCK));
    let staging = volume.directory(&csi.paths.root);
    let is_staged = staging::may_be_staged(&staging);
    let is_inline = record.get("volumeLifecycleMode").is_some_and(|mode| mode == "Ephemeral");
    let call = async {
        let driver = csi.driver(&volume.driver)?;
        // A driver that could not stage a volume has not published it either.
        if is_staged || is_inline || !driver.capabilities.stages || csi.mounter.is_mount_point(&target)? {
            let request = NodeUnpublishVolumeRequest {
                volume_id: volume.handle.clone(),
                target_path: csi.path_for(&driver, &target),
            };
            driver.plugin.call::<_, Empty>("/csi.v1.Node/NodeUnpublishVolume", request).await?;
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = call.await {
        // A driver that failed to publish a volume may not know it, and refuse this for ever.
        let is_unpublished =
            record.contains_key(NEVER_PUBLISHED) || (record.contains_key(PENDING) && is_refusal(&error));
        if !is_unpublished || csi.mounter.is_mount_point(&target)? {
            return Err(error);
        }
        tracing::warn!(volume = volume.handle, %error, "NodeUnpublishVolume failed for a CSI volume that is not mounted; continuing with its cleanup");
    }
    if csi.mounter.is_mount_point(&target)? {
        return Err(Error::LeftMounted { driver: volume.driver, target });
    }
    let _ = std::fs::remove_dir(&target).or_else(|_| std::fs::remove_file(&target));
    std::fs::remove_file(directory.join(DATA))?;
    csi.published.lock().remove(&target);
    csi.sizes.release(&csi.paths.root, &volume);
    if is_staged {
        staging::release(csi, volume);
    }
    csi.node.changed.notify_one();
    Ok(())
}

#[cfg(test)]
mod tests {
    use apimachinery::object::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_that_is_being_detached_is_not_attached() {
        for (deleted, want) in [(None, true), (Some("2026-01-01T00:00:00Z"), false)] {
            let attachment =
                json!({"metadata": {"deletionTimestamp": deleted}, "status": {"attached": true}});
            assert_eq!(attachment_status(typed(&attachment).unwrap()).attached, want);
        }
        assert!(!attachment_status(None).attached);
    }

    #[test]
    fn a_claim_is_read_only_if_every_use_is() {
        let volume = typed(&json!({"spec": {"claimRef": {"name": "a"}}})).unwrap();
        for (uses, want) in [
            (&[("a", true), ("b", false)][..], true),
            (&[("a", true), ("a", false)], false),
            (&[("a", false)], false),
            (&[("b", true)], false),
        ] {
            let source = |(name, read_only): &(&str, bool)| json!({"persistentVolumeClaim": {"claimName": name, "readOnly": read_only}});
            let pod = json!({"spec": {"volumes": uses.iter().map(source).collect::<Vec<_>>()}});
            assert_eq!(is_claimed_read_only(&typed(&pod).unwrap(), &volume), want, "{uses:?}");
        }
    }

    #[test]
    fn access_modes_map_to_csi_modes() {
        let mode = |mode: &str, fine: bool| {
            let capabilities = Capabilities { single_node_multi_writer: fine, ..Capabilities::default() };
            access_mode(&[mode.to_owned()], capabilities) as i32
        };
        assert_eq!([mode("ReadWriteOnce", false), mode("ReadWriteOnce", true)], [1, 7]);
        assert_eq!([mode("ReadWriteOncePod", false), mode("ReadWriteOncePod", true)], [1, 6]);
        assert_eq!([mode("ReadOnlyMany", true), mode("ReadWriteMany", false)], [3, 5]);
    }

    #[test]
    fn fs_group_is_applied_according_to_the_driver() {
        const DEFAULT: &str = "ReadWriteOnceWithFSType";
        let once = ["ReadWriteOnce".to_owned()];
        let many = ["ReadWriteMany".to_owned()];
        for (policy, fs_type, modes, read_only, want) in [
            (DEFAULT, "ext4", &once, false, true),
            (DEFAULT, "", &once, false, false),
            (DEFAULT, "ext4", &many, false, false),
            ("File", "", &many, false, true),
            ("File", "", &many, true, false),
            ("None", "ext4", &once, false, false),
        ] {
            assert_eq!(gives_to_group(policy, fs_type, Some(modes), read_only), want, "{policy} {fs_type}");
        }
    }

    #[test]
    fn setup_is_repeated_until_fs_group_is_applied() {
        let dir = tempfile::tempdir().unwrap();
        for (key, completed) in [(PENDING, false), (BLOCK, true)] {
            write_record(dir.path(), &[(key.to_owned(), "true".to_owned())].into()).unwrap();
            assert_eq!(completed_record(dir.path()).is_some(), completed, "{key}");
        }
    }

    #[test]
    fn a_mounted_volume_without_a_readable_record_is_not_overlooked() {
        let root = tempfile::tempdir().unwrap();
        let count = |is_mounted: fn(&Path) -> std::io::Result<bool>| {
            records_to_unpublish(root.path(), "u", is_mounted).ok().map(|all| all.len())
        };
        let mounted_and_not = || (count(|_| Ok(true)), count(|_| Ok(false)));
        assert_eq!(mounted_and_not(), (Some(0), Some(0)), "no volumes");
        let dir = directory(root.path(), "u", "pv");
        write_record(&dir, &Strings::new()).unwrap();
        assert_eq!(mounted_and_not(), (Some(1), Some(1)), "intact");
        std::fs::write(dir.join(DATA), "{").unwrap();
        assert_eq!(mounted_and_not(), (None, Some(0)), "corrupt");
        std::fs::remove_file(dir.join(DATA)).unwrap();
        assert_eq!(mounted_and_not(), (None, Some(0)), "missing");
        std::fs::create_dir(dir.join(DATA)).unwrap();
        assert_eq!(mounted_and_not(), (None, Some(0)), "read error");
    }
}
