//! Which namespace a host name belongs to at the nodes' addresses, which all Ingresses and Gateways share.
//!
//! [`Claims`] and their stored order, the [`record`], are pure.

pub mod record;

use std::collections::HashMap;

use crate::config::console;

/// In place of a time of creation: sorts after all of them.
pub const YOUNGEST: &str = "~";

/// How the current objects of a namespace claim a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Named,
    /// By `from-to-www-redirect`.
    Alias,
    /// Only the record has the claim.
    Absent,
}

/// What a host is claimed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// The console's claim goes before all others, whatever the record says.
    Console,
    Site,
}

/// Of two claims, the lesser goes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    purpose: Purpose,
    /// Its place in the record; the greatest number until it is recorded.
    rank: u64,
    /// When its object was created, in RFC 3339 and UTC.
    since: String,
    namespace: String,
    presence: Presence,
}

/// By host. A wildcard claims every name within it, and the empty host only itself.
#[derive(Clone, Debug, Default)]
pub struct Claims(HashMap<String, Vec<Claim>>);

/// Whether a host matches a wildcard such as `*.example.com`.
pub fn is_within(host: &str, wildcard: &str) -> bool {
    wildcard.strip_prefix('*').is_some_and(|end| host.len() > end.len() && host.ends_with(end))
}

fn in_order<'a>(claims: impl Iterator<Item = &'a Claim>) -> Vec<&'a str> {
    let mut claims: Vec<&Claim> = claims.collect();
    claims.sort();
    claims.into_iter().map(|claim| claim.namespace.as_str()).collect()
}

impl Claims {
    pub fn add(&mut self, host: &str, namespace: &str, since: &str) {
        self.insert(host, namespace, since, Presence::Named);
    }

    /// Adds a host that is only redirected to another.
    pub fn add_alias(&mut self, host: &str, namespace: &str) {
        self.insert(host, namespace, YOUNGEST, Presence::Alias);
    }

    /// Makes the console the owner of a host.
    pub fn add_console(&mut self, host: &str) {
        self.insert(host, console::NAMESPACE, YOUNGEST, Presence::Named).purpose = Purpose::Console;
    }

    /// Whether the console has this very name, which it shares with nobody. `host` is in lower case.
    pub fn is_consoles(&self, host: &str) -> bool {
        self.0.get(host).into_iter().flatten().any(|claim| claim.purpose == Purpose::Console)
    }

    /// Returns the namespace's one claim to the host, into which the new one is merged.
    fn insert(&mut self, host: &str, namespace: &str, since: &str, presence: Presence) -> &mut Claim {
        let claims = self.0.entry(host.to_ascii_lowercase()).or_default();
        let index = claims.iter().position(|claim| claim.namespace == namespace).unwrap_or(claims.len());
        if index == claims.len() {
            claims.push(Claim {
                purpose: Purpose::Site,
                rank: u64::MAX,
                since: since.to_owned(),
                namespace: namespace.to_owned(),
                presence,
            });
        }

        let claim = &mut claims[index];
        claim.presence = claim.presence.min(presence);
        if since < claim.since.as_str() {
            claim.since = since.to_owned();
        }
        claim
    }

    fn set_rank(&mut self, host: &str, namespace: &str, rank: u64) {
        self.insert(host, namespace, YOUNGEST, Presence::Absent).rank = rank;
    }

    fn covering(&self, host: &str) -> impl Iterator<Item = &Claim> {
        let host = host.to_ascii_lowercase();
        let mut names: Vec<String> =
            host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..])).collect();
        names.push(host);
        names.into_iter().filter_map(|name| self.0.get(&name)).flatten()
    }

    /// The namespace with the first claim to a host or wildcard.
    pub fn owner(&self, host: &str) -> Option<&str> {
        self.covering(host).min().map(|claim| claim.namespace.as_str())
    }

    /// The owner of a host or wildcard, unless that is one of `own`.
    pub fn other_owner(&self, host: &str, own: &[&str]) -> Option<&str> {
        self.owner(host).filter(|owner| !own.contains(owner))
    }

    /// The namespaces that claim a host, by its name or by a wildcard, in the order of their claims.
    pub fn claimants(&self, host: &str) -> Vec<&str> {
        in_order(self.covering(host))
    }

    /// The hosts within any of the `wildcards` that belong to one of `own`.
    pub fn own_within(&self, wildcards: &[String], own: &[&str]) -> Vec<String> {
        let wildcards = wildcards.iter().filter(|name| name.starts_with('*'));
        let within =
            wildcards.flat_map(|wildcard| self.0.keys().filter(move |host| is_within(host, wildcard)));
        within.filter(|host| self.other_owner(host, own).is_none()).cloned().collect()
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

    /// The namespaces whose current objects have this very name, in the order of their claims.
    pub fn naming(&self, host: &str) -> Vec<&str> {
        in_order(self.0.get(host).into_iter().flatten().filter(|claim| claim.presence == Presence::Named))
    }

    /// Whether a namespace has a claim to this very name.
    pub fn has(&self, host: &str, namespace: &str) -> bool {
        self.0.get(host).is_some_and(|claims| claims.iter().any(|claim| claim.namespace == namespace))
    }

    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str).filter(|host| !host.is_empty())
    }
}
