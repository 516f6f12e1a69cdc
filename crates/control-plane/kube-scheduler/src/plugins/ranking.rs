//! Nodes by their scores, so that the best are found without visiting all others.

/// The greatest score among some slots, and how many have it.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Best {
    score: i32,
    count: u32,
}

const NONE: Best = Best { score: i32::MIN, count: 0 };

fn better(a: Best, b: Best) -> Best {
    match a.score.cmp(&b.score) {
        std::cmp::Ordering::Equal => Best { score: a.score, count: a.count + b.count },
        std::cmp::Ordering::Less => b,
        std::cmp::Ordering::Greater => a,
    }
}

/// A complete binary tree: the slots are its leaves, and each of its other nodes has the best of the two below it.
#[derive(Debug, Default)]
pub struct Ranking {
    /// The root is at index 1; the children of `i` are `2 * i` and `2 * i + 1`.
    tree: Vec<Best>,
}

impl Ranking {
    /// Builds the tree from scores by slot; `None` marks an infeasible node.
    pub fn new(scores: impl ExactSizeIterator<Item = Option<i32>>) -> Ranking {
        let leaves = scores.len().next_power_of_two();
        let mut tree = vec![NONE; 2 * leaves];
        for (leaf, score) in tree[leaves..].iter_mut().zip(scores) {
            *leaf = score.map_or(NONE, |score| Best { score, count: 1 });
        }
        for i in (1..leaves).rev() {
            tree[i] = better(tree[2 * i], tree[2 * i + 1]);
        }
        Ranking { tree }
    }

    fn leaves(&self) -> usize {
        self.tree.len() / 2
    }

    pub fn has_room_for(&self, slots: usize) -> bool {
        slots <= self.leaves()
    }

    pub fn set(&mut self, slot: usize, score: Option<i32>) {
        let mut i = self.leaves() + slot;
        self.tree[i] = score.map_or(NONE, |score| Best { score, count: 1 });
        while i > 1 {
            i /= 2;
            let best = better(self.tree[2 * i], self.tree[2 * i + 1]);
            if best == self.tree[i] {
                return;
            }
            self.tree[i] = best;
        }
    }

    /// The highest-scoring slots, in order.
    pub(crate) fn best_slots(&self) -> Vec<usize> {
        /// Leaves are scanned in runs of this many; a run without the best score is skipped.
        const RUN: usize = 64;
        let Some(best) = self.tree.get(1).filter(|best| best.count > 0) else { return Vec::new() };
        let run = RUN.min(self.leaves());
        let runs = self.leaves() / run;
        // One spare element, so that the scan needs no branch.
        let (mut slots, mut found) = (vec![0; best.count as usize + 1], 0);
        for start in (0..runs).filter(|i| self.tree[runs + i].score == best.score).map(|i| i * run) {
            for (i, leaf) in self.tree[self.leaves() + start..][..run].iter().enumerate() {
                slots[found] = start + i;
                found += usize::from(leaf.score == best.score);
            }
        }
        slots.truncate(found);
        slots
    }

    /// Among the highest-scoring slots, returns the one at index `tie` modulo their count.
    pub fn choose(&self, tie: u64) -> Option<usize> {
        let best = self.tree.get(1).filter(|best| best.count > 0)?;
        let mut at = (tie % u64::from(best.count)) as u32;
        let mut i = 1;
        while i < self.leaves() {
            let left = self.tree[2 * i];
            let in_left = if left.score == best.score { left.count } else { 0 };
            i = 2 * i + usize::from(at >= in_left);
            if at >= in_left {
                at -= in_left;
            }
        }
        Some(i - self.leaves())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_slots_are_those_that_ties_choose_from() {
        for slots in [0, 1, 2, 63, 64, 65, 1000] {
            let score = |slot: usize| (slot % 7 != 1).then_some((slot * slot % 191 / 8) as i32);
            let ranking = Ranking::new((0..slots).map(score));
            let best = (0..slots).filter_map(score).max();
            let want: Vec<usize> = (0..slots).filter(|slot| score(*slot) == best).collect();
            assert_eq!(ranking.best_slots(), want, "{slots} slots");
            assert_eq!(ranking.choose(0), want.first().copied());
        }
    }

    #[test]
    fn ties_are_broken_in_the_order_of_slots() {
        let mut ranking = Ranking::new([Some(5), None, Some(7), Some(7), Some(1)].into_iter());
        let chosen = |ranking: &Ranking| [0, 1, 2, u64::MAX].map(|tie| ranking.choose(tie));
        assert_eq!(chosen(&ranking), [Some(2), Some(3), Some(2), Some(3)]);
        ranking.set(2, Some(4));
        assert_eq!(chosen(&ranking), [Some(3); 4]);
        ranking.set(3, None);
        ranking.set(1, Some(5));
        assert_eq!(chosen(&ranking), [Some(0), Some(1), Some(0), Some(1)]);
        for slot in 0..5 {
            ranking.set(slot, None);
        }
        assert_eq!(ranking.choose(0), None);
        assert_eq!(Ranking::default().choose(0), None);
    }
}
