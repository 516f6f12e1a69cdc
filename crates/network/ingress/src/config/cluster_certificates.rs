//! The certificates that the cluster holds for the sites of all namespaces: its wildcards, and the default
//! certificate. Only an administrator can provide them, and their keys reach no other namespace. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use erased::Sort;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use crate::NAMESPACE;
use crate::config::certificates::{Certificate, CertificateError, has_name};
use crate::config::server_names::{self, NotPublished};
use crate::config::settings::Settings;

/// With the value `true`, it makes a TLS Secret of `kube-system` a cluster certificate.
pub const LABEL: &str = "ingress.isopod.local/cluster-certificate";

/// Whether a Secret is a cluster certificate, given its value of [`LABEL`].
pub fn is_labelled(namespace: &str, label: Option<&str>) -> bool {
    namespace == NAMESPACE && label == Some("true")
}

/// One certificate. Its serialized form has no key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterCertificate {
    /// As `namespace/name`.
    pub secret: String,
    /// Whether it also serves the hosts that it does not name.
    pub is_default: bool,
    /// Whether its Secret has the label of cluster certificates.
    pub is_labelled: bool,
    pub names: Vec<String>,
    /// In seconds since 1970.
    pub expires: i64,
    /// The first certificate of the chain, in DER.
    pub leaf: ByteString,
    #[serde(skip)]
    pub key: Option<Arc<CertifiedKey>>,
}

/// All usable cluster certificates, and the servers' names, which do not get them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterCertificates {
    all: Vec<ClusterCertificate>,
    /// Why the default certificate that the administrator has named is not served.
    pub default_problem: Option<String>,
    /// True until the servers have published their names. Every host then counts as one of them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    awaits_server_names: bool,
    /// Without their addresses, which no TLS handshake names.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    server_names: BTreeSet<String>,
    /// The hosts among those that `acme-hosts` assigns to a namespace.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    assigned_server_names: BTreeSet<String>,
}

impl ClusterCertificates {
    /// Picks them from `secrets`, which are of the type `kubernetes.io/tls`.
    pub fn read<'a>(
        settings: &Settings,
        servers: Result<BTreeSet<String>, NotPublished>,
        secrets: impl IntoIterator<Item = &'a Secret>,
    ) -> ClusterCertificates {
        let mut all = vec![];
        let mut default_error = Some(CertificateError::NoSecret);
        for secret in secrets {
            let namespace = secret.metadata.namespace.as_deref().unwrap_or_default();
            let key = format!("{namespace}/{}", secret.metadata.name.as_deref().unwrap_or_default());
            let label = secret.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL));
            let is_labelled = is_labelled(namespace, label.map(String::as_str));
            let is_default = settings.default_certificate.as_ref() == Some(&key);
            if !is_default && !is_labelled {
                continue;
            }

            let error = match Certificate::of_secret(secret) {
                Ok(Certificate { key: pair, names, expires, .. }) => {
                    let leaf = ByteString(pair.cert.first().map(|der| der.to_vec()).unwrap_or_default());
                    all.push(ClusterCertificate {
                        secret: key,
                        is_default,
                        is_labelled,
                        names: names.to_vec(),
                        expires,
                        leaf,
                        key: Some(pair),
                    });
                    None
                }
                Err(error) => Some(error),
            };
            if is_default {
                default_error = error;
            }
        }
        all.order_by(|a, b| a.secret.cmp(&b.secret));
        all.dedup_by(|a, b| a.secret == b.secret);

        let default_problem =
            settings.default_certificate.as_ref().zip(default_error).map(|(secret, error)| {
                format!("The IngressClass's default-certificate, Secret {secret}, is not served: {error}")
            });

        let Ok(mut servers) = servers else {
            return ClusterCertificates {
                all,
                default_problem,
                awaits_server_names: true,
                ..Self::default()
            };
        };
        servers.retain(|name| name.parse::<IpAddr>().is_err());
        let assigned = settings.acme_hosts.keys().filter(|host| server_names::contains(&servers, host));
        let assigned_server_names = assigned.cloned().collect();
        ClusterCertificates {
            all,
            default_problem,
            awaits_server_names: false,
            server_names: servers,
            assigned_server_names,
        }
    }

    /// The one with the name of a host or wildcard that expires last. A server's name gets none.
    pub fn find(&self, host: &str) -> Option<&ClusterCertificate> {
        let latest = self.all.iter().filter(|one| has_name(&one.names, host)).max_by_key(|one| one.expires);
        latest.filter(|_| !self.is_reserved_for_server(host))
    }

    /// Whether a host is a server's name, or may be one.
    pub fn is_server_name(&self, host: &str) -> bool {
        self.awaits_server_names || server_names::contains(&self.server_names, host)
    }

    /// Whether a host gets none of them because it is a server's name, which `acme-hosts` does not assign.
    pub fn is_reserved_for_server(&self, host: &str) -> bool {
        self.is_server_name(host) && !self.assigned_server_names.contains(host)
    }

    /// The message for a host that one of them names, but that [is reserved](Self::is_reserved_for_server).
    pub fn refusal(&self, host: &str) -> Option<String> {
        let is_named = self.all.iter().any(|one| has_name(&one.names, host));
        (is_named && self.is_reserved_for_server(host))
            .then(|| format!("{host} does not get the cluster's certificate: {}", self.why_reserved(host)))
    }

    /// The end of a message about a host that is reserved for a server.
    pub fn why_reserved(&self, host: &str) -> String {
        if self.awaits_server_names {
            return NotPublished.to_string();
        }
        format!(
            "it is a name of the API server. To allow it, an administrator adds {}=NAMESPACE to the IngressClass's \
             acme-hosts",
            host.replace('*', "NAME")
        )
    }

    /// Whether one has the name of a host or wildcard, and has not expired.
    pub fn covers(&self, host: &str, now: i64) -> bool {
        self.find(host).is_some_and(|one| now < one.expires)
    }

    /// The one for hosts that have no other.
    pub fn default_certificate(&self) -> Option<&ClusterCertificate> {
        self.all.iter().find(|one| one.is_default)
    }

    /// Whether the cluster holds none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}
