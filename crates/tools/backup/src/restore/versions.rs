//! Reports the restored data that now meets another image than the one that wrote it, as after its tag has moved.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::typed::Pod;
use recovery::wait::Wait;

use super::request::Request;
use super::source::Source;

/// The images that pods ran at a backup.
pub struct Versions {
    /// By a container's name and its image without the digest.
    digests: BTreeMap<(String, String), BTreeSet<String>>,
    began: Timestamp,
}

/// Each container of the pod that has data and a pulled image, with the digest of that.
fn digests_of(pod: &Pod) -> impl Iterator<Item = ((String, String), String)> {
    let has_data = pod
        .volumes()
        .iter()
        .any(|volume| volume.persistent_volume_claim.is_some() || volume.host_path.is_some());

    pod.containers().filter(move |_| has_data).filter_map(|container| {
        let status = pod.statuses().find(|status| status.name == container.name)?;
        let tag = container.image.as_deref()?.split('@').next()?;
        Some(((container.name.clone(), tag.to_owned()), status.image_id.split_once('@')?.1.to_owned()))
    })
}

impl Versions {
    /// Must precede the restore, because only the pods that start later are compared.
    pub fn read(source: &Source<'_>, request: &Request) -> Result<Versions> {
        let objects =
            request.namespace.as_deref().map(|namespace| source.objects_of(namespace)).transpose()?;
        Ok(Versions::of(&Pod::among(&objects.unwrap_or_default())?))
    }

    pub fn of(saved: &[Pod]) -> Versions {
        let mut digests: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (container, digest) in saved.iter().flat_map(digests_of) {
            digests.entry(container).or_default().insert(digest);
        }
        Versions { digests, began: Timestamp::now() }
    }

    /// The restore's outcome does not depend on this, so it says nothing if the pods cannot be listed.
    pub fn report(&self, api: &Connection, request: &Request) {
        let mut pods = match request.scope() {
            _ if self.digests.is_empty() => return,
            Some(scope) => api.list_in::<Pod>(scope).wait().unwrap_or_default(),
            None => api.list_all::<Pod>().wait().unwrap_or_default(),
        };

        // A whole cluster returns with its pods, whose containers are new.
        let is_new = |pod: &Pod| {
            let created = pod.metadata.creation_timestamp.as_ref();
            created.is_some_and(|time| time.0.as_second() >= self.began.as_second())
        };
        pods.retain(|pod| request.is_whole_cluster() || is_new(pod));

        for earlier in self.replaced_in(&pods) {
            terminal::note!(
                "warning: the data was saved with the image {earlier}, but that tag runs another one now, which may \
                 have migrated it. To have both as they were, set that image, and restore the data again"
            );
        }
    }

    fn replaced_in(&self, live: &[Pod]) -> BTreeSet<String> {
        let differing = live.iter().flat_map(digests_of).filter_map(|(container, digest)| {
            let saved = self.digests.get(&container).filter(|saved| !saved.contains(&digest))?;
            Some(format!("{}@{}", container.1, saved.first()?))
        });
        differing.collect()
    }
}

#[cfg(test)]
mod tests {
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_tag_that_has_moved_since_the_backup_is_named_with_its_earlier_digest() {
        let pod = |image: &str, id: &str| -> Pod {
            typed(
                json!({"spec": {"containers": [{"name": "web", "image": image}], "volumes": [{"hostPath": {}}]},
                "status": {"containerStatuses": [{"name": "web", "imageID": id}]}}),
            )
        };
        let versions = Versions::of(&[pod("shop:1", "shop@sha256:a")]);

        for (image, id, expected) in [
            ("shop:1", "shop@sha256:a", ""),
            ("shop:1", "shop@sha256:b", "shop:1@sha256:a"),
            ("shop:1@sha256:b", "shop@sha256:b", "shop:1@sha256:a"),
            ("shop:1", "", ""),
            ("other:1", "other@sha256:b", ""),
        ] {
            assert_eq!(String::from_iter(versions.replaced_in(&[pod(image, id)])), expected, "{image} {id}");
        }
    }
}
