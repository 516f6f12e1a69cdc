use history::{ChangeKind, ChangeState, Stamp};
use jiff::SignedDuration;
use journal::{Place, ReplacedBackup, Scope};
use recovery::writes::UNDO_MANAGER;

use super::*;
use crate::images::UPDATE_BACKUP;
use crate::project_in;
use crate::story::tests::{Stage, service, variables, web};
use crate::testing::at;

#[derive(Clone, Copy, Default, serde::Serialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    Restore,
    #[serde(rename = "wayBack")]
    Undo,
    Move,
    #[default]
    Step,
}

/// An entry or a step, as the journal stores it.
#[derive(Clone, Default, serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    id: String,
    kind: Kind,
    part_of: Option<String>,
    began: Option<Timestamp>,
    time: Timestamp,
    scopes: BTreeSet<Scope>,
    subjects: BTreeSet<String>,
    source: Option<String>,
    #[serde(rename = "takesBack")]
    undoes: Option<String>,
    update: Option<serde_json::Value>,
    places: Vec<Place>,
    backup: Option<ReplacedBackup>,
    values: Vec<journal::ReplacedValues>,
    is_open: bool,
    is_cancelled: bool,
    has_changed: bool,
    has_failed: bool,
}

fn journal_of(records: &[Record]) -> Journal {
    journal::testing::journal(
        records.iter().map(|record| (record.id.clone(), serde_json::json!(record))).collect(),
    )
}

/// A Compose project whose first `up` has run, and the journal.
struct Project {
    stage: Stage,
    records: Vec<Record>,
}

impl Project {
    fn new() -> Project {
        let mut stage = Stage::new(true);
        stage.up(&[variables("a"), web("app@1")]);
        Project { stage, records: Vec::new() }
    }

    /// Returns the ID of the change.
    fn up(&mut self, objects: &[serde_json::Value]) -> String {
        self.stage.up(objects);
        self.changes().shown().pop().unwrap().id
    }

    /// Adds an entry that is open while `work` runs, and stamps the writes of `work`.
    fn entry(&mut self, id: &str, record: Record, work: impl FnOnce(&mut Stage)) {
        self.stage.second += 60;
        let began = Some(at(self.stage.second));
        id.clone_into(&mut self.stage.stamp.get_or_insert_default().id);
        work(&mut self.stage);
        self.stage.stamp = None;

        let scopes = [project_in("shop").scope()].into();
        self.records.push(Record { id: id.into(), began, time: at(self.stage.second), scopes, ..record });
    }

    fn restore(&mut self, id: &str) {
        self.entry(id, files(Kind::Restore, "data"), |_| {});
    }

    fn undo(&mut self, id: &str, target: &str, work: impl FnOnce(&mut Stage)) {
        let changes = self.stamped_changes();
        self.begin_undo(changes.items[changes.find(target).unwrap()].change.time);
        self.entry(id, Record { kind: Kind::Undo, undoes: Some(target.into()), ..Record::default() }, work);
    }

    /// An update whose backup, `before-ID`, takes a minute.
    fn update(&mut self, id: &str, old: &str, new: &str) {
        let mut record = Record { source: Some(format!("before-{id}")), ..held_update("shop") };
        record.update.as_mut().unwrap()["changes"] = serde_json::json!([{"kind": "StatefulSet", "name": "web", "container": "a", "old": old, "new": new}]);

        self.entry(id, record, |stage| {
            stage.second += 60;
            stage.update(new, UPDATE_BACKUP);
        });
    }

    /// An undo to a time, which brings back these objects.
    fn undo_to(&mut self, id: &str, second: i64, objects: &[serde_json::Value]) {
        self.begin_undo(at(second) + SignedDuration::from_millis(1));
        self.entry(id, Record { kind: Kind::Undo, ..Record::default() }, |stage| {
            objects.iter().for_each(|object| stage.write(UNDO_MANAGER, object));
        });
    }

    fn begin_undo(&mut self, since: Timestamp) {
        self.stage.stamp = Some(Stamp { undoes_since: Some(since), ..Stamp::default() });
    }

    /// An undo of a user who may not write the journal. It takes no time.
    fn undo_without_entry(&mut self, second: i64, object: &serde_json::Value) {
        let id = format!("undo-{}", self.stage.second);
        self.stage.stamp = Some(Stamp { id, undoes_since: Some(at(second)) });
        self.stage.write(UNDO_MANAGER, object);
        self.stage.stamp = None;
    }

