//! Finds out which images have run since a backup, from the cluster's history and from later backups.

use std::collections::BTreeSet;

use anyhow::Result;
use application::image_names::{digest_in, without_digest};
use history::{Category, Query};
use recovery::object::{Id, kind};
use recovery::wait::Wait;
use recovery::workloads::{Workload, pod_template};

use super::digests::{Digests, key};
use super::places::SavedStorage;
use super::workloads::{defines_pods, images};
use crate::catalog::Backup;
use crate::restore::source::{Restore, Source, read_objects};

/// Whether another image than the backup's is known to have run on a saved workload's files since the backup.
#[derive(Debug, PartialEq)]
pub enum Use {
    /// The newest known state of the workload has the same images as the backup.
    SameImages,
    /// Another image has run. The string is the evidence, as a clause for a message.
    OtherImage(String),
    /// Nothing is known about the workload since the backup.
    Unknown,
}

/// One observation about the images that have run since the restored backup.
pub enum Evidence {
    /// A workload as it was after the restored backup. `when` is a phrase for messages, such as `when it was deleted`.
    Workload { workload: Box<Workload>, when: String },
    /// An update of `application` since the restored backup, known from the `backup` that the update made first. `keys`
    /// identifies the volumes and host paths in that backup. The backup does not say which images the update has
    /// installed.
    Update { backup: String, namespace: String, application: String, keys: BTreeSet<String> },
}

/// The evidence about the images that have run since the restored backup.
#[derive(Default)]
pub struct LaterImages {
    /// The observations since the restored backup, the newest first.
    pub evidence: Vec<Evidence>,
    /// The image digests of the pods in the restored backup. `None` if they were not read, for lack of evidence to
    /// compare them with.
    pub saved: Option<Digests>,
}

impl LaterImages {
    /// Collects evidence from the backups that the cluster has made since the restored backup.
    pub fn read(source: &Source<'_>) -> Result<LaterImages> {
        let restored = source.backup;
        let later = source.catalog.finished().rev();
        let later =
            later.filter(|other| other.began >= restored.began && restored.is_past_of(&other.lineage));

        let mut evidence = Vec::new();
        // Only the newest objects of a namespace are read. `None` stands for all namespaces.
        let mut known: BTreeSet<Option<&str>> = BTreeSet::new();
        for backup in later {
            if let Some((namespace, application)) = backup.owner().filter(|_| !backup.is_manual()) {
                evidence.push(Evidence::Update {
                    backup: backup.name.clone(),
                    namespace: namespace.to_owned(),
                    application: application.to_owned(),
                    keys: backup.volumes().into_keys().map(str::to_owned).collect(),
                });
            } else if backup.name != restored.name
                && !known.contains(&None)
                && known.insert(backup.namespace())
            {
                evidence.extend(workloads_in(source, backup));
            }
        }

        if evidence.is_empty() {
            return Ok(LaterImages::default());
        }
        Ok(LaterImages { evidence, saved: Some(Digests::from_pods(&source.pods()?)) })
    }

    /// Adds evidence from the cluster's history: the last state of each of the `workloads` before it was deleted from
    /// the running cluster.
    pub fn with_history(mut self, restore: &Restore<'_>, workloads: &[Workload]) -> Result<LaterImages> {
        let history = history::Client::new(restore.api.kube().clone());
        for workload in workloads.iter().filter(|workload| defines_pods(workload)) {
            let Id { group, namespace, name, .. } = Id::of(&workload.object);
            let resource = format!("{}.{group}", kind(&workload.object).1);
            let query = Query {
                only: vec![Category::Deletions],
                since: Some(restore.source.backup.began),
                limit: 1,
                with_objects: true,
                ..Query::object(resource.trim_end_matches('.'), &namespace, &name)
            };

            // The history may be turned off. The plan then warns that nothing is known.
            let page = history.page(&query).wait();
            let page =
                page.inspect_err(|error| tracing::debug!(%error, name, "cannot read a workload's history"));
            let last = page.ok().and_then(|page| page.entries.into_iter().next()?.before);
            if let Some(workload) = last.and_then(|last| Workload::of(&last).ok()?) {
                let when = "when it was deleted".to_owned();
                self.evidence.insert(0, Evidence::Workload { workload: Box::new(workload), when });
            }
        }

        self.saved = Some(Digests::read(restore.source, restore.request)?);
        Ok(self)
    }

    pub fn is_empty(&self) -> bool {
        self.evidence.is_empty()
    }

    /// Decides whether another image has run since the backup, by the newest evidence about the `saved` workload or
    /// about its `places` (the volumes and host paths that it writes to). It does no I/O.
    pub fn use_of(&self, saved: &Workload, places: &[&SavedStorage]) -> Use {
        let id = Id::of(&saved.object);
        for evidence in &self.evidence {
            match evidence {
                Evidence::Workload { workload, when } if Id::of(&workload.object) == id => {
                    return match self.other_image(saved, workload) {
                        Some(image) => Use::OtherImage(format!("it had the image {image} {when}")),
                        None => Use::SameImages,
                    };
                }
                Evidence::Update { backup, namespace, application, keys }
                    if *namespace == id.namespace && places.iter().any(|place| keys.contains(&place.key)) =>
                {
                    return Use::OtherImage(format!("{application} was updated after the backup {backup}"));
                }
                _ => {}
            }
        }
        Use::Unknown
    }

    /// Returns an image that a container has in the `later` state of a workload, and that differs from the container's
    /// image in the `saved` state. `None` if no image differs, apart from pins to the backup's own digest.
    fn other_image(&self, saved: &Workload, later: &Workload) -> Option<String> {
        let before = images(saved);
        let differs = |(container, image): &(&str, &str)| {
            let Some(earlier) = before.get(container).filter(|earlier| *earlier != image) else {
                return false;
            };

            // An earlier restore may have pinned the tag to the very image of the backup.
            let key = key(saved.pod.namespace(), container, earlier);
            let is_pin = without_digest(image) == *earlier
                && self
                    .saved
                    .as_ref()
                    .zip(digest_in(image))
                    .is_some_and(|(ran, digest)| ran.has(&key, digest));
            !is_pin
        };
        images(later).into_iter().find(differs).map(|(_, image)| terminal::printable(image).to_string())
    }
}

/// Reads the workloads in a later `backup` as evidence. If the backup is unreadable, this warns and returns nothing:
/// the damage may be the very reason for restoring an earlier backup, and must not prevent that.
fn workloads_in(source: &Source<'_>, backup: &Backup) -> Vec<Evidence> {
    let objects = read_objects(source.restic, backup, |object| pod_template(object).is_some());
    let workloads = objects.and_then(|objects| Workload::among(&objects)).unwrap_or_else(|error| {
        terminal::note!("warning: cannot tell which images ran later: {error:#}");
        Vec::new()
    });

    let when = format!("in the later backup {}", backup.name);
    let defining = workloads.into_iter().filter(defines_pods);
    defining.map(|workload| Evidence::Workload { workload: Box::new(workload), when: when.clone() }).collect()
}
