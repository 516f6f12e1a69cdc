//! Shares a bounded amount of work among any number of objects, from one check to the next.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};

use crate::answer::Object;

/// Whose turn it is to get a closer look.
///
/// A *suspect* is an object in which an earlier look has found a problem. Suspects take turns among themselves, so
/// that a problem does not seem to end merely because the next turn is another object's.
#[derive(Debug)]
pub struct Turns {
    suspects: HashSet<Object>,
    /// Where the next turn begins among the suspects, and among the others.
    next: [usize; 2],
}

impl Default for Turns {
    /// Begins anywhere, so that a command that is run again looks at other objects.
    fn default() -> Turns {
        Turns::starting_at(RandomState::new().hash_one(()) as usize / 2)
    }
}

impl Turns {
    pub(crate) fn starting_at(position: usize) -> Turns {
        Turns { suspects: HashSet::new(), next: [position; 2] }
    }

    /// Keeps these objects from waiting for a whole round.
    pub fn suspect(&mut self, objects: impl IntoIterator<Item = Object>) {
        self.suspects.extend(objects);
    }

    /// Returns the items whose turn it is, and the objects of the others. It is the turn of up to `max` suspects and
    /// `max` others. The caller suspects an object again if it still has a problem.
    pub fn take<T>(&mut self, items: Vec<(Object, T)>, max: usize) -> (Vec<T>, Vec<Object>) {
        let suspects = std::mem::take(&mut self.suspects);
        let (first, second): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|(object, _)| suspects.contains(object));

        let (mut due, mut skipped) = (Vec::new(), Vec::new());
        for (group, next) in [first, second].into_iter().zip(&mut self.next) {
            let count = group.len().max(1);
            let start = *next % count;
            *next = start + max.min(count);
            for (position, (object, item)) in group.into_iter().enumerate() {
                match (position + count - start) % count < max {
                    true => due.push(item),
                    false => skipped.push(object),
                }
            }
        }

        self.suspects = skipped.iter().filter(|object| suspects.contains(object)).cloned().collect();
        (due, skipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: usize) -> Object {
        Object::new("Node", None, &number.to_string())
    }

    #[test]
    fn everybody_gets_a_turn_within_one_round_however_many_are_suspects() {
        for (count, broken) in [(0, 0), (7, 3), (10, 0), (95, 0), (95, 4), (95, 60), (95, 95)] {
            let mut turns = Turns::starting_at(93);
            turns.suspect((0..broken).map(node));

            let mut seen = HashSet::new();
            for _ in 0..usize::div_ceil(count, 10) {
                let (due, skipped) =
                    turns.take((0..count).map(|number| (node(number), number)).collect(), 10);
                assert!(due.len() <= 20 && due.len() + skipped.len() == count, "{count}: {due:?}");
                assert!(broken > 10 || (0..broken).all(|number| due.contains(&number)), "{count}: {due:?}");

                turns.suspect(due.iter().copied().filter(|number| *number < broken).map(node));
                seen.extend(due);
            }
            assert_eq!(seen.len(), count, "{broken} of {count}");
        }
    }
}
