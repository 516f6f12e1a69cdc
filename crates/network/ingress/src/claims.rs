//! Which namespace a host name belongs to at the nodes' addresses, which all Ingresses and Gateways share. Pure.

use std::collections::HashMap;

use crate::gateway::rules::is_within;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// When its object was created, in RFC 3339 and UTC.
    pub since: String,
    pub namespace: String,
}

/// By host. A wildcard claims every name within it, and the empty host only itself.
#[derive(Clone, Debug, Default)]
pub struct Claims(HashMap<String, Vec<Claim>>);

impl Claims {
    pub fn add(&mut self, host: &str, namespace: &str, since: &str) {
        let claim = Claim { since: since.to_owned(), namespace: namespace.to_owned() };
        self.0.entry(host.to_ascii_lowercase()).or_default().push(claim);
    }

    fn covering(&self, host: &str) -> impl Iterator<Item = &Claim> {
        let host = host.to_ascii_lowercase();
        let mut names: Vec<String> =
            host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..])).collect();
        names.push(host);
        names.into_iter().filter_map(|name| self.0.get(&name)).flatten()
    }

    /// The namespace with the oldest claim to a host or wildcard, unless that is one of `own`.
    pub fn other_owner(&self, host: &str, own: &[&str]) -> Option<&str> {
        self.covering(host).min().map(|claim| claim.namespace.as_str()).filter(|owner| !own.contains(owner))
    }

    /// The hosts within a wildcard, or any if it is empty, that belong to other namespaces than `own`.
    pub fn others_within(&self, wildcard: &str, own: &[&str]) -> Vec<String> {
        if !wildcard.is_empty() && !wildcard.starts_with('*') {
            return vec![];
        }
        let within = |host: &&String| *host != wildcard && (wildcard.is_empty() || is_within(host, wildcard));
        self.0.keys().filter(within).filter(|host| self.other_owner(host, own).is_some()).cloned().collect()
    }

    /// Another namespace with a claim that overlaps a host or wildcard.
    pub fn rival(&self, host: &str, own: &str) -> Option<&str> {
        let within = host.starts_with('*').then(|| self.0.iter().filter(|(other, _)| is_within(other, host)));
        let overlapping =
            self.covering(host).chain(within.into_iter().flatten().flat_map(|(_, claims)| claims));
        overlapping.filter(|claim| claim.namespace != own).min().map(|claim| claim.namespace.as_str())
    }

    /// The namespace with the oldest claim to this very name.
    pub fn first(&self, host: &str) -> Option<&str> {
        self.0.get(host)?.iter().min().map(|claim| claim.namespace.as_str())
    }

    /// Whether a namespace has a claim to this very name.
    pub fn has(&self, host: &str, namespace: &str) -> bool {
        self.0.get(host).is_some_and(|claims| claims.iter().any(|claim| claim.namespace == namespace))
    }

    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str).filter(|host| !host.is_empty())
    }
}
