//! Runs a single component standalone, with upstream's name and main flags, against any API server over HTTPS.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use agent::kubelet_certificates;
use anyhow::{Context, Result};
use clap::Subcommand;
use host::heap;
use host::process::shutdown_on_signal;

use crate::cli::api_connection::{Connection, connect};
use crate::server::apiserver;
use crate::settings::FlagValues;

#[derive(Debug, Subcommand)]
pub enum Component {
    /// Run a standalone API server against any etcd v3
    KubeApiserver(Box<kube_apiserver::Flags>),
    /// Run a standalone etcd-compatible store, or manage its snapshots
    #[command(args_conflicts_with_subcommands = true)]
    Etcd {
        #[command(flatten)]
        flags: Box<etcd::flags::Flags>,
        #[command(subcommand)]
        tool: Option<etcd::tools::Tool>,
    },
    /// Run a standalone controller manager
    KubeControllerManager(Box<kube_controller_manager::Flags>),
    /// Run a standalone scheduler
    KubeScheduler(Box<kube_scheduler::Flags>),
    /// Run a standalone kubelet
    Kubelet {
        #[command(flatten)]
        flags: Box<kubelet::Flags>,
        /// Directory for the managed containerd and its images, and for volumes unless --root-dir is set
        #[arg(long, default_value = "/var/lib/isopod", env = "ISOPOD_DATA_DIR")]
        data_dir: PathBuf,
        /// Directory for the managed containerd's sockets
        #[arg(long, default_value = "/run/isopod", env = "ISOPOD_RUN_DIR")]
        run_dir: PathBuf,
        /// How long to keep deleted volumes of the class local-path; 0 turns the trash off
        #[arg(long, default_value = "3d", value_name = "DURATION", value_parser = crate::settings::trash_retention)]
        trash_retention: std::time::Duration,
    },
    /// Run a standalone kube-proxy
    KubeProxy(Box<kube_proxy::Flags>),
    /// Run a standalone flannel (pod network)
    Flannel(Box<flannel::Flags>),
    /// Run a standalone cluster DNS server
    ClusterDns(Box<cluster_dns::Flags>),
}

/// Runs a component until it gets a termination signal. `flag_values` are those of its command line.
pub async fn run(component: Component, flag_values: FlagValues) -> Result<()> {
    let shutdown = shutdown_on_signal()?;
    erased::spawn(heap::release_when_idle(shutdown.clone()));
    match component {
        Component::KubeApiserver(flags) => Box::pin(apiserver::run(&flags, flag_values, shutdown)).await,
        Component::Etcd { tool: Some(tool), .. } => etcd::tools::run(tool).await,
        Component::Etcd { flags, tool: None } => {
            let (config, peering) = flags.member()?;
            Box::pin(etcd::server::run_member(config, peering, shutdown)).await
        }
        Component::KubeControllerManager(flags) => {
            let connection = Connection::find(flags.kubeconfig.as_deref(), flags.master.as_deref())?;
            let client = connection.client("kube-controller-manager").await?;
            let mut config = kube_controller_manager::Config::from((*flags).clone());
            if flags.use_service_account_credentials {
                let accounts = connection.service_accounts(client.clone()).await?;
                let own = client.clone();
                let credentials = move |account: &str| {
                    accounts.client(account).unwrap_or_else(|error| {
                        tracing::error!(account, %error, "failed to create a client for a controller's service account; the controller uses the controller manager's identity");
                        own.clone()
                    })
                };
                config.credentials = Some(kube_controller_manager::Credentials(Arc::new(credentials)));
            }
            Box::pin(kube_controller_manager::run(config, client, shutdown)).await
        }
        Component::KubeScheduler(flags) => {
            let configuration = flags.configuration()?;
            if let Some(path) = &flags.write_config_to {
                // Not atomically: the path is often /dev/stdout.
                let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
                let text = apimachinery::codec::yaml::write(&configuration.file);
                let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
                return written.with_context(|| format!("--write-config-to {}", path.display()));
            }
            let connection = Connection::find(configuration.kubeconfig.as_deref(), flags.master.as_deref())?;
            let client = connection.client("kube-scheduler").await?;
            Box::pin(kube_scheduler::run_configured(configuration, client, shutdown)).await
        }
        Component::Kubelet { flags, data_dir, run_dir, trash_retention } => {
            let mut config = kubelet::Config::new(host_name()?, data_dir, run_dir);
            config.heartbeat = node::watchdog::KUBELET.clone();
            config.trash_retention = trash_retention;
            flags.apply(&mut config)?;
            config.flag_values = flag_values;
            node::migrate_kubelet_directory(&config)?;
            let without_rotation = connect(flags.kubeconfig.as_deref(), "kubelet");
            let client =
                kubelet_certificates::connect(&flags, &mut config, without_rotation, &shutdown).await?;
            if config.container_runtime_endpoint.is_none() {
                config.on_runtime_ready = Some(node::pause::importer());
            }
            Box::pin(kubelet::run(config, client, shutdown)).await
        }
        Component::KubeProxy(flags) if flags.cleanup => kube_proxy::cleanup().await,
        Component::KubeProxy(mut flags) => {
            flags.read_config_file()?;
            let client = connect(flags.kubeconfig.as_deref(), "kube-proxy").await?;
            let config = flags.into_config(&host_name()?)?;
            Box::pin(kube_proxy::run(config, client, shutdown)).await
        }
        Component::Flannel(flags) => {
            let client = connect(flags.kubeconfig_file.as_deref(), "flannel").await?;
            let node = std::env::var("NODE_NAME").or_else(|_| host_name())?;
            let config = flags.into_config(&node)?;
            Box::pin(flannel::run(config, client, shutdown)).await
        }
        Component::ClusterDns(flags) => {
            let client = connect(flags.kubeconfig.as_deref(), "cluster-dns").await?;
            Box::pin(cluster_dns::run(flags.into_config(), client, shutdown)).await
        }
    }
}

fn host_name() -> Result<String> {
    let name = nix::unistd::gethostname().context("read the host name")?;
    Ok(name.to_string_lossy().to_lowercase())
}
