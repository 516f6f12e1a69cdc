//! Checks a Service: its selector, its endpoints, and whether its pods listen on the target ports.

use std::net::IpAddr;

use apimachinery::selector::LabelSelector;
use erased::Sort;
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::listening::{self, Listening};
use super::{causes, connection, dangling, deletion, pod, policy, verdicts, workload};
use crate::answer::{Object, Step, Verdict};
use crate::chain::{Chain, broken, doubt, needed, noting, step, stopped, unknown, waiting};
use crate::facts::{Facts, Flow, Optional, Stop, event_time};
use crate::json::{Json, Read};
use crate::kinds::{CRON_JOB, JOB, POD, SERVICE, SERVICE_NAME_LABEL, SLICE, WORKLOADS};
use crate::words::{count, list};

/// How many of a Service's pods are probed at most. Each probed pod has a different controller.
const PROBED_MAX: usize = 3;
/// The first words of the advice for a Service port on whose target port the pods do not listen, if every port on which
/// they do listen is a target port of the Service too. [`check`] recognizes that case by these words.
const ONLY_PORT: &str = "Only port";

/// A node repeats its Event about another machine at a pool address every five minutes, unless the node has stopped.
const CONFLICT_BELIEVED_FOR: SignedDuration = SignedDuration::from_mins(12);

/// A ready endpoint of one Service port.
pub struct Endpoint<'a> {
    pub address: IpAddr,
    pub port: u16,
    pub hostname: &'a str,
    pub node: &'a str,
    /// The pod behind the endpoint; `None` if the endpoint is no pod, or if the pod is not among the fetched objects.
    pub pod: Option<&'a Value>,
}

/// Whether the selector of `service` matches `pod`. A Service without a selector selects no pod.
pub fn selects(service: &Value, pod: &Value) -> bool {
    let selector = LabelSelector::from_map(service.at("spec.selector"));
    service.namespace() == pod.namespace()
        && !selector.requirements().is_empty()
        && selector.matches_map(pod.labels())
}

/// The pods that a Service selects, including pods that have ended.
pub fn selected_pods<'a>(facts: &'a Facts, service: &Value) -> Flow<Vec<&'a Value>> {
    facts.labelled(POD, service.namespace(), service.at("spec.selector"))
}

/// The EndpointSlices of a Service.
fn slices<'a>(facts: &'a Facts, service: &Value) -> Flow<Vec<&'a Value>> {
    facts.labelled(SLICE, service.namespace(), &json!({SERVICE_NAME_LABEL: service.name()}))
}

