//! The kubelet: keeps the pods of one node running through a CRI runtime, and reports their status to the API.
//!
//! Only this file knows all the modules below, and it hands each one its dependencies. A module imports only the
//! modules before it in this list:
//!
//! - `host`: files, mounts, sockets and tasks
//! - `model`, `metrics`: the types and metrics about pods and the node that all modules share
//! - `plugins`: registration of CSI, DRA and device plugins
//! - `runtime`: containerd, containers, images and logs
//! - `resources`: cgroups, CPUs, memory, devices and claims
//! - `volumes`: volume types and CSI
//! - `config`: flags and the configuration file
//! - `pod`: one worker per pod observes the runtime, plans, executes, and reports the pod's status. It sleeps until
//!   something happens: a pod update from the API or a manifest, a runtime event, a probe result, or a timer.
//! - `node`: the Node object, eviction, garbage collection and shutdown
//! - `server`: the kubelet API
//!
//! Two parts are crates of their own, because tools use them too: `cri` is the runtime's client, and `image-sources`
//! has image names, registries and logins.
//!
//! # Pods
//!
//! A worker's modules `plan`, `state` and `status` are pure. The worker acts on the resources that are allocated to
//! the pod. After a resize, the spec's new resources replace them once `pod::resize_admission` accepts the resize.
//! `pod::starts` completes the runtime calls that must not be cancelled. No container starts while the pod's cgroup
//! holds a container that the runtime has lost track of (`pod::forgotten`). A postStart hook is an action of its own,
//! which the next kubelet repeats if it has not ended (`pod::post_start`).
//!
//! The first container of a member of a group (see `pod-options`) has the opposite of the usual lifetimes: its writable
//! layer outlasts the pod (`pod::own_files`), and its tmpfs mounts last for one run (`pod::tmpfs`).
//!
//! On a small machine (`config::small_machine`), `resources::memory_limits` limits each pod to the memory that the
//! machine can spare.
//!
//! # The runtime
//!
//! Unless it is given an endpoint, the kubelet starts its own containerd. `containerd/config` configures containerd
//! from the installed runtimes, drop-in files and `registries.yaml`. `containerd/choice` checks the shim and the OCI
//! runtime by running a test pod (`trial`). `exits` corrects lost exit codes from the shim's records. `runtime/layers`
//! syncs unpacked image layers to the disk, and then labels them as synced. After a boot it discards the layers without
//! that label, which are then unpacked again.
//!
//! # Volumes
//!
//! Each kind of volume has a `VolumeType`, listed in `types`, and mounts through `Mounter`, which tests replace.
//! `local_path` manages the directories of the default StorageClass: it checks them before a deletion, and keeps the
//! deleted directories in a `trash`.
//!
//! `host::bounded` makes the calls that a dead mount could block. `plugins::host_view` keeps the links that the host
//! sees in `/var/lib/kubelet`. `runtime::anonymous_volumes` takes an image's `VOLUME` out of a container's OCI spec
//! where it would hide one of the pod's volumes, and saves the files of containers that were started with the `VOLUME`
//! in their spec.
//!
//! # Invariants
//!
//! - Nothing polls the API, and only `server::route` parses a request.
//! - A call that creates or starts something in the runtime is never cancelled. A worker observes the runtime again
//!   before each plan.
//! - A pod's volumes are refreshed until its containers have ended, but never while a container is being created or
//!   started.
//! - The only recursive deletion, `mounts::remove_tree`, stops at mount points.
//! - Every file is synced, discarded at the next boot, or rebuilt. So a power cut cannot keep a pod from starting or
//!   ending.
//! - `memory_limits` never sets a limit below the memory that a pod requests or uses.

pub mod config;
mod host;
mod metrics;
mod model;
mod node;
pub mod plugins;
mod pod;
mod resources;
pub mod runtime;
mod server;
#[cfg(test)]
mod simulation;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use client::{Client, Selection};
use image_sources::DockerConfig;
use image_sources::access::ImageAccess;
use k8s_openapi::api::core::v1::{Node, Service};
use tokio_util::sync::CancellationToken;

