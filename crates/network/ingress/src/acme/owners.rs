//! Which namespace may have a certificate for a host. Pure.
//!
//! The CA validates any name that leads to the proxies, and the key lets a namespace pass for it. Neither the age of an
//! object nor a secret says whose name it is: a host can be added to an old Ingress, and its user writes the secret.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::Ingress;

use crate::claims::Claims;
use crate::gateway::attach::Input;
use crate::gateway::rules::is_within;
use crate::table;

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
        self.holders.retain(|host, namespace| self.named.has(host, namespace));
        self.holders.len() < before
    }

    /// Why a namespace gets no certificate for a host.
    pub fn refusal(&self, host: &str, namespace: &str) -> Option<String> {
        let is_of_server = self.servers.iter().any(|name| {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            name == host || is_within(host, &name)
        });
        let why = match self.granted.get(host).or(self.holders.get(host).filter(|_| !is_of_server)) {
            Some(owner) if owner == namespace => return None,
            Some(owner) => format!("it belongs to namespace {owner}"),
            None if is_of_server => "it is a name of the API server".to_owned(),
            None => format!("namespace {} names it too", self.named.rival(host, namespace)?),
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
    use crate::settings::Settings;

    fn object<T: DeserializeOwned>(namespace: &str, year: u32, spec: Value) -> T {
        let metadata =
            json!({"namespace": namespace, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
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
            serde_json::from_value(json!({"metadata": {"annotations": grants}})).unwrap();
        let holders =
            [("held.test", "ns"), ("api.test", "ns"), ("theirs.test", "other"), ("left.test", "other")];
        let mut owners = Owners {
            granted: Settings::of([&class]).acme_hosts,
            servers: ["API.test.", "*.servers.test", "home.test"].map(String::from).into(),
            holders: holders.map(|(host, namespace)| (host.to_owned(), namespace.to_owned())).into(),
            named: named(&ingresses, &gateways),
        };
        assert_eq!([owners.release(), owners.release()], [true, false]);
        for host in all {
            assert_eq!(owners.refusal(host, "ns").is_none(), allowed.contains(&host), "{host}");
        }
    }
}
