//! Why a container does not reach a host that its error names. No connection is made to that host.

use serde_json::Value;

use super::Subject;
use super::addresses::{self, Address};
use super::output::{NO_CONNECTION, NO_NAME};
use crate::answer::{Step, Verdict};
use crate::chain::{Chain, needed};
use crate::checks::listening::{self, Listening};
use crate::checks::{connection, pod, resolution, service};
use crate::facts::{Flow, Stop};
use crate::json::{Json, Read};
use crate::kinds::SERVICE;
use crate::words::{has_word, says};

/// How many dependencies of dependencies are followed.
const DEPTH_MAX: u8 = 2;
/// Each address takes requests of its own.
const ADDRESSES_MAX: usize = 4;

/// A program that does not look names up as the pod does.
pub fn own_resolver(subject: &Subject<'_>) -> Flow {
    if subject.output.names("127.0.0.11") {
        let text = "The program asks Docker's name server, 127.0.0.11, which a pod does not have.";
        let fix = "Set its resolver to the nameserver of the container's /etc/resolv.conf.";
        return subject.flaw("dns-name", text).fix(fix).end();
    }

    for line in subject.output.saying(&["could not be resolved (3:"]) {
        for service in subject.chain.facts.list(SERVICE, subject.pod.namespace())? {
            let name = service.name();
            if line.contains(&format!(" {name} could not")) {
                let text =
                    format!("{} exists, but nginx's resolver does not complete short names.", service.id());
                let fix = format!(
                    "Write {name}.{}.svc and the cluster's domain, usually .cluster.local.",
                    service.namespace()
                );
                return subject.flaw("dns-name", text).fix(fix).end();
            }
        }
    }
    Ok(())
}

pub fn unreachable(subject: &Subject<'_>) -> Flow {
    // A failed connection does not explain a page that is missing or forbidden.
    if subject.chain.depth >= DEPTH_MAX
        || !subject.chain.reads_logs()
        || matches!(subject.http_status, Some(..500))
    {
        return Ok(());
    }

    for line in subject.output.saying(&[NO_NAME, NO_CONNECTION, &["certificate"]].concat()) {
        let services = subject.chain.facts.list_widely(SERVICE, subject.pod.namespace())?;
        let mut named = addresses::candidates(subject, line);
        named.retain(|address| {
            let target = service_at(subject, &address.host, services);
            has_word(&line.to_lowercase(), &address.host)
                || address.is_local() && has_word(line, "127.0.0.1")
                || target.is_some_and(|service| has_word(line, service.text("spec.clusterIP")))
        });

        for address in named.iter().take(ADDRESSES_MAX) {
            let obstacle = match address.is_local() {
                true => localhost(subject, address, line, services)?,
                false => obstacle(subject, address, line, services)?,
            };
            if let Some(step) = obstacle {
                return attribute(subject, address, step).end();
            }
        }
    }
    Ok(())
}

fn service_at<'a>(subject: &Subject<'_>, host: &str, services: &'a [Value]) -> Option<&'a Value> {
    let (names, _) = connection::meanings(host, subject.pod.namespace());
    services.iter().find(|service| {
        service.text("spec.clusterIP") == host
            || names
                .iter()
                .any(|name| name.namespace == service.namespace() && name.service == service.name())
    })
}

/// What the node or the objects show to be in the way of the connection that `line` is about.
fn obstacle(subject: &Subject<'_>, address: &Address, line: &str, services: &[Value]) -> Flow<Option<Step>> {
    let host = address.host.as_str();
    // A request's URL may be audited, so no name from a Secret is asked about.
    if !address.is_secret
        && let Some(flaw) = resolution::flaw(subject.chain.facts, subject.pod, subject.name(), host)?
        && flaw.verdict == Verdict::Broken
    {
        return Ok(Some(flaw));
    }

    // In a log, `main:45` may be a place in the source, so only a setting or a resolver shows that it is a host.
    let is_unresolved = address.variable.is_some() && says(line, NO_NAME)
        || addresses::unresolved(line).as_deref() == Some(host);
    match service_at(subject, host, services) {
        Some(own) if service::selects(own, subject.pod) => own_service(subject, own),
        None if !is_unresolved && host.parse::<std::net::IpAddr>().is_err() => Ok(None),
        target => follow(subject, address, target),
    }
}