/// Checks a Service: its endpoints for all ports, and the external address of a load balancer. Adds notes on settings
/// that restrict its traffic.
pub fn check(chain: &mut Chain<'_>, service: &Value) -> Flow {
    check_requested_address(chain, service)?;

    let ports: Vec<&Value> = service.list("spec.ports").iter().collect();
    let endpoints = match reach(chain, service, &ports) {
        // A Service for standby pods is rightly empty. If an Ingress, route or webhook leads to an empty Service, the
        // check of that object reports it.
        Err(Stop::End(step))
            if chain.is_brief
                && !is_exposed(service)
                && matches!(step.cause, Some("wrong-selector" | "no-endpoints" | "not-running")) =>
        {
            return Ok(());
        }
        Err(Stop::End(step)) if step.cause == Some("wrong-target-port") && names_pods(chain, service)? => {
            if chain.is_brief {
                return Ok(());
            }
            return Step { verdict: Verdict::Unknown, ..*step }
                .with(["That is harmless if this headless Service only gives the pods their names."])
                .end();
        }
        // Charts list ports for debuggers and metrics that are turned off. A route to such a port has its own check.
        Err(Stop::End(step))
            if chain.is_brief
                && step.fix.as_ref().is_some_and(|fix| fix.starts_with(ONLY_PORT))
                && ports.len() > 1 =>
        {
            reach(chain, service, &ports[..1])?
        }
        other => other?,
    };

    if let (Some(endpoint), Some(port), false) = (endpoints.first(), ports.last(), chain.is_brief) {
        policy::mention(chain, (endpoint.address, endpoint.pod), (port.text("protocol"), endpoint.port))?;
    }
    if let (Some(endpoint), Some(port)) = (endpoints.first(), ports.last())
        && !stands_for_all_ports(port)
    {
        verdicts::check_page(chain, endpoint.pod, endpoint.port)?;
    }

    for field in ["externalTrafficPolicy", "internalTrafficPolicy"]
        .into_iter()
        .filter(|field| service["spec"][*field] == "Local")
    {
        chain.note(format!(
            "With the {field} Local, it answers only on node {}.",
            list(endpoints.iter().map(|endpoint| endpoint.node))
        ));
    }
    if service["spec"]["sessionAffinity"] == "ClientIP" {
        chain.note("With the sessionAffinity ClientIP, each client keeps to one pod.");
    }
    if let ranges @ [_, ..] = &service.texts("spec.loadBalancerSourceRanges")[..] {
        chain.note(format!("Its loadBalancerSourceRanges admit only {}.", list(ranges)));
    }

    if service["spec"]["type"] != "LoadBalancer" {
        return Ok(());
    }

    let (id, addresses) = (service.id(), addresses(service));
    if !addresses.is_empty() {
        check_addresses_are_free(chain.facts, service, &addresses)?;
        chain.ok(id, format!("Its load balancer is at {}", list(addresses)));
        return super::add_ons::mention_load_balancers(chain, service);
    }

    let event = chain.facts.event(service, &["SyncLoadBalancerFailed", "UnAvailableLoadBalancer"])?;
    let step = broken("no-load-balancer", id.clone(), format!("{id} has no external address."));
    let step = match (event, service.text("spec.loadBalancerClass")) {
        (Some(event), _) => return step.with([event.text("message")]).end(),
        (None, "") => step.with(["No load balancer has reported on it."]),
        (None, class) => {
            step.with([format!("No controller of its loadBalancerClass {class} has reported on it.")])
        }
    };
    step.after(chain.facts.since(service, "metadata.creationTimestamp")).end()
}

/// If the built-in load balancer has not given the Service the address that it asks for, reports why: as a failure if
/// the Service has no address at all, and otherwise as a remark. This does not depend on the Service's pods.
fn check_requested_address(chain: &mut Chain<'_>, service: &Value) -> Flow {
    let unmet = service.list("status.conditions").iter().find(|condition| {
        condition["type"] == "isopod.io/AddressAsRequested" && condition["status"] == "False"
    });
    let Some(unmet) = unmet.filter(|_| service["spec"]["type"] == "LoadBalancer") else { return Ok(()) };

    let (id, reason) = (service.id(), unmet.text("message"));
    if addresses(service).is_empty() {
        return broken("no-load-balancer", id.clone(), format!("{id} has no external address."))
            .with([format!("The load balancer says: {reason}")])
            .end();
    }
    chain.skip(id.clone(), format!("{id} does not have the address that it asks for: {reason}"));
    Ok(())
}

/// Ends the chain if a node reports that another machine answers for one of the load balancer's `addresses`.
fn check_addresses_are_free(facts: &Facts, service: &Value, addresses: &[&str]) -> Flow {
    let events = facts.events(service).optional()?.unwrap_or_default();
    for address in addresses {
        let latest = events.iter().find(|event| {
            matches!(event.text("reason"), "AddressInUse" | "AddressFree")
                && event.text("message").split(' ').any(|word| word.strip_suffix('.') == Some(*address))
        });
        let Some(conflict) = latest.filter(|event| event["reason"] == "AddressInUse") else { continue };

        if event_time(conflict).is_some_and(|time| facts.now.duration_since(time) < CONFLICT_BELIEVED_FOR) {
            let id = service.id();
            return broken(
                "address-in-use",
                id.clone(),
                format!("Another machine answers for {address}, the address of {id}."),
            )
            .with(conflict.text("message").split_inclusive(". ").take(1))
            .fix("Free the address, or take it out of --load-balancer-pool.")
            .end();
        }
    }
    Ok(())
}

/// Whether an address outside the cluster leads to the Service.
fn is_exposed(service: &Value) -> bool {
    matches!(service.text("spec.type"), "LoadBalancer" | "NodePort") || service.has("spec.externalIPs")
}

