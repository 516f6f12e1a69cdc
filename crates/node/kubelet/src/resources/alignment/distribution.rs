//! The arithmetic of `distribute-cpus-across-numa`: how many CPUs each NUMA node contributes to a request. Pure.

/// Splits `wanted` CPUs evenly, in multiples of `unit`, over as few NUMA nodes as possible. `free` has the number of free
/// CPUs of each node, and `node_size` is the average number of CPUs in a node. Of all such splits, the first that leaves
/// the free CPUs best balanced wins.
pub fn shares(free: &[usize], node_size: usize, wanted: usize, unit: usize) -> Option<Vec<usize>> {
    if wanted == 0 || !wanted.is_multiple_of(unit) {
        return None;
    }
    let units = wanted / unit;
    let fewest = units.div_ceil(node_size.div_ceil(unit).max(1));
    (fewest..=units.min(free.len())).find_map(|count| {
        let share = units / count * unit;
        let eligible: Vec<usize> = (0..free.len()).filter(|node| free[*node] >= share).collect();
        let candidates = combinations(&eligible, count)
            .into_iter()
            .flat_map(|nodes| splits(free, &nodes, share, units % count, unit));
        // Every split leaves the same total, so the sum of squares orders them as the variance does.
        candidates.min_by_key(|split| {
            free.iter().zip(split).map(|(had, taken)| (had - taken).pow(2)).sum::<usize>()
        })
    })
}

/// The ways to take `share` CPUs from each of `nodes`, and `extra` more units from some of them in turn.
fn splits(free: &[usize], nodes: &[usize], share: usize, extra: usize, unit: usize) -> Vec<Vec<usize>> {
    let even: Vec<usize> =
        (0..free.len()).map(|node| if nodes.contains(&node) { share } else { 0 }).collect();
    let mut found = Vec::new();
    for donors in (0..=extra).rev().flat_map(|count| combinations(nodes, count)) {
        let (mut split, mut missing) = (even.clone(), extra);
        for node in donors.repeat(extra) {
            if missing > 0 && split[node] + unit <= free[node] {
                split[node] += unit;
                missing -= 1;
            }
        }
        if missing == 0 {
            found.push(split);
        }
    }
    found
}

/// All choices of `count` items, in lexicographic order.
fn combinations(items: &[usize], count: usize) -> Vec<Vec<usize>> {
    if count == 0 {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (index, first) in items.iter().enumerate().take((items.len() + 1).saturating_sub(count)) {
        for mut choice in combinations(&items[index + 1..], count - 1) {
            choice.insert(0, *first);
            all.push(choice);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_split_evenly_over_the_fewest_nodes() {
        for (free, wanted, unit, expected) in [
            ([8, 8, 8], 8, 1, Some(vec![8, 0, 0])),
            ([8, 8, 8], 10, 1, Some(vec![5, 5, 0])),
            ([8, 8, 8], 10, 2, Some(vec![6, 4, 0])),
            ([8, 8, 8], 17, 1, Some(vec![6, 6, 5])),
            ([6, 7, 8], 11, 1, Some(vec![0, 5, 6])),
            ([4, 4, 4], 9, 1, Some(vec![3, 3, 3])),
            ([5, 5, 8], 17, 1, Some(vec![5, 5, 7])),
            ([1, 1, 8], 10, 1, None),
            ([3, 3, 3], 8, 2, None),
            ([8, 8, 8], 9, 2, None),
        ] {
            assert_eq!(shares(&free, 8, wanted, unit), expected, "{wanted} of {free:?}");
        }
    }
}
