//! Finds the earlier states to which objects return, from history entries that are sorted oldest first. Pure.

use std::collections::{BTreeMap, HashSet};

use api::value::Read;
use history::command::{clock, local_zone};
use history::{Action, Entry};
use jiff::{SignedDuration, Timestamp};
use recovery::object::{
    CLAIM, DEFINITION, Id, JOB, NAMESPACE, POD, VOLUME, has_manager, is_terminating, kind, owners, uid,
};
use recovery::recreate;
use recovery::writes::UNDO_MANAGER;
use serde_json::Value;

use crate::error::Error;

/// The client name that the history records for the writes of volume moves and restores.
pub const BACKUP_CLIENT: &str = "isopod-backup";

/// The longest gap between two writes, such as deletions, that may still count as the work of one command.
pub const COMMAND_DURATION: SignedDuration = SignedDuration::from_secs(10);

/// The state to which the undo of a single object leads.
#[derive(Debug, PartialEq)]
pub enum Goal<'a> {
    /// The object returns to the state that it had just before this write.
    Before(&'a Entry),
    /// Nothing is to be done, because the last change is itself an undo. Undoing that undo would make a repeated
    /// command do the opposite of the first.
    AlreadyUndone,
    /// Nothing is to be done, because the object has not been written since the time given with `--to`.
    Unchanged,
}

/// The ID of the object that a history entry is about.
pub fn id(entry: &Entry) -> Id {
    Id::new((&entry.group, &entry.kind), &entry.namespace, &entry.name)
}

/// Formats a time in the local zone, as `isopod history` prints it and `--to` reads it.
pub fn local(time: Timestamp) -> String {
    clock(time, &local_zone())
}

/// Returns `entries` without the deletions that the restore of a cluster snapshot has undone. The history does not
/// record such a restore, so it is inferred from a later write that finds the same object intact.
pub fn without_revoked_deletions(mut entries: Vec<Entry>) -> Vec<Entry> {
    let mut last_intact: BTreeMap<String, u64> = BTreeMap::new();
    for entry in &entries {
        if entry.before.as_ref().is_some_and(|object| !is_terminating(object)) {
            let revision = last_intact.entry(entry.uid.clone()).or_default();
            *revision = entry.revision.max(*revision);
        }
    }

    entries.retain(|entry| {
        !entry.action.is_deletion() || last_intact.get(&entry.uid).is_none_or(|last| *last <= entry.revision)
    });
    entries
}

/// Finds the write that began the deletion of the object with this UID. That write has the object still intact, whereas
/// the deletion's last write has a pod already killed and finalizers removed.
pub fn deletion<'a>(entries: impl IntoIterator<Item = &'a Entry>, uid: &str) -> Option<&'a Entry> {
    entries.into_iter().find(|entry| entry.uid == uid && entry.action.is_deletion())
}

/// Finds the write that began the deletion of the object that `entries` delete last.
pub fn last_deletion(entries: &[Entry]) -> Option<&Entry> {
    deletion(entries, &entries.iter().rfind(|entry| entry.action.is_deletion())?.uid)
}

/// Returns `deletions` without the entries of objects that were already gone before `time`.
pub fn lasting_until(time: Timestamp, mut deletions: Vec<Entry>) -> Vec<Entry> {
    let gone: HashSet<String> = deletions
        .iter()
        .filter(|entry| entry.action == Action::Deleted && entry.time < time)
        .map(|entry| entry.uid.clone())
        .collect();

    deletions.retain(|entry| !gone.contains(&entry.uid));
    deletions
}

