//! How a name resolves inside a container, as its node has tried it.

use std::net::IpAddr;

use pod_report::{Answer, Query, Resolution};
use serde_json::Value;

use super::{pod, progress};
use crate::answer::{Step, Verdict};
use crate::chain::broken;
use crate::facts::{Facts, Flow};
use crate::json::Read;
use crate::reports;
use crate::words::list;

/// Only a wildcard gives this name an address.
const ABSENT_NAME: &str = "isopod-why.invalid";
const SKIP_THE_SEARCH: &str = "Remove that search domain from the node's resolv.conf. Or set the option ndots to 1 in the pod's dnsConfig.";

/// `None` for an address, and for what the node could not try.
pub fn observe(facts: &Facts, pod: &Value, container: &str, host: &str) -> Flow<Option<Resolution>> {
    match format!("name:{host}").parse::<Query>() {
        Ok(query) if facts.options.probe && host.parse::<IpAddr>().is_err() => {
            Ok(reports::of(facts, pod, container, query)?.resolution)
        }
        _ => Ok(None),
    }
}

/// The name at which the search ends, and its addresses.
pub fn found(resolution: &Resolution) -> Option<(&str, &[IpAddr])> {
    resolution.lookups.iter().find_map(|lookup| match &lookup.answer {
        Answer::Addresses(addresses) => Some((lookup.name.as_str(), addresses.as_slice())),
        _ => None,
    })
}

/// `db resolves to 10.96.0.7 in the pod`, or why it does not.
pub fn describe(host: &str, resolution: &Resolution) -> String {
    let servers = list(&resolution.servers);
    let own = resolution.lookups.iter().find(|lookup| lookup.name == host).or(resolution.lookups.last());
    let why = match (found(resolution), own.map(|lookup| &lookup.answer)) {
        (Some((_, addresses)), _) => return format!("{host} resolves to {} in the pod", list(addresses)),
        (_, Some(Answer::Silence)) => "gives no answer for it",
        (_, Some(Answer::Failure)) => "reports a failure, so the servers that it forwards to do not answer",
        _ => "has no address for it",
    };
    format!("{host} does not resolve in the pod: the name server {servers} {why}")
}

/// The search domain that turned `host` into `name`.
fn domain<'n>(host: &str, name: &'n str) -> Option<&'n str> {
    name.strip_prefix(host)?.strip_prefix('.')
}

fn is_of_cluster(domain: &str) -> bool {
    domain.split('.').any(|label| label == "svc") || domain == "cluster.local"
}

/// What keeps a correct name from leading to its host.
pub fn flaw(facts: &Facts, pod: &Value, container: &str, host: &str) -> Flow<Option<Step>> {
    let Some(resolution) = observe(facts, pod, container, host)? else { return Ok(None) };
    let source = pod::source(facts, pod)?;

    if let [only] = resolution.lookups.as_slice()
        && only.answer == Answer::Silence
        && domain(host, &only.name).is_some_and(is_of_cluster)
        && pod.text("spec.dnsPolicy").starts_with("ClusterFirst")
    {
        let node = progress::node_of(pod);
        let text =
            format!("The cluster's DNS at {} does not answer a pod on {node}.", list(&resolution.servers));
        let fix = "See isopod status, and the node's firewall. A DNS server that runs as a pod must be allowed by the network policies.";
        return Ok(Some(broken("cluster-dns", node, text).fix(fix)));
    }

    let Some((name, addresses)) = found(&resolution) else { return Ok(None) };
    let mut earlier = resolution.lookups.iter().take_while(|lookup| lookup.name != name);
    if let Some(obstacle) = earlier.find(|lookup| lookup.answer != Answer::NoSuchName)
        && resolution.has_musl != Some(false)
    {
        let text = format!(
            "{host} does not resolve for programs with musl, as in Alpine: the search first tries {}, and ends there because the answer is neither an address nor NXDOMAIN.",
            obstacle.name
        );
        let verdict = if resolution.has_musl.is_some() { Verdict::Broken } else { Verdict::Unknown };
        return Ok(Some(Step { verdict, ..broken("dns-search", source, text).fix(SKIP_THE_SEARCH) }));
    }

    // A name of one label is meant to be completed.
    let domain = domain(host, name).filter(|domain| !is_of_cluster(domain) && host.contains('.'));
    let Some(domain) = domain else { return Ok(None) };
    let own = resolution.lookups.iter().find(|lookup| lookup.name == host);
    let instead = match own.map(|lookup| &lookup.answer) {
        Some(Answer::Addresses(own)) if own.iter().any(|address| addresses.contains(address)) => {
            return Ok(None);
        }
        Some(Answer::Addresses(own)) => format!(" instead of {}", list(own)),
        _ if is_wildcard(facts, pod, container, addresses)? => String::new(),
        _ => return Ok(None),
    };

    let text = format!(
        "In the pod, {host} leads to {}{instead}: the search domain {domain} is tried first, and has an address for it, as a wildcard record does.",
        list(addresses)
    );
    Ok(Some(broken("dns-search", source, text).fix(SKIP_THE_SEARCH)))
}

/// Whether a name that does not exist gets these addresses too.
fn is_wildcard(facts: &Facts, pod: &Value, container: &str, addresses: &[IpAddr]) -> Flow<bool> {
    let absent = observe(facts, pod, container, ABSENT_NAME)?;
    Ok(absent.as_ref().and_then(found).is_some_and(|(_, any)| any == addresses))
}