pub use component::inotify;
pub use config::{Config, Flags, RuntimeReady};
pub use host::bounded;
pub use host::heartbeat::Heartbeat;
pub use image_sources::access::Policy as ImageAccessPolicy;
pub use image_sources::{ImageSource, Provided};
pub use model::sysctls::refusal as sysctl_refusal;
pub use node::trial;
pub use plugins::grpc;
pub use plugins::host_view;
pub use resources::{devices, dra, pod_resources};
pub use runtime::pod_logs;
pub use server::pods_api;

pub use self::metrics::KubeletCertificate;
pub use volume_copy::worker as copy_worker;

use crate::host::tasks::Tasks;
use crate::model::node::NodeState;
use crate::model::outage::Outage;
use crate::model::pods::Pods;
use crate::node::machine::Machine;
use crate::plugins::{Handler, PluginPaths};
use crate::resources::alignment::{self, Alignment, Reserved};
use crate::resources::cgroup::Cgroups;
use crate::resources::memory_limits::MemoryLimits;
use crate::runtime::RuntimeInfo;
use crate::runtime::images::{Images, credentials};
use crate::volumes::csi::{self, Csi};
use crate::volumes::local_path::Roots;

/// Runs a kubelet until `shutdown` is cancelled. Its pods keep running afterwards, and the next kubelet adopts them.
pub async fn run(mut config: Config, client: Client, shutdown: CancellationToken) -> Result<()> {
    if config::small_machine::memory().is_some() {
        config::small_machine::adapt(&mut config);
    }
    resources::oom_score::set_own(config.oom_score_adj);
    run_with(Handles::default(), config, client, shutdown).await
}

/// The stand-ins that a simulation supplies for the runtime, the cgroups and the mounts. By default, the kubelet uses
/// the real machine.
#[derive(Default)]
struct Handles {
    cri: Option<cri::Cri>,
    cgroups: Option<Cgroups>,
    mounter: volumes::mounter::Mounter,
}

