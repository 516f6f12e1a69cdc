use application::holders::{self, CHANGES, Holder};
use application::jobs::{self, Place, Scope};
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::json;

use super::*;
use crate::cancel::clean_up_as_client;
use crate::lock::IfBusy;
use crate::records::SYSTEM;
use crate::testing::{with_api, with_store};
use crate::wait::Wait;

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/isopod-backup";

fn restore(name: &str) -> Job {
    let scope = Scope::Application { namespace: "home".into(), name: name.into() };
    Job { command: vec!["restore".into(), name.into()], scopes: [scope].into(), ..Job::default() }
}

fn stored(api: &Connection, id: &str) -> Job {
    Journal::load(api).unwrap().find(id).unwrap().clone()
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

fn holder_of(api: &Connection, job: &Job) -> Option<Box<Holder>> {
    Share::try_take(api, CHANGES, &[], job.extent(), IfBusy::GiveUp).unwrap().err()
}

#[test]
fn an_entry_keeps_only_commands_on_its_scopes_waiting_and_is_named_to_them() {
    with_store(|api| {
        let blog = Entry::open(api, restore("blog")).unwrap();
        move_to_another_machine(api);

        let holder = holder_of(api, &restore("blog")).unwrap().to_string();
        assert!(holder.starts_with("\"isopod restore blog\" on other (process 7, since 20"), "{holder}");
        Entry::open(api, restore("wiki")).unwrap().close().unwrap();

        blog.close().unwrap();
        assert!(holder_of(api, &restore("blog")).is_none());
    });
}

#[test]
fn version_0_6_0_sees_one_holder_until_the_last_entry_is_closed() {
    with_store(|api| {
        let state =
            || lease(api).spec.map(|spec| (spec.holder_identity.unwrap(), spec.lease_transitions.unwrap()));
        let [blog, wiki] = ["blog", "wiki"].map(|name| Entry::open(api, restore(name)).unwrap());

        blog.close().unwrap();
        assert_eq!(state(), Some(("isopod-commands".into(), 0)));
        wiki.close().unwrap();
        assert_eq!(state(), Some((String::new(), 0)));

        let again = Entry::open(api, restore("blog")).unwrap();
        assert_eq!(state(), Some(("isopod-commands".into(), 1)));
        edit_lease(api, |lease| {
            lease.spec.as_mut().unwrap().holder_identity = Some("server-of-0.6.0".into())
        });
        assert!(again.check().unwrap_err().to_string().starts_with("lost the Lease"));
        assert_eq!(holders::stored_in(&lease(api))[0].extent, Extent::cluster());
    });
}

#[test]
fn a_repeated_command_takes_over_its_abandoned_entry() {
    with_store(|api| {
        let mut first = Entry::open(api, restore("blog")).unwrap();
        first.record(|job| job.has_changed = true).unwrap();
        let abandoned = first.job().clone();
        assert!(jobs::is_running(api, &abandoned).wait().unwrap());
        drop(first);
        assert!(!jobs::is_running(api, &abandoned).wait().unwrap());

        let other = Entry::open(api, Job { command: vec!["undo".into()], ..restore("blog") }).unwrap();
        assert_ne!(other.job().id, abandoned.id);
        assert_eq!(Entry::open(api, restore("blog")).unwrap().job(), &abandoned);
    });
}

#[test]
fn a_continued_entry_knows_the_places_that_it_has_filled() {
    with_store(|api| {
        let mut first = Entry::open(api, restore("blog")).unwrap();
        first.record(|job| job.filled = ["pvc-1".into()].into()).unwrap();
        drop(first);

        let again = Entry::open(api, restore("blog")).unwrap();
        assert_eq!(json!(stored(api, &again.job().id))["filled"], json!(["pvc-1"]));
    });
}

#[test]
fn a_restored_cluster_drops_all_locks_but_those_of_commands_that_run_on_this_machine() {
    with_store(|api| {
        let restored = Entry::open(api, restore("wiki")).unwrap();
        move_to_another_machine(api);
        let running = Entry::open(api, restore("blog")).unwrap();

        Lock::remove_restored(api).unwrap();

        running.check().unwrap();
        assert!(restored.check().is_err());
    });
}

#[test]
fn clean_up_cancels_only_abandoned_entries_that_have_changed_nothing() {
    with_store(|api| {
        let [running, unchanged, changed] =
            ["a", "b", "c"].map(|name| Entry::open(api, restore(name)).unwrap());
        let ids = [&running, &unchanged, &changed].map(|entry| entry.job().id.clone());
        let mut journal = Journal::load(api).unwrap();
        for (entry, has_changed) in [(&ids[1], false), (&ids[2], true)] {
            let places = vec![Place { key: entry.clone(), ..Place::default() }];
            let part_of = Some(entry.clone());
            journal.put(&Job { id: format!("step-{entry}"), part_of, has_changed, places, ..Job::default() });
        }
        journal.save(api).unwrap();
        drop((unchanged, changed));

        clean_up_as_client(api).unwrap();

        let state = |id: &String| (stored(api, id).is_finished(), stored(api, id).is_cancelled);
        assert_eq!(ids.each_ref().map(state), [(false, false), (true, true), (false, false)]);
        assert_eq!(state(&format!("step-{}", ids[1])), (true, true));
    });
}

#[test]
fn only_a_change_of_its_own_scopes_outdates_a_plan() {
    with_store(|api| {
        let planned_on = Journal::load(api).unwrap();
        let is_outdated =
            || Journal::load(api).unwrap().refuse_changes_since(&planned_on, &restore("blog")).is_err();
        let run = |name, has_changed| {
            Entry::open(api, Job { has_changed, ..restore(name) }).unwrap().close().unwrap()
        };

        run("wiki", true);
        run("blog", false);
        assert!(!is_outdated());

        run("blog", true);
        assert!(is_outdated());
    });
}

#[test]
fn two_commands_that_end_parts_of_one_job_keep_each_others_writes() {
    with_store(|api| {
        let places = ["a", "b"].map(|key| Place { key: key.into(), ..Place::default() }).into();
        let mut journal = Journal::default();
        journal.put(&Job { id: "killed".into(), places, ..Job::default() });
        journal.save(api).unwrap();

        for (key, mut journal) in ["a", "b"].map(|key| (key, Journal::load(api).unwrap())) {
            journal.abandon(|_, place| place.key == key);
            journal.put(&Job { id: key.into(), ..Job::default() });
            journal.save(api).unwrap();
        }

        assert!(stored(api, "killed").is_finished());
        assert_eq!(Journal::load(api).unwrap().jobs.len(), 3);
    });
}

#[test]
fn the_claims_of_a_finished_step_are_released_unless_another_job_writes_to_them() {
    const CLAIMS: &str = "/api/v1/namespaces/home/persistentvolumeclaims";
    let place = |name: &str, is_finished| Place {
        key: name.into(),
        claim: Some(("home".into(), name.into())),
        is_finished,
        ..Place::default()
    };

    with_store(|api| {
        let entry = Entry::open(api, restore("blog")).unwrap();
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

        let mut journal = Journal::load(api).unwrap();
        let (part_of, places) = (Some(entry.job().id.clone()), names.map(|name| place(name, true)).into());
        journal.put(&Job { id: "stop".into(), part_of, has_changed: true, places, ..Job::default() });
        journal.put(&Job { id: "other".into(), places: vec![place("taken", false)], ..Job::default() });
        journal.save(api).unwrap();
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
        let mut entry = Entry::open(api, restore("blog")).unwrap();
        entry.record(|job| job.has_changed = true).unwrap();
        entry.close().unwrap();
    });
}
