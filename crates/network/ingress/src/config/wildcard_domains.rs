//! Which hosts the wildcards of the IngressClass's `wildcard-domains` are valid for. Pure.

use std::collections::BTreeSet;

/// The domain whose wildcard serves a host: the host itself if it is listed, or else its parent.
pub fn covering_domain<'a>(listed: &BTreeSet<String>, host: &'a str) -> &'a str {
    host.split_once('.').filter(|_| !listed.contains(host)).map_or(host, |(_, parent)| parent)
}

/// For a host below a listed domain: names the domain to add, if the host is too deep for the listed wildcards.
pub fn advice(listed: &BTreeSet<String>, host: &str) -> Option<String> {
    let domain = covering_domain(listed, host);
    (!listed.contains(domain)).then(|| {
        format!(
            "No wildcard is ordered for {host}, since a wildcard covers a single label. An administrator can add \
             {domain} to the IngressClass's wildcard-domains"
        )
    })
}
