//! iSCSI volumes. A disk is attached once per node ([`host`]) and gets a global path below `plugins/kubernetes.io/iscsi`.
//! Pods bind-mount that path or, for raw block volumes, link to it. A JSON record beside it has what detaching needs.

mod error;
mod host;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{
    ISCSIPersistentVolumeSource, ISCSIVolumeSource, Node, PersistentVolume, Pod, SecretReference,
};
use mounts::{MountTable, entries};
use serde::{Deserialize, Serialize};

pub use self::error::Error;
use self::host::Host;
use super::claims::mount_options;
use super::csi::volumes::{is_claimed_read_only, secrets};
use super::mounter::Mounter;
use super::ownership::Ownership;
use super::setup::{Outcome, Persistent, Setup, VolumeType};
use super::{Dependencies, csi, disk, pod_dir};
use crate::host::locks::Locks;
use crate::model::mounted::{Measure, Mounted};
use crate::model::spec;

/// The plugin's directory, relative to the kubelet's.
const DIRECTORY: &str = "plugins/kubernetes.io/iscsi";
/// The directory of a pod's links to raw block devices, relative to the pod's directory.
const POD_DEVICES: &str = "volumeDevices/kubernetes.io~iscsi";
/// The subdirectory of the plugin's directory for raw block volumes.
const GLOBAL_DEVICES: &str = "volumeDevices";

/// How long a release is waited for. Unmounting a disk whose target is gone may never end.
const RELEASE_WAIT: Duration = Duration::from_secs(60);

/// By [`Disk::lock_name`], held for a whole setup or release, and taken before [`SESSIONS`].
static DISKS: Locks = Locks::new();
/// By target and by copied interface, which disks may share. Held while a disk is recorded and attached, or detached.
static SESSIONS: Locks = Locks::new();

/// Identifies a disk. Also the format of the records, so new fields need a default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Disk {
    portals: Vec<String>,
    iqn: String,
    lun: i32,
    /// The open-iscsi interface that sessions use.
    interface: String,
    /// Set if the kubelet creates `interface` for this disk.
    #[serde(default)]
    initiator: Option<Initiator>,
    /// `volumeMode: Block`
    #[serde(default)]
    block: bool,
}

/// A volume's `initiatorName`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Initiator {
    name: String,
    /// The interface from which all other settings are copied.
    template: String,
}

impl Disk {
    fn new(source: &Source, volume_name: &str, block: bool) -> Disk {
        let configured = source.iscsi_interface.clone().unwrap_or_else(|| "default".into());
        let (interface, initiator) = match source.initiator_name.clone().filter(|name| !name.is_empty()) {
            Some(name) => (
                format!("{}:{volume_name}", portal(&source.target_portal)),
                Some(Initiator { name, template: configured }),
            ),
            None => (configured, None),
        };
        let portals = std::iter::once(&source.target_portal).chain(&source.portals).cloned().collect();
        Disk { portals, iqn: source.iqn.clone(), lun: source.lun, interface, initiator, block }
    }

    /// Its name in a node's status.
    fn unique_name(&self) -> String {
        let portal = self.portals.first().map(String::as_str).unwrap_or_default();
        format!("kubernetes.io/iscsi/{portal}:{}:{}", self.iqn, self.lun)
    }

    /// The same through whichever portal or interface.
    fn lock_name(&self, root: &Path) -> String {
        format!("{} {} {}", root.display(), self.iqn, self.lun)
    }

    async fn lock_sessions(&self) -> Vec<tokio::sync::OwnedMutexGuard<()>> {
        let copied = self.initiator.as_ref().map(|_| self.interface.clone());
        SESSIONS.lock_all(copied.into_iter().chain([self.iqn.clone()]).collect()).await
    }

    /// The distinct portals, each with its port.
    fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for address in self.portals.iter().map(|text| portal(text)) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }
}

/// How a disk is used.
#[derive(Clone, Debug, Default)]
struct Usage {
    fs_type: String,
    read_only: bool,
    options: Vec<String>,
    /// With the names that `iscsiadm` has for them.
    discovery_secret: BTreeMap<String, String>,
    session_secret: BTreeMap<String, String>,
}

/// What volumes of pods and persistent volumes have in common.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Source {
    target_portal: String,
    #[serde(default)]
    portals: Vec<String>,
    iqn: String,
    lun: i32,
    iscsi_interface: Option<String>,
    fs_type: Option<String>,
    #[serde(default)]
    read_only: bool,
    #[serde(default)]
    chap_auth_discovery: bool,
    #[serde(default)]
    chap_auth_session: bool,
    initiator_name: Option<String>,
    secret_ref: Option<SecretReference>,
}