/// Prepares the runtime and the machine, starts all of the kubelet's tasks, and stops them at `shutdown`.
async fn run_with(
    handles: Handles,
    mut config: Config,
    client: Client,
    shutdown: CancellationToken,
) -> Result<()> {
    config.check()?;
    node::eviction::make_room(&config.root_dir);
    node::directories::prepare(&config)?;
    if let Err(error) = config::registration::record(&config) {
        tracing::warn!(%error, "failed to record the node's labels and taints");
    }

    let is_simulated = handles.cri.is_some();
    let runs_containerd = config.container_runtime_endpoint.is_none() && !is_simulated;
    let endpoint = match &config.container_runtime_endpoint {
        Some(endpoint) => endpoint.clone(),
        None => {
            config.containerd.systemd_cgroup = config.systemd_cgroup;
            if runs_containerd {
                config.containerd.presume_choice();
                config.containerd.ensure().await?;
                config.containerd.load_apparmor_profile().await;
            }
            config.containerd.endpoint()
        }
    };

    let metrics = metrics::Metrics::default();
    let cri = handles.cri.unwrap_or_else(|| cri::Cri::new(&endpoint));
    let calls = metrics.runtime.clone();
    let cri = cri.counted(move |method, took, failed| calls.ended(method, took, failed));
    let cri = cri.with_timeout(config.runtime_request_timeout);
    let version = wait_for_runtime(&cri, &endpoint, &shutdown).await?;
    if config.container_runtime_endpoint.is_some() {
        // If the kubelet's and the runtime's cgroup drivers differed, limits would be ignored, or containers would fail
        // to start.
        if let Some(systemd) = cri.systemd_cgroup().await
            && systemd != config.systemd_cgroup
        {
            let driver = if systemd { "systemd" } else { "cgroupfs" };
            tracing::info!(driver, "using the cgroup driver of the container runtime");
            config.systemd_cgroup = systemd;
        }
    }

    let layers = match runs_containerd {
        true => Some(Arc::new(runtime::layers::Layers::open(&config.containerd, &cri).await)),
        false => None,
    };
    if version.runtime_name == "containerd" {
        runtime::kept_files::detach_all(&cri).await;
    }
    // Image import is specific to containerd. Other runtimes must provide their own images.
    if let Some(ready) = config.on_runtime_ready.clone().filter(|_| version.runtime_name == "containerd") {
        match ready(endpoint.clone()).await {
            Err(error) if config.container_runtime_endpoint.is_some() => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    %endpoint,
                    "failed to import images into the container runtime"
                );
            }
            result => result.context("preparing the container runtime")?,
        }
    }

    let machine = Machine::detect(&config)?;
    // Paths below the root directory are compared with the mount table, in which symbolic links are resolved.
    config.root_dir = config.root_dir.canonicalize().context("resolving the root directory")?;
    let cgroups = handles.cgroups.unwrap_or_else(|| prepare_cgroups(&config, &machine));
    if runs_containerd {
        let parent = cgroups.trials();
        let choice = Box::pin(config.containerd.choose(&cri, &parent));
        let Some(chosen) = shutdown.run_until_cancelled(choice).await else { return Ok(()) };
        chosen?;
    }

    let runtime = RuntimeInfo {
        name: version.runtime_name,
        version: version.runtime_version.clone().into(),
        image_dir: image_dir(&cri, &config).await,
        layer_sizes: Default::default(),
    };
    let cgroups = cgroups.counted(metrics.cgroup_calls());
    let events = client.recorder("kubelet", config.node_name.clone());
    let mut images =
        open_images(&config, &cri, &events).await?.for_runtime(&runtime.name, &version.runtime_version);
    images.layers = layers.clone();
    images.private_ca = config.container_runtime_endpoint.is_none().then(|| {
        runtime::images::private_ca::PrivateCa::new(&client, config.containerd.registry_dir.clone())
    });
    if !is_simulated {
        images.docker_config = DockerConfig::of_node(&config.root_dir);
    }
    images.source = config.image_source.clone();

    let tasks = Tasks::new(shutdown);
    let node_informer = client.informer_selected::<Node>(
        Selection::all().with_fields(format!("metadata.name={}", config.node_name)),
    );
    let node = Arc::new(NodeState {
        name: config.node_name.clone(),
        with_provider: config.external_cloud_provider.then(|| node_informer.clone()),
        own_ips: host::machine::node_addresses(&config.node_ips).iter().map(ToString::to_string).collect(),
        allocatable: machine.allocatable(&config),
        ..NodeState::default()
    });
    let (config, metrics, runtime, images) =
        (Arc::new(config), Arc::new(metrics), Arc::new(runtime), Arc::new(images));
    let (pods, outage) = (Arc::new(Pods::default()), Arc::new(Outage::default()));

    let paths = PluginPaths { root: config.root_dir.clone() };
    let reserved = Reserved {
        system: &config.system_reserved,
        kube: &config.kube_reserved,
        eviction_hard: &config.eviction_hard,
    };
    let alignment = Alignment::start(config.root_dir.clone(), config.alignment.clone(), &reserved)?;
    let memory_limits = config.limits_pods_to_spare_memory.then(|| {
        let (_, total_limit) = machine.for_pods(&config);
        Arc::new(MemoryLimits::new(cgroups.clone(), pods.clone(), total_limit.unsigned_abs()))
    });
    let mut resources = resources::Managers::new(&config.root_dir, cgroups.clone(), alignment, pods.clone())?;
    resources.memory_limits = memory_limits.clone();
    let resources = Arc::new(resources);
    let (devices, dra) = (resources.devices.clone(), resources.dra.clone());

    let mounter = handles.mounter;
    let volume_roots =
        Arc::new(Roots::open(config.local_volumes_dir.clone(), config.trash_retention, &config.root_dir));
    let csi = Arc::new(Csi::new(
        paths.clone(),
        mounter.clone(),
        client.clone(),
        events.clone(),
        metrics.clone(),
        node.clone(),
        pods.clone(),
        tasks.clone(),
    ));

    // Builds a module's dependencies. The fields before `;` are clones of the local variables with the same names, and
    // the fields after it belong to that module alone.
    macro_rules! dependencies {
        ($part:path { $($shared:ident),* $(; $($own:ident: $value:expr),*)? }) => {{
            type Part = $part;
            Arc::new(Part { $($shared: $shared.clone(),)* $($($own: $value),*)? })
        }};
    }
    let volumes = dependencies!(volumes::Dependencies {
        paths, mounter, client, events, metrics, node, pods, cri, runtime, images, csi, volume_roots;
        objects: volumes::objects::Objects::new(client.clone()), usages: Default::default(),
        sole_users: Default::default(), trust_bundles: Default::default(), pod_certificates: Default::default(),
        awaited_paths_dir: config.awaited_paths_dir.clone()
    });
    let workers = dependencies!(pod::Dependencies {
        config, client, outage, events, metrics, node_informer, node, pods, cri, runtime, images, resources, volumes, tasks;
        services: client.informer::<Service>(), mirror_lost: tokio::sync::watch::Sender::new(()),
        leftovers: Arc::default(), own_files: Default::default()
    });
    let status = dependencies!(node::StatusDependencies {
        config,
        client,
        outage,
        events,
        node_informer,
        node,
        machine,
        cri,
        runtime,
        devices,
        csi,
        tasks
    });
    let reclaim = dependencies!(node::ReclaimDependencies {
        config, events, metrics, node, machine, pods, cri, runtime, images, cgroups, volume_roots, tasks;
        started_at: host::clock::now(), images_in_use: Default::default(), compressing_logs: Default::default()
    });
    let api = dependencies!(server::Dependencies {
        config, client, metrics, node, machine, pods, cri, runtime, cgroups, volumes, tasks;
        rates: Default::default(), started_at: jiff::Timestamp::now()
    });

    let device_plugins =
        dependencies!(devices::registration::Registrar { devices, pods, node, paths, tasks });
    let dra_drivers = dependencies!(dra::registration::Registrar { dra, client, pods, node, paths, tasks });
    let handlers = plugins::Handlers::from([
        ("CSIPlugin", csi.clone() as Arc<dyn Handler>),
        ("DevicePlugin", device_plugins.clone() as Arc<dyn Handler>),
        ("DRAPlugin", dra_drivers.clone() as Arc<dyn Handler>),
    ]);

    let shutdown = || tasks.shutdown.clone();
    // The kubelet API starts first, so that the node does not become Ready if the API cannot start.
    server::start(&api)?;
    tasks.spawn(node::run(status));

    if let Some(address) = config.healthz {
        serve_healthz(&tasks, address, config.heartbeat.clone()).await;
    }
    tasks.spawn(plugins::run(paths, handlers, shutdown()));
    if let Some(layers) = layers {
        tasks.spawn(layers.keep_synced(shutdown()));
    }
    csi::staging::release_all(&csi);
    tasks.spawn(csi::limits::run(csi));
    tasks.spawn(devices::registration::run(device_plugins));
    tasks.spawn(pod_resources::run(config.root_dir.clone(), resources.clone(), shutdown()));
    if config.feature_gates.is_on("PodsAPI") {
        tasks.spawn(pods_api::run(config.root_dir.clone(), pods.clone(), resources.clone(), shutdown()));
    }
    let (all_pods, own_cri, stop) = (pods.clone(), cri.clone(), shutdown());
    tasks.spawn(async move { alignment::run(&resources.alignment, &all_pods, &own_cri, &stop).await });
    // The node's ResourceSlices can go: DRA drivers register again and republish them.
    tasks.spawn(async move { dra::registration::delete_slices(&dra_drivers, None).await });
    if let Some(limits) = memory_limits.clone() {
        tasks.spawn(limits.run(shutdown()));
    }

    tasks.spawn(forward_runtime_events(cri, pods, node, memory_limits, shutdown()));
    tasks.spawn(pod::sources::run(workers.clone()));
    tasks.spawn(pod::arrivals::run(workers.clone()));
    tasks.spawn(node::eviction::run(reclaim.clone()));
    tasks.spawn(node::eviction::trash::run(reclaim.clone()));
    tasks.spawn(node::gc::run(reclaim));
    tasks.spawn(node::shutdown::run(workers));

    tasks.shutdown.cancelled().await;
    if tokio::time::timeout(Duration::from_secs(5), tasks.ended()).await.is_err() {
        tracing::warn!("timed out waiting for the kubelet's tasks to stop; shutting down anyway");
    }
    Ok(())
}

