//! Attaches routes to listeners, and computes each object's status and the routing rules. Pure.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use erased::Sort;
use serde_json::{Value, json};

use super::api::{
    self, GROUP, Gateway, GatewayClass, GrantFrom, GrantTo, HttpRoute, Kind, Listener, ObjectReference,
    ParentReference, ReferenceGrant, RouteKind, TlsPolicy, condition,
};
use super::balancers::{Balancer, UdpPorts};
use super::filters::Mirror;
use super::policies::{self, Policies, Users};
use super::read::{action, conditions, filters, share};
use super::rules::{Action, ExcludedHosts, Layer, Rule, RuleTable, Rules, Target};
use super::{balancers, cost, features, hosts};
use crate::CONTROLLER;
use crate::config::backend::Backend;
use crate::config::budget::Exceeded;
use crate::config::certificates::{Certificate, Certificates};
use crate::config::claims::record::Record;
use crate::config::claims::{Claims, is_within};
use crate::config::meters::Meter;
use crate::config::objects::{self, NoBackend, Objects, Port};
use crate::config::settings::Settings;

type Unresolved = Option<(&'static str, String)>;

/// The current Gateway API objects, and the proxies' addresses and ports.
#[derive(Clone, Debug, Default)]
pub struct Input {
    pub classes: Vec<GatewayClass>,
    pub gateways: Vec<Gateway>,
    pub routes: Vec<HttpRoute>,
    pub grants: Vec<ReferenceGrant>,
    pub policies: Vec<TlsPolicy>,
    /// The resources that are installed, of those that not every release has.
    pub installed: Vec<&'static str>,
    /// Labels of namespaces, by name.
    pub namespaces: HashMap<String, HashMap<String, String>>,
    /// The proxies' addresses.
    pub addresses: Vec<String>,
    pub http_port: u16,
    pub https_port: u16,
    /// Whether gateways get addresses of their own, at which their listeners may have any port.
    pub own_addresses: bool,
    /// Whether routes can have retries: the field is in the experimental channel of the Gateway API alone.
    pub retries: bool,
    pub ingress_claims: Claims,
    pub record: Record,
    pub settings: Settings,
}

impl Input {
    /// The gateways that are served here.
    pub fn gateways(&self) -> impl Iterator<Item = &Gateway> {
        let ours = |class: &GatewayClass| class.spec.controller_name == CONTROLLER;
        self.gateways.iter().filter(move |gateway| {
            let mut classes = self.classes.iter().filter(|class| ours(class));
            classes.any(|class| class.metadata.name == gateway.spec.gateway_class_name)
        })
    }

    /// The keys of the services that the rules depend on, whether or not they exist.
    pub fn services(&self) -> Vec<String> {
        let mut out: Vec<String> = self.gateways().map(balancers::key).collect();
        for (route, rule) in
            self.routes.iter().flat_map(|route| route.spec.rules.iter().map(move |rule| (route, rule)))
        {
            let filters = rule.backend_refs.iter().flat_map(|backend| &backend.filters).chain(&rule.filters);
            for to in rule.backend_refs.iter().chain(filters.map(|filter| &filter.request_mirror.backend_ref))
            {
                out.push(format!(
                    "{}/{}",
                    to.namespace.as_ref().unwrap_or(&route.metadata.namespace),
                    to.name
                ));
            }
        }
        out
    }

    pub fn config_maps(&self) -> impl Iterator<Item = String> {
        self.policies.iter().flat_map(policies::config_maps)
    }

    /// An object's current status and resource version.
    pub fn status(&self, resource: &str, namespace: &str, name: &str) -> Option<(&Value, &str)> {
        fn find<'a, S: 'a>(
            all: impl IntoIterator<Item = &'a api::Object<S>>,
            namespace: &str,
            name: &str,
        ) -> Option<(&'a Value, &'a str)> {
            let mut all = all.into_iter();
            let found = all.find(|o| o.metadata.namespace == namespace && o.metadata.name == name)?;
            Some((&found.status, &found.metadata.resource_version))
        }
        match resource {
            "gatewayclasses" => find(&self.classes, namespace, name),
            "gateways" => find(&self.gateways, namespace, name),
            policies::RESOURCE => find(&self.policies, namespace, name),
            _ => find(
                self.routes.iter().filter(|route| route.spec.kind.resource() == resource),
                namespace,
                name,
            ),
        }
    }
}

/// An object's desired status. Condition timestamps are added when it is written.
#[derive(Debug, PartialEq)]
pub struct Status {
    pub resource: &'static str,
    pub namespace: String,
    pub name: String,
    pub status: Value,
}

#[derive(Default)]
pub struct Attached {
    pub rules: RuleTable,
    pub certificates: Certificates,
    pub statuses: Vec<Status>,
    /// Those of Ingresses and Gateways.
    pub claims: Claims,
}

/// A listener and its validation result.
struct Place<'a> {
    gateway: &'a Gateway,
    listener: &'a Listener,
    /// The index of the Gateway's rules, if it has dedicated addresses.
    own: Option<usize>,
    /// Whether it is served at the nodes' addresses.
    shared: bool,
    /// Hosts of the gateway's more specific listeners on this port.
    more_specific: Arc<[String]>,
    /// Reason and message.
    refused: Option<(&'static str, String)>,
    conflict: Unresolved,
    unresolved: Unresolved,
    /// The route kinds that it accepts.
    kinds: Vec<Kind>,
    attached: usize,
}

impl Place<'_> {
    fn works(&self) -> bool {
        self.refused.is_none() && self.unresolved.is_none() && self.conflict.is_none()
    }

    fn layer(&self) -> Layer {
        match self.listener.protocol.as_str() {
            "TLS" if self.listener.passes_through() => Layer::Passthrough,
            "TLS" => Layer::Terminate,
            "TCP" => Layer::Tcp,
            "UDP" => Layer::Udp,
            _ => Layer::Http,
        }
    }

    fn host(&self) -> &str {
        self.listener.hostname.as_deref().unwrap_or_default()
    }

    fn status(&self) -> Value {
        let generation = self.gateway.metadata.generation;
        let good = |kind, reason| condition(kind, true, reason, "", generation);
        let bad =
            |kind, (reason, message): &(&str, String)| condition(kind, false, reason, message, generation);
        let accepted = match self.refused.as_ref().or(self.conflict.as_ref()) {
            Some(why) => bad("Accepted", why),
            None => good("Accepted", "Accepted"),
        };
        let conflicted = match &self.conflict {
            Some((reason, message)) => condition("Conflicted", true, reason, message, generation),
            None => condition("Conflicted", false, "NoConflicts", "", generation),
        };
        let resolved = self
            .unresolved
            .as_ref()
            .map_or_else(|| good("ResolvedRefs", "ResolvedRefs"), |why| bad("ResolvedRefs", why));
        let programmed = match self.works() {
            true if self.layer() != Layer::Http && self.own.is_none() && !self.shared => {
                let message =
                    format!("the service {} has no address for this port yet", balancers::key(self.gateway));
                bad("Programmed", &("Pending", message))
            }
            true => good("Programmed", "Programmed"),
            false => bad("Programmed", &("Invalid", "the other conditions name the reason".to_owned())),
        };
        let kinds: Vec<Value> =
            self.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind.name()})).collect();
        json!({"name": self.listener.name, "supportedKinds": kinds, "attachedRoutes": self.attached,
            "conditions": [accepted, conflicted, resolved, programmed]})
    }
}