    fn states(&self) -> Vec<ChangeState> {
        self.stamped_changes().shown().iter().map(|change| change.state).collect()
    }

    fn edit(&mut self, object: &serde_json::Value) {
        self.stage.second += 3600;
        self.stage.write("kubectl", object);
    }

    fn changes_of(&self, story: Story) -> Changes {
        Changes::new(story, at(0), &journal_of(&self.records), Some(&project_in("shop")), &Labels::default())
    }

    fn stamped_changes(&self) -> Changes {
        self.changes_of(self.stage.story.clone())
    }

    /// Also asserts that the list is the same if all stamps, or every second one, are missing, as they are during the
    /// upgrade from 0.7.0.
    fn changes(&self) -> Changes {
        for step in [1, 2] {
            let mut story = self.stage.story.clone();
            story.entries.iter_mut().step_by(step).for_each(|write| write.stamp = None);
            assert_eq!(self.changes_of(story).shown(), self.stamped_changes().shown(), "without stamps");
        }
        self.stamped_changes()
    }

    fn last(&self) -> String {
        word(self.changes().choose_last())
    }

    fn named(&self, id: &str) -> String {
        self.changes().choose_named(id).map_or("unknown".into(), word)
    }
}

fn files(kind: Kind, key: &str) -> Record {
    let place =
        Place { key: key.into(), label: format!("shop/{key}"), is_finished: true, ..Place::default() };
    let backup = Some(ReplacedBackup { namespace: "shop".into(), ..ReplacedBackup::default() });
    Record { kind, places: vec![place], backup, has_changed: true, ..Record::default() }
}

fn word(choice: Choice) -> String {
    match choice {
        Choice::Objects(None) => "objects".into(),
        Choice::Objects(Some(Reversal { id, only, may_overwrite_undo, .. })) => {
            let only = only.iter().flatten().map(|id| format!(" only {id}")).collect::<String>();
            format!("{} {id}{only}", if may_overwrite_undo { "revert" } else { "complete" })
        }
        Choice::Files { steps, .. } => {
            format!("files {}", steps.iter().map(|step| step.id.as_str()).collect::<Vec<_>>().join(" "))
        }
        Choice::UnfinishedUpdate => "update".into(),
        Choice::Nothing(_) => "nothing".into(),
        Choice::Refuse(_) => "refuse".into(),
    }
}

#[test]
fn the_list_has_each_command_once_and_an_entry_owns_its_writes() {
    let mut project = Project::new();
    let update = Record {
        update: Some(serde_json::json!({"namespace": "shop", "application": "shop"})),
        source: Some("b1".into()),
        ..Record::default()
    };
    project.entry("update", update, |stage| stage.update("app@2", UPDATE_BACKUP));
    project
        .entry("restore", files(Kind::Restore, "data"), |stage| stage.write(UNDO_MANAGER, &variables("b")));
    project.entry("back", Record { undoes: Some("restore".into()), ..files(Kind::Undo, "data") }, |stage| {
        stage.write(UNDO_MANAGER, &variables("a"))
    });

    let shown = project.changes().shown();
    let rows: Vec<_> = shown.iter().map(|change| (change.kind, change.state, &*change.summary)).collect();
    let expected = [
        (ChangeKind::Objects, ChangeState::Done, "created secret/web, created statefulset/web"),
        (ChangeKind::Update, ChangeState::Done, "update that changed statefulset/web"),
        (ChangeKind::Restore, ChangeState::Undone, "restore of shop/data"),
        (ChangeKind::Undo, ChangeState::Done, "undo of restore"),
    ];
    assert_eq!(rows, expected);
    assert_eq!(shown[0].undo_command, None);
    assert_eq!(shown[1].undo_command.as_deref(), Some("isopod undo -n shop shop --change update"));

    let Some(Choice::Objects(Some(reversal))) = project.changes().choose_named("update") else { panic!() };
    assert_eq!(reversal.kind, ChangeKind::Update);
}

#[test]
fn a_restore_of_only_values_has_an_undo_command() {
    let mut project = Project::new();
    let replaced = journal::ReplacedValues {
        kind: "Secret".into(),
        namespace: "shop".into(),
        name: "web".into(),
        copy: "web-replaced-1".into(),
    };
    let restore =
        Record { kind: Kind::Restore, values: vec![replaced], has_changed: true, ..Record::default() };
    project.entry("restore", restore, |stage| stage.write(UNDO_MANAGER, &variables("b")));

    let undo_command = project.changes().shown().pop().unwrap().undo_command;
    assert_eq!(undo_command.as_deref(), Some("isopod undo -n shop shop --change restore"));
}

