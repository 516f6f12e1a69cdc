//! Turns the registries' answers into the check that each namespace stores, and finds the versions to announce. Pure.

use std::collections::{BTreeMap, BTreeSet};

use application::Application;
use application::image_names::{digest_in, without_digest};
use application::image_version::Label;
use application::newer_tags::{merge_newer_tags, newer_tags};
use application::versions::{Checks, ImageVersion, MovedTag, NewerTag, StoredCheck};
use image_name::ImageName;
use jiff::Timestamp;

use crate::registry::{Answers, ListKey, TagLists};
use crate::survey::{ImageUse, Survey};

/// How many version labels a namespace keeps of images that no longer run. The history and undo show versions with
/// them.
const EARLIER_LABELS_MAX: usize = 200;
/// How many versions a namespace remembers as announced in a notification although they are no longer offered as
/// updates, so that they are not announced again if they are offered once more.
const EARLIER_ANNOUNCEMENTS_MAX: usize = 100;
/// The most images that one check announces.
const NEWS_LINES_MAX: usize = 20;
/// The most characters in one line of a notification. Whoever may write to a namespace chooses the texts in its lines.
const NEWS_LINE_LENGTH_MAX: usize = 300;

/// The findings of one check for updates in one namespace.
#[derive(Debug, Default)]
pub struct Results {
    time: Timestamp,
    /// The result for each image, by its name in the pod templates without the digest.
    images: BTreeMap<String, ImageResult>,
    pub labels: Vec<Label>,
    /// The names and the digests of all images that the namespace's workloads use; the stored results for other images
    /// are dropped. `None` if some kind of object could not be read, and then nothing is dropped.
    in_use: Option<BTreeSet<String>>,
}

/// The findings of one check for updates about one image tag. A field is `None` if the registry was not asked for it,
/// which leaves the result of the earlier check as it is.
#[derive(Debug, Default)]
struct ImageResult {
    /// The digest to which the tag points, or why that is unknown. [`MovedTag::outdated`] is empty if the tag has not
    /// moved.
    target: Option<Result<MovedTag, String>>,
    /// The newer tags and, if the repository's list of tags is incomplete, the reason.
    tags: Option<(Vec<NewerTag>, Option<String>)>,
}

/// Turns the registries' answers about `applications` into results, by namespace.
pub fn by_namespace(
    survey: &Survey,
    applications: &[&Application],
    answers: &Answers,
    tag_lists: &TagLists,
    time: Timestamp,
) -> BTreeMap<String, Results> {
    let mut all: BTreeMap<String, Results> = BTreeMap::new();
    for application in applications {
        for image in survey.images_of(application) {
            if image.tag_to_ask().is_some() || image.version_tag().is_some() {
                let new = || Results { time, ..Results::default() };
                all.entry(application.namespace.clone()).or_insert_with(new).add(&image, answers, tag_lists);
            }
        }
    }

    for workload in survey.workloads().filter(|_| survey.listing.unread.is_empty()) {
        let Some(results) = all.get_mut(&workload.object.namespace) else { continue };
        for container in &workload.images {
            let names = [without_digest(&container.image)].into_iter().chain(digest_in(&container.image));
            let in_use = results.in_use.get_or_insert_default();
            in_use.extend(names.map(str::to_owned).chain(container.digests.iter().cloned()));
        }
    }
    all
}

impl Results {
    fn add(&mut self, image: &ImageUse<'_>, answers: &Answers, tag_lists: &TagLists) {
        let answer = image.tag_to_ask().and_then(|tag| answers.get(tag));
        let listed = image.version_tag().and_then(|tag| {
            let key = ListKey {
                namespace: image.workload.object.namespace.clone(),
                repository: tag.repository_name(),
            };
            Some((tag_lists.get(&key)?, tag))
        });
        if answer.is_none() && listed.is_none() {
            return;
        }

        let result = self.images.entry(without_digest(&image.container.image).to_owned()).or_default();
        if let Some((list, tag)) = listed {
            result.tags.get_or_insert_with(|| (newer_tags(&tag.tag, &list.tags), list.problem.clone()));
        }

        match answer {
            None => {}
            Some(Err(reason)) => result.target = Some(Err(reason.clone())),
            Some(Ok(answer)) => {
                let unmoved = MovedTag { to: answer.digest.clone(), was_undone: true, ..MovedTag::default() };
                let Ok(moved) = result.target.get_or_insert(Ok(unmoved)) else { return };
                for running in image.running.iter().filter(|running| answer.outdated.contains(running)) {
                    moved.outdated.insert(running.digest.clone());
                    moved.was_undone &= image.has_failed_with(&answer.digest);
                }

                // The other digests in the answer may be those of other namespaces.
                let is_own =
                    |label: &&Label| label.digest == moved.to || moved.outdated.contains(&label.digest);
                self.labels.extend(answer.labels.iter().filter(is_own).cloned());
            }
        }
    }

