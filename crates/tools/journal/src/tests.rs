use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};

use crate::testing::{entry, journal, records};
use crate::*;

const NO_SCOPES: &BTreeSet<Scope> = &BTreeSet::new();

fn sample(text: &str) -> Value {
    text.parse().unwrap()
}

fn application(name: &str) -> Value {
    json!({"application": {"namespace": "shop", "name": name}})
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(ToString::to_string).collect()
}

fn backup(name: &str) -> Source {
    Source::Backup(name.into())
}

fn restore_of(subjects: &[&str]) -> Entry {
    let work =
        Work::Restore { subjects: names(subjects), backup: None, filled: [].into(), kept_nodes: Vec::new() };
    Entry::new(work, vec!["any".into()], [].into())
}

/// A new step of the entry `part_of`, which holds the path `/new` for each of the places `keys`.
fn step(action: Action, part_of: Option<&str>, keys: &[&str]) -> Step {
    let place = |key: &&str| Place { key: (*key).into(), held: names(&["/new"]), ..Place::default() };
    let step = Step::new(action, vec!["any".into()], keys.iter().map(place).collect());
    Step { id: "new".into(), part_of: part_of.map(Into::into), ..step }
}

fn take_over(journal: &mut Journal, step: &mut Step) -> anyhow::Result<Found> {
    let found = step.inherit(journal)?;
    journal.hand_over(step);
    journal.put_step(step, NO_SCOPES);
    Ok(found)
}

/// A journal whose interrupted restore from `monday` has saved the files of the places `a` and `b`.
fn interrupted(has_changed: bool) -> Journal {
    let places = ["a", "b"].map(|key| json!({"key": key, "held": ["/first"]}));
    journal(
        json!({"first": {"kind": "restore", "source": "monday", "command": ["first"], "hasChanged": has_changed,
        "backup": {"name": "before"}, "places": places}}),
    )
}

#[test]
fn a_stored_restore_keeps_its_undo() {
    let mut stored = sample(include_str!("../released/journal-entry.json"));
    let read = journal(json!({"replaced-1f": stored}));
    let step = read.step("replaced-1f").unwrap();

    assert_eq!(read.entry("replaced-1f").unwrap().state(), State::Done);
    assert_eq!(step.action, Action::Restore(backup("20270101-033000-1a2b")));
    assert_eq!(step.trash_command().unwrap().to_string(), "trash restore replaced-1f");
    stored["began"] = stored["time"].clone();
    assert_eq!(records(&read)["replaced-1f"], stored);
}

#[test]
fn a_stored_unfinished_step_keeps_its_optional_fields() {
    let mut stored = sample(include_str!("../released/unfinished-journal-entry.json"));
    let read = journal(json!({"replaced-2e": stored}));
    let step = read.step("replaced-2e").unwrap();

    assert!(step.awaits_names());
    assert_eq!(step.action, Action::Undo(Source::Trash(vec!["replaced-1f".into()])));
    stored["began"] = stored["time"].clone();
    assert_eq!(records(&read)["replaced-2e"], stored);
}

#[test]
fn each_kind_of_work_is_written_as_it_was_stored() {
    let mut stored = sample(include_str!("../released/journal.json"));
    let read = journal(stored.clone());

    let states: Vec<_> =
        read.entries().map(|entry| (entry.id.as_str(), entry.state(), entry.steps().count())).collect();
    let expected = [
        ("change-1", State::Changing, 1),
        ("change-2", State::Done, 2),
        ("change-3", State::Begun, 1),
        ("change-4", State::Failed, 1),
        ("change-5", State::Cancelled, 0),
        ("replaced-6", State::Done, 1),
    ];
    assert_eq!(states, expected);
    assert!(matches!(&read.entries[0].work, Work::Restore { kept_nodes, .. } if *kept_nodes == ["b"]));
    assert_eq!(read.step("replaced-2a").unwrap().action, Action::ExchangeImages);
    assert_eq!(read.step("replaced-2b").unwrap().action, Action::Fill(backup("before-update")));
    assert_eq!(read.step("replaced-4").unwrap().action, Action::Fill(Source::Trash(vec!["pvc-9".into()])));
    assert!(read.rebinding().is_some());

    stored["replaced-6"]["began"] = stored["replaced-6"]["time"].clone();
    assert_eq!(records(&read), stored);
}

