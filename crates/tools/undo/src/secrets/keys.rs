//! The store keys of the earlier values of Secrets, and the choice of which values to delete. Pure.
//!
//! Format 1: `v1/NAMESPACE/NAME/MILLISECONDS.REVISION.BYTES` below the prefix holds a `history::Entry` as JSON. The key
//! says all that pruning needs, so that no value has to be read or decrypted for it.

use std::collections::BTreeMap;
use std::fmt;

/// The name in a gap marker: a key which says that its namespace lacks earlier values up to the key's time. No Secret
/// can have this name.
pub const GAP: &str = "_gap";
pub const FORMAT: &str = "v1/";
/// The least size that a stored earlier value of a Secret counts toward the size limit of all such values. This bounds
/// the number of keys.
const BYTES_MIN: usize = 2048;

/// The parsed store key of one earlier value of a Secret, or of a marker that such values are missing (see [`GAP`]).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The time of the write that replaced the value, in milliseconds since 1970.
    pub time: i64,
    pub revision: u64,
    pub namespace: String,
    pub name: String,
    pub bytes: usize,
}

impl Key {
    pub fn gap(namespace: &str, time: i64) -> Key {
        Key { time, revision: 0, namespace: namespace.into(), name: GAP.into(), bytes: 0 }
    }

    pub fn parse(text: &str) -> Option<Key> {
        let (namespace, rest) = text.strip_prefix(FORMAT)?.split_once('/')?;
        let (name, numbers) = rest.split_once('/')?;
        let mut numbers = numbers.splitn(3, '.');
        Some(Key {
            time: numbers.next()?.parse().ok()?,
            revision: numbers.next()?.parse().ok()?,
            bytes: numbers.next()?.parse().ok()?,
            namespace: namespace.into(),
            name: name.into(),
        })
    }

    pub fn cost(&self) -> usize {
        self.bytes.max(BYTES_MIN)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Key { time, revision, namespace, name, bytes } = self;
        write!(f, "{FORMAT}{namespace}/{name}/{time}.{revision}.{bytes}")
    }
}

/// The writes to the store that remove expired and surplus values.
#[derive(Debug, Default)]
pub struct Pruning {
    /// The gap markers to write: one key for each namespace that loses values before they expire, which says up to what
    /// time its values are missing. They have to be written before the deletions.
    pub gaps: Vec<Key>,
    pub deletions: Vec<Key>,
}

/// Chooses which earlier values of Secrets to delete, by their `keys`: first all that are not newer than `expired`
/// (milliseconds since 1970). Then, while the rest exceeds `bytes_max`, the namespace that takes most space loses its
/// oldest value, so that a busy namespace does not push out the values of the others.
pub fn prune(mut keys: Vec<Key>, expired: i64, bytes_max: usize) -> Pruning {
    #[derive(Default)]
    struct Share {
        bytes: usize,
        newest_first: Vec<Key>,
        has_gap: bool,
        new_gap: Option<Key>,
    }

    let mut pruning = Pruning::default();
    let mut shares: BTreeMap<String, Share> = BTreeMap::new();
    keys.sort();
    for key in keys.into_iter().rev() {
        let share = shares.entry(key.namespace.clone()).or_default();
        if key.time <= expired || key.name == GAP && share.has_gap {
            pruning.deletions.push(key);
        } else if key.name == GAP {
            share.has_gap = true;
        } else {
            share.bytes += key.cost();
            share.newest_first.push(key);
        }
    }

    let mut total: usize = shares.values().map(|share| share.bytes).sum();
    while total > bytes_max
        && let Some(share) = shares.values_mut().max_by_key(|share| share.bytes)
        && let Some(key) = share.newest_first.pop()
    {
        total -= key.cost();
        share.bytes -= key.cost();
        share.new_gap = Some(Key::gap(&key.namespace, key.time));
        pruning.deletions.push(key);
    }

    pruning.gaps = shares.into_values().filter_map(|share| share.new_gap).collect();
    pruning
}
