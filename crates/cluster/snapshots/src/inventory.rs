//! Notices that a cluster was emptied, so that retention spares the snapshots from before.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::Result;
use data_dir::{ScheduledSnapshot, SnapshotRecords};
use erased::Sort;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use storage::{KeyRange, RangeRequest, Store};

/// The resources that make up applications. Pods, Jobs and the like are left out, because they come and go.
const COUNTED_RESOURCES: [&str; 9] = [
    "namespaces",
    "deployments",
    "statefulsets",
    "daemonsets",
    "cronjobs",
    "persistentvolumeclaims",
    "services/specs",
    "configmaps",
    "secrets",
];
/// A cluster that is filled and emptied every day must not fill its disk.
const MAX_HELD: usize = 5;
/// These bound the size of the marker.
const MAX_RECENT: usize = 100;
const MAX_NAMESPACES: usize = 16;

/// What a store holds when a snapshot is saved.
pub struct Inventory {
    /// When the namespace kube-system was created; `None` unless it is stored as plain JSON.
    cluster_created: Option<Timestamp>,
    /// How many objects of [`COUNTED_RESOURCES`] users have created, by namespace.
    namespaces: BTreeMap<String, usize>,
}

impl Inventory {
    /// Reads the store, which needs a quorum.
    pub async fn take(store: &dyn Store) -> Result<Inventory> {
        let mut namespaces = BTreeMap::new();
        for resource in COUNTED_RESOURCES {
            let prefix = format!("/registry/{resource}/");
            let request =
                RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::prefix(prefix.clone())) };
            let entries = store.range(request).await?.kvs;
            for path in
                entries.iter().map(|entry| &entry.key[prefix.len()..]).filter(|path| !is_built_in(path))
            {
                let namespace = path.split(|byte| *byte == b'/').next().unwrap_or_default();
                *namespaces.entry(String::from_utf8_lossy(namespace).into_owned()).or_default() += 1;
            }
        }

        let request = RangeRequest::new(KeyRange::prefix("/registry/namespaces/kube-system"));
        let entries = store.range(request).await?.kvs;
        let namespace =
            entries.first().and_then(|entry| apimachinery::object::read::<Namespace>(&entry.value).ok());
        let created = namespace.and_then(|namespace| namespace.metadata.creation_timestamp);
        let cluster_created = created.and_then(|time| Timestamp::from_second(time.0.as_second()).ok());

        Ok(Inventory { cluster_created, namespaces })
    }

    /// Records when the cluster began. Snapshots from before are those of a store that was lost.
    pub fn record_cluster(&self, records: &mut SnapshotRecords) {
        // A cluster that was created with a wrong clock would otherwise keep every snapshot.
        let created = self.cluster_created.filter(|created| *created <= Timestamp::now());
        records.cluster_created = created.map(Timestamp::as_second);
    }

    /// Records a new scheduled snapshot. If it has less than half the objects of the fullest among the `retention`
    /// snapshots before it, that one is held, and so is the newest that was more than twice as full.
    pub fn record_scheduled(&self, records: &mut SnapshotRecords, file: &str, retention: usize) {
        let objects: usize = self.namespaces.values().sum();
        let fullest = records.recent.iter().max_by_key(|snapshot| snapshot.objects);
        if let Some(fullest) = fullest.filter(|fullest| fullest.objects > 2 * objects) {
            tracing::warn!(
                snapshot = fullest.file.as_str(),
                objects_before = fullest.objects,
                objects_now = objects,
                "most of the cluster's objects were deleted, so a snapshot from before the deletion is kept beyond the retention limit"
            );

            // The fullest may be days older, and gone from a bucket that has a shorter retention.
            let newest = records.recent.iter().rfind(|snapshot| snapshot.objects > 2 * objects);
            for snapshot in
                [Some(fullest), newest.filter(|newest| newest.file != fullest.file)].into_iter().flatten()
            {
                records.held.push(snapshot.file.clone());
                records.held_for.insert(snapshot.file.clone(), self.emptied_since(snapshot));
            }

            release_surplus(records);
            records.recent.clear();
        }

        records.recent.push(ScheduledSnapshot { file: file.to_owned(), objects, namespaces: self.largest() });
        keep_last(&mut records.recent, retention.clamp(1, MAX_RECENT));
    }

    fn largest(&self) -> BTreeMap<String, usize> {
        let mut namespaces = Vec::from_iter(self.namespaces.clone());
        namespaces.order_by_key(|(_, objects)| Reverse(*objects));
        namespaces.into_iter().take(MAX_NAMESPACES).collect()
    }

    /// The namespaces that have less than half the objects that they had in `snapshot`.
    fn emptied_since(&self, snapshot: &ScheduledSnapshot) -> Vec<String> {
        let now = |name: &str| self.namespaces.get(name).copied().unwrap_or(0);
        snapshot
            .namespaces
            .iter()
            .filter(|(name, before)| **before > 2 * now(name))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

/// Beyond [`MAX_HELD`], the namespaces for which most snapshots are held lose their oldest. So a tenant that fills and
/// empties its namespace again and again pushes out its own snapshots.
fn release_surplus(records: &mut SnapshotRecords) {
    while records.held.len() > MAX_HELD {
        let reasons: Vec<_> = records.held.iter().map(|file| records.held_for.get(file)).collect();
        let share = |index: usize| reasons.iter().filter(|reason| **reason == reasons[index]).count();
        let oldest = (0..reasons.len()).min_by_key(|index| Reverse(share(*index))).unwrap_or(0);

        let file = records.held.remove(oldest);
        records.held_for.remove(&file);
    }
}

fn keep_last<T>(items: &mut Vec<T>, count: usize) {
    let surplus = items.len().saturating_sub(count);
    items.drain(..surplus);
}

/// Whether an object, given as `NAME` or `NAMESPACE/NAME`, is one that no user has created: an empty cluster has it
/// too, or `isopod update` keeps its last check in it.
fn is_built_in(path: &[u8]) -> bool {
    path.starts_with(b"kube-")
        || path.ends_with(b"/kube-root-ca.crt")
        || path.ends_with(b"/isopod-image-versions")
        || path == b"default"
        || path == b"default/kubernetes"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inventory(shop: usize, tenant: usize) -> Inventory {
        Inventory {
            cluster_created: None,
            namespaces: [("shop".into(), shop), ("tenant".into(), tenant)].into(),
        }
    }

    #[test]
    fn churn_in_one_namespace_does_not_push_out_the_snapshot_from_before_the_loss_of_another() {
        let mut records = SnapshotRecords::default();
        for index in 0..40 {
            let shop = if index <= 20 { 10 } else { 0 };
            let tenant = if index % 2 == 0 { 1000 } else { 0 };
            inventory(shop, tenant).record_scheduled(&mut records, &index.to_string(), 3);
        }

        assert_eq!(records.held, ["20", "32", "34", "36", "38"]);
        assert_eq!(records.held_for.len(), MAX_HELD);
    }

    #[test]
    fn only_a_few_snapshots_from_before_large_deletions_are_held() {
        let held_after = |counts: &[usize]| {
            let mut records = SnapshotRecords::default();
            for (index, &objects) in counts.iter().enumerate() {
                inventory(objects, 0).record_scheduled(&mut records, &index.to_string(), 3);
            }
            records.held.join(" ")
        };

        assert_eq!(held_after(&[0, 0, 10, 5, 6]), "");
        assert_eq!(held_after(&[10, 10, 4, 4, 0, 0]), "1 3");
        assert_eq!(held_after(&[100, 55, 0]), "0 1", "a snapshot in the middle of the deletion");
        assert_eq!(held_after(&[11, 10, 10, 0]), "0 2", "the last good one is not the fullest");
        assert_eq!(held_after(&[100, 60, 60, 60, 40]), "", "the fullest is gone already");
        assert_eq!(held_after(&[9, 0].repeat(7)), "4 6 8 10 12");
    }

    #[test]
    fn the_stored_check_for_updates_is_no_object_of_a_user() {
        assert!(is_built_in(b"shop/isopod-image-versions"));
        assert!(!is_built_in(b"shop/my-isopod-image-versions"));
    }
}