/// Returns the deleted claim, ConfigMap or Secret that a workload used at `moment`, as it was before its deletion. If
/// no object had the name at `moment`, that is the last one deleted before, or else the first one deleted afterwards.
/// `deletions` are the deletions of all objects with that name, and `live` is the object that has the name now. Returns
/// `None` if the workload used `live`, or if there are no deletions.
pub fn in_use_at(moment: Timestamp, deletions: &[Entry], live: Option<&Value>) -> Option<Value> {
    let entry = match deletions.iter().find(|entry| entry.time >= moment) {
        Some(next) if existed(next, moment) => deletion(deletions, &next.uid),
        _ if live.is_some_and(|live| history::existed(live, moment.as_millisecond())) => None,
        _ => last_deletion(&deletions[..deletions.partition_point(|entry| entry.time < moment)])
            .or(deletions.first()),
    };
    entry?.before.clone()
}

/// Whether the write is a user's change to an existing object, which an undo can reverse. False for creations,
/// deletions, and the bookkeeping of a controller or an operator.
pub fn is_users_change(entry: &Entry) -> bool {
    const BOOKKEEPING_PATHS: [&str; 3] = ["metadata.finalizers", "metadata.ownerReferences", "status."];
    let is_bookkeeping = !entry.changes.is_empty()
        && entry
            .changes
            .iter()
            .all(|change| BOOKKEEPING_PATHS.iter().any(|path| change.path.starts_with(path)));
    // A move or a restore only records where a claim's volume is, and must not hide the deletion before it.
    let is_rebinding = entry.client == BACKUP_CLIENT && (&*entry.group, &*entry.kind) == CLAIM;

    entry.action == Action::Changed
        && !is_rebinding
        && !entry.is_automatic()
        && entry.client != recreate::MANAGER
        && !is_bookkeeping
}

/// Whether an undo created `live`, the object that exists now, in place of a deleted one. `entries` are the history of
/// the objects with its name.
pub fn is_restored(entries: &[Entry], live: &Value) -> bool {
    has_manager(live, recreate::MANAGER)
        || entries.iter().any(|entry| entry.uid == uid(live) && entry.client == recreate::MANAGER)
}

/// Whether the object existed at `time`, given its first write after that time. The object's creation timestamp is
/// checked too, because the history has no creations of encrypted Secrets.
fn existed(next_write: &Entry, time: Timestamp) -> bool {
    next_write.before.as_ref().is_some_and(|object| history::existed(object, time.as_millisecond()))
}

/// Decides to which state a single object returns: its state at `to`, or else before its last change or deletion. Fails
/// if there is no such state.
///
/// `entries` are the writes of all objects that had the name, and `live` is the object that has the name now. `what`
/// names the object in messages, such as `deployment/web`.
pub fn goal<'a>(
    what: &str,
    entries: &'a [Entry],
    live: Option<&Value>,
    to: Option<Timestamp>,
) -> Result<Goal<'a>, Error> {
    if let Some(time) = to {
        let is_gone = live.is_none() && entries.iter().any(|entry| entry.before.is_some());
        return match entries.iter().find(|entry| entry.time > time) {
            Some(entry) if existed(entry, time) => Ok(Goal::Before(entry)),
            None if !is_gone => Ok(Goal::Unchanged),
            _ => Err(Error::Refused(format!(
                "there was no {what} at {}, and undo deletes nothing",
                local(time)
            ))),
        };
    }

    let deleted = last_deletion(entries);
    // A user who has created a deleted namespace again, or changed it after an incomplete undo, still wants its deleted
    // objects.
    let change = live
        .filter(|live| kind(live) != NAMESPACE || deleted.is_none())
        .and_then(|live| entries.iter().rfind(|entry| entry.uid == uid(live) && is_users_change(entry)));

    match change.or(deleted) {
        Some(entry) if entry.client == UNDO_MANAGER => Ok(Goal::AlreadyUndone),
        Some(entry) => Ok(Goal::Before(first_of_command(entries, entry))),
        None => Err(Error::Refused(format!(
            "the history has no deletion of {what}, and no change of it by a user. `isopod history` shows what it has, \
             and --to TIME returns to a state in it"
        ))),
    }
}

