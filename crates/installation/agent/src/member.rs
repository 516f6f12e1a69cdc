//! A node that has joined a cluster: it tracks the cluster's servers and CAs, and renews its own certificates.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail};
use client::{Client, Informers, RemoteSource, Selection};
use joining::cluster_info::{AUTHORITIES_ANNOTATION, SETTINGS};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::join_token::Token;
use node::Clients;
use node::edge::Access;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::bootstrap::regain;
use super::certificates::{self, Certificates, Identity};
use super::cluster::Cluster;
use super::components::Identities;
use super::connection::Connection;
use super::failover::Choice;
use super::published::{parse_settings, shared_flags};

/// How many servers are remembered after they have left; more than a cluster has.
const ABSENT_MAX: usize = 9;

/// The node's certificates, and its connections under each identity. A connection dials only when it is used, but
/// keeps its kubeconfig file up to date, which commands on this machine read.
pub struct Member {
    pub certificates: Certificates,
    pub cluster: Mutex<Cluster>,
    pub node: Connection,
    pub kube_proxy: Connection,
    pub flannel: Connection,
    pub cluster_dns: Connection,
    pub network_policy: Connection,
}

impl Member {
    pub async fn open(certificates: &Certificates, cluster: Cluster, choice: &Arc<Choice>) -> Result<Member> {
        let open = |identity| Connection::open(certificates, identity, &cluster.servers, choice);
        let (node, kube_proxy, flannel, cluster_dns, network_policy) = tokio::try_join!(
            open(Identity::Node),
            open(Identity::KubeProxy),
            open(Identity::Flannel),
            open(Identity::ClusterDns),
            open(Identity::NetworkPolicy)
        )?;
        let certificates = certificates.clone();
        let cluster = Mutex::new(cluster);
        Ok(Member { certificates, cluster, node, kube_proxy, flannel, cluster_dns, network_policy })
    }

    /// The components' clients. They use two identities, and so two connections: see [`super::components`].
    pub fn clients(&self, informers: &Informers) -> Clients {
        let node = self.node.kube();
        let identities = Identities { node: node.clone(), reader: self.network_policy.kube() };
        let shared = kube::Client::new(identities, "default");
        let source = Arc::new(RemoteSource::new(shared.clone()));
        let component = |name: &str| Client::new(shared.clone(), source.clone(), informers.clone(), name);

        // An informer keeps the identity of its first user, and the node must watch its own objects as itself.
        let as_node = Arc::new(RemoteSource::new(node.clone()));
        let kubelet = Client::new(node, as_node, informers.clone(), "kubelet");
        let name = &self.certificates.node;
        kubelet.informer_selected::<Pod>(Selection::all().with_fields(format!("spec.nodeName={name}")));
        kubelet.informer_selected::<Node>(Selection::all().with_name(name));

        let cluster_dns = component("cluster-dns");
        Clients {
            kubelet,
            kube_proxy: component("kube-proxy"),
            flannel: component("flannel"),
            cluster_dns: Access { source: cluster_dns.shared_source(), client: cluster_dns },
            network_policy: component("network-policy"),
            ingress: None,
            failover: None,
            tunnels: Some(self.node.servers()),
        }
    }

    /// Tracks the cluster's servers and CAs until `shutdown`, and cancels `end` when the cluster's settings differ from
    /// those this node runs with. `first` is the server that the user configured.
    pub async fn follow(
        &self,
        node: &Client,
        reader: &Client,
        data_dir: &Path,
        first: &str,
        end: &CancellationToken,
        shutdown: CancellationToken,
    ) -> Result<()> {
        let selection = Selection::namespace("kube-system").with_fields(format!("metadata.name={SETTINGS}"));
        let settings = node.informer_selected::<ConfigMap>(selection);
        let slices = reader.informer::<EndpointSlice>();
        let changed = Arc::new(Notify::new());
        let notify = changed.clone();
        settings.subscribe(move |_| notify.notify_one());
        let notify = changed.clone();
        slices.subscribe(move |delta| {
            if delta.key() == "default/kubernetes" {
                notify.notify_one();
            }
        });
        while shutdown.run_until_cancelled(changed.notified()).await.is_some() {
            let now = settings.get_typed("kube-system", SETTINGS).map(shared_flags);
            if let Some(now) = now.filter(|now| *now != self.cluster.lock().settings) {
                // Keep the previous settings if the node could not start with the new ones.
                if let Err(error) = parse_settings(&now) {
                    tracing::warn!(
                        "the cluster settings in the ConfigMap kube-system/{SETTINGS} are invalid, so this node keeps the \
                         previous settings: {error:#}"
                    );
                } else {
                    tracing::info!("the cluster's settings have changed; restarting this node's components");
                    end.cancel();
                    shutdown.cancelled().await;
                    return Ok(());
                }
            }
            let authorities = settings.get_typed("kube-system", SETTINGS).and_then(announced);
            let directory = &self.certificates.directory;
            let written =
                authorities.map_or(Ok(false), |bundle| certificates::write_authorities(directory, &bundle));
            let new_authorities = matches!(written, Ok(true));

            let known = self.cluster.lock().servers.clone();
            let live = slices.get_typed("default", "kubernetes").map(|slice| servers(&slice, first, &known));
            let servers = live.unwrap_or_else(|| known.clone());
            if new_authorities || known != servers {
                tracing::info!(?servers, new_authorities, "the cluster's servers or CAs have changed");
                self.use_servers(servers, new_authorities).await;
                let cluster = self.cluster.lock().clone();
                cluster.save(data_dir)?;
            }

            // Only now, so that CAs which cannot be stored do not keep the node from following the servers.
            written?;
        }
        Ok(())
    }