#[test]
fn an_undo_after_a_cancelled_restore_undoes_nothing_earlier() {
    let mut project = Project::new();
    project.restore("first");
    assert_eq!(project.last(), "files first");

    project.entry(
        "second",
        Record { is_cancelled: true, has_changed: false, ..files(Kind::Restore, "data") },
        |_| {},
    );
    assert_eq!(
        [project.last(), project.named("second"), project.named("first")],
        ["nothing", "nothing", "files first"]
    );
}

#[test]
fn a_cancelled_undo_is_repeated_only_if_it_was_of_the_last_change() {
    for (target, expected) in [("second", "files second"), ("first", "nothing")] {
        let mut project = Project::new();
        project.restore("first");
        project.restore("second");
        project.undo("back", target, |_| {});
        project.records[2].is_cancelled = true;

        assert_eq!(project.last(), expected);
    }
}

#[test]
fn an_undo_after_later_changes_reverts_only_its_own_objects_or_refuses() {
    let mut project = Project::new();
    let image = project.up(&[variables("a"), web("app@2")]);
    let tool = service("apps/v1 Deployment tool", "tool@1");
    project.up(&[variables("a"), web("app@2"), tool.clone()]);
    assert_eq!(project.named(&image), format!("revert {image} only statefulset/web"));

    let next = project.up(&[variables("a"), web("app@3"), tool]);
    let Some(Choice::Refuse(reason)) = project.changes().choose_named(&image) else { panic!() };
    assert!(reason.contains(&format!("first, run: isopod undo -n shop shop --change {next}\n")), "{reason}");

    project.undo("back", &next, |stage| stage.write(UNDO_MANAGER, &web("app@2")));
    assert_eq!(project.named(&image), format!("revert {image} only statefulset/web"));
}

#[test]
fn an_undo_that_is_pasted_again_leaves_a_later_change_to_the_same_state_alone() {
    for has_entry in [true, false] {
        let mut project = Project::new();
        let first = project.up(&[variables("a"), web("app@2")]);
        project.undo("back", &first, |stage| stage.write(UNDO_MANAGER, &web("app@1")));
        project.records.retain(|_| has_entry);
        assert_eq!(project.last(), format!("complete {first}"));

        project.up(&[variables("a"), web("app@2")]);
        assert_eq!(project.named(&first), "nothing");
    }
}

#[test]
fn an_undo_can_be_undone_by_its_name() {
    let mut project = Project::new();
    let change = project.up(&[variables("a"), web("app@2")]);
    project.undo("back", &change, |stage| stage.write(UNDO_MANAGER, &web("app@1")));
    assert_eq!(project.named("back"), "revert back");

    project.undo("forth", "back", |stage| stage.write(UNDO_MANAGER, &web("app@2")));
    assert_eq!(
        [project.last(), project.named(&change)],
        ["complete back".to_owned(), format!("revert {change}")]
    );
}

#[test]
fn an_undo_leaves_the_undo_of_another_change_in_effect() {
    for has_entry in [true, false] {
        let mut project = Project::new();
        let password = project.up(&[variables("b"), web("app@1")]);
        let image = project.up(&[variables("b"), web("app@2")]);
        project.undo("back", &password, |stage| stage.write(UNDO_MANAGER, &variables("a")));
        project.records.retain(|_| has_entry);

        assert_eq!(project.named(&image), format!("revert {image} only statefulset/web"));
    }
}

#[test]
fn a_failed_undo_leaves_its_change_in_effect_and_can_be_repeated() {
    for is_half_done in [false, true] {
        let mut project = Project::new();
        let change = project.up(&[variables("b"), web("app@2")]);
        project.undo("back", &change, |stage| {
            stage.write(UNDO_MANAGER, &variables(if is_half_done { "a" } else { "b" }));
        });
        project.records[0].has_failed = true;

        let shown = project.changes().shown();
        assert_eq!([shown[1].state, shown[2].state], [ChangeState::Done, ChangeState::Failed]);
        assert!(shown[1].undo_command.is_some());
        assert_eq!(project.last(), format!("revert {change}"));
    }
}

fn held_update(application: &str) -> Record {
    let summary = serde_json::json!({"namespace": "shop", "application": application, "outcome": "held"});
    Record { update: Some(summary), ..Record::default() }
}

