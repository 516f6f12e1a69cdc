//! Executes the steps of a plan. They call the runtime and can be slow, so each runs as a task of the pod worker.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use atomic_file::at;
use cri::CriError;
use cri::api::{ContainerConfig, ContainerState, Device, Image, Mount, MountPropagation, PodSandboxConfig};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, ObjectReference, Pod};
use k8s_openapi::api::node::v1::RuntimeClass;
use pod_report::Work;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::Instant;

use super::container_edits::ContainerEdits;
use super::own_files::Files;
use super::starts::Starts;
use super::{Dependencies, cdi, container, network, plan, sandbox, user_namespace};
use crate::host::files::blocking;
use crate::host::{bounded, clock};
use crate::model::events::{container_reference, pod_reference};
use crate::model::mounted::Measure;
use crate::model::observed::{Instance, Observed};
use crate::model::pods::PodHandle;
use crate::model::spec::{self, Kind};
use crate::model::{env, env_file, security_context};
use crate::runtime::images::credentials;
use crate::runtime::observer::{Observer, message_host_path};
use crate::runtime::{log_links, pod_logs};
use crate::volumes::objects::Kind as ObjectKind;
use crate::volumes::{self, PodVolumes, subpath};

/// Why a container did not start.
#[derive(Clone, Debug, PartialEq)]
pub struct StartError {
    /// The container's waiting reason in the pod's status, such as `CreateContainerError`.
    pub reason: &'static str,
    pub message: String,
    /// The earliest time for the next attempt to start the container.
    pub retry_at: Timestamp,
}

/// Why a pod has no sandbox yet.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SandboxError {
    #[error("{0}")]
    Volumes(String),
    #[error("waiting for volumes to be attached")]
    NotAttached,
    #[error("{0}")]
    Other(String),
}

