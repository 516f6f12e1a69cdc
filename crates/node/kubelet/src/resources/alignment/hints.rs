//! The topology manager: each resource hints at the NUMA nodes from which a container could have it, and the hints are
//! merged into one affinity. Pure.

use erased::Sort;

use super::{Policy, TopologyOptions};

/// NUMA nodes as bits.
pub type Mask = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    /// `None` means no NUMA preference.
    pub nodes: Option<Mask>,
    pub preferred: bool,
}

/// One resource's hints; `None` if it has no NUMA preference.
pub type Hints = Option<Vec<Hint>>;

pub fn mask(nodes: impl IntoIterator<Item = usize>) -> Mask {
    nodes.into_iter().filter(|n| *n < 64).fold(0, |mask, node| mask | 1 << node)
}

/// All combinations of NUMA nodes, smallest first.
pub fn choices(nodes: &[usize]) -> Vec<Mask> {
    let all: Vec<Mask> = (1u64..1 << nodes.len().min(16))
        .map(|chosen| {
            mask(nodes.iter().enumerate().filter(|(n, _)| chosen >> n & 1 == 1).map(|(_, node)| *node))
        })
        .collect();
    let mut all = all;
    all.order_by_key(|mask| (mask.count_ones(), mask.reverse_bits() ^ u64::MAX));
    all
}

/// Topology hints for `wanted` units of a resource. Each unit is given as the mask of its NUMA nodes. `reusable` units
/// are left by the pod's init containers and must be used first.
pub fn of_units(nodes: &[usize], all: &[Mask], free: &[Mask], reusable: &[Mask], wanted: usize) -> Vec<Hint> {
    let count = |units: &[Mask], mask: Mask| units.iter().filter(|at| **at & mask != 0).count();
    let mut least = nodes.len() as u32;
    let mut hints = Vec::new();
    for mask in choices(nodes) {
        if count(all, mask) >= wanted {
            least = least.min(mask.count_ones());
        }
        if count(reusable, mask) == reusable.len() && reusable.len() + count(free, mask) >= wanted {
            hints.push(mask);
        }
    }
    hints.into_iter().map(|m| Hint { nodes: Some(m), preferred: m.count_ones() == least }).collect()
}

/// The affinity of a container, and whether the policy admits it.
pub fn merge(
    policy: Policy,
    options: TopologyOptions,
    nodes: &[usize],
    distances: &dyn Fn(Mask) -> f64,
    hints: Vec<Hints>,
) -> (Hint, bool) {
    let everywhere = mask(nodes.iter().copied());
    if policy == Policy::None {
        return (Hint { nodes: None, preferred: true }, true);
    }
    let single = policy == Policy::SingleNumaNode;
    let hints = hints.into_iter().map(|hints| match hints {
        None => vec![Hint { nodes: None, preferred: true }],
        Some(list) if list.is_empty() => vec![Hint { nodes: None, preferred: false }],
        Some(list) => list,
    });
    let hints: Vec<Vec<Hint>> = hints
        .map(|list| match single {
            true => {
                let one = |h: &Hint| h.preferred && h.nodes.is_none_or(|m| m.count_ones() == 1);
                list.into_iter().filter(one).collect()
            }
            false => list,
        })
        .collect();
    let narrowest = |list: &Vec<Hint>| list.iter().filter_map(|h| h.nodes).map(Mask::count_ones).min();
    // No affinity can be narrower than what the most demanding resource needs.
    let needed = hints.iter().filter_map(narrowest).max().unwrap_or(0);
    let closest = options.prefer_closest && !single;
    let mut best: Option<Hint> = None;
    each_combination(&hints, &mut Vec::new(), &mut |combination| {
        let masks = || combination.iter().filter_map(|h| h.nodes);
        let merged = masks().fold(everywhere, |all, m| all & m);
        let agree = masks().all(|m| Some(m) == masks().next());
        let candidate =
            Hint { nodes: Some(merged), preferred: agree && combination.iter().all(|h| h.preferred) };
        if merged != 0 && best.is_none_or(|best| is_better(candidate, best, needed, closest, distances)) {
            best = Some(candidate);
        }
    });
    let mut best = best.unwrap_or(Hint { nodes: Some(everywhere), preferred: false });
    if single && best.nodes == Some(everywhere) {
        best.nodes = None;
    }
    (best, policy == Policy::BestEffort || best.preferred)
}

