use application::compose::{
    FAILED_IMAGES, FIELD_MANAGER, LAST_COMMAND, REVISION_IMAGE, SETTINGS, STOPPED, TAGGED_IMAGE,
};
use history::{FieldChange, Stamp};
use recovery::object::annotation;
use recovery::testing::object;
use serde_json::json;

use super::*;
use crate::images::UPDATE_BACKUP;
use crate::testing::{at, entry};

/// Plays commands, a minute apart, and records them as the history would.
pub struct Stage {
    pub story: Story,
    pub second: i64,
    /// The stamp of the next writes.
    pub stamp: Option<Stamp>,
}

pub fn service(head: &str, image: &str) -> Value {
    let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": image}]}});
    let metadata = json!({"annotations": {TAGGED_IMAGE: image}});
    object(head, json!({"metadata": metadata, "spec": {"replicas": 1, "template": template}}))
}

pub fn web(image: &str) -> Value {
    service("apps/v1 StatefulSet web", image)
}

pub fn variables(password: &str) -> Value {
    object("v1 Secret web", json!({"data": {"password": password}}))
}

impl Stage {
    pub fn new(is_project: bool) -> Stage {
        Stage {
            story: Story { entries: Vec::new(), live: BTreeMap::new(), is_project },
            second: 0,
            stamp: None,
        }
    }

    fn record(&mut self, client: &str, action: Action, object: &Value) {
        self.second += 1;
        let stamp = self.stamp.clone();
        self.story.entries.push(Entry { client: client.into(), stamp, ..entry(self.second, action, object) });
    }

    pub fn write(&mut self, client: &str, object: &Value) {
        let mut object = object.clone();
        match self.story.live.get(&Id::of(&object)).cloned() {
            Some(live) => {
                object["metadata"]["uid"] = live["metadata"]["uid"].clone();
                if live != object {
                    self.record(client, Action::Changed, &live);
                }
            }
            None => {
                object["metadata"]["uid"] = self.second.to_string().into();
                self.record(client, Action::Created, &object);
            }
        }
        self.story.live.insert(Id::of(&object), object);
    }

    pub fn delete(&mut self, client: &str, object: &Value) {
        let live = self.story.live.remove(&Id::of(object)).unwrap();
        self.record(client, Action::Deleted, &live);
    }

    fn begin(&mut self, client: &str) {
        self.second += 60;
        let settings = json!({"origin": "/blog/compose.yaml"}).to_string();
        let annotations = json!({LAST_COMMAND: self.second.to_string(), SETTINGS: settings});
        self.write(client, &object("v1 Namespace shop", json!({"metadata": {"annotations": annotations}})));

        let change =
            FieldChange { path: format!("metadata.annotations[{LAST_COMMAND}]"), before: None, after: None };
        self.story.entries.last_mut().unwrap().changes.push(change);
    }

    /// It waits for an hour between its writes.
    pub fn up(&mut self, objects: &[Value]) {
        self.begin(FIELD_MANAGER);
        for live in self.story.live.clone().values().filter(|live| !matches!(kind(live), NAMESPACE | CLAIM)) {
            if kind(live) == JOB || objects.iter().all(|object| Id::of(object) != Id::of(live)) {
                self.delete("isopod", live);
            }
        }
        for object in objects {
            self.second += 3600;
            self.write(FIELD_MANAGER, object);
        }
    }

    /// After each deletion, it waits for a minute and notes something in the namespace.
    pub fn down(&mut self) {
        self.begin("isopod");
        let live = self.story.live.clone();
        let namespace = live.values().find(|live| kind(live) == NAMESPACE).unwrap();

        for object in live.values().rev().filter(|live| !matches!(kind(live), NAMESPACE | CLAIM)) {
            self.delete("isopod", object);
            self.second += 60;
            self.record("isopod", Action::Changed, namespace);
        }
    }

    /// A write of `isopod update`, which sets one of its annotations.
    pub fn update(&mut self, image: &str, annotation: &str) {
        let mut workload = web(image);
        workload["metadata"]["annotations"][annotation] = image.into();
        self.write(UPDATE_CLIENT, &workload);

        let path = format!("metadata.annotations[{annotation}]");
        let change = FieldChange { path, before: None, after: Some(image.into()) };
        self.story.entries.last_mut().unwrap().changes.push(change);
    }

    fn steps(&self) -> Steps {
        let mut story = self.story.clone();
        crate::upgrade_from_0_7::stamp_writes(&mut story.entries, &[]);

        let position = story.last_change().unwrap();
        story.steps(position, story.entries[position].time, None)
    }

