//! Whether a container can reach what it is told to connect to. No connection is made to these addresses.

use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use super::Support::{Likely, Possible};
use super::addresses::{self, Address};
use super::output::{NO_CONNECTION, NO_NAME};
use super::{Findings, Subject};
use crate::answer::{Step, Verdict};
use crate::chain::{Chain, needed};
use crate::checks::listening::{self, Listening};
use crate::checks::{connection, pod, resolution, service};
use crate::facts::{Flow, Stop};
use crate::json::{Json, Read};
use crate::kinds::{POD, SERVICE};
use crate::words::{has_word, is_similar, list};

/// How many dependencies of dependencies are followed.
const DEPTH_MAX: u8 = 2;
/// Stands for the internet when policies are evaluated.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

pub fn check(subject: &Subject<'_>, found: &mut Findings) -> Flow {
    if subject.chain.depth >= DEPTH_MAX
        || !subject.chain.reads_logs()
        || !subject.is_failing() && !subject.status.has("state.running")
    {
        return Ok(());
    }

    // The address in a Service's variable is no dependency.
    if found.iter().any(|(_, step)| step.cause == Some("service-variable")) {
        return Ok(());
    }

    let output = &subject.output;
    let script = addresses::substitute(subject, &subject.script).to_lowercase();
    let all = addresses::of(subject);
    for address in &all {
        let host = address.host.as_str();
        let services = subject.chain.facts.list_widely(SERVICE, subject.pod.namespace())?;
        let (names, _) = connection::meanings(host, subject.pod.namespace());
        let target = services.iter().find(|service| {
            service.text("spec.clusterIP") == host
                || names
                    .iter()
                    .any(|name| name.namespace == service.namespace() && name.service == service.name())
        });
        let is_local = is_localhost(host);
        let numeric =
            if is_local { "127.0.0.1" } else { target.map_or("", |service| service.text("spec.clusterIP")) };

        // The kubelet's own failure to reach the pod says nothing about what the pod reaches.
        let mut failures = output.saying(
            &[NO_NAME, NO_CONNECTION, &["waiting for", "connect", "retry", "fail", "can't find"]].concat(),
        );
        failures.retain(|line| !has_word(line, subject.pod.text("status.podIP")));
        let is_in_command = has_word(&script, host);
        let is_named =
            failures.iter().any(|line| has_word(&line.to_lowercase(), host) || has_word(line, numeric));
        let is_only_one = all.iter().all(|other| other.host == host);
        let is_stuck = !failures.is_empty()
            && (output.repeats || output.says(NO_CONNECTION) || output.says(NO_NAME))
            || subject.symptom == "waiting";
        let is_confirmed = is_named || is_stuck && is_in_command && is_only_one;

        let step = match target {
            _ if is_local && is_confirmed => localhost(subject, address, services)?,
            _ if is_local => None,
            _ if host.starts_with('_') => service_record(subject, host),
            Some(own)
                if service::selects(own, subject.pod)
                    && subject.is_failing()
                    && !own.flag("spec.publishNotReadyAddresses") =>
            {
                own_service(subject, own)?.filter(|_| is_confirmed)
            }
            _ => follow(subject, host, address.port)?,
        };
        let Some(mut step) = step else {
            if target.is_none() && !is_local && is_confirmed && !address.is_secret {
                outside(subject, address, found)?;
            }
            continue;
        };

        if step.cause == Some("missing-service")
            && !address.is_secret
            && is_confirmed
            && resolves(subject, host)?
        {
            outside(subject, address, found)?;
            continue;
        }

        let has_namesake = target.is_none()
            && services.iter().any(|service| service.name() == host || is_similar(service.name(), host));
        let is_mistake =
            has_namesake || matches!(step.cause, Some("wrong-service-port" | "dns-policy" | "dns-name"));
        let support = if is_mistake || is_in_command && (target.is_some() || subject.is_failing()) {
            Likely
        } else {
            Possible
        };
        let port = address.port.map(|port| format!(":{port}")).unwrap_or_default();
        if step.cause == Some("node-down") {
            step = step.with([format!("{} connects to a pod there.", subject.source)]);
        } else if address.is_secret {
            let cause = step.cause.unwrap_or_default();
            let text = format!(
                "Container {} cannot reach the address in {}: {}.",
                subject.name(),
                address.origin,
                cause.replace('-', " ")
            );
            step = subject
                .flaw(cause, text)
                .fix("The address is secret. For details, ask with --from and --to.");
        } else if target.is_some() && step.object != subject.source && is_confirmed {
            // The text stays, as the overview lists everything that one cause breaks under it.
            step = step.with([format!(
                "That is about {}. {} needs it: it connects to {host}{port}, from {}.",
                target.map_or(subject.source.clone(), |service| service.id()),
                subject.source,
                address.origin
            )]);
        } else {
            let text = format!(
                "Container {} is set to connect to {host}{port}, from {}. {}",
                subject.name(),
                address.origin,
                step.text
            );
            step.text = crate::words::line(&text);
        }
        step.dependent.get_or_insert_with(|| Box::new(subject.source.clone()));

        // The objects show the fault. That the container depends on it must not rest on the log alone.
        let is_seen = target.is_some() || address.origin != "its log" && subject.is_failing();
        found.push((if is_confirmed { subject.seen_if(is_seen) } else { support }, step));
    }
    Ok(())
}

