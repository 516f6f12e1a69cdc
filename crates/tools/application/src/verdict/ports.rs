//! The containers' ports that an application's addresses and Services lead to. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::{IGNORE, PAGE_CAUSE, ignores};
use crate::addresses::{Address, AddressKind};
use crate::browser::{Standing, Url};
use crate::model::Application;
use crate::object_ref::{ObjectRef, annotation, name_of};
use crate::objects::Objects;
use crate::routes;
use crate::workload::{Readiness, Workload, is_ready};

/// How many of a pod's open ports a message names.
const NAMED_PORTS_MAX: usize = 5;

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
    /// The status of its page, after the redirects within the application.
    Status(u16),
    /// The redirects of its page lead to no page.
    Misdirected(Detour),
}

/// How redirects fail to reach a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detour {
    Endless,
    /// They lead to the visitor's own machine.
    Localhost,
}

impl Reply {
    /// Whether this status is a failure of any page, even of one that need not exist.
    pub(crate) fn is_server_error(self) -> bool {
        matches!(self, Reply::Status(status) if Standing::of(status, false) == Standing::Fails)
    }

    pub(crate) fn is_http(self) -> bool {
        matches!(self, Reply::Status(_) | Reply::Misdirected(_))
    }
}

/// One TCP port of a ready workload, and the pod that stands for all replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct Port {
    pub workload: ObjectRef,
    pub(super) workload_uid: String,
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
    /// Whether the proxy chooses among several rules for its host by the path.
    pub(super) shares_host: bool,
    /// Whether no proxy has taken on its Ingress or route, so that the address leads nowhere.
    pub(super) lacks_proxy: bool,
    pub reply: Reply,
    /// The page that has given the reply, if the front page redirects.
    pub redirected_to: Option<Url>,
    /// The reply at its address. A missing answer is a fault only if this machine has got one before, because a
    /// firewall may block just this machine.
    pub(crate) reply_of_address: Reply,
    /// The addresses on which its pod listens for TCP, including other ports and loopback.
    pub(crate) listeners: Vec<SocketAddr>,
}

impl Port {
    /// Such as `deployment/web:80`, followed by the URL of a route. It stays the same when the pod is replaced or moves.
    pub fn key(&self) -> String {
        match self.url.as_ref().filter(|_| self.is_routed) {
            Some(url) => format!("{}:{} {url}", self.workload, self.number),
            None => format!("{}:{}", self.workload, self.number),
        }
    }

    /// The keys under which its page is remembered. A published URL is the same page for a visitor, whichever port of
    /// whichever workload is behind it.
    fn page_keys(&self) -> impl Iterator<Item = String> {
        self.url.clone().filter(|_| self.is_published).into_iter().chain([self.key()])
    }

    /// Whether the route has a path, which the proxy may remove or rewrite.
    pub(super) fn has_prefix(&self) -> bool {
        self.url.as_deref().and_then(Url::parse).is_some_and(|url| url.uri.path() != "/")
    }

    /// Whether a visitor gets this very reply, if need be after a login. On a host with several rules, the pod may have
    /// been asked for a path that the proxy would have rewritten, or sent to another pod.
    pub(super) fn is_visitors_reply(&self) -> bool {
        self.is_published && (!self.shares_host || self.reply_of_address == self.reply)
    }

    /// What the status of its front page means for a visitor.
    pub fn standing(&self) -> Option<Standing> {
        Some(Standing::of(self.status()?, self.redirected_to.is_some() && self.is_visitors_reply()))
    }

    /// Whether the pod itself expects TLS, so that only the address can be asked for the page.
    pub(super) fn speaks_tls(&self) -> bool {
        !self.is_routed && self.url.as_ref().is_some_and(|url| url.starts_with("https:"))
    }

    /// The status code of its front page.
    pub fn status(&self) -> Option<u16> {
        if let Reply::Status(status) = self.reply { Some(status) } else { None }
    }

    /// Whether the pod listens, but its address refuses connections or has no proxy.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_open() && self.reply_of_address == Reply::Closed
    }

    /// A sentence about a closed port, with the ports on which the pod listens instead.
    pub(crate) fn describe_closed(&self) -> String {
        let Port { workload, number, listeners, .. } = self;
        if listeners.iter().any(|own| own.port() == *number) {
            return format!("{workload} listens on port {number} only for localhost");
        }

        let reachable = listeners.iter().filter(|own| !own.ip().is_loopback());
        let others: BTreeSet<u16> = reachable.map(SocketAddr::port).collect();
        let others: Vec<String> = others.iter().take(NAMED_PORTS_MAX).map(u16::to_string).collect();
        let instead =
            if others.is_empty() { String::new() } else { format!(", but on {}", others.join(", ")) };
        format!("{workload} does not listen on port {number} of its pod's address{instead}")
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
    /// The final statuses of the pages that were below 400, also by their URLs. Version 0.6.0 has not recorded these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub statuses: BTreeMap<String, u16>,
    /// The URLs that answered this machine at their address. Another machine may continue a stored update, so these
    /// are not stored.
    #[serde(skip)]
    pub reached: BTreeSet<String>,
}

impl WorkingPorts {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// The earlier status of the port's page, if that was below 400.
    pub fn good_status(&self, port: &Port) -> Option<u16> {
        port.url.as_ref()?;
        port.page_keys().find_map(|key| self.statuses.get(&key).copied())
    }

    /// Whether the port's page has answered in HTTP.
    pub(super) fn had_page(&self, port: &Port) -> bool {
        port.url.is_some() && self.pages.contains(&port.key()) || self.good_status(port).is_some()
    }
}