#[async_trait]
impl VolumeType for ISCSIVolumeSource {
    fn plugin(&self) -> String {
        "iscsi".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        set_up_file_system(setup, name, self, Mode::Inline).await
    }
}

#[async_trait]
impl VolumeType for Persistent<'_, ISCSIPersistentVolumeSource> {
    fn plugin(&self) -> String {
        "iscsi".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let source = as_claimed(self.source, setup.pod, self.volume);
        let mode = Mode::Filesystem { mount_options: mount_options(self.volume) };
        set_up_file_system(setup, name, &source, mode).await
    }

    async fn set_up_device(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let source = as_claimed(self.source, setup.pod, self.volume);
        let path = pod_dir(&setup.deps.paths.root, spec::uid(setup.pod)).join(POD_DEVICES).join(name);
        let read_only =
            set_up(setup.deps, spec::namespace(setup.pod), name, &source, Mode::Block, &path).await?;
        Ok(Mounted { read_only, ..Mounted::device(path) })
    }
}

/// A volume's source as the pod uses it. Nodes may share a disk through read-only claims, and a writable mount on one
/// of them would corrupt it.
pub(super) fn as_claimed(
    source: &ISCSIPersistentVolumeSource,
    pod: &Pod,
    volume: &PersistentVolume,
) -> ISCSIPersistentVolumeSource {
    let read_only = if is_claimed_read_only(pod, volume) { Some(true) } else { source.read_only };
    ISCSIPersistentVolumeSource { read_only, ..source.clone() }
}

async fn set_up_file_system(
    setup: &Setup<'_>,
    name: &str,
    source: &(impl Serialize + Sync),
    mode: Mode,
) -> Outcome {
    let (path, mounter) = (setup.dir("iscsi", name), &setup.deps.mounter);
    let is_new = !mounter.is_mount_point(&path)?;
    let read_only = set_up(setup.deps, spec::namespace(setup.pod), name, source, mode, &path).await?;
    if let Some(ownership) = Ownership::of(setup.pod).filter(|_| is_new && !read_only) {
        ownership.apply_or_unmount(mounter, &path).await?;
    }
    // Labels cannot be written to a read-only file system.
    let mounted = Mounted { relabel: !read_only, ..Mounted::new(path, read_only) };
    Ok(mounted.measured(Measure::FileSystem))
}

/// How a pod accesses a disk.
enum Mode {
    /// A file system that the pod's spec names. Without access modes, any node may use it.
    Inline,
    Filesystem {
        mount_options: Vec<String>,
    },
    Block,
}

/// Makes a volume available to a pod at `path`, as a mount or as a link to the device. Returns whether it is read-only.
async fn set_up(
    deps: &Dependencies,
    namespace: &str,
    volume_name: &str,
    source: &(impl Serialize + Sync),
    mode: Mode,
    path: &Path,
) -> Result<bool, Error> {
    let source: Source = apimachinery::object::typed(&serde_json::to_value(source)?)?;
    let is_persistent = !matches!(mode, Mode::Inline);
    let (block, options) = match mode {
        Mode::Inline => (false, Vec::new()),
        Mode::Filesystem { mount_options } => (false, mount_options),
        Mode::Block => (true, Vec::new()),
    };
    let (host, disk) = (Host::new(&deps.mounter), Disk::new(&source, volume_name, block));
    if is_set_up(&host, &disk, path)? {
        return Ok(source.read_only);
    }
    if is_persistent {
        check_attached(deps, &disk).await?;
    }
    let named =
        source.secret_ref.filter(|_| source.chap_auth_discovery || source.chap_auth_session).map(|secret| {
            (secret.namespace.unwrap_or_else(|| namespace.to_owned()), secret.name.unwrap_or_default())
        });
    let secret = secrets(&deps.client, &named).await?;
    let part = |wanted: bool, prefix: &str| {
        secret
            .iter()
            .filter(|(name, _)| wanted && name.starts_with(prefix))
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect()
    };
    let usage = Usage {
        fs_type: source.fs_type.unwrap_or_default(),
        read_only: source.read_only,
        options,
        discovery_secret: part(source.chap_auth_discovery, "discovery.sendtargets.auth."),
        session_secret: part(source.chap_auth_session, "node.session.auth."),
    };
    let confirm = async { if is_persistent { confirm_attached(deps, &disk).await } else { Ok(()) } };
    publish(&host, &deps.paths.root, &disk, &usage, path, confirm).await?;
    Ok(source.read_only)
}

/// A target lets several nodes write to a disk, which corrupts it. The controller manager gives a persistent volume to
/// a node by listing it in the node's status.
async fn check_attached(deps: &Dependencies, disk: &Disk) -> Result<(), Error> {
    let node = deps.client.all::<Node>().get(&deps.node.name).await.map_err(csi::Error::from)?;
    let attached = node.status.and_then(|status| status.volumes_attached).unwrap_or_default();
    match attached.iter().any(|volume| volume.name == disk.unique_name()) {
        true => Ok(()),
        false => Err(csi::Error::NotAttached.into()),
    }
}