/// Whether this Service port is the placeholder that makes kube-proxy forward undeclared ports too. Nothing needs to
/// listen on the placeholder itself.
pub fn stands_for_all_ports(port: &Value) -> bool {
    port["appProtocol"] == "isopod.io/all-ports"
}

/// Whether `service` is a headless Service that gives pods their DNS names, as their `spec.subdomain`. The port of such
/// a Service may be a placeholder.
fn names_pods(chain: &Chain<'_>, service: &Value) -> Flow<bool> {
    Ok(service["spec"]["clusterIP"] == "None"
        && chain
            .facts
            .list(POD, service.namespace())?
            .iter()
            .any(|pod| pod.text("spec.subdomain") == service.name()))
}

/// Like [`reach`], for a client of a headless Service. Such a client connects straight to the pods' port `dialled`,
/// whatever the Service's `port` says.
pub fn reach_directly<'a>(
    chain: &mut Chain<'a>,
    service: &Value,
    port: &Value,
    dialled: u16,
) -> Flow<Vec<Endpoint<'a>>> {
    let failure = match reach(chain, service, &[port]) {
        Err(Stop::End(step))
            if matches!(
                step.cause,
                Some("wrong-target-port" | "wrong-protocol" | "listens-on-localhost")
            ) =>
        {
            step
        }
        other => return other,
    };

    let endpoints = endpoints_of(chain, service, port)?;
    for (_, pod) in samples(&endpoints) {
        if listening::observe(chain.facts, pod, "TCP", dialled)? != Listening::Yes {
            return Err(Stop::End(failure));
        }
    }
    chain.ok(service.id(), format!("The pods listen on {dialled}"));
    Ok(endpoints)
}

/// The external addresses of a Service or an Ingress.
pub fn addresses(object: &Value) -> Vec<&str> {
    let all = object.list("status.loadBalancer.ingress").iter();
    all.filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str())).collect()
}

/// Looks up the Service that the object `user` refers to, and the Service's port with the number or name `port`. If
/// either is missing, reports that as the failure, which ends the diagnosis. The returned port is `None` if `port` is
/// null, or if an ExternalName Service does not list it.
pub fn find<'a>(
    chain: &Chain<'a>,
    (namespace, name): (&str, &str),
    port: &Value,
    user: Object,
) -> Flow<(&'a Value, Option<&'a Value>)> {
    let id = Object::new(SERVICE.name, Some(namespace), name);
    let Some(service) = chain.facts.get(SERVICE, namespace, name)? else {
        let all = chain.facts.list_widely(SERVICE, namespace).optional()?.unwrap_or_default();
        let elsewhere: Vec<&str> =
            all.iter().filter(|other| other.name() == name).map(Json::namespace).collect();
        let beside: Vec<&str> =
            all.iter().filter(|other| other.namespace() == namespace).map(Json::name).collect();
        let evidence = match (elsewhere.is_empty(), beside.is_empty()) {
            (false, _) => Some(format!("There is one of this name in namespace {}.", list(elsewhere))),
            (_, false) => Some(format!("The namespace has {}.", list(beside))),
            _ => None,
        };

        let pods = chain.facts.list(POD, namespace).optional()?.unwrap_or_default();
        let is_container = pods.iter().any(|pod| {
            pod.name() == name
                || pod.list("spec.containers").iter().any(|container| container["name"] == name)
        });
        let step = broken("missing-service", id.clone(), format!("{id} does not exist."))
            .with(evidence).with(is_container.then_some("A pod or container has that name, but only Services are in DNS. Within one pod, use localhost."))
            .fix(format!("Create it, or correct the name that {user} uses."));
        let step = Step { dependent: user.is_route().then(|| Box::new(user.clone())), ..step };
        return dangling::offer_to_delete_route(step, &user).end();
    };

    let ports = service.list("spec.ports");
    let matching = || ports.iter().filter(|own| own["port"] == *port || own["name"] == *port);
    let found = matching().find(|own| own["protocol"] == "TCP").or(matching().next());
    if found.is_some() || port.is_null() || service["spec"]["type"] == "ExternalName" {
        return Ok((service, found));
    }

    let describe_port = |own: &Value| match own.text("name") {
        "" => own.plain("port"),
        name => format!("{} ({name})", own.int("port")),
    };
    let wanted = port.as_str().map_or(port.to_string(), str::to_owned);
    let fix = match ports.iter().find(|own| own["targetPort"] == *port) {
        Some(own) => format!("Use {}. {wanted} is its targetPort, the port of the pods.", own.int("port")),
        None => format!("Correct the port that {user} uses."),
    };
    broken(
        "wrong-service-port",
        user,
        format!("{id} has no port {wanted}. It has {}.", list(ports.iter().map(describe_port))),
    )
    .fix(fix)
    .end()
}

