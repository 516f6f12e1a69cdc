//! Which namespace may have a certificate for a host. Pure.
//!
//! The CA validates any name that leads to the proxies, and the key lets a namespace pass for it. Neither the age of an
//! object nor a secret says whose name it is: a host can be added to an old Ingress, and its user writes the secret.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::Ingress;

use crate::config::claims::Claims;
use crate::config::gateway::attach::Input;
use crate::config::{server_names, table};

/// The namespace of each host.
pub type Holders = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub struct Owners {
    /// By the administrator.
    pub granted: Holders,
    /// The names in the API servers' certificates.
    pub servers: BTreeSet<String>,
    /// Those that got a certificate.
    pub holders: Holders,
    /// The record of hosts, by which the proxies serve them.
    pub recorded: Claims,
    pub exclusive_hosts: bool,
    pub named: Claims,
}

/// The hosts that namespaces name, in objects of any class, whether or not they are served and at which port.
pub fn named(ingresses: &[Ingress], gateways: &Input) -> Claims {
    let mut named = table::claims(ingresses);
    for ingress in ingresses {
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
        // A wildcard there describes a certificate, and takes no requests.
        for host in tls.flat_map(|tls| tls.hosts.iter().flatten()).filter(|host| !host.starts_with('*')) {
            named.add(host, namespace, "");
        }
    }
    for gateway in &gateways.gateways {
        for host in gateway.spec.listeners.iter().filter_map(|listener| listener.hostname.as_deref()) {
            named.add(host, &gateway.metadata.namespace, "");
        }
    }
    for route in &gateways.routes {
        route.spec.hostnames.iter().for_each(|host| named.add(host, &route.metadata.namespace, ""));
    }
    named
}

impl Owners {
    /// Frees the hosts that their holders no longer name. Returns whether there were any.
    pub fn release(&mut self) -> bool {
        let before = self.holders.len();
        self.holders
            .retain(|host, namespace| self.named.has(host, namespace) || self.recorded.has(host, namespace));
        self.holders.len() < before
    }

    /// Why a namespace gets no certificate for a host.
    pub fn refusal(&self, host: &str, namespace: &str) -> Option<String> {
        if host.starts_with('*') {
            return Some("a wildcard needs its domain in the IngressClass's wildcard-domains".to_owned());
        }

        let is_of_server = server_names::contains(&self.servers, host);

        let claimants = self.recorded.claimants(host);
        let owner = claimants.first().copied();
        // A shared host may be served with the certificate of another namespace than its owner, which has to be renewed.
        let is_served =
            |holder: &&String| !self.exclusive_hosts || owner.is_none_or(|owner| owner == holder.as_str());
        let holder = self.holders.get(host).filter(is_served).filter(|_| !is_of_server);

        let why = match (self.granted.get(host).or(holder), owner) {
            (Some(holder), _) if holder == namespace => return None,
            (Some(holder), _) => format!("it belongs to namespace {holder}"),
            _ if is_of_server => "it is a name of the API server".to_owned(),
            (None, Some(owner)) if owner != namespace => format!("it belongs to namespace {owner}"),
            // The record does not know whether an object that is not served here came first.
            _ => {
                let mut naming = self.named.claimants(host).into_iter();
                let rival = naming.find(|other| *other != namespace && !claimants.contains(other))?;
                format!("namespace {rival} names it too")
            }
        };
        Some(format!("{why}. The IngressClass's acme-hosts can give it to this namespace"))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::networking::v1::IngressClass;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;
    use crate::config::settings::Settings;

    fn object<T: DeserializeOwned>(namespace: &str, year: u32, spec: Value) -> T {
        let metadata =
            json!({"namespace": namespace, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        apimachinery::object::typed(&json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn a_namespace_gets_no_certificate_for_a_name_of_somebody_else() {
        let allowed = ["free.test", "held.test", "left.test", "home.test", "x.certified.test"];
        let refused = [
            "rule.test",
            "tls.test",
            "x.wild.test",
            "listener.test",
            "route.test",
            "api.test",
            "x.servers.test",
            "theirs.test",
            "given.test",
        ];
        let all = [&allowed[..], &refused[..]].concat();
        let rules =
            ["rule.test", "*.wild.test", "held.test", "theirs.test"].map(|host| json!({"host": host}));
        let ingresses: [Ingress; 2] = [
            object("ns", 2020, json!({"rules": [{"host": "rule.test"}], "tls": [{"hosts": all}]})),
            object(
                "other",
                2021,
                json!({"rules": rules, "tls": [{"hosts": ["tls.test", "*.certified.test"]}]}),
            ),
        ];
        let listener = json!({"name": "l", "hostname": "listener.test", "port": 8443, "protocol": "HTTPS"});
        let gateways = Input {
            gateways: vec![object(
                "other",
                2021,
                json!({"gatewayClassName": "isopod", "listeners": [listener]}),
            )],
            routes: vec![object("other", 2021, json!({"hostnames": ["route.test"]}))],
            ..Input::default()
        };
        let grants = json!({"ingress.isopod.local/acme-hosts": "home.test=ns, given.test=other"});
        let class: IngressClass =
            apimachinery::object::typed(&json!({"metadata": {"annotations": grants}})).unwrap();
        let holders =
            [("held.test", "ns"), ("api.test", "ns"), ("theirs.test", "other"), ("left.test", "other")];
        let mut owners = Owners {
            granted: Settings::of([&class]).acme_hosts,
            servers: ["API.test.", "*.servers.test", "home.test"].map(String::from).into(),
            holders: holders.map(|(host, namespace)| (host.to_owned(), namespace.to_owned())).into(),
            named: named(&ingresses, &gateways),
            ..Owners::default()
        };
        assert_eq!([owners.release(), owners.release()], [true, false]);
        for host in all {
            assert_eq!(owners.refusal(host, "ns").is_none(), allowed.contains(&host), "{host}");
        }
    }

    #[test]
    fn only_the_console_gets_the_certificate_for_its_host() {
        let mut settings = Settings::default();
        settings.acme_hosts.insert("console.test".into(), "shop".into());
        let mut owners = Owners {
            granted: settings.with_console(&[crate::tests::console::published("console.test")]).acme_hosts,
            holders: [("console.test".into(), "shop".into())].into(),
            ..Owners::default()
        };
        owners.recorded.add("console.test", "shop", "1");
        owners.named.add("console.test", "blog", "");

        assert_eq!(owners.refusal("console.test", "kube-system"), None);
        for (host, namespace) in [("console.test", "shop"), ("console.test", "blog"), ("*.test", "shop")] {
            assert!(owners.refusal(host, namespace).is_some(), "{host} {namespace}");
        }
    }

    #[test]
    fn the_recorded_owner_gets_the_certificate_and_a_shared_host_keeps_its_holder() {
        let mut owners = Owners::default();
        owners.recorded.add("a.test", "shop", "1");
        owners.recorded.add("a.test", "blog", "2");
        owners.named.add("a.test", "blog", "");
        let allowed =
            |owners: &Owners| ["shop", "blog"].map(|namespace| owners.refusal("a.test", namespace).is_none());
        assert_eq!(allowed(&owners), [true, false]);

        owners.holders.insert("a.test".into(), "blog".into());
        assert_eq!(allowed(&owners), [false, true]);

        owners.exclusive_hosts = true;
        assert_eq!(allowed(&owners), [true, false]);
    }
}
