//! Follows the published names of the servers.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::{Client, Informer, Selection};
use k8s_openapi::api::core::v1::ConfigMap;
use tokio::sync::Notify;

use crate::NAMESPACE;
use crate::config::server_names::{self, CONFIG_MAP, NotPublished};

pub struct WatchedServerNames {
    maps: Informer<ConfigMap>,
    /// False in a cluster that may have no Isopod server to publish any names.
    pub are_expected: bool,
}

impl WatchedServerNames {
    /// `changed` is notified of every change.
    pub fn new(client: &Client, changed: &Arc<Notify>) -> WatchedServerNames {
        let maps: Informer<ConfigMap> =
            client.informer_selected(Selection::namespace(NAMESPACE).with_name(CONFIG_MAP));
        let wake = changed.clone();
        maps.subscribe(move |_| wake.notify_one());
        WatchedServerNames { maps, are_expected: true }
    }

    pub async fn synced(&self) {
        self.maps.synced().await;
    }

    pub fn read(&self) -> Result<BTreeSet<String>, NotPublished> {
        match self.maps.get_typed(NAMESPACE, CONFIG_MAP) {
            None if !self.are_expected => Ok(BTreeSet::new()),
            published => server_names::read(published.as_ref()),
        }
    }
}
