//! Gets the images of an update onto the nodes, and keeps them there until the update ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use application::image_names::without_digest;
use client::JsonApi;
use recovery::pull::{self, Image, Progress, Puller, until_pulled};

use crate::UserLogins;
use crate::record::{Change, Record};
use crate::survey::{Survey, find_container};

/// The pause before a failed pull with the user's login is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(15);

/// Which images the nodes are to pull for each container that an update changes.
#[derive(Clone, Copy, PartialEq)]
pub enum Wanted {
    /// The old and the new image, each by its digest.
    OldAndNew,
    /// The new image under its tag without a digest, after a successful update, so that the tag means the new image on
    /// the node. Only for the changes that have [`Change::moves_tag`] set.
    Tags,
}

impl Wanted {
    fn images(self, change: &Change) -> Vec<&str> {
        match self {
            Wanted::OldAndNew => vec![&change.old, &change.new],
            Wanted::Tags => Vec::from_iter(change.moves_tag.then(|| without_digest(&change.new))),
        }
    }
}

/// Creates pods that pull the `wanted` images, and returns once every node of the changed workloads has these images.
pub async fn provide(api: &JsonApi, survey: &Survey, record: &Record, wanted: Wanted) -> Result<()> {
    let policy = if wanted == Wanted::Tags { "Always" } else { "IfNotPresent" };
    let mut created = Vec::new();

    for workload in survey.workloads().filter(|workload| workload.object.namespace == record.namespace) {
        let Some(spec) = &workload.template.spec else { continue };
        let changes = Vec::from_iter(record.changes.iter().filter(|change| change.is_of(workload)));

        let mut images = BTreeMap::new();
        for change in &changes {
            let resources = find_container(spec, &change.container).and_then(|own| own.resources.as_ref());
            images.extend(
                wanted.images(change).into_iter().map(|name| (name, Image { name, policy, resources })),
            );
        }
        let images = Vec::from_iter(images.into_values());

        let mut nodes =
            BTreeSet::from_iter(changes.iter().flat_map(|change| &change.nodes).map(|node| Some(&**node)));
        if nodes.is_empty() {
            nodes.insert(None);
        }

        for node in nodes.into_iter().filter(|_| !images.is_empty()) {
            let puller =
                Puller { namespace: &record.namespace, id: &record.id(), spec, node, images: &images };
            let pod = puller.create(api).await;
            created.push(pod.with_context(|| format!("create a pod that pulls for {}", workload.object))?);
        }
    }

    for pod in &created {
        pull::finish(api, pod).await?;
    }
    Ok(())
}

/// Pulls an image onto `node` with the user's own registry login, which no pod has. Does nothing without a login, or if
/// the node is another machine. Retries a failed pull for about a minute.
pub async fn as_user(user: &impl UserLogins, node: &str, image: &str) -> Result<()> {
    let pull = async || match user.pull(node, image).await {
        Ok(()) => Ok(Progress::Pulled),
        Err(error) => Ok(Progress::Failing(format!("pull {image}: {error:#}"))),
    };
    until_pulled(RETRY_PAUSE, pull).await
}

/// Deletes the pods that [`provide`] has created, which keep the images on the nodes.
pub async fn release(api: &JsonApi, record: &Record) -> Result<()> {
    pull::release(api, &record.namespace, &record.id()).await
}
