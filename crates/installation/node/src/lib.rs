//! Starts a node's components, on a server or an agent: the kubelet with its runtime, kube-proxy, flannel, network
//! policies, load balancers, the Ingress proxy and cluster DNS.
//!
//! [`start`] turns one [`Config`] into each component's own configuration. The components have their own crates.

pub mod addons;
mod archives;
mod cluster_config;
pub mod cluster_objects;
pub mod compose_init;
pub mod config;
mod disabled;
pub mod dns_endpoints;
mod dns_policies;
pub mod edge;
pub mod failover;
pub mod flags;
mod former_range;
pub mod images;
mod leaked_addresses;
mod lost_links;
pub mod network;
mod own_faults;
pub mod pause;
pub mod pod_logs;
pub mod readiness;
pub mod requirements;
mod resolvers;
mod runtime_classes;
pub mod runtime_flags;
mod sandboxes;
mod scraping;
mod tunnels;
pub mod usual_paths;
pub mod watchdog;
mod withdrawal;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use client::Client;
use component::Supervisor;
use component::scraping::BuiltIn;
use host::progress;
use k8s_openapi::api::core::v1::{Namespace, Node as NodeObject, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kubelet::runtime::containerd::{PodHelper, Shim};
use liveness::NodeState;
use membership::version::Running;
use pki::{Pki, Subject};
use tokio::sync::watch;
use transport::accept::Listener as _;

pub use crate::config::{ClusterConfig, Config, Node, Part};
use crate::edge::{Access, Edge};
use crate::own_faults::Checks;
use crate::usual_paths::{CNI_CONF_DIR, UsualPaths};

/// The API clients of the node's components. Each component has its own client, so that it can have its own rights.
pub struct Clients {
    pub kubelet: Client,
    pub kube_proxy: Client,
    pub flannel: Client,
    pub cluster_dns: Access,
    pub network_policy: Client,
    /// The Ingress proxy's access to the API. `None` if this node serves no Ingresses: that requires reading all
    /// Secrets, which agents may not do.
    pub ingress: Option<Access>,
    /// The client with which a server creates stand-in pods for the pods of nodes that have stopped answering their
    /// peers. `None` on an agent.
    pub failover: Option<Client>,
    /// The current API servers, to each of which an agent opens a tunnel, so that they can reach this node. `None` on a
    /// server.
    pub tunnels: Option<watch::Receiver<tunnel::Servers>>,
}

/// Tells `isopod up` and the service manager, from a background task, that startup is complete once the node `name` is
/// Ready. If flannel is disabled and no other network plugin is configured, the kubelet's first status report is
/// enough. `ready` is the value that [`start`] returns.
pub fn report_ready(settings: &Config, mut ready: watch::Receiver<bool>, name: String) {
    let configured = |mut files: std::fs::ReadDir| files.next().is_some();
    if !settings.has(Part::Flannel) && !std::fs::read_dir(CNI_CONF_DIR).is_ok_and(configured) {
        report_started(ready, format!("node {name} waits for a network plugin, as flannel is disabled"));
        return;
    }
    erased::spawn(async move {
        // Fails only when the kubelet's configuration is dropped, which means that the process is exiting.
        if ready.wait_for(|ready| *ready).await.is_ok() {
            progress::step(format!("node {name} is Ready"));
            progress::ready();
        }
    });
}

/// Tells `isopod up` and the service manager, from a background task, that startup is complete once the kubelet has
/// reported any status on `ready`. Its runtime answers by then. This is for a node that needs another program to become
/// Ready. `step` is the last line of progress that the user sees.
pub fn report_started(mut ready: watch::Receiver<bool>, step: String) {
    erased::spawn(async move {
        if ready.changed().await.is_ok() {
            progress::step(step);
            progress::ready();
        }
    });
}

/// Issues the kubelet's serving certificate if it is missing or due for renewal.
pub fn kubelet_certificate(pki: &Pki, node_name: &str, node_ips: &[IpAddr]) -> Result<()> {
    let names = [node_name.to_owned()];
    let addresses: Vec<IpAddr> = node_ips.iter().copied().chain([IpAddr::from([127, 0, 0, 1])]).collect();
    let subject = Subject {
        common_name: &format!("system:node:{node_name}"),
        organizations: &["system:nodes"],
        dns_names: &names,
        addresses: &addresses,
        server: true,
        ..Subject::default()
    };
    pki.leaf("kubelet", &subject).map(drop)
}

/// Asks the external container runtime at `endpoint` where it looks for CNI plugins and their configuration, and sets
/// those directories in flannel's `config`.
pub async fn place_for_runtime(config: &mut flannel::Config, endpoint: &str) -> Result<()> {
    let directories = cri::Cri::new(endpoint).cni_directories().await;
    let directories = directories.context("find the container runtime's CNI plugin directory")?;
    (config.cni_bin_dir, config.cni_conf_dir) = (directories.programs, directories.configuration);
    Ok(())
}

/// Converts what earlier releases have stored in the directory of a kubelet that is about to start.
pub fn migrate_kubelet_directory(config: &kubelet::Config) -> Result<()> {
    migrations::kubelet_directory::migrate(
        &config.root_dir,
        &config.pod_logs_dir,
        host::on_trial::is_on_trial(),
    )
}

/// Installs the pod helper (Isopod's containerd shim and CNI plugins in one program), and returns its path. It is
/// always installed, because pods that were started with it need it even if the flags no longer select it.
fn install_pod_helper(settings: &Config) -> std::io::Result<PathBuf> {
    // A purge deletes it with containerd's directories.
    let directories =
        [&settings.data_dir, &settings.run_dir].map(|directory| directory.join("containerd/bin"));
    embedded_helper::install(&directories)
        .inspect(|program| tracing::debug!(program = %program.display(), "installed the pod helper"))
        .inspect_err(
            |error| tracing::warn!(%error, "failed to install Isopod's shim and CNI binary, so pods start more slowly"),
        )
}

/// Starts the node's components under the supervisor `components`. The returned value becomes true once this run has
/// reported the node Ready to the API.
pub fn start(
    components: &mut Supervisor,
    settings: &Config,
    node: Node,
    clients: Clients,
) -> Result<watch::Receiver<bool>> {
    let mut config = kubelet::Config::new(&node.name, &settings.data_dir, &settings.run_dir);
    config.heartbeat = watchdog::KUBELET.clone();
    config.alone = node.alone.clone();
    let running =
        Running { version: settings.version.clone(), installed: host::on_trial::installed_release() };
    config.lease_annotations.insert(membership::version::ANNOTATION.into(), running.annotation());

    config.node_ips = node.addresses.clone();
    config.node_ips_are_detected = settings.node_ip.is_empty();
    config.external_ips = settings.components.node_external_ip.clone();
    if let Some(directory) = &settings.cluster.default_local_storage_path {
        config.local_volumes_dir = directory.clone();
    }
    config.trash_retention = settings.cluster.trash_retention;
    config.drains_endpoints = settings.cluster.failover.is_fast();
    config.eviction.ends_pressure_early = settings.cluster.failover.is_fast();

    config.container_runtime_endpoint = settings.container_runtime_endpoint.clone();
    if let Some(image) = &settings.pod_infra_container_image {
        config.containerd.sandbox_image = image.clone();
    }
    config.containerd.selinux = settings.components.selinux;
    if settings.components.selinux && !Path::new("/sys/fs/selinux/enforce").exists() {
        tracing::warn!("--selinux has no effect, as SELinux is not enabled on this host");
    }

    config.cluster_dns = settings.cluster_dns()?;
    config.cluster_domain = settings.cluster.cluster_domain.clone();
    config.cgroup_root = settings.cgroup_root.clone();
    config.containerd.has_cgroups = settings.cgroup_root != host::privileges::NO_CGROUPS;
    if settings.has(Part::ClusterDns) {
        config.labels.insert(dns_endpoints::LABEL.into(), "true".into());
    }
    config.manifest_path = settings.pod_manifest_path.clone();

    config.client_ca_file = Some(node.pki.join("ca.crt"));
    config.tls = Some((node.pki.join("kubelet.crt"), node.pki.join("kubelet.key")));
    // This process renews the node's certificates itself.
    config.rotate_certificates = true;
    config.client_certificate = node.client_certificate.clone();
    node.kubelet.apply(&mut config)?;
    config.flag_values = settings.components.kubelet_values();
    migrate_kubelet_directory(&config)?;

    let pod_helper = install_pod_helper(settings);
    config.containerd.shim = match &pod_helper {
        Ok(program) => Shim::Isopod(program.clone()),
        Err(error) => Shim::Unavailable(error.to_string()),
    };
    config.containerd.pod_helper = pod_helper
        .as_ref()
        .ok()
        .map(|path| PodHelper { path: path.clone(), content: embedded_helper::PROGRAM });
    settings.components.runtime.apply(&mut config)?;
    UsualPaths::new(&settings.data_dir, &settings.run_dir).take(&mut config, settings.has(Part::Flannel));

    let endpoint = config.container_runtime_endpoint.clone().unwrap_or_else(|| config.containerd.endpoint());
    if settings.container_runtime_endpoint.is_none() {
        // Import the sandbox image and the user's images before the first pod needs them.
        let pause = settings.pod_infra_container_image.is_none().then(pause::importer);
        let (data_dir, socket) = (settings.data_dir.clone(), images::socket(settings));
        let (archives, archives_socket) = (data_dir.clone(), socket.clone());
        let import: kubelet::RuntimeReady = Arc::new(move |endpoint: String| {
            let (pause, data_dir, socket) = (pause.clone(), data_dir.clone(), socket.clone());
            Box::pin(async move {
                if let Some(pause) = pause {
                    pause(endpoint).await?;
                }
                archives::import_new(&data_dir, &socket).await;
                Ok(())
            })
        });
        config.on_runtime_ready = Some(import);
        compose_init::import_on_demand(components, &clients.kubelet, &node.name, images::socket(settings));
        components.keep_running("images", move |shutdown| {
            archives::run(archives.clone(), archives_socket.clone(), shutdown)
        });
    }

    let resolv_conf = config.resolv_conf.clone();
    if let Some(servers) = clients.tunnels {
        tunnels::start(components, &config, servers);
    }
    let loaded = image_transfer::Node::new(images::transfer_config(&config), clients.kubelet.kube());
    config.image_source = Some(Arc::new(loaded));
    config.namespace_reader = Some(clients.network_policy.clone());
    // A purge deletes the evidence with the kubelet's directory.
    let evidence = settings.components.evidence.config(settings.data_dir.join("kubelet/evidence"));
    config.evidence = Some(evidence::Recorder::new(evidence));
    failover::start(components, settings, &node, &config, clients.kube_proxy.clone(), clients.failover);
    let ready = config.ready.subscribe();

    let mut checks = Checks::new(|state| match state {
        NodeState::ServiceRules => settings.has(Part::KubeProxy),
        NodeState::PodNetwork => settings.has(Part::Flannel),
        NodeState::Policies => settings.has(Part::NetworkPolicy),
        NodeState::Dns => settings.has(Part::ClusterDns),
        NodeState::Ingress => settings.has(Part::Ingress) && clients.ingress.is_some(),
    });
    checks.mistakes.clone_from(&settings.mistakes);
    own_faults::start(components, checks.clone(), clients.kubelet.clone(), node.name.clone());

    let scraping = scraping::Scraping {
        ports: node.metrics_ports.clone(),
        node_name: node.name.clone(),
        addresses: node.addresses.clone(),
        pod_ranges: settings.cluster.cluster_cidr.clone(),
        reader: clients.kube_proxy.clone(),
        kubelet: clients.kubelet.clone(),
    };

    let kubelet_checks = checks.clone();
    let client = clients.kubelet;
    let withdrawal = settings.cluster.failover.is_fast().then(|| withdrawal::Withdrawal {
        node_name: node.name.clone(),
        run_dir: settings.run_dir.clone(),
        kubelet: client.clone(),
        kube_proxy: clients.kube_proxy.clone(),
    });
    components.keep_running("kubelet", move |shutdown| {
        let kubelet = Box::pin(kubelet::run(config.clone(), client.clone(), shutdown.clone()));
        let checks = kubelet_checks.clone();
        let withdrawal = withdrawal.clone();
        async move {
            shutdown.run_until_cancelled(checks.published_if_on_trial()).await;
            kubelet.await?;
            if let Some(withdrawal) = withdrawal {
                withdrawal.run_if_leaving().await;
            }
            Ok(())
        }
    });

    let load_balancers = clients.kube_proxy.clone();
    if settings.has(Part::KubeProxy) {
        let client = clients.kube_proxy;
        let mut config = settings.components.kube_proxy(&settings.cluster, &node.name)?;
        config.attempts = checks.attempts(NodeState::ServiceRules);
        config.cluster_metrics = Some(node.metrics_ports.offer(BuiltIn::Proxy));
        let silent = node.liveness.subscribe();
        components.keep_running("kube-proxy", move |shutdown| {
            let proxy = kube_proxy::run_avoiding(config.clone(), silent.clone(), client.clone(), shutdown);
            config.attempts.clone().observe(Box::pin(proxy))
        });
    } else {
        disabled::keep_removed(components, "kube-proxy", kube_proxy::cleanup);
    }

    let config = flannel::Config {
        plugin_binary: pod_helper.ok(),
        attempts: checks.attempts(NodeState::PodNetwork),
        bridge_filter: checks.bridge_filter(),
        ..settings.flannel_config()?
    };
    if settings.has(Part::Flannel) {
        // A user who can open the lock of the address leases can keep pods from starting.
        atomic_file::make_private(&config.cni_state_dir).context("create the CNI directory")?;
        let state_dir = config.cni_state_dir.clone();
        components.keep_running("pod-links", {
            let state_dir = state_dir.clone();
            let endpoint = endpoint.clone();
            move |shutdown| lost_links::run(state_dir.clone(), endpoint.clone(), shutdown)
        });
        components.keep_running("pod-range", {
            let config = config.clone();
            let endpoint = endpoint.clone();
            move |shutdown| former_range::run(config.clone(), endpoint.clone(), shutdown)
        });
        components.keep_running("pod-addresses", move |shutdown| {
            leaked_addresses::run(state_dir.clone(), endpoint.clone(), shutdown)
        });

        let (client, runtime) = (clients.flannel, settings.container_runtime_endpoint.clone());
        components.keep_running("flannel", move |shutdown| {
            let (mut config, client, runtime) = (config.clone(), client.clone(), runtime.clone());
            config.attempts.clone().observe(async move {
                if let Some(endpoint) = runtime {
                    place_for_runtime(&mut config, &endpoint).await?;
                }
                Box::pin(flannel::run(config, client, shutdown)).await
            })
        });
    } else if flannel::is_set_up(&config) {
        disabled::keep_removed(components, "flannel", move || {
            let config = config.clone();
            async move { erased::spawn_blocking(move || flannel::cleanup(&config)).await? }
        });
    }

    let network_clients =
        network::Clients { network_policy: clients.network_policy, load_balancers, ingress: clients.ingress };
    network::start_on_node(components, settings, network_clients, &node, &checks)?;

    if settings.has(Part::ClusterDns) {
        start_dns(components, settings, &node, resolv_conf, clients.cluster_dns, &checks)?;
    } else {
        Edge::Dns.keep_stopped(components, &settings.run_dir);
    }

    scraping.start(components);
    Ok(ready)
}

/// `resolv_conf` is the kubelet's.
fn start_dns(
    components: &mut Supervisor,
    settings: &Config,
    node: &Node,
    resolv_conf: PathBuf,
    access: Access,
    checks: &Checks,
) -> Result<()> {
    let listen = node.addresses.iter().map(|address| SocketAddr::new(*address, addons::DNS_PORT));
    let mut config = cluster_dns::Config::new(listen.collect());
    config.cluster_domain = settings.cluster.cluster_domain.clone();
    config.resolv_conf =
        resolvers::share(components, &settings.run_dir, resolv_conf, settings.cluster_dns()?);
    config.allow_from = network::dns_clients(settings);
    start_informers_for_dns(&access.client);
    let keeper =
        Edge::Dns.keep_running(components, settings, node, &config, &[addons::DNS_PORT], access, checks)?;

    // The confined process cannot open a port by itself, and does not know the Services' selectors.
    let port = node.metrics_ports.offer(BuiltIn::Dns);
    components.keep_running("dns-metrics", move |shutdown| {
        let (listener, keeper) = (port.listener(None), keeper.clone());
        async move {
            while let Some(scrape) = shutdown.run_until_cancelled(listener.next()).await {
                keeper.pass(scrape?.into_std()?);
            }
            Ok(())
        }
    });
    Ok(())
}

/// Starts the informers of the resources that cluster DNS shares with other components. On an agent, the DNS process
/// gets the informers' events, and would open its own watches if it asked before the informers run.
fn start_informers_for_dns(client: &Client) {
    client.informer::<Service>();
    client.informer::<EndpointSlice>();
    client.informer::<Namespace>();
    client.informer::<NodeObject>();
}