#[test]
fn an_update_owns_the_unstamped_writes_of_its_wrapped_command_and_no_later_ones() {
    let mut project = Project::new();
    let last_revision = |stage: &Stage| stage.story.entries.last().unwrap().revision;
    let after = last_revision(&project.stage);

    project.entry("wrapped", held_update("shop"), |stage| {
        stage.stamp = None;
        stage.write("helm", &variables("b"));
        stage.second += 60;
        stage.write("helm", &web("app@2"));
    });
    let run = serde_json::json!({"after": after, "until": last_revision(&project.stage)});
    project.records[0].update.as_mut().unwrap()["wrappedRun"] = run;
    project.stage.write("kubectl-edit", &variables("c"));

    let changes = project.stamped_changes().shown();
    let [_, update, edit] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!((&*update.id, update.revisions.len()), ("wrapped", 2));
    assert_eq!((edit.kind, edit.revisions.len()), (ChangeKind::Objects, 1));

    project.entry("idle", held_update("shop"), |_| {});
    let end = last_revision(&project.stage);
    project.records[1].update.as_mut().unwrap()["wrappedRun"] =
        serde_json::json!({"after": end, "until": end});
    assert!(project.stamped_changes().is_last(&edit.id), "an update without writes hides no change");
}

#[test]
fn an_entry_of_another_application_gets_none_of_the_writes() {
    let mut project = Project::new();
    project.entry("own", held_update("shop"), |stage| stage.update("app@2", UPDATE_BACKUP));
    project.records.push(Record {
        id: "other".into(),
        began: Some(at(project.stage.second)),
        is_open: true,
        scopes: [Scope::Application { namespace: "shop".into(), name: "wiki".into() }].into(),
        ..held_update("wiki")
    });

    assert_eq!([project.named("own"), project.named("other")], ["revert own", "unknown"]);
}

#[test]
fn the_undo_of_an_update_that_held_fails_if_its_writes_are_not_found() {
    let mut project = Project::new();
    project.entry("update", held_update("shop"), |_| {});
    assert_eq!(project.named("update"), "refuse");
}

#[test]
fn an_id_means_the_same_change_or_none_when_older_changes_expire() {
    let mut project = Project::new();
    let [older, newer] = ["app@2", "app@3"].map(|image| project.up(&[variables("a"), web(image)]));

    project.stage.story.entries.retain(|entry| entry.revision >= newer.parse().unwrap());
    assert_eq!(
        [project.named(&older), project.named(&newer)],
        ["unknown".to_owned(), format!("revert {newer}")]
    );
}

#[test]
fn the_steps_of_a_restore_go_back_together_and_each_only_once() {
    let mut project = Project::new();
    project.entry("restore", Record { kind: Kind::Restore, ..Record::default() }, |_| {});
    for key in ["a", "b"] {
        project.records.push(Record {
            id: key.into(),
            part_of: Some("restore".into()),
            ..files(Kind::Restore, key)
        });
    }
    assert_eq!(project.named("restore"), "files b a");

    project.entry("back-b", Record { undoes: Some("b".into()), ..files(Kind::Undo, "b") }, |_| {});
    assert_eq!(project.last(), "files a");

    project.entry("back-a", Record { undoes: Some("a".into()), ..files(Kind::Undo, "a") }, |_| {});
    assert_eq!([project.last(), project.named("restore")], ["nothing", "nothing"]);
}

#[test]
fn unfinished_work_goes_back_first_and_a_move_never_does() {
    let mut project = Project::new();
    project.entry("move", files(Kind::Move, "data"), |_| {});
    assert_eq!(project.last(), "refuse");

    project.entry(
        "update",
        Record {
            update: Some(serde_json::json!({"namespace": "shop", "application": "shop"})),
            is_open: true,
            ..Record::default()
        },
        |_| {},
    );
    project.up(&[variables("b"), web("app@1")]);
    assert_eq!(project.last(), "update");
}

#[test]
fn an_interrupted_undo_of_files_is_continued_and_a_finished_one_is_not_redone() {
    let mut records = [
        Record { id: "replaced-1".into(), ..files(Kind::Restore, "a") },
        Record { id: "replaced-2".into(), undoes: Some("replaced-1".into()), ..files(Kind::Undo, "a") },
    ];
    let last = |records: &[Record]| {
        word(
            Changes::new(Story::default(), at(0), &journal_of(records), None, &Labels::default())
                .choose_last(),
        )
    };
    assert_eq!([last(&records), last(&records[1..])], ["nothing", "nothing"]);

    records[1].places[0].is_finished = false;
    assert_eq!(last(&records), "files replaced-1");
}