/// Checks the Service that `user`, a webhook or an APIService, names in `reference`. Does nothing if `reference` is
/// null.
pub fn by_reference(chain: &mut Chain<'_>, reference: &Value, user: Object) -> Flow {
    if reference.is_null() {
        return Ok(());
    }

    let name = (reference.text("namespace"), reference.text("name"));
    let flow = find(chain, name, &reference["port"], user.clone())
        .and_then(|(service, port)| needed(reach(chain, service, port.as_slice()).map(drop)));
    let flow = dangling::offer_to_delete_extension(chain.facts, flow, &user);
    dangling::drop_impossible_advice(chain.facts, flow)
}

/// Checks that each of the Service's `ports` leads to ready endpoints and, if the Service has a selector, that a sample
/// of their pods listen. Returns the endpoints of the last port. For an ExternalName Service, checks its target instead
/// and returns no endpoints.
pub fn reach<'a>(chain: &mut Chain<'a>, service: &Value, ports: &[&Value]) -> Flow<Vec<Endpoint<'a>>> {
    let (facts, id) = (chain.facts, service.id());
    if service["spec"]["type"] == "ExternalName" {
        check_external_name(chain, service)?;
        return Ok(vec![]);
    }

    facts.prefetch([POD, SLICE], service.namespace())?;
    let has_selector = service.at("spec.selector").as_object().is_some_and(|selector| !selector.is_empty());
    let ready = if has_selector { check_selector(chain, service)? } else { vec![] };

    let mut endpoints = vec![];
    for port in ports {
        endpoints = endpoints_of(chain, service, port)?;
        match (endpoints.is_empty(), has_selector) {
            (true, true) => return without_endpoints(service, port, &ready),
            (true, false) => {
                let text = format!(
                    "{id} has no selector, and no EndpointSlice gives {} port {} a ready endpoint.",
                    port.text("protocol"),
                    port.int("port")
                );
                let slices = slices(facts, service)?.into_iter();
                let names: Vec<&str> =
                    slices.flat_map(|slice| slice.list("ports")).map(|own| own.text("name")).collect();
                let is_misnamed = !names.is_empty() && !names.contains(&port.text("name"));
                return broken("no-endpoints", id, text).with(is_misnamed.then(|| format!("The port's name is {:?} in the Service, but {names:?} in its endpoints.", port.text("name"))))
                    .fix("Add a selector, or an EndpointSlice with the label kubernetes.io/service-name and the port's name and protocol.")
                    .end();
            }
            (false, true) if stands_for_all_ports(port) => {}
            (false, true) => check_listening(chain, service, port, &endpoints)?,
            (false, false) => {
                let addresses = list(
                    endpoints
                        .iter()
                        .map(|endpoint| std::net::SocketAddr::new(endpoint.address, endpoint.port)),
                );
                chain.skip(
                    id.clone(),
                    format!(
                        "{id} has no selector, and leads to {addresses}, which Kubernetes does not check"
                    ),
                )
            }
        }
    }
    Ok(endpoints)
}

