//! The node of a server.

use std::net::IpAddr;

use anyhow::Result;
use apimachinery::user::SYSTEM_MASTERS;
use tokio::sync::watch;

use super::{component, service_account_clients};
use crate::host::supervisor::Supervisor;
use crate::node::{Clients, Node, addons, dns_endpoints, kubelet_certificate};
use crate::pki::Pki;
use crate::server::local::Local;
use crate::settings::{Part, ServerFlags};

/// Starts the node of a server, whose components reach the API within the process. See [`crate::node::start`].
pub fn start(
    components: &mut Supervisor,
    flags: &ServerFlags,
    pki: &Pki,
    local: &Local,
    node_name: &str,
    node_ips: &[IpAddr],
) -> Result<watch::Receiver<bool>> {
    let admin = component(local, "system:isopod", &[SYSTEM_MASTERS], "isopod");
    let (dns_ips, serves_dns) = (flags.cluster_dns()?, flags.has(Part::ClusterDns));
    let (own_name, own_addresses) = (node_name.to_owned(), node_ips.to_vec());
    components.keep_running("addons", move |shutdown| {
        let (admin, dns_ips) = (admin.clone(), dns_ips.clone());
        let (own_name, own_addresses) = (own_name.clone(), own_addresses.clone());
        async move {
            addons::apply_accounts(&admin).await?;
            if !serves_dns {
                addons::remove_dns(&admin).await?;
                shutdown.cancelled().await;
                return Ok(());
            }
            addons::apply_dns(&admin, &dns_ips).await?;
            dns_endpoints::keep(&admin, &own_name, &own_addresses, &dns_ips, &shutdown).await
        }
    });

    kubelet_certificate(pki, node_name, node_ips)?;
    let (organizations, user) = (["system:nodes"], format!("system:node:{node_name}"));
    let node = Node {
        name: node_name.to_owned(),
        addresses: node_ips.to_vec(),
        kubelet: flags.node.kubelet()?,
        pki: flags.pki_dir(),
    };
    let clients = Clients {
        kubelet: component(local, &user, &organizations, "kubelet"),
        kube_proxy: component(local, "system:kube-proxy", &[], "kube-proxy"),
        flannel: service_account_clients(local)("flannel"),
        cluster_dns: service_account_clients(local)("cluster-dns"),
        network_policy: service_account_clients(local)("network-policy"),
        ingress: Some(service_account_clients(local)("ingress")),
    };
    crate::node::start(components, flags, node, clients)
}