/// Until the node's status lists a recorded disk as in use, it may be given to another node.
async fn confirm_attached(deps: &Dependencies, disk: &Disk) -> Result<(), Error> {
    deps.node.changed.notify_one();
    deps.csi.wait_until_reported(disk.unique_name()).await?;
    check_attached(deps, disk).await
}

/// The disks that this node may be logged in to, as its status names them.
pub(super) fn in_use(root: &Path) -> Vec<String> {
    recorded(root).iter().map(|(_, disk)| disk.unique_name()).collect()
}

/// A portal with its port.
fn portal(text: &str) -> String {
    let has_port = match text.rsplit_once(']') {
        Some((_, rest)) => rest.starts_with(':'),
        None => text.matches(':').count() == 1,
    };
    match (has_port, text.contains(':') && !text.starts_with('[')) {
        (true, _) => text.to_owned(),
        (false, true) => format!("[{text}]:3260"),
        (false, false) => format!("{text}:3260"),
    }
}

fn directory(root: &Path) -> PathBuf {
    root.join(DIRECTORY)
}

/// The disk's mount point for the whole node; for a raw block volume, a link to its device.
fn global_path(root: &Path, disk: &Disk) -> PathBuf {
    let first = disk.portals.first().map(|text| portal(text)).unwrap_or_default();
    let base = if disk.block { directory(root).join(GLOBAL_DEVICES) } else { directory(root) };
    base.join(format!("iface-{}", disk.interface)).join(format!(
        "{first}-{}-lun-{}",
        disk.iqn.replace('/', "~"),
        disk.lun
    ))
}

fn record(place: &Path) -> PathBuf {
    let mut name = place.as_os_str().to_owned();
    name.push(".json");
    name.into()
}

/// Whether `path` leads to the disk. A link's existence is not enough: after a reboot its target may be another disk.
fn is_set_up(host: &Host, disk: &Disk, path: &Path) -> io::Result<bool> {
    if disk.block { Ok(host.is_device_of(disk, path)) } else { host.mounter.is_mount_point(path) }
}

fn replace_link(target: &Path, link: &Path) -> io::Result<()> {
    let _ = std::fs::remove_file(link);
    let created = link.parent().map_or(Ok(()), std::fs::create_dir_all);
    created.and_then(|()| std::os::unix::fs::symlink(target, link)).map_err(atomic_file::at(link))
}

/// Attaches a disk unless it is attached, and makes it available at `path`. `confirm` runs between recording the disk
/// and logging in.
async fn publish(
    host: &Host,
    root: &Path,
    wanted: &Disk,
    usage: &Usage,
    path: &Path,
    confirm: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    // Both become parts of file names.
    if let Some(name) = wanted.portals.iter().chain([&wanted.interface]).find(|name| name.contains('/')) {
        return Err(Error::InvalidName(name.clone()));
    }
    let _guard = DISKS.lock(&wanted.lock_name(root)).await;
    let sessions = wanted.lock_sessions().await;
    // Inline volumes of different pods may have the same name, and so the same interface name.
    if recorded(root)
        .iter()
        .filter_map(|(place, _)| read_record(place))
        .any(|other| other.interface == wanted.interface && other.initiator != wanted.initiator)
    {
        return Err(Error::InterfaceInUse(wanted.interface.clone()));
    }
    let place = global_path(root, wanted);
    if !is_set_up(host, wanted, &place)? {
        // Recorded first, so that a partial attachment is cleaned up too.
        let content = serde_json::to_vec(wanted)?;
        atomic_file::replace(&record(&place), &content)?;
        confirm.await?;
        let device = host.attach(wanted, usage).await?;
        drop(sessions);
        if wanted.block {
            replace_link(&device, &place)?;
        } else {
            std::fs::create_dir_all(&place)?;
            disk::mount_at(
                &host.mounter,
                &device,
                &place,
                Some(&usage.fs_type),
                &usage.options,
                usage.read_only,
            )
            .await?;
        }
    }
    if wanted.block { Ok(replace_link(&place, path)?) } else { Ok(disk::bind(&host.mounter, &place, path)?) }
}

/// Detaches the disks that no pod uses any more.
pub async fn release(mounter: &Mounter, root: &Path) -> Result<(), Error> {
    detach_unused(&Host::new(mounter), root).await
}