/// Whether the name is seen to have an address of its own, as a machine in the node's search domain has.
fn resolves(subject: &Subject<'_>, host: &str) -> Flow<bool> {
    let facts = subject.chain.facts;
    let seen = resolution::observe(facts, subject.pod, subject.name(), host)?;
    match seen.as_ref().and_then(resolution::found) {
        Some((_, addresses)) => Ok(!resolution::is_wildcard(facts, subject.pod, subject.name(), addresses)?),
        None => Ok(false),
    }
}

/// The broken link on the way to a host, as the objects show it.
fn follow(subject: &Subject<'_>, host: &str, port: Option<u16>) -> Flow<Option<Step>> {
    let mut branch = Chain { depth: subject.chain.depth + 1, ..subject.chain.branch() };
    let port = port.map_or(Value::Null, Value::from);
    match needed(connection::route(&mut branch, subject.pod, host, &port).map(drop)) {
        Err(Stop::Wanted) => Err(Stop::Wanted),
        Err(Stop::End(step)) if step.verdict == Verdict::Broken => Ok(Some(*step)),
        _ => Ok(None),
    }
}

/// The name of an SRV record, given to a program that looks for an address.
fn service_record(subject: &Subject<'_>, host: &str) -> Option<Step> {
    let (_, service) = host.split_once("._tcp.").or_else(|| host.split_once("._udp."))?;
    let failures = subject.output.saying(NO_NAME);
    let is_unresolved = failures
        .iter()
        .map(|line| line.to_lowercase())
        .any(|line| line.contains(host) && !line.contains("srv"));

    let step = subject.flaw("dns-name", "That names an SRV record, which most programs do not look up.");
    is_unresolved.then(|| step.fix(format!("Use {service} and the port's number.")))
}

fn own_service(subject: &Subject<'_>, own: &Value) -> Flow<Option<Step>> {
    let pods = subject.chain.facts.list(POD, own.namespace())?;
    let has_endpoint = pods.iter().any(|other| service::selects(own, other) && pod::is_ready(other));
    let text = format!(
        "That is its own {}, which has names and endpoints only for pods that are ready, and none is.",
        own.id()
    );
    let fix = "Set publishNotReadyAddresses: true in the Service, or do not wait for it. A StatefulSet that waits for its peers also needs podManagementPolicy: Parallel.";
    Ok((!has_endpoint).then(|| subject.flaw("waits-for-itself", text).fix(fix)))
}

