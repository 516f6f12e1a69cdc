//! Keeps the server's view of the nodes and of its ConfigMaps up to date.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::{Client, EventRecorder, Informer, Projection, Selection, reference};
use hickory_proto::rr::Name;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use tokio::sync::Notify;

use crate::clients;
use crate::hosts::{self, Hosts};
use crate::index::Kind;
use crate::server::Shared;
use crate::settings::{CONFIG_MAP, CUSTOM_CONFIG_MAP, NAMESPACE, Settings};

/// The server also runs under roles that may read neither.
const LISTED_WITHIN: Duration = Duration::from_secs(2);
/// Events expire after an hour.
const REPORT_EVERY: Duration = Duration::from_secs(30 * 60);
const SERVICE: &str = "kube-dns";

pub fn selection() -> Selection {
    Selection::namespace(NAMESPACE).with_name(CONFIG_MAP)
}

pub fn custom_selection() -> Selection {
    Selection::namespace(NAMESPACE).with_name(CUSTOM_CONFIG_MAP)
}

pub struct Following {
    shared: Arc<Shared>,
    listen: Vec<SocketAddr>,
    nodes: Informer<Node>,
    /// All addresses of each node, and its name with those that it stands for.
    known: Arc<Projection<(Vec<IpAddr>, Option<(Name, Vec<IpAddr>)>)>>,
    nodes_changed: Arc<Notify>,
    map: Informer<ConfigMap>,
    custom_map: Informer<ConfigMap>,
    map_changed: Arc<Notify>,
    events: EventRecorder,
}

impl Following {
    pub fn new(client: &Client, shared: Arc<Shared>, listen: Vec<SocketAddr>) -> Following {
        let (nodes_changed, map_changed) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let (nodes, map) = (client.informer::<Node>(), client.informer_selected::<ConfigMap>(selection()));
        let wake = nodes_changed.clone();
        let read = |node: &Node| Some((clients::addresses_of(node), hosts::of_node(node)));
        let known = nodes.project(read, move || wake.notify_one());

        let custom_map = client.informer_selected::<ConfigMap>(custom_selection());
        for map in [&map, &custom_map] {
            let wake = map_changed.clone();
            map.subscribe(move |_| wake.notify_one());
        }

        let events = client.recorder("cluster-dns", "");
        Following { shared, listen, nodes, known, nodes_changed, map, custom_map, map_changed, events }
    }

    pub async fn begin(&self) {
        let listed = async { tokio::join!(self.nodes.synced(), self.map.synced(), self.custom_map.synced()) };
        let _ = tokio::time::timeout(LISTED_WITHIN, listed).await;
        self.apply_nodes();
        self.apply_map();
    }

    pub async fn run(self) {
        let mut report = tokio::time::interval(REPORT_EVERY);
        loop {
            tokio::select! {
                () = self.nodes_changed.notified() => self.apply_nodes(),
                () = self.map_changed.notified() => {
                    self.apply_map();
                    report.reset_immediately();
                }
                _ = report.tick() => self.report(),
            }
        }
    }

    fn apply_nodes(&self) {
        let (known, mut names) = (self.known.values(), Hosts::default());
        for (name, addresses) in known.iter().filter_map(|(_, named)| named.as_ref()) {
            addresses.iter().for_each(|address| names.add(name, *address));
        }
        tracing::debug!(nodes = known.len(), "updating the DNS records of nodes");
        *self.shared.nodes.write() = names;
        self.shared.clients.set_nodes(known.into_iter().flat_map(|(addresses, _)| addresses));
    }

    fn apply_map(&self) {
        let data = self.map.get_typed(NAMESPACE, CONFIG_MAP).and_then(|map| map.data).unwrap_or_default();
        let mut own = self.listen.clone();
        if let Some(Kind::ClusterIp(ips)) =
            self.shared.index.read().service(NAMESPACE, SERVICE).map(|s| &s.kind)
        {
            own.extend(ips.iter().map(|ip| SocketAddr::new(*ip, 53)));
        }

        let mut settings = Settings::read(&data, &self.shared.zone, &own);
        if let Some(data) = self.custom_map.get_typed(NAMESPACE, CUSTOM_CONFIG_MAP).and_then(|map| map.data) {
            settings.add_custom(&data, &self.shared.zone, &own);
        }
        tracing::debug!(
            invalid_entries = settings.problems.len() + settings.custom_problems.len(),
            "applying the DNS ConfigMaps and clearing the cache"
        );
        *self.shared.settings.write() = settings;
        self.shared.forwarder.forget();
    }

    fn report(&self) {
        let settings = self.shared.settings.read();
        self.report_on(&self.map, CONFIG_MAP, &settings.problems);
        self.report_on(&self.custom_map, CUSTOM_CONFIG_MAP, &settings.custom_problems);
    }

    fn report_on(&self, informer: &Informer<ConfigMap>, name: &str, problems: &[String]) {
        let problems = problems.join("; ");
        if let Some(map) = informer.get_typed(NAMESPACE, name).filter(|_| !problems.is_empty()) {
            tracing::warn!(
                "ignoring invalid or unsupported entries of the ConfigMap {NAMESPACE}/{name}: {problems}"
            );
            self.events.warning(&reference(&map), "InvalidSettings", format!("Left out: {problems}"));
        }
    }
}
