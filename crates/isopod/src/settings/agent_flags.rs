//! The flags of `isopod agent`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use node::flags::NodeFlags;

/// A node of a cluster whose servers run on other machines.
#[derive(Clone, Debug, clap::Args)]
pub struct AgentFlags {
    /// URL of a server to join, such as https://192.0.2.1:6443
    #[arg(long, env = "ISOPOD_SERVER")]
    pub server: String,
    /// Join token, from the file `token` in a server's data directory or from `isopod token create`
    #[arg(long, env = "ISOPOD_TOKEN", hide_env_values = true, conflicts_with = "token_file")]
    pub token: Option<String>,
    /// File containing the join token
    #[arg(long, env = "ISOPOD_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Hash of the cluster CA's public key, as sha256:<hex>; needed with tokens of the form <id>.<secret>
    #[arg(long, value_delimiter = ',')]
    pub discovery_token_ca_cert_hash: Vec<String>,
    /// Directory for persistent state
    #[arg(long, default_value = "/var/lib/isopod", env = "ISOPOD_DATA_DIR")]
    pub data_dir: PathBuf,
    /// Directory for sockets and PID files
    #[arg(long, default_value = "/run/isopod", env = "ISOPOD_RUN_DIR")]
    pub run_dir: PathBuf,
    /// Name of this node [default: the host name]
    #[arg(long)]
    pub node_name: Option<String>,
    /// IP address of this node, or one per IP family [default: the addresses of the default route interfaces]
    #[arg(long, value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// CRI socket to use, such as unix:///run/containerd/containerd.sock [default: Isopod starts its own containerd]
    #[arg(long)]
    pub container_runtime_endpoint: Option<String>,
    /// Sandbox (pause) image [default: the built-in image]
    #[arg(long)]
    pub pod_infra_container_image: Option<String>,
    /// Directory of static pod manifests
    #[arg(long)]
    pub pod_manifest_path: Option<PathBuf>,
    /// Parent cgroup of all pod cgroups [default: the root cgroup]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PATH")]
    pub cgroup_root: String,
    /// How long this node keeps deleted volumes of the class local-path; 0 turns its trash off [default: as the servers]
    #[arg(long, value_name = "DURATION", value_parser = crate::settings::trash_retention)]
    pub trash_retention: Option<Duration>,
    #[command(flatten)]
    pub node: NodeFlags,
}

impl AgentFlags {
    /// `flags` are those that the agent saves for `isopod up`.
    pub fn into_config(self, flags: super::Flags, settings: &super::Settings) -> agent::Config {
        let node = node::Config {
            data_dir: self.data_dir,
            run_dir: self.run_dir,
            node_name: self.node_name,
            node_ip: self.node_ip,
            container_runtime_endpoint: self.container_runtime_endpoint,
            pod_infra_container_image: self.pod_infra_container_image,
            pod_manifest_path: self.pod_manifest_path,
            cgroup_root: self.cgroup_root,
            components: self.node,
            version: crate::release::version(),
            mistakes: settings.mistakes.clone(),
            ..node::Config::default()
        };

        agent::Config {
            server: self.server,
            token: self.token,
            token_file: self.token_file,
            ca_hashes: self.discovery_token_ca_cert_hash,
            trash_retention: self.trash_retention,
            node,
            flags,
            configured: settings.configured(),
        }
    }
}
