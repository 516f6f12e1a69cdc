//! Keeps an undo from going wrong where the history has dropped entries for lack of space.

use std::collections::BTreeSet;

use application::{Application, advice};
use history::{Entry, Omission};
use jiff::{SignedDuration, Timestamp};
use recovery::object::Id;
use serde_json::Value;
use terminal::command;

use super::{Survey, Target};
use crate::error::Error;
use changes::story::Story;
use changes::story::read::{concerns, last_dropped, members};
use changes::timeline::{self, COMMAND_DURATION, Goal, local};

/// Whether the first write of an object after `time`, which has its state at that time, may be one of `omission`.
/// `next` is the first write after `time` that was kept.
fn hides_state(omission: &Omission, time: Timestamp, next: Option<&Entry>) -> bool {
    let is_earlier =
        |next: &Entry| omission.since <= next.time && next.time > time + SignedDuration::from_millis(1);
    omission.until > time && next.is_none_or(is_earlier)
}

/// Whether the state of the object `id` at `time` is unknown. `entries` have its writes since then.
fn is_unknown(omissions: &[Omission], id: &Id, entries: &[Entry], time: Timestamp) -> bool {
    omissions.iter().filter(|omission| concerns(omission, id)).any(|omission| {
        hides_state(
            omission,
            time,
            entries.iter().find(|entry| entry.time > time && timeline::id(entry) == *id),
        )
    })
}

fn refusal(what: impl std::fmt::Display, history: &str) -> Error {
    Error::Refused(format!(
        "nothing was changed: for lack of space, the history has dropped changes of {what} that this undo depends on. \
         To return to a state that it still has, pass --to with a time from: {history}"
    ))
}

impl Survey<'_> {
    /// Fails if the undo of one object could miss its `goal`, or has none, because writes of it were dropped. Call it
    /// right after reading the object's `entries`.
    pub(super) fn check_object_is_known(
        &self,
        target: &Target,
        entries: &[Entry],
        goal: Option<&Goal<'_>>,
    ) -> Result<(), Error> {
        let last_change = match goal {
            Some(Goal::Before(write)) => Some(*write),
            Some(_) => entries.iter().rfind(|entry| timeline::is_users_change(entry)),
            None => None,
        };
        let is_in_the_way = |omission: &Omission| match target.to {
            Some(time) => hides_state(omission, time, entries.iter().find(|entry| entry.time > time)),
            None => last_change.is_none_or(|last| omission.until > last.time),
        };
        if !self.records.omissions.iter().any(is_in_the_way) {
            return Ok(());
        }

        let what = format!("{}/{}", target.kind, target.name);
        Err(refusal(&what, &advice::isopod(command!("history -n", target.scope(), what))))
    }

    /// Fails if the undo of an application could miss its state at `to`, or undo another change than the chosen one,
    /// because writes of its objects were dropped.
    pub(super) fn check_story_is_known(
        &self,
        application: &Application,
        story: &Story,
        to: Option<Timestamp>,
    ) -> Result<(), Error> {
        let (omissions, ids) = (&self.records.omissions, members(application, story));
        let unknown = match to {
            Some(time) => ids.iter().find(|id| is_unknown(omissions, id, &story.entries, time)),
            // The command may have begun with a write that was dropped.
            None => last_dropped(omissions, &ids)
                .filter(|(_, time)| *time > self.moment - COMMAND_DURATION)
                .map(|(id, _)| id),
        };

        let Application { namespace, name, .. } = application;
        match unknown {
            Some(id) => Err(refusal(id, &advice::isopod(command!("history -n", namespace, name)))),
            None => Ok(()),
        }
    }

    /// Adds a loss for each of the `deleted` objects that would return in a later state than that at `time`. `entries`
    /// are the writes since then.
    pub(super) fn note_unknown_states(&mut self, deleted: &[Value], entries: &[Entry], time: Timestamp) {
        for id in
            deleted.iter().map(Id::of).filter(|id| is_unknown(&self.records.omissions, id, entries, time))
        {
            self.facts.losses.push(format!(
                "{id} as it was at {}: for lack of space, the history has only later states",
                local(time)
            ));
        }
    }

    /// Adds a loss for each kind of which the history has dropped deletions in `scope` since `time`, if they matter.
    pub(super) fn note_dropped_deletions(
        &mut self,
        scope: &str,
        time: Timestamp,
        matters: impl Fn(&Omission) -> bool,
    ) {
        let kinds: BTreeSet<&str> = self
            .records
            .omissions
            .iter()
            .filter(|omission| omission.action.is_deletion() && omission.namespace == scope)
            .filter(|omission| omission.until >= time && matters(omission))
            .map(|omission| omission.kind.as_str())
            .collect();

        for kind in kinds {
            self.facts.losses.push(format!(
                "some objects of the kind {kind}: for lack of space, the history has dropped their deletions"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use history::Action;
    use recovery::testing::object;
    use serde_json::json;

    use super::*;
    use changes::testing::{at, entry};

    #[test]
    fn a_state_is_unknown_if_the_next_write_may_have_been_dropped() {
        let settings = object("v1 ConfigMap settings", json!({}));
        let id = Id::of(&settings);
        let entries = [10, 30, 50].map(|second| entry(second, Action::Changed, &settings));
        let omissions = [Omission {
            kind: id.kind.clone(),
            namespace: id.namespace.clone(),
            since: at(20),
            until: at(40),
            ..Omission::default()
        }];

        let just_before_a_kept_write = at(30) - SignedDuration::from_millis(1);
        for (time, expected) in [
            (at(5), false),
            (at(15), true),
            (just_before_a_kept_write, false),
            (at(35), true),
            (at(40), false),
        ] {
            assert_eq!(is_unknown(&omissions, &id, &entries, time), expected, "{time}");
        }
        assert!(is_unknown(&omissions, &id, &entries[..1], at(15)));
    }
}
