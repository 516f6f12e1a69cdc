use std::cmp::Ordering;

use application::image_version::Label;
use history::Action;
use serde_json::{Value, json};

use super::read::{Pods, add_running_digest, templates_of};
use super::*;
use crate::images::REPLACED_IMAGES;
use crate::testing::{at, entry};

fn planned(image: &str) -> [ImageChange; 1] {
    [ImageChange {
        name: "web".into(),
        container: "main".into(),
        new: image.into(),
        ..ImageChange::default()
    }]
}

/// The usage after `events`, of which the nth happens at the second 10n. An event is an image that starts, `<N` for a
/// restore of the files of the second N, `<?` for files from the trash, or `<` for a new volume.
fn usage(events: &str) -> Usage {
    let (mut runs, mut resets): (Vec<Run>, Vec<Reset>) = Default::default();
    for (number, event) in (1..).zip(events.split(' ')) {
        let time = at(10 * number);
        if let Some(last) = runs.last_mut() {
            last.period.end = last.period.end.min(time);
        }

        match event.strip_prefix('<') {
            Some("") => resets.push(Reset { time, origin: Origin::Nothing }),
            Some("?") => resets.push(Reset { time, origin: Origin::Unknown }),
            Some(saved) => resets.push(Reset { time, origin: Origin::SavedAt(at(saved.parse().unwrap())) }),
            None => {
                let [workload, container, image] = ["web", "main", event].map(String::from);
                runs.push(Run { workload, container, image, period: time..Timestamp::MAX });
            }
        }
    }
    Usage { runs, places: vec![resets], ..Usage::default() }
}

#[test]
fn an_image_is_refused_only_on_data_that_a_newer_one_has_used() {
    for (case, events, image, newer) in [
        ("a return", "a:x a:y", "a:x", Some("a:y")),
        ("a return of a moved tag", "a@sha256:1 a@sha256:2", "a@sha256:1", Some("a@sha256:2")),
        ("a bare tag after its update", "a:x@sha256:1 a:x@sha256:2", "a:x", None),
        ("a lower tag that never ran", "a:1.10", "a:1.9", Some("a:1.10")),
        ("a lower tag of another form", "a:2-alpine", "a:1", Some("a:2-alpine")),
        ("a distant tag of another form", "a:2024.1-alpine", "a:1", None),
        ("a lower tag of another repository", "a:16", "b:11", None),
        ("an image that the user has started on that data before", "a:1 a:2 a:1", "a:1", None),
        ("a new image", "a:x a:y", "a:z", None),
        ("a higher tag that ran first", "a:2 a:1", "a:2", None),
        ("a return with the data", "a:1 a:2 <19", "a:1", None),
        ("a return with data of the newer image", "a:1 a:2 <25", "a:1", Some("a:2")),
        ("a restore under the newer image", "a:1 a:2 <19 a:2", "a:1", Some("a:2")),
        ("forward after an undo", "a:x a:y <19 a:x", "a:y", None),
        ("forward after an undo without data", "a:x a:y a:x", "a:y", None),
        ("a middle version after an undo", "a:1 a:3 <19 a:1", "a:2", None),
        ("the undo of a restore", "a:1 a:2 <19 a:1 <29", "a:1", Some("a:2")),
        ("a new volume", "a:2 <", "a:1", None),
        ("a new volume with files from the trash", "a:2 < <?", "a:1", Some("a:2")),
        ("a rebuild", "isopod.local/compose/p/a:9f", "isopod.local/compose/p/a:1c", None),
        (
            "a lower tag of an imported image",
            "isopod.local/compose/p/a-1-10:1c",
            "isopod.local/compose/p/a-1-9:9f",
            Some("isopod.local/compose/p/a-1-10:1c"),
        ),
    ] {
        let found = usage(events).downgrade(&planned(image));
        assert_eq!(found.as_ref().map(|found| found.newer.as_str()), newer, "{case}");
    }
}

#[test]
fn an_older_image_is_not_excused_by_its_start_during_the_change_that_sets_it() {
    let usage = usage("a:1 a:2 a:1");

    assert!(usage.downgrade_set_after(&planned("a:1"), at(25)).is_some());
    assert_eq!(usage.downgrade_set_after(&planned("a:1"), at(35)), None);
}