#[test]
fn a_restore_and_its_undo_are_changes_of_the_named_application_even_with_only_the_files_of_its_database() {
    let mut project = Project::new();
    let subjects = [project_in("shop").subject()].into();
    project.entry("restore", Record { kind: Kind::Restore, subjects, ..Record::default() }, |_| {});
    project.records.push(Record {
        id: "step".into(),
        part_of: Some("restore".into()),
        ..files(Kind::Restore, "db")
    });
    project.entry("back", Record { undoes: Some("restore".into()), ..files(Kind::Undo, "db") }, |_| {});
    for record in &mut project.records {
        record.scopes = [Scope::Application { namespace: "shop".into(), name: "db".into() }].into();
        record.backup.iter_mut().for_each(|backup| backup.namespace = "other".into());
    }
    assert_eq!([project.named("restore"), project.named("back")], ["nothing", "files back"]);

    project.records.pop();
    assert_eq!(project.last(), "files step");
}

#[test]
fn undoing_the_undo_of_an_update_offers_the_data_that_it_has_replaced() {
    let mut project = Project::new();
    project.entry("update", held_update("shop"), |stage| stage.update("app@2", UPDATE_BACKUP));
    project.undo("back", "update", |stage| stage.write(UNDO_MANAGER, &web("app@1")));
    let mut step = Record { id: "step".into(), part_of: Some("back".into()), ..files(Kind::Step, "data") };
    step.source = Some("before-update".into());
    step.backup.as_mut().unwrap().name = "replaced".into();
    project.records.push(step);

    let saved = downgrade::SavedData::of(&journal_of(&project.records), &project_in("shop"));
    assert_eq!(
        saved.last().map(|saved| (saved.name.as_str(), saved.change.as_str())),
        Some(("replaced", "back"))
    );

    project.undo("forth", "back", |stage| stage.write(UNDO_MANAGER, &web("app@2")));
    let journal = journal_of(&project.records);
    assert!(!journal.is_undone(journal.step("step").unwrap()), "the files stay in the trash");
}

#[test]
fn an_undo_to_a_time_undoes_all_changes_since() {
    let mut project = Project::new();
    let before = at(project.stage.second);
    for (id, image) in [("first", "app@2"), ("second", "app@3")] {
        let update = Record { source: Some(format!("before-{id}")), ..held_update("shop") };
        project.entry(id, update, |stage| stage.update(image, UPDATE_BACKUP));
    }

    project.undo_to("back", before.as_second(), &[web("app@1")]);

    let states: Vec<ChangeState> = project.changes().shown().iter().map(|change| change.state).collect();
    assert_eq!(states, [ChangeState::Done, ChangeState::Undone, ChangeState::Undone, ChangeState::Done]);
}

#[test]
fn an_undo_to_a_time_undoes_the_updates_before_an_edit_of_another_object() {
    let mut project = Project::new();
    let before = project.stage.second;
    project.update("first", "app@1", "app@2");
    project.update("second", "app@2", "app@3");
    project.edit(&variables("b"));
    project.undo_to("back", before, &[variables("a"), web("app@1")]);

    let states: Vec<ChangeState> = project.changes().shown().iter().map(|change| change.state).collect();
    assert_eq!(states[1..4], [ChangeState::Undone; 3]);
    assert!(project.named("second").starts_with("complete"));
}

#[test]
fn an_undo_to_a_time_does_not_undo_earlier_changes_that_began_in_the_same_state() {
    let mut project = Project::new();
    for password in ["b", "a", "b"] {
        project.edit(&variables(password));
    }
    project.undo_to("back", project.stage.second - 1, &[variables("a")]);

    let states: Vec<ChangeState> = project.changes().shown().iter().map(|change| change.state).collect();
    assert_eq!(states[1..4], [ChangeState::Done, ChangeState::Done, ChangeState::Undone]);
}

