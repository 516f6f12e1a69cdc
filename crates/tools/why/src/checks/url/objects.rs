//! Which rule or Service takes a URL, and whether the objects on the way to its pods are sound.

use std::net::IpAddr;

use application::browser::Url;
use application::{Address, AddressKind, Deployer, DeployerKind};
use erased::Sort;
use network_policy::verdict::{Direction, Verdict};
use serde_json::Value;

use crate::answer::Object;
use crate::chain::{Chain, broken, unknown};
use crate::checks::ingresses::{self, readable, routing};
use crate::checks::service::{self, Endpoint};
use crate::checks::{self, connection, gateway, listening, pod, policy, traffic};
use crate::facts::{Facts, Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{GATEWAY, INGRESS, Kind, NODE, POD, ROUTES, SECRET, SERVICE};
use crate::words::list;

/// What should take a request.
#[derive(Default)]
pub struct Target<'a> {
    /// An Ingress, a route or a Service.
    pub object: Option<&'a Value>,
    /// The Ingress's path, the route's rule, or the Service's port. `None` for a default backend.
    pub rule: Option<&'a Value>,
    /// The addresses at which the cluster takes it from outside.
    pub entrances: Vec<IpAddr>,
    /// Whether its host has a meaning only within the cluster.
    pub is_internal: bool,
}

/// A Service's port, and its endpoints.
#[derive(Default)]
pub struct Backend<'a> {
    pub port: Option<&'a Value>,
    pub endpoints: Vec<Endpoint<'a>>,
}

impl<'a> Target<'a> {
    pub fn id(&self, url: &Url) -> Object {
        self.object.map_or_else(|| url.into(), |object| object.id())
    }

    pub fn is_service(&self) -> bool {
        self.object.is_some_and(|object| object.kind() == SERVICE.name)
    }

    pub fn option(&self, name: &str) -> Option<&'a str> {
        traffic::option(self.object?, name)
    }

    /// The literal beginning of the rule's path, unless that is the root.
    pub fn prefix(&self) -> Option<&'a str> {
        let rule = self.rule?;
        let path = rule["path"].as_str().or(rule["matches"][0]["path"]["value"].as_str())?;
        let literal = path.split(PATTERN_CHARACTERS).next()?.trim_end_matches(['/', '.']);
        Some(literal).filter(|literal| !literal.is_empty())
    }

    /// The setting by which the rule changes paths.
    pub fn rewrite(&self) -> Option<String> {
        if let Some(target) = self.option("rewrite-target") {
            return Some(format!("rewrite-target: {target}"));
        }
        let path = self.rule?.list("filters").iter().find_map(|filter| filter["urlRewrite"].get("path"))?;
        Some(format!("the filter URLRewrite {path}"))
    }

    /// Whether the pods get another request than the client's.
    pub fn changes_requests(&self) -> bool {
        const CHANGING: [&str; 5] = [
            "rewrite-target",
            "backend-protocol",
            "upstream-vhost",
            "ssl-passthrough",
            "auth-response-headers",
        ];
        CHANGING.iter().any(|name| self.option(name).is_some())
            || self.rule.is_some_and(|rule| !rule.list("filters").is_empty())
    }
}

const PATTERN_CHARACTERS: [char; 6] = ['(', '[', '*', '?', '+', '$'];

fn parsed<'t>(addresses: impl IntoIterator<Item = &'t str>) -> Vec<IpAddr> {
    let mut seen = std::collections::HashSet::new();
    addresses
        .into_iter()
        .filter(|address| seen.insert(*address))
        .filter_map(|address| address.parse().ok())
        .collect()
}

fn node_addresses(facts: &Facts) -> Flow<Vec<&str>> {
    let nodes = facts.list(NODE, "").optional()?.unwrap_or_default();
    Ok(nodes
        .iter()
        .flat_map(|node| node.list("status.addresses"))
        .map(|entry| entry.text("address"))
        .collect())
}

fn gateway_addresses<'g>(gateways: impl Iterator<Item = &'g Value>) -> Vec<IpAddr> {
    parsed(gateways.flat_map(|gateway| gateway.list("status.addresses")).map(|entry| entry.text("value")))
}

fn names_host(ingress: &Value, host: &str) -> bool {
    ingress.list("spec.rules").iter().any(|rule| ingresses::covers(rule.text("host"), host))
}

fn is_parent(gateway: &Value, route: &Value) -> bool {
    route.list("spec.parentRefs").iter().any(|parent| {
        parent["name"] == gateway.name()
            && parent["namespace"].as_str().unwrap_or(route.namespace()) == gateway.namespace()
    })
}