    fn plan(&self) -> Vec<String> {
        let Steps { removals, creations, reverts, added, .. } = self.steps();
        let changed = reverts.iter().filter(|revert| !revert.changes().is_empty());

        let mut lines: Vec<String> =
            removals.iter().map(|object| format!("remove {}", Id::of(object))).collect();
        lines.extend(creations.iter().map(|object| format!("create {}", Id::of(object))));
        lines.extend(changed.map(|revert| format!("revert {}", Id::of(&revert.live))));
        lines.extend(added.iter().map(|id| format!("keep {id}")));
        lines
    }

    fn image_after_undo(&self) -> Value {
        let outcome = self.steps().outcome;
        let web = outcome.iter().find(|object| kind(object).1 == "StatefulSet").unwrap();
        web["spec"]["template"]["spec"]["containers"][0]["image"].clone()
    }

    fn warning(&self) -> String {
        project::file_warning(&self.story, self.story.last_change().unwrap(), &self.steps())
            .unwrap_or_default()
    }
}

#[test]
fn one_up_is_one_change_and_its_undo_removes_no_volume() {
    let mut stage = Stage::new(true);
    stage.up(&[variables("a"), web("app@1"), service("apps/v1 Deployment cache", "cache@1")]);
    let added = [
        object("v1 PersistentVolumeClaim index", json!({})),
        service("apps/v1 Deployment search", "search@1"),
    ];
    stage.up(&[&[variables("b"), web("app@2")][..], &added].concat());

    let expected = [
        "remove deployment/search",
        "create deployment/cache",
        "revert secret/web",
        "revert statefulset/web",
        "keep persistentvolumeclaim/index",
    ];
    assert_eq!(stage.plan(), expected);
}

#[test]
fn an_interrupted_undo_continues_and_a_repeated_one_does_nothing() {
    let mut stage = Stage::new(true);
    stage.up(&[variables("a"), web("app@1")]);
    stage.up(&[variables("b"), web("app@2"), service("apps/v1 Deployment search", "search@1")]);

    stage.delete(UNDO_MANAGER, &service("apps/v1 Deployment search", ""));
    stage.write(UNDO_MANAGER, &variables("a"));
    assert_eq!(stage.plan(), ["revert statefulset/web"]);
    assert!(!stage.story.is_reversal(&stage.steps()));

    let reverted = stage.steps().reverts[0].desired();
    assert_eq!(annotation(&reverted, TAGGED_IMAGE), Some("app@2"));
    stage.write(UNDO_MANAGER, &reverted);
    assert!(stage.plan().is_empty());

    // The next plain `up` keeps the image.
    stage.up(&[variables("a"), reverted]);
    assert!(stage.plan().is_empty());
}

#[test]
fn a_plain_undo_does_not_undo_one_that_went_further() {
    let mut stage = Stage::new(true);
    ["app@1", "app@2", "app@3"].into_iter().for_each(|image| stage.up(&[web(image)]));
    stage.write(UNDO_MANAGER, &web("app@1"));

    assert!(stage.story.is_reversal(&stage.steps()));
}

#[test]
fn attempts_to_repair_an_update_do_not_hide_it() {
    let job = service("batch/v1 Job migrate", "tool@1");
    let mut stage = Stage::new(true);
    stage.up(&[job.clone(), web("app@1")]);
    stage.up(&[job.clone(), web("app@2")]);

    let mut restarted = web("app@2");
    restarted["spec"]["template"]["metadata"]["annotations"] =
        json!({"kubectl.kubernetes.io/restartedAt": "now"});
    stage.second += 60;
    stage.write("isopod", &restarted);
    stage.up(&[job.clone(), restarted]);
    stage.down();
    stage.up(&[job, web("app@2")]);

    assert_eq!(stage.plan(), ["revert statefulset/web"]);
    assert_eq!(stage.image_after_undo(), "app@1");
}

#[test]
fn a_project_that_was_down_or_stopped_for_its_update_returns_running() {
    let mut stopped = web("app@1");
    stopped["spec"]["replicas"] = 0.into();
    stopped["metadata"]["annotations"][STOPPED] = "1".into();

    for is_down in [true, false] {
        let mut stage = Stage::new(true);
        stage.up(&[web("app@1")]);
        if is_down {
            stage.down();
        } else {
            stage.write("isopod", &stopped);
        }
        stage.up(&[web("app@2")]);

        assert_eq!(stage.image_after_undo(), "app@1");
        assert_eq!(stage.steps().reverts[0].desired()["spec"]["replicas"], 1);
    }
}