/// Checks the target of an ExternalName Service, and follows it if it is another Service of the cluster.
fn check_external_name(chain: &mut Chain<'_>, service: &Value) -> Flow {
    let id = service.id();
    let target = service.text("spec.externalName");
    let flaw = |why: &str, fix: &str| {
        broken("external-name", id.clone(), format!("The externalName of {id}, {target}, {why}.")).fix(fix)
    };
    if target.parse::<IpAddr>().is_ok() {
        return flaw(
            "is an address, but DNS takes it for a name",
            "Use a Service without a selector, and an EndpointSlice with the address.",
        )
        .end();
    }

    let (names, _) = connection::meanings(target, service.namespace());
    for name in names {
        if target.contains(".svc.") {
            let (other, _) = find(chain, (name.namespace, name.service), &Value::Null, id.clone())?;
            if other["spec"]["type"] != "ExternalName" {
                chain.ok(id.clone(), format!("{id} is another name for {}", other.id()));
                return reach(chain, other, &Vec::from_iter(other.list("spec.ports"))).map(drop);
            }
        } else if chain.facts.get(SERVICE, name.namespace, name.service).optional()?.flatten().is_some() {
            let fix = format!(
                "Write the whole name, such as {}.{}.svc.cluster.local.",
                name.service, name.namespace
            );
            return flaw("is a short name, and no search path completes it", &fix).end();
        }
    }
    chain.skip(id.clone(), format!("{id} is another name for {target}, which was not looked up"));
    Ok(())
}

/// Checks the Service's selector, and returns the selected pods that take traffic. If there are none, ends the
/// diagnosis with the reason, such as a failing pod or a wrong selector.
fn check_selector<'a>(chain: &mut Chain<'a>, service: &Value) -> Flow<Vec<&'a Value>> {
    let (id, selector) = (service.id(), LabelSelector::from_map(service.at("spec.selector")));
    let (ended, mut selected): (Vec<_>, Vec<_>) =
        selected_pods(chain.facts, service)?.into_iter().partition(|pod| pod::has_ended(pod));
    selected.order_by_key(|pod| pod.is_deleting());
    let is_published = |pod: &Value| service.flag("spec.publishNotReadyAddresses") && pod.has("status.podIP");
    let ready: Vec<&Value> =
        selected.iter().copied().filter(|pod| pod::is_ready(pod) || is_published(pod)).collect();

    if !ready.is_empty() {
        let working = selected.iter().filter(|pod| pod::is_ready(pod)).count();
        let text = match selected.len() - working {
            0 => format!("{id} selects {}", count(working, "ready pod")),
            others => format!("{id} selects {}, and {others} not ready", count(working, "ready pod")),
        };
        chain.ok(id, text);
        let sources = ready
            .iter()
            .map(|pod| pod::source(chain.facts, pod))
            .collect::<Flow<std::collections::BTreeSet<_>>>()?;
        if sources.len() > 1 {
            chain.note(format!("Its selector {selector} spreads the connections over {}.", list(sources)));
        }
        return Ok(ready);
    }

    if selected.first().is_some_and(|pod| !pod.is_deleting()) {
        chain.ok(id.clone(), format!("{id} selects {}, but none is ready", count(selected.len(), "pod")));
        chain.worst(selected, pod::check)?;
        return waiting(id, "Its pods are starting.").end();
    }

    chain.facts.prefetch(WORKLOADS, service.namespace())?;
    for kind in WORKLOADS {
        let workloads = chain.facts.labelled(kind, service.namespace(), service.at("spec.selector"));
        let meant = workloads.optional()?.into_iter().flatten();
        let meant =
            meant.filter(|workload| workload.controller().is_none_or(|owner| owner["kind"] != "Deployment"));
        let Some(workload) = meant.max_by_key(|workload| workload.int("spec.replicas")) else { continue };
        let owner = workload.id();
        chain.ok(id.clone(), format!("{id} selects the pods of {owner}"));
        if [JOB, CRON_JOB].contains(&kind) {
            return stopped("not-running", owner.clone(), format!("{owner} runs no pod at the moment."))
                .end();
        }
        workload::check(&mut chain.branch(), workload)?;
        return waiting(owner.clone(), format!("{owner} has no such pod yet.")).end();
    }

    chain.worst(selected, deletion::check)?;
    if let Some(ended) = ended.first() {
        pod::check(chain, ended)?;
        return broken(
            "not-running",
            ended.id(),
            format!("{id} selects only {}, which has ended.", ended.id()),
        )
        .end();
    }

    let step = broken(
        "wrong-selector",
        id.clone(),
        format!("{id} selects no pod: none in its namespace has {selector}."),
    )
    .fix("Make the selector and the pods' labels agree.");
    if chain.is_brief && chain.facts.is_large() {
        return step.end();
    }

    let all = chain.facts.list(POD, service.namespace())?;
    let live = || all.iter().filter(|pod| !pod::has_ended(pod));
    let elsewhere = match live().next() {
        Some(_) => Vec::new(),
        None => chain.facts.labelled(POD, "", service.at("spec.selector")).optional()?.unwrap_or_default(),
    };
    step.with([nearest(chain, &selector, live())?])
        .with(
            elsewhere
                .first()
                .map(|pod| format!("{} matches, but a Service selects only in its own namespace.", pod.id())),
        )
        .end()
}

