//! Finds the container ports that an application's addresses and Services lead to. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::{IGNORE, PAGE_CAUSE, ignores};
use crate::addresses::{Address, AddressKind, WEB_PORTS};
use crate::browser::{Standing, Url};
use crate::model::Application;
use crate::object_ref::{ObjectRef, annotation, name_of};
use crate::objects::Objects;
use crate::routes;
use crate::workload::{Readiness, Workload, is_ready};

/// The most ports that the message about a closed port lists as open instead.
const NAMED_PORTS_MAX: usize = 5;

/// The result of examining a port of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The port was not examined, for lack of a permission, of time, or of an answer from its node.
    Unknown,
    /// Nothing listens on this port of the pod's address.
    Closed,
    /// A program listens on the port. It was not asked for a page, or speaks a protocol other than HTTP.
    Open,
    /// The HTTP request to the port has timed out, or could not reach the published address.
    Silent,
    /// The port has answered with this HTTP status, after the redirects within the application.
    Status(u16),
    /// The port answers in HTTP, but its redirects never reach a page.
    Misdirected(Detour),
}

/// The way in which a site's redirects fail to reach a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detour {
    /// The redirects form a loop, or are too many.
    Endless,
    /// A redirect leads to localhost, which is the visitor's own machine.
    Localhost,
}

impl Reply {
    /// Whether the reply is an HTTP status, such as 500, that means failure for any page, even for a page that need not
    /// exist.
    pub(crate) fn is_server_error(self) -> bool {
        matches!(self, Reply::Status(status) if Standing::of(status, false) == Standing::Fails)
    }

    pub(crate) fn is_http(self) -> bool {
        matches!(self, Reply::Status(_) | Reply::Misdirected(_))
    }
}

/// One TCP port of a ready workload, with the result of examining it. One pod is examined on behalf of all replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct Port {
    pub workload: ObjectRef,
    pub(super) workload_uid: String,
    pub pod: String,
    pub(super) container: String,
    pub(super) node: String,
    pub number: u16,
    /// The URL of the port's front page, which the health check requests. `None` if the port is not taken to speak
    /// HTTP.
    pub url: Option<String>,
    /// Whether an Ingress or an HTTPRoute leads to the port. For other ports, HTTP is only a guess.
    pub is_routed: bool,
    /// Whether the port has an address outside the cluster.
    pub is_published: bool,
    /// The socket address of the proxy or node to which a visitor of `url` connects. `None` unless the cluster has
    /// assigned such an address.
    pub(super) entrance: Option<SocketAddr>,
    /// Whether the URL's host has a rule for a path other than `/`, so that the proxy may send some of its requests to
    /// other pods.
    pub(super) shares_host: bool,
    /// Whether no proxy has accepted the port's Ingress or HTTPRoute, so that the address leads nowhere.
    pub(super) lacks_proxy: bool,
    /// The result of examining the port, as it counts for the health check. It comes from the pod, or from the
    /// published address.
    pub reply: Reply,
    /// The last URL that was requested after redirects, and that has given `reply`. `None` if `url` does not redirect.
    pub redirected_to: Option<Url>,
    /// The reply to a request at the port's published address, as opposed to the pod. A missing answer is a health
    /// problem only if this machine has got an answer before, because a firewall may block just this machine.
    pub(crate) reply_of_address: Reply,
    /// All socket addresses on which the pod listens for TCP, including other ports and loopback.
    pub(crate) listeners: Vec<SocketAddr>,
}

impl Port {
    /// Returns an identifier of the port that stays the same when its pod is replaced or moves, such as
    /// `deployment/web:80`. For a port behind an Ingress or route, the URL follows.
    pub fn key(&self) -> String {
        match self.url.as_ref().filter(|_| self.is_routed) {
            Some(url) => format!("{}:{} {url}", self.workload, self.number),
            None => format!("{}:{}", self.workload, self.number),
        }
    }

    /// Returns the keys under which [`WorkingPorts::statuses`] records this port's page: its published URL, if it has
    /// one, and [`Port::key`]. For a visitor, a URL stays the same page whichever port of whichever workload is behind
    /// it.
    fn page_keys(&self) -> impl Iterator<Item = String> {
        self.url.clone().filter(|_| self.is_published).into_iter().chain([self.key()])
    }

    /// Whether the port's URL has a path other than `/`, which the proxy may remove or rewrite.
    pub(super) fn has_prefix(&self) -> bool {
        self.url.as_deref().and_then(Url::parse).is_some_and(|url| url.uri.path() != "/")
    }

    /// Whether `reply` is the reply that a visitor gets at the published address, if need be after a login. That is
    /// uncertain on a host with several rules: the pod may have been asked for a path that the proxy would have
    /// rewritten, or sent to another pod.
    pub(super) fn is_visitors_reply(&self) -> bool {
        self.is_published && (!self.shares_host || self.reply_of_address == self.reply)
    }

