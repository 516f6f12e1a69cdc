//! Setup, refresh and teardown of a pod's volumes.

pub mod atomic;
mod block;
pub mod csi;
mod dependencies;
mod disk;
mod empty_dir;
pub mod failure;
pub mod host_path;
pub mod image;
pub mod in_memory;
pub mod iscsi;
pub mod local;
pub mod local_path;
pub mod nested;
pub mod nfs;
pub mod objects;
pub mod ownership;
mod project_quota;
pub mod subpath;
pub mod teardown;
pub mod usage;

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, KeyToPath, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
    ProjectedVolumeSource, Volume,
};

use self::atomic::{File, Payload};
use self::csi::{expansion, volumes as csi_volumes};
pub use self::dependencies::Dependencies;
use self::failure::{ClaimError, Failure, SetupError, Step};
use self::objects::{Data, Kind};
use self::ownership::Ownership;
use crate::host::mount_table::is_mount_point;
use crate::model::events::pod_reference;
use crate::model::mounted::{Measure, Mounted};
use crate::model::pods::PodHandle;
use crate::model::{env, spec};

struct Token {
    text: String,
    refresh_at: Timestamp,
}

/// The volumes of one pod.
#[derive(Default)]
pub struct PodVolumes {
    mounted: HashMap<String, Mounted>,
    /// From the [`GID_ANNOTATION`] of persistent volumes.
    groups: BTreeSet<u32>,
    /// By volume and path.
    tokens: HashMap<(String, String), Token>,
    /// When to see whether a driver has something to do for a volume in use: it may have grown, or want newer tokens.
    resync_at: Option<Timestamp>,
}

/// Nodes may not watch claims.
const RESYNC_INTERVAL: SignedDuration = SignedDuration::from_secs(30);
const GID_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";
const TMPFS: &str = "tmpfs";

pub fn pod_dir(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid)
}

fn volume_dir(root: &Path, uid: &str, plugin: &str, name: &str) -> PathBuf {
    pod_dir(root, uid).join("volumes").join(format!("kubernetes.io~{plugin}")).join(name)
}

impl PodVolumes {
    pub fn mounted(&self) -> &HashMap<String, Mounted> {
        &self.mounted
    }

    /// Adds the groups that the volumes require to a container's supplemental groups.
    pub fn add_groups(&self, groups: &mut Vec<i64>) {
        for group in self.groups.iter().copied().map(i64::from) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
    }

    /// When the next token renewal or volume resync is due.
    pub fn refresh_at(&self) -> Option<Timestamp> {
        self.tokens.values().map(|t| t.refresh_at).chain(self.resync_at).min()
    }

    /// Sets up what is missing and brings the rest up to date.
    pub async fn sync(
        &mut self,
        deps: &Dependencies,
        handle: &Arc<PodHandle>,
        pod: &Pod,
        pod_ips: &[String],
    ) -> Result<(), Vec<Failure>> {
        let mut failures = Vec::new();
        self.resync_at = None;
        for volume in spec::used_volumes(pod) {
            let next_resync = &mut self.resync_at;
            let mut setup = Setup {
                deps,
                handle,
                pod,
                pod_ips,
                tokens: &mut self.tokens,
                groups: &mut self.groups,
                next_resync,
            };
            let mounted = self.mounted.contains_key(&volume.name);
            let mut fail = |step, message| {
                failures.push(Failure { volume: volume.name.clone(), step, mounted, message })
            };
            let claim = match setup.resolve_claim(volume).await {
                Ok(claim) => claim,
                Err(error) => {
                    fail(Step::Resolve, error.to_string());
                    continue;
                }
            };
            let plugin = plugin(volume, claim.as_ref().map(|bound| &bound.1));
            let started_at = Instant::now();
            let outcome = setup.volume(volume, claim).await;
            let step = outcome.as_ref().err().map_or(Step::SetUp, SetupError::step);
            if !mounted && step == Step::SetUp {
                deps.metrics.volume_operation(&plugin, "volume_mount", started_at.elapsed(), outcome.is_ok());
                if outcome.is_ok() {
                    deps.metrics.volume_ready(&plugin, handle.seen_since.elapsed());
                }
            }
            match outcome {
                Ok(mounted) => {
                    self.mounted.insert(volume.name.clone(), Mounted { plugin, ..mounted });
                }
                Err(error) => fail(step, error.to_string()),
            }
        }
        handle.set_volumes(&self.mounted);
        if failures.is_empty() { Ok(()) } else { Err(failures) }
    }
}