/// Finds an existing directory on the disk where the runtime keeps its images, for measuring that disk. If the runtime
/// names none, this is the managed containerd's root, or else the kubelet's own directory. If the directory did not
/// exist, pods would be evicted before any image is removed, and regardless of the size of their layers.
async fn image_dir(cri: &cri::Cri, config: &Config) -> std::path::PathBuf {
    let mut answer = cri.image_fs_info().await;
    for _ in 0..4 {
        if matches!(answer, Err(cri::CriError::Unavailable(_) | cri::CriError::Failed(_))) {
            tokio::time::sleep(Duration::from_secs(2)).await;
            answer = cri.image_fs_info().await;
        }
    }

    let file_system = answer.ok().and_then(|info| info.image_filesystems.into_iter().next()?.fs_id);
    match file_system.map(|id| std::path::PathBuf::from(id.mountpoint)).filter(|path| path.exists()) {
        Some(path) => path,
        None if config.container_runtime_endpoint.is_none() => config.containerd.root.clone(),
        None => {
            tracing::warn!(
                path = %config.root_dir.display(),
                "the container runtime did not report its image filesystem; assuming the kubelet's filesystem"
            );
            config.root_dir.clone()
        }
    }
}

/// Detects the machine's cgroups, applies the settings to them, and prepares the parent cgroup of all pods.
fn prepare_cgroups(config: &Config, machine: &Machine) -> Cgroups {
    if !config.containerd.has_cgroups {
        tracing::warn!(
            "this node has no cgroups, so its pods' limits do not hold, and their usage is not measured"
        );
        return Cgroups::absent(machine.memory_bytes as i64);
    }

    let mut cgroups =
        Cgroups::detect(config.systemd_cgroup, &config.cgroup_root, machine.memory_bytes as i64);
    cgroups.pids_max = config.pod_pids_limit;
    cgroups.cpu_quota = config.cpu_cfs_quota;
    cgroups.single_process_oom_kill = config.single_process_oom_kill;
    cgroups.static_cpus = config.alignment.static_cpus && !config.alignment.quota_with_exclusive_cpus;
    cgroups.pids_total = node::machine::pids_for_pods(config);

    let (cpu, memory) = machine.for_pods(config);
    cgroups.prepare(cpu, Some(memory).filter(|memory| *memory > 0 && config.enforce_pods_allocatable));
    cgroups.hugepage_sizes =
        machine.hugepages.iter().filter(|(_, bytes)| *bytes > 0).map(|(kb, _)| *kb as i64 * 1024).collect();
    cgroups.memory_qos = config.memory_qos;
    cgroups.memory_allocatable =
        model::quantity::of(Some(&machine.allocatable(config)), "memory").unwrap_or(memory);
    if config.memory_qos.is_used() && !cgroups.v2 {
        tracing::warn!(
            "memoryThrottlingFactor and memoryReservationPolicy have no effect: they need cgroup v2"
        );
    }

    cgroups.detect_swap(config.swap_behavior);
    for path in [&config.root_dir, &config.containerd.root] {
        if let Err(error) = cgroups.count_disk_io(path) {
            tracing::debug!(%error, "pods' disk I/O may not be counted");
        }
    }
    cgroups
}