/// Returns the first of the changes that one stamped command has made in a row to the object of `last`. An update
/// writes a workload several times, as when it stops the workload, gives it an image and starts it.
fn first_of_command<'a>(entries: &'a [Entry], last: &'a Entry) -> &'a Entry {
    let earlier = entries
        .iter()
        .rev()
        .filter(|entry| entry.uid == last.uid && entry.revision <= last.revision && is_users_change(entry));
    let is_of_command =
        |entry: &&Entry| last.stamp.is_some() && entry.stamp == last.stamp && entry.user == last.user;
    earlier.take_while(is_of_command).last().filter(|_| is_users_change(last)).unwrap_or(last)
}

/// Returns the state in which a deleted object is recreated: normally its state before `first`, the earliest of its
/// writes that are undone. Claims, volumes, Jobs and pods get their state before `deletion`, the write that began their
/// deletion, so that they keep their binding or the status of their finished work.
pub fn returning_state(first: &Entry, deletion: &Entry) -> Option<Value> {
    match (&*first.group, &*first.kind) {
        CLAIM | VOLUME | JOB | POD => deletion.before.clone(),
        _ => first.before.clone(),
    }
}

/// Returns the objects that `entries` delete, in the state in which they are to be recreated. Only objects count that
/// existed before the first of their entries, and also at `time` if that is given.
pub fn deleted(entries: &[Entry], time: Option<Timestamp>) -> Vec<Value> {
    let mut by_object: BTreeMap<Id, Vec<&Entry>> = BTreeMap::new();
    for entry in entries {
        by_object.entry(id(entry)).or_default().push(entry);
    }

    let state = |writes: Vec<&Entry>| {
        let first = *writes.first().filter(|first| time.is_none_or(|time| existed(first, time)))?;
        returning_state(first, deletion(writes, &first.uid)?)
    };
    by_object.into_values().filter_map(state).collect()
}

/// Replaces each Job and pod in `objects` by the last object of the same name that `entries` delete, if that last
/// object had finished. An earlier undo may have recreated the Job or pod, which then did its work and must not run
/// again.
pub fn take_latest_runs(objects: &mut [Value], entries: &[Entry]) {
    let mut seen = HashSet::new();
    let latest: BTreeMap<Id, &Value> = entries
        .iter()
        .filter(|entry| entry.action.is_deletion() && seen.insert(entry.uid.clone()))
        .filter_map(|entry| Some((id(entry), entry.before.as_ref()?)))
        .collect();

    for object in objects.iter_mut().filter(|object| matches!(kind(object), JOB | POD)) {
        if let Some(&run) = latest.get(&Id::of(object)).filter(|run| recreate::select::has_finished(run)) {
            *object = run.clone();
        }
    }
}

/// Keeps only the `deletions` that the deletion of an owner can have caused: all before `end`, the last write of the
/// owner's deletion, and some later ones. A later deletion counts if a controller made it or it came within
/// [`COMMAND_DURATION`], and if its object had an owner and existed at `end`.
pub fn caused_by(end: &Entry, mut deletions: Vec<Entry>) -> Vec<Entry> {
    deletions.retain(|entry| {
        // An operator, or the same `kubectl delete -f`, may be quicker than the garbage collector.
        let is_consequence = entry.is_automatic() || entry.time <= end.time + COMMAND_DURATION;
        let had_owner = entry.before.as_ref().is_some_and(|object| !owners(object).is_empty());
        entry.revision < end.revision || is_consequence && had_owner && existed(entry, end.time)
    });
    deletions
}

