//! Which wildcard certificates the cluster needs. Pure.
//!
//! Each of the administrator's domains has one, whatever the sites are. A site never causes an order: by RFC 4592, the
//! challenge for a deeper host would hide its parent, which may be another namespace's site, from a wildcard address
//! record above it.

use std::collections::BTreeMap;

use client::reference;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::Ingress;

use crate::config::certificates::has_name;
use crate::config::gateway::api::{GROUP, Gateway, Kind, Listener, Meta};
use crate::config::gateway::attach::Input;
use crate::config::settings::Settings;
use crate::config::wildcard_domains::{self, covering_domain};
use crate::privileged::issuing::wanted::Wanted;
use crate::{CONTROLLER, NAMESPACE};

/// The name of a wildcard's Secret is this and its domain.
pub const SECRET_PREFIX: &str = "isopod-wildcard-";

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
    /// The objects whose hosts it serves.
    pub sites: Vec<ObjectReference>,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// The most important first: those of the listed domains.
    pub wildcards: Vec<Wildcard>,
    /// The sites that get none, with the reason.
    pub refusals: Vec<(ObjectReference, String)>,
}

impl Wildcard {
    fn new(domain: &str, listed_domain: &str) -> Wildcard {
        Wildcard {
            domain: domain.to_owned(),
            listed_domain: listed_domain.to_owned(),
            secret: format!("{SECRET_PREFIX}{domain}"),
            sites: vec![],
        }
    }

    /// False for the inherited wildcard of a subdomain.
    pub fn is_listed(&self) -> bool {
        self.domain == self.listed_domain
    }

    /// A subdomain's own name is left to the wildcard above it.
    pub fn wanted(&self) -> Wanted<'_> {
        let mut hosts = vec![format!("*.{}", self.domain)];
        hosts.extend(self.is_listed().then(|| self.domain.clone()));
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

/// `inherited` are the subdomains that are not listed, but have a stored wildcard for deeper hosts. They are renewed
/// for as long as they are below a listed domain.
pub fn plan(settings: &Settings, sites: &[Site], inherited: &[&str]) -> Plan {
    let listed = &settings.wildcard_domains;
    let mut all = BTreeMap::new();
    for domain in listed.iter().map(String::as_str).chain(inherited.iter().copied()) {
        if let Some(listed_domain) = settings.wildcard_domain_of(domain) {
            all.insert(domain, Wildcard::new(domain, listed_domain));
        }
    }

    let mut refusals = vec![];
    for site in sites {
        for host in site.hosts.iter().filter(|host| settings.wildcard_domain_of(host).is_some()) {
            match all.get_mut(covering_domain(listed, host)) {
                Some(wildcard) if wildcard.sites.last() == Some(&site.reference) => {}
                Some(wildcard) => wildcard.sites.push(site.reference.clone()),
                None if site.plain_hosts.contains(host) || has_administrators_certificate(settings, host) => {
                }
                None => {
                    let advice = wildcard_domains::advice(listed, host);
                    refusals.extend(advice.map(|message| (site.reference.clone(), message)));
                }
            }
        }
    }

    let mut wildcards: Vec<Wildcard> = all.into_values().collect();
    wildcards.sort_by_key(|wildcard| !wildcard.is_listed());
    Plan { wildcards, refusals }
}

/// Whether a cluster certificate serves a host that the administrator provides, and that needs no order.
fn has_administrators_certificate(settings: &Settings, host: &str) -> bool {
    let ordered = format!("{NAMESPACE}/{SECRET_PREFIX}");
    settings.cluster_certificates.find(host).is_some_and(|one| !one.secret.starts_with(&ordered))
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

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::IngressClass;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn object<T: DeserializeOwned>(namespace: &str, name: &str, spec: Value) -> T {
        apimachinery::object::typed(
            &json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
        )
        .unwrap()
    }

    fn ingress(namespace: &str, host: &str, tls: Value) -> Ingress {
        object(namespace, "web", json!({"rules": [{"host": host}], "tls": tls}))
    }

    fn planned(ingresses: &[Ingress], gateways: &Input, inherited: &[&str]) -> Plan {
        let annotations = json!({"ingress.isopod.local/wildcard-domains": "*.Example.com., lab.example.com",
            "ingress.isopod.local/private-domains": "example.com, lan.example.com"});
        let class: IngressClass =
            apimachinery::object::typed(&json!({"metadata": {"annotations": annotations}})).unwrap();
        plan(&Settings::of([&class]), &sites(ingresses, gateways, |_, secret| secret == "own"), inherited)
    }

    /// Each certificate's names, with the number of its sites.
    fn show(plan: &Plan) -> Vec<String> {
        let show =
            |wildcard: &Wildcard| format!("{} {}", wildcard.wanted().hosts.join(","), wildcard.sites.len());
        plan.wildcards.iter().map(show).collect()
    }

    /// The domains that the refusals advise to add.
    fn advised(plan: &Plan) -> Vec<&str> {
        let words = plan.refusals.iter().map(|(_, message)| message.split_once("can add ").unwrap().1);
        words.map(|rest| rest.split_once(' ').unwrap().0).collect()
    }

    #[test]
    fn no_site_causes_an_order_and_a_deeper_host_that_asks_for_tls_learns_the_domain_to_add() {
        let deeper = Some("b.example.com");
        for (host, tls, sites, advice) in [
            ("example.com", json!([]), [1, 0], None),
            ("a.example.com", json!([{"secretName": "missing"}]), [1, 0], None),
            ("*.example.com", json!([]), [1, 0], None),
            ("lab.example.com", json!([{}]), [0, 1], None),
            ("a.lab.example.com", json!([{}]), [0, 1], None),
            ("a.b.example.com", json!([]), [0, 0], None),
            ("a.b.example.com", json!([{"hosts": ["a.b.example.com"]}]), [0, 0], deeper),
            ("*.b.example.com", json!([{"secretName": "missing"}]), [0, 0], deeper),
            ("a.b.example.com", json!([{"secretName": "own", "hosts": ["other.example.com"]}]), [0, 0], None),
            ("a.b.example.com", json!([{"secretName": "own", "hosts": ["*.b.example.com"]}]), [0, 0], None),
            ("a.b.example.com", json!([{"secretName": "own"}]), [0, 0], None),
            ("a.lan.example.com", json!([{}]), [0, 0], None),
            ("a.b.notexample.com", json!([{}]), [0, 0], None),
        ] {
            let plan = planned(&[ingress("ns", host, tls)], &Input::default(), &[]);

            let want = [
                format!("*.example.com,example.com {}", sites[0]),
                format!("*.lab.example.com,lab.example.com {}", sites[1]),
            ];
            assert_eq!(show(&plan), want, "{host}");
            assert_eq!(advised(&plan), advice.as_slice(), "{host}");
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
        let plan = planned(&[], &gateways, &[]);
        assert_eq!(advised(&plan), ["missing.example.com", "route.missing.example.com"]);
    }

    #[test]
    fn inherited_wildcards_are_renewed_while_they_are_below_a_listed_domain() {
        let inherited = ["b.example.com", "unused.example.com", "lab.example.com", "b.example.org"];
        let plan = planned(&[ingress("ns", "a.b.example.com", json!([{}]))], &Input::default(), &inherited);

        let want = [
            "*.example.com,example.com 0",
            "*.lab.example.com,lab.example.com 0",
            "*.b.example.com 1",
            "*.unused.example.com 0",
        ];
        assert_eq!(show(&plan), want);
        assert!(plan.refusals.is_empty());
    }
}
