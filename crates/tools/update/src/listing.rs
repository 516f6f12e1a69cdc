//! The output of `isopod update` without a name.

use std::collections::BTreeSet;

use application::image_names::{short, without_digest};
use application::image_version::short_name;
use application::{Application, Deployer};
use serde::Serialize;

use crate::plan::is_deployed_by_other;
use crate::registry::Answers;
use crate::survey::{State, Survey};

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
struct Image<'a> {
    #[serde(flatten)]
    state: State,
    image: &'a str,
    /// Whether a failed update or an undo has taken the newer image back.
    #[serde(rename = "hasFailed", skip_serializing_if = "std::ops::Not::not")]
    has_failed: bool,
}

pub fn items<'a>(survey: &'a Survey, answers: &Answers) -> Vec<Item<'a>> {
    let item = |application: &'a Application| {
        let images = survey.images_of(application).into_iter().map(|image| {
            let state = image.state(answers);
            let written = image.container.image.as_str();
            let has_failed = matches!(&state, State::Newer { to, .. } if image.has_failed_with(to));
            Image {
                image: if state == State::DigestOnly { written } else { without_digest(written) },
                state,
                has_failed,
            }
        });

        let Application { namespace, name, deployer, .. } = application;
        let is_deployed_by_other = is_deployed_by_other(application);
        Item { namespace, name, deployer: deployer.as_ref(), is_deployed_by_other, images: images.collect() }
    };
    survey.listing.applications.iter().map(item).filter(|item| !item.images.is_empty()).collect()
}

/// A row for each image that is not current, and a summary. `advice` is for the applications that others deploy.
pub fn text(items: &[Item<'_>], advice: &[String]) -> String {
    let mut rows = vec![["NAMESPACE", "APPLICATION", "DEPLOYER", "IMAGE", "STATE"].map(String::from)];
    for item in items {
        for image in &item.images {
            let state = match &image.state {
                State::Newer { to, .. } if image.has_failed => {
                    format!("newer, but was taken back: {}", short(to))
                }
                State::Newer { from, to } => format!("newer: {} -> {}", short(from), short(to)),
                State::Unknown { reason } => format!("unknown: {reason}"),
                State::Local => "local: it is from no registry".into(),
                State::DigestOnly => "digest only: it follows no tag".into(),
                State::Current => continue,
            };
            let deployer = item.deployer.map_or("-", Deployer::title);
            // A digest that the owner has chosen keeps its digits, as another row may have the same tag.
            let name = short_name(image.image, image.image);
            rows.push([item.namespace, item.name, deployer, &name, &state].map(terminal::printable));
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
    lines.push(format!("Images: {newer} newer, {current} current, {unknown} unknown."));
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
            let text = text(&items(&survey(&objects), &answers(true)), &[]);

            assert_eq!(text.contains("update NAME"), is_advised, "{text}");
        }
    }
}