/// Why a pod could not be resized, stopped or cleaned up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("error killing pod: {0}")]
    Kill(CriError),
    #[error("error killing pod: container {0} is still running")]
    StillRuns(String),
    #[error(transparent)]
    Runtime(#[from] CriError),
    #[error(transparent)]
    Claims(#[from] crate::resources::dra::Error),
    #[error(transparent)]
    Resize(#[from] crate::resources::cgroup::BelowUsage),
    #[error(transparent)]
    Volumes(#[from] crate::volumes::csi::Error),
    #[error(transparent)]
    AnonymousVolumes(#[from] crate::runtime::anonymous_volumes::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// The delay before a container that failed to be created or started is tried again. Failed image pulls and crashes
/// have back-offs of their own.
pub(super) const RETRY: SignedDuration = SignedDuration::from_secs(10);
/// How often a container's start is tried again while it waits for the pod whose network it shares.
const SHARED_NETWORK_RETRY: SignedDuration = SignedDuration::from_secs(2);
/// How often a container's start is tried again while it waits for the files of a pod that is ending.
const OWN_FILES_RETRY: SignedDuration = SignedDuration::from_millis(500);
/// How long the kubelet waits after starting a container with `stdinOnce` before it counts the start as done, so that a
/// short command can finish before the pod is reported as ready. `kubectl run -i` attaches to a ready pod and misses
/// its earlier output, but prints the whole log of a finished pod.
const BEFORE_ATTACH: Duration = Duration::from_secs(1);

/// The volumes of one pod, shared between the tasks of its operations.
pub type Volumes = Arc<tokio::sync::Mutex<PodVolumes>>;

/// The context shared by all operations on a pod.
#[derive(Clone)]
pub struct PodContext {
    pub deps: Arc<Dependencies>,
    pub handle: Arc<PodHandle>,
    pub pod: Arc<Pod>,
    pub volumes: Volumes,
    /// Keeps volume refreshes and container starts apart. It is held for writing while volumes are refreshed, and for
    /// reading from the preparation of a container's mounts until its start. A refresh deletes the earlier files, and
    /// the runtime cannot mount a `subPath` whose file is deleted.
    pub refreshing: Arc<RwLock<()>>,
    pub starts: Starts,
    /// The IDs of the sandboxes that this worker has stopped and not yet removed.
    pub stopped_sandboxes: Arc<parking_lot::Mutex<BTreeSet<String>>>,
}

/// A container that has been created in the runtime, and is ready to start.
struct Created {
    id: String,
    /// A read lock on [`PodContext::refreshing`], which keeps the pod's volumes from being refreshed until the
    /// container has started.
    steady_volumes: OwnedRwLockReadGuard<()>,
}

impl PodContext {
    /// Records a warning event for the pod.
    pub(super) fn warn(&self, reason: &str, message: impl Into<String>) {
        self.deps.events.warning(&pod_reference(&self.pod), reason, message);
    }

    /// The pod's IP addresses: the node's for a pod on the host's network, and otherwise its sandbox's.
    pub(super) fn pod_ips(&self, observed: &Observed) -> Vec<String> {
        if spec::host_network(&self.pod) { self.deps.node.host_ips() } else { observed.ips().to_vec() }
    }

    /// Sets up the pod's missing volumes and refreshes the others. Failures are also reported as `FailedMount` events,
    /// except for a volume that only waits to be attached.
    pub async fn sync_volumes(&self, observed: &Observed) -> Result<(), SandboxError> {
        if self.handle.volumes().is_empty() {
            Box::pin(self.report_covers(observed)).await;
        }

        let ips = self.pod_ips(observed);
        let _refreshing = self.refreshing.write().await;
        let result = self.volumes.lock().await.sync(&self.deps.volumes, &self.handle, &self.pod, &ips).await;
        result.map_err(|failures| {
            let texts = volumes::failure::event_messages(&failures);
            for text in &texts {
                self.warn("FailedMount", text.clone());
            }
            if texts.is_empty() { SandboxError::NotAttached } else { SandboxError::Volumes(texts.join("; ")) }
        })
    }

    /// The runtime handler of the pod's RuntimeClass. It is empty, which selects the default handler, if the pod has no
    /// RuntimeClass.
    pub(super) async fn runtime_handler(&self) -> anyhow::Result<String> {
        let Some(class) = spec::spec(&self.pod).runtime_class_name.as_deref().filter(|c| !c.is_empty())
        else {
            return Ok(String::new());
        };
        if let Some(cached) = self.deps.client.informer::<RuntimeClass>().get_typed("", class) {
            return Ok(cached.handler);
        }
        let class: RuntimeClass = self.deps.client.all().get(class).await.map_err(|e| {
            anyhow::anyhow!("failed to get RuntimeClass: {}", crate::model::api_error::api_message(&e))
        })?;
        Ok(class.handler)
    }

    /// Returns an error message if the pod has `supplementalGroupsPolicy: Strict` and the runtime does not support it,
    /// and otherwise `None`. Such a runtime would ignore the policy, and add the image's groups.
    pub(super) async fn groups_refusal(&self) -> cri::Result<Option<String>> {
        if sandbox::groups_policy(&self.pod) != cri::api::SupplementalGroupsPolicy::Strict {
            return Ok(None);
        }
        let features = self.deps.cri.status(false).await?.features.unwrap_or_default();
        let text = "SupplementalGroupsPolicy=Strict is not supported in this node";
        Ok((!features.supplemental_groups_policy).then(|| text.to_owned()))
    }

    /// Fails if the pod needs the pod network and the runtime reports that network as not ready. Without a network
    /// plugin, containerd keeps the sandbox that it failed to create, and cannot stop it either.
    async fn check_network(&self) -> Result<(), SandboxError> {
        if spec::host_network(&self.pod) {
            return Ok(());
        }
        let status = self.deps.cri.status(false).await.ok().and_then(|answer| answer.status);
        let conditions = status.unwrap_or_default().conditions;
        let Some(down) = conditions.iter().find(|c| c.r#type == "NetworkReady" && !c.status) else {
            return Ok(());
        };
        let text = format!(
            "network is not ready: container runtime network not ready: NetworkReady=false reason:{} message:{}",
            down.reason, down.message
        );
        self.warn("NetworkNotReady", text.clone());
        Err(SandboxError::Other(text))
    }

    /// Sets up the pod's directories, cgroup, devices and volumes, and has the runtime create its sandbox. `attempt` is
    /// 0 for the pod's first sandbox; otherwise the earlier sandbox is stopped first.
    ///
    /// The sandbox holds the namespaces that the containers share. The runtime calls the CNI plugins for its network.
    pub async fn create_sandbox(&self, attempt: u32, observed: &Observed) -> Result<(), SandboxError> {
        self.check_network().await?;
        self.stop_forgotten(observed).await.map_err(|e| SandboxError::Other(e.to_string()))?;
        if attempt > 0 {
            // The old network must be torn down before the new one is set up.
            self.reset().await.map_err(|e| SandboxError::Other(e.to_string()))?;
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.deps.events.normal(&pod_reference(&self.pod), "SandboxChanged", text);
        }

        if let Some(refusal) =
            crate::model::sysctls::refusal(&self.pod, &self.deps.config.allowed_unsafe_sysctls)
        {
            return Err(SandboxError::Other(refusal));
        }

        // Prepare the machine.
        let dir = sandbox::log_dir(&self.deps.config, &self.pod);
        let (root, uid) = (self.deps.config.root_dir.clone(), self.handle.uid.clone());
        blocking(move || pod_logs::create(&root, &uid, &dir).map_err(at(&dir)))
            .await
            .map_err(|e| SandboxError::Other(e.to_string()))?;
        self.deps.resources.cgroups.make_pod(&self.pod).map_err(|e| {
            let text = format!("unable to ensure pod container exists: {e}");
            self.warn("FailedCreatePodContainer", text.clone());
            SandboxError::Other(text)
        })?;
        self.deps.resources.dra.prepare(&self.deps.client, &self.pod).await.map_err(|e| {
            let text = format!("Failed to prepare dynamic resources: prepare dynamic resources: {e}");
            self.warn("FailedPrepareDynamicResources", text.clone());
            SandboxError::Other(text)
        })?;

        // A volume that cannot be refreshed, as after its ConfigMap was deleted, is used with its existing content.
        if let Err(error) = self.sync_volumes(observed).await
            && !self.volumes.lock().await.are_usable(&self.deps.volumes, &self.pod)
        {
            return Err(error);
        }

        // Check that the runtime can run this pod.
        let fail = |text: String| {
            let text = format!("Failed to create pod sandbox: {text}");
            self.warn("FailedCreatePodSandBox", text.clone());
            SandboxError::Other(text)
        };
        if let Some(refusal) = self.groups_refusal().await.map_err(|e| fail(e.to_string()))? {
            return Err(fail(refusal));
        }
        let handler = self.runtime_handler().await.map_err(|e| fail(e.to_string()))?;
        if spec::spec(&self.pod).host_users == Some(false) {
            let status = self.deps.cri.status(false).await.map_err(|e| fail(e.to_string()))?;
            user_namespace::check(&self.pod, &handler, &status.runtime_handlers)
                .map_err(|e| fail(e.to_string()))?;
        }

        let deps = &self.deps;
        let users = user_namespace::allocate(&self.pod, &deps.config.root_dir, "/etc".as_ref())
            .map_err(|e| fail(e.to_string()))?;
        let (dns, warnings) =
            network::dns_config(&self.pod, &deps.config).map_err(|e| fail(e.to_string()))?;
        for warning in warnings {
            self.warn("DNSConfigForming", warning);
        }
        let config =
            sandbox::config(&self.pod, attempt, users, Some(dns), &deps.config, &deps.resources.cgroups);

        let cri = deps.cri.clone();
        let _waiting = self.handle.progress.begin(Work::Runtime("create the sandbox".into()));
        let created = self.starts.run(async move { cri.run_sandbox(config, handler).await }).await;
        created.map(drop).map_err(|e| fail(e.to_string()))
    }

    /// Reads the pod's sandboxes and containers from the runtime, bypassing the worker's cache.
    pub(super) async fn observe(&self) -> cri::Result<Observed> {
        Observer::default().observe(&self.deps.cri, &self.deps.node.host_ips(), &self.handle.uid).await
    }

    /// Keeps the pod's RuntimeClass, pull secrets, and the ConfigMaps and Secrets of its environment variables cached,
    /// so that its containers can restart while the API is unavailable.
    pub(super) fn keep_objects(&self) {
        for name in credentials::secret_names(&self.pod) {
            self.deps.volumes.objects.keep(
                &self.handle,
                ObjectKind::Secret,
                spec::namespace(&self.pod),
                name,
            );
        }
        if spec::spec(&self.pod).runtime_class_name.is_some() {
            self.deps.client.informer::<RuntimeClass>();
        }

        for container in spec::init_containers(&self.pod).iter().chain(&spec::spec(&self.pod).containers) {
            let (maps, secrets) = env::needed(container);
            for (kind, names) in [(ObjectKind::ConfigMap, maps), (ObjectKind::Secret, secrets)] {
                for name in names.keys().filter(|name| !name.is_empty()) {
                    self.deps.volumes.objects.keep(&self.handle, kind, spec::namespace(&self.pod), name);
                }
            }
        }
    }

    /// Resolves a container's environment variables to names and values, reading the ConfigMaps, Secrets and files that
    /// they refer to.
    async fn environment(
        &self,
        container: &Container,
        pod_ips: &[String],
    ) -> anyhow::Result<Vec<(String, String)>> {
        let namespace = spec::namespace(&self.pod);
        let (maps, secrets) = env::needed(container);
        let mut sources = env::Sources::default();
        for (kind, names) in [(ObjectKind::ConfigMap, maps), (ObjectKind::Secret, secrets)] {
            for (name, optional) in names {
                let data = match self.deps.volumes.objects.get(kind, namespace, &name).await? {
                    Some(data) => data,
                    None if optional => continue,
                    None => bail!("{} \"{name}\" not found", kind.name()),
                };
                match kind {
                    ObjectKind::ConfigMap => sources.config_maps.insert(name, data),
                    ObjectKind::Secret => sources.secrets.insert(name, data),
                };
            }
        }

        let mounted = self.volumes.lock().await.mounted().clone();
        for (volume, path) in env::files(container) {
            let Some(root) = mounted.get(volume).map(|mounted| mounted.path.clone()) else { continue };
            let (key, path) = ((volume.to_owned(), path.to_owned()), path.to_owned());
            let read = erased::spawn_blocking(move || env_file::read(&root, &path)).await;
            sources.files.insert(key, read?);
        }

        let services = self
            .deps
            .service_variables(namespace, spec::spec(&self.pod).enable_service_links.unwrap_or(true));
        let allocatable = &env::default_limits(&self.pod, &self.deps.node.allocatable);
        let facts = env::Facts { host_ips: &self.deps.node.host_ips(), pod_ips, allocatable };
        Ok(env::variables(&self.pod, container, &services, &sources, &facts)?)
    }

    /// The CRI devices for the block volumes in a container's `volumeDevices`.
    async fn volume_devices(&self, container: &Container) -> anyhow::Result<Vec<Device>> {
        let volumes = self.volumes.lock().await.mounted().clone();
        let devices = container.volume_devices.iter().flatten().map(|device| {
            let volume = volumes.get(&device.name).filter(|volume| volume.block);
            let volume = volume.with_context(|| format!("volume {:?} is no block device", device.name))?;
            let path = std::fs::canonicalize(&volume.path);
            let path = path.map_err(at(&volume.path))?;
            Ok(Device {
                container_path: device.device_path.clone(),
                host_path: path.to_string_lossy().into_owned(),
                permissions: if volume.read_only { "r" } else { "mrw" }.into(),
            })
        });
        devices.collect()
    }

    /// Prepares and returns a container's CRI mounts: its volumes (with a bind mount for each `subPath`), `/etc/hosts`,
    /// and the file for its termination message. `restarts` is the new instance's restart count. `env` and the
    /// variables that device plugins add (in `edits`) expand `subPathExpr`.
    async fn mounts(
        &self,
        container: &Container,
        restarts: u32,
        pod_ips: &[String],
        env: &[(String, String)],
        edits: &ContainerEdits,
    ) -> anyhow::Result<Vec<Mount>> {
        let config = &self.deps.config;
        let uid = spec::uid(&self.pod);
        let volumes = self.volumes.lock().await.mounted().clone();
        let mut mounts: Vec<Mount> = self.renew_tmpfs(container).await?.into_iter().collect();

        let wants_recursive = |m: &k8s_openapi::api::core::v1::VolumeMount| {
            m.recursive_read_only.as_deref().is_some_and(|mode| mode != "Disabled")
        };
        let recursive = match container.volume_mounts.iter().flatten().any(wants_recursive) {
            true => self.recursive_read_only().await?,
            false => false,
        };

        for (n, mount) in container.volume_mounts.iter().flatten().enumerate() {
            let volume = volumes.get(&mount.name).with_context(|| {
                format!("volume {:?} of container {} is not mounted", mount.name, container.name)
            })?;
            let _waiting = self.handle.progress.begin(Work::Volume(mount.name.clone()));
            volumes::host_path::check_provisioned(volume).await?;
            let mut host_path = volume.path.clone();
            let part = match (mount.sub_path.as_deref(), mount.sub_path_expr.as_deref()) {
                (Some(part), _) if !part.is_empty() => part.to_owned(),
                (_, Some(text)) if !text.is_empty() => {
                    let known = |name: &str| edits.variable(env, name).filter(|v| !v.is_empty());
                    let is_value_missing = std::cell::Cell::new(false);
                    let part = env::expand(text, |name| {
                        let value = known(name);
                        is_value_missing.set(is_value_missing.get() || value.is_none());
                        value
                    })?;
                    if is_value_missing.get() {
                        bail!("missing value for subPathExpr {text:?}");
                    }
                    if part.starts_with('/') || part.split('/').any(|p| p == "..") {
                        bail!("subPathExpr {text:?}: {part:?} must be a path inside the volume");
                    }
                    part
                }
                _ => String::new(),
            };

            // Check that the volume's storage answers. Otherwise the runtime would hang on the mount, without saying
            // why.
            if volume.measure != Measure::Files {
                let mounted: PathBuf = volume.path.join(&part).components().collect();
                bounded::check_answers(&mounted).await?;
            }

            if !part.is_empty() {
                volumes::host_path::create_if_missing(volume).await?;
                let bind_target = volumes::pod_dir(&config.root_dir, uid)
                    .join("volume-subpaths")
                    .join(&mount.name)
                    .join(&container.name)
                    .join(n.to_string());
                // An unreachable NFS server blocks this call. The thread keeps the lock even if this task is
                // cancelled: teardown must not delete files through a mount that appears late.
                let (guard, root) = (self.volumes.clone().lock_owned().await, volume.path.clone());
                let mounter = self.deps.volumes.mounter.clone();
                let bind = blocking(move || {
                    let _guard = guard;
                    subpath::bind(&mounter, &root, &part, &bind_target)
                });
                host_path = bind.await?;
            }

            mounts.push(Mount {
                container_path: if mount.mount_path.starts_with('/') {
                    mount.mount_path.clone()
                } else {
                    format!("/{}", mount.mount_path)
                },
                host_path: host_path.to_string_lossy().into_owned(),
                readonly: mount.read_only.unwrap_or(false) || volume.read_only,
                selinux_relabel: volume.relabel,
                recursive_read_only: security_context::recursive_read_only(mount, || recursive)?,
                propagation: match mount.mount_propagation.as_deref() {
                    Some("HostToContainer") => MountPropagation::HostToContainer.into(),
                    Some("Bidirectional") => MountPropagation::Bidirectional.into(),
                    _ => MountPropagation::Private.into(),
                },
                ..Mount::default()
            });
        }

        let mounted_at = |mounts: &[Mount], path: &str| {
            mounts.iter().any(|m| m.container_path.trim_end_matches('/') == path)
        };
        if !mounted_at(&mounts, "/etc/hosts") {
            let path = self.hosts_file(pod_ips).await?;
            mounts.push(Mount {
                container_path: "/etc/hosts".into(),
                host_path: path.to_string_lossy().into_owned(),
                selinux_relabel: true,
                ..Mount::default()
            });
        }

        if let Some(path) = container.termination_message_path.as_deref().filter(|p| !p.is_empty()) {
            let log =
                sandbox::log_dir(config, &self.pod).join(container::log_name(&container.name, restarts));
            let file = message_host_path(&log.to_string_lossy());
            // The file must be writable by any container user.
            write_file(file.clone().into(), Vec::new(), 0o666).await?;
            mounts.push(Mount {
                container_path: path.to_owned(),
                host_path: file,
                selinux_relabel: true,
                ..Mount::default()
            });
        }
        Ok(mounts)
    }

    /// Whether the pod's runtime supports recursive read-only mounts.
    async fn recursive_read_only(&self) -> anyhow::Result<bool> {
        let handler = self.runtime_handler().await?;
        let status = self.deps.cri.status(false).await?;
        let mut handlers = status.runtime_handlers.iter().filter(|h| h.name == handler);
        Ok(handlers.any(|h| h.features.as_ref().is_some_and(|f| f.recursive_read_only_mounts)))
    }

    /// Writes the file that the pod's containers see as `/etc/hosts`. Returns its path on the host.
    async fn hosts_file(&self, pod_ips: &[String]) -> anyhow::Result<PathBuf> {
        let dir = volumes::pod_dir(&self.deps.config.root_dir, spec::uid(&self.pod));
        let path = dir.join(network::HOSTS_FILE);
        let (name, domain) = network::hostname(&self.pod, &self.deps.config.cluster_domain);
        let host = spec::host_network(&self.pod);
        let hosts_of_node = if host { std::fs::read("/etc/hosts").unwrap_or_default() } else { Vec::new() };
        let aliases = spec::spec(&self.pod).host_aliases.as_deref().unwrap_or_default();
        let text = network::hosts_file(host, &hosts_of_node, pod_ips, &name, &domain, aliases);
        write_file(path.clone(), text, 0o644).await?;
        Ok(path)
    }

    /// Whether the container uses a volume that has not been set up yet.
    fn lacks_volumes(&self, container: &Container) -> bool {
        let mounts = container.volume_mounts.iter().flatten().map(|mount| mount.name.as_str());
        let devices = container.volume_devices.iter().flatten().map(|device| device.name.as_str());
        let files = env::files(container).map(|(volume, _)| volume);
        let known = self.handle.volumes();
        mounts.chain(devices).chain(files).any(|name| !known.contains_key(name))
    }

    /// Pulls the image if needed, and creates the container in the runtime. Returns `None` if an earlier attempt turns
    /// out to have started the container already. `restarts` is the new instance's restart count, and events are
    /// recorded for `reference`.
    async fn create(
        &self,
        container: &Container,
        restarts: u32,
        observed: &Observed,
        reference: &ObjectReference,
    ) -> Result<Option<Created>, StartError> {
        let (deps, retry_at) = (&self.deps, clock::now() + RETRY);
        let error = |reason, message: String| {
            deps.events.warning(reference, "Failed", format!("Error: {message}"));
            StartError { reason, message, retry_at }
        };
        let config_error = |cause: anyhow::Error| error("CreateContainerConfigError", cause.to_string());
        let runtime_error = |cause: CriError| error("CreateContainerError", cause.to_string());
        let current = observed.current().context("the pod has no sandbox").map_err(config_error)?;
        let reset = plan::last_reset(&self.pod, observed);

        let mut reused = None;
        // An interrupted start has left this instance, and may still be going on. Removing the instance then would kill
        // the container.
        if let Some(leftover) =
            observed.newest(&container.name).filter(|leftover| leftover.restarts == restarts)
        {
            let fits = leftover.sandbox == current.id
                && !leftover.is_outdated(container)
                && !plan::is_past(leftover, reset);
            match deps.cri.container_status(&leftover.id).await {
                Ok(status) if status.started_at > 0 => return Ok(None),
                Ok(status) if fits && status.state() == ContainerState::Created => reused = Some(status.id),
                Ok(_) => deps
                    .cri
                    .remove_container(&leftover.id)
                    .await
                    .or_else(CriError::unless_not_found)
                    .map_err(runtime_error)?,
                Err(error) => error.unless_not_found().map_err(runtime_error)?,
            }
        }

        let users =
            user_namespace::of(&self.pod, &deps.config.root_dir).map_err(|e| config_error(e.into()))?;
        // The sandbox has its `resolv.conf` already, so a container can start even if the host's cannot be read.
        let dns = network::dns_config(&self.pod, &deps.config).ok().map(|(dns, _)| dns);
        let sandbox_config: PodSandboxConfig =
            sandbox::config(&self.pod, current.attempt, users, dns, &deps.config, &deps.resources.cgroups);

        let wanted = container.image.as_deref().unwrap_or_default();
        let read = |namespace, name| deps.volumes.objects.pull_secret(namespace, name);
        let credentials = credentials::of(&self.pod, wanted, read).await;
        let pulling = self.handle.progress.begin(Work::Image(wanted.to_owned()));
        let image = deps
            .images
            .ensure(&self.pod, container, reference, credentials, sandbox_config.clone())
            .await
            // `isopod why` explains a failed pull with the node's images, and an import does not update their list.
            .inspect_err(|_| deps.node.changed.notify_one())
            .map_err(|e| StartError { reason: e.reason, message: e.message, retry_at: e.retry_at })?;
        drop(pulling);

        // This container may be the first to use a volume, or the kubelet has just started.
        if self.lacks_volumes(container) {
            // A failure may concern another volume. The container's own volumes are checked with its mounts.
            let _ = Box::pin(self.sync_volumes(observed)).await;
        }
        let steady_volumes = self.refreshing.clone().read_owned().await;
        // A reused container needs this too: its `subPath` mounts may be of files that have been replaced since.
        let config = self.container_config(container, restarts, &image, users, observed);
        let mut config = config.await.map_err(config_error)?;
        if let Some(id) = reused {
            return Ok(Some(Created { id, steady_volumes }));
        }

        if spec::could_restart_all(&self.pod) {
            config.annotations.insert(cri::RESET_ANNOTATION.into(), reset.to_string());
        }
        let (cri, sandbox) = (deps.cri.clone(), current.id.clone());
        let create = async move { cri.create_container(&sandbox, config, sandbox_config).await };
        let _waiting =
            self.handle.progress.begin(Work::Runtime(format!("create container {}", container.name)));
        let id = self.starts.run(create).await.map_err(runtime_error)?;
        deps.events.normal(reference, "Created", "Container created");
        Ok(Some(Created { id, steady_volumes }))
    }

    /// Creates and starts a container. `restarts` is the new instance's restart count. The pod's next plan runs the
    /// container's postStart hook.
    pub async fn start(
        &self,
        kind: Kind,
        name: &str,
        restarts: u32,
        observed: &Observed,
    ) -> Result<(), StartError> {
        let deps = &self.deps;
        let now = clock::now();
        let error = |reason, message: String| StartError { reason, message, retry_at: now + RETRY };
        let Some((_, spec_container)) = spec::find(&self.pod, name) else {
            return Err(error("CreateContainerConfigError", format!("container {name} is not in the pod")));
        };
        let container = &spec_container;
        let reference = container_reference(&self.pod, kind, name);

        self.stop_forgotten(observed).await.map_err(|e| error("RunContainerError", e.to_string()))?;
        if let Some(service) = self.awaited_network(name) {
            let message = format!("waiting for the service {service}, whose network this container shares");
            return Err(StartError {
                reason: "ContainerCreating",
                message,
                retry_at: now + SHARED_NETWORK_RETRY,
            });
        }

        // Pull the image if needed, and create the container. Its OCI spec can still be edited until it starts.
        let Some(Created { id, steady_volumes }) =
            self.create(container, restarts, observed, &reference).await?
        else {
            return Ok(());
        };
        let prepare = async {
            if spec::has_post_start(container) {
                self.write_post_start_marker(&id).await.map_err(|failure| failure.to_string())?;
            }
            self.uncover_volumes(&id, name).await.map_err(|failure| failure.to_string())?;
            let pod_dir = volumes::pod_dir(&deps.config.root_dir, &self.handle.uid);
            let carried =
                crate::runtime::carried_files::give_to_container(&deps.cri, &pod_dir, &id, name).await;
            carried.map_err(|failure| format!("restore the container's files: {failure:#}"))?;
            self.apply_options(&id, name).await.map_err(|failure| format!("{failure:#}"))?;
            self.claim_files(&id, name, observed).await.map_err(|failure| format!("{failure:#}"))
        };
        let layer = match Box::pin(prepare).await {
            Ok(Files::Temporary) => None,
            Ok(Files::Kept(layer)) => Some(layer),
            Ok(Files::InUseBy(pod)) => {
                let message =
                    format!("waiting for the end of the pod {pod}, whose files this container gets");
                return Err(StartError {
                    retry_at: clock::now() + OWN_FILES_RETRY,
                    ..error("ContainerCreating", message)
                });
            }
            Err(failure) => {
                deps.events.warning(&reference, "Failed", format!("Error: {failure}"));
                return Err(StartError {
                    retry_at: clock::now() + RETRY,
                    ..error("CreateContainerError", failure)
                });
            }
        };

        // The container may be restarting for a resize, and its limits cannot exceed the pod cgroup's. If the pod
        // shrinks, its cgroup is updated afterwards.
        let may_differ = restarts > 0 || self.handle.resized().is_some();
        let resized = if may_differ { self.update_cgroup(container) } else { Ok(()) };
        if let Some(limits) = &deps.resources.memory_limits {
            limits.before_start().await;
        }

        let (task_deps, container_id) = (deps.clone(), id.clone());
        let start = async move {
            let _steady_volumes = steady_volumes;
            match layer {
                Some(layer) => Box::pin(layer.start_user(&task_deps.cri, &task_deps.tasks.shutdown)).await,
                None => task_deps.cri.start_container(&container_id).await,
            }
        };
        let starting = self.handle.progress.begin(Work::Runtime(format!("start container {name}")));
        if let Err(text) = self.starts.run(start).await.map_err(|failure| failure.to_string()) {
            deps.events.warning(&reference, "Failed", format!("Error: {text}"));
            return Err(error("RunContainerError", text));
        }
        drop(starting);

        if resized.is_err()
            && let Err(error) = self.update_cgroup(container)
        {
            tracing::warn!( %error, "failed to set the limits of the pod's cgroup");
        }
        deps.events.normal(&reference, "Started", "Container started");
        deps.resources.alignment.started();

        let logs = &deps.config.pod_logs_dir;
        let log = sandbox::log_dir(&deps.config, &self.pod).join(container::log_name(name, restarts));
        if let Err(error) = log_links::add(logs, &self.pod, name, &id, &log) {
            tracing::warn!(
                container = name,
                %error,
                "failed to create the container's log symlink; log collectors may miss its log"
            );
        }

        if container.stdin_once == Some(true) {
            tokio::time::sleep(BEFORE_ATTACH).await;
        }
        Ok(())
    }

    /// Builds a container's CRI configuration. For that, it resolves the environment variables, and prepares the
    /// mounts, the devices and the log directory.
    async fn container_config(
        &self,
        container: &Container,
        restarts: u32,
        image: &Image,
        users: user_namespace::Users,
        observed: &Observed,
    ) -> anyhow::Result<ContainerConfig> {
        let (deps, name, pod_ips) = (&self.deps, container.name.as_str(), self.pod_ips(observed));
        let image_user = match (&image.uid, image.username.as_str()) {
            (Some(uid), _) => (Some(uid.value), String::new()),
            (None, "") => (Some(0), String::new()),
            (None, name) => (None, name.to_owned()),
        };
        container::check_non_root(&self.pod, container, &image_user)?;

        let env = self.environment(container, &pod_ips).await?;
        let unclaimed = crate::resources::devices::without_claimed(&self.pod, container);
        let devices = deps.resources.devices.prepare(spec::uid(&self.pod), &unclaimed).await?;
        let mut edits = ContainerEdits::of(devices, |path| deps.volumes.paths.host_path(path));
        let mounts = self.mounts(container, restarts, &pod_ips, &env, &edits).await?;
        edits.devices.extend(self.volume_devices(container).await?);
        self.add_optional_devices(name, &mut edits)?;
        edits.add_cdi(deps.resources.dra.devices(&self.pod, container)?);
        if !cdi::is_known_to(&deps.runtime.name, &deps.runtime.version.lock()) {
            edits.resolve_cdi()?;
        }

        let log = sandbox::log_dir(&deps.config, &self.pod).join(name);
        blocking(move || std::fs::create_dir_all(log)).await?;
        let target_id = spec::ephemeral_containers(&self.pod)
            .iter()
            .find(|e| e.name == name)
            .and_then(|e| e.target_container_name.as_deref())
            .map(|target| {
                observed.newest(target).with_context(|| format!("unable to find target container {target}"))
            })
            .transpose()?
            .map(|i| i.id.clone());

        let mut config = container::config(
            container::Parts {
                pod: &self.pod,
                container,
                restarts,
                image: image.id.clone(),
                image_user,
                env,
                mounts,
                users,
                target_id,
                edits,
            },
            &deps.config,
            &deps.resources.cgroups,
        )?;

        if let Some(resources) = config.linux.as_mut().and_then(|l| l.resources.as_mut()) {
            deps.resources.alignment.confine(spec::uid(&self.pod), name, resources);
        }
        if let Some(security) = config.linux.as_mut().and_then(|l| l.security_context.as_mut()) {
            self.volumes.lock().await.add_groups(&mut security.supplemental_groups);
        }
        Ok(config)
    }

    /// Sets the limits of the pod's cgroup while `container` is being started or resized. The limits include resizes of
    /// other containers that were accepted since that work began. If `container` itself or the pod-level resources have
    /// been resized since, the older `self.pod` is used, so that the container fits as it is. That resize is applied
    /// afterwards.
    fn update_cgroup(&self, container: &Container) -> std::io::Result<()> {
        let latest = self.handle.resized().filter(|latest| {
            spec::spec(latest).resources == spec::spec(&self.pod).resources
                && spec::find(latest, &container.name)
                    .is_none_or(|(_, own)| own.resources == container.resources)
        });
        self.deps.resources.cgroups.make_pod(latest.as_ref().unwrap_or(&self.pod))
    }

    /// Applies the resources in `container`'s spec to its running instance `id`, and resizes the pod cgroup to match.
    pub async fn resize(&self, id: &str, container: &Container) -> Result<(), Error> {
        self.deps.resources.cgroups.check_resize(&self.pod, container, id)?;
        self.deps.resources.balance_classes();
        // The pod cgroup must be updated first when growing and last when shrinking; doing both covers either case.
        let grown = self.update_cgroup(container);
        let mut resources = self.deps.resources.cgroups.container_resources(&self.pod, container);
        self.deps.resources.alignment.lift_quota(spec::uid(&self.pod), &container.name, &mut resources);
        self.deps.cri.update_resources(id, resources).await?;
        match grown {
            Ok(()) => Ok(()),
            Err(_) => Ok(self.update_cgroup(container)?),
        }
    }

    /// Removes an old instance of a container from the runtime, with its logs.
    pub async fn remove_instance(&self, instance: &Instance) -> Result<(), Error> {
        let log = PathBuf::from(&instance.log_path);
        if let Err(error) = blocking(move || pod_logs::remove_of_instance(&log)).await {
            tracing::warn!(log = instance.log_path, %error, "failed to remove an old container log");
        }
        self.deps.cri.remove_container(&instance.id).await.or_else(CriError::unless_not_found)?;
        Ok(self.remove_post_start_marker(&instance.id).await?)
    }

    /// Removes a sandbox from the runtime. It is stopped first, unless this worker has stopped it already.
    pub async fn remove_sandbox(&self, id: &str) -> Result<(), Error> {
        // Each stop runs the network plugins, so a sandbox is stopped a second time only after its removal has failed.
        let is_stopped = self.stopped_sandboxes.lock().remove(id);
        if !is_stopped {
            self.deps.cri.stop_sandbox(id).await.or_else(CriError::unless_not_found)?;
        }
        Ok(self.deps.cri.remove_sandbox(id).await.or_else(CriError::unless_not_found)?)
    }

    /// Removes a pod's remaining containers and sandboxes from the runtime, and deletes its logs.
    pub async fn remove(&self) -> Result<(), Error> {
        let observed = self.observe().await?;
        let mut outcome = Ok(());
        for instance in &observed.instances {
            let removed = self.deps.cri.remove_container(&instance.id).await;
            outcome = outcome.and(removed.or_else(CriError::unless_not_found).map_err(Error::from));
        }
        for sandbox in &observed.sandboxes {
            outcome = outcome.and(self.remove_sandbox(&sandbox.id).await);
        }
        outcome?;

        let config = &self.deps.config;
        Ok(pod_logs::remove_async(&config.root_dir, &config.pod_logs_dir, vec![self.handle.uid.clone()])
            .await?)
    }

    /// Releases the node resources of a stopped pod: unmounts and removes its volumes, and removes its cgroup. An
    /// evicted pod also loses its containers and logs.
    pub async fn clean(&self) -> Result<(), Error> {
        self.deps.resources.release(&self.handle.uid);
        // A pod that had ended before the kubelet started skips the termination, which otherwise saves this data.
        Box::pin(self.save_covered_data()).await?;
        Box::pin(self.release_files()).await?;

        let _volumes = self.volumes.lock().await;
        let started_at = Instant::now();
        let result = volumes::teardown::pod(&self.deps.volumes, &self.handle.uid).await;
        for volume in self.handle.volumes().values() {
            self.deps.metrics.volume_operation(
                &volume.plugin,
                "volume_unmount",
                started_at.elapsed(),
                result.is_ok(),
            );
        }

        // A volume's driver may never come back, so the containers of a deleted pod are removed without waiting for it.
        if result.is_err() && self.handle.is_gone() && !self.handle.observed().sandboxes.is_empty() {
            self.remove().await?;
            self.handle.observe_again();
        }
        // A failure may concern another pod's disk, so this pod does not wait for the retries.
        if !volumes::teardown::unused_local_disks(&self.deps.volumes).await {
            self.deps.leftovers.notify_one();
        }
        result?;

        self.handle.set_volumes(&Default::default());
        for volume in spec::spec(&self.pod).volumes.iter().flatten().filter(|v| v.image.is_some()) {
            volumes::image::release(&self.deps.volumes, &self.handle.uid, &volume.name).await;
        }
        self.deps.volumes.release(&self.handle.uid);
        self.deps.node.changed.notify_one();
        self.deps.resources.cgroups.remove_pod(&self.pod).await;

        // An evicted pod stays in the API for days, and its layers and logs may be what fills the disk.
        if self.handle.is_evicted() {
            self.remove().await?;
        }
        self.handle.cleaned.cancel();
        // A pod that had ended before the kubelet started skipped the termination, so its devices may still be
        // prepared.
        if self.deps.resources.dra.holds(&self.handle.uid) {
            self.deps.leftovers.notify_one();
        }
        Ok(())
    }
}

/// Writes a file that containers mount. The file is overwritten in place, and gets `mode` regardless of the umask.
pub(super) async fn write_file(path: PathBuf, content: Vec<u8>, mode: u32) -> std::io::Result<()> {
    blocking(move || {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(&path, content).map_err(at(&path))?;
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode))
    })
    .await
}
