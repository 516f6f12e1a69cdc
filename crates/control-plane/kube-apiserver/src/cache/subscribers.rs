//! The watchers of one resource, indexed by a field that they require. Every kubelet watches the pods of its node,
//! and a pod's change must not be offered to all of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use apimachinery::object::Attributes;

use super::events::{CachedEvent, EventKind, Frame, WatchBatch, memory_of};
use super::mailbox;

/// Decides which objects a watcher sees.
pub type Matches = Arc<dyn Fn(&Attributes) -> bool + Send + Sync>;

pub(super) struct Subscriber {
    pub matches: Option<Matches>,
    /// A field, and its value in every object that `matches` accepts.
    pub required: Option<(String, String)>,
    /// It has the events up to this revision already.
    pub after: u64,
    pub sender: mailbox::Sender,
}

impl Subscriber {
    fn kind_for(&self, event: &CachedEvent) -> Option<EventKind> {
        match &self.matches {
            _ if event.revision <= self.after => None,
            None => Some(event.kind),
            Some(matches) => event.kind_for(|attributes| matches(attributes)),
        }
    }
}

#[derive(Default)]
pub(super) struct Subscribers {
    by_id: HashMap<u64, Subscriber>,
    /// Those that require no field.
    unrestricted: BTreeSet<u64>,
    /// The others, by field and value.
    by_field: BTreeMap<String, HashMap<String, BTreeSet<u64>>>,
}

impl Subscribers {
    pub(super) fn add(&mut self, id: u64, subscriber: Subscriber) {
        let ids = match subscriber.required.clone() {
            Some((field, value)) => self.by_field.entry(field).or_default().entry(value).or_default(),
            None => &mut self.unrestricted,
        };
        ids.insert(id);
        self.by_id.insert(id, subscriber);
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.unrestricted.remove(&id);
        if let Some((field, value)) = self.by_id.remove(&id).and_then(|subscriber| subscriber.required)
            && let Some(by_value) = self.by_field.get_mut(&field)
            && let Some(ids) = by_value.get_mut(&value)
            && ids.remove(&id)
            && ids.is_empty()
        {
            by_value.remove(&value);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Subscribers::default();
    }

    /// Sends each watcher the events that it selects, and returns how many events they got in all.
    pub(super) fn notify(&mut self, frames: &Arc<[Frame]>) -> usize {
        let (mut deliveries, mut ended) = (0, Vec::new());
        let bytes = memory_of(frames);
        let mut offer = |id: &u64, places: Option<&[u32]>| {
            let Some(subscriber) = self.by_id.get(id) else { return };
            let kind_for = |event: &CachedEvent| subscriber.kind_for(event);
            let seen = match places {
                Some(places) => WatchBatch::among(frames, places, kind_for),
                None => WatchBatch::new(frames, kind_for),
            };

            deliveries += seen.as_ref().map_or(0, WatchBatch::events);
            if seen.is_some_and(|seen| !subscriber.sender.send(seen, bytes)) {
                ended.push(*id);
            }
        };

        self.unrestricted.iter().for_each(|id| offer(id, None));
        for (field, by_value) in &self.by_field {
            for (value, places) in places_by_value(frames, field) {
                by_value.get(value).into_iter().flatten().for_each(|id| offer(id, Some(&places)));
            }
        }

        ended.into_iter().for_each(|id| self.remove(id));
        deliveries
    }
}

/// Which frames concern each value of a field. An object that leaves a selection concerns its old value, too.
fn places_by_value<'a>(frames: &'a [Frame], field: &str) -> BTreeMap<&'a str, Vec<u32>> {
    let mut by_value: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (place, frame) in (0..).zip(frames) {
        for object in frame.event.previous.iter().chain([&frame.event.object]) {
            let places = by_value.entry(object.attributes.field(field).unwrap_or_default()).or_default();
            if places.last() != Some(&place) {
                places.push(place);
            }
        }
    }
    by_value
}
