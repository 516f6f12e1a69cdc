//! Which wildcard certificates the cluster needs. Pure.
//!
//! Each of the administrator's domains has one, whatever the sites are. A wildcard covers a single label, so a deeper
//! host needs another one for its subdomain. Any namespace can name such hosts, so those are limited. They must also ask
//! for TLS: by RFC 4592, the challenge's record hides the subdomain from a wildcard address record above it.

use std::collections::BTreeMap;

use client::reference;
use erased::Sort;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::Ingress;

use crate::config::certificates::has_name;
use crate::config::gateway::api::{GROUP, Gateway, Kind, Listener, Meta};
use crate::config::gateway::attach::Input;
use crate::config::settings::Settings;
use crate::privileged::issuing::wanted::Wanted;
use crate::{CONTROLLER, NAMESPACE};

/// The name of a wildcard's Secret is this and its domain.
pub const SECRET_PREFIX: &str = "isopod-wildcard-";
const SUBDOMAINS_PER_NAMESPACE: usize = 5;
const SUBDOMAINS_MAX: usize = 50;

/// An Ingress, a Gateway or a route, with those of its hosts for which its user provides no certificate.
#[derive(Debug)]
pub struct Site {
    reference: ObjectReference,
    hosts: Vec<String>,
    /// Those of them that do not ask for TLS.
    plain_hosts: Vec<String>,
}

/// A certificate in `kube-system`.
#[derive(Debug)]
pub struct Wildcard {
    pub domain: String,
    /// The administrator's domain that it is, or is below.
    pub listed_domain: String,
    pub secret: String,
    /// For a subdomain, the namespace whose limit it counts against. `None` for a domain of the administrator.
    pub requester: Option<String>,
    /// The objects whose hosts it serves.
    pub sites: Vec<ObjectReference>,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// The most important first: the administrator's, and then the subdomains that have a certificate.
    pub wildcards: Vec<Wildcard>,
    /// The sites that get none, with the reason.
    pub refusals: Vec<(ObjectReference, String)>,
}

impl Wildcard {
    fn new(domain: &str, listed_domain: &str, requester: Option<&str>) -> Wildcard {
        Wildcard {
            domain: domain.to_owned(),
            listed_domain: listed_domain.to_owned(),
            secret: format!("{SECRET_PREFIX}{domain}"),
            requester: requester.map(str::to_owned),
            sites: vec![],
        }
    }

    /// A subdomain's own name is left to the wildcard above it.
    pub fn wanted(&self) -> Wanted<'_> {
        let mut hosts = vec![format!("*.{}", self.domain)];
        hosts.extend(self.requester.is_none().then(|| self.domain.clone()));
        Wanted { namespace: NAMESPACE, secret: &self.secret, hosts, ..Wanted::default() }
    }
}

/// The sites among `ingresses`, which are all served here, and among the objects of the Gateway API.
/// `is_provided` says whether a namespace has a TLS Secret of this name that its user has filled.
pub fn sites(ingresses: &[Ingress], gateways: &Input, is_provided: impl Fn(&str, &str) -> bool) -> Vec<Site> {
    let mut sites = Vec::from_iter(ingresses.iter().map(|ingress| of_ingress(ingress, &is_provided)));

    let mut in_need: Vec<&Gateway> = vec![];
    for gateway in gateways.gateways.iter().filter(|gateway| is_ours(gateway, gateways)) {
        let namespace = &gateway.metadata.namespace;
        let lacks_certificate = |listener: &&Listener| {
            let mut secrets = listener.tls.iter().flat_map(|tls| &tls.certificate_refs);
            listener.is_tls()
                && !listener.passes_through()
                && !secrets
                    .any(|secret| is_provided(secret.namespace.as_ref().unwrap_or(namespace), &secret.name))
        };
        let listeners = Vec::from_iter(gateway.spec.listeners.iter().filter(lacks_certificate));

        if !listeners.is_empty() {
            let hosts = listeners.iter().filter_map(|listener| listener.hostname.clone()).collect();
            sites.push(Site {
                reference: gateway_reference("Gateway", &gateway.metadata),
                hosts,
                plain_hosts: vec![],
            });
            in_need.push(gateway);
        }
    }

    for route in gateways.routes.iter().filter(|route| matches!(route.spec.kind, Kind::Http | Kind::Grpc)) {
        let mut parents = route.spec.parent_refs.iter();
        if parents.any(|parent| in_need.iter().any(|gateway| parent.is(gateway, route))) {
            let reference = gateway_reference(route.spec.kind.name(), &route.metadata);
            sites.push(Site { reference, hosts: route.spec.hostnames.clone(), plain_hosts: vec![] });
        }
    }
    sites
}

