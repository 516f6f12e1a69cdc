//! What the administrator sets for the whole proxy, by annotations of its IngressClass. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use apimachinery::validation::parse_range;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use crate::NAMESPACE;
use crate::config::cluster_certificates::ClusterCertificates;
use crate::config::console;
use crate::config::wildcard_domains::covering_domain;

const PREFIX: &str = "ingress.isopod.local/";

#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Each host belongs to the namespace that claimed it first.
    pub exclusive_hosts: bool,
    /// Peers that are believed about their clients.
    pub trusted_proxies: Vec<IpNet>,
    /// Connections of trusted proxies begin with a header of the PROXY protocol.
    pub proxy_protocol: bool,
    pub access_log: bool,
    pub metrics_clients: Vec<IpNet>,
    /// Addresses that are not public, and yet may be reached by name.
    pub external_ranges: Vec<IpNet>,
    /// A service of type ExternalName may name one of another namespace, and `auth-url` may send it any method.
    pub cross_namespace_names: bool,
    /// The namespace that gets a host's certificate by ACME, whoever else names the host.
    pub acme_hosts: BTreeMap<String, String>,
    /// The domains whose hosts get their certificates from the cluster's private CA.
    pub private_domains: BTreeSet<String>,
    /// Whether that list is set, even if it is empty or invalid.
    pub has_private_domains: bool,
    /// Whether the private CA also issues for the reserved domains; `None` if that is not set.
    pub reserved_domains: Option<bool>,
    /// The domains whose hosts are served with wildcard certificates that ACME orders by DNS.
    pub wildcard_domains: BTreeSet<String>,
    /// The key of the Secret whose certificate serves the hosts that have no other.
    pub default_certificate: Option<String>,
    /// What the cluster holds for the sites of all namespaces. Read from Secrets, not from annotations.
    pub cluster_certificates: ClusterCertificates,
    /// Multiplies the budgets of objects and namespaces; 0 if it is not set.
    pub budget_factor: u16,
    /// The key of ingress-nginx's ConfigMap, or `none`, from each class that names one.
    pub nginx_config_maps: BTreeSet<String>,
    /// Why no Ingress may be served.
    pub unenforceable: Vec<String>,
    /// What the owners of Ingresses have to know about ingress-nginx's ConfigMap.
    pub notices: Vec<String>,
    /// The nodes' addresses and their pods' ranges.
    pub cluster: Vec<IpNet>,
    /// The annotations that have no effect.
    pub invalid: Vec<String>,
}