/// Says what the obstacle has to do with the container.
fn attribute(subject: &Subject<'_>, address: &Address, mut step: Step) -> Step {
    let failure = format!("Container {} of {} cannot reach {address}", subject.name(), subject.source);
    let cause = step.cause.unwrap_or_default();
    if address.is_secret && cause != "node-down" {
        let text = format!("{failure}: {}.", cause.replace('-', " "));
        return subject.flaw(cause, text).fix("For details, ask with --from and --to.");
    }

    // The text stays, as the overview lists everything that one cause breaks under it.
    step.dependent.get_or_insert_with(|| Box::new(subject.source.clone()));
    step.with([format!("{failure}.")])
}

/// The broken link on the way to a host, as the objects show it.
fn follow(subject: &Subject<'_>, address: &Address, target: Option<&Value>) -> Flow<Option<Step>> {
    let mut branch = Chain { depth: subject.chain.depth + 1, ..subject.chain.branch() };
    let port = address.port.map_or(Value::Null, Value::from);
    let route = connection::route(&mut branch, subject.pod, &address.host, &port);
    let flow = route.and_then(|_| target.map_or(Ok(()), |target| has_running_pod(&mut branch, target)));

    match needed(flow) {
        Err(Stop::Wanted) => Err(Stop::Wanted),
        Err(Stop::End(step)) if step.verdict == Verdict::Broken => Ok(Some(*step)),
        _ => Ok(None),
    }
}

/// A Service that publishes unready pods, as Compose's do, has endpoints even while none of them runs.
fn has_running_pod(chain: &mut Chain<'_>, target: &Value) -> Flow {
    let pods = service::selected_pods(chain.facts, target)?.into_iter().filter(|pod| !pod::has_ended(pod));
    if pods.clone().any(|pod| listening::running_containers(pod).next().is_some()) {
        return Ok(());
    }
    chain.worst(pods, pod::check)
}

fn own_service(subject: &Subject<'_>, own: &Value) -> Flow<Option<Step>> {
    let pods = service::selected_pods(subject.chain.facts, own)?;
    let has_endpoint = own.flag("spec.publishNotReadyAddresses") || pods.into_iter().any(pod::is_ready);
    let text = format!(
        "The pod connects to its own {}, which has names and endpoints only for pods that are ready, and none is.",
        own.id()
    );
    let fix = "Set publishNotReadyAddresses: true in the Service, or do not wait for it. A StatefulSet that waits for its peers also needs podManagementPolicy: Parallel.";
    Ok((!has_endpoint).then(|| subject.flaw("waits-for-itself", text).fix(fix)))
}

fn localhost(subject: &Subject<'_>, address: &Address, line: &str, services: &[Value]) -> Flow<Option<Step>> {
    let Some(port) = address.port.filter(|port| has_word(line, &port.to_string())) else { return Ok(None) };
    // A health check means the container itself, so its refusal is only the symptom.
    if subject.symptom.ends_with("-probe") && address.variable.is_none()
        || subject.pod.flag("spec.hostNetwork")
    {
        return Ok(None);
    }

    let is_closed = match listening::observe(subject.chain.facts, subject.pod, "TCP", port)? {
        Listening::No(_) => true,
        Listening::Unobserved(_) => {
            says(line, &["refused"]) && subject.pod.list("spec.containers").len() == 1
        }
        Listening::Yes | Listening::LoopbackOnly => false,
    };
    let offering = services.iter().find(|service| {
        service.namespace() == subject.pod.namespace()
            && !service::selects(service, subject.pod)
            && service.list("spec.ports").iter().any(|own| own["port"] == port)
    });

    let text = format!(
        "Container {} connects to localhost:{port}. That is its own pod, where nothing listens on that port.",
        subject.name()
    );
    let fix = match offering {
        Some(service) => format!("Connect to {} instead, which has that port.", service.name()),
        None => "If another service is meant, use its name as the host.".to_owned(),
    };
    Ok(is_closed.then(|| subject.flaw("connects-to-localhost", text).fix(fix)))
}