#[test]
fn a_down_returns_whole_however_slow_it_was_and_even_after_another() {
    for deletes_volume_later in [false, true] {
        let claim = object("v1 PersistentVolumeClaim data", json!({}));
        let mut stage = Stage::new(true);
        stage.up(&[
            claim.clone(),
            variables("a"),
            web("app@1"),
            service("apps/v1 Deployment cache", "cache@1"),
        ]);
        stage.down();
        if deletes_volume_later {
            stage.begin("isopod");
        }
        stage.delete("isopod", &claim);

        let expected = ["persistentvolumeclaim/data", "secret/web", "deployment/cache", "statefulset/web"];
        assert_eq!(stage.plan(), expected.map(|id| format!("create {id}")));
    }
}

/// The object with an annotation that a user has added.
fn protected(mut object: Value) -> Value {
    let fields = json!({"f:metadata": {"f:annotations": {"f:auth": {}}}});
    object["metadata"]["annotations"]["auth"] = "basic".into();
    object["metadata"]["managedFields"] = json!([{"manager": "kubectl-annotate", "fieldsV1": fields}]);
    object
}

#[test]
fn the_undo_of_a_project_keeps_what_a_user_has_added_since() {
    let mut stage = Stage::new(true);
    stage.up(&[web("app@1")]);
    let position = stage.story.entries.len();
    stage.up(&[web("app@2")]);
    stage.write("kubectl-annotate", &protected(web("app@2")));
    assert!(stage.plan().is_empty() && stage.steps().kept.len() == 1);

    let steps = stage.story.steps(position, stage.story.entries[position].time, None);
    let earlier = &steps.reverts[0].earlier;
    assert_eq!(earlier["spec"], web("app@1")["spec"]);
    assert_eq!(application::additions::of(earlier).len(), 1);
}

#[test]
fn a_site_is_removed_only_if_its_predecessor_has_its_additions() {
    let site = |host: &str| object(&format!("networking.k8s.io/v1 Ingress {host}"), json!({}));

    for (predecessor, lost) in
        [(site("a"), "\n  ingress/b: metadata.annotations.auth"), (protected(site("a")), "")]
    {
        let mut stage = Stage::new(true);
        stage.up(&[web("app@1"), predecessor]);
        stage.up(&[web("app@1"), protected(site("b"))]);

        assert_eq!(additions::describe(&stage.steps().lost), lost);
    }
}

#[test]
fn a_down_that_only_stops_a_service_is_undone_like_any_other() {
    let mut stopped = protected(web("app@1"));
    stopped["spec"]["replicas"] = 0.into();
    stopped["metadata"]["annotations"][STOPPED] = "1".into();

    let mut stage = Stage::new(true);
    stage.up(&[protected(web("app@1")), variables("a")]);
    stage.begin("isopod");
    stage.write("isopod", &stopped);
    assert_eq!(stage.plan(), ["revert statefulset/web"]);

    stage.delete("isopod", &variables("a"));
    stage.up(&[protected(web("app@2")), variables("a")]);
    assert_eq!(stage.plan(), ["revert statefulset/web"]);
    assert_eq!(stage.steps().reverts[0].desired()["spec"], web("app@1")["spec"]);
}

#[test]
fn a_late_patch_belongs_to_its_up_unless_it_refreshes_a_file() {
    let mut stopped = web("app@1");
    stopped["spec"]["replicas"] = 0.into();
    stopped["metadata"]["annotations"][STOPPED] = "1".into();

    let mut stage = Stage::new(true);
    stage.up(&[variables("a"), web("app@1")]);
    stage.up(&[variables("b"), web("app@1")]);
    stage.second += 60;
    stage.write("isopod", &stopped);
    stage.write(FIELD_MANAGER, &web("app@2"));
    assert_eq!(stage.plan(), ["revert secret/web", "revert statefulset/web"]);

    stage.write("isopod", &variables("c"));
    assert_eq!(stage.plan(), ["revert secret/web"]);
}