#[test]
fn tags_of_different_forms_are_ordered_by_their_release() {
    let label = |digest: &str, version: &str| Label { digest: digest.into(), version: Some(version.into()) };
    let labels = Labels(vec![label("sha256:aa", "v1.2.0"), label("sha256:bb", "24.04")]);

    for (one, other, expected) in [
        ("app:1.1", "app:latest@sha256:aa", Some(Ordering::Less)),
        ("app:1.3-alpine", "app:1@sha256:aa", Some(Ordering::Greater)),
        ("app:1.2", "app:latest@sha256:aa", None),
        ("app:1.1", "app:latest@sha256:bb", None),
        ("app:1.1", "app:latest@sha256:cc", None),
        ("fork:1.1", "app:latest@sha256:aa", None),
        ("postgres:15.4", "postgres:16-alpine", Some(Ordering::Less)),
        ("app:3.0", "app:2024.1.5", None),
    ] {
        assert_eq!(order::by_release(&labels, one, other), expected, "{one} {other}");
    }
}

#[test]
fn an_application_without_data_has_no_downgrade() {
    assert_eq!(Usage { places: Vec::new(), ..usage("a:1 a:2") }.downgrade(&planned("a:1")), None);
}

fn change(second: i64, can_be_undone: bool) -> history::Change {
    history::Change {
        id: format!("change-{second}"),
        time: at(second),
        undo_command: can_be_undone.then(String::new),
        ..Default::default()
    }
}

#[test]
fn the_newest_data_that_suits_the_image_returns() {
    let saved = |second: i64| SavedData {
        name: second.to_string(),
        change: format!("change-{second}"),
        time: at(second),
        state_time: at(second + 1),
        ended: at(second + 2),
        has_others: false,
    };
    let usage = Usage { saved: vec![saved(19), saved(29)], ..usage("a:1 a:3 a:5") };

    for (image, name, flag) in [
        ("a:4", Some("29"), Some("--change change-29")),
        ("a:3", Some("29"), Some("--change change-29")),
        ("a:1", Some("19"), Some("--to")),
        ("a:0", None, None),
    ] {
        let planned = planned(image);
        assert_eq!(usage.saved_data_for(&planned).next().map(|saved| saved.name.as_str()), name, "{image}");

        let command = usage.undo_command(&Application::default(), &planned, &[change(29, true)]);
        assert_eq!(command.is_some(), flag.is_some(), "{image}");
        assert!(command.zip(flag).is_none_or(|(command, flag)| command.contains(flag)), "{image}");
    }

    let after_later_edit = usage.undo_command(&Application::default(), &planned("a:3"), &[change(29, false)]);
    assert!(after_later_edit.unwrap().contains("--to"));
}

#[test]
fn the_way_back_leads_to_before_the_down_that_preceded_an_update() {
    let mut usage = usage("a:1 a:2");
    (usage.runs[0].period.end, usage.runs[1].period.end) = (at(14), at(30));
    usage.saved = vec![SavedData {
        name: "before".into(),
        change: "change-1".into(),
        time: at(19),
        state_time: at(19),
        ended: at(21),
        has_others: false,
    }];

    let command = usage.undo_command(
        &Application::default(),
        &planned("a:1"),
        &[9, 12, 19, 29].map(|second| change(second, true)),
    );
    let before_down = crate::timeline::local(at(12) - jiff::SignedDuration::from_millis(1));
    assert!(command.as_ref().is_some_and(|command| command.ends_with(&before_down)), "{command:?}");
}

#[test]
fn a_copy_of_nothing_is_no_saved_data() {
    for (name, expected) in [("20270109-155106-1f3a.copy1", 1), ("20270109-155106-1f3a.copy0", 0)] {
        let record = json!({"namespace": "shop", "application": "shop"});
        let work = journal::Work::Update { record, backup: Some(name.into()) };
        let mut update = journal::Entry::new(work, Vec::new(), Default::default());
        update.id = "change-1".into();
        update.begin_changes();

        let mut journal = journal::Journal::default();
        journal.put(&update);
        assert_eq!(SavedData::of(&journal, &crate::project_in("shop")).len(), expected, "{name}");
    }
}

