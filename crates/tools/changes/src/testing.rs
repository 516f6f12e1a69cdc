//! History entries for the tests of this crate and of those that build on it.

use history::{Action, Entry};
use jiff::Timestamp;
use recovery::object::{Id, uid};
use serde_json::Value;

pub fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time in range")
}

pub fn entry(second: i64, action: Action, before: &Value) -> Entry {
    let Id { group, kind, namespace, name } = Id::of(before);
    let uid = uid(before).to_owned();
    let before = (action != Action::Created).then(|| before.clone());
    Entry {
        time: at(second),
        revision: second.unsigned_abs(),
        action,
        group,
        kind,
        namespace,
        name,
        uid,
        before,
        ..Entry::default()
    }
}
