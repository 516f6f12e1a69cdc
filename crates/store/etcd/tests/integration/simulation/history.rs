//! Checks the clients' observations against the cluster's committed history.
//!
//! Every response carries a revision, so the cluster itself reports the order of operations. It remains to check that
//! this order is linearizable: each response is correct at its revision, and an operation that began after another one
//! finished is ordered after it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use storage::{Event, EventBatch, Expect, Revision};

#[derive(Clone, Debug)]
pub enum Action {
    Read {
        key: String,
    },
    /// `None` deletes.
    Write {
        key: String,
        value: Option<String>,
        expect: Expect,
    },
}

type Seen = Option<(Bytes, Revision)>;

#[derive(Clone, Debug)]
pub enum Outcome {
    Found { value: Seen, revision: Revision },
    Written { revision: Revision },
    Unmet { value: Seen, revision: Revision },
}

#[derive(Clone, Debug)]
struct Call {
    action: Action,
    begun: u64,
    /// The response and its arrival time; without one, the call's outcome is unknown.
    ended: Option<(u64, Outcome)>,
}

#[derive(Default)]
pub struct History {
    calls: Mutex<Vec<Call>>,
    batches: Mutex<Vec<EventBatch>>,
    /// A logical clock, finer than simulated time.
    steps: AtomicU64,
    ended: AtomicBool,
}

impl History {
    fn step(&self) -> u64 {
        self.steps.fetch_add(1, Ordering::Relaxed)
    }

    pub fn begin(&self, action: Action) -> usize {
        let mut calls = self.calls.lock();
        calls.push(Call { action, begun: self.step(), ended: None });
        calls.len() - 1
    }

    pub fn finish(&self, call: usize, outcome: Outcome) {
        self.calls.lock()[call].ended = Some((self.step(), outcome));
    }

    pub fn watched(&self, batch: EventBatch) {
        self.batches.lock().push(batch);
    }

    pub fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
    }

    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    pub fn answered(&self) -> u64 {
        self.calls.lock().iter().filter(|call| call.ended.is_some()).count() as u64
    }

    /// A digest that is equal for identical runs.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        format!("{:?}", self.calls.lock()).hash(&mut hasher);
        format!("{:?}", self.batches.lock()).hash(&mut hasher);
        hasher.finish()
    }

    pub fn check(&self, agreed: &[Event]) {
        let calls = self.calls.lock();
        let answered = calls.iter().filter(|call| call.ended.is_some()).count();
        assert!(answered * 10 > calls.len(), "only {answered} of {} calls were answered", calls.len());
        let store = Store::new(agreed);
        calls.iter().for_each(|call| check_answer(call, &store));
        check_order(&calls, &store);
        check_watch(&self.batches.lock(), agreed);
    }
}

/// An event as its key, revision and value.
pub fn plain(event: &Event) -> (Bytes, Revision, Option<Bytes>) {
    let value = match event {
        Event::Put { kv, .. } => Some(kv.value.clone()),
        Event::Delete { .. } => None,
    };
    (event.key().clone(), event.revision(), value)
}

