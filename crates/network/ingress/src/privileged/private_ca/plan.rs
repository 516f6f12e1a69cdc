//! Which certificates the private CA issues, and when. Pure.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::authority::{Authority, SITE_LIFETIME};
use crate::config::claims::{Claims, is_within};
use crate::config::private_names::{PrivateNames, is_in_domain};
use crate::config::server_names;
use crate::config::settings::{self, Settings};
use crate::privileged::issuing::wanted::{self, Wanted};

const PRIVATE_DOMAINS: &str = "ingress.isopod.local/private-domains";
const RESERVED_DOMAINS: &str = "ingress.isopod.local/reserved-domains";

/// The cluster's own names, which a site must not be able to pass for.
#[derive(Default)]
pub struct ClusterNames {
    /// The domain of its Services and pods.
    pub domain: String,
    /// The names in the API servers' certificates.
    pub servers: BTreeSet<String>,
}

impl ClusterNames {
    /// Why a host or wildcard gets no certificate. `listed` are the domains that the administrator has listed.
    fn refusal(&self, host: &str, listed: &BTreeSet<String>, settings: &Settings) -> Option<String> {
        if let Some(zone) =
            ["svc", "cluster.local", &self.domain].into_iter().find(|zone| is_in_domain(host, zone))
        {
            // A list with `local` is not meant to include `cluster.local`.
            let is_meant =
                listed.iter().any(|domain| is_in_domain(host, domain) && is_in_domain(domain, zone));
            return (!is_meant).then(|| format!("names in {zone} are those of Services and pods"));
        }

        // Listing a domain says nothing of the servers in it, so the administrator has to name each.
        let is_allowed = |name: &String| listed.contains(name) || settings.acme_hosts.contains_key(name);
        let server =
            server_names::covered_by(&self.servers, host).into_iter().find(|name| !is_allowed(name))?;
        Some(format!(
            "{server} is a name of a server. To allow it, an administrator adds {server}=NAMESPACE to the \
             IngressClass's acme-hosts"
        ))
    }
}

/// The Secrets that list a private host, in the order of their namespaces. `recorded` is the record of hosts.
pub fn certificates<'a>(
    ingresses: &'a [Ingress],
    recorded: &Claims,
    settings: &Settings,
    names: &PrivateNames,
    cluster: &ClusterNames,
) -> Vec<Wanted<'a>> {
    let mut all = wanted::by(ingresses, |host, namespace| {
        cluster
            .refusal(host, &names.listed, settings)
            .or_else(|| refusal(host, namespace, recorded, settings))
    });
    all.retain(|wanted| wanted.listed.iter().any(|host| names.contains(host)));

    // A Secret with a public host is left to ACME.
    for wanted in &mut all {
        if let Some(public) = wanted.listed.iter().find(|host| !names.contains(host)) {
            let message = format!(
                "Secret {} gets no private certificate: {public} is not within private-domains. Give it another secret",
                wanted.secret
            );
            wanted.hosts.clear();
            wanted.refusals = [message].into();
        }
    }
    all
}

/// The annotations of `class` with which the CA also issues for `domains`, or for the reserved domains if there are none.
pub fn widening(
    class: &IngressClass,
    names: &PrivateNames,
    domains: &[String],
) -> Result<BTreeMap<&'static str, String>> {
    let present = class.metadata.annotations.as_ref().and_then(|all| all.get(PRIVATE_DOMAINS));
    let mut list = settings::domains(present.map_or("", String::as_str)).with_context(|| {
        format!("the IngressClass's {PRIVATE_DOMAINS} is not a list of domains; correct it first")
    })?;

    let mut annotations = BTreeMap::new();
    for text in domains {
        let parsed = settings::domains(text).filter(|parsed| !parsed.is_empty());
        for domain in parsed.with_context(|| format!("{text:?} is not a domain, such as lab.example.com"))? {
            if !list.contains(&domain) {
                list.push(domain);
                annotations.insert(PRIVATE_DOMAINS, list.join(","));
            }
        }
    }

    // A first list would otherwise take the place of the reserved domains.
    if domains.is_empty() || names.reserved || names.awaits_first_use {
        annotations.insert(RESERVED_DOMAINS, "true".to_owned());
    }
    Ok(annotations)
}

fn refusal(host: &str, namespace: &str, recorded: &Claims, settings: &Settings) -> Option<String> {
    if let Some(parent) =
        host.strip_prefix("*.").filter(|parent| !parent.contains('.') || *parent == "home.arpa")
    {
        return Some(format!(
            "browsers refuse a wildcard certificate directly below {parent}. List the hosts, or use *.apps.{parent}"
        ));
    }

    let granted = &settings.acme_hosts;
    match granted.get(host).map(String::as_str).or_else(|| recorded.owner(host)) {
        None => Some("no rule has it as its host".to_owned()),
        Some(owner) if owner != namespace => Some(format!("it belongs to namespace {owner}")),
        Some(_) => {
            let covers_others = !recorded.others_within(host, &[namespace]).is_empty()
                || granted.iter().any(|(name, owner)| is_within(name, host) && owner != namespace);
            covers_others.then(|| "it covers hosts of other namespaces".to_owned())
        }
    }
}

/// Whether a Secret is to get a new certificate now. Never if it is somebody else's.
pub fn is_due(wanted: &Wanted<'_>, secret: Option<&Secret>, authority: &Authority, now: i64) -> bool {
    // A certificate from a time when the clock was ahead is not valid yet.
    let latest = now + SITE_LIFETIME * 2 / 3;
    !wanted.hosts.is_empty()
        && wanted.due(secret, &authority.name()).is_some_and(|due| due <= now || due > latest)
}
