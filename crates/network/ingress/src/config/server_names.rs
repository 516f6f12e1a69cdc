//! The servers' own names: their node names and `--tls-san` values. A site with a trusted certificate for one of them
//! could pass for the server, so no issuer gives it one unless the administrator allows that. Pure.

use std::collections::BTreeSet;

use crate::config::claims::is_within;
use crate::config::private_names::is_in_domain;

/// In lower case, and without a final dot.
fn normalized(servers: &BTreeSet<String>) -> impl Iterator<Item = String> {
    servers.iter().map(|name| name.trim_end_matches('.').to_ascii_lowercase())
}

/// Whether a host is one of the names, which may be wildcards themselves.
pub fn contains(servers: &BTreeSet<String>, host: &str) -> bool {
    normalized(servers).any(|name| name == host || is_within(host, &name))
}

/// As [`contains`], and also whether `host` is a wildcard that matches one of the names.
pub fn overlaps(servers: &BTreeSet<String>, host: &str) -> bool {
    contains(servers, host) || normalized(servers).any(|name| is_within(&name, host))
}

/// The names that a certificate for a domain and its wildcard may be valid for.
pub fn in_domain(servers: &BTreeSet<String>, domain: &str) -> Vec<String> {
    normalized(servers).filter(|name| is_in_domain(name, domain) || is_within(domain, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_has_the_names_within_it_and_the_wildcards_that_match_it() {
        let servers = ["node", "192.0.2.1", "API.example.com.", "*.k8s.example.com", "notexample.com"];
        let servers = servers.map(String::from).into();

        assert_eq!(in_domain(&servers, "example.com"), ["*.k8s.example.com", "api.example.com"]);
        assert_eq!(in_domain(&servers, "a.k8s.example.com"), ["*.k8s.example.com"]);
        assert!(in_domain(&servers, "example.org").is_empty());
    }
}