#[test]
fn an_update_without_a_stamp_ends_with_its_undo_and_not_after_a_pause() {
    for (pause, image, annotation, expected, is_undone) in [
        (60, "app@3", UPDATE_BACKUP, "app@2", false),
        (60, "app@1", FAILED_IMAGES, "app@1", true),
        (3600, "app@1", FAILED_IMAGES, "app@1", true),
    ] {
        let mut stage = Stage::new(true);
        stage.up(&[web("app@1")]);
        stage.update("app@2", UPDATE_BACKUP);
        stage.second += pause;
        stage.update(image, annotation);

        assert_eq!(stage.image_after_undo(), expected, "{pause} {annotation}");
        assert_eq!(stage.plan().is_empty(), is_undone, "{pause} {annotation}");
    }
}

#[test]
fn the_writes_of_one_stamp_are_one_change_whatever_their_pauses() {
    for (second_id, pause, expected) in [("first", 86_400, "app@1"), ("second", 0, "app@2")] {
        let mut stage = Stage::new(true);
        stage.up(&[web("app@1")]);
        stage.stamp = Stamp::parse("first");
        stage.write(UPDATE_CLIENT, &web("app@2"));
        stage.second += pause;
        stage.stamp = Stamp::parse(second_id);
        stage.write(UPDATE_CLIENT, &web("app@3"));

        assert_eq!(stage.image_after_undo(), expected);
    }
}

#[test]
fn the_records_of_an_update_are_no_edit_and_their_loss_is_no_change() {
    for is_down in [false, true] {
        let mut stage = Stage::new(true);
        stage.up(&[web("app@1")]);
        stage.update("app@2", UPDATE_BACKUP);

        let mut kept = stage.story.live[&Id::of(&web(""))].clone();
        kept["metadata"]["annotations"][REVISION_IMAGE] = "app@1 1".into();
        if is_down {
            stage.down();
            kept = web("app@2");
        }
        stage.up(&[kept]);

        assert_eq!(stage.image_after_undo(), "app@1");
        assert_eq!(stage.warning(), "");
    }
}

#[test]
fn a_replaced_job_returns_and_knows_the_tag_of_the_undone_up() {
    let mut stage = Stage::new(true);
    stage.up(&[service("batch/v1 Job migrate", "app@1")]);
    stage.up(&[service("batch/v1 Job migrate", "app@2")]);
    assert_eq!(stage.plan(), ["remove job/migrate", "create job/migrate"]);

    stage.delete(UNDO_MANAGER, &service("batch/v1 Job migrate", ""));
    assert_eq!(annotation(&stage.steps().creations[0], TAGGED_IMAGE), Some("app@2"));
}

#[test]
fn a_change_by_another_tool_after_an_up_is_undone_alone() {
    for client in [UPDATE_CLIENT, "kubectl-set"] {
        let mut stage = Stage::new(true);
        stage.up(&[web("app@1")]);
        stage.up(&[web("app@2")]);
        stage.write(client, &web("app@3"));

        assert_eq!(stage.image_after_undo(), "app@2");
    }
}

#[test]
fn the_undo_says_if_the_file_has_the_change() {
    for (update, expected) in [
        ([variables("a"), web("app:1@2")], ""),
        ([variables("a"), web("app:2@2")], "the last up found app:2 for web in /blog/compose.yaml"),
        ([variables("b"), web("app:1@1")], "undo does not edit /blog/compose.yaml or its variables"),
    ] {
        let mut stage = Stage::new(true);
        stage.up(&[variables("a"), web("app:1@1")]);
        stage.up(&update);

        assert_eq!(stage.warning().split(". ").next(), Some(expected));
    }
}

#[test]
fn the_objects_of_one_apply_return_together_and_none_is_removed() {
    let mut stage = Stage::new(false);
    for version in ["1", "2", "3"] {
        stage.write("kubectl", &variables(version));
        stage.write("kubectl", &web(version));
    }
    stage.write("kubectl", &object("v1 Service web", json!({})));

    assert_eq!(stage.plan(), ["revert secret/web", "revert statefulset/web", "keep service/web"]);
    assert_eq!(stage.image_after_undo(), "2");
    assert_eq!(stage.story.entries[stage.story.last_change().unwrap()].time, at(5));
}

#[test]
fn an_apply_that_closely_follows_another_keeps_its_first_writes() {
    let mut stage = Stage::new(false);
    stage.write("kubectl", &variables("1"));
    stage.write("kubectl", &web("1"));
    stage.second += 60;
    stage.write("kubectl", &web("2"));

    stage.second += 5;
    stage.write("kubectl", &variables("3"));
    stage.write("kubectl", &web("3"));

    assert_eq!(stage.plan(), ["revert secret/web", "revert statefulset/web"]);
    assert_eq!(stage.image_after_undo(), "2");
}