#[test]
fn a_damaged_record_counts_as_unfinished_work_and_keeps_its_steps() {
    for text in ["{", r#"{"kind": "unheard"}"#, r#"{"update": true}"#] {
        let step = json!({"partOf": "change-1"}).to_string();
        let data = [("change-1".into(), text.into()), ("replaced-1".into(), step)].into();
        let read = Journal::stored_in(&ConfigMap { data: Some(data), ..ConfigMap::default() });

        let [entry] = &read.entries[..] else { panic!("{read:?}") };
        assert_eq!((entry.state(), entry.steps().count()), (State::Changing, 2), "{text}");
        assert!(!entry.can_be_closed() && !entry.steps().any(Step::can_be_cancelled), "{text}");
    }
}

#[test]
fn an_interrupted_restore_can_be_undone_before_its_nodes_have_named_the_replaced_files() {
    let mut step = Step { keeps_on_nodes: true, ..step(Action::Unknown, None, &["a"]) };
    let command = |step: &Step| step.trash_command().map(|line| line.to_string());
    assert_eq!(command(&step), None);

    step.action = Action::Restore(backup("monday"));
    assert_eq!(command(&step).unwrap(), "trash restore new");

    step.places[0].kept = Some("pvc-replaced-2_a_b".into());
    step.finish();
    assert_eq!(command(&step).unwrap(), "trash restore pvc-replaced-2");
}

#[test]
fn an_undo_command_names_the_entry_and_its_application_if_it_has_only_one() {
    for (kind, scopes, expected) in [
        ("restore", vec![application("db")], "undo -n shop db --change change-2e"),
        ("restore", vec![application("db"), application("web")], "undo --change change-2e"),
        ("step", vec![application("db")], "trash restore replaced-1f"),
    ] {
        let entry = entry(json!({"change-2e": {"scopes": scopes},
            "replaced-1f": {"kind": kind, "partOf": "change-2e", "source": "monday", "backup": {}}}));
        assert_eq!(entry.undo_command(&entry.steps[0]).unwrap().to_string(), expected);
    }
}

#[test]
fn a_server_closes_an_abandoned_move_only_after_its_steps_and_never_a_restore_that_has_changed() {
    for (kind, has_changed, is_rebinding, expected) in [
        ("move", true, false, true),
        ("move", true, true, false),
        ("restore", true, false, false),
        ("restore", false, false, true),
        ("restore", false, true, false),
    ] {
        let mut journal =
            journal(json!({"entry": {"kind": kind, "isOpen": true, "hasChanged": has_changed}}));
        if is_rebinding {
            journal.put_rebinding(Signed { text: String::new(), signature: String::new() }, Some("entry"));
        }
        assert_eq!(journal.entries[0].can_be_closed(), expected, "{kind} {has_changed} {is_rebinding}");
    }
}

#[test]
fn a_rebinding_outlasts_every_write_of_the_step_that_it_belongs_to() {
    let mut journal = journal(json!({"other": {"isOpen": true}}));
    let mut own = step(Action::Restore(backup("monday")), None, &["a"]);
    journal.put_step(&own, NO_SCOPES);
    journal.put_rebinding(Signed { text: "plan".into(), signature: String::new() }, Some("new"));

    for part_of in [None, Some("other".to_owned())] {
        own.part_of = part_of;
        journal.put_step(&own, NO_SCOPES);
        assert_eq!((journal.rebinding().unwrap().text.as_str(), journal.steps().count()), ("plan", 1));
    }

    journal.remove_rebinding();
    assert_eq!(Vec::from_iter(journal.entries().map(|entry| &entry.id)), ["other"]);
}

#[test]
fn a_closed_entry_is_cancelled_unless_it_or_a_step_has_changed_something() {
    for (has_changed, has_failed, undo_state, undone_state) in [
        (false, false, State::Cancelled, State::Changing),
        (false, true, State::Cancelled, State::Changing),
        (true, true, State::Failed, State::Changing),
        (true, false, State::Done, State::Done),
    ] {
        let mut journal = journal(json!({"undone": {"isOpen": true, "hasChanged": true},
            "undo": {"kind": "wayBack", "isOpen": true, "takesBack": "undone"},
            "step": {"partOf": "undo", "hasChanged": has_changed}}));
        let mut undo = journal.entry("undo").unwrap().clone();
        undo.open(journal.entry("undo"));

        journal.finish(&undo, has_failed);
        let states = ["undo", "undone"].map(|id| journal.entry(id).unwrap().state());
        assert_eq!(states, [undo_state, undone_state], "{has_changed} {has_failed}");
    }
}