/// Creates the image puller, with the credential provider plugins and the records of earlier pulls.
async fn open_images(config: &Config, cri: &cri::Cri, events: &client::EventRecorder) -> Result<Images> {
    let plugins = match &config.image_credential_provider {
        Some((file, directory)) => credentials::Plugins::read(file, directory)?,
        None => Default::default(),
    };
    let access = ImageAccess::open(&config.root_dir, config.image_access.clone())?;
    if access.has_interrupted_pulls()
        && let Ok(present) = cri.list_images().await
    {
        access.settle_interrupted_pulls(&present);
    }
    let pulls_max = if config.serialize_image_pulls { 1 } else { config.max_parallel_image_pulls as usize };
    Ok(Images::new(cri.clone(), events.clone(), plugins, access, pulls_max))
}

/// Serves `/healthz` on a separate address, over plain HTTP without authentication. Node provisioning tools wait for
/// it. A failure to listen is only logged.
async fn serve_healthz(tasks: &Tasks, address: std::net::SocketAddr, heartbeat: Heartbeat) {
    use component::plain::{self, Answer};
    let listener = match plain::bind(address).await {
        Ok(listener) => listener,
        // Most likely another kubelet on the same machine holds the port.
        Err(error) => {
            return tracing::warn!(
                %address,
                %error,
                "failed to listen on the kubelet's healthz address; continuing without it"
            );
        }
    };

    let handler: plain::Handler = Arc::new(move |path| match path {
        "/healthz" | "/livez" | "/readyz" | "/healthz/ping" | "/healthz/log" | "/healthz/syncloop" => {
            heartbeat.failure(path).map_or_else(|| Answer::text(200, "ok"), |why| Answer::text(500, why))
        }
        _ => Answer::text(404, "404 page not found\n"),
    });
    tasks.spawn(plain::serve(listener, handler, tasks.shutdown.clone()));
}