impl<'a> FromIterator<&'a Port> for WorkingPorts {
    fn from_iter<I: IntoIterator<Item = &'a Port>>(ports: I) -> WorkingPorts {
        let mut working = WorkingPorts::default();
        for port in ports.into_iter().filter(|port| port.is_open()) {
            working.open.insert(port.key());
            working.pages.extend(port.reply.is_http().then(|| port.key()));
            if let Some(status @ ..400) = port.status() {
                working.statuses.extend(port.page_keys().map(|key| (key, status)));
            }
            if matches!(port.reply_of_address, Reply::Status(..400)) {
                working.reached.extend(port.url.clone());
            }
        }
        working
    }
}

/// What finding the ports needs from the objects, by name.
pub(super) struct Index<'a> {
    ready_pods: HashMap<ObjectRef, &'a Pod>,
    /// For each Ingress, HTTPRoute and load balancer. This machine may not resolve a site's name, or only to a cache in front of it.
    proxies: HashMap<ObjectRef, IpAddr>,
    /// The Ingresses and HTTPRoutes that no proxy has given an address or a host name.
    unserved: HashSet<ObjectRef>,
    divided_hosts: HashSet<String>,
    silenced_namespaces: HashSet<&'a str>,
}

fn is_silenced(metadata: &ObjectMeta) -> bool {
    annotation(metadata, IGNORE).is_some_and(|causes| ignores(causes, PAGE_CAUSE))
}

impl<'a> Index<'a> {
    pub fn new(objects: &'a Objects) -> Index<'a> {
        let mut proxies = HashMap::new();
        let mut unserved = HashSet::new();
        for ingress in &objects.ingresses {
            let entries =
                ingress.status.as_ref().and_then(|own| own.load_balancer.as_ref()?.ingress.as_ref());
            let proxy =
                entries.into_iter().flatten().find_map(|entry| entry.ip.as_ref()?.parse::<IpAddr>().ok());
            proxies.extend(proxy.map(|proxy| (ObjectRef::of("Ingress", &ingress.metadata), proxy)));
            if entries.is_none_or(Vec::is_empty) {
                unserved.insert(ObjectRef::of("Ingress", &ingress.metadata));
            }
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
            if gateway.addresses().next().is_none() {
                unserved.insert(ObjectRef::of("Gateway", &gateway.metadata));
            }
        }
        for route in &objects.routes {
            let proxy = route.gateways().find_map(|gateway| proxies.get(&gateway).copied());
            proxies.extend(proxy.map(|proxy| (ObjectRef::of("HTTPRoute", &route.metadata), proxy)));
            if route.gateways().all(|gateway| unserved.contains(&gateway)) {
                unserved.insert(ObjectRef::of("HTTPRoute", &route.metadata));
            }
        }

        let pods =
            objects.pods.iter().filter(|pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none());
        let namespaces = objects.namespaces.iter().map(|namespace| &namespace.metadata);
        Index {
            ready_pods: pods.map(|pod| (ObjectRef::of("Pod", &pod.metadata), pod)).collect(),
            proxies,
            unserved,
            divided_hosts: routes::divided_hosts(objects),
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
            if let Some(port) = workload.and_then(|workload| self.port_behind(application, address, workload))
                && (seen.insert((&address.workload, port.number)) || port.is_routed)
            {
                ports.entry(port.key()).or_insert(port);
            }
        }
        ports.into_values().collect()
    }

    /// The proxy or node to which a visitor of this address connects. Only addresses that the cluster has assigned get
    /// a request, because a tenant can write any other into a Service.
    pub fn entrance_of(&self, application: &Application, address: &Address) -> Option<SocketAddr> {
        let is_of_node = |host: &&String| {
            let mut workloads = application.workloads.iter();
            workloads.any(|own| {
                Some(&own.object) == address.workload.as_ref() && own.node_addresses.contains(*host)
            })
        };
        let node_address = || address.host.as_ref().filter(is_of_node)?.parse().ok();

        let ip = self.proxies.get(&address.source).copied().or_else(node_address)?;
        Some(SocketAddr::new(ip, address.port.try_into().ok()?))
    }

    fn port_behind(&self, application: &Application, address: &Address, workload: &Workload) -> Option<Port> {
        let number = address.target_port.filter(|_| address.protocol == "TCP")?.try_into().ok()?;
        let mut names =
            workload.pods.iter().map(|name| ObjectRef::new("Pod", &workload.object.namespace, name));
        let pod = names.find_map(|name| self.ready_pods.get(&name))?;
        let spec = pod.spec.as_ref()?;
        let is_routed = matches!(address.kind, AddressKind::Ingress | AddressKind::Route);

        Some(Port {
            workload: workload.object.clone(),
            workload_uid: workload.metadata.uid.clone().unwrap_or_default(),
            pod: name_of(&pod.metadata).to_owned(),
            container: spec.containers.first()?.name.clone(),
            node: spec.node_name.clone().unwrap_or_default(),
            number,
            url: address.url.clone(),
            is_routed,
            shares_host: is_routed
                && address.host.as_ref().is_some_and(|host| self.divided_hosts.contains(host)),
            is_published: address.kind != AddressKind::Service,
            entrance: self.entrance_of(application, address),
            lacks_proxy: self.unserved.contains(&address.source),
            reply: Reply::Unknown,
            redirected_to: None,
            reply_of_address: Reply::Unknown,
            listeners: Vec::new(),
        })
    }
}
