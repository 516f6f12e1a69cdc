//! Clients for callers whose CA bundle or client certificate changes.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::{Client, Config, Error, Trust};

const CLIENTS_MAX: usize = 256;

/// Keeps one [`Client`], and so one pool, for each [`Trust`].
#[derive(Default)]
pub struct Clients {
    template: Config,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The client certificate of all `clients`.
    identity: Option<Arc<CertifiedKey>>,
    clients: HashMap<Trust, Client>,
}

impl Clients {
    /// The clients have the settings of `template`, except for its `tls`.
    pub fn new(template: Config) -> Clients {
        Clients { template, cache: Mutex::default() }
    }

    /// The client with these TLS settings. A new `identity` closes the idle connections that presented the old one.
    pub fn get(&self, trust: &Trust, identity: Option<Arc<CertifiedKey>>) -> Result<Client, Error> {
        let mut cache = self.cache.lock();
        if cache.identity.as_ref().map(Arc::as_ptr) != identity.as_ref().map(Arc::as_ptr) {
            *cache = Cache { identity, clients: HashMap::new() };
        }
        if let Some(client) = cache.clients.get(trust) {
            return Ok(client.clone());
        }

        let mut tls = trust.tls_config()?;
        if let Some(identity) = &cache.identity {
            tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity.clone()));
        }
        let client = Client::new(Config { tls: Some(Arc::new(tls)), ..self.template.clone() });

        if cache.clients.len() >= CLIENTS_MAX {
            cache.clients.clear();
        }
        cache.clients.insert(trust.clone(), client.clone());
        Ok(client)
    }
}
