//! Whether the API outlasts a machine. Pure.

use kube::ResourceExt as _;
use membership::version::SERVER_LABEL;

use super::answer::ApiImpact;
use super::facts::Facts;

pub(super) const API_SERVICE: &str = "default/kubernetes";

pub(super) fn impact(facts: &Facts, machine: &str) -> ApiImpact {
    if facts.agent.as_deref() == Some(machine) {
        return ApiImpact::Unaffected;
    }
    let Some(servers) = &facts.servers else { return ApiImpact::Unknown };
    if servers.is_empty() {
        return with_external_datastore(facts, machine);
    }

    let voters = servers.iter().filter(|server| server.votes).count();
    let answering = servers.iter().filter(|server| server.votes && server.answers).count();
    if answering * 2 <= voters {
        return ApiImpact::HasNoQuorum;
    }

    let left = answering - 1;
    match facts.member(machine) {
        None if facts.nodes.contains_key(machine) => ApiImpact::Unaffected,
        None => ApiImpact::Unknown,
        Some(server) if !server.votes || !server.answers => ApiImpact::Unaffected,
        Some(_) if servers.len() == 1 => ApiImpact::LosesOnlyServer,
        Some(_) if left * 2 > voters => ApiImpact::KeepsQuorum { left, voters },
        Some(_) => ApiImpact::LosesQuorum { left, voters },
    }
}

/// Only their endpoints show how many API servers run. A machine without a node can only be a server.
fn with_external_datastore(facts: &Facts, machine: &str) -> ApiImpact {
    if facts.nodes.get(machine).is_some_and(|node| !node.labels().contains_key(SERVER_LABEL)) {
        return ApiImpact::Unaffected;
    }

    let is_elsewhere =
        |address: &String| facts.node_addresses.get(address).is_some_and(|node| node != machine);
    match facts.endpoints.get(API_SERVICE).map(Vec::as_slice).unwrap_or_default() {
        [] => ApiImpact::Unknown,
        [only] if !only.addresses.iter().any(is_elsewhere) => ApiImpact::LosesOnlyServer,
        _ => ApiImpact::DependsOnDatastore,
    }
}
