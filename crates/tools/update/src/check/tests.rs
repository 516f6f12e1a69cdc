//! Runs several checks of one Deployment against the same stored result.

use super::*;
use crate::registry::TagList;
use crate::testing::{answers, deployment, survey};

/// Checks a Deployment that runs `sha256:old`, and marks the news as announced. `tags` is `None` if the registry is
/// unreachable. Returns the news.
fn check(checks: &mut Checks, image: &str, tags: Option<&str>) -> Vec<String> {
    let survey = survey(&deployment("web", image, "app@sha256:old"));
    let application = &survey.listing.applications[0];
    let list = TagList {
        tags: tags.unwrap_or_default().split(' ').map(str::to_owned).collect(),
        problem: tags.is_none().then(|| "it does not answer".to_owned()),
    };

    let (answers, lists) = (answers(tags.is_some()), [("docker.io/library/app".to_owned(), list)].into());
    let results = results::by_namespace(&survey, &[application], &answers, &lists, Timestamp::now());
    *checks = Findings::new(answers, checks.clone(), results).checks;

    let news = News::find(checks, [application].into_iter());
    results::mark_announced(checks.0.get_mut("home").unwrap(), &news.waiting["home"]);
    news.lines
}

#[test]
fn each_new_version_is_news_once_even_after_a_failure_or_another_tag() {
    let checks = &mut Checks::default();

    assert_eq!(
        check(checks, "app:1", Some("1 3")),
        ["home/web: app:1 can be updated to a newer image (new), 3 (major)"]
    );
    assert!(check(checks, "app:1", Some("1 3")).is_empty());
    assert!(check(checks, "app:1", None).is_empty());
    assert!(check(checks, "app:2", Some("1 2 3")).is_empty());
    assert_eq!(check(checks, "app:2", Some("3 4")), ["home/web: app:2 can be updated to 4 (major)"]);

    assert!(checks.0["home"].images.keys().eq(["app:2"]));
}

#[test]
fn a_failed_check_keeps_the_earlier_findings_and_says_so() {
    let checks = &mut Checks::default();
    check(checks, "app:1", Some("2"));

    check(checks, "app:1", None);
    let image = &checks.0["home"].images["app:1"];
    assert!(image.moved.is_some() && image.newer_tags.len() == 1, "{image:?}");
    assert!(image.problem.is_some() && image.tags_problem.is_some(), "{image:?}");

    check(checks, "app:1", Some("1"));
    let image = &checks.0["home"].images["app:1"];
    assert!(
        image.newer_tags.is_empty() && image.problem.is_none() && image.tags_problem.is_none(),
        "{image:?}"
    );
}

#[test]
fn a_namespace_keeps_the_labels_of_running_images_and_only_so_many_others() {
    let label = |digest: String| Label { digest, version: Some("1".into()) };
    let digests = ["sha256:old".to_owned()].into_iter().chain((0..500).map(|number| number.to_string()));
    let checks = &mut Checks::default();
    checks.0.entry("home".into()).or_default().labels.0 = digests.map(label).collect();

    check(checks, "app:1", Some("1"));

    let labels = checks.labels("home");
    assert_eq!(labels.0.len(), 201);
    assert_eq!(
        ["sha256:old", "0", "499"].map(|digest| labels.version(digest).is_some()),
        [true, false, true]
    );
}
