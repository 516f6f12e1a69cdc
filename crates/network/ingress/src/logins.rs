//! Watches the secrets with the users of basic authentication, each by its name: they have no type to select them by.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Informer, Selection};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use tokio::sync::Notify;

use crate::annotations;

/// How long other changes wait for new secrets. Until a secret is read, its Ingresses answer 503.
const READ_WITHIN: Duration = Duration::from_secs(2);

pub struct Logins {
    client: Client,
    changed: Arc<Notify>,
    /// By `namespace/name`.
    secrets: HashMap<String, Informer<Secret>>,
}

impl Logins {
    pub fn new(client: &Client, changed: &Arc<Notify>) -> Logins {
        Logins { client: client.clone(), changed: changed.clone(), secrets: HashMap::new() }
    }

    pub fn secret(&self, key: &str) -> Option<Secret> {
        self.secrets.get(key)?.get_key_typed(key)
    }

    /// Watches the secrets that `ingresses` name, and no others.
    pub async fn follow(&mut self, ingresses: &[Ingress]) {
        let deadline = tokio::time::Instant::now() + READ_WITHIN;
        let mut wanted = HashSet::new();
        for ingress in ingresses {
            let Some(name) = annotations::read(ingress).auth_secret else { continue };
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let key = format!("{namespace}/{name}");
            wanted.insert(key.clone());
            if self.secrets.contains_key(&key) {
                continue;
            }
            // The second condition also sets this informer apart from the kubelet's, which must not be stopped with it.
            let fields = format!("metadata.name={name},type!=kubernetes.io/service-account-token");
            let informer: Informer<Secret> =
                self.client.informer_selected(Selection::namespace(namespace).with_fields(fields));
            let wake = self.changed.clone();
            informer.subscribe(move |_| wake.notify_one());
            let _ = tokio::time::timeout_at(deadline, informer.synced()).await;
            self.secrets.insert(key, informer);
        }
        for (_, informer) in self.secrets.extract_if(|key, _| !wanted.contains(key)) {
            self.client.informers().stop(informer.resource(), informer.selection());
        }
    }
}
