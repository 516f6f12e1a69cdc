//! The containers' ports that an application's addresses and Services lead to. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::{IGNORE, PAGE_CAUSE, ignores};
use crate::addresses::{Address, AddressKind};
use crate::model::Application;
use crate::object_ref::{ObjectRef, annotation, name_of};
use crate::objects::Objects;
use crate::workload::{Readiness, Workload, is_ready};

/// What a port was seen to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// It was not examined, for lack of a permission, of time, or of an answer from its node.
    Unknown,
    /// Nothing listens on the pod's address.
    Closed,
    /// A program listens. It was not asked for a page, or speaks another protocol.
    Open,
    /// A request for its page has timed out.
    Silent,
    Status(u16),
}

impl Reply {
    /// 501 is left out: servers that take only POST requests answer a GET with it.
    pub(crate) fn is_server_error(self) -> bool {
        matches!(self, Reply::Status(500 | 502..))
    }
}

/// One TCP port of a ready workload, and the pod that stands for all replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct Port {
    pub workload: ObjectRef,
    pub pod: String,
    pub(super) container: String,
    pub(super) node: String,
    pub number: u16,
    /// Its front page, unless it serves another protocol.
    pub url: Option<String>,
    /// Whether an Ingress or a route leads there. For other ports, HTTP is only a guess.
    pub is_routed: bool,
    /// Whether it has an address outside the cluster.
    pub is_published: bool,
    /// The proxy or node to which a visitor of the URL connects.
    pub(super) entrance: Option<SocketAddr>,
    pub reply: Reply,
    /// The reply at its address. A missing answer is no fault, because a firewall may block just this machine.
    pub(crate) reply_of_address: Reply,
}

impl Port {
    /// Such as `deployment/web:80`, followed by the URL of a route. It stays the same when the pod is replaced or moves.
    pub fn key(&self) -> String {
        match self.url.as_ref().filter(|_| self.is_routed) {
            Some(url) => format!("{}:{} {url}", self.workload, self.number),
            None => format!("{}:{}", self.workload, self.number),
        }
    }

    /// Whether the pod itself expects TLS, so that only the address can be asked for the page.
    pub(super) fn speaks_tls(&self) -> bool {
        !self.is_routed && self.url.as_ref().is_some_and(|url| url.starts_with("https:"))
    }

    /// The status code of its front page.
    pub fn status(&self) -> Option<u16> {
        if let Reply::Status(status) = self.reply { Some(status) } else { None }
    }

    /// Whether the pod listens, but its address refuses connections.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_open() && self.reply_of_address == Reply::Closed
    }

    pub(crate) fn is_open(&self) -> bool {
        !matches!(self.reply, Reply::Unknown | Reply::Closed)
    }
}

/// The ports of one namespace that have worked, by [`Port::key`]. The journal of an update stores them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkingPorts {
    /// A program listened on them.
    pub open: BTreeSet<String>,
    /// They also answered in HTTP, with any status.
    pub pages: BTreeSet<String>,
}

impl WorkingPorts {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

impl<'a> FromIterator<&'a Port> for WorkingPorts {
    fn from_iter<I: IntoIterator<Item = &'a Port>>(ports: I) -> WorkingPorts {
        let mut working = WorkingPorts::default();
        for port in ports.into_iter().filter(|port| port.is_open()) {
            working.open.insert(port.key());
            working.pages.extend(port.status().map(|_| port.key()));
        }
        working
    }
}

/// What finding the ports needs from the objects, by name.
pub(super) struct Index<'a> {
    ready_pods: HashMap<ObjectRef, &'a Pod>,
    /// For each Ingress, HTTPRoute and load balancer. This machine may not resolve a site's name, or only to a cache in front of it.
    proxies: HashMap<ObjectRef, IpAddr>,
    silenced_namespaces: HashSet<&'a str>,
}

fn is_silenced(metadata: &ObjectMeta) -> bool {
    annotation(metadata, IGNORE).is_some_and(|causes| ignores(causes, PAGE_CAUSE))
}

