//! Records which images ran at the time of a backup, and warns if other images run on the restored data.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use application::image_names::{digest_in, without_digest};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Container;
use recovery::connection::Connection;
use recovery::typed::Pod;
use recovery::volumes::{host_mounts, serves_machine};
use recovery::wait::Wait;

use crate::restore::request::{Request, Subject};
use crate::restore::source::Source;

/// Identifies a container across replicas: its namespace, its name, and its image without the digest.
pub(super) type Key = (String, String, String);

pub(super) fn key(namespace: &str, container: &str, image: &str) -> Key {
    (namespace.to_owned(), container.to_owned(), without_digest(image).to_owned())
}

/// Lists the containers of a pod whose status reports a registry digest for their image. Each item is the container's
/// key, the container, and the digest of the image that it runs.
pub(super) fn digests_of(pod: &Pod) -> impl Iterator<Item = (Key, &Container, &str)> {
    pod.containers().filter_map(|container| {
        let status = pod.statuses().find(|status| status.name == container.name)?;
        let key = key(pod.namespace(), &container.name, container.image.as_deref()?);
        Some((key, container, digest_in(&status.image_id)?))
    })
}

/// The image digests that containers ran at the time of a backup, in the namespaces that have data. A restore compares
/// them with the images that run afterwards.
pub struct Digests {
    /// Maps each container to the digests that its replicas ran.
    digests: BTreeMap<Key, BTreeSet<String>>,
    /// When this value was made, which is before the restore. A pod that was created later counts as started by the
    /// restore.
    began: Timestamp,
}

impl Digests {
    /// Reads the image digests of the saved pods in the requested namespace. The result is empty if the request names
    /// no namespace, or restores only Secrets and ConfigMaps. Call this before the restore, because
    /// [`Digests::report`] compares only the pods that are created later.
    pub fn read(source: &Source<'_>, request: &Request) -> Result<Digests> {
        let from = request.namespace.as_deref().filter(|_| !matches!(request.subject, Subject::Values(_)));
        let mut pods =
            Pod::among(&from.map(|from| source.objects_of(from)).transpose()?.unwrap_or_default())?;
        for pod in &mut pods {
            pod.edit(|pod| pod.metadata.namespace = request.scope().map(str::to_owned));
        }
        Ok(Digests::from_pods(&pods))
    }

    /// Collects the image digests of the `saved` pods that have not ended, in the namespaces that have data. A
    /// namespace has data if one of its pods mounts a claim, or a host path that does not merely serve the machine. Its
    /// pods without volumes count too, because a site without files may migrate its database.
    pub fn from_pods(saved: &[Pod]) -> Digests {
        let has_data = |pod: &&Pod| {
            pod.volumes().iter().any(|volume| volume.persistent_volume_claim.is_some())
                || host_mounts(pod).iter().any(|mount| !serves_machine(pod, &mount.path))
        };
        let namespaces: BTreeSet<&str> = saved.iter().filter(has_data).map(Pod::namespace).collect();

        let mut digests: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        let relevant = saved.iter().filter(|pod| namespaces.contains(pod.namespace()) && !pod.has_ended());
        for (key, _, digest) in relevant.flat_map(digests_of) {
            digests.entry(key).or_default().insert(digest.to_owned());
        }
        Digests { digests, began: Timestamp::now() }
    }

    /// Whether all saved replicas of the container ran the same image. False if no digest is known for the container.
    pub(super) fn is_unanimous(&self, key: &Key) -> bool {
        self.digests.get(key).is_some_and(|all| all.len() == 1)
    }

    /// Whether a saved pod ran the image with this `digest` in the container that `key` identifies.
    pub(super) fn has(&self, key: &Key, digest: &str) -> bool {
        self.digests.get(key).is_some_and(|all| all.contains(digest))
    }

    /// After a restore, warns of containers that run another digest of their image's tag than in the backup, as happens
    /// after an update or under an operator. Unless the whole cluster was restored, only pods that were created since
    /// the restore began count.
    pub fn report(&self, api: &Connection, request: &Request) {
        let listed = match request.scope() {
            _ if self.digests.is_empty() => return,
            Some(scope) => api.list_in::<Pod>(scope).wait(),
            None => api.list_all::<Pod>().wait(),
        };
        let mut pods = listed.unwrap_or_else(|error| {
            terminal::note!("warning: cannot compare the pods' images with those of the backup: {error}");
            Vec::new()
        });

        // A whole cluster is restored with its old Pod objects, but their containers are new.
        let is_new = |pod: &Pod| {
            let created = pod.metadata.creation_timestamp.as_ref();
            created.is_some_and(|time| time.0.as_second() >= self.began.as_second())
        };
        pods.retain(|pod| request.is_whole_cluster() || is_new(pod));

        for (namespace, earlier) in self.replaced_in(&pods) {
            terminal::note!(
                "warning: the data in {namespace} was saved with the image {earlier}, but another one runs now, which \
                 may have migrated it, or may be too old for it. To have both as they were, set that image, and restore the data again"
            );
        }
    }

    /// Finds the containers of the `live` pods that have the same image tag as in the backup, but run another digest.
    /// Returns pairs of the namespace and the backup's image, as `tag@digest`.
    fn replaced_in(&self, live: &[Pod]) -> BTreeSet<(String, String)> {
        let differing = live.iter().flat_map(digests_of).filter_map(|(key, container, digest)| {
            // The runtime may know an image by several digests.
            let written = container.image.as_deref().and_then(digest_in);
            let saved = self.digests.get(&key)?;
            let is_same = saved.contains(digest) || written.is_some_and(|written| saved.contains(written));
            let first = saved.first()?;
            (!is_same).then(|| (key.0, format!("{}@{first}", key.2)))
        });
        differing.collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;

    pub fn pod(namespace: &str, image: &str, id: &str) -> Pod {
        typed(json!({"metadata": {"namespace": namespace},
            "spec": {"containers": [{"name": "web", "image": image}], "volumes": [{"hostPath": {}}]},
            "status": {"containerStatuses": [{"name": "web", "imageID": id}]}}))
    }

    #[test]
    fn a_tag_that_has_moved_since_the_backup_is_named_with_its_earlier_digest() {
        let digests = Digests::from_pods(&[pod("home", "shop:1", "shop@sha256:a")]);

        for (namespace, image, id, expected) in [
            ("home", "shop:1", "shop@sha256:a", ""),
            ("home", "shop:1", "shop@sha256:b", "shop:1@sha256:a"),
            ("home", "shop:1@sha256:b", "shop@sha256:b", "shop:1@sha256:a"),
            ("home", "shop:1@sha256:a", "mirror@sha256:b", ""),
            ("home", "shop:1", "", ""),
            ("home", "other:1", "other@sha256:b", ""),
            ("work", "shop:1", "shop@sha256:b", ""),
        ] {
            let named = digests.replaced_in(&[pod(namespace, image, id)]).into_iter().map(|(_, image)| image);
            assert_eq!(String::from_iter(named), expected, "{namespace} {image} {id}");
        }
    }
}