#[test]
fn a_stored_entry_is_read_even_if_it_has_every_optional_field() {
    let stored = sample(include_str!("../released/journal-entry-with-scopes.json"));
    let read = journal(json!({"change-2c": stored}));

    assert!(read.rebinding().is_some() && !read.entries[0].is_finished());
}

#[test]
fn giving_up_ends_all_steps_even_of_an_entry_that_is_missing() {
    let step =
        json!({"kind": "restore", "source": "monday", "partOf": "entry", "hasChanged": true, "places": [{}]});

    for (stored, id, expected) in [
        (json!({"entry": {"kind": "restore", "isOpen": true}, "step": step}), "entry", State::Done),
        (json!({"entry": {"kind": "wayBack", "isOpen": true}, "step": step}), "entry", State::Failed),
        (json!({"step": step}), "step", State::Done),
    ] {
        let mut journal = journal(stored);
        journal.give_up(id);
        assert_eq!(journal.entry(id).unwrap().state(), expected, "{journal:?}");
    }
}

#[test]
fn a_step_that_has_changed_something_is_never_cancelled() {
    for has_changed in [false, true] {
        let mut journal = interrupted(has_changed);
        journal.cancel("first");

        let expected = if has_changed { State::Changing } else { State::Cancelled };
        assert_eq!(journal.entries[0].state(), expected);
        assert_eq!(journal.step("first").unwrap().backup.is_some(), has_changed);
    }
}

#[test]
fn a_restore_continues_only_the_entries_whose_work_it_does_in_full() {
    let stored =
        |subjects: &[&str], is_open| json!({"kind": "restore", "subjects": subjects, "isOpen": is_open});
    let journal = journal(json!({
        "1-closed": stored(&["shop/a"], false),
        "2-one": stored(&["shop/a"], true),
        "3-both": stored(&["shop/a", "shop/b"], true),
        "4-move": {"kind": "move", "subjects": ["shop/a"], "isOpen": true},
        "5-update": {"update": {"namespace": "shop", "application": "a"}, "isOpen": true},
        "6-closed-before-its-step": stored(&["the cluster"], false),
        "step": {"partOf": "6-closed-before-its-step", "places": [{}]},
    }));

    for (subjects, expected) in [
        (&["shop/a"][..], &["2-one"][..]),
        (&["shop/a", "shop/b"], &["2-one", "3-both"]),
        (&["shop/b", "the namespace shop"], &[]),
        (&["the cluster"], &["6-closed-before-its-step"]),
    ] {
        let continued = journal.entries().filter(|entry| entry.is_continued_by(&restore_of(subjects)));
        assert_eq!(Vec::from_iter(continued.map(|entry| entry.id.as_str())), expected);
    }
}

#[test]
fn a_move_or_an_undo_is_continued_by_its_subject_and_an_update_by_none() {
    let undo =
        |change: &str, name| json!({"kind": "wayBack", "takesBack": change, "scopes": [application(name)]});
    let moving = |claim: &str| json!({"kind": "move", "subjects": [claim]});
    let update = json!({"update": {"namespace": "shop", "application": "db"}});

    for (mut earlier, mut later, expected) in [
        (undo("7", "db"), undo("7", "db"), true),
        (undo("7", "db"), undo("8", "db"), false),
        (undo("7", "db"), undo("7", "web"), false),
        (moving("shop/a"), moving("shop/a"), true),
        (moving("shop/a"), moving("shop/b"), false),
        (update.clone(), update, false),
    ] {
        later["command"] = json!(["with", "another", "flag"]);
        let later = entry(json!({"later": later}));
        assert!(!entry(json!({"closed": earlier})).is_continued_by(&later), "{earlier}");

        earlier["isOpen"] = true.into();
        assert_eq!(entry(json!({"open": earlier})).is_continued_by(&later), expected, "{earlier}");
    }
}