impl<'a> Index<'a> {
    pub fn new(objects: &'a Objects) -> Index<'a> {
        let mut proxies = HashMap::new();
        for ingress in &objects.ingresses {
            let entries =
                ingress.status.as_ref().and_then(|own| own.load_balancer.as_ref()?.ingress.as_ref());
            let proxy =
                entries.into_iter().flatten().find_map(|entry| entry.ip.as_ref()?.parse::<IpAddr>().ok());
            proxies.extend(proxy.map(|proxy| (ObjectRef::of("Ingress", &ingress.metadata), proxy)));
        }
        for service in &objects.services {
            let entries =
                service.status.as_ref().and_then(|own| own.load_balancer.as_ref()?.ingress.as_ref());
            let balancer =
                entries.into_iter().flatten().find_map(|entry| entry.ip.as_ref()?.parse::<IpAddr>().ok());
            proxies.extend(balancer.map(|balancer| (ObjectRef::of("Service", &service.metadata), balancer)));
        }
        for gateway in &objects.gateways {
            let proxy = gateway.addresses().find_map(|text| text.parse::<IpAddr>().ok());
            proxies.extend(proxy.map(|proxy| (ObjectRef::of("Gateway", &gateway.metadata), proxy)));
        }
        for route in &objects.routes {
            let proxy = route.gateways().find_map(|gateway| proxies.get(&gateway).copied());
            proxies.extend(proxy.map(|proxy| (ObjectRef::of("HTTPRoute", &route.metadata), proxy)));
        }

        let pods =
            objects.pods.iter().filter(|pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none());
        let namespaces = objects.namespaces.iter().map(|namespace| &namespace.metadata);
        Index {
            ready_pods: pods.map(|pod| (ObjectRef::of("Pod", &pod.metadata), pod)).collect(),
            proxies,
            silenced_namespaces: namespaces.filter(|metadata| is_silenced(metadata)).map(name_of).collect(),
        }
    }

    /// Each port once for each site that is routed there, or else with its first address. None has a reply yet.
    pub fn ports_of(&self, application: &Application) -> Vec<Port> {
        if self.silenced_namespaces.contains(application.namespace.as_str()) {
            return Vec::new();
        }

        let ready: HashMap<&ObjectRef, &Workload> = application
            .workloads
            .iter()
            .filter(|workload| workload.readiness == Readiness::Ready && workload.ready_pods > 0)
            .filter(|workload| !is_silenced(&workload.metadata))
            .map(|workload| (&workload.object, workload))
            .collect();

        let mut ports = BTreeMap::new();
        let mut seen = HashSet::new();
        for address in application.addresses.iter().chain(&application.inner_addresses) {
            let workload = address.workload.as_ref().and_then(|object| ready.get(object));
            if let Some(port) = workload.and_then(|workload| self.port_behind(address, workload))
                && (seen.insert((&address.workload, port.number)) || port.is_routed)
            {
                ports.entry(port.key()).or_insert(port);
            }
        }
        ports.into_values().collect()
    }

    fn port_behind(&self, address: &Address, workload: &Workload) -> Option<Port> {
        let number = address.target_port.filter(|_| address.protocol == "TCP")?.try_into().ok()?;
        let mut names =
            workload.pods.iter().map(|name| ObjectRef::new("Pod", &workload.object.namespace, name));
        let pod = names.find_map(|name| self.ready_pods.get(&name))?;
        let spec = pod.spec.as_ref()?;

        // Only addresses that the cluster has assigned get a request. A tenant can write any other into a Service.
        let node_address = address.host.as_ref().filter(|host| workload.node_addresses.contains(*host));
        let entrance = self.proxies.get(&address.source).copied().or_else(|| node_address?.parse().ok());

        Some(Port {
            workload: workload.object.clone(),
            pod: name_of(&pod.metadata).to_owned(),
            container: spec.containers.first()?.name.clone(),
            node: spec.node_name.clone().unwrap_or_default(),
            number,
            url: address.url.clone(),
            is_routed: matches!(address.kind, AddressKind::Ingress | AddressKind::Route),
            is_published: address.kind != AddressKind::Service,
            entrance: entrance.zip(u16::try_from(address.port).ok()).map(SocketAddr::from),
            reply: Reply::Unknown,
            reply_of_address: Reply::Unknown,
        })
    }
}
