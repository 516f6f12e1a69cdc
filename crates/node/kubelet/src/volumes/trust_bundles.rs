//! The projected source `clusterTrustBundle`. Bundles are watched only while a pod of this node has such a source.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use client::{AnyVersion, Client, Resource, Selection};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::objects::{SYNC_TIMEOUT, Watched};
use crate::model::pods::PodHandle;

/// The servers may be upgraded or rolled back under a running kubelet, and then serve another version.
const DISCOVER_EVERY: Duration = Duration::from_secs(60);
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the API server does not serve ClusterTrustBundles")]
    NotServed,
    #[error("timed out listing ClusterTrustBundles")]
    NotSynced,
    #[error("clustertrustbundle {0:?} not found")]
    NotFound(String),
    #[error("combination of signerName and labelSelector matched zero ClusterTrustBundles")]
    NoMatch,
    #[error("invalid labelSelector: {0}")]
    Selector(String),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

#[derive(Default)]
pub struct TrustBundles {
    watched: Mutex<Option<Watched>>,
    /// The version that is served, and when it was last asked for.
    served: Mutex<Option<(Resource, Instant)>>,
}

/// The empty label selector makes the informer the kubelet's own to stop.
fn selection() -> Selection {
    Selection::all().with_labels("")
}

impl TrustBundles {
    /// The content of the source's file. From now on `pod` is woken when a bundle changes.
    pub async fn anchors(
        &self,
        client: &Client,
        pod: &Arc<PodHandle>,
        source: &ClusterTrustBundleProjection,
    ) -> Result<String, Error> {
        let resource = self.discover(client).await?;
        let informer = {
            let mut watched = self.watched.lock();
            let start = || Watched::new(client.raw_informer(resource.clone(), selection()));
            let watched = watched.get_or_insert_with(start);
            if *watched.informer.resource() != resource {
                let previous = std::mem::replace(watched, start());
                client.informers().stop(previous.informer.resource(), &selection());
                let users = std::mem::take(&mut *previous.users.lock());
                *watched.users.lock() = users;
            }
            watched.users.lock().insert(pod.uid.clone(), Arc::downgrade(pod));
            watched.informer.clone()
        };

        tokio::time::timeout(SYNC_TIMEOUT, informer.synced()).await.map_err(|_| Error::NotSynced)?;
        merge(&informer.list(None), source)
    }

    /// While the API server does not answer, the version that it served last stays in use.
    async fn discover(&self, client: &Client) -> Result<Resource, Error> {
        let known = self.served.lock().clone();
        if let Some((resource, asked_at)) = &known
            && asked_at.elapsed() < DISCOVER_EVERY
        {
            return Ok(resource.clone());
        }

        let served = client.stable_or::<ClusterTrustBundle>("v1beta1");
        let resource = match tokio::time::timeout(DISCOVERY_TIMEOUT, served).await {
            Ok(served) => served.ok_or(Error::NotServed)?,
            Err(_) => known.ok_or(Error::NotSynced)?.0,
        };
        *self.served.lock() = Some((resource.clone(), Instant::now()));
        Ok(resource)
    }

    pub fn release(&self, client: &Client, uid: &str) {
        let mut watched = self.watched.lock();
        let unused = watched.take_if(|watched| {
            let mut users = watched.users.lock();
            users.remove(uid);
            users.is_empty()
        });
        if let Some(unused) = unused {
            client.informers().stop(unused.informer.resource(), &selection());
        }
    }
}

/// The certificates of the selected bundles, each once. They are sorted, so that the file changes only when they do.
fn merge(bundles: &[Arc<Encoded>], source: &ClusterTrustBundleProjection) -> Result<String, Error> {
    let selector = LabelSelector::from_value(&serde_json::to_value(&source.label_selector)?)
        .map_err(|error| Error::Selector(error.to_string()))?;
    let candidates = bundles.iter().filter(|bundle| match source.name.as_deref() {
        Some(name) => bundle.name() == name,
        None => selector.matches(&bundle.attributes),
    });

    let mut anchors = BTreeSet::new();
    for candidate in candidates {
        let AnyVersion::<ClusterTrustBundle>(bundle) = apimachinery::object::read(&candidate.body)?;
        if source.name.is_some() || bundle.spec.signer_name == source.signer_name {
            anchors.extend(x509::pem::certificates(&bundle.spec.trust_bundle));
        }
    }

    if anchors.is_empty() && source.optional != Some(true) {
        return Err(source.name.clone().map_or(Error::NoMatch, Error::NotFound));
    }
    Ok(anchors.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::volumes::sync_tests::{Node, pod_handle};

    /// One certificate for each letter.
    fn pem(letters: &str) -> String {
        letters.bytes().map(|letter| x509::pem::encode("CERTIFICATE", &[letter])).collect()
    }

    #[test]
    fn bundles_are_selected_by_name_or_by_signer_and_labels() {
        let rows = [("one", "s", "live", "ba"), ("two", "s", "next", "bc"), ("three", "other", "live", "d")];
        let bundles = rows.map(|(name, signer, stage, letters)| {
            let bundle = json!({"metadata": {"name": name, "labels": {"stage": stage}},
                "spec": {"signerName": signer, "trustBundle": pem(letters)}});
            Arc::new(Encoded::with_value(bundle.to_string().into(), 1, &bundle, vec![]))
        });
        for (source, want) in [
            (json!({"name": "three"}), Some("d")),
            (json!({"name": "four"}), None),
            (json!({"name": "four", "optional": true}), Some("")),
            (json!({"signerName": "s", "labelSelector": {}}), Some("abc")),
            (json!({"signerName": "s", "labelSelector": {"matchLabels": {"stage": "live"}}}), Some("ab")),
            (json!({"signerName": "s"}), None),
        ] {
            let merged = merge(&bundles, &apimachinery::object::typed(&source).unwrap());
            assert_eq!(merged.ok(), want.map(pem), "{source}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_watch_follows_the_served_version_and_ends_with_the_last_pod_that_needs_it() {
        let node = Node::new();
        let client = &node.deps.client;
        let others = client.informers().len();
        for (uid, version) in [("1", "v1beta1"), ("2", "v1")] {
            let served = Resource::new("certificates.k8s.io", version, "clustertrustbundles");
            *node.deps.trust_bundles.served.lock() = Some((served.clone(), Instant::now()));
            let outcome = node
                .deps
                .trust_bundles
                .anchors(client, &pod_handle(uid, json!({})), &Default::default())
                .await;
            assert!(outcome.is_err());
            assert_eq!(*node.deps.trust_bundles.watched.lock().as_ref().unwrap().informer.resource(), served);
        }

        node.deps.release("2");
        assert_eq!(client.informers().len(), others + 1);
        node.deps.release("1");
        assert_eq!(client.informers().len(), others);
    }
}
