//! The kubelet: keeps the pods of one node running through a CRI runtime, and reports their status to the API.
//!
//! One worker per pod ([`pod::worker`]) observes the runtime, plans ([`pod::plan`], pure), executes, and reports the
//! pod's status ([`pod::status`], pure). Workers sleep until something happens: a pod update from the API or a
//! manifest, a runtime event, a probe result, or a timer.

pub mod alignment;
mod allocation;
mod api_error;
pub mod cgroup;
pub mod config;
pub mod cri;
pub mod csi;
mod dbus;
pub mod devices;
mod directories;
pub mod dra;
pub mod events;
pub mod files;
pub mod grpc;
pub mod image_access;
mod images;
mod kernel;
mod kubelet;
mod logind;
mod metrics;
pub mod mount_table;
mod net;
mod node;
mod outage;
pub mod plugins;
mod pod;
pub mod pod_logs;
pub mod pod_resources;
mod pods;
mod probes;
pub mod quantity;
mod registry_credentials;
pub mod runtime;
mod server;
mod slices;
mod sources;
mod status_patch;
mod swap;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use client::{Client, Selection};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use component::inotify;
pub use config::{Config, Flags, RuntimeReady};
pub use volumes::in_memory::remove_from_disk as remove_secrets_from_disk;

use crate::kubelet::Kubelet;

/// Runs a kubelet until `shutdown`. Pods keep running, and the next kubelet adopts them.
pub async fn run(mut config: Config, client: Client, shutdown: CancellationToken) -> Result<()> {
    config.check()?;
    directories::prepare(&config)?;
    let endpoint = match &config.container_runtime_endpoint {
        Some(endpoint) => endpoint.clone(),
        None => {
            config.containerd.systemd_cgroup = config.systemd_cgroup;
            config.containerd.ensure().await?;
            config.containerd.endpoint()
        }
    };
    let metrics = metrics::Metrics::default();
    let cri = cri::Cri::new(&endpoint).counted(metrics.runtime.clone());
    let version = wait_for_runtime(&cri, &endpoint, &shutdown).await?;
    if config.container_runtime_endpoint.is_some() {
        // If the kubelet's and the runtime's cgroup drivers differed, limits would be ignored or containers fail to start.
        if let Some(systemd) = cri.systemd_cgroup().await
            && systemd != config.systemd_cgroup
        {
            let driver = if systemd { "systemd" } else { "cgroupfs" };
            tracing::info!(driver, "using the cgroup driver of the container runtime");
            config.systemd_cgroup = systemd;
        }
    }
    // Image import is specific to containerd. Other runtimes must provide their own images.
    if let Some(ready) = config.on_runtime_ready.clone().filter(|_| version.runtime_name == "containerd") {
        match ready(endpoint.clone()).await {
            Err(error) if config.container_runtime_endpoint.is_some() => {
                tracing::warn!(error = format!("{error:#}"), "no images were given to the container runtime");
            }
            result => result.context("preparing the container runtime")?,
        }
    }
    let machine = node::machine::Machine::detect(&config)?;
    if config.node_ips.is_empty() {
        config.node_ips = node::machine::default_addresses();
    }
    // Paths below it are compared with the mount table, in which symbolic links are resolved.
    config.root_dir = config.root_dir.canonicalize().context("resolving the root directory")?;
    let mut cgroups =
        cgroup::Cgroups::detect(config.systemd_cgroup, &config.cgroup_root, machine.memory_bytes as i64);
    cgroups.pids_max = config.pod_pids_limit;
    cgroups.cpu_quota = config.cpu_cfs_quota;
    cgroups.static_cpus = config.alignment.static_cpus;
    let (cpu, memory) = machine.for_pods(&config);
    cgroups.prepare(cpu, Some(memory).filter(|memory| *memory > 0 && config.enforce_pods_allocatable));
    cgroups.hugepage_sizes =
        machine.hugepages.iter().filter(|(_, bytes)| *bytes > 0).map(|(kb, _)| *kb as i64 * 1024).collect();
    cgroups.detect_swap(config.swap_behavior);
    let image_dir =
        cri.image_fs_info().await.ok().and_then(|i| i.image_filesystems.into_iter().next()?.fs_id);
    let image_dir = image_dir.map(|f| f.mountpoint).filter(|path| std::path::Path::new(path).exists());
    let credential_plugins = match &config.image_credential_provider {
        Some((file, directory)) => registry_credentials::Plugins::read(file, directory)?,
        None => Default::default(),
    };
    let image_access = image_access::ImageAccess::open(&config.root_dir, config.image_access.clone())?;
    if image_access.has_interrupted_pulls()
        && let Ok(present) = cri.list_images().await
    {
        image_access.settle_interrupted_pulls(&present);
    }
    remove_secrets_of_stopped_pods(&cri, &config.root_dir).await;
    let events = client.recorder("kubelet", config.node_name.clone());
    let own_node = Selection::all().with_fields(format!("metadata.name={}", config.node_name));
    let kubelet = Arc::new(Kubelet {
        host_ips: config.node_ips.iter().map(ToString::to_string).collect(),
        images: images::Images::new(
            cri.clone(),
            events.clone(),
            image_access,
            if config.serialize_image_pulls { 1 } else { config.max_parallel_image_pulls as usize },
        ),
        objects: volumes::objects::Objects::new(client.clone()),
        pods: pods::Pods::default(),
        csi: csi::Csi::new(&config.root_dir),
        devices: devices::Devices::new(&config.root_dir),
        allocation: Default::default(),
        alignment: alignment::Alignment::start(&config)?,
        dra: dra::Dra::new(&config.root_dir),
        services: client.informer::<Service>(),
        node: client.informer_selected::<Node>(own_node),
        runtime_name: version.runtime_name,
        runtime_version: version.runtime_version,
        started_at: jiff::Timestamp::now(),
        metrics,
        usages: Default::default(),
        burstable_milli_cpu: Default::default(),
        outage: Default::default(),
        credential_plugins,
        image_dir: image_dir.map_or_else(|| config.containerd.root.clone(), Into::into),
        rates: Default::default(),
        going_down: Default::default(),
        mirror_lost: tokio::sync::watch::Sender::new(()),
        shutdown: shutdown.clone(),
        tasks: TaskTracker::new(),
        pressure: Default::default(),
        node_changed: tokio::sync::Notify::new(),
        config,
        cri,
        client,
        events,
        cgroups,
        machine,
    });
    let tasks = kubelet.tasks.clone();
    let own = |f: fn(Arc<Kubelet>) -> futures::future::BoxFuture<'static, ()>| {
        tasks.spawn(f(kubelet.clone()));
    };
    // First, so that a node whose server cannot start does not become Ready.
    server::start(&kubelet)?;
    own(|k| Box::pin(node::run(k)));
    if let Some(address) = kubelet.config.healthz {
        own_health(&kubelet, address).await;
    }
    own(|k| Box::pin(plugins::run(k)));
    csi::staging::release_all(&kubelet);
    own(|k| Box::pin(csi::limits::run(k)));
    own(|k| Box::pin(devices::registration::run(k)));
    own(|k| Box::pin(pod_resources::run(k)));
    own(|k| Box::pin(alignment::run(k)));
    // Drivers register again and republish their slices.
    own(|k| Box::pin(async move { dra::registration::delete_slices(&k, None).await }));
    own(|k| Box::pin(runtime_events(k)));
    own(|k| Box::pin(sources::run(k)));
    own(|k| Box::pin(node::eviction::run(k)));
    own(|k| Box::pin(node::gc::run(k)));
    own(|k| Box::pin(node::shutdown::run(k)));
    shutdown.cancelled().await;
    tasks.close();
    if tokio::time::timeout(Duration::from_secs(5), tasks.wait()).await.is_err() {
        tracing::warn!("some of the kubelet's tasks did not end in time");
    }
    Ok(())
}

