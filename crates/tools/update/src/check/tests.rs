//! Runs several checks of one Deployment against the same stored result.

use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::registry::{ListKey, TagList};
use crate::testing::{answers, deployment, survey};

/// Checks a Deployment that runs `sha256:old`, and marks the news as announced. `tags` is `None` if the registry is
/// unreachable, and ends with `...` if the list is cut short. Returns the news.
fn check(checks: &mut Checks, image: &str, tags: Option<&str>) -> Vec<String> {
    let survey = survey(&deployment("web", image, "app@sha256:old"));
    let application = &survey.listing.applications[0];
    let list = TagList {
        tags: tags.unwrap_or_default().split(' ').map(str::to_owned).collect(),
        problem: tags.is_none_or(|tags| tags.ends_with("...")).then(|| "it does not answer".to_owned()),
    };

    let key = ListKey { namespace: "home".into(), repository: "docker.io/library/app".into() };
    let (answers, lists) = (answers(tags.is_some()), [(key, Arc::new(list))].into());
    let results = results::by_namespace(&survey, &[application], &answers, &lists, Timestamp::now());
    *checks = Findings::new(answers, checks.clone(), results).checks;

    let news = News::find(checks, [application].into_iter());
    results::mark_announced(checks.0.get_mut("home").unwrap(), &news.waiting["home"]);
    news.lines
}

#[test]
fn versions_that_do_not_fit_into_one_notification_come_with_the_next() {
    let objects = (0..23)
        .flat_map(|number| deployment(&format!("web{number}"), &format!("app{number}:1"), "app@sha256:old"));
    let survey = survey(&objects.collect::<Vec<_>>());
    let applications: Vec<&Application> = survey.listing.applications.iter().collect();
    let list = Arc::new(TagList { tags: vec!["2".into()], problem: None });
    let key =
        |number| ListKey { namespace: "home".into(), repository: format!("docker.io/library/app{number}") };
    let lists = (0..23).map(|number| (key(number), list.clone())).collect();
    let results = results::by_namespace(&survey, &applications, &answers(true), &lists, Timestamp::now());
    let mut checks = Findings::new(answers(true), Checks::default(), results).checks;

    for expected in [(20, 3), (3, 0), (0, 0)] {
        let news = News::find(&checks, applications.iter().copied());
        results::mark_announced(checks.0.get_mut("home").unwrap(), &news.waiting["home"]);
        assert_eq!((news.lines.len(), news.left_out), expected);
    }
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

#[test]
fn a_list_that_is_cut_short_adds_its_newer_tags_to_the_stored_ones() {
    let checks = &mut Checks::default();

    for (tags, expected) in [
        ("1.1 7.0 12.0 ...", "1.1 12.0"),
        ("1.1 1.2 2.0 ...", "1.2 12.0"),
        ("1.1 ...", "1.2 12.0"),
        ("1.1", "1.1"),
    ] {
        check(checks, "app:1.0", Some(tags));
        let stored = &checks.0["home"].images["app:1.0"].newer_tags;
        assert_eq!(stored.iter().map(|newer| newer.tag.as_str()).collect::<Vec<_>>().join(" "), expected);
    }
}

#[test]
fn a_moved_tag_is_news_although_both_images_have_the_label_of_their_base() {
    let label = |digest: &str| Label { digest: digest.into(), version: Some("v2.8.4".into()) };
    let checks = &mut Checks::default();
    checks.0.entry("home".into()).or_default().labels.0 = vec![label("sha256:old"), label("sha256:new")];

    assert_eq!(check(checks, "app:1", Some("1")), ["home/web: app:1 can be updated to a newer image (new)"]);
}

#[test]
fn a_label_is_read_only_on_a_node_that_is_ready() {
    let mut objects = deployment("web", "app:1", "app@sha256:old");
    objects.push(objects[1].clone());
    objects[2]["metadata"]["name"] = "web-1-b".into();
    objects[1]["spec"]["nodeName"] = "a".into();
    objects[2]["spec"]["nodeName"] = "b".into();

    for (a, b, expected) in [("True", "False", "a"), ("Unknown", "True", "b"), ("Unknown", "False", "")] {
        let nodes = [("a", a), ("b", b)].map(|(name, ready)| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            apimachinery::object::typed(&json!({"metadata": {"name": name}, "status": status})).unwrap()
        });
        let survey = survey(&objects).with_nodes(nodes.into());

        let wanted = unread_labels(&survey, &[&survey.listing.applications[0]], &Checks::default());
        assert_eq!(wanted.into_values().map(|(node, _)| node).collect::<String>(), expected);
    }
}