/// Its own hosts, or else those of its Gateways. Empty if it takes all.
fn hosts_of_route<'a>(route: &'a Value, gateways: &'a [Value]) -> Vec<&'a str> {
    let own = route.texts("spec.hostnames");
    if !own.is_empty() {
        return own;
    }

    let listeners = gateways
        .iter()
        .filter(|gateway| is_parent(gateway, route))
        .flat_map(|gateway| gateway.list("spec.listeners"));
    listeners.map(|listener| listener["hostname"].as_str()).collect::<Option<Vec<_>>>().unwrap_or_default()
}

/// Whether an Ingress or a route names this host.
pub fn has_host(facts: &Facts, host: &str, namespace: &str) -> Flow<bool> {
    let gateways = readable(facts, GATEWAY, namespace)?;
    let mut of_routes =
        readable(facts, ROUTES[0], namespace)?.iter().flat_map(|route| hosts_of_route(route, gateways));
    Ok(of_routes.any(|name| ingresses::covers(name, host))
        || readable(facts, INGRESS, namespace)?.iter().any(|ingress| names_host(ingress, host)))
}

pub fn locate<'a>(chain: &mut Chain<'a>, url: &Url, namespace: &str) -> Flow<Target<'a>> {
    let facts = chain.facts;
    facts.prefetch([INGRESS, SERVICE, GATEWAY, NODE].into_iter().chain(ROUTES), "")?;
    if let Some((service, port)) = direct(chain, url, namespace)? {
        let is_internal = url.host.split('.').any(|label| label == "svc")
            || service.texts("spec.clusterIPs").contains(&url.host.as_str());
        let entrances = match port["nodePort"] == url.port {
            true => parsed(node_addresses(facts)?),
            false => parsed(service::addresses(service).into_iter().chain(service.texts("spec.externalIPs"))),
        };
        return Ok(Target { object: Some(service), rule: Some(port), entrances, is_internal });
    }

    let all = |kind: Kind<'_>| readable(facts, kind, namespace);
    let routing = routing(facts, &all)?;
    let mut places =
        [url.ip()].into_iter().chain(gateway_addresses(all(GATEWAY)?.iter()).into_iter().map(Some));
    let Some(origin) = places.find_map(|at| routing.rule(&url.uri, at)) else {
        // Another controller, a redirect of the whole host, or a pod's host port may still answer.
        let of_host = all(INGRESS)?.iter().filter(|ingress| names_host(ingress, &url.host));
        let mut entrances = parsed(of_host.flat_map(service::addresses));
        if entrances.is_empty() {
            entrances = parsed(node_addresses(facts)?);
        }
        return Ok(Target { entrances, ..Target::default() });
    };

    let kind = ROUTES.into_iter().find(|kind| kind.name == origin.kind).unwrap_or(INGRESS);
    let Some(object) = facts.get(kind, &origin.namespace, &origin.name)? else {
        return Ok(Target::default());
    };
    let (pointer, entrances) = match kind == INGRESS {
        true => (origin.pointer.strip_suffix("/backend"), parsed(service::addresses(object))),
        false => (
            Some(origin.pointer.as_str()),
            gateway_addresses(all(GATEWAY)?.iter().filter(|gateway| is_parent(gateway, object))),
        ),
    };
    let rule = pointer.and_then(|pointer| object.pointer(pointer));
    Ok(Target { object: Some(object), rule, entrances, is_internal: false })
}

/// Whether the URL's port may be one that this pod or workload publishes. On the web's ports that is usually an Ingress
/// controller, whose rules explain more, unless it is from a Compose project.
fn may_publish(deployer: Option<&Deployer>, url: &Url) -> bool {
    !matches!(url.port, 80 | 443) || deployer.is_some_and(|deployer| deployer.kind == DeployerKind::Compose)
}

/// Explains a port that a workload publishes, but that no pod has now.
fn without_publisher(chain: &mut Chain<'_>, url: &Url, namespace: &str) -> Flow {
    let Some(listing) = chain.facts.applications_widely(namespace)? else { return Ok(()) };
    let applications = listing.applications.iter().filter(|found| may_publish(found.deployer.as_ref(), url));
    let Some(Address { source, .. }) = applications.flat_map(|found| &found.addresses).find(|address| {
        address.kind == AddressKind::HostPort
            && address.protocol == "TCP"
            && address.port == i32::from(url.port)
    }) else {
        return Ok(());
    };

    let id = Object::new(&source.kind, Some(&source.namespace), &source.name);
    chain.ok(id.clone(), format!("Port {} is a hostPort of {id}", url.port));
    let workload = checks::find(chain.facts, &id)?;
    checks::object(chain, workload)
}

