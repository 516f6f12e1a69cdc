//! The option `networkOf`. A client keeps its own pod, but its container runs in the network namespace of its owner.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::IpAddr;

use anyhow::{Context, Result};
use cri::CONTAINER_NAME_LABEL;
use cri::api::ContainerState;
use k8s_openapi::api::core::v1::Pod;
use netlink::route::{Netlink, Route};
use pod_options::{NetworkOwner, Vpn};
use resolver_config::ResolverConfig;
use serde_json::Value;

use super::neighbours::{self, Neighbour, in_network, spec_of};
use super::{oci, rules};
use crate::model::observed::Observed;
use crate::model::{options, spec};
use crate::pod::operations::PodContext;
use crate::runtime::drain::stop_for_restart;

/// nft looks for cgroups below this directory.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The resolver that a VPN's clients ask through the tunnel, unless the VPN names its own. A tunnel rarely leads to the
/// node's resolvers.
const TUNNEL_RESOLVER: &str = "1.1.1.1";
/// The most that is read of a `resolv.conf`, which its container may have filled with anything.
const RESOLV_CONF_BYTES_MAX: u64 = 64 << 10;

fn is_owner(pod: &Pod, wanted: &NetworkOwner, client: &Pod) -> bool {
    spec::namespace(pod) == wanted.project.as_deref().unwrap_or(spec::namespace(client))
        && options::member(pod) == Some(&wanted.service)
}

fn clients_of(context: &PodContext, owner: &Pod) -> Vec<Neighbour> {
    let mut all = neighbours::list(&context.deps.pods);
    all.retain(|client| {
        client.options.network_of.as_ref().is_some_and(|wanted| is_owner(owner, wanted, &client.pod))
    });
    all
}

pub fn running_owner(context: &PodContext, wanted: &NetworkOwner) -> Option<Neighbour> {
    neighbours::list(&context.deps.pods).into_iter().find(|other| {
        is_owner(&other.pod, wanted, &context.pod)
            && other.options.network_of.is_none()
            && other.pod.metadata.deletion_timestamp.is_none()
            && other.container().is_some_and(|container| container.running())
    })
}

/// Edits the OCI spec of a client, once the owner's namespace is safe for it.
pub async fn join(context: &PodContext, wanted: &NetworkOwner, client: &mut Value) -> Result<()> {
    let stopped = || format!("the service {} has stopped", wanted.service);
    let owner = running_owner(context, wanted).with_context(stopped)?;
    let container = owner.container().with_context(stopped)?;
    let theirs = spec_of(&context.deps.cri, &container.id).await?;

    if let Some(mut vpn) = wanted.vpn.clone() {
        // One table serves all clients, and those of other projects do not know the VPN's settings.
        let others =
            clients_of(context, &owner.pod).into_iter().filter_map(|other| other.options.network_of?.vpn);
        vpn.bypass.extend(others.flat_map(|other| other.bypass));

        let directory = context.deps.resources.cgroups.pod_dir("unified", &owner.pod);
        let cgroup = directory.as_deref().and_then(|path| path.strip_prefix(CGROUP_ROOT).ok()?.to_str());
        let cgroup = cgroup.context("a VPN's clients need a node on which cgroup v2 is mounted")?.to_owned();
        let cluster_dns = context.deps.config.cluster_dns.clone();
        let confined = in_network(&theirs, move || confine(&cgroup, &vpn, &cluster_dns)).await;
        confined.with_context(|| format!("confine the container to the tunnel of {}", wanted.service))?;

        // A file that the owner mounts itself is the user's.
        if !mount_paths(&owner.pod).contains(&oci::RESOLV_CONF)
            && let Some(file) = oci::mount_source(&theirs, oci::RESOLV_CONF)
        {
            add_tunnel_resolver(file, &context.deps.config.cluster_dns)
                .with_context(|| format!("add a resolver to the resolv.conf of {}", wanted.service))?;
        }
    }

    oci::join(client, &theirs, &container.sandbox, &mount_paths(&context.pod))
        .context("a container on the host's network cannot join another")
}

/// The paths at which the pod's main container mounts volumes.
fn mount_paths(pod: &Pod) -> Vec<&str> {
    let main = spec::spec(pod).containers.iter().take(1);
    main.flat_map(|main| main.volume_mounts.iter().flatten()).map(|mount| mount.mount_path.as_str()).collect()
}