async fn remove_secrets_of_stopped_pods(cri: &cri::Cri, root: &std::path::Path) {
    let removed = async {
        let containers = cri.list_containers(None).await?;
        let running = containers.iter().filter(|c| c.state() == cri::api::ContainerState::Running);
        let running: Vec<&String> = running.filter_map(|c| c.labels.get(cri::POD_UID_LABEL)).collect();
        anyhow::Ok(remove_secrets_from_disk(root, |uid| running.iter().any(|other| *other == uid))?)
    };
    if let Err(error) = removed.await {
        tracing::warn!(%error, "failed to look for secrets on the disk and delete them");
    }
}

/// Serves healthz on a separate address, over plain HTTP without authentication. Node provisioning tools wait for it.
async fn own_health(kubelet: &Arc<Kubelet>, address: std::net::SocketAddr) {
    use component::plain::{self, Answer};
    let listener = match plain::bind(address).await {
        Ok(listener) => listener,
        // Most likely another kubelet on the same machine holds the port.
        Err(error) => return tracing::warn!(%error, "the kubelet's health is not served"),
    };
    let handler: plain::Handler = Arc::new(|path| match path {
        "/healthz" | "/livez" | "/readyz" | "/healthz/ping" | "/healthz/log" | "/healthz/syncloop" => {
            Answer::text(200, "ok")
        }
        _ => Answer::text(404, "404 page not found\n"),
    });
    kubelet.tasks.spawn(plain::serve(listener, handler, kubelet.shutdown.clone()));
}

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

/// Passes the runtime's events to the workers of their pods.
async fn runtime_events(kubelet: Arc<Kubelet>) {
    let notified = kubelet.clone();
    cri::events::follow(kubelet.cri.clone(), kubelet.shutdown.clone(), move |event| match event {
        cri::events::Event::Changed(id) => notified.pods.ended(id),
        // The node status loop checks whether the runtime has exited, and restarts it.
        cri::events::Event::Interrupted => notified.node_changed.notify_one(),
        cri::events::Event::Relist => {
            for pod in notified.pods.list() {
                pod.observe_again();
            }
            notified.node_changed.notify_one();
        }
    })
    .await;
}

/// An informer for the pods bound to a node, which are all that its kubelet may read.
fn pods_of(client: &Client, node: &str) -> client::Informer<Pod> {
    client.informer_selected::<Pod>(Selection::all().with_fields(format!("spec.nodeName={node}")))
}
