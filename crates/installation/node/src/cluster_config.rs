//! The settings that all nodes of a cluster share.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

/// What `--disable` leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// NetworkPolicy enforcement
    NetworkPolicy,
    /// Addresses for services of type LoadBalancer
    Servicelb,
    /// The Ingress controller on ports 80 and 443
    #[value(alias = "traefik")]
    Ingress,
    /// The storage class local-path and its provisioner
    LocalStorage,
    /// The pod network; nodes then wait for another network plugin
    Flannel,
    /// Cluster IPs, node ports and load balancer addresses of services
    KubeProxy,
    /// The cluster DNS server
    #[value(alias = "coredns")]
    ClusterDns,
    /// The API metrics.k8s.io, for kubectl top and autoscaling
    MetricsServer,
    /// The controller that installs k3s' HelmChart objects
    HelmController,
}

/// What all nodes of a cluster have in common. The fields mean what the server's flags of their names mean.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub cluster_cidr: Vec<IpNet>,
    pub service_cidr: Vec<IpNet>,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    pub flannel_backend: String,
    pub allow_routing_from: Vec<IpNet>,
    pub load_balancer_pool: Vec<service_lb::Pool>,
    pub load_balancer_mode: Option<service_lb::Mode>,
    pub default_local_storage_path: Option<PathBuf>,
    pub trash_retention: Duration,
    pub failover: liveness::Failover,
    pub disable: Vec<Part>,
}

impl Default for ClusterConfig {
    fn default() -> ClusterConfig {
        ClusterConfig {
            cluster_cidr: vec![IpNet::new_assert(Ipv4Addr::new(10, 244, 0, 0).into(), 16)],
            service_cidr: vec![IpNet::new_assert(Ipv4Addr::new(10, 96, 0, 0).into(), 16)],
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".into(),
            flannel_backend: "vxlan".into(),
            allow_routing_from: Vec::new(),
            load_balancer_pool: Vec::new(),
            load_balancer_mode: None,
            default_local_storage_path: None,
            trash_retention: kubelet::Config::TRASH_RETENTION,
            failover: liveness::Failover::default(),
            disable: Vec::new(),
        }
    }
}

/// Formats the values of a multi-valued flag.
pub fn join<T: ToString>(values: &[T]) -> String {
    values.iter().map(T::to_string).collect::<Vec<_>>().join(",")
}
