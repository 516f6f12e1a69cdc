//! Maintains the objects that the nodes' components need: their accounts, and the Service of cluster DNS.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use client::{Client, Selection};
use component::Supervisor;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Part};
use crate::{addons, dns_endpoints};

/// A server's task that maintains the accounts of the nodes' components, and the Service of cluster DNS.
#[derive(Clone)]
pub struct NodeObjects {
    /// The addresses of the DNS Service; `None` if cluster DNS is disabled.
    dns: Option<Vec<IpAddr>>,
    /// The name and addresses of this server's node, if it has one.
    own_node: Option<(String, Vec<IpAddr>)>,
}

impl NodeObjects {
    pub fn new(node: &Config, own_node: Option<(String, Vec<IpAddr>)>) -> Result<NodeObjects> {
        let dns = node.has(Part::ClusterDns).then(|| node.cluster_dns()).transpose()?;
        Ok(NodeObjects { dns, own_node })
    }

    pub fn start(self, components: &mut Supervisor, admin: Client) {
        components.keep_running("addons", move |shutdown| self.clone().keep(admin.clone(), shutdown));
    }

    pub async fn keep(self, admin: Client, shutdown: CancellationToken) -> Result<()> {
        let Some(dns) = self.dns else {
            addons::apply_accounts(&admin).await?;
            addons::remove_dns(&admin).await?;
            shutdown.cancelled().await;
            return Ok(());
        };

        // A bare control plane may get other kubelets, and a kube-dns of its administrator's.
        if self.own_node.is_none() && shutdown.run_until_cancelled(first_dns_node(&admin)).await.is_none() {
            return Ok(());
        }

        addons::apply_accounts(&admin).await?;
        if self.own_node.is_none() && addons::has_other_dns(&admin, &dns).await? {
            tracing::warn!(
                "another Service has the name or address of kube-dns, so pods do not use the built-in DNS. \
                 Set --disable cluster-dns, or delete that Service and restart this server"
            );
            shutdown.cancelled().await;
            return Ok(());
        }

        addons::apply_dns(&admin, &dns).await?;
        let (name, addresses) = self.own_node.unwrap_or_default();
        dns_endpoints::keep(&admin, &name, &addresses, &dns, &shutdown).await
    }
}

/// Waits until a node serves cluster DNS.
async fn first_dns_node(admin: &Client) {
    let nodes = admin.informer_selected::<Node>(Selection::all().with_labels(dns_endpoints::LABEL));
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    nodes.subscribe(move |_| notify.notify_one());

    while nodes.list(None).is_empty() {
        changed.notified().await;
    }
}
