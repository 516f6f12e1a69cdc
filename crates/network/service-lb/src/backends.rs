//! The Services behind one pool address, and the nodes that can serve them. Pure.
//!
//! One node holds an address for all Services that share it. With `externalTrafficPolicy: Local`, their endpoints may be
//! on different nodes, so a node counts by the number of these Services that it can serve.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use erased::Sort;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::plan::{self, Mode, Serving, nodes_with_endpoints, rank};
use crate::service::is_local;

/// A Service with its endpoints.
#[derive(Clone, Copy)]
pub struct Backend<'a> {
    pub service: &'a Service,
    pub slices: &'a [EndpointSlice],
}

/// The nodes that may announce the address of `backends`, by falling [`rank`].
///
/// With [`Mode::Spread`] endpoints do not count, so the node that knows the flows stays through a rollout.
pub fn announcers<'a>(
    address: IpAddr,
    backends: &[Backend<'_>],
    nodes: &'a [Serving],
    mode: Mode,
) -> Vec<&'a Serving> {
    // `None` stands for all nodes.
    let able: Vec<Option<BTreeSet<&str>>> = backends
        .iter()
        .map(|backend| {
            (is_local(backend.service) && mode == Mode::Single).then(|| nodes_with_endpoints(backend.slices))
        })
        .collect();
    let served = |node: &Serving| {
        able.iter().filter(|able| able.as_ref().is_none_or(|able| able.contains(node.name.as_str()))).count()
    };

    let most = nodes.iter().map(served).max().filter(|most| *most > 0);
    let mut eligible: Vec<&Serving> = nodes.iter().filter(|node| Some(served(node)) == most).collect();
    eligible.order_by_key(|&node| Reverse((rank(&node.name, address), &node.name)));
    eligible
}

/// The nodes over which the address's connections are spread, ordered by name, and whether each is draining. Only those
/// that are [targets](plan::targets) of the most Services with the policy `Local` get new connections.
pub fn targets<'a>(
    address: IpAddr,
    backends: &[Backend<'_>],
    nodes: &'a [Serving],
    silent: &BTreeSet<String>,
) -> Vec<(&'a Serving, bool)> {
    let mut served: BTreeMap<&str, (&Serving, usize)> = BTreeMap::new();
    for backend in backends.iter().filter(|backend| is_local(backend.service)) {
        for (node, is_draining) in plan::targets(address, nodes, backend.slices, silent) {
            served.entry(&node.name).or_insert((node, 0)).1 += usize::from(!is_draining);
        }
    }

    let most = served.values().map(|(_, count)| *count).max().filter(|most| *most > 0);
    served.into_values().map(|(node, count)| (node, Some(count) != most)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_shared_address_goes_to_the_nodes_that_serve_the_most_of_its_services() {
        let nodes = ["a", "b", "c"].map(|name| Serving {
            name: name.into(),
            addresses: vec![],
            all_addresses: vec![],
            is_cordoned: false,
            is_proxy_unresponsive: false,
        });
        let address = IpAddr::from([192, 0, 2, 200]);

        for (services, holders, spread_to) in [
            ([("Local", "a b"), ("Local", "b c")], "b", "b"),
            ([("Local", "a"), ("Local", "")], "a", "a"),
            ([("Local", "a"), ("Local", "c")], "a c", "a c"),
            ([("Local", ""), ("Local", "")], "", ""),
            ([("Local", "a"), ("Cluster", "c")], "a", "a"),
            ([("Local", ""), ("Cluster", "c")], "a b c", ""),
        ] {
            let objects = services.map(|(policy, on)| {
                let endpoints: Vec<_> = on.split_whitespace().map(|node| json!({"nodeName": node})).collect();
                let service = serde_json::from_value(json!({"spec": {"externalTrafficPolicy": policy}}));
                let slice = serde_json::from_value(json!({"addressType": "IPv4", "endpoints": endpoints}));
                (service.unwrap(), [slice.unwrap()])
            });
            let backends = objects.each_ref().map(|(service, slices)| Backend { service, slices });

            let found = announcers(address, &backends, &nodes, Mode::Single);
            let mut names: Vec<&str> = found.iter().map(|node| node.name.as_str()).collect();
            names.sort_unstable();
            assert_eq!(names.join(" "), holders, "{services:?}");

            let found = targets(address, &backends, &nodes, &BTreeSet::new());
            let active = found.iter().filter(|(_, is_draining)| !is_draining);
            let names: Vec<&str> = active.map(|(node, _)| node.name.as_str()).collect();
            assert_eq!(names.join(" "), spread_to, "{services:?}");
        }
    }
}
