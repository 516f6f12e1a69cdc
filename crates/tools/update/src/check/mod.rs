//! One check for updates: asks the registries, keeps the result in each namespace, and tells the notifier what is new.
//!
//! `results` merges the new findings with the stored check (pure), and `store` writes the merged check.

mod results;
mod store;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use application::Application;
use application::image_names::pinned;
use application::image_version::Label;
use application::versions::{Checks, StoredCheck};
use client::JsonApi;
use futures::{StreamExt as _, future, stream};
use jiff::Timestamp;

use self::results::{News, Results};
use crate::reference::Reference;
use crate::registry::{self, Answers, NodeSettings, TagLists};
use crate::survey::Survey;
use crate::{UserLogins, labels, logins, notices};

/// How many images have their labels read from the nodes at the same time.
const LABELS_AT_ONCE: usize = 4;
/// How long a check waits for the nodes to send the labels of their images. The remaining labels are read at the next
/// check.
const NODES_TIMEOUT: Duration = Duration::from_secs(15);

/// How much a check for updates asks the registries: only where the tags in use point, or also which other tags exist.
#[derive(Clone, Copy, PartialEq)]
pub enum Extent {
    /// Ask only for the digests to which the present tags point. An update installs nothing else.
    Digests,
    /// Also list the repositories' tags, to find newer versions.
    DigestsAndTags,
}

/// The results of one check for newer images.
pub struct Findings {
    pub answers: Answers,
    /// The results of earlier checks for updates, as each namespace's ConfigMap stores them, with this check's results
    /// merged in.
    pub checks: Checks,
    /// The new results, by namespace.
    results: BTreeMap<String, Results>,
}

impl Findings {
    /// Checks `applications`, which must be from `survey`, for newer images: asks the registries about their tags, and
    /// the nodes for the version labels of their running images. It stores nothing.
    pub async fn gather(
        api: &JsonApi,
        user: &impl UserLogins,
        settings: &NodeSettings,
        survey: &Survey,
        applications: &[&Application],
        extent: Extent,
    ) -> Findings {
        // A user who may not read the earlier results cannot store new ones either, and learns of it then.
        let mut checks = Checks::read(api, survey.listing.namespace.as_deref()).await.unwrap_or_default();
        let node_labels = read_node_labels(api, survey, applications, &checks).await;
        for (namespace, label) in &node_labels {
            checks.0.entry(namespace.clone()).or_default().labels.0.push(label.clone());
        }

        let queries = logins::queries(api, user, survey, applications, &checks).await;
        let listing_tags = async {
            match extent {
                Extent::Digests => TagLists::new(),
                Extent::DigestsAndTags => registry::list_tags(settings, &queries).await,
            }
        };
        let (answers, tag_lists) = future::join(registry::ask(settings, &queries), listing_tags).await;

        let mut results = results::by_namespace(survey, applications, &answers, &tag_lists, Timestamp::now());
        for (namespace, label) in node_labels {
            results.entry(namespace).or_default().labels.insert(0, label);
        }
        Findings::new(answers, checks, results)
    }

    fn new(answers: Answers, mut checks: Checks, results: BTreeMap<String, Results>) -> Findings {
        for (namespace, results) in &results {
            results.merge_into(checks.0.entry(namespace.clone()).or_default());
        }
        Findings { answers, checks, results }
    }

    /// Stores the results in each namespace's ConfigMap, and returns the namespaces in which that has worked. A failure
    /// is only a warning.
    pub async fn store(&self, api: &JsonApi) -> BTreeSet<&str> {
        let edits = self.results.iter().map(|(namespace, results)| {
            (namespace.as_str(), |stored: &mut StoredCheck| results.merge_into(stored))
        });
        store::edit_all(api, edits, "isopod applications and the console will not show this result").await
    }

    /// Stores the results in each namespace's ConfigMap, and sends one notification about the available versions of
    /// `applications` that have not been announced before. Leaves out the namespaces in which storing has failed.
    pub async fn store_and_announce(&self, api: &JsonApi, applications: &[Application]) {
        // Without a record of what was announced, every check would announce it again.
        let stored = self.store(api).await;
        let applications = applications.iter().filter(|own| stored.contains(own.namespace.as_str()));
        let News { mut lines, waiting, left_out } = News::find(&self.checks, applications);
        if lines.is_empty() {
            return;
        }

        if left_out > 0 {
            lines.push(format!("and {left_out} more, which the next check names"));
        }
        lines.push("To see what to do, run: isopod update\n".to_owned());
        if !notices::post_news(api, &lines.join("\n")).await {
            return;
        }

        let edits = waiting.iter().map(|(namespace, versions)| {
            (namespace.as_str(), |stored: &mut StoredCheck| results::mark_announced(stored, versions))
        });
        store::edit_all(api, edits, "the new versions will be announced again").await;
    }
}

/// Reads from the nodes the version labels of the running images that are missing in `checks`, the stored results of
/// earlier checks. Returns each label that was read within [`NODES_TIMEOUT`], with the namespace that runs the image.
/// The nodes are asked because Docker Hub would count each such request as a pull.
async fn read_node_labels(
    api: &JsonApi,
    survey: &Survey,
    applications: &[&Application],
    checks: &Checks,
) -> Vec<(String, Label)> {
    let wanted = unread_labels(survey, applications, checks);
    let reading = wanted.into_iter().map(|((namespace, digest), (node, image))| async move {
        let version = labels::read_on_node(api, &node, &image).await.ok()?;
        Some((namespace, Label { digest, version }))
    });
    let read = stream::iter(reading).buffer_unordered(LABELS_AT_ONCE).filter_map(future::ready);
    read.take_until(tokio::time::sleep(NODES_TIMEOUT)).collect().await
}

/// Finds the running images, other than local ones, whose version labels are missing in `checks`, the stored results of
/// earlier checks. Returns a map from (namespace, digest) to (node to ask, name of the image on that node). A node that
/// is not ready is not asked, because its requests would hold up all others.
fn unread_labels(
    survey: &Survey,
    applications: &[&Application],
    checks: &Checks,
) -> BTreeMap<(String, String), (String, String)> {
    let mut wanted = BTreeMap::new();
    for application in applications {
        for image in survey.images_of(application).iter().filter(|image| image.reference != Reference::Local)
        {
            let pods = survey.pods_of(image.workload);
            let of_pods = pods.iter().filter_map(|pod| pod.spec.as_ref()?.node_name.as_ref());
            let mut nodes =
                of_pods.chain(application.project.as_ref().and_then(|project| project.node.as_ref()));
            let Some(node) = nodes.find(|node| !survey.unready_nodes.contains(*node)) else { continue };

            let seen = checks.0.get(&application.namespace).map_or(&[][..], |check| &check.labels.0);
            for running in
                image.running.iter().filter(|own| seen.iter().all(|label| label.digest != own.digest))
            {
                let name = pinned(&image.container.image, &running.digest, false);
                wanted.insert((application.namespace.clone(), running.digest.clone()), (node.clone(), name));
            }
        }
    }
    wanted
}
