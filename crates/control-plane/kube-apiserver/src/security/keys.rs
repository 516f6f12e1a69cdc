//! The keys and CAs of a running server, which can be replaced.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::Config;
use crate::authentication::request_header::RequestHeader;
use crate::authentication::token_file::TokenFile;
use crate::authentication::trust::Trust;
use crate::authentication::x509::ClientCertificates;
use crate::metrics::Families;
use crate::tokens::{KeySet, SigningKey};

/// Clones share their contents.
#[derive(Clone)]
pub struct Keys {
    pub trust: Arc<ArcSwap<Trust>>,
    pub verifying: KeySet,
    pub signing: Option<SigningKey>,
}

impl Keys {
    pub fn new(config: &Config, families: &Families) -> anyhow::Result<Keys> {
        let clock = || config.clock.clone();
        let proxies = |ca| RequestHeader::new(ca, config.request_header.clone(), clock());
        let clients = |ca| ClientCertificates::new(ca, clock(), families);
        let trust = Trust {
            request_header: config.request_header_ca.as_deref().map(proxies).transpose()?,
            x509: config.client_ca.as_deref().map(clients).transpose()?,
            token_file: config.tokens.as_deref().map(TokenFile::parse).transpose()?,
            own_tokens: config.own_tokens.iter().cloned().collect(),
            revocable: config.revocable.clone(),
        };
        let pems = config.service_account_signing_key.iter().chain(&config.service_account_keys);
        Ok(Keys {
            trust: Arc::new(ArcSwap::from_pointee(trust)),
            verifying: KeySet::from_pems(pems.map(Vec::as_slice))?,
            signing: config.service_account_signing_key.as_deref().map(SigningKey::from_pem).transpose()?,
        })
    }

    /// Takes over the contents of `new`.
    pub fn replace(&self, new: &Keys) {
        self.trust.store(new.trust.load_full());
        self.verifying.replace(&new.verifying);
        if let (Some(own), Some(new)) = (&self.signing, &new.signing) {
            own.replace(new);
        }
    }
}
