//! Which hosts get their certificates from the cluster's private CA rather than by ACME. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};

use crate::config::settings::Settings;

/// The name of the CA's Secret in `kube-system`.
pub const CA_SECRET: &str = "isopod-private-ca";
/// On that Secret, if the CA was made while the cluster had no settings for it. Any other CA stops issuing when its
/// list of domains is removed.
pub const RESERVED_BY_DEFAULT: &str = "isopod.io/reserved-domains-by-default";

/// No public DNS has these: RFC 8375, ICANN's `internal`, RFC 6762 with its appendix G, and RFC 6761. The latter's
/// `example` and `invalid` are not meant to name a site. Routers' domains such as `fritz.box` are public.
pub const RESERVED_DOMAINS: [&str; 10] =
    ["home.arpa", "internal", "local", "corp", "home", "intranet", "lan", "private", "localhost", "test"];

/// Whether a host or wildcard is the domain, or below it.
pub fn is_in_domain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|start| start.is_empty() || start.ends_with('.'))
}

fn is_in_reserved_domain(host: &str) -> bool {
    RESERVED_DOMAINS.iter().any(|domain| is_in_domain(host, domain))
}

/// The length of the longest of the domains that the host is in.
fn longest_match(host: &str, domains: &BTreeSet<String>) -> Option<usize> {
    domains.iter().filter(|domain| is_in_domain(host, domain)).map(String::len).max()
}

/// The names that the private CA issues for. Its certificate may allow more, and nodes trust it for the listed ones only.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PrivateNames {
    /// The administrator's `private-domains`.
    pub listed: BTreeSet<String>,
    /// Whether it also issues for the reserved domains.
    pub reserved: bool,
    /// Whether there is neither a CA nor a setting for one. Its first use then makes a CA for the reserved domains.
    pub awaits_first_use: bool,
    /// Whether a server orders certificates by ACME.
    pub has_acme: bool,
    /// Whether the reserved domains stay with a private ACME server that has issued for one, and that devices trust.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_reserved_left_to_acme: bool,
    /// The domains for which the servers order wildcards, even without an address for ACME.
    pub(crate) wildcard_domains: BTreeSet<String>,
    /// A private ACME server may have issued for reserved names, whose clients trust only that one.
    #[serde(skip)]
    acme_hosts: BTreeSet<String>,
}

impl PrivateNames {
    /// `ca` is the Secret [`CA_SECRET`]. `acme_hosts` are those with a certificate by ACME, or `None` without ACME.
    pub fn new(
        settings: &Settings,
        ca: Option<&Secret>,
        acme_hosts: Option<BTreeSet<String>>,
    ) -> PrivateNames {
        let has_settings = settings.has_private_domains || settings.reserved_domains.is_some();
        let annotations = ca.and_then(|secret| secret.metadata.annotations.as_ref());
        let is_default =
            !has_settings && annotations.is_some_and(|all| all.contains_key(RESERVED_BY_DEFAULT));
        let has_acme = acme_hosts.is_some();
        let acme_hosts = acme_hosts.unwrap_or_default();
        let has_private_acme =
            acme_hosts.iter().any(|host| is_in_reserved_domain(host) && !is_in_domain(host, "test"));

        PrivateNames {
            listed: settings.private_domains.clone(),
            reserved: settings.reserved_domains.unwrap_or(is_default),
            awaits_first_use: !has_settings && ca.is_none(),
            has_acme,
            is_reserved_left_to_acme: has_private_acme && settings.reserved_domains != Some(true),
            wildcard_domains: settings.wildcard_domains.clone(),
            acme_hosts,
        }
    }

    /// Whether the CA issues for nothing.
    pub fn is_empty(&self) -> bool {
        !self.reserved && self.listed.is_empty()
    }

    /// Whether the CA issues for a host or wildcard.
    pub fn contains(&self, host: &str) -> bool {
        longest_match(host, &self.listed) > longest_match(host, &self.wildcard_domains)
            || self.reserved && self.is_reserved(host)
    }

    /// Whether a host is in one of the domains for which the servers order wildcards.
    pub fn is_in_wildcard_domain(&self, host: &str) -> bool {
        longest_match(host, &self.wildcard_domains).is_some()
    }

    /// Whether a host is in a reserved domain, and not ACME's. People try ACME servers out with `test`.
    pub fn is_reserved(&self, host: &str) -> bool {
        let is_acmes = self.is_reserved_left_to_acme
            || self.has_acme && is_in_domain(host, "test")
            || self.acme_hosts.contains(host)
            || self.is_in_wildcard_domain(host);
        !is_acmes && is_in_reserved_domain(host)
    }
}