/// What each key held from which revision on.
struct Store<'a>(BTreeMap<&'a [u8], Vec<(Revision, Option<&'a Bytes>)>>);

impl<'a> Store<'a> {
    fn new(events: &'a [Event]) -> Store<'a> {
        let mut keys: BTreeMap<&[u8], Vec<_>> = BTreeMap::new();
        for event in events {
            let value = match event {
                Event::Put { kv, .. } => Some(&kv.value),
                Event::Delete { .. } => None,
            };
            keys.entry(event.key()).or_default().push((event.revision(), value));
        }
        Store(keys)
    }

    fn at(&self, key: &str, revision: Revision) -> Seen {
        let versions = self.0.get(key.as_bytes())?;
        let after = versions.partition_point(|(r, _)| *r <= revision);
        let (written, value) = versions[after.checked_sub(1)?];
        value.map(|value| (value.clone(), written))
    }

    /// When a value was written; each is written once.
    fn written(&self, key: &str, value: &str) -> Option<Revision> {
        let versions = self.0.get(key.as_bytes())?;
        let mut found = versions.iter().filter(|(_, v)| v.is_some_and(|v| *v == value));
        let revision = found.next().map(|(revision, _)| *revision);
        assert!(found.next().is_none(), "{key}={value} was written twice");
        revision
    }
}

fn is_met(expect: &Expect, before: &Seen) -> bool {
    match expect {
        Expect::Anything => true,
        Expect::Absent => before.is_none(),
        Expect::ModRevision(revision) => before.as_ref().is_some_and(|(_, written)| written == revision),
    }
}

/// A response must match the store's state at its revision.
fn check_answer(call: &Call, store: &Store<'_>) {
    match (&call.action, call.ended.as_ref().map(|(_, outcome)| outcome)) {
        (Action::Read { key }, Some(Outcome::Found { value, revision })) => {
            assert_eq!(*value, store.at(key, *revision), "{call:?}");
        }
        (Action::Write { key, value, expect }, Some(Outcome::Written { revision })) => {
            let now = store.at(key, *revision);
            let expected = value.as_ref().map(|value| (Bytes::copy_from_slice(value.as_bytes()), *revision));
            assert_eq!(now, expected, "an acknowledged write was lost: {call:?}");
            assert!(is_met(expect, &store.at(key, revision - 1)), "{call:?}");
        }
        (Action::Write { key, value, expect }, Some(Outcome::Unmet { value: seen, revision })) => {
            assert_eq!(*seen, store.at(key, *revision), "{call:?}");
            let deletes_nothing = value.is_none() && seen.is_none();
            assert!(deletes_nothing || !is_met(expect, seen), "{call:?}");
            if let Some(value) = value {
                assert_eq!(store.written(key, value), None, "a refused write took place: {call:?}");
            }
        }
        (Action::Write { key, value: Some(value), expect }, None) => {
            if let Some(revision) = store.written(key, value) {
                assert!(is_met(expect, &store.at(key, revision - 1)), "{call:?}");
            }
        }
        (_, None) => {}
        other => panic!("{other:?}"),
    }
}

/// An operation that began after another one finished must be ordered after it.
fn check_order(calls: &[Call], store: &Store<'_>) {
    let mut begun: Vec<&Call> = calls.iter().collect();
    begun.sort_by_key(|call| call.begun);
    let mut ended: Vec<(u64, Revision)> = calls
        .iter()
        .filter_map(|call| {
            let (at, outcome) = call.ended.as_ref()?;
            let (Outcome::Found { revision, .. }
            | Outcome::Written { revision }
            | Outcome::Unmet { revision, .. }) = outcome;
            Some((*at, *revision))
        })
        .collect();
    ended.sort_unstable();
    let (mut next, mut newest) = (0, 0);
    for call in begun {
        while ended.get(next).is_some_and(|(at, _)| *at < call.begun) {
            newest = newest.max(ended[next].1);
            next += 1;
        }
        match (&call.action, &call.ended) {
            (_, Some((_, Outcome::Written { revision }))) => {
                assert!(*revision > newest, "written into the past of {newest}: {call:?}");
            }
            (_, Some((_, Outcome::Found { revision, .. } | Outcome::Unmet { revision, .. }))) => {
                assert!(*revision >= newest, "older than {newest}, which somebody had seen: {call:?}");
            }
            (Action::Write { key, value: Some(value), .. }, None) => {
                if let Some(revision) = store.written(key, value) {
                    assert!(revision > newest, "written into the past of {newest}: {call:?}");
                }
            }
            _ => {}
        }
    }
}

/// A watch is complete and in order, whatever members it was served by.
fn check_watch(batches: &[EventBatch], agreed: &[Event]) {
    let upto = batches.last().map_or(0, |batch| batch.revision);
    let seen: Vec<_> = batches.iter().flat_map(|batch| &batch.events).map(plain).collect();
    let expected = agreed.iter().filter(|event| event.key().starts_with(b"/k") && event.revision() <= upto);
    let expected: Vec<_> = expected.map(plain).collect();
    assert_eq!(seen, expected, "the watch missed or reordered something up to revision {upto}");
}

#[cfg(test)]
mod tests {
    use std::panic::AssertUnwindSafe;
    use std::sync::Arc;

    use storage::KeyValue;

    use super::*;

    fn put(value: &'static str, revision: Revision) -> Event {
        let kv = KeyValue {
            key: "/k".into(),
            value: value.into(),
            create_revision: 2,
            mod_revision: revision,
            version: revision - 1,
            lease: 0,
        };
        Event::Put { kv: Arc::new(kv), previous: None }
    }

    fn write(history: &History, value: &str, revision: Revision) {
        let action = Action::Write { key: "/k".into(), value: Some(value.into()), expect: Expect::Anything };
        history.finish(history.begin(action), Outcome::Written { revision });
    }

    fn read(history: &History, value: &'static str, revision: Revision) {
        let found = Outcome::Found { value: Some((value.into(), revision)), revision };
        history.finish(history.begin(Action::Read { key: "/k".into() }), found);
    }

    /// Tests the checks themselves: each of these histories has one thing wrong.
    #[test]
    fn non_linearizable_histories_are_detected() {
        let agreed = [put("a", 2), put("b", 3)];
        let both = |history: &History| {
            write(history, "a", 2);
            write(history, "b", 3);
        };
        let cases: [(&str, &dyn Fn(&History), bool); 7] = [
            ("right", &|h| (both(h), read(h, "b", 3)).1, true),
            ("lost write", &|h| (both(h), write(h, "c", 4)).1, false),
            ("old read", &|h| (both(h), read(h, "a", 2)).1, false),
            ("wrong value", &|h| (both(h), read(h, "a", 3)).1, false),
            ("wrong order", &|h| (write(h, "b", 3), write(h, "a", 2)).1, false),
            (
                "watch with a gap",
                &|h| {
                    both(h);
                    h.watched(EventBatch { events: vec![put("b", 3)], revision: 3 });
                },
                false,
            ),
            (
                "whole watch",
                &|h| {
                    both(h);
                    h.watched(EventBatch { events: vec![put("a", 2)], revision: 2 });
                    h.watched(EventBatch { events: vec![put("b", 3)], revision: 3 });
                },
                true,
            ),
        ];
        for (name, make, right) in cases {
            let history = History::default();
            make(&history);
            let checked = std::panic::catch_unwind(AssertUnwindSafe(|| history.check(&agreed)));
            assert_eq!(checked.is_ok(), right, "{name}");
        }
    }
}