/// Computes the rules and statuses. On a conflict, the older route wins.
pub fn attach(input: &Input, objects: &impl Objects) -> Attached {
    let mut out = Attached::default();
    let claims = input.record.rank(hosts::claims(input), input.settings.exclusive_hosts);
    let ours = |class: &&GatewayClass| class.spec.controller_name == CONTROLLER;
    for class in input.classes.iter().filter(ours) {
        let accepted = condition("Accepted", true, "Accepted", "", class.metadata.generation);
        out.statuses.push(Status {
            resource: "gatewayclasses",
            namespace: String::new(),
            name: class.metadata.name.clone(),
            status: json!({"conditions": [accepted], "supportedFeatures": features::names(input.own_addresses, input.retries, &input.installed)}),
        });
    }
    let gateways: Vec<&Gateway> = input.gateways().collect();
    let mut places: Vec<Place<'_>> = vec![];
    let mut addresses: Vec<Vec<IpAddr>> = vec![];
    for gateway in &gateways {
        let balancer = Balancer::of(gateway, objects);
        let ports = balancer.ports.iter().filter(|(_, protocol)| protocol == "TCP");
        let ips = balancer.addresses.iter().chain(&balancer.cluster_ips);
        let at: Vec<SocketAddr> =
            ports.flat_map(|(port, _)| ips.clone().map(|ip| (*ip, *port).into())).collect();
        let index = out.rules.add_gateway(&at);
        for listener in &gateway.spec.listeners {
            let own = balancer.serves(listener).then_some(index);
            let place = place(input, objects, gateway, listener, own, &claims, &mut out.certificates);
            out.rules.own(index).listen(place.layer(), listener.port);
            places.push(place);
        }
        addresses.push(balancer.addresses);
    }
    let mut routes: Vec<&HttpRoute> = input.routes.iter().collect();
    routes.order_by_key(|r| (r.metadata.creation_timestamp.clone(), r.key()));
    let (policies, udp) = (Policies::new(&input.policies, objects), balancers::udp_ports(input));
    let (backends, named, users) = Default::default();
    let mut made = Made { input, objects, claims: &claims, policies, udp, backends, named, users };
    for route in routes {
        for &Place { gateway, listener, .. } in &places {
            let is_parent = route.spec.parent_refs.iter().any(|parent| parent.is(gateway, route));
            if is_parent && allows(input, gateway, listener, &route.metadata.namespace) {
                out.certificates.trust(&route.metadata.namespace, &gateway.metadata.namespace);
            }
        }

        let account = out.rules.budget.account(&route.metadata.namespace, &input.settings);
        let exceeded = copies(route, &places).and_then(|copies| cost::charge(route, copies, account).err());
        let parents: Vec<Value> = route
            .spec
            .parent_refs
            .iter()
            .filter_map(|p| made.join(route, p, exceeded.as_ref(), &mut places, &mut out.rules))
            .collect();
        let known = route.status["parents"].as_array().into_iter().flatten();
        let others: Vec<Value> =
            known.clone().filter(|p| p["controllerName"] != CONTROLLER).cloned().collect();
        // A route that no longer references our Gateways has its old parent statuses removed.
        if !parents.is_empty() || others.len() < known.count() {
            out.statuses.push(Status {
                resource: route.spec.kind.resource(),
                namespace: route.metadata.namespace.clone(),
                name: route.metadata.name.clone(),
                status: json!({"parents": others.into_iter().chain(parents).collect::<Vec<_>>()}),
            });
        }
    }
    for (policy, status) in made.policies.statuses(&made.users) {
        let api::Meta { namespace, name, .. } = policy.metadata.clone();
        out.statuses.push(Status { resource: policies::RESOURCE, namespace, name, status });
    }
    for (gateway, own_addresses) in gateways.into_iter().zip(addresses) {
        let addresses = usable_addresses(input, gateway, &own_addresses);
        out.statuses.push(gateway_status(gateway, &places, addresses));
    }
    Attached { claims, ..out }
}

