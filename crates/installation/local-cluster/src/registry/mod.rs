//! A test cluster's registry for container images, to which `docker push`, Skaffold and ko can send theirs.
//!
//! It listens on the loopback of the host and of each node, so `localhost:PORT/NAME` is the same image everywhere. It
//! has the parts of the OCI distribution API that push and pull.

mod access;
mod api;
mod node_copies;
mod pusher;
mod store;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, TcpListener};
use std::num::NonZeroU16;
use std::path::Path;

use anyhow::{Context, Result};
use client::JsonApi;
use serde_json::json;

pub(crate) use self::access::Access;
pub(crate) use self::api::Registry;
pub(crate) use self::store::BLOBS;
use crate::plan::Plan;

/// The registry's directory in the cluster's data directory.
pub(crate) const DIRECTORY: &str = "registry";

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-public/configmaps";
/// The ConfigMap by which development tools find a cluster's registry.
const ANNOUNCEMENT: &str = "local-registry-hosting";
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

/// The value of `--registry-port`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum WantedPort {
    #[default]
    Free,
    Exactly(u16),
    /// The cluster has no registry.
    Off,
}

/// Parses the value of `--registry-port`.
pub fn parse_port(text: &str) -> Result<WantedPort, &'static str> {
    match text {
        "none" => Ok(WantedPort::Off),
        "0" => Ok(WantedPort::Free),
        _ => match text.parse::<NonZeroU16>() {
            Ok(port) => Ok(WantedPort::Exactly(port.get())),
            Err(_) => Err("expected a port, 0 for any free one, or none"),
        },
    }
}

/// Sets the registry's port in `plan`. It keeps its port unless that is taken. `held` is the plan whose ports the
/// cluster's keeper has now.
pub(crate) fn choose_port(plan: &mut Plan, wanted: WantedPort, held: Option<&Plan>) -> Result<()> {
    let take = |port: u16| {
        if held.is_some_and(|held| held.registry_port == Some(port)) {
            return Ok(port);
        }
        let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).and_then(|listener| listener.local_addr());
        bound
            .map(|address| address.port())
            .with_context(|| format!("--registry-port: cannot use 127.0.0.1:{port}"))
    };

    let port = match wanted {
        WantedPort::Off => None,
        WantedPort::Exactly(port) => Some(take(port)?),
        WantedPort::Free => Some(take(plan.registry_port.unwrap_or(0)).or_else(|_| take(0))?),
    };
    plan.former_registry_ports.extend(std::mem::replace(&mut plan.registry_port, port));
    plan.former_registry_ports.retain(|former| Some(*former) != port);
    Ok(())
}

/// Publishes the registry's port for development tools, or withdraws it. Leaves the user's own ConfigMap alone.
pub(crate) async fn announce(kubeconfig: &Path, port: Option<u16>) -> Result<()> {
    let api = JsonApi::new(node::readiness::client_of(kubeconfig).await?);
    let path = format!("{CONFIG_MAPS}/{ANNOUNCEMENT}");
    let present = api.find(&path).await?;
    if let Some(present) = &present {
        let is_applied_by_user =
            present["metadata"]["managedFields"].as_array().is_some_and(|managers| managers.len() > 1);
        if present["metadata"]["labels"][MANAGED_BY] != "isopod" || is_applied_by_user {
            return Ok(());
        }
    }

    let Some(port) = port else { return Ok(api.delete(&path, None).await.map(drop)?) };
    let data = json!({"localRegistryHosting.v1": format!("host: \"localhost:{port}\"\n")});
    if present.is_none_or(|present| present["data"] != data) {
        let metadata = json!({"name": ANNOUNCEMENT, "labels": {MANAGED_BY: "isopod"}});
        api.apply(
            &format!("{path}?fieldManager=isopod"),
            &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}),
        )
        .await?;
    }
    Ok(())
}
