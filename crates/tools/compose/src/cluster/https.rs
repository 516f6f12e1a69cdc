//! Gets each `--host` a certificate: by ACME if the servers order them, and otherwise from the cluster's private CA.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use client::JsonApi;
use k8s_openapi::api::core::v1::{self, Secret};
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::json;

use super::changes::{self, POLL_INTERVAL, explain};
use super::project::Namespace;
use crate::model::Site;
use crate::object::{Meta, Object};

const PRIVATE_DOMAINS: &str = "ingress.isopod.local/private-domains";
/// No public CA issues certificates below these.
const RESERVED_DOMAINS: [&str; 6] = ["home.arpa", "home", "internal", "lan", "local", "localhost"];
/// The ConfigMap in kube-system that a server with `--acme-email` creates when it starts.
const ACME_HOSTS: &str = "isopod-acme-hosts";
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(90);

pub async fn builtin_class(api: &JsonApi) -> Result<Option<IngressClass>> {
    Ok(api.find_object(None, "isopod").await?)
}

fn is_within(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain.trim()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// A private domain takes all names below it from ACME, and a single word such as `shop` may be a top-level domain.
fn may_become_private(host: &str, has_acme: bool) -> bool {
    !has_acme || RESERVED_DOMAINS.iter().any(|domain| is_within(host, domain))
}

/// Returns whether the certificate is the private CA's.
pub async fn secure(namespace: &Namespace, site: &Site) -> Result<bool> {
    let api = &namespace.api;
    let host = &site.host;
    let secret = format!("{host}-tls");
    let has_acme = api.find_object::<v1::ConfigMap>(Some("kube-system"), ACME_HOSTS).await?.is_some();
    let begun = Instant::now();
    loop {
        let Some(class) = builtin_class(api).await? else {
            terminal::note!(
                "note: the built-in Ingress is off. Put the certificate of {host} into the Secret {secret}"
            );
            return Ok(false);
        };
        let domains = class.annotation(PRIVATE_DOMAINS);
        let is_private = domains.split(',').any(|domain| is_within(host, domain));
        if api.find_object::<Secret>(Some(&namespace.name), &secret).await?.is_some() {
            return Ok(is_private);
        }

        if !is_private && may_become_private(host, has_acme) {
            let domains = format!("{domains},{host}");
            let metadata = json!({"resourceVersion": class.metadata.resource_version,
                "annotations": {PRIVATE_DOMAINS: domains.trim_start_matches(',')}});
            changes::patch(api, &class, json!({"metadata": metadata})).await?;
            terminal::note!(
                "note: {host} gets its certificate from the cluster's private CA; the host was added to the IngressClass's \
                 private-domains annotation"
            );
        }

        ensure!(
            begun.elapsed() < CERTIFICATE_TIMEOUT,
            "the project runs, but {host} has no certificate yet. If no public CA can issue one, add the name to \
             the annotation {PRIVATE_DOMAINS} of the IngressClass isopod.\n{}",
            explain(api, &Object::new("networking.k8s.io/v1", "Ingress", &namespace.name, host, json!({})))
                .await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn with_acme_only_reserved_names_become_private() {
        for (host, is_reserved) in
            [("a.home.arpa", true), ("a.milan", false), ("shop", false), ("a.org", false)]
        {
            assert_eq!(super::may_become_private(host, true), is_reserved, "{host}");
            assert!(super::may_become_private(host, false), "{host}");
        }
    }
}
