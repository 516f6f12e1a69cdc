//! Judges how well this node can serve each pool address. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use erased::Sort;
use liveness::Failover;

use crate::backends::{Backend, announcers};
use crate::claim::View;
use crate::message::Standing;
use crate::plan::{Mode, Serving, hash, lead_to_proxies, nodes_with_endpoints, rank};
use crate::service::is_local;

/// The cluster as one node sees it.
pub struct Survey<'a> {
    pub node_name: &'a str,
    pub nodes: &'a [Serving],
    /// What [`Survey::ready`] returns for `nodes`.
    pub ready: Arc<BTreeSet<u64>>,
    pub silent: &'a BTreeSet<String>,
    pub mode: Mode,
    pub failover: Failover,
    pub is_alone: bool,
}

impl Survey<'_> {
    pub fn ready(nodes: &[Serving]) -> Arc<BTreeSet<u64>> {
        Arc::new(nodes.iter().map(|node| hash(&node.name)).collect())
    }

    /// Whether another node may serve the address better if this one's Ingress proxy does not answer.
    pub fn depends_on_own_proxy(&self, backends: &[Backend<'_>]) -> bool {
        // Otherwise every holder would send to the same proxies, and a move would only break connections.
        let serves_alone = |backend: &Backend<'_>| is_local(backend.service) && self.mode == Mode::Single;
        self.failover.is_fast()
            && !self.is_alone
            && backends.iter().any(|backend| serves_alone(backend) && lead_to_proxies(backend.slices))
    }

    /// `backends` are the Services that have the address, ordered by namespace and name.
    pub fn view(&self, address: IpAddr, backends: &[Backend<'_>]) -> View {
        let mut candidates = announcers(address, backends, self.nodes, self.mode);
        let is_first = candidates.first().is_some_and(|node| node.name == self.node_name);
        if !self.failover.is_fast() {
            candidates.truncate(1);
        }
        let is_silent = |node: &str| liveness::is_avoided(self.silent, node, address);
        candidates.retain(|node| !is_silent(&node.name));
        candidates.order_by_key(|node| node.is_cordoned);

        let own = candidates.iter().find(|node| node.name == self.node_name);
        let with_endpoints: BTreeSet<&str> =
            backends.iter().flat_map(|backend| nodes_with_endpoints(backend.slices)).collect();
        let silent_count = self.nodes.iter().filter(|node| is_silent(&node.name)).count();
        let has_live_endpoint =
            with_endpoints.is_empty() || with_endpoints.iter().any(|node| !is_silent(node));

        let fails_to_serve =
            self.depends_on_own_proxy(backends) && own.is_some_and(|node| node.is_proxy_unresponsive);
        let standing = Standing {
            is_eligible: own.is_some(),
            reaches_endpoints: has_live_endpoint && !fails_to_serve,
            is_connected: silent_count * 2 <= self.nodes.len(),
            is_trusted: true,
            is_schedulable: own.is_some_and(|node| !node.is_cordoned),
        };

        // All nodes must name the same Service for a shared address, so each takes the last.
        let uid = backends.last().and_then(|backend| backend.service.metadata.uid.as_deref());
        View {
            address,
            service: hash(uid.unwrap_or_default()),
            node: hash(self.node_name),
            rank: rank(self.node_name, address),
            standing,
            candidates: candidates.iter().map(|node| hash(&node.name)).collect(),
            ready: self.ready.clone(),
            is_first,
            is_alone: self.is_alone,
            is_prepared: true,
        }
    }
}