/// Upstream's name for the plugin that a volume needs.
pub fn plugin(volume: &Volume, persistent: Option<&PersistentVolume>) -> String {
    let spec = persistent.and_then(|volume| volume.spec.as_ref());
    let inline = volume.csi.as_ref().map(|csi| &csi.driver);
    if let Some(driver) = inline.or_else(|| Some(&spec?.csi.as_ref()?.driver)) {
        return format!("kubernetes.io/csi:{driver}");
    }
    let kinds = [
        ("empty-dir", volume.empty_dir.is_some()),
        ("host-path", volume.host_path.is_some() || spec.is_some_and(|spec| spec.host_path.is_some())),
        ("configmap", volume.config_map.is_some()),
        ("secret", volume.secret.is_some()),
        ("downward-api", volume.downward_api.is_some()),
        ("projected", volume.projected.is_some()),
        (local::PLUGIN, spec.is_some_and(|spec| spec.local.is_some())),
        ("image", volume.image.is_some()),
        ("nfs", volume.nfs.is_some() || spec.is_some_and(|spec| spec.nfs.is_some())),
        ("iscsi", volume.iscsi.is_some() || spec.is_some_and(|spec| spec.iscsi.is_some())),
    ];
    kinds.iter().find(|(_, is)| *is).map_or_else(|| "N/A".into(), |(name, _)| format!("kubernetes.io/{name}"))
}

struct Setup<'a> {
    deps: &'a Dependencies,
    handle: &'a Arc<PodHandle>,
    pod: &'a Pod,
    pod_ips: &'a [String],
    tokens: &'a mut HashMap<(String, String), Token>,
    groups: &'a mut BTreeSet<u32>,
    next_resync: &'a mut Option<Timestamp>,
}

/// Boxed, because it would be part of every setup's future.
type BoundClaim = Box<(PersistentVolumeClaim, PersistentVolume)>;
type Outcome = Result<Mounted, SetupError>;

