//! The option `networkOf`. A client keeps its own pod, but its container runs in the network namespace of its owner.

use std::io;

use anyhow::{Context, Result};
use cri::CONTAINER_NAME_LABEL;
use cri::api::ContainerState;
use k8s_openapi::api::core::v1::Pod;
use netlink::route::{Netlink, Route};
use pod_options::{NetworkOwner, Vpn};
use serde_json::Value;

use super::neighbours::{self, Neighbour, in_network, spec_of};
use super::{oci, rules};
use crate::model::observed::Observed;
use crate::model::{options, spec};
use crate::pod::operations::PodContext;
use crate::runtime::drain::stop_for_restart;

/// nft looks for cgroups below this directory.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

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
        let confined = in_network(&theirs, move || confine(&cgroup, &vpn)).await;
        confined.with_context(|| format!("confine the container to the tunnel of {}", wanted.service))?;
    }

    let main = spec::spec(&context.pod).containers.iter().take(1);
    let mounts: Vec<&str> = main
        .flat_map(|main| main.volume_mounts.iter().flatten())
        .map(|mount| mount.mount_path.as_str())
        .collect();
    oci::join(client, &theirs, &container.sandbox, &mounts)
        .context("a container on the host's network cannot join another")
}

/// Runs in the VPN's network namespace.
fn confine(cgroup: &str, vpn: &Vpn) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    let link = netlink.link(rules::INTERFACE)?.ok_or_else(|| io::Error::other("the pod has no interface"))?;
    let direct = [&vpn.services[..], &vpn.bypass[..]].concat();
    cni::nft::apply(&rules::kill_switch(cgroup, &netlink.addresses(link.index)?, &direct))?;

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