/// Returns a hint for a `selector` that matches none of `pods`: a sentence that names the pod (or its workload) whose
/// labels come closest, with these labels, or that says that no pod has any of the labels.
pub fn nearest<'p>(
    chain: &Chain<'_>,
    selector: &LabelSelector,
    pods: impl Iterator<Item = &'p Value>,
) -> Flow<String> {
    let wanted = selector.requirements();
    let likeness = |pod: &Value| -> usize {
        let score = |r: &apimachinery::selector::Requirement| match (
            pod.label(&r.key),
            r.values.first().map_or("", String::as_str),
        ) {
            (own, value) if own == value => 8,
            ("", value) => {
                4 * usize::from(pod.labels().as_object().is_some_and(|all| all.values().any(|v| v == value)))
            }
            (own, value) => 1 + own.chars().zip(value.chars()).take_while(|(a, b)| a == b).count().min(5),
        };
        wanted.iter().map(score).sum()
    };

    match pods.max_by_key(|pod| likeness(pod)).filter(|pod| likeness(pod) > 0) {
        Some(nearest) => {
            let mut labels = nearest.labels().clone();
            if let Some(labels) = labels.as_object_mut() {
                labels.retain(|key, _| {
                    !matches!(key.as_str(), "pod-template-hash" | "controller-revision-hash")
                });
            }
            let source = pod::source(chain.facts, nearest)?;
            Ok(format!("The nearest is {source}, with {}.", LabelSelector::from_map(&labels)))
        }
        None => Ok("No pod there has any of these labels.".to_owned()),
    }
}

/// The ready endpoints that the Service's EndpointSlices list for `port`.
fn endpoints_of<'a>(chain: &Chain<'a>, service: &Value, port: &Value) -> Flow<Vec<Endpoint<'a>>> {
    let (facts, namespace) = (chain.facts, service.namespace());
    let mut endpoints = vec![];
    for slice in slices(facts, service)? {
        let own = slice
            .list("ports")
            .iter()
            .find(|own| own.text("name") == port.text("name") && own["protocol"] == port["protocol"]);
        let Some(port) = own.and_then(|own| listening::number(&own["port"])) else { continue };

        for endpoint in
            slice.list("endpoints").iter().filter(|endpoint| endpoint["conditions"]["ready"] != false)
        {
            let Some(address) = endpoint.texts("addresses").first().and_then(|address| address.parse().ok())
            else {
                continue;
            };
            let pod = match endpoint["targetRef"]["kind"] == "Pod" {
                true => facts.kept_pod(namespace, endpoint.text("targetRef.name")).optional()?.flatten(),
                false => None,
            };
            let (hostname, node) = (endpoint.text("hostname"), endpoint.text("nodeName"));
            endpoints.push(Endpoint { address, port, hostname, node, pod });
        }
    }
    Ok(endpoints)
}

/// The container ports that `pod` declares for `protocol`, as a list for a message, such as `8080 (http)`.
fn declared_text(pod: &Value, protocol: &str) -> String {
    let text = |port: &Value| match port.text("name") {
        "" => port.plain("containerPort"),
        name => format!("{} ({name})", port.int("containerPort")),
    };
    list(listening::declared(pod, protocol).into_iter().map(text))
}