fn each_combination(hints: &[Vec<Hint>], chosen: &mut Vec<Hint>, f: &mut dyn FnMut(&[Hint])) {
    let Some(list) = hints.get(chosen.len()) else { return f(chosen) };
    for hint in list {
        chosen.push(*hint);
        each_combination(hints, chosen, f);
        chosen.pop();
    }
}

fn is_better(a: Hint, b: Hint, needed: u32, closest: bool, distances: &dyn Fn(Mask) -> f64) -> bool {
    let (m, n) = (a.nodes.unwrap_or(0), b.nodes.unwrap_or(0));
    let narrower = || {
        let by_number = (m.count_ones(), m) < (n.count_ones(), n);
        if closest && m.count_ones() == n.count_ones() {
            let (near, far) = (distances(m), distances(n));
            return near < far || near == far && by_number;
        }
        by_number
    };
    if a.preferred != b.preferred {
        return a.preferred;
    }
    if a.preferred || m.count_ones() == n.count_ones() {
        return narrower();
    }
    // Neither hint is preferred: choose the widest within the required number of NUMA nodes, else the narrowest.
    let rank = |mask: Mask| {
        let count = mask.count_ones();
        (count > needed, count.abs_diff(needed))
    };
    rank(m) < rank(n)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_list_numa_nodes_with_enough_free_resources() {
        let hint = |nodes, preferred| Hint { nodes: Some(nodes), preferred };
        // Two units on each of two NUMA nodes.
        let all = [1, 1, 2, 2];
        for (free, reusable, wanted, want) in [
            (&all[..], &[][..], 2, vec![hint(1, true), hint(2, true), hint(3, false)]),
            (&all, &[], 3, vec![hint(3, true)]),
            (&all[1..], &[], 2, vec![hint(2, true), hint(3, false)]),
            (&[1, 2], &[], 2, vec![hint(3, false)]),
            (&all[1..], &[1], 1, vec![hint(1, true), hint(3, false)]),
            (&[], &[], 1, vec![]),
        ] {
            assert_eq!(of_units(&[0, 1], &all, free, reusable, wanted), want, "{free:?} {wanted}");
        }
    }

    #[test]
    fn hints_are_merged_as_the_policy_says() {
        let hint = |nodes, preferred| Hint { nodes: Some(nodes), preferred };
        let (one, two, both) = (hint(1, true), hint(2, true), hint(3, false));
        let any = || vec![one, two, both];
        for (policy, hints, want, admitted) in [
            (Policy::None, vec![Some(vec![])], (None, true), true),
            (Policy::BestEffort, vec![Some(any()), Some(vec![two, both])], (Some(2), true), true),
            (Policy::BestEffort, vec![Some(vec![one]), Some(vec![two])], (Some(3), false), true),
            (Policy::Restricted, vec![Some(vec![one]), Some(vec![two])], (Some(3), false), false),
            (Policy::Restricted, vec![Some(vec![hint(3, true)]), None], (Some(3), true), true),
            (Policy::SingleNumaNode, vec![Some(vec![hint(3, true)]), None], (None, false), false),
            (Policy::SingleNumaNode, vec![Some(any()), Some(vec![one, both])], (Some(1), true), true),
            (Policy::SingleNumaNode, vec![None, None], (None, true), true),
            (Policy::Restricted, vec![Some(vec![]), None], (Some(3), false), false),
        ] {
            let merged = merge(policy, TopologyOptions::default(), &[0, 1], &|_| 0.0, hints.clone());
            assert_eq!(merged, (Hint { nodes: want.0, preferred: want.1 }, admitted), "{policy:?} {hints:?}");
        }
    }

    #[test]
    fn without_a_preferred_affinity_a_too_narrow_one_beats_a_too_wide_one() {
        let list =
            |masks: &[Mask]| Some(masks.iter().map(|m| Hint { nodes: Some(*m), preferred: false }).collect());
        for (other, want) in [(&[0b1100, 0b0111], 0b0100), (&[0b1100, 0b0011], 0b0011)] {
            let hints = vec![list(&[0b1_0000, 0b0111]), list(other)];
            let merged =
                merge(Policy::BestEffort, TopologyOptions::default(), &[0, 1, 2, 3, 4], &|_| 0.0, hints);
            assert_eq!(merged.0.nodes, Some(want), "{other:?}");
        }
    }
}