    /// Points all connections at `servers`. A connection whose certificate has expired follows once that is renewed.
    async fn use_servers(&self, servers: Vec<String>, new_authorities: bool) {
        let known = std::mem::replace(&mut self.cluster.lock().servers, servers.clone());

        // A server that dies or returns only changes its place in the list.
        let is_reordered = !new_authorities && BTreeSet::from_iter(&known) == BTreeSet::from_iter(&servers);
        for connection in
            [&self.node, &self.kube_proxy, &self.flannel, &self.cluster_dns, &self.network_policy]
        {
            if is_reordered {
                connection.reorder(&servers);
            } else if let Err(error) = connection.reload(&servers).await {
                tracing::warn!("a component of this node cannot follow the cluster's servers: {error:#}");
            }
        }
    }

    /// Renews certificates until `shutdown`. The node recovers even from an expired certificate.
    pub async fn keep_certificates(&self, token: Option<&Token>, shutdown: CancellationToken) -> Result<()> {
        let client = self.node.kube();
        let mut timer = wall_clock::Timer::new();
        loop {
            let premature = self.certificates.premature(&client).await;
            let (renewed, next) = self.certificates.renew_due(&client, &premature).await;
            for identity in &renewed {
                self.reload(*identity).await;
            }
            let is_refused = premature.contains(&Identity::Node) && !renewed.contains(&Identity::Node);
            if is_refused || self.certificates.stored(Identity::Node).is_none() {
                let servers = self.cluster.lock().servers.clone();
                if let Err(error) = regain(&servers, token, &self.certificates).await {
                    bail!("the node has no valid certificate: {error}");
                }
                self.reload(Identity::Node).await;
            }
            if shutdown.run_until_cancelled(timer.sleep(next)).await.is_none() {
                return Ok(());
            }
        }
    }

    async fn reload(&self, identity: Identity) {
        let connection = match identity {
            Identity::Node => &self.node,
            Identity::KubeProxy => &self.kube_proxy,
            Identity::Flannel => &self.flannel,
            Identity::ClusterDns => &self.cluster_dns,
            Identity::NetworkPolicy => &self.network_policy,
            // The kubelet's server reloads the file itself.
            Identity::Serving => return,
        };
        let servers = self.cluster.lock().servers.clone();
        if let Err(error) = connection.reload(&servers).await {
            tracing::warn!(
                certificate = identity.file(),
                "failed to load a renewed certificate, so this node still uses the old one: {error:#}"
            );
        }
    }
}

/// The cluster's CAs. The public `cluster-info` has them too, but whoever may write it must not choose a node's CAs.
fn announced(settings: ConfigMap) -> Option<String> {
    settings.metadata.annotations?.remove(AUTHORITIES_ANNOTATION)
}

/// URLs of the API servers behind the `kubernetes` Service. The configured server comes first: a load balancer or DNS
/// name is preferable to any one server's address. `known` ones that are absent come last: they may be the first to return.
fn servers(slice: &EndpointSlice, first: &str, known: &[String]) -> Vec<String> {
    let port = slice.ports.iter().flatten().find_map(|p| p.port).unwrap_or(6443);
    let mut servers = vec![first.to_owned()];
    for address in slice.endpoints.iter().flatten().flat_map(|e| &e.addresses) {
        let host = if address.contains(':') { format!("[{address}]") } else { address.clone() };
        let server = format!("https://{host}:{port}");
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    let absent: Vec<String> =
        known.iter().filter(|known| !servers.contains(known)).take(ABSENT_MAX).cloned().collect();
    servers.extend(absent);
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_certificate_or_an_unwritable_kubeconfig_keeps_no_connection_at_the_old_servers() {
        let directory = tempfile::tempdir().unwrap();
        let certificates =
            Certificates { directory: directory.path().into(), node: "n".into(), addresses: Vec::new() };
        let of_server = tempfile::tempdir().unwrap();
        let pki = pki::Pki::open(of_server.path()).unwrap();
        certificates::write_authorities(directory.path(), pki.ca_certificate()).unwrap();
        for identity in Identity::ALL {
            let pair =
                certificates.with_subject(identity, |subject| pki.leaf(identity.file(), subject)).unwrap();
            certificates.store(identity, &pair).unwrap();
        }
        let cluster = Cluster { servers: vec!["https://127.0.0.1:1".into()], ..Cluster::default() };
        let member = Member::open(&certificates, cluster, &Arc::default()).await.unwrap();

        std::fs::remove_file(certificates.path(Identity::KubeProxy, "crt")).unwrap();
        let kubeconfig = certificates.path(Identity::Node, "kubeconfig");
        std::fs::remove_file(&kubeconfig).unwrap();
        std::fs::create_dir(kubeconfig).unwrap();

        member.use_servers(vec!["https://127.0.0.1:2".into()], false).await;
        for connection in [&member.node, &member.flannel, &member.network_policy] {
            assert_eq!(connection.servers().borrow()[0].0, "https://127.0.0.1:2");
        }
    }
    use serde_json::json;

    #[test]
    fn the_configured_server_is_listed_first_and_absent_ones_last() {
        let slice = json!({"addressType": "IPv4", "ports": [{"name": "https", "port": 6443}],
            "endpoints": [{"addresses": ["192.0.2.1"]}, {"addresses": ["192.0.2.2"]}]});
        let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
        let (one, two) = ("https://192.0.2.1:6443", "https://192.0.2.2:6443");
        assert_eq!(servers(&slice, two, &[]), [two, one]);
        assert_eq!(servers(&slice, two, &["https://down".into(), one.into()]), [two, one, "https://down"]);
        assert_eq!(servers(&slice, "https://api:6443", &[]), ["https://api:6443", one, two]);
    }
}