/// Whether a probe's command connects to this port of localhost. A probe means the container itself, and no Service.
fn is_checked_by_probe(subject: &Subject<'_>, port: u16) -> bool {
    let probes = ["readinessProbe", "livenessProbe", "startupProbe"].map(|field| subject.spec.at(field));
    let commands = probes.map(|probe| addresses::substitute(subject, &probe.texts("exec.command").join(" ")));
    let mut asked = commands.iter().flat_map(|command| addresses::parse(command));
    asked.any(|(host, asked)| is_localhost(&host) && asked.unwrap_or(80) == port)
}

fn is_localhost(host: &str) -> bool {
    matches!(host, "localhost" | "127.0.0.1")
}

fn localhost(subject: &Subject<'_>, address: &Address, services: &[Value]) -> Flow<Option<Step>> {
    let Some(port) = address.port else { return Ok(None) };
    if is_checked_by_probe(subject, port) {
        // Without any open port, the program has not come up, and the cause lies elsewhere.
        return Ok(match listening::observe(subject.chain.facts, subject.pod, "TCP", port)? {
            Listening::No(others) if !others.is_empty() => {
                let text = format!("That is its own health check, but it listens on {}.", list(others));
                Some(subject.flaw("connects-to-localhost", text).fix("Correct the port in the health check."))
            }
            _ => None,
        });
    }

    let offers = |service: &&Value| {
        service.namespace() == subject.pod.namespace()
            && !service::selects(service, subject.pod)
            && service.list("spec.ports").iter().any(|own| own["port"] == port || own["targetPort"] == port)
    };
    let is_init =
        subject.pod.list("spec.initContainers").contains(subject.spec) && !subject.spec.has("restartPolicy");

    let (text, fix) = match (
        listening::observe(subject.chain.facts, subject.pod, "TCP", port)?,
        services.iter().find(offers),
    ) {
        (Listening::Yes | Listening::LoopbackOnly, _) => return Ok(None),
        (_, Some(service)) => (
            format!("localhost is the pod itself; {} has that port.", service.id()),
            format!("Connect to {} instead.", service.name()),
        ),
        _ if is_init => (
            "The pod's containers start only after this init container has ended.".to_owned(),
            "Make the server a sidecar: an earlier init container with restartPolicy: Always.".to_owned(),
        ),
        (Listening::No(others), _) => (
            format!(
                "localhost is the pod itself, which does not listen there. Its open ports: {}.",
                list(others)
            ),
            "Correct the port, or use the name of a Service.".to_owned(),
        ),
        _ => return Ok(None),
    };
    Ok(Some(subject.flaw("connects-to-localhost", text).fix(fix)))
}

/// A host that the container fails to reach, and that is no Service.
fn outside(subject: &Subject<'_>, address: &Address, found: &mut Findings) -> Flow {
    let host = address.host.as_str();
    let failure =
        format!("By its log, container {} does not reach {host}, from {}", subject.name(), address.origin);
    let alias =
        subject.pod.list("spec.hostAliases").iter().find(|alias| alias.texts("hostnames").contains(&host));
    let why = if let Some(alias) = alias {
        format!("The pod's hostAliases lead that name to {}.", alias.text("ip"))
    } else if host.parse::<IpAddr>().is_ok() {
        let pods = subject.chain.facts.list(POD, "")?;
        if host.starts_with("127.") || pods.iter().any(|other| other.text("status.podIP") == host) {
            return Ok(());
        }
        "No pod or Service has that address now. Their addresses change, but a Service's name does not."
            .to_owned()
    } else if subject.output.says(NO_NAME) {
        let seen = resolution::observe(subject.chain.facts, subject.pod, subject.name(), host)?;
        let answer = seen.map(|seen| format!(" Now, {}.", resolution::describe(host, &seen)));
        format!("That is not the name of a Service.{}", answer.unwrap_or_default())
    } else {
        let denial = follow(subject, &OUTSIDE.to_string(), address.port)?;
        denial.map_or("It is outside the cluster.".to_owned(), |step| {
            format!("{} restricts the pod's egress to the internet.", step.object)
        })
    };
    let support = if subject.is_failing() || subject.output.keeps_failing { Likely } else { Possible };
    found.push((support, subject.flaw("unreachable", format!("{failure}. {why}"))));
    Ok(())
}
