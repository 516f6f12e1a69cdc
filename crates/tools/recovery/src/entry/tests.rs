use journal::lock::IfBusy;
use journal::lock::holders::{self, CHANGES, Holder};
use journal::{Action, Place, Scope, State, Step, Work};
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::json;

use super::*;
use crate::cancel::clean_up_as_client;
use crate::records::SYSTEM;
use crate::testing::{with_api, with_store};
use crate::wait::Wait;

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/isopod-backup";

fn restore(name: &str) -> Entry {
    let scope = Scope::Application { namespace: "home".into(), name: name.into() };
    let work = Work::Restore {
        subjects: [name.into()].into(),
        backup: None,
        filled: [].into(),
        kept_nodes: Vec::new(),
    };
    Entry::new(work, vec!["restore".into(), name.into()], [scope].into())
}

fn stored(api: &Connection, id: &str) -> Entry {
    Journal::load(api).unwrap().entry(id).unwrap().clone()
}

fn put_step(api: &Connection, id: &str, entry: Option<&OpenEntry>, has_changed: bool, places: Vec<Place>) {
    let mut step = Step::new(Action::Unknown, Vec::new(), places);
    (step.id, step.part_of) = (id.into(), entry.map(|open| open.entry().id.clone()));
    if has_changed {
        step.begin_changes();
    }
    Journal::edit(api, |journal| journal.put_step(&step, &[].into())).unwrap();
}

fn lease(api: &Connection) -> Lease {
    api.get_object(SYSTEM, CHANGES).wait().unwrap()
}

fn edit_lease(api: &Connection, edit: impl Fn(&mut Lease)) {
    loop {
        let mut lease = lease(api);
        edit(&mut lease);
        if api.put(LEASE, &json!(lease)).wait().is_ok() {
            return;
        }
    }
}

/// Makes the open entries look like those of a command on another machine. They go on renewing their locks.
fn move_to_another_machine(api: &Connection) {
    let process = json!({"machine": "other", "id": 7});
    edit_lease(api, |lease| {
        let mut all = holders::stored_in(lease);
        all.iter_mut().for_each(|holder| holder.process = serde_json::from_value(process.clone()).unwrap());
        holders::store_in(lease, &all, Timestamp::now());
    });
}

fn holder_of(api: &Connection, entry: &Entry) -> Option<Box<Holder>> {
    Share::try_take(api, CHANGES, &[], entry.extent(), IfBusy::GiveUp).unwrap().err()
}

#[test]
fn an_entry_keeps_only_commands_on_its_scopes_waiting_and_is_named_to_them() {
    with_store(|api| {
        let blog = OpenEntry::open(api, restore("blog")).unwrap();
        move_to_another_machine(api);

        let holder = holder_of(api, &restore("blog")).unwrap().to_string();
        assert!(holder.starts_with("\"isopod restore blog\" on other (process 7, since 20"), "{holder}");
        OpenEntry::open(api, restore("wiki")).unwrap().close().unwrap();

        blog.close().unwrap();
        assert!(holder_of(api, &restore("blog")).is_none());
    });
}

#[test]
fn the_lease_is_held_until_the_last_entry_is_closed_and_an_unknown_holder_has_all() {
    with_store(|api| {
        let state =
            || lease(api).spec.map(|spec| (spec.holder_identity.unwrap(), spec.lease_transitions.unwrap()));
        let [blog, wiki] = ["blog", "wiki"].map(|name| OpenEntry::open(api, restore(name)).unwrap());

        blog.close().unwrap();
        assert_eq!(state(), Some(("isopod-commands".into(), 0)));
        wiki.close().unwrap();
        assert_eq!(state(), Some((String::new(), 0)));

        let again = OpenEntry::open(api, restore("blog")).unwrap();
        assert_eq!(state(), Some(("isopod-commands".into(), 1)));
        edit_lease(api, |lease| lease.spec.as_mut().unwrap().holder_identity = Some("unknown".into()));
        assert!(again.check().unwrap_err().to_string().starts_with("lost the Lease"));
        assert_eq!(holders::stored_in(&lease(api))[0].extent, lock::Extent::cluster());
    });
}

#[test]
fn a_command_with_the_same_subject_takes_over_the_abandoned_entry() {
    with_store(|api| {
        let mut first = OpenEntry::open(api, restore("blog")).unwrap();
        first.begin_changes().unwrap();
        let abandoned = first.entry().clone();
        assert!(lock::is_running(api, &abandoned.id).wait().unwrap());
        drop(first);
        assert!(!lock::is_running(api, &abandoned.id).wait().unwrap());

        let mut undo = restore("blog");
        undo.work = Work::Undo { change: None };
        assert_ne!(OpenEntry::open(api, undo).unwrap().entry().id, abandoned.id);

        let mut again = restore("blog");
        again.command.push("--partial".into());
        let again = OpenEntry::open(api, again).unwrap().load().unwrap();
        assert_eq!(
            (&again.id, again.began, again.state()),
            (&abandoned.id, abandoned.began, State::Changing)
        );
    });
}