    /// Merges these results into `stored`, a namespace's results of earlier checks for updates. New findings replace
    /// the stored ones, the earlier findings stay where this check has failed, and images that are known to be no
    /// longer in use are dropped.
    pub fn merge_into(&self, stored: &mut StoredCheck) {
        for (name, ImageResult { target, tags }) in &self.images {
            let image = stored.images.entry(name.clone()).or_default();
            image.time = Timestamp::from_second(self.time.as_second()).unwrap_or_default();

            if let Some(target) = target {
                image.problem = target.as_ref().err().cloned();
            }
            if let Some(Ok(moved)) = target {
                image.moved = merge_moved_tag(image.moved.take(), moved);
            }
            if let Some((newer, problem)) = tags {
                // The stored tags may be in the part of the list that was not read.
                let earlier = if problem.is_some() { &image.newer_tags[..] } else { &[] };
                let running = name.rsplit(':').next().unwrap_or_default();
                image.newer_tags = merge_newer_tags(running, newer, earlier);
                image.tags_problem.clone_from(problem);
            }
        }

        for label in &self.labels {
            match stored.labels.0.iter_mut().find(|known| known.digest == label.digest) {
                Some(known) => known.version = known.version.take().or(label.version.clone()),
                None => stored.labels.0.push(label.clone()),
            }
        }

        let Some(in_use) = &self.in_use else { return };
        stored.images.retain(|name, _| in_use.contains(name));
        let offered: BTreeSet<&String> =
            stored.images.values().filter_map(|image| Some(&image.moved.as_ref()?.to)).collect();
        let is_needed = |label: &Label| in_use.contains(&label.digest) || offered.contains(&label.digest);
        drop_oldest(&mut stored.labels.0, EARLIER_LABELS_MAX, is_needed);
    }
}

/// Merges the `earlier` (stored) and the newly `found` result for an image tag: the digest to which it points, and the
/// running digests that are outdated. `None` if no digest is outdated. While the tag points to the same image, the
/// stored outdated digests stay: they may belong to an application that this check has left out.
fn merge_moved_tag(earlier: Option<MovedTag>, found: &MovedTag) -> Option<MovedTag> {
    let earlier = earlier.filter(|earlier| earlier.to == found.to);
    if found.outdated.is_empty() {
        return earlier;
    }

    let mut moved = found.clone();
    moved.outdated.extend(earlier.into_iter().flat_map(|earlier| earlier.outdated));
    Some(moved)
}

/// Drops the first items that are not needed, until at most `unneeded_max` unneeded items are left.
fn drop_oldest<T>(items: &mut Vec<T>, unneeded_max: usize, is_needed: impl Fn(&T) -> bool) {
    let mut surplus = items.iter().filter(|item| !is_needed(item)).count().saturating_sub(unneeded_max);
    items.retain(|item| {
        let is_dropped = surplus > 0 && !is_needed(item);
        surplus -= usize::from(is_dropped);
        !is_dropped
    });
}

/// The available versions of images, and the text that announces those which have not been announced yet.
#[derive(Debug, Default)]
pub struct News {
    /// A notification line for each image with unannounced versions, such as
    /// `blog/blog: ghost:6.7.1 can be updated to 6.7.4, 7.0.1 (major)`.
    pub lines: Vec<String>,
    /// The versions that are available and not installed, and that `lines` or an earlier notification names, by
    /// namespace. They are named as in [`StoredCheck::announced`].
    pub waiting: BTreeMap<String, BTreeSet<String>>,
    /// How many images with unannounced versions did not fit into `lines`.
    pub left_out: usize,
}

impl News {
    pub fn find<'a>(checks: &Checks, applications: impl Iterator<Item = &'a Application>) -> News {
        let mut news = News::default();
        for application in applications {
            let Application { namespace, name, .. } = application;
            let Some(check) = checks.0.get(namespace) else { continue };

            for image in checks.versions_of(application).images {
                let mut versions = new_versions(&image);
                if news.lines.len() == NEWS_LINES_MAX {
                    let postponed =
                        versions.extract_if(.., |(key, _)| !check.announced.contains(key)).count();
                    news.left_out += usize::from(postponed > 0);
                }
                news.waiting
                    .entry(namespace.clone())
                    .or_default()
                    .extend(versions.iter().map(|(key, _)| key.clone()));

                versions.retain(|(key, _)| !check.announced.contains(key));
                if !versions.is_empty() {
                    let texts: Vec<String> = versions.into_iter().map(|(_, text)| text).collect();
                    let line =
                        format!("{namespace}/{name}: {} can be updated to {}", image.image, texts.join(", "));
                    news.lines.push(terminal::printable(&line).chars().take(NEWS_LINE_LENGTH_MAX).collect());
                }
            }
        }
        news
    }
}

/// Returns the versions to which an image can be updated. Each is a pair of the key under which its announcement is
/// recorded, and a text for people. Leaves out a rebuild of the running version, and a newer image whose update was
/// undone.
fn new_versions(image: &ImageVersion) -> Vec<(String, String)> {
    let repository = ImageName::new(&image.image).repository();
    let mut versions = Vec::new();

    if let Some(newer) = image.newer_image.as_ref().filter(|newer| !newer.was_undone) {
        match &newer.version {
            Some(_) if newer.version == image.version => {}
            Some(version) => versions.push((format!("{repository}:{version}"), version.clone())),
            None => {
                let digits = application::image_names::short(&newer.digest);
                versions.push((format!("{repository}@{digits}"), format!("a newer image ({digits})")));
            }
        }
    }
    for newer in &image.newer_tags {
        let key = format!("{repository}:{}", newer.tag);
        if versions.iter().all(|(known, _)| *known != key) {
            versions.push((key, newer.to_string()));
        }
    }
    versions
}

/// Records in a namespace's `stored` check that the available versions in `waiting` have been announced.
pub fn mark_announced(stored: &mut StoredCheck, waiting: &BTreeSet<String>) {
    let new: Vec<String> = waiting.iter().filter(|key| !stored.announced.contains(key)).cloned().collect();
    stored.announced.extend(new);
    drop_oldest(&mut stored.announced, EARLIER_ANNOUNCEMENTS_MAX, |key| waiting.contains(key));
}
