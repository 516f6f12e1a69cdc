//! Chooses the records that a full history drops: those of its largest user. Pure.
//!
//! The namespace with the most bytes loses records first. Within it, the resource and user with the most bytes lose
//! first, and among their objects the busiest, beginning with its oldest records. A namespace's deletions are counted
//! apart from its other records, and go last.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use erased::Sort as _;

use crate::block::Block;
use crate::entry::Action;
use crate::record::{Head, Record};

/// Deletions beyond their reserve count as this many times smaller than they are.
const DELETION_DISCOUNT: u64 = 4;

/// The records of one object that one user has written: either its deletions or the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Series {
    /// Each hash covers the one before it.
    namespace: u64,
    source: u64,
    object: u64,
    is_deletion: bool,
}

impl Series {
    pub fn of(head: &Head) -> Series {
        let is_deletion = head.action.is_deletion();
        let namespace = hash((&head.scope.0, is_deletion));
        let source = hash((namespace, head.written(), &head.user));
        Series { namespace, source, object: hash((source, &head.kind, &head.name)), is_deletion }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The disk space that a series takes in one file.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub series: Series,
    pub bytes: u64,
}

/// Divides the bytes of a file's `blocks` among their series, by the sizes of the records before compression.
pub fn usage(blocks: &[Block]) -> Vec<Usage> {
    let mut bytes_by_series: HashMap<Series, u64> = HashMap::new();
    for block in blocks {
        let records = block.records().unwrap_or_default();
        let inflated = records.iter().map(Record::bytes).sum::<usize>() as u64;

        for record in records.iter().filter(|record| record.head.action != Action::Gap) {
            let share = block.bytes.len() as u64 * record.bytes() as u64 / inflated;
            *bytes_by_series.entry(Series::of(&record.head)).or_default() += share.max(1);
        }
    }
    bytes_by_series.into_iter().map(|(series, bytes)| Usage { series, bytes }).collect()
}

struct Candidate {
    file: u64,
    usage: Usage,
    /// The bytes that its group still has when it is this candidate's turn.
    group_bytes: u64,
}

/// Returns, by file, what to drop in order to free `excess` bytes. `files` have their numbers, the oldest first. The
/// smallest users' deletions, up to `reserve` bytes in all, go only after everything else.
pub fn choose<'a>(
    files: impl Iterator<Item = (u64, &'a [Usage])>,
    excess: u64,
    reserve: u64,
) -> BTreeMap<u64, Vec<Usage>> {
    let mut order: Vec<Candidate> = files
        .flat_map(|(file, usage)| {
            usage.iter().map(move |usage| Candidate { file, usage: *usage, group_bytes: 0 })
        })
        .collect();

    // Each sort is stable, and so keeps the order within a group. Among objects of a similar size, age decides.
    measure_groups(&mut order, |series| series.object);
    order.order_by_key(|candidate| Reverse(candidate.group_bytes.checked_ilog2()));
    measure_groups(&mut order, |series| series.source);
    order.order_by_key(|candidate| Reverse(candidate.group_bytes));
    measure_groups(&mut order, |series| series.namespace);

    let weight = |candidate: &Candidate| match candidate.usage.series.is_deletion {
        true => candidate.group_bytes / DELETION_DISCOUNT,
        false => candidate.group_bytes,
    };
    order.order_by_key(|candidate| Reverse(weight(candidate)));

    let mut reserved = 0;
    for candidate in order.iter_mut().rev().filter(|candidate| candidate.usage.series.is_deletion) {
        reserved += candidate.usage.bytes;
        if reserved <= reserve {
            candidate.group_bytes = 0;
        }
    }
    order.order_by_key(|candidate| Reverse(weight(candidate)));

    let mut chosen: BTreeMap<u64, Vec<Usage>> = BTreeMap::new();
    let mut freed = 0;
    for Candidate { file, usage, .. } in order {
        if freed >= excess {
            break;
        }
        freed += usage.bytes;
        chosen.entry(file).or_default().push(usage);
    }
    chosen
}

/// Sets each candidate's `group_bytes` to the bytes of the candidates of its group from there to the end.
fn measure_groups(order: &mut [Candidate], group: fn(&Series) -> u64) {
    let mut totals: HashMap<u64, u64> = HashMap::new();
    for candidate in order.iter_mut().rev() {
        let total = totals.entry(group(&candidate.usage.series)).or_default();
        *total += candidate.usage.bytes;
        candidate.group_bytes = *total;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file with records of `namespace/name`, of so many bytes.
    fn file(key: &str, action: Action, bytes: u64) -> Vec<Usage> {
        let (namespace, name) = key.split_once('/').unwrap();
        let scope = (namespace.to_owned(), String::new());
        let head = Head { action, scope, name: name.into(), ..Head::default() };
        vec![Usage { series: Series::of(&head), bytes }]
    }

    fn dropped(files: &[Vec<Usage>], excess: u64, reserve: u64) -> Vec<u64> {
        choose((0..).zip(files.iter().map(Vec::as_slice)), excess, reserve).into_keys().collect()
    }

    #[test]
    fn the_busiest_object_loses_its_oldest_records() {
        let files = ["a/quiet", "a/busy", "a/busy", "a/busy"].map(|key| file(key, Action::Changed, 100));
        assert_eq!(dropped(&files, 100, 0), [1]);
    }

    #[test]
    fn many_small_objects_of_one_namespace_go_before_a_larger_one_elsewhere() {
        let mut files = vec![file("a/large", Action::Changed, 300)];
        files.extend((0..10).map(|n| file(&format!("b/{n}"), Action::Changed, 100)));
        assert_eq!(dropped(&files, 300, 0), [1, 2, 3]);
    }

    #[test]
    fn deletions_within_the_reserve_outlast_even_smaller_users() {
        let files = [file("a/gone", Action::Deleted, 9000), file("b/x", Action::Changed, 100)];
        assert_eq!(dropped(&files, 100, 9000), [1]);
        assert_eq!(dropped(&files, 100, 8999), [0]);
    }

    #[test]
    fn a_flood_of_deletions_displaces_neither_other_deletions_nor_changes() {
        let mut files = vec![file("a/gone", Action::Deleted, 100), file("a/x", Action::Changed, 100)];
        files.extend((0..10).map(|n| file(&format!("a/{n}"), Action::Deleted, 1000)));
        assert_eq!(dropped(&files, 3000, 5000), [2, 3, 4]);
    }
}