#[test]
fn a_continued_entry_knows_the_places_that_it_has_filled() {
    with_store(|api| {
        let mut first = restore("blog");
        let Work::Restore { filled, .. } = &mut first.work else { unreachable!() };
        filled.insert("pvc-1".into());
        drop(OpenEntry::open(api, first.clone()).unwrap());

        assert_eq!(OpenEntry::open(api, restore("blog")).unwrap().load().unwrap().work, first.work);
    });
}

#[test]
fn a_restored_cluster_drops_all_locks_but_those_of_commands_that_run_on_this_machine() {
    with_store(|api| {
        let restored = OpenEntry::open(api, restore("wiki")).unwrap();
        move_to_another_machine(api);
        let running = OpenEntry::open(api, restore("blog")).unwrap();

        Lock::remove_restored(api).unwrap();

        running.check().unwrap();
        assert!(restored.check().is_err());
    });
}

#[test]
fn clean_up_cancels_only_abandoned_entries_that_have_changed_nothing() {
    with_store(|api| {
        let [running, unchanged, changed] =
            ["a", "b", "c"].map(|name| OpenEntry::open(api, restore(name)).unwrap());
        let ids = [&running, &unchanged, &changed].map(|entry| entry.entry().id.clone());
        for (id, entry, has_changed) in [("unchanged", &unchanged, false), ("changed", &changed, true)] {
            put_step(api, id, Some(entry), has_changed, vec![Place { key: id.into(), ..Place::default() }]);
        }
        drop((unchanged, changed));

        clean_up_as_client(api).unwrap();

        assert_eq!(
            ids.each_ref().map(|id| stored(api, id).state()),
            [State::Begun, State::Cancelled, State::Changing]
        );
        assert!(Journal::load(api).unwrap().step("unchanged").unwrap().is_cancelled());
    });
}

#[test]
fn only_a_change_of_its_own_scopes_outdates_a_plan() {
    with_store(|api| {
        let planned_on = Journal::load(api).unwrap();
        let is_outdated = || {
            Journal::load(api)
                .unwrap()
                .refuse_changes_since(&planned_on, &restore("blog").extent(), None)
                .is_err()
        };
        let run = |name, has_changed| {
            let mut entry = OpenEntry::open(api, restore(name)).unwrap();
            if has_changed {
                entry.begin_changes().unwrap();
            }
            entry.close().unwrap();
        };

        run("wiki", true);
        run("blog", false);
        assert!(!is_outdated());

        run("blog", true);
        assert!(is_outdated());
    });
}

#[test]
fn two_commands_that_end_parts_of_one_step_keep_each_others_writes() {
    with_store(|api| {
        let places = ["a", "b"].map(|key| Place { key: key.into(), ..Place::default() }).into();
        put_step(api, "killed", None, true, places);
        let abandon = |journal: &mut Journal, key| drop(journal.abandon(|_, place| place.key == key));

        let attempts = std::cell::Cell::new(0);
        let overtaken = |journal: &mut Journal| {
            if attempts.replace(attempts.get() + 1) == 0 {
                Journal::edit(api, |journal| abandon(journal, "a")).unwrap();
            }
            abandon(journal, "b");
        };
        Journal::edit(api, overtaken).unwrap();

        assert!(stored(api, "killed").is_finished() && attempts.get() == 2);
    });
}

#[test]
fn the_claims_of_a_finished_step_are_released_unless_another_step_writes_to_them() {
    const CLAIMS: &str = "/api/v1/namespaces/home/persistentvolumeclaims";
    let place = |name: &str, is_finished| Place {
        key: name.into(),
        claim: Some(("home".into(), name.into())),
        is_finished,
        ..Place::default()
    };

    with_store(|api| {
        let entry = OpenEntry::open(api, restore("blog")).unwrap();
        let names = ["free", "taken"];
        for name in names {
            let metadata = json!({"name": name, "namespace": "home"});
            let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata});
            api.post(CLAIMS, &claim).wait().unwrap();
        }
        let versions = || {
            names.map(|name| {
                let claim = api.find(&format!("{CLAIMS}/{name}")).wait().unwrap().unwrap();
                claim["metadata"]["resourceVersion"].clone()
            })
        };
        let before = versions();

        put_step(api, "stop", Some(&entry), true, names.map(|name| place(name, true)).into());
        put_step(api, "other", None, false, vec![place("taken", false)]);
        entry.release_steps().unwrap();

        let after = versions();
        assert_eq!(
            [after[0] != before[0], after[1] != before[1]],
            [true, false],
            "which claims were patched"
        );
    });
}

#[test]
fn a_user_without_rights_in_kube_system_gets_an_entry_that_is_not_stored() {
    let refuse = |method: &str, _: &str, _| if method == "GET" { Err(403) } else { Err(500) };

    with_api(refuse, |api| {
        let mut entry = OpenEntry::open(api, restore("blog")).unwrap();
        entry.begin_changes().unwrap();
        entry.close().unwrap();
    });
}