/// Where the URL's port leads, if it is a host port of this pod.
fn published<'a>(pod: &'a Value, url: &Url) -> Option<Endpoint<'a>> {
    if pod::has_ended(pod) || pod.is_deleting() {
        return None;
    }

    let port = listening::declared(pod, "TCP").into_iter().find(|port| port["hostPort"] == url.port)?;
    if !may_publish(Deployer::of_object(pod).as_ref(), url) {
        return None;
    }
    Some(Endpoint {
        address: pod.text("status.podIP").parse().ok()?,
        port: listening::number(&port["containerPort"])?,
        hostname: "",
        node: pod.text("spec.nodeName"),
        pod: Some(pod),
    })
}

/// Follows the objects from the target to its endpoints. `with_certificate` is false if a valid one has been seen.
pub fn check<'a>(
    chain: &mut Chain<'a>,
    url: &Url,
    target: &Target<'a>,
    namespace: &str,
    with_certificate: bool,
) -> Flow<Backend<'a>> {
    let facts = chain.facts;
    let all = |kind: Kind<'_>| readable(facts, kind, namespace);
    let Some(object) = target.object else {
        // Each node may have a pod on that port.
        let publishers = all(POD)?.iter().filter_map(|pod| Some((pod, published(pod, url)?)));
        if let Some((publisher, endpoint)) =
            publishers.min_by_key(|(pod, _)| pod.text("status.hostIP") != url.host)
        {
            chain.ok(publisher.id(), format!("Port {} is a hostPort of {}", url.port, publisher.id()));
            pod::check(chain, publisher)?;
            return Ok(Backend { port: None, endpoints: vec![endpoint] });
        }
        if !has_host(facts, &url.host, namespace).optional()?.unwrap_or(false) {
            without_publisher(chain, url, namespace)?;
        }
        return unmatched(chain, url, namespace, &all).map(|()| Backend::default());
    };
    let id = object.id();
    let rule = target.rule.unwrap_or(&Value::Null);
    if target.is_service() {
        chain.ok(id.clone(), format!("{}:{} is port {} of {id}", url.host, url.port, rule.int("port")));
        let endpoints = service::reach(chain, object, &[rule])?;
        if !target.is_internal {
            for (endpoint, pod) in service::samples(&endpoints) {
                policy::from_outside(chain, (endpoint.address, Some(pod)), ("TCP", endpoint.port))?;
            }
        }
        return Ok(Backend { port: Some(rule), endpoints });
    }

    let own = match object.kind() == INGRESS.name {
        true => ingresses::served(chain, object)?,
        false => gateway::attached(chain, object).map(|()| None)?,
    };
    chain.ok(id.clone(), format!("{id} matches{}", ingresses::at(object)));

    if url.is_secure && with_certificate && target.option("ssl-passthrough") != Some("true") {
        let served = routing(facts, &all)?.certificate(&url.host);
        // Another Ingress of the host may bring the certificate.
        let left = match own.as_ref().filter(|own| served.is_none() || own.certificate(&url.host) == served) {
            Some(own) => ingresses::certificate(chain, object, own, &url.host)?,
            None => served.map(|der| ingresses::validity(facts, der, &url.host, id.clone())).transpose()?,
        };
        if let Some(left) = left {
            chain.ok(id.clone(), format!("Its certificate is valid for {left}"));
        }
    }

    let (port, endpoints) = match own {
        // No other rule can take a request of the console.
        Some(_) if ingresses::console_host(object).is_some() => {
            ingresses::backend(chain, object, &rule["backend"])?
        }
        Some(own) => {
            // The visitor may get the page of another application than the one that was meant.
            for rival in all(INGRESS)?
                .iter()
                .filter(|rival| rival["spec"]["ingressClassName"] == object["spec"]["ingressClassName"])
            {
                for (host, path) in ingresses::rules(rival) {
                    if host == url.host && path["path"] == rule["path"] && path["backend"] != rule["backend"]
                    {
                        ingresses::shadowed(facts, rival, host, path)?;
                    }
                }
            }
            for (_, warning) in
                own.warnings(&ingresses::key(object)).filter(|(reason, _)| reason.ends_with("Annotation"))
            {
                chain.skip(id.clone(), warning);
            }
            ingresses::backend(
                chain,
                object,
                rule.get("backend").unwrap_or(object.at("spec.defaultBackend")),
            )?
        }
        None => gateway::backends(chain, object, rule)?,
    };
    from_nodes(chain, &endpoints)?;
    Ok(Backend { port, endpoints })
}

