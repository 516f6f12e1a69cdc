//! What every user of the cluster may know about its HTTPS, and the stored form of that. It holds no key. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use terminal::command;

use crate::config::cluster_certificates::ClusterCertificates;
use crate::config::private_names::PrivateNames;
use crate::config::wildcard_domains;

const CA_ENTRY: &str = "ca.crt";
const REST_ENTRY: &str = "overview.json";

/// Where the hosts of the cluster get their certificates. A server publishes it for users who may read neither the
/// IngressClass nor `kube-system`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HttpsOverview {
    /// The certificate that devices import, in PEM, while the private CA issues.
    #[serde(skip)]
    pub private_ca: Option<String>,
    pub private_names: PrivateNames,
    pub cluster_certificates: ClusterCertificates,
}

impl HttpsOverview {
    /// The namespace of the ConfigMap.
    pub const NAMESPACE: &str = "kube-public";
    /// The name of the ConfigMap.
    pub const CONFIG_MAP: &str = "isopod-https";

    /// `None` if the ConfigMap is malformed.
    pub fn read(published: &ConfigMap) -> Option<HttpsOverview> {
        let data = published.data.as_ref()?;
        let rest = serde_json::from_str(data.get(REST_ENTRY)?).ok()?;
        Some(HttpsOverview { private_ca: data.get(CA_ENTRY).cloned(), ..rest })
    }

    /// The data of the ConfigMap.
    pub fn data(&self) -> serde_json::Result<BTreeMap<String, String>> {
        let mut data = BTreeMap::from([(REST_ENTRY.to_owned(), serde_json::to_string(self)?)]);
        data.extend(self.private_ca.clone().map(|pem| (CA_ENTRY.to_owned(), pem)));
        Ok(data)
    }

    /// Whether a cluster certificate spares a host its own. A private domain within a wildcard domain is an exception.
    pub fn covers(&self, host: &str, now: i64) -> bool {
        let is_exempt = self.private_names.contains(host) && self.private_names.is_in_wildcard_domain(host);
        !is_exempt && self.cluster_certificates.covers(host, now)
    }

    /// Why nothing gives a host a certificate, followed by the command that changes this. `None` if the host has a
    /// cluster certificate, or if the private CA or ACME is in charge of it.
    pub fn advice(&self, host: &str, now: i64) -> Option<String> {
        let names = &self.private_names;
        if names.contains(host) {
            return None;
        }
        if let Some(refusal) = self.cluster_certificates.refusal(host) {
            return Some(refusal);
        }
        if self.covers(host, now) {
            return None;
        }
        if names.is_in_wildcard_domain(host) {
            return wildcard_domains::advice(&names.wildcard_domains, host);
        }

        if !names.is_reserved(host) {
            let domain = host.trim_start_matches("*.");
            return (!names.has_acme).then(|| {
                format!(
                    "If you own the domain of {host}, list it in the IngressClass's wildcard-domains, which needs no \
                     open port: see docs/guides/https.md. If the Internet reaches the site, --acme-email works too. \
                     To use the private CA instead, an administrator runs: {}",
                    command!("isopod private-ca --widen", domain)
                )
            });
        }

        Some(match names.awaits_first_use {
            true => format!(
                "The cluster has no private CA for {host} yet. To make one, an administrator runs: isopod private-ca"
            ),
            false => format!(
                "The cluster's private CA does not issue for {host}. To add all reserved private domains, an \
                 administrator runs: isopod private-ca --widen"
            ),
        })
    }
}