#[test]
fn an_undo_that_brings_back_a_deleted_namespace_does_not_undo_the_creation_of_its_objects() {
    let mut project = Project { stage: Stage::new(false), records: Vec::new() };
    project.stage.write("kubectl", &web("app@1"));
    project.stage.delete("namespace-controller", &web("app@1"));
    project.stage.story.entries.last_mut().unwrap().user =
        "system:serviceaccount:kube-system:namespace-controller".into();

    let undo = Record { kind: Kind::Undo, ..Record::default() };
    project.entry("back", undo, |stage| stage.write(recovery::recreate::MANAGER, &web("app@1")));

    let shown = project.changes().shown();
    assert_eq!(shown[0].state, ChangeState::Done);
    assert_ne!(shown.last().unwrap().undoes.as_ref(), Some(&shown[0].id));
}

#[test]
fn an_update_from_a_machine_with_a_wrong_clock_is_listed_once_and_in_its_place() {
    for error in [-24, 24].map(SignedDuration::from_hours) {
        let mut project = Project::new();
        project.edit(&variables("b"));
        project.update("update", "app@1", "app@2");
        project.edit(&variables("c"));
        let entry = &mut project.records[0];
        (entry.began, entry.time) = (entry.began.map(|began| began + error), entry.time + error);

        let shown = project.stamped_changes().shown();
        assert_eq!((shown.len(), &*shown[2].id, shown[2].revisions.len()), (4, "update", 1));
    }
}

#[test]
fn an_unfinished_entry_does_not_get_the_writes_of_another_undo() {
    let mut project = Project::new();
    project.entry("restore", Record { kind: Kind::Restore, is_open: true, ..Record::default() }, |_| {});
    project.edit(&variables("b"));
    project.undo_without_entry(project.stage.second, &variables("a"));

    let expected = [ChangeState::Done, ChangeState::Unfinished, ChangeState::Undone, ChangeState::Done];
    assert_eq!(project.states(), expected);
}

#[test]
fn undos_without_an_entry_stay_apart_and_can_undo_each_other() {
    let mut project = Project::new();
    project.edit(&variables("b"));
    project.undo_without_entry(project.stage.second, &variables("a"));
    project.undo_without_entry(project.stage.second, &variables("b"));

    assert_eq!(project.states()[1..], [ChangeState::Done, ChangeState::Undone, ChangeState::Done]);
}

#[test]
fn an_undo_to_a_time_names_the_first_change_that_was_still_in_effect() {
    let mut project = Project::new();
    let before = project.stage.second;
    project.update("first", "app@1", "app@2");
    project.undo("back", "first", |stage| stage.write(UNDO_MANAGER, &web("app@1")));
    project.update("second", "app@1", "app@3");
    project.undo_to("to", before, &[web("app@1")]);

    assert_eq!(project.changes().shown().pop().unwrap().undoes.as_deref(), Some("second"));
}

#[test]
fn a_stamp_cannot_name_a_target_that_its_writes_have_not_undone() {
    let mut project = Project::new();
    let before = project.stage.second;
    project
        .entry("restore", files(Kind::Restore, "data"), |stage| stage.write(UNDO_MANAGER, &variables("b")));
    project.update("update", "app@1", "app@2");
    project.stage.second += 60;
    project.undo_without_entry(before, &web("app@3"));
    project.undo_without_entry(before, &variables("a"));

    assert_eq!(project.states(), [ChangeState::Done; 5]);
    assert_eq!(word(project.stamped_changes().choose_last()), "objects");
}

#[test]
fn the_id_of_an_entry_counts_only_in_the_writes_of_those_who_write_the_journal() {
    for (user, expected) in [("admin", "files restore"), ("tenant", "revert")] {
        let mut project = Project::new();
        project.restore("restore");
        project.stage.stamp = Stamp::parse("restore");
        project.edit(&variables("b"));

        let writes = &mut project.stage.story.entries;
        writes.last_mut().unwrap().user = user.into();
        let is_trusted = |user: String| std::future::ready(Ok(user == "admin"));
        drop_forged_stamps(writes, &journal_of(&project.records), is_trusted)
            .now_or_never()
            .unwrap()
            .unwrap();

        assert!(word(project.stamped_changes().choose_last()).starts_with(expected), "{user}");
    }
}

#[test]
fn a_copied_stamp_does_not_join_the_undo_of_another_user() {
    let mut project = Project::new();
    project.stage.stamp = Stamp::parse("undo-1");
    project.stage.write(UNDO_MANAGER, &variables("b"));
    project.stage.write(UNDO_MANAGER, &web("app@2"));
    assert_eq!(project.states().len(), 2);

    project.stage.story.entries.last_mut().unwrap().user = "tenant".into();
    assert_eq!(project.states().len(), 3);
}