/// For how many pairs of a listener and a host a route asks; `None` if it names none of our Gateways.
fn copies(route: &HttpRoute, places: &[Place<'_>]) -> Option<usize> {
    let mut copies = None;
    for parent in &route.spec.parent_refs {
        for place in places.iter().filter(|place| parent.is(place.gateway, route)) {
            let count = copies.get_or_insert(0);
            if parent.selects(place.listener) {
                *count += common_hosts(place.host(), &route.spec.hostnames).len();
            }
        }
    }
    copies
}

/// A Gateway's usable addresses, or why it has none.
fn usable_addresses(
    input: &Input,
    gateway: &Gateway,
    own: &[IpAddr],
) -> Result<Vec<String>, (&'static str, String)> {
    let have = match own.is_empty() && !input.own_addresses {
        true => input.addresses.clone(),
        false => own.iter().map(ToString::to_string).collect(),
    };
    let wanted: Vec<String> = gateway.spec.wanted_addresses().map(str::to_owned).collect();
    if let Some(missing) = wanted.iter().find(|wanted| !have.contains(wanted)) {
        return Err(("AddressNotUsable", format!("the gateway cannot have the address {missing}")));
    }
    match have.is_empty() {
        true if input.own_addresses => {
            let message = format!("the service {} has no address yet", balancers::key(gateway));
            Err(("AddressNotAssigned", message))
        }
        true => Err(("AddressNotAssigned", "no node serves gateways".to_owned())),
        false => Ok(if wanted.is_empty() { have } else { wanted }),
    }
}

fn gateway_status(
    gateway: &Gateway,
    places: &[Place<'_>],
    addresses: Result<Vec<String>, (&'static str, String)>,
) -> Status {
    let own: Vec<&Place<'_>> = places.iter().filter(|p| std::ptr::eq(p.gateway, gateway)).collect();
    let working = own.iter().filter(|p| p.works()).count();
    let generation = gateway.metadata.generation;
    let accepted = match gateway.spec.refusal() {
        Some((reason, message)) => condition("Accepted", false, reason, message, generation),
        None if working == own.len() => condition("Accepted", true, "Accepted", "", generation),
        None => {
            condition("Accepted", working > 0, "ListenersNotValid", "not all listeners are valid", generation)
        }
    };
    let programmed = match &addresses {
        _ if working == 0 => condition("Programmed", false, "Invalid", "no listener is valid", generation),
        Err((reason, message)) => condition("Programmed", false, reason, message, generation),
        Ok(_) => condition("Programmed", true, "Programmed", "", generation),
    };
    let addresses = addresses.unwrap_or_default().into_iter();
    let addresses: Vec<Value> = addresses.map(|a| json!({"type": "IPAddress", "value": a})).collect();
    let listeners: Vec<Value> = own.iter().map(|p| p.status()).collect();
    Status {
        resource: "gateways",
        namespace: gateway.metadata.namespace.clone(),
        name: gateway.metadata.name.clone(),
        status: json!({"addresses": addresses, "conditions": [accepted, programmed], "listeners": listeners}),
    }
}

fn place<'a>(
    input: &Input,
    objects: &impl Objects,
    gateway: &'a Gateway,
    listener: &'a Listener,
    own: Option<usize>,
    claims: &Claims,
    certificates: &mut Certificates,
) -> Place<'a> {
    let secure = listener.is_tls();
    let port = if secure { input.https_port } else { input.http_port };
    let is_shared = listener.port == port && (secure || listener.protocol == "HTTP");
    let any_port = own.is_some() || input.own_addresses;
    let is_proxies_port = [input.http_port, input.https_port].contains(&listener.port);
    let refused = match listener.protocol.as_str() {
        "HTTP" | "HTTPS" if !is_shared && !any_port => {
            Some(("PortUnavailable", format!("listeners of protocol {} have port {port}", listener.protocol)))
        }
        "TLS" | "TCP" if is_proxies_port && !is_shared && !any_port => {
            Some(("PortUnavailable", format!("port {} is that of all Ingresses and Gateways", listener.port)))
        }
        "HTTPS" | "TLS" if !listener.passes_through() && gateway.spec.validates_clients(listener) => {
            Some(("UnsupportedValue", "the validation of clients' certificates is not supported".to_owned()))
        }
        other if listener.kinds().is_empty() => {
            Some(("UnsupportedProtocol", format!("protocol {other} is not supported")))
        }
        _ => None,
    };
    let is_neighbour =
        |other: &&Listener| other.port == listener.port && other.transport() == listener.transport();
    let mut neighbours = gateway.spec.listeners.iter().filter(is_neighbour);
    let host = listener.hostname.as_deref().unwrap_or_default().to_ascii_lowercase();
    let namespace = [gateway.metadata.namespace.as_str()];
    let owner = claims.other_owner(&host, &namespace).filter(|_| !host.is_empty());
    let conflict =
        if neighbours.clone().any(|other| other.protocol != listener.protocol && !(secure && other.is_tls()))
        {
            Some(("ProtocolConflict", "another listener has the same port and another protocol".to_owned()))
        } else if neighbours.clone().filter(|other| other.hostname == listener.hostname).count() > 1 {
            Some(("HostnameConflict", "another listener has the same port and host name".to_owned()))
        } else {
            let owner = owner.filter(|_| !any_port && is_shared);
            owner.map(|owner| ("HostnameConflict", format!("the host name belongs to namespace {owner}")))
        };
    let hosts = neighbours.by_ref().filter_map(|other| {
        let other = other.hostname.as_deref().filter(|other| !other.is_empty())?.to_ascii_lowercase();
        (host.is_empty() || other != host && is_within(&other, &host)).then_some(other)
    });
    let more_specific = hosts.collect();
    let allowed = &listener.allowed_routes.kinds;
    let is = |allowed: &RouteKind, kind: &Kind| {
        allowed.kind == kind.name() && allowed.group.as_deref().unwrap_or(GROUP) == GROUP
    };
    let mut unresolved = None;
    if let Some(other) = allowed.iter().find(|allowed| !listener.kinds().iter().any(|kind| is(allowed, kind)))
    {
        let message =
            format!("routes of kind {} are not supported for protocol {}", other.kind, listener.protocol);
        unresolved = Some(("InvalidRouteKinds", message));
    }
    let is_allowed = |kind: &Kind| allowed.is_empty() || allowed.iter().any(|allowed| is(allowed, kind));
    let kinds = listener.kinds().iter().copied().filter(is_allowed).collect();
    if secure && !listener.passes_through() && refused.is_none() {
        match listener_certificates(input, objects, gateway, listener) {
            Ok(all) => {
                let hosts: Vec<String> = listener.hostname.iter().cloned().collect();
                all.iter().for_each(|certificate| {
                    certificates.add(&hosts, certificate, &gateway.metadata.namespace)
                });
            }
            Err(why) => unresolved = Some(why),
        }
    }
    Place {
        gateway,
        listener,
        own,
        shared: is_shared && owner.is_none(),
        more_specific,
        refused,
        conflict,
        unresolved,
        kinds,
        attached: 0,
    }
}

fn listener_certificates(
    input: &Input,
    objects: &impl Objects,
    gateway: &Gateway,
    listener: &Listener,
) -> Result<Vec<Certificate>, (&'static str, String)> {
    let invalid = |message: String| ("InvalidCertificateRef", message);
    let cluster = &input.settings.cluster_certificates;
    let hostname = listener.hostname.as_deref().filter(|host| !host.is_empty());
    let is_covered = hostname.map_or(!cluster.is_empty(), |host| cluster.find(host).is_some());

    let tls = listener.tls.as_ref();
    let references = tls.map(|tls| tls.certificate_refs.as_slice()).unwrap_or_default();
    let is_reserved = hostname.is_some_and(|host| cluster.is_reserved_for_server(host));
    let needs_none = is_covered || cluster.default_certificate().is_some() && !is_reserved;
    let mode = tls.and_then(|tls| tls.mode.as_deref()).unwrap_or("Terminate");
    if mode != "Terminate" || references.is_empty() && !needs_none {
        return Err(invalid("TLS is ended here, which takes a certificate".into()));
    }

    let own = &gateway.metadata.namespace;
    let read = |reference: &ObjectReference| {
        let kind =
            (reference.group.as_deref().unwrap_or_default(), reference.kind.as_deref().unwrap_or("Secret"));
        if kind != ("", "Secret") {
            return Err(invalid(format!("{} {} is no secret", kind.1, reference.name)));
        }
        let namespace = reference.namespace.as_ref().unwrap_or(own);
        if !is_granted(input, ("Gateway", own), ("Secret", namespace, &reference.name)) {
            return Err((
                "RefNotPermitted",
                format!("no ReferenceGrant leads to secret {namespace}/{}", reference.name),
            ));
        }
        let key = format!("{namespace}/{}", reference.name);
        match objects.secret(&key) {
            Some(secret) => Certificate::of_secret(&secret)
                .map(Some)
                .map_err(|why| invalid(format!("secret {key}: {why}"))),
            None if is_covered => Ok(None),
            None => Err(invalid(match hostname.and_then(|host| cluster.refusal(host)) {
                Some(refusal) => format!("there is no TLS secret {key}, and {refusal}"),
                None => format!("there is no TLS secret {key}"),
            })),
        }
    };
    references.iter().map(read).filter_map(Result::transpose).collect()
}

/// Whether an object of the Gateway API may refer to one of the core group.
fn is_granted(
    input: &Input,
    (kind, from): (&str, &String),
    (to_kind, to, name): (&str, &String, &String),
) -> bool {
    let comes = |f: &GrantFrom| f.group == GROUP && f.kind == kind && f.namespace == *from;
    let leads = |t: &GrantTo| {
        t.group.is_empty() && t.kind == to_kind && t.name.as_ref().is_none_or(|n| n.is_empty() || n == name)
    };
    from == to
        || input.grants.iter().any(|grant| {
            grant.metadata.namespace == *to
                && grant.spec.from.iter().any(comes)
                && grant.spec.to.iter().any(leads)
        })
}

/// Whether a listener takes routes of a namespace.
pub fn allows(input: &Input, gateway: &Gateway, listener: &Listener, namespace: &String) -> bool {
    let namespaces = &listener.allowed_routes.namespaces;
    match namespaces.from.as_deref().unwrap_or("Same") {
        "All" => true,
        "Selector" if !namespaces.selector.is_null() => {
            let Ok(selector) = LabelSelector::from_value(&namespaces.selector) else { return false };
            let labels = input.namespaces.get(namespace);
            labels.is_some_and(|l| selector.matches_with(|key| l.get(key).map(String::as_str)))
        }
        "Same" => gateway.metadata.namespace == *namespace,
        _ => false,
    }
}

/// The intersection of a listener's and a route's host names.
fn common_hosts(listener: &str, route: &[String]) -> Vec<String> {
    if route.is_empty() {
        return vec![listener.to_owned()];
    }
    let common = |host: &String| match host.as_str() {
        host if listener.is_empty() || host == listener || is_within(host, listener) => Some(host.to_owned()),
        host if is_within(listener, host) => Some(listener.to_owned()),
        _ => None,
    };
    route.iter().filter_map(common).collect()
}

struct Made<'a, O> {
    input: &'a Input,
    objects: &'a O,
    claims: &'a Claims,
    policies: Policies<'a>,
    udp: UdpPorts,
    /// By `namespace/service:port`; `None` if its policy cannot be followed.
    backends: HashMap<String, Result<Option<Arc<Backend>>, NoBackend>>,
    /// The services of the route that was read last.
    named: Vec<String>,
    users: Users,
}