#[test]
fn an_undo_does_not_continue_the_step_that_it_undoes() {
    let mut undo =
        Step { undoes: Some("first".into()), ..step(Action::Undo(backup("before")), None, &["a", "b"]) };

    assert_eq!(take_over(&mut interrupted(true), &mut undo).unwrap(), Found::OtherAttempt);
    assert!(undo.id != "first" && undo.backup.is_none());
}

#[test]
fn a_step_is_continued_by_its_source_and_purpose_whatever_the_command_line() {
    let trash = |name: &str| Action::Restore(Source::Trash(vec![name.into()]));
    let from_trash = json!({"kind": "restore", "isFromTrash": true, "command": ["trash", "restore", "--allow-mixed", "x"]});
    let undo = json!({"kind": "wayBack", "source": "before", "takesBack": "1"});
    let restore = json!({"kind": "restore", "source": "monday", "partOf": "entry"});
    let undoing =
        |id: &str| Step { undoes: Some(id.into()), ..step(Action::Undo(backup("before")), None, &["a"]) };
    let restoring = |name, entry, keys| step(Action::Restore(backup(name)), Some(entry), keys);

    for (earlier, mut later, is_continued) in [
        (&from_trash, step(trash("x"), None, &["a"]), true),
        (&from_trash, step(trash("y"), None, &["a"]), false),
        (&from_trash, restoring("monday", "entry", &["a"]), false),
        (&undo, undoing("1"), true),
        (&undo, undoing("2"), false),
        (&undo, restoring("before", "entry", &["a"]), false),
        (&restore, restoring("friday", "other", &["a"]), true),
        (&restore, restoring("monday", "entry", &["a", "b"]), true),
        (&restore, restoring("monday", "other", &["a", "b"]), false),
        (&restore, restoring("friday", "entry", &["a", "b"]), false),
    ] {
        let mut earlier = earlier.clone();
        (earlier["hasChanged"], earlier["places"]) = (true.into(), json!([{"key": "a"}]));

        let found = take_over(&mut journal(json!({"first": earlier})), &mut later).unwrap();
        assert_eq!(
            (found == Found::OwnAttempt, later.id == "first"),
            (is_continued, is_continued),
            "{later:?}"
        );
    }
}

#[test]
fn a_restore_that_is_repeated_with_another_backup_keeps_the_undo_of_its_first_attempt() {
    let mut again = step(Action::Restore(backup("friday")), None, &["a", "b"]);

    assert_eq!(take_over(&mut interrupted(true), &mut again).unwrap(), Found::OwnAttempt);
    assert_eq!((again.id.as_str(), again.backup.unwrap().name.as_str()), ("first", "before"));
}

#[test]
fn any_restore_of_its_place_continues_a_change_whose_command_is_unknown() {
    let stored = json!({"kind": "step", "hasChanged": true, "keepsOnNodes": true, "places": [{"key": "a"}]});
    let mut journal = journal(json!({"earlier-a": stored}));
    assert!(journal.steps().all(|step| step.is_half_written() && !step.can_be_cancelled()));

    let mut restore = step(Action::Restore(backup("monday")), None, &["a", "b"]);
    assert_eq!(take_over(&mut journal, &mut restore).unwrap(), Found::OwnAttempt);
    assert!(
        restore.id == "new" && restore.keeps_on_nodes && journal.entry("earlier-a").unwrap().is_finished()
    );
}

#[test]
fn a_step_on_half_written_files_inherits_their_holds_and_cannot_be_cancelled() {
    let mut journal = interrupted(true);
    let mut other = step(Action::Restore(backup("monday")), None, &["a"]);

    assert_eq!(take_over(&mut journal, &mut other).unwrap(), Found::OtherAttempt);
    assert!(!other.can_be_cancelled() && other.backup.is_none());
    assert_eq!(other.places[0].held, names(&["/first", "/new"]));
    assert_eq!(["a", "b"].map(|key| journal.unfinished_step(key).unwrap().id.as_str()), ["new", "first"]);
    assert!(journal.step("first").unwrap().trash_command().is_some());
}