/// Ends the diagnosis with the reason why a Service port has no endpoints although the Service selects the pods
/// `ready`. Either no pod has the named `targetPort`, or the EndpointSlices lag behind. Never returns `Ok`.
fn without_endpoints<T>(service: &Value, port: &Value, ready: &[&Value]) -> Flow<T> {
    let (id, protocol) = (service.id(), port.text("protocol"));
    let has_target_port =
        |pod: &&Value| listening::declared(pod, protocol).iter().any(|own| own["name"] == port["targetPort"]);
    match (port["targetPort"].as_str(), ready.first()) {
        (Some(name), Some(pod)) if !ready.iter().any(has_target_port) => {
            for other in ["TCP", "UDP", "SCTP"] {
                if listening::declared(pod, other).iter().any(|own| own.text("name") == name) {
                    let text = format!("The port {name} is {protocol} in {id}, but {other} in its pods.");
                    return broken("wrong-port-name", id, text)
                        .fix("Give both the same protocol. It is TCP unless set.")
                        .end();
                }
            }

            let text = format!(
                "The pods have no {protocol} port named {name}, the Service's targetPort. They declare {}.",
                declared_text(pod, protocol)
            );
            broken("wrong-port-name", id, text)
                .fix("Name the container's port so, or give targetPort as a number.")
                .end()
        }
        _ => waiting(id.clone(), format!("The endpoints of {id} do not list its pods yet.")).end(),
    }
}

/// Chooses the endpoints to probe, each with its pod: one for each controller, because the pods of one controller are
/// alike, and at most [`PROBED_MAX`].
pub fn samples<'e, 'a>(endpoints: &'e [Endpoint<'a>]) -> Vec<(&'e Endpoint<'a>, &'a Value)> {
    let mut owners = std::collections::HashSet::new();
    let pods = endpoints.iter().filter_map(|endpoint| Some((endpoint, endpoint.pod?)));
    pods.filter(|(_, pod)| owners.insert(pod.controller().map_or(pod.uid(), |owner| owner.text("uid"))))
        .take(PROBED_MAX)
        .collect()
}

/// Checks that a sample of the pods behind `endpoints` listen on the target port of the Service's `port`.
fn check_listening(chain: &mut Chain<'_>, service: &Value, port: &Value, endpoints: &[Endpoint<'_>]) -> Flow {
    let (facts, id, protocol) = (chain.facts, service.id(), port.text("protocol"));
    let samples = samples(endpoints);
    let is_headless = service["spec"]["clusterIP"] == "None";

    for (endpoint, pod) in &samples {
        if facts.is_down(endpoint.node) {
            if endpoints.iter().all(|other| facts.is_down(other.node)) {
                return super::node::is_up(facts, endpoint.node);
            }
            continue;
        }

        // A pod that is published before it is ready need not listen yet, so check the pod itself first.
        if !pod::is_ready(pod) && chain.depth == 0 {
            noting(
                pod::check(&mut chain.branch(), pod),
                &format!("{id} publishes pods that are not ready."),
            )?;
        }

        let source = pod::source(facts, pod)?;
        let they = if samples.len() > 1 { format!("The pods of {source}") } else { "The pods".to_owned() };
        let target = format!(
            "{}{}",
            endpoint.port,
            if protocol == "TCP" { String::new() } else { format!("/{protocol}") }
        );
        let declares = |protocol: &str| {
            listening::declared(pod, protocol).iter().any(|own| own["containerPort"] == endpoint.port)
        };

        match listening::observe(facts, pod, protocol, endpoint.port)? {
            Listening::Yes => {
                chain.ok(id.clone(), format!("{they} listen on {target}"));
                if is_headless && port["port"] != endpoint.port {
                    chain.note(format!(
                        "A headless Service maps no ports: clients must use {target}, not {}.",
                        port.int("port")
                    ));
                }
            }
            // A headless Service often has a port only for form's sake.
            Listening::No(others) if is_headless && others.is_empty() => chain
                .skip(id.clone(), format!("{they} do not listen on {target}, so it only gives them names")),
            Listening::LoopbackOnly => {
                return broken(
                    "listens-on-localhost",
                    source,
                    format!("{they} listen on {target} only for localhost."),
                )
                .fix("Make the program listen on 0.0.0.0.")
                .end();
            }
            Listening::No(others) => {
                let are_all_listed = others
                    .iter()
                    .all(|open| service.list("spec.ports").iter().any(|own| own["targetPort"] == *open));
                if listening::is_starting(facts, pod) && (are_all_listed || declares(protocol)) {
                    return waiting(
                        source,
                        format!("{they} have just started, and do not listen on {target} yet."),
                    )
                    .with([format!("Their open ports: {}.", list(others))])
                    .end();
                }

                explain_closed_port(chain, service, protocol, (endpoint.port, pod), &samples)?;
                let text = format!("{they} do not listen on the Service's targetPort {target}.");
                let (text, fix) = match others.first() {
                    None => {
                        let text =
                            format!("{they} do not listen on {target}, or on any other {protocol} port.");
                        return causes::of_answer(chain, pod, broken("not-listening", source, text), None)?
                            .end();
                    }
                    Some(_) if are_all_listed => (
                        format!("{text} They listen on {}.", list(&others)),
                        format!(
                            "{ONLY_PORT} {} of {id} is affected. Remove it, correct its targetPort, or have the program open that.",
                            port.int("port")
                        ),
                    ),
                    Some(only) if others.len() == 1 => (
                        format!("{text} They listen on {only}."),
                        format!("Set the targetPort of {id} to {only}."),
                    ),
                    Some(_) => (
                        format!("{text} They listen on {}.", list(&others)),
                        format!("Correct the targetPort of {id}."),
                    ),
                };
                return broken("wrong-target-port", id, text).fix(fix).end();
            }
            // Declarations alone show no problem.
            Listening::Unobserved(_) if chain.is_brief => {}
            Listening::Unobserved(why) => {
                if declares(other_protocol(protocol))
                    && !declares(protocol)
                    && !has_both_protocols(service, port)
                {
                    let text = format!(
                        "{id} has {protocol} for port {}, but its pods declare {}.",
                        endpoint.port,
                        other_protocol(protocol)
                    );
                    chain.steps.push(doubt("wrong-protocol", id.clone(), text));
                    continue;
                }

                let declared = listening::declared(pod, protocol);
                let text = format!("Not known whether the pods listen on {target}: {why}");
                // Declaring a port neither opens nor closes it, so this is a doubt and no finding.
                chain.steps.push(match declared.is_empty() || declares(protocol) {
                    true => step(Verdict::Skipped, id.clone(), text),
                    false => unknown(
                        id.clone(),
                        format!(
                            "{id} has the targetPort {target}, but its pods declare {}.",
                            declared_text(pod, protocol)
                        ),
                    )
                    .with([format!("{text}.")]),
                });
            }
        }
    }
    Ok(())
}