impl Setup<'_> {
    fn fs_group(&self) -> Option<u32> {
        Ownership::of(self.pod).map(|ownership| ownership.group)
    }

    fn dir(&self, plugin: &str, name: &str) -> PathBuf {
        volume_dir(&self.deps.paths.root, spec::uid(self.pod), plugin, name)
    }

    async fn volume(&mut self, volume: &Volume, claim: Option<BoundClaim>) -> Outcome {
        refuse_git_repo(volume)?;
        let name = &volume.name;
        let writable = |path: PathBuf| Ok(Mounted::new(path, false));
        if let Some(source) = &volume.empty_dir {
            let path = self.dir("empty-dir", name);
            empty_dir::set_up(self.deps, self.pod, source, &path, self.fs_group())?;
            return writable(path);
        }
        if let Some(source) = &volume.host_path {
            let path = self.deps.paths.host_path(Path::new(&source.path));
            host_path::check(&path, source.type_.as_deref().unwrap_or_default()).await?;
            return Ok(Mounted::new(path, false).measured(Measure::Nothing).keeping_labels());
        }
        if let Some(source) = &volume.csi {
            let path = csi_volumes::inline(&self.deps.csi, self.pod, name, source, self.fs_group()).await?;
            *self.next_resync = Some(Timestamp::now() + RESYNC_INTERVAL);
            let (driver, handle) = (source.driver.clone(), csi_volumes::inline_handle(self.pod, name));
            let read_only = source.read_only.unwrap_or(false);
            // Labels cannot be written to a read-only file system.
            let mounted = Mounted { relabel: !read_only, ..Mounted::new(path, read_only) };
            return Ok(mounted.measured(Measure::Driver { driver, handle }));
        }
        if let Some(source) = &volume.config_map {
            let mode = source.default_mode.unwrap_or(0o644);
            let mut payload = Payload::new();
            let items = source.items.as_deref();
            self.object(Kind::ConfigMap, &source.name, items, mode, source.optional, &mut payload).await?;
            return self.write("configmap", name, payload);
        }
        if let Some(source) = &volume.secret {
            let mode = source.default_mode.unwrap_or(0o644);
            let mut payload = Payload::new();
            let secret = source.secret_name.as_deref().unwrap_or_default();
            let items = source.items.as_deref();
            self.object(Kind::Secret, secret, items, mode, source.optional, &mut payload).await?;
            return self.write("secret", name, payload);
        }
        if let Some(source) = &volume.downward_api {
            let mut payload = Payload::new();
            let mode = source.default_mode.unwrap_or(0o644);
            self.downward(source.items.as_deref().unwrap_or_default(), mode, &mut payload)?;
            return self.write("downward-api", name, payload);
        }
        if let Some(source) = &volume.projected {
            let payload = self.projected(name, source).await?;
            return self.write("projected", name, payload);
        }
        if let Some(claim) = claim {
            let mut mounted = self.claim(claim).await?;
            mounted.read_only |=
                volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true));
            return Ok(mounted);
        }
        if let Some(source) = &volume.image {
            let path = self.dir("image", name);
            image::set_up(self.deps, self.pod, name, source, &path).await?;
            return Ok(Mounted::new(path, true).measured(Measure::Nothing).keeping_labels());
        }
        if let Some(source) = &volume.nfs {
            let (path, read_only) = (self.dir("nfs", name), source.read_only.unwrap_or(false));
            nfs::set_up(&source.server, &source.path, read_only, &[], &path).await?;
            return Ok(Mounted::new(path, read_only).measured(Measure::FileSystem).keeping_labels());
        }
        if let Some(source) = &volume.iscsi {
            return self.iscsi(name, source, Vec::new()).await;
        }
        Err(SetupError::UnsupportedType("volume"))
    }

    async fn iscsi(&self, name: &str, source: &impl serde::Serialize, options: Vec<String>) -> Outcome {
        let path = self.dir("iscsi", name);
        let is_new = !is_mount_point(&path)?;
        let mode = iscsi::Mode::Filesystem { mount_options: options };
        let read_only =
            iscsi::set_up(self.deps, spec::namespace(self.pod), name, source, mode, &path).await?;
        if let Some(ownership) = Ownership::of(self.pod).filter(|_| is_new && !read_only) {
            ownership.apply_or_unmount(&path).await?;
        }
        // Labels cannot be written to a read-only file system.
        let mounted = Mounted { relabel: !read_only, ..Mounted::new(path, read_only) };
        Ok(mounted.measured(Measure::FileSystem))
    }

    fn write(&self, plugin: &str, name: &str, payload: Payload) -> Outcome {
        let path = self.dir(plugin, name);
        let group = self.fs_group();
        let fresh = if in_memory::PLUGINS.contains(&plugin) {
            let is_in_use = self.handle.observed().running().next().is_some();
            in_memory::ensure(&path, is_in_use)?
        } else {
            let fresh = !path.exists();
            fs::create_dir_all(&path)?;
            fresh
        };
        if fresh {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
            if let Some(group) = group {
                std::os::unix::fs::chown(&path, None, Some(group))?;
                fs::set_permissions(&path, fs::Permissions::from_mode(0o2777))?;
            }
        }
        atomic::write(&path, &payload, group)?;
        nested::make_mountpoints(&path, self.pod, name).map_err(SetupError::NestedMountPoints)?;
        // Read-only, whatever the pod asks for: a container could redirect the next update with links.
        Ok(Mounted::new(path, true))
    }

    async fn object(
        &self,
        kind: Kind,
        name: &str,
        items: Option<&[KeyToPath]>,
        mode: i32,
        optional: Option<bool>,
        payload: &mut Payload,
    ) -> Result<(), SetupError> {
        let namespace = spec::namespace(self.pod);
        let optional = optional.unwrap_or(false);
        let data = match self.deps.objects.watch(self.handle, kind, namespace, name).await? {
            Some(data) => data,
            None if optional => Data::new(),
            None => return Err(SetupError::NoObject { kind: kind.name(), name: name.to_owned() }),
        };
        let Some(items) = items.filter(|i| !i.is_empty()) else {
            for (key, data) in data {
                payload.insert(key, File { data, mode: mode as u32, owner: None });
            }
            return Ok(());
        };
        for item in items {
            match data.get(&item.key) {
                Some(data) => {
                    let mode = item.mode.unwrap_or(mode) as u32;
                    payload.insert(item.path.clone(), File { data: data.clone(), mode, owner: None });
                }
                None if optional => {}
                None => return Err(SetupError::NoKey { kind: kind.name(), key: item.key.clone() }),
            }
        }
        Ok(())
    }

    fn downward(
        &self,
        items: &[DownwardAPIVolumeFile],
        mode: i32,
        payload: &mut Payload,
    ) -> Result<(), SetupError> {
        let allocatable = &self.deps.node.allocatable;
        let facts = env::Facts { host_ips: &self.deps.node.host_ips, pod_ips: self.pod_ips, allocatable };
        for item in items {
            let text = if let Some(field) = &item.field_ref {
                env::field(self.pod, &field.field_path, &facts)
                    .ok_or_else(|| env::Error::UnsupportedField(field.field_path.clone()))?
            } else if let Some(r) = &item.resource_field_ref {
                let name = r.container_name.as_deref().unwrap_or_default();
                let (_, container) =
                    spec::find(self.pod, name).ok_or_else(|| SetupError::NoContainer(name.to_owned()))?;
                let divisor = r.divisor.as_ref().map(|d| d.0.as_str());
                env::resource(&container, &r.resource, divisor, &facts)
                    .ok_or_else(|| env::Error::UnsupportedResource(r.resource.clone()))?
            } else {
                continue;
            };
            let mode = item.mode.unwrap_or(mode) as u32;
            payload.insert(item.path.clone(), File { data: text.into_bytes(), mode, owner: None });
        }
        Ok(())
    }

    async fn projected(
        &mut self,
        volume: &str,
        source: &ProjectedVolumeSource,
    ) -> Result<Payload, SetupError> {
        let mut payload = Payload::new();
        let mode = source.default_mode.unwrap_or(0o644);
        for part in source.sources.iter().flatten() {
            if let Some(s) = &part.config_map {
                self.object(Kind::ConfigMap, &s.name, s.items.as_deref(), mode, s.optional, &mut payload)
                    .await?;
            } else if let Some(s) = &part.secret {
                self.object(Kind::Secret, &s.name, s.items.as_deref(), mode, s.optional, &mut payload)
                    .await?;
            } else if let Some(s) = &part.downward_api {
                self.downward(s.items.as_deref().unwrap_or_default(), mode, &mut payload)?;
            } else if let Some(s) = &part.service_account_token {
                let text = self
                    .token(volume, &s.path, s.audience.as_deref().unwrap_or_default(), s.expiration_seconds)
                    .await?;
                let owner = common_user(self.pod);
                let mode = if owner.is_some() || self.fs_group().is_some() { 0o600 } else { mode as u32 };
                payload.insert(s.path.clone(), File { data: text.into_bytes(), mode, owner });
            } else if part.cluster_trust_bundle.is_some() {
                return Err(SetupError::UnsupportedProjection("clusterTrustBundle"));
            } else if part.pod_certificate.is_some() {
                return Err(SetupError::UnsupportedProjection("podCertificate"));
            }
        }
        Ok(payload)
    }

    async fn token(
        &mut self,
        volume: &str,
        path: &str,
        audience: &str,
        expiration: Option<i64>,
    ) -> Result<String, SetupError> {
        let key = (volume.to_owned(), path.to_owned());
        let now = Timestamp::now();
        if let Some(token) = self.tokens.get(&key).filter(|t| t.refresh_at > now) {
            return Ok(token.text.clone());
        }
        let seconds = expiration.unwrap_or(3600);
        let status = csi::tokens::request(&self.deps.client, self.pod, audience, seconds).await?;
        let text = status["token"].as_str().ok_or(SetupError::NoToken)?.to_owned();
        let expires: Timestamp = status["expirationTimestamp"]
            .as_str()
            .and_then(|t| t.parse().ok())
            .unwrap_or(now + SignedDuration::from_secs(seconds));
        // Renewed when a fifth of the time is left, and once a day in any case.
        let life = expires.duration_since(now);
        let refresh_at =
            now + (life * 4 / 5).min(SignedDuration::from_hours(24)).max(SignedDuration::from_secs(10));
        self.tokens.insert(key, Token { text: text.clone(), refresh_at });
        Ok(text)
    }

    /// Whether another pod of this node has been set up with the claim: one with a sandbox has its volumes.
    fn is_in_use(&self, claim: &str) -> bool {
        let (namespace, uid) = (spec::namespace(self.pod), spec::uid(self.pod));
        let others = self.deps.pods.list().into_iter();
        let mut others = others.filter(|other| other.namespace == namespace && other.uid != uid);
        others.any(|other| {
            other.observed().current().is_some() && other.decode().is_some_and(|pod| uses_claim(&pod, claim))
        })
    }

    fn link_device(
        &self,
        layout: &block::Layout,
        volume: &PersistentVolume,
        device: &Path,
    ) -> Result<(), SetupError> {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        layout.link(&self.deps.paths.root, spec::uid(self.pod), name, device).map_err(SetupError::LinkDevice)
    }

    fn report_failed_expansion(&self, volume: &PersistentVolume, error: &dyn std::fmt::Display) {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let text = format!("NodeExpandVolume.NodeExpandVolume failed for volume {name:?} : {error}");
        self.deps.events.warning(&pod_reference(self.pod), "VolumeResizeFailed", text);
    }

    /// The claim and persistent volume behind `source`, if it refers to a claim.
    async fn resolve_claim(&self, source: &Volume) -> Result<Option<BoundClaim>, ClaimError> {
        let ephemeral = source.ephemeral.is_some();
        let name = &match &source.persistent_volume_claim {
            Some(claim) => claim.claim_name.clone(),
            None if ephemeral => format!("{}-{}", spec::name(self.pod), source.name),
            None => return Ok(None),
        };
        let namespace = spec::namespace(self.pod);
        let shown = || format!("{namespace}/{name}");
        let api_error = |e: kube::Error| ClaimError::Fetch { claim: shown(), error: e.into() };
        let claim: PersistentVolumeClaim =
            self.deps.client.namespaced(namespace).get(name).await.map_err(api_error)?;
        if ephemeral && !is_controlled_by(&claim, spec::uid(self.pod)) {
            let pod = format!("{namespace}/{}", spec::name(self.pod));
            return Err(ClaimError::NotOwner { claim: shown(), pod });
        }
        let bound = claim.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
        let volume = claim.spec.as_ref().and_then(|s| s.volume_name.clone()).filter(|v| !v.is_empty());
        let Some(volume) = volume.filter(|_| bound) else {
            return Err(ClaimError::NotBound(shown()));
        };
        let volume: PersistentVolume = self.deps.client.all().get(&volume).await.map_err(api_error)?;
        if is_being_released(&claim) {
            return Err(ClaimError::Deleted(shown()));
        }
        check_binding(&claim, &volume)?;
        let mode = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
        check_mode(self.pod, &source.name, mode == Some("Block"))?;
        Ok(Some(Box::new((claim, volume))))
    }

    async fn claim(&mut self, bound: BoundClaim) -> Outcome {
        let (claim, volume) = *bound;
        let (namespace, name) =
            (spec::namespace(self.pod), claim.metadata.name.as_deref().unwrap_or_default());
        self.groups.extend(annotation(&volume, GID_ANNOTATION).and_then(|gid| gid.parse::<u32>().ok()));
        let spec = spec_as_claimed(self.pod, &volume);
        if spec.access_modes.as_deref() == Some(&["ReadWriteOncePod".to_owned()]) && self.is_in_use(name) {
            // The scheduler sees to this, but not for pods that name their node themselves.
            return Err(SetupError::InUse);
        }
        let block = spec.volume_mode.as_deref() == Some("Block");
        if let Some(source) = &spec.csi {
            let path = csi_volumes::persistent(&self.deps.csi, self.pod, &volume, self.fs_group()).await?;
            *self.next_resync = Some(Timestamp::now() + RESYNC_INTERVAL);
            if block {
                self.link_device(&block::CSI, &volume, &path)?;
            }
            // The pod can run on the unexpanded volume; the next sync retries.
            if let Err(error) = expansion::expand(&self.deps.csi, self.pod, claim, &volume, &path).await {
                self.report_failed_expansion(&volume, &error);
            }
            let (driver, handle) = (source.driver.clone(), source.volume_handle.clone());
            // Labels cannot be written to a volume that is published read-only.
            let relabel =
                source.read_only != Some(true) && !csi_volumes::is_claimed_read_only(self.pod, &volume);
            let mounted = Mounted { block, relabel, ..Mounted::new(path, false) };
            return Ok(mounted.measured(Measure::Driver { driver, handle }));
        }
        if let Some(source) = spec.local.as_ref().filter(|_| block) {
            let path = PathBuf::from(&source.path);
            host_path::check(&path, "BlockDevice").await?;
            self.link_device(&block::LOCAL, &volume, &path)?;
            return Ok(Mounted::device(path));
        }
        if let Some(source) = spec.iscsi.as_ref().filter(|_| block) {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let path =
                pod_dir(&self.deps.paths.root, spec::uid(self.pod)).join(iscsi::POD_DEVICES).join(name);
            let read_only =
                iscsi::set_up(self.deps, namespace, name, source, iscsi::Mode::Block, &path).await?;
            return Ok(Mounted { read_only, ..Mounted::device(path) });
        }
        if block {
            return Err(SetupError::NoBlockMode);
        }
        if let Some(source) = &spec.nfs {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let (path, read_only) = (self.dir("nfs", name), source.read_only.unwrap_or(false));
            let options = mount_options(&volume);
            nfs::set_up(&source.server, &source.path, read_only, &options, &path).await?;
            return Ok(Mounted::new(path, read_only).measured(Measure::FileSystem).keeping_labels());
        }
        if let Some(source) = &spec.iscsi {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            return self.iscsi(name, source, mount_options(&volume)).await;
        }
        if let Some(source) = &spec.host_path {
            let path = PathBuf::from(&source.path);
            let kind = source.type_.as_deref().filter(|t| !t.is_empty()).unwrap_or("DirectoryOrCreate");
            host_path::check(&path, kind).await?;
            return Ok(Mounted::new(path, false).measured(Measure::Nothing).keeping_labels());
        }
        if let Some(source) = &spec.local {
            let path = self.dir(local::PLUGIN, volume.metadata.name.as_deref().unwrap_or_default());
            local::set_up(self.deps, self.pod, &volume, source, &path).await?;
            if local::is_disk(source).await {
                *self.next_resync = Some(Timestamp::now() + RESYNC_INTERVAL);
            }
            if let Err(error) = local::expand(self.deps, self.pod, claim, &volume, source).await {
                self.report_failed_expansion(&volume, &error);
            }
            let relabel = !csi_volumes::is_claimed_read_only(self.pod, &volume);
            return Ok(Mounted { relabel, ..Mounted::new(path, false) }.measured(Measure::FileSystem));
        }
        Err(SetupError::UnsupportedType("persistent volume"))
    }
}