/// Advice for a URL with a port that exists only within the cluster.
fn unexposed(services: &[Value], number: u16) -> Option<String> {
    services.iter().find_map(|service| {
        let port = service
            .list("spec.ports")
            .iter()
            .find(|port| port["port"] == number || port["targetPort"] == number)?;
        let remedy = match port["nodePort"].as_u64() {
            Some(node_port) => format!("Use its nodePort {node_port}."),
            None => "Give it the type LoadBalancer or NodePort, or an Ingress.".to_owned(),
        };
        Some(format!("{} has that port only within the cluster. {remedy}", service.id()))
    })
}

/// The Service and port that the URL names without a proxy between.
fn direct<'a>(chain: &mut Chain<'a>, url: &Url, namespace: &str) -> Flow<Option<(&'a Value, &'a Value)>> {
    let (names, is_certain) = connection::meanings(&url.host, namespace);
    if let Some(name) = names.first().filter(|_| is_certain && url.host.contains('.')) {
        let user = Object::new("URL", None, &url.uri.to_string());
        let (service, port) = service::find(chain, (name.namespace, name.service), &url.port.into(), user)?;
        return Ok(port.map(|port| (service, port)));
    }
    let services = chain.facts.list_widely(SERVICE, namespace).optional()?.unwrap_or_default().iter();
    let services =
        services.filter(|service| service.label("gateway.networking.k8s.io/gateway-name").is_empty());
    let ports: Vec<_> = services
        .flat_map(|service| service.list("spec.ports").iter().map(move |port| (service, port)))
        .collect();
    let is_usual = matches!(url.port, 80 | 443);
    let takes = |(service, port): &(&Value, &Value)| {
        let mut addresses = service::addresses(service);
        let is_exposed = !addresses.is_empty();
        addresses
            .extend(service.texts("spec.clusterIPs").into_iter().chain(service.texts("spec.externalIPs")));
        // A name cannot be compared with addresses, but only one Service has a port of the nodes.
        let is_there = addresses.contains(&url.host.as_str())
            || is_exposed && !is_usual && url.host.parse::<IpAddr>().is_err();
        port["protocol"] == "TCP" && (port["nodePort"] == url.port || port["port"] == url.port && is_there)
    };
    Ok(ports.into_iter().find(takes))
}