/// Asks the runtime for its version until it answers, and returns the answer. Fails only at `shutdown`.
async fn wait_for_runtime(
    cri: &cri::Cri,
    endpoint: &str,
    shutdown: &CancellationToken,
) -> Result<cri::api::VersionResponse> {
    let mut reported = false;
    loop {
        match cri.version().await {
            Ok(version) => return Ok(version),
            Err(error) if !reported => {
                reported = true;
                tracing::warn!(endpoint, %error, "waiting for the container runtime");
            }
            Err(_) => {}
        }
        tokio::select! {
            _ = shutdown.cancelled() => anyhow::bail!("stopped while waiting for the container runtime"),
            _ = tokio::time::sleep(Duration::from_millis(500)) => {}
        }
    }
}

/// Passes the runtime's events, such as a container's exit, to the workers of the affected pods, until `shutdown`.
async fn forward_runtime_events(
    cri: cri::Cri,
    pods: Arc<Pods>,
    node: Arc<NodeState>,
    memory_limits: Option<Arc<MemoryLimits>>,
    shutdown: CancellationToken,
) {
    cri::events::follow(cri, shutdown, move |event| match event {
        cri::events::Event::Changed(id) => {
            pods.ended(id);
            if let Some(limits) = &memory_limits {
                limits.changed.notify_one();
            }
        }
        // The node status loop checks whether the runtime has exited, and restarts it.
        cri::events::Event::Interrupted => node.changed.notify_one(),
        cri::events::Event::Relist => {
            for pod in pods.list() {
                pod.observe_again();
            }
            node.changed.notify_one();
        }
    })
    .await;
}