impl<O: Objects> Made<'_, O> {
    /// Attaches a route to the listeners of one parent. Returns the route's status for that parent; `None` if the
    /// parent is not ours.
    fn join(
        &mut self,
        route: &HttpRoute,
        parent: &ParentReference,
        exceeded: Option<&Exceeded>,
        places: &mut [Place<'_>],
        rules: &mut RuleTable,
    ) -> Option<Value> {
        let is_parent = |p: &Place<'_>| parent.is(p.gateway, route);
        if !places.iter().any(is_parent) {
            return None;
        }
        let (actions, unresolved, unsupported) = match exceeded {
            None => self.actions(route),
            Some(why) => {
                self.named.clear();
                (vec![cost::barrier(route)], None, Some(why.to_string()))
            }
        };
        let mut taken = vec![];
        let mut refused = Some(("NoMatchingParent", "the gateway has no such listener"));
        for place in places.iter_mut().filter(|p| is_parent(p) && parent.selects(p.listener)) {
            if !place.kinds.contains(&route.spec.kind)
                || !allows(self.input, place.gateway, place.listener, &route.metadata.namespace)
            {
                // Keep a more specific reason from another listener.
                if refused.is_some_and(|(reason, _)| reason == "NoMatchingParent") {
                    refused = Some((
                        "NotAllowedByListeners",
                        "no listener allows routes of this namespace or kind",
                    ));
                }
                continue;
            }
            let hosts = common_hosts(place.host(), &route.spec.hostnames);
            if hosts.is_empty() {
                refused = refused
                    .map(|_| ("NoMatchingListenerHostname", "no listener is for a host of this route"));
                continue;
            }
            refused = None;
            place.attached += usize::from(unsupported.is_none());
            let api::Meta { namespace, name, .. } = &place.gateway.metadata;
            for service in &self.named {
                self.users.entry(service.clone()).or_default().insert((namespace.clone(), name.clone()));
            }
            if !place.works() || place.gateway.spec.refusal().is_some() {
                continue;
            }
            let (layer, port) = (place.layer(), place.listener.port);
            if layer == Layer::Udp {
                let target = self.udp.get(&(place.gateway.key(), port)).filter(|_| place.own.is_some());
                if let Some((target, rule)) = target.zip(actions.first()) {
                    rules.datagrams.entry(*target).or_insert_with(|| rule.action.clone());
                }
                continue;
            }
            let namespaces = [place.gateway.metadata.namespace.as_str(), &route.metadata.namespace];
            for host in &hosts {
                let add = |rules: &mut Rules, foreign: Vec<String>| {
                    let own = self.claims.own_within(&foreign, &namespaces);
                    let excluded =
                        Arc::new(ExcludedHosts { of_listeners: place.more_specific.clone(), foreign, own });
                    for rule in &actions {
                        rules.add(layer, port, host, Rule { excluded: excluded.clone(), ..rule.clone() });
                    }
                };
                if let Some(own) = place.own {
                    add(rules.own(own), vec![]);
                }
                match self.claims.other_owner(host, &namespaces) {
                    _ if layer != Layer::Http && !place.shared => {}
                    _ if layer != Layer::Http && host.is_empty() => {
                        let is_unserved = place.own.is_none() && !self.input.own_addresses;
                        taken.extend(is_unserved.then(|| "unnamed hosts, as the port is shared".to_owned()));
                    }
                    None if place.shared => {
                        let others = self.claims.others_within(host, &namespaces);
                        add(&mut rules.shared, others);
                    }
                    Some(owner) if place.own.is_none() && !self.input.own_addresses => {
                        let host = if host.is_empty() { "unnamed hosts" } else { host };
                        taken.push(format!("{host}, claimed by namespace {owner}"));
                    }
                    _ => {}
                }
            }
        }
        let generation = route.metadata.generation;
        let accepted = match (refused, unsupported) {
            (None, None) if !taken.is_empty() => {
                let message = format!("not served for {}", taken.join("; "));
                condition("Accepted", false, "HostnameConflict", &message, generation)
            }
            (Some((reason, message)), _) => condition("Accepted", false, reason, message, generation),
            (None, Some(what)) => condition("Accepted", false, "UnsupportedValue", &what, generation),
            (None, None) => condition("Accepted", true, "Accepted", "", generation),
        };
        let resolved = match unresolved {
            Some((reason, message)) => condition("ResolvedRefs", false, reason, &message, generation),
            None => condition("ResolvedRefs", true, "ResolvedRefs", "", generation),
        };
        Some(json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": [accepted, resolved]}))
    }

    /// A route's rules, its first unresolved reference, and any unsupported feature.
    fn actions(&mut self, route: &HttpRoute) -> (Vec<Rule>, Unresolved, Option<String>) {
        let (mut rules, mut unresolved, mut unsupported) = (vec![], None, None);
        let own = (route.spec.kind.name(), &route.metadata.namespace);
        let meter = Meter::of(own.0, own.1, &route.metadata.name);
        self.named.clear();
        for rule in &route.spec.rules {
            let backend_filters = rule.backend_refs.iter().map(|reference| filters(&reference.filters));
            let (mut action, backend_filters) = match action(rule)
                .and_then(|action| Ok((action, backend_filters.collect::<Result<Vec<_>, _>>()?)))
            {
                Ok(read) => read,
                Err(what) => {
                    unsupported.get_or_insert_with(|| what.to_string());
                    (Action::default(), vec![])
                }
            };
            action.filters.mirrors = self.mirrors(own, &rule.filters, &mut unresolved);
            for (reference, mut filters) in rule.backend_refs.iter().zip(backend_filters) {
                filters.mirrors = self.mirrors(own, &reference.filters, &mut unresolved);
                let backend = self.backend(own, reference, &mut unresolved);
                action.targets.push(Target { backend, weight: reference.weight.unwrap_or(1), filters });
            }
            let action = Arc::new(Action { meter: meter.clone(), ..action });
            let any = [api::Match::default()];
            let matches = if rule.matches.is_empty() { &any[..] } else { &rule.matches };
            for one in matches {
                match conditions(one) {
                    Ok(conditions) => {
                        rules.push(Rule { conditions, action: action.clone(), excluded: Arc::default() });
                    }
                    Err(what) => {
                        unsupported.get_or_insert_with(|| what.to_string());
                    }
                }
            }
        }
        // What is missing may be a check of access, so the requests fail rather than go to a broader route.
        if unsupported.is_some() {
            rules.iter_mut().for_each(|rule| {
                rule.action = Arc::new(Action { meter: meter.clone(), ..Action::default() })
            });
        }
        (rules, unresolved, unsupported)
    }

    fn mirrors(
        &mut self,
        own: (&str, &String),
        filters: &[api::Filter],
        unresolved: &mut Unresolved,
    ) -> Vec<Arc<Mirror>> {
        let mirrors =
            filters.iter().filter(|filter| filter.kind == "RequestMirror").map(|f| &f.request_mirror);
        let made = mirrors.filter_map(|mirror| {
            let backend = self.backend(own, &mirror.backend_ref, unresolved)?;
            Some(Arc::new(Mirror::new(backend, share(mirror))))
        });
        made.collect()
    }

    /// Resolves a backend reference. On failure, sets `unresolved` unless it already has a reason.
    fn backend(
        &mut self,
        own: (&str, &String),
        reference: &ObjectReference,
        unresolved: &mut Unresolved,
    ) -> Option<Arc<Backend>> {
        match self.find_backend(own, reference) {
            Ok(backend) => backend,
            Err(why) => {
                unresolved.get_or_insert(why);
                None
            }
        }
    }

    fn find_backend(
        &mut self,
        own: (&str, &String),
        reference: &ObjectReference,
    ) -> Result<Option<Arc<Backend>>, (&'static str, String)> {
        let kind =
            (reference.group.as_deref().unwrap_or_default(), reference.kind.as_deref().unwrap_or("Service"));
        if kind != ("", "Service") {
            return Err(("InvalidKind", format!("backends of kind {} are not supported", kind.1)));
        }
        let namespace = reference.namespace.as_ref().unwrap_or(own.1);
        if !is_granted(self.input, own, ("Service", namespace, &reference.name)) {
            let message = format!("no ReferenceGrant leads to service {namespace}/{}", reference.name);
            return Err(("RefNotPermitted", message));
        }
        let number = i32::from(reference.port.unwrap_or_default());
        let port = if own.0 == Kind::Udp.name() { Port::Udp(number) } else { Port::Tcp(number) };
        let key = format!("{namespace}/{}", reference.name);
        self.named.push(key.clone());
        let make = || {
            let (backend, port_name) = objects::backend(self.objects, &self.input.settings, &key, port)?;
            Ok(match self.policies.of(&key, &port_name).filter(|_| matches!(port, Port::Tcp(_))) {
                None => Some(Arc::new(backend)),
                Some(tls) => tls.map(|tls| Arc::new(Backend { tls: Some(tls), ..backend })),
            })
        };
        let found = self.backends.entry(format!("{key}:{port}")).or_insert_with(make).clone();
        found.map_err(|why| ("BackendNotFound", format!("service {key} {why}")))
    }
}