#[test]
fn an_updates_data_is_shown_as_of_the_stop_of_its_pods() {
    let work = journal::Work::Update { record: json!({}), backup: Some("before".into()) };
    let mut update = journal::Entry::new(work, Vec::new(), Default::default());
    (update.id, update.began) = ("change-1".into(), at(10));
    let mut stop = journal::Step::new(journal::Action::ExchangeImages, Vec::new(), Vec::new());
    (stop.id, stop.part_of) = ("step-1".into(), Some(update.id.clone()));

    let mut journal = journal::Journal::default();
    journal.put(&update);
    assert_eq!(state_time(&journal, "before"), Some(at(10)), "no stop is recorded");

    journal.put_step(&stop, &update.scopes);
    assert_eq!(state_time(&journal, "before"), Some(journal.step("step-1").unwrap().time));
    assert_eq!(saved_at(&journal, "before"), Some(at(10)), "no image of the update has used the data");
}

fn workload(image: &str, replaced: Option<&str>) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "annotations": {REPLACED_IMAGES: replaced}},
        "spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}}})
}

#[test]
fn a_tag_from_before_an_update_has_the_digest_that_the_update_recorded() {
    let bare = workload("a:x", None);
    let writes = [
        entry(10, Action::Created, &bare),
        entry(15, Action::Changed, &bare),
        entry(20, Action::Changed, &bare),
    ];
    let live = workload("a:x@sha256:2", Some(r#"{"a:x": "a:x@sha256:1"}"#));

    let templates = templates_of(&writes, Some(live), at(0));

    let found: Vec<_> =
        templates.iter().map(|own| (own.run.image.as_str(), own.run.period.clone())).collect();
    assert_eq!(found, [("a:x@sha256:2", at(20)..Timestamp::MAX), ("a:x@sha256:1", at(10)..at(20))]);
}

#[test]
fn a_tag_that_has_moved_under_its_pods_is_newer_than_its_earlier_digest() {
    let writes = [entry(20, Action::Changed, &workload("a:x", None))];
    let live = workload("a:x", Some(r#"{"a:x": "a:x@sha256:1"}"#));
    let mut templates = templates_of(&writes, Some(live), at(0));

    let spec = json!({"containers": [{"name": "main", "image": "a:x"}]});
    let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"selector": {}, "template": {"spec": spec}}});
    let mut application =
        application::derive(&application::Objects::from_values([&object])).applications.remove(0);
    application.workloads[0].images[0].digests.insert("sha256:2".into());
    templates.iter_mut().for_each(|template| add_running_digest(template, &application));

    let runs = templates.into_iter().map(|template| template.run).collect();
    let usage = Usage { runs, places: vec![Vec::new()], ..Usage::default() };
    assert_eq!(usage.downgrade(&planned("a:x@sha256:1")).unwrap().newer, "a:x@sha256:2");
}

#[test]
fn the_pod_that_waits_during_an_update_does_not_hide_that_the_old_image_has_run() {
    let waiting = json!({"metadata": {"name": "web-0", "creationTimestamp": at(95)},
        "spec": {"containers": [{"name": "main", "image": "a:1"}]}});
    let writes = [entry(100, Action::Changed, &workload("a:1", None))];
    let templates = templates_of(&writes, Some(workload("a:2", None)), at(0));

    let runs = Pods { all: vec![(waiting, at(101))], known_since: at(99) }.runs_of(&templates[1]);
    assert_eq!(runs.iter().map(|run| run.period.clone()).collect::<Vec<_>>(), [at(0)..at(99)]);
}

#[test]
fn an_image_has_used_nothing_unless_a_pod_has_started_it_or_pods_are_unknown() {
    let pod = |id: &str| {
        json!({"metadata": {"name": "web-1", "creationTimestamp": at(20)},
            "spec": {"containers": [{"name": "main", "image": "a:2"}]},
            "status": {"containerStatuses": [{"name": "main", "containerID": id}]}})
    };
    let writes = [entry(20, Action::Changed, &workload("a:1", None))];
    let templates = templates_of(&writes, Some(workload("a:2", None)), at(0));

    for (case, container_id, known_since, has_run) in [
        ("a failed pull", Some(""), 19, false),
        ("a failed pull, with a short history", Some(""), 30, false),
        ("a started container", Some("containerd://1"), 19, true),
        ("no pod", None, 19, false),
        ("no pod, with a short history", None, 30, true),
    ] {
        let all = container_id.map(|id| (pod(id), Timestamp::MAX)).into_iter().collect();
        let runs = Pods { all, known_since: at(known_since) }.runs_of(&templates[0]);
        assert_eq!(!runs.is_empty(), has_run, "{case}");
    }
}
