//! Finds the items of a list by their identities. Searching the list for each item would cost the square of its length,
//! and a custom resource may have a set of many thousands.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{Hash, Hasher};

use serde_json::Value;

/// The positions in a list, by the identity of their items.
pub struct ListIndex<I> {
    occurrences: HashMap<I, Occurrences>,
    /// For each position, the next one with the same identity.
    next: Vec<Option<usize>>,
    repeats: Vec<usize>,
}

struct Occurrences {
    first: usize,
    last: usize,
}

impl<I: Hash + Eq> ListIndex<I> {
    /// `identities` has one element for each item of the list.
    pub fn new(identities: impl IntoIterator<Item = I>) -> ListIndex<I> {
        let identities = identities.into_iter();
        let length = identities.size_hint().0;
        let mut index = ListIndex {
            occurrences: HashMap::with_capacity(length),
            next: Vec::with_capacity(length),
            repeats: Vec::new(),
        };

        for (position, identity) in identities.enumerate() {
            count_step();
            index.next.push(None);
            match index.occurrences.entry(identity) {
                Entry::Vacant(new) => drop(new.insert(Occurrences { first: position, last: position })),
                Entry::Occupied(mut known) => {
                    index.next[std::mem::replace(&mut known.get_mut().last, position)] = Some(position);
                    index.repeats.push(position);
                }
            }
        }
        index
    }

    /// The positions of the items with this identity, in ascending order.
    pub fn positions(&self, identity: &I) -> impl Iterator<Item = usize> + use<'_, I> {
        count_step();
        let first = self.occurrences.get(identity).map(|occurrences| occurrences.first);
        std::iter::successors(first, |position| self.next[*position])
    }

    pub fn first(&self, identity: &I) -> Option<usize> {
        self.positions(identity).next()
    }

    pub fn contains(&self, identity: &I) -> bool {
        self.first(identity).is_some()
    }

    /// The positions of the items whose identity an earlier item has too, in ascending order.
    pub fn repeats(&self) -> &[usize] {
        &self.repeats
    }
}

impl<'a> ListIndex<Identity<'a>> {
    /// Indexes items by the values of their `keys`, or by all of their value if there are no keys.
    pub fn by_keys(list: &'a [Value], keys: &'a [String]) -> ListIndex<Identity<'a>> {
        ListIndex::new(list.iter().map(|item| Identity { item, keys }))
    }
}

/// What tells an item of a set or a map list from the others.
#[derive(Clone, Copy)]
pub struct Identity<'a> {
    pub item: &'a Value,
    /// Empty in a set.
    pub keys: &'a [String],
}

impl Identity<'_> {
    fn parts(&self) -> impl Iterator<Item = Option<&Value>> {
        let whole = self.keys.is_empty().then_some(Some(self.item));
        self.keys.iter().map(|key| self.item.get(key)).chain(whole)
    }
}

impl Hash for Identity<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.parts().for_each(|part| part.hash(state));
    }
}

impl PartialEq for Identity<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.parts().eq(other.parts())
    }
}

impl Eq for Identity<'_> {}

#[cfg(debug_assertions)]
thread_local!(static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });

fn count_step() {
    #[cfg(debug_assertions)]
    STEPS.set(STEPS.get() + 1);
}

/// For tests: panics unless `work` on a list of `items` finds them through indexes, with a few steps for each.
#[cfg(debug_assertions)]
#[track_caller]
pub fn assert_linear<T>(items: usize, work: impl FnOnce() -> T) -> T {
    const STEPS_PER_ITEM_MAX: usize = 16;

    let before = STEPS.get();
    let outcome = work();
    let steps = STEPS.get() - before;
    assert!((items..=STEPS_PER_ITEM_MAX * items).contains(&steps), "{steps} steps for {items} items");
    outcome
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_position_of_a_repeated_identity_is_found() {
        let index = ListIndex::new("abacab".chars());

        assert_eq!(Vec::from_iter(index.positions(&'a')), [0, 2, 4]);
        assert_eq!((index.first(&'c'), index.first(&'d')), (Some(3), None));
        assert_eq!(index.repeats(), [2, 4, 5]);
    }

    #[test]
    fn only_the_keys_tell_items_apart_and_an_absent_key_is_not_a_null_one() {
        let list = [
            json!({"port": 1, "protocol": "TCP", "name": "a"}),
            json!({"port": 1}),
            json!({"port": 1, "protocol": null}),
            json!({"protocol": 1}),
            json!({"port": 1, "protocol": "TCP", "name": "b"}),
        ];
        let keys = ["port", "protocol"].map(String::from);

        assert_eq!(ListIndex::by_keys(&list, &keys).repeats(), [4]);
        assert_eq!(ListIndex::by_keys(&list, &[]).repeats(), [0; 0]);
    }
}