#[test]
fn a_step_that_changed_nothing_passes_on_only_its_holds() {
    let mut journal = interrupted(false);
    let mut again = step(Action::Restore(backup("monday")), None, &["a", "b"]);

    assert_eq!(take_over(&mut journal, &mut again).unwrap(), Found::Untouched);
    assert!(again.can_be_cancelled() && again.backup.is_none() && again.places[0].held.contains("/first"));
    assert!(journal.step("first").unwrap().is_cancelled());
}

#[test]
fn a_half_written_place_is_not_taken_for_an_empty_one() {
    let mut filling = step(Action::Fill(backup("monday")), None, &["a"]);
    filling.places[0].was_empty = true;

    assert!(filling.inherit(&interrupted(true)).is_err());
}

#[test]
fn an_entry_with_more_than_files_to_restore_outlasts_its_step_unless_that_is_undone() {
    let restore = || Action::Restore(backup("friday"));
    let whole = json!({"subjects": ["shop/db", "the application shop/site"]});

    for (mut entry, action, stays_open) in [
        (json!({"subjects": ["shop/db"]}), restore(), false),
        (whole.clone(), restore(), true),
        (whole, Action::Undo(backup("before")), false),
        (json!({"update": {"namespace": "shop", "application": "site"}}), restore(), true),
    ] {
        (entry["isOpen"], entry["scopes"]) = (true.into(), json!([application("site")]));
        let mut journal = journal(json!({"entry": entry, "step": {"partOf": "entry", "hasChanged": true,
            "source": "monday", "places": [{"key": "a", "label": "shop/db"}]}}));

        take_over(&mut journal, &mut step(action, Some("other"), &["a"])).unwrap();

        let expected = if stays_open { State::Changing } else { State::Done };
        assert_eq!(journal.entry("entry").unwrap().state(), expected, "{entry}");
    }
}

fn aged(mut record: Value, days: i64) -> Value {
    record["time"] = json!(Timestamp::now() - SignedDuration::from_hours(24 * days));
    record
}

#[test]
fn only_finished_entries_leave_the_journal_by_age_or_for_room() {
    let stored = |is_finished| json!({"places": [{"label": "x".repeat(1000), "isFinished": is_finished}]});
    let mut journal = journal(
        json!({"open": aged(stored(false), 90), "old": aged(stored(true), 31), "new": aged(stored(true), 1)}),
    );
    journal.drop_old_entries(Timestamp::now());
    assert_eq!(Vec::from_iter(journal.entries().map(|entry| &entry.id)), ["open", "new"]);

    let finished = journal.step("new").unwrap().clone();
    (0..200)
        .for_each(|number| journal.put_step(&Step { id: number.to_string(), ..finished.clone() }, NO_SCOPES));
    journal.drop_old_entries(Timestamp::now());
    assert!((50..128).contains(&journal.entries.len()), "{}", journal.entries.len());
    assert_eq!([&journal.entries[0].id, &journal.entries.last().unwrap().id], ["open", "199"]);
}

#[test]
fn an_entry_and_its_steps_leave_the_journal_together() {
    let mut journal = journal(json!({
        "old": aged(json!({}), 50),
        "1": aged(json!({"partOf": "old"}), 50),
        "open": aged(json!({"isOpen": true}), 40),
        "2": aged(json!({"partOf": "open"}), 40),
        "recent": aged(json!({}), 29),
        "3": aged(json!({"partOf": "recent"}), 35),
    }));

    journal.drop_old_entries(Timestamp::now());
    let kept: BTreeSet<String> = records(&journal).as_object().unwrap().keys().cloned().collect();
    assert_eq!(kept, names(&["2", "3", "open", "recent"]));
}

#[test]
fn a_step_that_restores_the_copy_of_an_update_keeps_its_name() {
    let stored = json!({"replaced-1": {"isFromTrash": true, "source": "20270109-155106-1f3a.copy2",
        "command": ["update", "-n", "shop", "web"], "places": [{}]}});
    let expected = Action::Fill(Source::Trash(vec!["20270109-155106-1f3a.copy2".into()]));

    let read = journal(stored);
    assert_eq!(read.step("replaced-1").unwrap().action, expected);
    assert_eq!(journal(records(&read)).step("replaced-1").unwrap().action, expected);
}