/// Returns the `candidates` that `root` owned, directly or indirectly. If `root` is a CustomResourceDefinition, its
/// custom resources count as owned.
pub fn dependents(root: &Value, mut candidates: Vec<Value>) -> Vec<Value> {
    let defined = (kind(root) == DEFINITION).then(|| (root.text("spec.group"), root.text("spec.names.kind")));
    let mut uids = HashSet::from([uid(root).to_owned()]);
    let mut found = Vec::new();
    candidates.retain(|object| uid(object) != uid(root));

    loop {
        let (next, rest): (Vec<Value>, Vec<Value>) = candidates.into_iter().partition(|object| {
            Some(kind(object)) == defined
                || owners(object).iter().any(|owner| uids.contains(owner.text("uid")))
        });
        if next.is_empty() {
            return found;
        }
        uids.extend(next.iter().map(|object| uid(object).to_owned()));
        found.extend(next);
        candidates = rest;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{at, entry};
    use recovery::testing::{object, owned_by};

    #[test]
    fn moving_a_claims_volume_is_no_change_to_undo() {
        let claim = serde_json::json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim"});
        let change = entry(1, Action::Changed, &claim);

        assert!(is_users_change(&change));
        assert!(!is_users_change(&Entry { client: BACKUP_CLIENT.into(), ..change }));
    }

    #[test]
    fn a_workload_gets_the_claim_of_its_time_and_not_that_of_a_reinstallation() {
        let claim = |created: i64| {
            let mut claim =
                object("v1 PersistentVolumeClaim a", json!({"metadata": {"creationTimestamp": at(created)}}));
            claim["metadata"]["uid"] = created.to_string().into();
            claim
        };
        let deletions = [entry(3, Action::Deleted, &claim(1)), entry(7, Action::Deleted, &claim(5))];

        for (moment, expected) in [(2, Some(1)), (4, Some(1)), (6, Some(5)), (8, Some(5)), (10, None)] {
            assert_eq!(in_use_at(at(moment), &deletions, Some(&claim(9))), expected.map(claim), "{moment}");
        }
    }

    #[test]
    fn a_workload_gets_no_claim_that_was_gone_before_it_existed() {
        let claim = object("v1 PersistentVolumeClaim a", json!({}));
        let of_workload = |created: i64| {
            let deletions = vec![entry(1, Action::Deleting, &claim), entry(3, Action::Deleted, &claim)];
            in_use_at(at(9), &lasting_until(at(created), deletions), None)
        };

        assert_eq!(of_workload(2), Some(claim.clone()));
        assert_eq!(of_workload(4), None);
    }

    #[test]
    fn a_change_of_a_restored_namespace_does_not_hide_its_deletion() {
        let old = object("v1 Namespace shop", json!({}));
        let mut live = old.clone();
        live["metadata"]["uid"] = "new".into();
        let entries = [
            entry(1, Action::Deleted, &old),
            Entry { client: recreate::MANAGER.into(), ..entry(2, Action::Created, &live) },
            entry(3, Action::Changed, &live),
        ];
        assert_eq!(goal("shop", &entries, Some(&live), None).unwrap(), Goal::Before(&entries[0]));
    }

    #[test]
    fn the_last_change_is_neither_a_controllers_nor_an_undo() {
        let live = object("apps/v1 Deployment web", json!({}));
        let entries = [
            entry(1, Action::Created, &live),
            entry(3, Action::Changed, &live),
            Entry {
                user: "system:serviceaccount:kube-system:horizontal-pod-autoscaler".into(),
                client: "horizontal-pod-autoscaler".into(),
                ..entry(4, Action::Changed, &live)
            },
            Entry { client: UNDO_MANAGER.into(), ..entry(5, Action::Changed, &live) },
        ];
        let of = |count: usize, to: Option<i64>| goal("web", &entries[..count], Some(&live), to.map(at)).ok();

        assert_eq!(of(1, None), None);
        assert_eq!(of(3, None), Some(Goal::Before(&entries[1])));
        assert_eq!(of(4, None), Some(Goal::AlreadyUndone));
        assert_eq!(of(4, Some(0)), None);
        assert_eq!(of(4, Some(1)), Some(Goal::Before(&entries[1])));
        assert_eq!(of(4, Some(5)), Some(Goal::Unchanged));
    }

    #[test]
    fn all_writes_of_one_update_to_an_object_are_undone_together() {
        let live = object("apps/v1 Deployment web", json!({}));
        let stamp = Some(history::Stamp { id: "change-1".into(), undoes_since: None });
        let stamped = |second| Entry { stamp: stamp.clone(), ..entry(second, Action::Changed, &live) };
        let entries = [entry(1, Action::Changed, &live), stamped(2), stamped(3)];

        assert_eq!(goal("web", &entries, Some(&live), None).unwrap(), Goal::Before(&entries[1]));
    }

    #[test]
    fn a_pod_is_judged_by_its_phase_when_its_deletion_began() {
        let pod = |phase: &str| object("v1 Pod a", json!({"status": {"phase": phase}}));
        let entries = [
            entry(1, Action::Changed, &pod("Pending")),
            entry(2, Action::Deleting, &pod("Running")),
            entry(3, Action::Deleted, &pod("Failed")),
        ];
        assert_eq!(deleted(&entries, Some(at(0))), [pod("Running")]);
    }

    #[test]
    fn a_pod_that_finished_after_an_earlier_undo_counts_as_finished() {
        let pod = |phase: &str| object("v1 Pod a", json!({"status": {"phase": phase}}));
        let mut objects = [pod("Running")];
        take_latest_runs(&mut objects, &[entry(9, Action::Deleted, &pod("Succeeded"))]);
        assert_eq!(objects, [pod("Succeeded")]);
    }

    #[test]
    fn an_object_older_than_the_history_returns_and_one_newer_than_the_time_does_not() {
        let old = object("v1 ConfigMap old", json!({}));
        let new = object("v1 ConfigMap new", json!({}));
        let entries = [
            entry(1, Action::Created, &new),
            entry(2, Action::Deleted, &new),
            entry(2, Action::Deleted, &old),
        ];
        assert_eq!(deleted(&entries, Some(at(0))), [old]);
    }

    #[test]
    fn a_definition_brings_back_its_objects_and_what_they_owned() {
        let spec = json!({"spec": {"group": "example.org", "names": {"kind": "Widget"}}});
        let definition = object("apiextensions.k8s.io/v1 CustomResourceDefinition widgets", spec);
        let widget = object("example.org/v1 Widget a", json!({}));
        let owned = owned_by(object("v1 Secret owned", json!({})), &widget);

        let candidates = vec![owned.clone(), object("v1 Secret other", json!({})), widget.clone()];
        assert_eq!(dependents(&definition, candidates), [widget, owned]);
    }

    #[test]
    fn a_deletion_that_a_snapshot_undid_does_not_stand_in_for_a_later_one() {
        let intact = object("v1 Namespace shop", json!({}));
        let marked = object("v1 Namespace shop", json!({"metadata": {"deletionTimestamp": at(1)}}));
        let entries = without_revoked_deletions(vec![
            entry(1, Action::Deleting, &intact),
            entry(2, Action::Deleted, &marked),
            entry(8, Action::Deleting, &intact),
            entry(9, Action::Deleted, &marked),
        ]);

        assert_eq!(
            goal("shop", &entries, None, None).unwrap(),
            Goal::Before(&entry(8, Action::Deleting, &intact))
        );
        assert_eq!(entries.len(), 2);
    }

    #[test]
    fn an_owner_brings_back_nothing_that_was_deleted_later_for_another_reason() {
        let owner = object("apps/v1 Deployment web", json!({}));
        let end = entry(100, Action::Deleted, &owner);
        let collector = "system:kube-controller-manager";

        for (created, deleted, user, returns) in [
            (1, 99, "operator", true),
            (1, 101, "operator", true),
            (1, 9000, collector, true),
            (1, 9000, "alice", false),
            (8000, 9000, collector, false),
        ] {
            let secret = object("v1 Secret a", json!({"metadata": {"creationTimestamp": at(created)}}));
            let deletion =
                Entry { user: user.into(), ..entry(deleted, Action::Deleted, &owned_by(secret, &owner)) };
            assert_eq!(
                caused_by(&end, vec![deletion]).len(),
                usize::from(returns),
                "{created} {deleted} {user}"
            );
        }
    }
}