async fn detach_unused(host: &Host, root: &Path) -> Result<(), Error> {
    if !directory(root).exists() {
        return Ok(());
    }
    // One disk that fails or hangs must not keep the others on this node.
    let releases = recorded(root).into_iter().map(|(place, disk)| {
        let (host, root) = (host.clone(), root.to_owned());
        let (iqn, lun) = (disk.iqn.clone(), disk.lun);
        let released = async move {
            if is_used(&host, &root, &place)? {
                return Ok(());
            }
            let busy = Error::Busy { lun: disk.lun, iqn: disk.iqn.clone() };
            let Some(guard) = DISKS.try_lock(&disk.lock_name(&root)) else { return Err(busy) };
            // It keeps the lock to its end: a disk leaves the mount table before its pages are written.
            let task = erased::spawn(async move {
                let _guard = guard;
                detach(&host, &root, &place, &disk).await
            });
            tokio::time::timeout(RELEASE_WAIT, task).await.map_err(|_| busy)?.map_err(io::Error::other)?
        };
        async move {
            released.await.inspect_err(|error: &Error| {
                tracing::warn!(%iqn, %lun, %error, "failed to detach an iSCSI disk; it stays attached to this node");
            })
        }
    });
    futures::future::join_all(releases).await.into_iter().collect()
}

/// Whether a pod has the disk with this global path.
fn is_used(host: &Host, root: &Path, place: &Path) -> Result<bool, Error> {
    let linked = linked_by_pods(root).map_err(Error::Listing)?;
    Ok(linked.iter().any(|target| target == place) || is_shared(&host.mounter.table()?, place))
}

async fn detach(host: &Host, root: &Path, place: &Path, disk: &Disk) -> Result<(), Error> {
    // A setup may have ended just before the disk was locked.
    if is_used(host, root, place)? {
        return Ok(());
    }
    if host.mounter.is_mount_point(place)? {
        disk::unmount(&host.mounter, place).await?;
    }
    let _sessions = disk.lock_sessions().await;
    let others: Vec<Disk> =
        recorded(root).into_iter().filter(|(at, _)| at.as_path() != place).map(|(_, other)| other).collect();
    host.detach(disk, &others).await?;
    let _ = if disk.block { std::fs::remove_file(place) } else { std::fs::remove_dir(place) };
    let _ = std::fs::remove_file(record(place));
    // Succeeds for the interface's last disk only.
    let _ = place.parent().map(std::fs::remove_dir);
    Ok(())
}

/// The global paths of the raw block volumes that pods use.
fn linked_by_pods(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut targets = Vec::new();
    for pod in entries(&root.join("pods"))? {
        targets.extend(entries(&pod.join(POD_DEVICES))?.iter().filter_map(|link| link.read_link().ok()));
    }
    Ok(targets)
}

/// The recorded disks, with the global path of each.
fn recorded(root: &Path) -> Vec<(PathBuf, Disk)> {
    let list = |path: PathBuf| entries(&path).unwrap_or_default();
    let files =
        [directory(root), directory(root).join(GLOBAL_DEVICES)].into_iter().flat_map(list).flat_map(list);
    let disks = files.filter_map(|file| {
        let place = file.to_str()?.strip_suffix(".json")?;
        let place = PathBuf::from(place);
        let disk = read_record(&place).or_else(|| named_by(&place))?;
        Some((place, disk))
    });
    disks.collect()
}

fn read_record(place: &Path) -> Option<Disk> {
    serde_json::from_slice(&std::fs::read(record(place)).ok()?).ok()
}

/// What a [`global_path`] says about a disk whose record is damaged: enough to unmount it and leave its first portal.
fn named_by(place: &Path) -> Option<Disk> {
    let (target, lun) = place.file_name()?.to_str()?.rsplit_once("-lun-")?;
    // A host name may have dashes, but none follows the first colon of a portal.
    let (host, rest) = target.split_once(':')?;
    let (port, iqn) = rest.split_once('-')?;
    let interface = place.parent()?;
    Some(Disk {
        portals: vec![format!("{host}:{port}")],
        iqn: iqn.replace('~', "/"),
        lun: lun.parse().ok()?,
        interface: interface.file_name()?.to_str()?.strip_prefix("iface-")?.to_owned(),
        initiator: None,
        block: interface.parent()?.ends_with(GLOBAL_DEVICES),
    })
}

/// Whether the file system at the global path `place` is also mounted outside the plugin's directory. That directory
/// has several paths, each with all of its mounts, if the kubelet's is a bind mount.
fn is_shared(table: &MountTable, place: &Path) -> bool {
    let Some(own) = table.mounts().find(|mount| mount.point == place) else { return false };
    let is_global = |point: &Path| point.ancestors().any(|above| above.ends_with(DIRECTORY));
    table.mounts().any(|mount| mount.device == own.device && !is_global(&mount.point))
}
