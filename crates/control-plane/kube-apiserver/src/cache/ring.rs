//! The recent events of one resource, from which a watch resumes.

use std::collections::VecDeque;
use std::sync::Arc;

use apimachinery::object::Attributes;

use super::events::{CachedEvent, Frame};

/// Most events that the ring of a small collection keeps.
pub(crate) const EVENTS_MAX: usize = 2048;
/// Bytes of bodies beyond which a ring shrinks to [`EVENTS_MIN`] events.
const BYTES_MAX: usize = 4 << 20;
/// As many as upstream keeps, however old they are.
const EVENTS_MIN: usize = 100;
/// A ring may always hold one event for this many objects. A client takes long to read a large list, and would list
/// forever if the events of that time were gone when it begins to watch.
const OBJECTS_PER_EVENT: usize = 4;

/// An event without its bodies. It cannot be sent, but it shows which watchers have not missed it: a client with a
/// selector and without bookmarks resumes from the last event that it selected, which may be hours old.
struct Expired {
    revision: u64,
    attributes: Arc<Attributes>,
    /// The attributes before the event, if they differ.
    previous: Option<Arc<Attributes>>,
}

#[derive(Default)]
pub(super) struct Ring {
    /// The ring knows of every event after this revision.
    after: u64,
    /// Older than all of `events`.
    expired: VecDeque<Expired>,
    events: VecDeque<Arc<CachedEvent>>,
    bytes: usize,
}

impl Ring {
    /// No watch may resume from before `revision`.
    pub(super) fn start_after(&mut self, revision: u64) {
        self.after = self.after.max(revision);
    }

    /// `objects` is the size of the collection.
    pub(super) fn push(&mut self, event: Arc<CachedEvent>, objects: usize) {
        self.bytes += event.object.body.len();
        self.events.push_back(event);
        self.trim_expired();

        let least = EVENTS_MIN.max(objects / OBJECTS_PER_EVENT);
        while self.events.len() > least
            && (self.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.pop()
        {
            self.start_after(oldest.revision);
        }
    }

    /// Frees the bodies of the events up to `revision`.
    pub(super) fn expire(&mut self, revision: u64) {
        while self.events.front().is_some_and(|event| event.revision <= revision)
            && let Some(event) = self.pop()
        {
            // Most changes leave the attributes as they are, so the events of an object can share them.
            let attributes = &event.object.attributes;
            let last = self.expired.back().map(|last| &last.attributes);
            let attributes = last.filter(|last| *last == attributes).unwrap_or(attributes).clone();
            let previous = event.previous.as_ref().map(|previous| &previous.attributes);
            let previous = previous.filter(|previous| **previous != attributes).cloned();

            self.expired.push_back(Expired { revision: event.revision, attributes, previous });
            self.trim_expired();
        }
        self.events.shrink_to_fit();
    }

    /// The events after `revision` that `selects` accepts. If one is gone that `selects` may accept, the error is the oldest revision from
    /// which this watcher could resume.
    pub(super) fn since(
        &self,
        revision: u64,
        selects: impl Fn(&Attributes) -> bool,
    ) -> Result<Arc<[Frame]>, u64> {
        let mut unseen = self.expired.iter().rev().take_while(|event| event.revision > revision);
        let missed = unseen
            .find(|event| selects(&event.attributes) || event.previous.as_deref().is_some_and(&selects));
        let oldest = self.after.max(missed.map_or(0, |event| event.revision));
        if revision < oldest {
            return Err(oldest);
        }

        let from = self.events.partition_point(|event| event.revision <= revision);
        let selected = self.events.range(from..).filter(|event| event.kind_for(&selects).is_some());
        Ok(selected.map(|event| Frame::new(event.clone())).collect())
    }

    /// The attributes in each event after `revision`; `None` if one of these events is forgotten.
    pub(super) fn changed_since(&self, revision: u64) -> Option<Vec<Arc<Attributes>>> {
        let kept = self.events.iter().rev().map(|event| (event.revision, &event.object.attributes));
        let expired = self.expired.iter().rev().map(|event| (event.revision, &event.attributes));
        let newer = kept.chain(expired).take_while(|(changed, _)| *changed > revision);
        (revision >= self.after).then(|| newer.map(|(_, attributes)| attributes.clone()).collect())
    }

    fn pop(&mut self) -> Option<Arc<CachedEvent>> {
        let event = self.events.pop_front()?;
        self.bytes -= event.object.body.len();
        Some(event)
    }

    fn trim_expired(&mut self) {
        while self.expired.len() + self.events.len() > EVENTS_MIN
            && let Some(oldest) = self.expired.pop_front()
        {
            self.start_after(oldest.revision);
        }
    }
}