fn other_protocol(protocol: &str) -> &'static str {
    if protocol == "TCP" { "UDP" } else { "TCP" }
}

fn has_both_protocols(service: &Value, port: &Value) -> bool {
    service
        .list("spec.ports")
        .iter()
        .any(|other| other["port"] == port["port"] && other["protocol"] != port["protocol"])
}

/// Called when `pod` does not listen on the Service's target `port` with `protocol`. Ends the diagnosis if the port's
/// number is right all the same: the pod listens with the other protocol, or the selector is too wide, as a pod of
/// another workload among `samples`, the probed endpoints, does listen. Otherwise returns `Ok`.
fn explain_closed_port(
    chain: &Chain<'_>,
    service: &Value,
    protocol: &str,
    (port, pod): (u16, &Value),
    samples: &[(&Endpoint<'_>, &Value)],
) -> Flow {
    let facts = chain.facts;
    let id = service.id();
    let other = other_protocol(protocol);
    if listening::observe(facts, pod, other, port)? == Listening::Yes {
        let text =
            format!("The pods listen on {port}/{other}, but {id} has the protocol {protocol} for that port.");
        return broken("wrong-protocol", id, text)
            .fix(format!("Set protocol: {other} in the Service's port."))
            .end();
    }

    let stranger = pod::source(facts, pod)?;
    for (endpoint, sound) in samples {
        let meant = pod::source(facts, sound)?;
        if meant != stranger && listening::observe(facts, sound, protocol, endpoint.port)? == Listening::Yes {
            let text = format!(
                "Beside {meant}, the selector of {id} matches {stranger}, which does not listen on {port}, so some connections fail."
            );
            return broken("selector-too-wide", id, text)
                .fix("Select by a label that only the right pods have.")
                .end();
        }
    }
    Ok(())
}
