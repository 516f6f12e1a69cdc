//! Decides which snapshots to discard after a boot.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cri::image_store::{Snapshot, SnapshotKind};
use erased::Sort;

/// On a layer whose files have reached the disk.
pub const SYNCED_LABEL: &str = "isopod.io/synced";

pub fn is_unsynced_layer(snapshot: &Snapshot) -> bool {
    snapshot.kind() == SnapshotKind::Committed && !snapshot.labels.contains_key(SYNCED_LABEL)
}

/// The unsynced layers and all that is stacked on them, children first. The `needed` snapshots stay, with their parents.
pub fn to_discard<'a>(snapshots: &'a [Snapshot], needed: &BTreeSet<String>) -> Vec<&'a str> {
    let by_name: BTreeMap<&str, &Snapshot> =
        snapshots.iter().map(|snapshot| (snapshot.name.as_str(), snapshot)).collect();
    let stack = |name: &str| {
        let top = by_name.get(name).copied();
        std::iter::successors(top, |snapshot| by_name.get(snapshot.parent.as_str()).copied())
    };

    let kept: BTreeSet<&String> =
        needed.iter().flat_map(|name| stack(name)).map(|below| &below.name).collect();
    let is_replaced = |layer: &Snapshot| is_unsynced_layer(layer) && !kept.contains(&layer.name);

    let mut discarded: Vec<&str> =
        by_name.keys().copied().filter(|name| stack(name).any(is_replaced)).collect();
    discarded.order_by_key(|name| Reverse(stack(name).count()));
    discarded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsynced_layers_are_discarded_from_the_top_unless_something_needs_them() {
        // Two images share a base, and each has a container.
        let stacks = [
            ("base", "", SnapshotKind::Committed),
            ("db", "base", SnapshotKind::Committed),
            ("web", "base", SnapshotKind::Committed),
            ("db-1", "db", SnapshotKind::Active),
            ("web-1", "web", SnapshotKind::Active),
        ];

        for (synced, needed, discarded) in [
            ("base db web", "", ""),
            ("base db", "", "web-1 web"),
            ("db web", "", "db-1 web-1 db web base"),
            ("", "db-1", "web-1 web"),
            ("web", "db-1", ""),
            ("", "web unknown", "db-1 db"),
        ] {
            let snapshots = stacks.map(|(name, parent, kind)| {
                let label = synced.contains(name).then(|| (SYNCED_LABEL.to_owned(), "true".to_owned()));
                let labels = BTreeMap::from_iter(label);
                Snapshot { name: name.into(), parent: parent.into(), kind: kind.into(), labels }
            });
            let needed = needed.split_whitespace().map(str::to_owned).collect();

            assert_eq!(to_discard(&snapshots, &needed).join(" "), discarded, "synced: {synced}");
        }
    }
}
