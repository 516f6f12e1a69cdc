//! Replaces the certificates, keys and CAs of a running server.

use std::sync::Arc;

use anyhow::Context;
use serde_json::Value;

use crate::http::connection::{self, Admitting};
use crate::interfaces::Writer;
use crate::registry::access::Access;
use crate::renewable::{ByName, Renewable};
use crate::security::keys::Keys;
use crate::{Certificate, Config, Handle, authentication, security};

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

impl Handle {
    /// Takes the certificates, CAs, service account keys and static tokens from `config`, and ignores the rest of it.
    /// Closes the connections of clients that may no longer be trusted.
    pub async fn reload_keys(&self, config: &Config) -> anyhow::Result<()> {
        let security = &security::Config { clock: config.clock.clone(), ..config.security.clone() };
        self.keys.replace(&Keys::new(security, &self.server.metrics.families)?);
        self.admitting.send_replace(admitting(config, &self.serving, &self.keys)?);
        self.renew(Certificate::Serving, &config.tls_certificate, &config.tls_key)?;
        if let (Some(chain), Some(key)) = (&config.kubelet.certificate, &config.kubelet.key) {
            self.renew(Certificate::KubeletClient, chain, key)?;
        }
        self.server.kubelets.trust(config.kubelet.ca.as_deref())?;
        if let (Some(chain), Some(key)) = (&security.proxy_client_certificate, &security.proxy_client_key) {
            self.renew(Certificate::ProxyClient, chain, key)?;
        }
        let mut told = self.tell_extension_servers(security).await;
        // All servers write it at about the same time.
        if told.is_err() {
            told = self.tell_extension_servers(security).await;
        }
        told.context("publish the CAs for extension servers")
    }

    async fn tell_extension_servers(&self, security: &security::Config) -> anyhow::Result<()> {
        let objects = Access(self.server.registry.clone());
        let stored =
            match objects.read("", "configmaps", "kube-system", "extension-apiserver-authentication").await {
                // The next start creates it.
                Err(status) if status.code == 404 => return Ok(()),
                stored => stored.map_err(|status| anyhow::anyhow!("{}", status.message))?,
            };
        let stored: Value = stored.to_value()?;
        let mut wanted = stored.clone();
        for (key, value) in security::extension_authentication(security) {
            wanted["data"][key] = value;
        }
        if wanted != stored {
            let updated = objects.update("", "v1", "configmaps", wanted).await;
            updated.map_err(|status| anyhow::anyhow!("{}", status.message))?;
        }
        Ok(())
    }
}