/// Cloning would run the repository's hooks as root on the node.
fn refuse_git_repo(volume: &Volume) -> Result<(), SetupError> {
    match volume.git_repo {
        Some(_) => Err(SetupError::GitRepo),
        None => Ok(()),
    }
}

/// A volume's spec as the pod uses it. Nodes may share an iSCSI disk through read-only claims, and a writable mount on one
/// of them would corrupt it.
fn spec_as_claimed(pod: &Pod, volume: &PersistentVolume) -> PersistentVolumeSpec {
    let mut spec = volume.spec.clone().unwrap_or_default();
    if let Some(source) = spec.iscsi.as_mut().filter(|_| csi_volumes::is_claimed_read_only(pod, volume)) {
        source.read_only = Some(true);
    }
    spec
}

/// Whether a claim is deleted and no longer waits for its pods, so that its volume may be deleted under a new one.
fn is_being_released(claim: &PersistentVolumeClaim) -> bool {
    let mut finalizers = claim.metadata.finalizers.iter().flatten();
    claim.metadata.deletion_timestamp.is_some()
        && !finalizers.any(|name| name == "kubernetes.io/pvc-protection")
}

/// Anybody may name a volume in a claim; the volume's own reference says whose it is.
fn check_binding(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<(), ClaimError> {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
    if owner.is_some() && owner == claim.metadata.uid.as_ref() {
        return Ok(());
    }
    let [volume, claim] =
        [&volume.metadata, &claim.metadata].map(|meta| meta.name.clone().unwrap_or_default());
    Err(ClaimError::BoundElsewhere { volume, claim })
}

/// Refuses a device that a container wants as a directory, and the other way around.
fn check_mode(pod: &Pod, volume: &str, block: bool) -> Result<(), ClaimError> {
    let containers = || spec::init_containers(pod).iter().chain(&spec::spec(pod).containers);
    let (mode, used_as, is_used) = match block {
        true => {
            let mut mounts = containers().flat_map(|c| c.volume_mounts.iter().flatten());
            ("Block", "volumeMounts", mounts.any(|mount| mount.name == volume))
        }
        false => {
            let mut devices = containers().flat_map(|c| c.volume_devices.iter().flatten());
            ("Filesystem", "volumeDevices", devices.any(|device| device.name == volume))
        }
    };
    match is_used {
        true => Err(ClaimError::WrongMode { volume: volume.to_owned(), mode, used_as }),
        false => Ok(()),
    }
}

/// Whether a pod uses a claim, by name or through a generic ephemeral volume.
fn uses_claim(pod: &Pod, claim: &str) -> bool {
    spec::used_volumes(pod).into_iter().any(|volume| {
        volume.persistent_volume_claim.as_ref().is_some_and(|source| source.claim_name == claim)
            || volume.ephemeral.is_some() && format!("{}-{}", spec::name(pod), volume.name) == claim
    })
}

/// The user every container runs as, if it is one and the same.
fn common_user(pod: &Pod) -> Option<u32> {
    let of_pod = spec::spec(pod).security_context.as_ref().and_then(|c| c.run_as_user);
    let mut users = spec::init_containers(pod)
        .iter()
        .chain(&spec::spec(pod).containers)
        .map(|c| c.security_context.as_ref().and_then(|c| c.run_as_user).or(of_pod));
    let first = users.next()??;
    users.all(|u| u == Some(first)).then(|| u32::try_from(first).ok()).flatten()
}

/// The mount options of an NFS, iSCSI or local volume. The beta annotation takes precedence over the field.
fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    match annotation(volume, "volume.beta.kubernetes.io/mount-options") {
        Some(list) => list.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect(),
        None => volume.spec.as_ref().and_then(|spec| spec.mount_options.clone()).unwrap_or_default(),
    }
}