    /// Classifies the HTTP status of the port's page, by whether the page works for a visitor. `None` without a status.
    pub fn standing(&self) -> Option<Standing> {
        Some(Standing::of(self.status()?, self.redirected_to.is_some() && self.is_visitors_reply()))
    }

    /// Whether the port's number is usual for a web site, so that its silence does not suggest another protocol.
    pub(super) fn is_web_port(&self) -> bool {
        WEB_PORTS.contains(&self.number.into())
    }

    /// Whether the pod itself expects TLS on this port, so that the page can be requested only at the published
    /// address.
    pub(super) fn speaks_tls(&self) -> bool {
        !self.is_routed && self.url.as_ref().is_some_and(|url| url.starts_with("https:"))
    }

    /// Returns the HTTP status of the port's page. `None` if the port has given no status.
    pub fn status(&self) -> Option<u16> {
        if let Reply::Status(status) = self.reply { Some(status) } else { None }
    }

    /// Whether the pod listens on the port, but the published address refuses connections or has no proxy.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_open() && self.reply_of_address == Reply::Closed
    }

    /// Whether the port's page was not seen as a visitor gets it, although nothing is known to be wrong: no request was
    /// possible, a usual web port has not answered in time, or the route's address refuses this machine.
    pub(super) fn is_unchecked(&self) -> bool {
        match self.reply {
            Reply::Unknown => true,
            Reply::Silent if self.is_web_port() => true,
            Reply::Open if self.is_published && self.speaks_tls() => self.reply_of_address == Reply::Unknown,
            _ => self.is_routed && self.is_refused(),
        }
    }

    /// Whether any path of an Ingress or HTTPRoute leads to the port. Unlike `is_routed`, this includes the paths below
    /// the front page of their host, and wildcard hosts.
    pub(super) fn is_behind_route(&self, application: &Application) -> bool {
        application.routed_ports.get(&self.workload).is_some_and(|ports| ports.contains(&self.number.into()))
    }

    /// Returns a sentence about a port that was found closed. It says that the workload listens on this port only for
    /// localhost, or else that it does not listen there, and on which other ports it does.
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

/// The ports of one namespace that worked before a change, and so must work after it. An update stores them in its
/// journal entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkingPorts {
    /// The ports on which a program listened, by [`Port::key`].
    pub open: BTreeSet<String>,
    /// The open ports that also answered in HTTP, with any status, by [`Port::key`].
    pub pages: BTreeSet<String>,
    /// The HTTP status of each port's page after redirects, if it was below 400. The keys are [`Port::key`] and, for a
    /// published page, also its URL.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub statuses: BTreeMap<String, u16>,
    /// The URLs that answered this machine at their published address with a status below 400. They are not stored,
    /// because another machine may continue a stored update.
    #[serde(skip)]
    pub reached: BTreeSet<String>,
}

impl WorkingPorts {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the HTTP status that the port's page had before the change, if it was below 400.
    pub fn good_status(&self, port: &Port) -> Option<u16> {
        port.url.as_ref()?;
        port.page_keys().find_map(|key| self.statuses.get(&key).copied())
    }

    /// Returns the number and the URL of a port on which the workload answered in HTTP before the change.
    pub(crate) fn page_of(&self, workload: &ObjectRef) -> Option<(u16, Url)> {
        let prefix = format!("{workload}:");
        let port = self.pages.iter().find_map(|key| key.strip_prefix(&prefix))?;
        match port.split_once(' ') {
            Some((number, url)) => number.parse().ok().zip(Url::parse(url)),
            None => port.parse().ok().zip(Url::parse(&format!("http://localhost:{port}/"))),
        }
    }

    /// Whether the port answered in HTTP before the change.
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

/// Lookup tables of pods, proxies and hosts, for finding the ports of applications.
pub(super) struct Index<'a> {
    ready_pods: HashMap<ObjectRef, &'a Pod>,
    /// The IP address of the proxy or load balancer for each Ingress, HTTPRoute, Gateway and Service. Requests go
    /// there, because this machine may not resolve a site's name, or may resolve it to a cache in front of the site.
    proxies: HashMap<ObjectRef, IpAddr>,
    /// The Ingresses, Gateways and HTTPRoutes whose status has no address or host name from a proxy. For an HTTPRoute,
    /// that is the status of its Gateways.
    unserved: HashSet<ObjectRef>,
    /// The hosts that have an Ingress or HTTPRoute rule for a path other than `/`, so that their requests may go to
    /// different pods.
    divided_hosts: HashSet<String>,
    /// The namespaces whose annotation [`IGNORE`] turns off the requests to their applications.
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

    /// Returns the TCP ports of the application's ready workloads that an address or a Service leads to, none of which
    /// is examined yet. Workloads and namespaces that opt out with [`IGNORE`] have none. A port appears once for each
    /// URL that an Ingress or route leads to it, or else once, with its first address.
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

    /// Returns the socket address of the proxy or node to which a visitor of `address` connects. `None` unless the
    /// cluster has assigned that IP address: a tenant can write any other address into a Service, and must not get
    /// requests sent there.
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
