//! The settings that depend on the machine: the node's name and addresses.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use data_dir::Marker;
use machine::Role;

use super::ServerFlags;

impl ServerFlags {
    pub fn node_name(&self) -> Result<String> {
        self.node_config().node_name()
    }

    /// The primary node IP.
    pub fn node_ip(&self) -> Result<IpAddr> {
        self.node_ips()?.first().copied().context("this node has no address")
    }

    /// The addresses that a server would start with.
    pub fn node_ips(&self) -> Result<Vec<IpAddr>> {
        if !self.node_ip.is_empty() {
            return Ok(self.node_ip.clone());
        }
        Ok(machine::assume(&self.machine_config())?.ips())
    }

    pub fn machine_file(&self) -> PathBuf {
        self.data_dir.join(data_dir::MACHINE)
    }

    /// For a server. `enables_ipv6_forwarding` is left to the process that runs the node.
    pub fn machine_config(&self) -> machine::Config {
        let has_cluster = membership::life::has_cluster(&self.data_dir);
        let has_peers =
            Marker::read(&self.data_dir).ok().flatten().is_some_and(|marker| !marker.peers.is_empty());
        let role = if !self.datastore_endpoint.is_empty() {
            Role::DatastoreClient
        } else if has_peers || self.server.is_some() && !has_cluster {
            Role::Member
        } else {
            Role::SingleServer
        };

        machine::Config {
            has_node: !self.disable_agent,
            is_new: !has_cluster && self.server.is_none(),
            advertise_address: self.advertise_address,
            bind_address: Some(self.bind_address).filter(|ip| !ip.is_unspecified() && !ip.is_loopback()),
            floating_address: self.api_vip(),
            ..self.node_config().machine_config(role, has_cluster)
        }
    }

    pub fn node_config(&self) -> node::Config {
        let cluster = node::ClusterConfig {
            cluster_cidr: self.cluster_cidr.clone(),
            service_cidr: self.service_cidr.clone(),
            cluster_dns: self.cluster_dns.clone(),
            cluster_domain: self.cluster_domain.clone(),
            flannel_backend: self.flannel_backend.clone(),
            allow_routing_from: self.allow_routing_from.clone(),
            load_balancer_pool: self.load_balancer_pool.clone(),
            default_local_storage_path: self.default_local_storage_path.clone(),
            disable: self.disable.clone(),
            load_balancer_mode: self.load_balancer_mode,
            trash_retention: self.trash_retention,
            failover: self.failover,
        };

        node::Config {
            cluster,
            data_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            node_name: self.node_name.clone(),
            node_ip: self.node_ip.clone(),
            container_runtime_endpoint: self.container_runtime_endpoint.clone(),
            pod_infra_container_image: self.pod_infra_container_image.clone(),
            pod_manifest_path: self.pod_manifest_path.clone(),
            cgroup_root: self.cgroup_root.clone(),
            components: self.node.clone(),
            version: crate::release::version(),
            ..node::Config::default()
        }
    }

    /// Whether the installed systemd unit runs this server.
    pub async fn has_unit(&self) -> bool {
        self.config.is_none() && host::unit::serves(&self.data_dir, &self.run_dir).await
    }
}