fn of_ingress(ingress: &Ingress, is_provided: impl Fn(&str, &str) -> bool) -> Site {
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let mut hosts = Vec::from_iter(rules.filter_map(|rule| rule.host.clone()));
    let mut plain_hosts = hosts.clone();

    for tls in ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()) {
        let listed = tls.hosts.as_deref().unwrap_or_default();
        let is_left_out = |host: &String| !listed.is_empty() && !has_name(listed, host);
        plain_hosts.retain(is_left_out);
        if tls.secret_name.as_deref().is_some_and(|secret| is_provided(namespace, secret)) {
            hosts.retain(is_left_out);
        }
    }
    Site { reference: reference(ingress), hosts, plain_hosts }
}

fn is_ours(gateway: &Gateway, all: &Input) -> bool {
    let mut classes = all.classes.iter().filter(|class| class.spec.controller_name == CONTROLLER);
    classes.any(|class| class.metadata.name == gateway.spec.gateway_class_name)
}

fn gateway_reference(kind: &str, metadata: &Meta) -> ObjectReference {
    ObjectReference {
        api_version: Some(format!("{GROUP}/v1")),
        kind: Some(kind.to_owned()),
        namespace: Some(metadata.namespace.clone()),
        name: Some(metadata.name.clone()),
        uid: Some(metadata.uid.clone()),
        ..ObjectReference::default()
    }
}

/// The domain of the wildcard that serves a host of a listed domain.
fn covering_domain<'a>(host: &'a str, listed_domain: &str) -> &'a str {
    host.split_once('.').filter(|_| host != listed_domain).map_or(host, |(_, parent)| parent)
}

/// `held` has the requester of each subdomain with a certificate. These count even if no site needs them any more, so
/// that a namespace gains nothing by renaming its hosts.
pub fn plan(settings: &Settings, sites: &[Site], held: &BTreeMap<String, String>) -> Plan {
    let listed = &settings.wildcard_domains;
    let mut all = BTreeMap::from_iter(
        listed.iter().map(|domain| (domain.as_str(), Wildcard::new(domain, domain, None))),
    );
    let subdomains = held.iter().filter(|(domain, _)| !listed.contains(*domain));
    let mut requesters = Vec::from_iter(subdomains.map(|(_, requester)| requester.as_str()));

    let mut refusals = vec![];
    for site in sites {
        let namespace = site.reference.namespace.as_deref().unwrap_or_default();
        for host in &site.hosts {
            let Some(listed_domain) = settings.wildcard_domain_of(host) else { continue };
            let domain = covering_domain(host, listed_domain);
            if domain != listed_domain && site.plain_hosts.contains(host) {
                continue;
            }

            if !all.contains_key(domain) && !held.contains_key(domain) {
                if let Some(limit) = reached_limit(&requesters, namespace) {
                    let message = format!(
                        "No certificate is ordered for {host}: {limit}. An administrator can add {domain} to the \
                         IngressClass's wildcard-domains"
                    );
                    refusals.push((site.reference.clone(), message));
                    continue;
                }
                requesters.push(namespace);
            }

            let requester = held.get(domain).map_or(namespace, String::as_str);
            let wildcard =
                all.entry(domain).or_insert_with(|| Wildcard::new(domain, listed_domain, Some(requester)));
            if wildcard.sites.last() != Some(&site.reference) {
                wildcard.sites.push(site.reference.clone());
            }
        }
    }

    let mut wildcards = Vec::from_iter(all.into_values());
    wildcards.sort_by_key(|wildcard| (wildcard.requester.is_some(), !held.contains_key(&wildcard.domain)));
    Plan { wildcards, refusals }
}