impl Settings {
    pub fn of<'a>(classes: impl IntoIterator<Item = &'a IngressClass>) -> Settings {
        let mut out = Settings::default();
        for (key, value) in classes.into_iter().flat_map(|class| class.metadata.annotations.iter().flatten())
        {
            let Some(name) = key.strip_prefix(PREFIX) else { continue };
            let switch = |on: &mut bool| value.parse().ok().map(|value: bool| *on |= value);
            let list = |all: &mut Vec<IpNet>| ranges(value).map(|more| all.extend(more));
            let taken = match name {
                "exclusive-hosts" => switch(&mut out.exclusive_hosts),
                "trusted-proxies" => list(&mut out.trusted_proxies),
                "proxy-protocol" => switch(&mut out.proxy_protocol),
                "access-log" => switch(&mut out.access_log),
                "metrics-clients" => list(&mut out.metrics_clients),
                "external-ranges" => list(&mut out.external_ranges),
                "cross-namespace-names" => switch(&mut out.cross_namespace_names),
                "acme-hosts" => pairs(value).map(|more| out.acme_hosts.extend(more)),
                "private-domains" => {
                    out.has_private_domains = true;
                    domains(value).map(|more| out.private_domains.extend(more))
                }
                "reserved-domains" => {
                    out.reserved_domains = Some(value == "true" || out.reserved_domains == Some(true));
                    value.parse::<bool>().ok().map(drop)
                }
                "wildcard-domains" => domains(value).map(|more| out.wildcard_domains.extend(more)),
                "default-certificate" => {
                    secret_key(value).map(|key| _ = out.default_certificate.get_or_insert(key))
                }
                "nginx-config-map" => {
                    out.nginx_config_maps.insert(value.trim().to_owned());
                    Some(())
                }
                "budget-factor" => {
                    let factor = value.parse().ok().filter(|factor: &u16| *factor > 0);
                    factor.map(|factor| out.budget_factor = out.budget_factor.max(factor))
                }
                _ => None,
            };
            if taken.is_none() {
                out.invalid.push(key.clone());
            }
        }
        if out.proxy_protocol && out.trusted_proxies.is_empty() {
            out.invalid.push(format!("{PREFIX}proxy-protocol (without trusted-proxies)"));
        }
        out
    }

    /// Assigns the console's host to its namespace in [`Settings::acme_hosts`], if one of the Ingresses publishes it.
    /// The issuers then give no other namespace a certificate that covers the host, and no other claim holds it up.
    pub fn with_console(mut self, ingresses: &[Ingress]) -> Settings {
        let host = ingresses.iter().find_map(console::host);
        self.acme_hosts.extend(host.map(|host| (host.to_owned(), console::NAMESPACE.to_owned())));
        self
    }

    /// The longest of the wildcard domains that a host is in, unless a longer private domain has it.
    pub fn wildcard_domain_of(&self, host: &str) -> Option<&str> {
        let parents = host.match_indices('.').map(|(dot, _)| &host[dot + 1..]);
        let mut domains = std::iter::once(host).chain(parents);
        let closest = domains
            .find(|one| self.wildcard_domains.contains(*one) || self.private_domains.contains(*one))?;
        self.wildcard_domains.get(closest).map(String::as_str)
    }

    /// Whether the wildcard of a listed domain is going to serve a host.
    pub fn orders_wildcard_for(&self, host: &str) -> bool {
        self.wildcard_domain_of(host) == Some(covering_domain(&self.wildcard_domains, host))
    }

    /// Whether an address is that of a node.
    pub fn is_node(&self, address: IpAddr) -> bool {
        self.cluster.contains(&address.into())
    }
}

/// A node's part of [`Settings::cluster`].
pub fn ranges_of_node(node: &Node) -> Vec<IpNet> {
    let addresses = node.status.iter().flat_map(|s| s.addresses.iter().flatten()).map(|a| &a.address);
    let pods = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    addresses.chain(pods).filter_map(|text| ranges(text)).flatten().collect()
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ' ', '\r', '\n', '\t']).filter(|text| !text.is_empty())
}

/// Reads a list of domains, which may be written as `.lan`, `*.lan` or `lan.` too.
pub fn domains(list: &str) -> Option<Vec<String>> {
    let domain = |text: &str| {
        let name = text.strip_prefix("*.").unwrap_or(text).trim_matches('.').to_ascii_lowercase();
        rustls_pki_types::DnsName::try_from(name.as_str()).ok()?;
        Some(name)
    };
    items(list).map(domain).collect()
}

/// Reads `NAMESPACE/NAME`, or the name of a Secret in `kube-system`.
fn secret_key(text: &str) -> Option<String> {
    let (namespace, name) = text.trim().split_once('/').unwrap_or((NAMESPACE, text.trim()));
    (!name.is_empty()).then(|| format!("{namespace}/{name}"))
}

/// Reads a list of `HOST=NAMESPACE`.
fn pairs(list: &str) -> Option<Vec<(String, String)>> {
    let pair = |text: &str| {
        let (host, namespace) = text.split_once('=').filter(|(host, _)| !host.starts_with('*'))?;
        Some((host.to_ascii_lowercase(), namespace.to_owned()))
    };
    items(list).map(pair).collect()
}

/// Reads a list of addresses and ranges.
pub fn ranges(list: &str) -> Option<Vec<IpNet>> {
    let range = |text: &str| parse_range(text).or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    items(list).map(range).collect()
}

pub fn within(ranges: &[IpNet], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}