/// Adds [`TUNNEL_RESOLVER`] to a `resolv.conf` that names only cluster DNS, which gives a VPN's clients no outside names.
/// The file is changed in place, because containers have mounted it.
fn add_tunnel_resolver(path: &str, cluster_dns: &[IpAddr]) -> io::Result<()> {
    let mut file = File::options().read(true).append(true).open(path)?;
    let mut bytes = Vec::new();
    (&file).take(RESOLV_CONF_BYTES_MAX).read_to_end(&mut bytes)?;

    let servers = ResolverConfig::parse(&String::from_utf8_lossy(&bytes)).servers;
    let is_cluster_dns =
        |server: &String| server.parse().is_ok_and(|address: IpAddr| cluster_dns.contains(&address));
    if servers.is_empty() || !servers.iter().all(is_cluster_dns) {
        return Ok(());
    }
    file.write_all(format!("\nnameserver {TUNNEL_RESOLVER}\n").as_bytes())
}

/// Runs in the VPN's network namespace.
fn confine(cgroup: &str, vpn: &Vpn, cluster_dns: &[IpAddr]) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    let link = netlink.link(rules::INTERFACE)?.ok_or_else(|| io::Error::other("the pod has no interface"))?;
    let direct = [&vpn.services[..], &vpn.bypass[..]].concat();
    cni::nft::apply(&rules::kill_switch(cgroup, &netlink.addresses(link.index)?, &direct, cluster_dns))?;

    // In Docker, other containers are on the link, so a tunnel's default route does not take their traffic.
    let routes = netlink.routes()?;
    for range in &vpn.services {
        let mut gateways =
            routes.iter().filter(|route| route.device == link.index).filter_map(|route| route.gateway);
        if let Some(gateway) = gateways.find(|gateway| gateway.is_ipv4() == range.addr().is_ipv4()) {
            netlink.add_route(&Route::via(range.trunc(), gateway, link.index))?;
        }
    }
    Ok(())
}

/// The clients of an earlier sandbox of this service are left in a namespace without any link.
pub async fn restart_stranded_clients(context: &PodContext) -> Result<()> {
    let cri = &context.deps.cri;
    let observed = context.handle.observed();
    let sandbox = observed.current().map(|sandbox| sandbox.id.as_str());

    let mut stops = Vec::new();
    for client in clients_of(context, &context.pod) {
        for container in cri.list_containers(Some(spec::uid(&client.pod))).await? {
            let name = container.labels.get(CONTAINER_NAME_LABEL).map_or("", String::as_str);
            if container.state() == ContainerState::Running
                && name == options::main_container(&client.pod)
                && oci::joined_sandbox(&spec_of(cri, &container.id).await?) != sandbox
            {
                tracing::info!(
                    client = spec::name(&client.pod),
                    "restarting a container that shares this pod's network"
                );
                stops.push(stop_for_restart(cri, container));
            }
        }
    }
    futures::future::try_join_all(stops).await.context("restart the containers that share this network")?;
    Ok(())
}

/// Whether a service that can change its network namespace has ended in it. Docker gives each run a new one, and VPNs
/// fail on the links and rules that their last run has left.
pub fn needs_fresh_network(pod: &Pod, observed: &Observed) -> bool {
    if options::member(pod).is_none() || spec::host_network(pod) || spec::never_restarts(pod) {
        return false;
    }
    let Some((container, sandbox)) = spec::spec(pod).containers.first().zip(observed.current()) else {
        return false;
    };

    let can_change_it = container.security_context.as_ref().is_some_and(|context| {
        let mut added = context.capabilities.iter().flat_map(|all| all.add.iter().flatten());
        context.privileged == Some(true) || added.any(|name| name == "NET_ADMIN" || name == "ALL")
    });
    can_change_it
        && observed.newest(&container.name).is_some_and(|run| run.sandbox == sandbox.id && run.exited())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tunnels_resolver_is_added_once_and_never_beside_the_vpns_own() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, added) in [
            ("search shop.svc.cluster.local\nnameserver 10.96.0.10\noptions ndots:5", 1),
            ("nameserver 127.0.0.1\n", 0),
            ("", 0),
        ] {
            std::fs::write(&file, text).unwrap();
            for _ in 0..2 {
                add_tunnel_resolver(file.path().to_str().unwrap(), &[[10, 96, 0, 10].into()]).unwrap();
            }

            let written = std::fs::read_to_string(&file).unwrap();
            assert!(written.starts_with(text), "{written}");
            assert_eq!(
                written.lines().filter(|line| *line == "nameserver 1.1.1.1").count(),
                added,
                "{written}"
            );
        }
    }
}
