//! Allocates numbers from a range. Dynamic allocation uses the upper part first, which leaves
//! the lower part to static allocation as long as possible.

use rand::RngExt as _;

/// The number of random attempts before a linear scan.
const GUESSES: u32 = 16;

/// Numbers `first..=last`, of which those below `first + static_part` are left for static requests while others remain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NumberRange {
    pub first: u128,
    pub last: u128,
    pub static_part: u128,
}

impl NumberRange {
    pub fn contains(&self, number: u128) -> bool {
        (self.first..=self.last).contains(&number)
    }

    /// A free number, chosen at random; `None` when the range is full.
    pub fn pick(&self, taken: impl Fn(u128) -> bool) -> Option<u128> {
        let dynamic = (self.first + self.static_part).min(self.last + 1);
        let mut random = rand::rng();
        for (from, to) in [(dynamic, self.last + 1), (self.first, dynamic)] {
            if from >= to {
                continue;
            }
            for _ in 0..GUESSES {
                let guess = random.random_range(from..to);
                if !taken(guess) {
                    return Some(guess);
                }
            }
            let start = random.random_range(from..to);
            if let Some(found) = (start..to).chain(from..start).find(|n| !taken(*n)) {
                return Some(found);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn dynamic_requests_leave_the_static_part_to_the_last() {
        let range = NumberRange { first: 10, last: 29, static_part: 5 };
        let mut taken = HashSet::new();
        for n in 0..20 {
            let picked = range.pick(|x| taken.contains(&x)).unwrap();
            assert!(range.contains(picked) && taken.insert(picked));
            assert_eq!(picked >= 15, n < 15, "{picked} as number {n}");
        }
        assert_eq!(range.pick(|x| taken.contains(&x)), None);
    }
}