fn annotation<'a>(volume: &'a PersistentVolume, key: &str) -> Option<&'a str> {
    volume.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn is_controlled_by(claim: &PersistentVolumeClaim, uid: &str) -> bool {
    claim
        .metadata
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.controller == Some(true) && owner.uid == uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn the_mount_options_annotation_overrides_the_field() {
        for (key, want) in [("volume.beta.kubernetes.io/mount-options", "ro soft"), ("other", "hard")] {
            let volume =
                json!({"metadata": {"annotations": {key: "ro,,soft"}}, "spec": {"mountOptions": ["hard"]}});
            assert_eq!(mount_options(&serde_json::from_value(volume).unwrap()).join(" "), want);
        }
    }

    #[test]
    fn an_ephemeral_claim_must_be_controlled_by_its_pod() {
        for (uid, controller, want) in [("pod", true, true), ("pod", false, false), ("other", true, false)] {
            let owner =
                json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": controller});
            let claim = serde_json::from_value(json!({"metadata": {"ownerReferences": [owner]}})).unwrap();
            assert_eq!(is_controlled_by(&claim, "pod"), want);
        }
    }

    #[test]
    fn devices_and_directories_are_not_confused() {
        let container = json!({"name": "c", "volumeMounts": [{"name": "files", "mountPath": "/a"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/b"}]});
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [container]}})).unwrap();
        for (volume, block, fits) in [
            ("files", false, true),
            ("files", true, false),
            ("disk", true, true),
            ("disk", false, false),
            ("unused", true, true),
            ("unused", false, true),
        ] {
            assert_eq!(check_mode(&pod, volume, block).is_ok(), fits, "{volume} {block}");
        }
    }

    #[test]
    fn a_claim_has_the_plugin_of_its_persistent_volume() {
        for (spec, want) in [
            (json!({"nfs": {"server": "s", "path": "/"}}), "kubernetes.io/nfs"),
            (json!({"hostPath": {"path": "/"}}), "kubernetes.io/host-path"),
            (json!({"local": {"path": "/"}}), "kubernetes.io/local-volume"),
            (json!({"csi": {"driver": "d", "volumeHandle": "h"}}), "kubernetes.io/csi:d"),
            (json!({}), "N/A"),
        ] {
            let persistent = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(plugin(&Volume::default(), Some(&persistent)), want);
        }
    }

    #[test]
    fn only_volumes_that_containers_refer_to_are_used() {
        let volumes = ["mount", "device", "unused", "env", "debug"].map(|name| json!({"name": name}));
        let file = json!({"fileKeyRef": {"volumeName": "env", "path": "p", "key": "k"}});
        let pod = json!({"spec": {"volumes": volumes,
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "mount", "mountPath": "/a"}]}],
            "containers": [{"name": "c", "volumeDevices": [{"name": "device", "devicePath": "/a"}],
                "env": [{"name": "E", "valueFrom": file}]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "debug", "mountPath": "/a"}]}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let used: Vec<&str> = spec::used_volumes(&pod).iter().map(|volume| &*volume.name).collect();
        assert_eq!(used, ["mount", "device", "env", "debug"]);
    }

    /// CVE-2024-10220, CVE-2025-1767.
    #[test]
    fn repositories_are_never_cloned_on_the_node() {
        let volume = json!({"name": "v", "gitRepo": {"repository": "/srv/other", "directory": "a/.git"}});
        assert!(refuse_git_repo(&serde_json::from_value(volume).unwrap()).is_err());
        assert!(refuse_git_repo(&Volume::default()).is_ok());
    }

    #[test]
    fn a_claim_gets_only_a_volume_that_is_bound_to_it() {
        let claim = serde_json::from_value(json!({"metadata": {"uid": "own"}})).unwrap();
        for (reference, fits) in
            [(json!({"uid": "own"}), true), (json!({"uid": "other"}), false), (json!(null), false)]
        {
            let volume = serde_json::from_value(json!({"spec": {"claimRef": reference}})).unwrap();
            assert_eq!(check_binding(&claim, &volume).is_ok(), fits, "{reference}");
        }
    }

    #[test]
    fn disks_of_read_only_claims_are_not_written_to() {
        let iscsi = json!({"targetPortal": "p", "iqn": "i", "lun": 0});
        let volume = json!({"spec": {"claimRef": {"name": "data"}, "iscsi": iscsi}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        for read_only in [true, false] {
            let source =
                json!({"name": "v", "persistentVolumeClaim": {"claimName": "data", "readOnly": read_only}});
            let pod =
                json!({"spec": {"containers": [], "securityContext": {"fsGroup": 7}, "volumes": [source]}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!(spec_as_claimed(&pod, &volume).iscsi.unwrap().read_only == Some(true), read_only);
            assert_eq!(local::ownership(&pod, &volume).is_none(), read_only);
        }
    }

    #[test]
    fn a_deleted_claim_is_usable_only_while_it_is_protected() {
        for (deleted, finalizer, want) in [
            (None, "example.org/hold", false),
            (Some("2026-01-01T00:00:00Z"), "kubernetes.io/pvc-protection", false),
            (Some("2026-01-01T00:00:00Z"), "example.org/hold", true),
        ] {
            let claim = json!({"metadata": {"deletionTimestamp": deleted, "finalizers": [finalizer]}});
            assert_eq!(is_being_released(&serde_json::from_value(claim).unwrap()), want, "{finalizer}");
        }
    }
}
