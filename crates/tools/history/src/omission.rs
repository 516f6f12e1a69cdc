//! Notes of the records that the history has dropped for lack of space, so that no answer passes for complete. Pure.
//!
//! A note is stored as a record with [`Action::Gap`], which Isopod 0.7.0 reads as a gap in the whole history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::entry::{Action, Omission, name_hash};
use crate::record::{Dropped, Head, Millis, Record, timestamp};

/// A note about more objects is about all objects of its kind and namespace.
const NAMES_MAX: usize = 4096;

impl Dropped {
    fn absorb(&mut self, other: Dropped) {
        self.since = self.since.min(other.since);
        let both = self.names.take().zip(other.names).map(|(mut names, more)| {
            names.extend(more);
            names
        });
        self.names = both.filter(|names| names.len() <= NAMES_MAX);
    }
}

/// The records that one note stands for have all this in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    scope: (String, String),
    namespace: String,
    group: String,
    resource: String,
    kind: String,
    action: Action,
}

/// Gathers dropped records and earlier notes into as few notes as possible.
#[derive(Default)]
pub struct Notes(BTreeMap<Subject, (Millis, Dropped)>);

impl Notes {
    /// Takes the head of a dropped record, or of an earlier note.
    pub fn add(&mut self, head: Head) {
        let action = match head.action {
            Action::Created => Action::Changed,
            Action::Deleting => Action::Deleted,
            other => other,
        };
        let dropped = head.dropped.unwrap_or_else(|| Dropped {
            action,
            since: head.time,
            names: Some([name_hash(&head.name)].into()),
        });

        let Head { scope, namespace, group, resource, kind, time, .. } = head;
        let subject = Subject { scope, namespace, group, resource, kind, action: dropped.action };
        let empty = Dropped { action: dropped.action, since: dropped.since, names: Some(BTreeSet::new()) };
        let (until, all) = self.0.entry(subject).or_insert((time, empty));
        *until = time.max(*until);
        all.absorb(dropped);
    }

    pub fn into_records(self) -> impl Iterator<Item = Record> {
        self.0.into_iter().map(|(subject, (time, dropped))| {
            let Subject { scope, namespace, group, resource, kind, .. } = subject;
            let head = Head {
                time,
                action: Action::Gap,
                message: timestamp(dropped.since).to_string(),
                dropped: Some(dropped),
                scope,
                namespace,
                group,
                resource,
                kind,
                ..Head::default()
            };
            Record::new(head, Bytes::new())
        })
    }
}

/// Reads a note, as far as it concerns the objects called `name`, or all if that is empty. Also returns a head like
/// those of the dropped records.
pub fn read(note: Head, name: &str) -> Option<(Omission, Head)> {
    let Dropped { action, since, names } = note.dropped.clone()?;
    let mut omission = Omission {
        action,
        group: note.group.clone(),
        kind: note.kind.clone(),
        namespace: note.namespace.clone(),
        since: timestamp(since),
        until: timestamp(note.time),
        names,
    };

    if !name.is_empty() {
        if !omission.may_concern(&note.kind, &note.namespace, name) {
            return None;
        }
        omission.names = Some([name_hash(name)].into());
    }
    Some((omission, Head { action, name: name.to_owned(), dropped: None, ..note }))
}

/// One sentence about all of `omissions`; `None` if there are none.
pub fn warning(omissions: &[Omission]) -> Option<String> {
    let until = omissions.iter().map(|omission| omission.until).max()?;
    let subjects: BTreeSet<String> = omissions
        .iter()
        .map(|Omission { kind, namespace, .. }| match namespace.is_empty() {
            true => kind.clone(),
            false => format!("{kind} in {namespace}"),
        })
        .collect();

    Some(format!(
        "for lack of space, the history has dropped entries of its busiest objects up to {until}: {}",
        terminal::names(subjects)
    ))
}
