//! What follows from a server's certificates and CAs, at its start and whenever they are replaced.

use std::sync::Arc;

use anyhow::Context;
use apimachinery::status::Status;
use serde_json::Value;

use crate::config::Config;
use crate::http::connection::{self, Admitting};
use crate::interfaces::Writer;
use crate::registry::Registry;
use crate::registry::access::Access;
use crate::renewable::{ByName, Renewable};
use crate::security::keys::Keys;
use crate::{authentication, security};

/// How the server admits connections with this configuration.
pub fn admitting(config: &Config, serving: &Arc<Renewable>, keys: &Keys) -> anyhow::Result<Admitting> {
    let bundles = [&config.security.client_ca, &config.security.request_header_ca];
    let authorities = authentication::x509::subjects(bundles.into_iter().flatten().map(Vec::as_slice));
    let (min_version, suites) = (config.tls_min_version, &config.tls_cipher_suites);
    let certificates = Arc::new(ByName { named: config.named_certificates.clone(), others: serving.clone() });
    let tls = connection::tls_config(certificates, authorities, min_version, suites)?;
    let trust = keys.trust.clone();
    Ok(Admitting {
        tls: Arc::new(tls),
        accepts: Arc::new(move |chain: &[Vec<u8>]| trust.load().accepts(chain)),
        token_revocations: keys.verifying.revocations(),
    })
}

/// Publishes the CAs with which extension servers verify their clients.
pub async fn publish_cas(registry: &Arc<Registry>, security: &security::Config) -> anyhow::Result<()> {
    loop {
        match update_cas(registry, security).await {
            // All servers write them at about the same time.
            Err(status) if status.code == 409 => {}
            published => return published.context("publish the CAs for extension servers"),
        }
    }
}

async fn update_cas(registry: &Arc<Registry>, security: &security::Config) -> Result<(), Status> {
    let objects = Access(registry.clone());
    let stored =
        match objects.read("", "configmaps", "kube-system", "extension-apiserver-authentication").await {
            // It is about to be restored, with the new CAs.
            Err(status) if status.code == 404 => return Ok(()),
            stored => stored?,
        };
    let stored: Value = stored.to_value().map_err(Status::internal)?;
    let mut wanted = stored.clone();
    for (key, value) in security::extension_authentication(security) {
        wanted["data"][key] = value;
    }
    if wanted != stored {
        objects.update("", "v1", "configmaps", wanted).await?;
    }
    Ok(())
}