/// The ACME directory that another server orders from.
pub struct Directory {
    pub url: String,
    pub is_server_running: bool,
}

/// Why a certificate may not be ordered from the directory `own`: any server can lead, and each would replace the
/// certificates of the other's CA. A stopped server counts only while the certificate is from its directory and not
/// yet due, which `is_current_from` says.
pub fn disagreement(
    own: &str,
    others: &BTreeMap<String, Directory>,
    is_current_from: impl Fn(&str) -> bool,
) -> Option<String> {
    let objects =
        |other: &Directory| other.url != own && (other.is_server_running || is_current_from(&other.url));
    let (server, Directory { url, .. }) = others.iter().find(|(_, other)| objects(other))?;
    Some(format!(
        "server {server} would order from {url}, but the leading server from {own}. Set the same --acme-directory \
         on all servers"
    ))
}

fn reached_limit(requesters: &[&str], namespace: &str) -> Option<String> {
    if requesters.iter().filter(|requester| **requester == namespace).count() >= SUBDOMAINS_PER_NAMESPACE {
        return Some(format!("a namespace gets wildcards for {SUBDOMAINS_PER_NAMESPACE} subdomains at most"));
    }
    (requesters.len() >= SUBDOMAINS_MAX)
        .then(|| format!("the cluster has wildcards for {SUBDOMAINS_MAX} subdomains"))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::IngressClass;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn object<T: DeserializeOwned>(namespace: &str, name: &str, spec: Value) -> T {
        apimachinery::object::typed(&json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}))
            .unwrap()
    }

    fn ingress(namespace: &str, host: &str, tls: Value) -> Ingress {
        object(namespace, "web", json!({"rules": [{"host": host}], "tls": tls}))
    }

    fn planned(ingresses: &[Ingress], gateways: &Input, held: &[(String, &str)]) -> Plan {
        let annotations = json!({"ingress.isopod.local/wildcard-domains": "*.Example.com.",
            "ingress.isopod.local/private-domains": "example.com, lan.example.com"});
        let class: IngressClass =
            apimachinery::object::typed(&json!({"metadata": {"annotations": annotations}})).unwrap();
        plan(&Settings::of([&class]), &sites(ingresses, gateways, |_, secret| secret == "own"), inherited)
    }

    /// Each certificate's names, with the number of its sites.
    fn show(plan: &Plan) -> String {
        let show =
            |wildcard: &Wildcard| format!("{} {}", wildcard.wanted().hosts.join(","), wildcard.sites.len());
        Vec::from_iter(plan.wildcards.iter().map(show)).join("; ")
    }

    #[test]
    fn only_a_deeper_host_that_asks_for_tls_and_has_no_certificate_adds_a_wildcard() {
        let (unused, used) = ("*.example.com,example.com 0", "*.example.com,example.com 1");
        let deeper = "*.example.com,example.com 0; *.b.example.com 1";
        for (host, tls, want) in [
            ("example.com", json!([]), used),
            ("a.example.com", json!([{"secretName": "missing"}]), used),
            ("*.example.com", json!([]), used),
            ("a.b.example.com", json!([]), unused),
            ("a.b.example.com", json!([{"hosts": ["a.b.example.com"]}]), deeper),
            ("*.b.example.com", json!([{"secretName": "missing"}]), deeper),
            ("a.b.example.com", json!([{"secretName": "own", "hosts": ["other.example.com"]}]), unused),
            ("a.b.example.com", json!([{"secretName": "own", "hosts": ["*.b.example.com"]}]), unused),
            ("a.b.example.com", json!([{"secretName": "own"}]), unused),
            ("a.lan.example.com", json!([{}]), unused),
            ("a.b.notexample.com", json!([{}]), unused),
        ] {
            assert_eq!(show(&planned(&[ingress("ns", host, tls)], &Input::default(), &[])), want, "{host}");
        }
    }

    #[test]
    fn another_directory_blocks_orders_while_its_server_runs_or_its_certificate_is_current() {
        for (url, is_server_running, current_from, is_blocked) in [
            ("staging", true, Some("production"), false),
            ("production", true, None, true),
            ("production", false, None, false),
            ("production", false, Some("third"), false),
            ("production", false, Some("production"), true),
        ] {
            let others = BTreeMap::from([
                ("b".into(), Directory { url: "staging".into(), is_server_running: true }),
                ("c".into(), Directory { url: url.into(), is_server_running }),
            ]);

            let message = disagreement("staging", &others, |url| Some(url) == current_from);
            assert_eq!(message.is_some(), is_blocked, "{url} {is_server_running} {current_from:?}");
            assert!(message.is_none_or(|text| text.starts_with("server c would order from production")));
        }
    }

    #[test]
    fn listeners_and_routes_of_our_gateways_are_sites() {
        let gateway = |name: &str, class: &str, protocol: &str, tls: Value| {
            let listener =
                json!({"hostname": format!("*.{name}.example.com"), "protocol": protocol, "tls": tls});
            object("ns", name, json!({"gatewayClassName": class, "listeners": [listener]}))
        };
        let route = |parent: &str| {
            let hostnames = [format!("a.route.{parent}.example.com")];
            object("ns", "route", json!({"parentRefs": [{"name": parent}], "hostnames": hostnames}))
        };
        let gateways = Input {
            classes: vec![object("", "isopod", json!({"controllerName": CONTROLLER}))],
            gateways: vec![
                gateway("missing", "isopod", "HTTPS", json!({"certificateRefs": [{"name": "missing"}]})),
                gateway("own", "isopod", "HTTPS", json!({"certificateRefs": [{"name": "own"}]})),
                gateway("plain", "isopod", "HTTP", Value::Null),
                gateway("passed", "isopod", "TLS", json!({"mode": "Passthrough"})),
                gateway("foreign", "other", "HTTPS", Value::Null),
            ],
            routes: ["missing", "own", "foreign"].map(route).into(),
            ..Input::default()
        };
        assert_eq!(
            show(&planned(&[], &gateways, &[])),
            "*.example.com,example.com 0; *.missing.example.com 1; *.route.missing.example.com 1"
        );
    }

    #[test]
    fn neither_many_hosts_nor_new_names_nor_many_namespaces_order_without_bound() {
        let deep = |namespace: &str, number: usize| {
            ingress(namespace, &format!("a.{number}.example.com"), json!([{}]))
        };
        let counts = |ingresses: &[Ingress], held: &[(String, &str)]| {
            let plan = planned(ingresses, &Input::default(), held);
            (plan.wildcards.len() - 1, plan.refusals.len())
        };

        let mut greedy = Vec::from_iter((0..20).map(|number| deep("greedy", number)));
        assert_eq!(counts(&greedy, &[]), (5, 15));
        greedy.push(deep("modest", 99));
        assert_eq!(counts(&greedy, &[]), (6, 15));

        let held = Vec::from_iter((19..24).map(|number| (format!("{number}.example.com"), "greedy")));
        let plan = planned(&greedy, &Input::default(), &held);
        assert_eq!(show(&plan), "*.example.com,example.com 0; *.19.example.com 1; *.99.example.com 1");

        let crowd = Vec::from_iter((0..60).map(|number| deep(&number.to_string(), number)));
        assert_eq!(counts(&crowd, &[]), (50, 10));
    }
}