/// No rule takes the request: looks at those that were meant to.
fn unmatched<'a>(
    chain: &mut Chain<'a>,
    url: &Url,
    namespace: &str,
    all: &impl Fn(Kind<'_>) -> Flow<&'a [Value]>,
) -> Flow {
    let (facts, host, path) = (chain.facts, url.host.as_str(), url.uri.path());
    let (mut hosts, mut paths, mut meant) = (vec![], vec![], None);
    let mut conflicts = vec![];
    for object in all(INGRESS)? {
        let rules = ingresses::rules(object);
        hosts.extend(rules.iter().map(|(host, _)| *host));
        let own: Vec<_> =
            rules.iter().filter(|(name, _)| name.is_empty() || ingresses::covers(name, host)).collect();
        if !own.is_empty() {
            if ingresses::served(chain, object)?.is_none() {
                return Ok(());
            }
            paths.extend(
                own.iter().map(|(_, rule)| format!("{} ({})", rule.text("path"), rule.text("pathType"))),
            );
            meant.get_or_insert(object.id());
            let key = ingresses::key(object);
            let warnings = routing(facts, all)?
                .warnings(&key)
                .filter(|(reason, _)| matches!(*reason, "HostConflict" | "InvalidCanary"));
            conflicts.extend(warnings.map(|(_, message)| format!("{}: {message}", object.id())));
        }
    }
    let mut has_all = facts.list(INGRESS, "").optional()?.is_some();
    for route in all(ROUTES[0])? {
        let names = hosts_of_route(route, all(GATEWAY)?);
        if names.is_empty()
            || names
                .iter()
                .any(|name| name.strip_prefix('*').map_or(*name == host, |end| host.ends_with(end)))
        {
            gateway::attached(chain, route)?;
            for parent in route.list("spec.parentRefs") {
                let namespace = parent["namespace"].as_str().unwrap_or(route.namespace());
                if let Some(gateway) = facts.get(GATEWAY, namespace, parent.text("name"))? {
                    gateway::check(chain, gateway)?;
                    let listeners = gateway.list("spec.listeners");
                    if !listeners.iter().any(|listener| listener["port"] == url.port) && !names.is_empty() {
                        let ports = list(listeners.iter().map(|listener| listener.int("port")));
                        let text =
                            format!("{} has no listener on port {}. It has {ports}.", gateway.id(), url.port);
                        return broken("no-listener", gateway.id(), text).end();
                    }
                    has_all &= !url.is_secure || facts.list(SECRET, namespace).optional()?.is_some();
                }
            }
            let matches = route.list("spec.rules").iter().flat_map(|rule| rule.list("matches"));
            paths.extend(matches.map(|m| format!("{} ({})", m.text("path.value"), m.text("path.type"))));
            meant.get_or_insert(route.id());
        }
        hosts.extend(names);
    }
    let subject = Object::new("URL", None, &url.uri.to_string());
    if !has_all {
        facts.list(INGRESS, namespace)?;
        let evidence = meant.map(|meant| format!("{meant} has the host, with the paths {}.", list(paths)));
        return unknown(
            subject,
            format!("No rule that you may read takes {host}{path}; you may not read all."),
        )
        .with(evidence)
        .end();
    }
    hosts.retain(|host| !host.is_empty());
    hosts.order_by_key(|other| {
        std::cmp::Reverse(other.bytes().zip(host.bytes()).take_while(|(a, b)| a == b).count())
    });
    let has_pattern =
        paths.iter().any(|path| path.split(' ').next().is_some_and(|path| path.contains(PATTERN_CHARACTERS)));
    let step = match meant {
        Some(meant) => broken(
            "no-matching-path",
            meant.clone(),
            format!("{meant} has the host, but no rule matches GET {path}: the answer is 404."),
        )
        .with([format!("The host's paths: {}.", list(paths))]).with(conflicts)
.with(has_pattern.then_some("In an Ingress, * and ( are ordinary characters unless it has the annotation use-regex: \"true\". A Prefix path needs neither.")),
        None if !matches!(url.port, 80 | 443) => broken(
            "no-matching-port",
            subject,
            format!("No Service or Gateway is exposed on port {}.", url.port),
        ).with(unexposed(all(SERVICE)?, url.port)),
        None => broken(
            "no-matching-host",
            subject,
            format!("No Ingress or route has the host {host}: the answer is 404."),
        )
        .with(internal_name(all(SERVICE)?, host))
        .with((!hosts.is_empty()).then(|| format!("There are rules for {}.", list(hosts)))),
    };
    step.end()
}

/// Says so if the host is `SERVICE.NAMESPACE`.
fn internal_name(services: &[Value], host: &str) -> Option<String> {
    let (name, namespace) = host.split_once('.')?;
    let service =
        services.iter().find(|service| service.name() == name && service.namespace() == namespace)?;
    Some(format!(
        "It is the name of {}, which only pods resolve. Use an Ingress, a NodePort or kubectl port-forward.",
        service.id()
    ))
}

/// Every node has a proxy. A pod's own node always reaches it, but its policies apply to the others.
fn from_nodes(chain: &mut Chain<'_>, endpoints: &[Endpoint<'_>]) -> Flow {
    const NODES_MAX: usize = 20;
    let facts = chain.facts;
    let nodes = facts.list(NODE, "").optional()?.unwrap_or_default();
    for (endpoint, pod) in service::samples(endpoints) {
        let (to, port) = ((endpoint.address, Some(pod)), ("TCP", endpoint.port));
        for node in nodes.iter().filter(|node| node.name() != pod.text("spec.nodeName")).take(NODES_MAX) {
            let internal = node
                .list("status.addresses")
                .iter()
                .filter(|a| a["type"] == "InternalIP")
                .map(|a| a.text("address"));
            // Through a tunnel, a node has the first address of its pods' range.
            let tunnels = node.texts("spec.podCIDRs").into_iter().filter_map(|range| range.split('/').next());
            let addresses = internal.chain(tunnels).filter_map(|address| address.parse::<IpAddr>().ok());
            let addresses: Vec<IpAddr> =
                addresses.filter(|address| address.is_ipv4() == endpoint.address.is_ipv4()).collect();
            let mut is_denied = !addresses.is_empty();
            for address in &addresses {
                let verdict = policy::verdict(facts, Direction::Ingress, (*address, Some(node)), to, port)
                    .optional()?;
                is_denied &= matches!(verdict, Some(Verdict::Denied { .. }));
            }
            if is_denied {
                let peer = format!("the proxy on node {} ({})", node.name(), addresses[0]);
                return policy::check(chain, Direction::Ingress, (addresses[0], Some(node)), to, port, &peer);
            }
        }
    }
    Ok(())
}
