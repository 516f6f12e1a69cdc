//! The list of images that `isopod update` prints if no application is named.

use std::collections::BTreeSet;

use application::image_names::without_digest;
use application::image_version::{Labels, short_name};
use application::versions::{Checks, NewerTag, StoredCheck};
use application::{Application, Deployer};
use serde::Serialize;

use crate::registry::Answers;
use crate::survey::{ImageUse, State, Survey};
use crate::tag_advice;

/// One application in the list that `isopod update` prints if no application is named, with the state of each of its
/// images.
#[derive(Serialize)]
pub struct Item<'a> {
    namespace: &'a str,
    name: &'a str,
    deployer: Option<&'a Deployer>,
    #[serde(skip)]
    is_deployed_by_other: bool,
    images: BTreeSet<Image<'a>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
struct Image<'a> {
    #[serde(flatten)]
    state: State,
    image: &'a str,
    /// True if the newer image was installed before, and a failed update or an undo has removed it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_failed: bool,
    /// The version in the labels of the running image, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
    /// The version in the labels of the image to which the tag has moved, if it has moved and the version is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    new_version: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    newer_tags: Vec<NewerTag>,
    /// Why the repository's tags could not all be listed, so that `newer_tags` may be incomplete. `None` if nothing has
    /// failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    tags_problem: Option<String>,
    /// The text for `state` in the table. `None` if the image is current.
    #[serde(skip)]
    state_text: Option<String>,
}

/// Returns the entries of the list that `isopod update` prints, one for each application that has images. `answers`
/// (the registries' replies) and `checks` (the results by namespace) must come from the same check for updates.
pub fn items<'a>(survey: &'a Survey, answers: &Answers, checks: &Checks) -> Vec<Item<'a>> {
    let unchecked = StoredCheck::default();
    let item = |application: &'a Application| {
        let Application { namespace, name, deployer, .. } = application;
        let check = checks.0.get(namespace).unwrap_or(&unchecked);
        let images =
            survey.images_of(application).iter().map(|image| Image::new(image, answers, check)).collect();

        let is_deployed_by_other = application.is_deployed_by_other();
        Item { namespace, name, deployer: deployer.as_ref(), is_deployed_by_other, images }
    };
    survey.listing.applications.iter().map(item).filter(|item| !item.images.is_empty()).collect()
}

impl<'a> Image<'a> {
    fn new(image: &ImageUse<'a>, answers: &Answers, check: &StoredCheck) -> Image<'a> {
        let state = image.state(answers);
        let written = image.container.image.as_str();
        let result = check.images.get(without_digest(written)).filter(|_| image.version_tag().is_some());

        let (running, newer) = match &state {
            State::Newer { from, to } => (Some(from), Some(to)),
            _ => (image.running.first().map(|running| &running.digest), None),
        };
        let version =
            |digest: Option<&String>| Some(check.labels.version_under(written, digest?)?.to_owned());
        let has_failed = newer.is_some_and(|digest| image.has_failed_with(digest));

        Image {
            image: if state == State::DigestOnly { written } else { without_digest(written) },
            has_failed,
            version: version(running),
            new_version: version(newer),
            newer_tags: result.map(|result| result.newer_tags.clone()).unwrap_or_default(),
            tags_problem: result.and_then(|result| result.tags_problem.clone()),
            state_text: describe(without_digest(written), &state, has_failed, &check.labels),
            state,
        }
    }

    /// Returns the STATE column of each table row for this image: its state, its newer tags, and why tags may be
    /// missing. If the requests for the digest and for the tags have failed for the same reason, that reason appears
    /// once.
    fn row_texts(&self) -> impl Iterator<Item = String> {
        let tags = Some(&self.newer_tags).filter(|tags| !tags.is_empty());
        let tags = tags.map(|tags| format!("newer tags: {}", tag_advice::list(tags)));
        let is_repeated =
            |problem: &&String| matches!(&self.state, State::Unknown { reason } if reason == *problem);
        let problem = self.tags_problem.as_ref().filter(|problem| !is_repeated(problem));
        let problem = problem.map(|problem| format!("newer tags may be missing: {problem}"));

        [self.state_text.clone(), tags, problem].into_iter().flatten()
    }
}

fn describe(name: &str, state: &State, has_failed: bool, labels: &Labels) -> Option<String> {
    Some(match state {
        State::Newer { from, to } => {
            let (old, new) = (format!("{name}@{from}"), format!("{name}@{to}"));
            let (from, to) = (labels.version_or_digits(&old, &new), labels.version_or_digits(&new, &old));
            if has_failed {
                format!("newer, but its update was undone: {to}")
            } else {
                format!("newer: {from} -> {to}")
            }
        }
        State::Unknown { reason } => format!("unknown: {reason}"),
        State::Local => "local: it is from no registry".into(),
        State::DigestOnly => "digest only: it follows no tag".into(),
        State::Current => return None,
    })
}

/// Formats the list: a table of the images that are not current or have newer tags, and a summary. `advice` has the
/// lines for the applications that another tool, such as Helm, deploys.
pub fn text(items: &[Item<'_>], advice: &[String]) -> String {
    let mut rows = vec![["NAMESPACE", "APPLICATION", "DEPLOYER", "IMAGE", "STATE"].map(String::from)];
    for item in items {
        let deployer = item.deployer.map_or("-", Deployer::title);
        for image in &item.images {
            // A digest that the owner has chosen keeps its digits, as another row may have the same tag.
            let name = short_name(image.image, image.image);
            for state in image.row_texts() {
                rows.push([item.namespace, item.name, deployer, &name, &state].map(terminal::printable));
            }
        }
    }

    let count = |is_counted: fn(&State) -> bool| {
        items.iter().flat_map(|item| &item.images).filter(|image| is_counted(&image.state)).count()
    };
    let newer = count(|state| matches!(state, State::Newer { .. }));
    let unknown = count(|state| matches!(state, State::Unknown { .. }));
    let current = count(|state| *state == State::Current);

    let mut lines =
        Vec::from_iter((rows.len() > 1).then(|| format!("{}\n", terminal::table(rows).trim_end())));
    let with_tags =
        match items.iter().flat_map(|item| &item.images).filter(|image| !image.newer_tags.is_empty()).count()
        {
            0 => String::new(),
            count => format!("; {count} with newer tags"),
        };
    lines.push(format!("Images: {newer} newer, {current} current, {unknown} unknown{with_tags}."));
    lines.extend(advice.iter().map(|line| terminal::printable(line)));

    let is_due = |image: &Image<'_>| matches!(image.state, State::Newer { .. }) && !image.has_failed;
    if items.iter().any(|item| !item.is_deployed_by_other && item.images.iter().any(is_due)) {
        let which = if advice.is_empty() { "an application" } else { "any other application" };
        lines.push(format!("To update {which}, run: {}", application::advice::isopod("update NAME")));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{answers, deployment, survey};

    #[test]
    fn the_command_is_advised_only_where_it_would_act() {
        for (annotations, is_advised) in [
            (json!({}), true),
            (json!({"meta.helm.sh/release-name": "blog"}), false),
            (json!({"isopod.io/failed-images": "app:1@sha256:new"}), false),
        ] {
            let mut objects = deployment("web", "app:1", "app@sha256:old");
            objects[0]["metadata"]["annotations"] = annotations;
            let text = text(&items(&survey(&objects), &answers(true), &Checks::default()), &[]);

            assert_eq!(text.contains("update NAME"), is_advised, "{text}");
        }
    }
}
