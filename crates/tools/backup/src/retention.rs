//! Which backups are deleted. Pure.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use journal::KEPT_FOR;

use crate::catalog::{Backup, Catalog, State};
use crate::lineage::Lineage;

const DAY: SignedDuration = SignedDuration::from_hours(24);
/// A copy of the cluster may still be writing a backup that has no index.
const UNFINISHED_KEPT: SignedDuration = SignedDuration::from_hours(7 * 24);
/// A cluster that has made no backup for so long is taken to be gone.
const GONE_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);

/// For how many days, weeks and months with a backup the last one is kept.
#[derive(Clone, Copy)]
pub struct Policy {
    pub daily: u16,
    pub weekly: u16,
    pub monthly: u16,
}

impl Policy {
    pub fn keeps_all(self) -> bool {
        self.span().is_zero()
    }

    fn span(self) -> SignedDuration {
        DAY * i32::from(self.daily).max(7 * i32::from(self.weekly)).max(31 * i32::from(self.monthly))
    }
}

/// The scheduled backups of `cluster` that no rule keeps. A policy of zeros keeps all.
pub fn expired<'a>(catalog: &'a Catalog, cluster: &str, policy: Policy, now: Timestamp) -> Vec<&'a Backup> {
    if policy.keeps_all() {
        return Vec::new();
    }
    let own: Vec<&Backup> = catalog.0.iter().filter(|backup| backup.lineage.cluster == cluster).collect();
    let mut kept = BTreeSet::new();

    // A backup gives way only to one that is at least as good.
    let ranking = [State::Complete, State::NotConsistent, State::Partial];
    let measures: [fn(&Backup) -> State; 2] = [Backup::state, Backup::state_of_covered];
    for (worst, state) in (0..ranking.len()).flat_map(|worst| measures.map(|state| (worst, state))) {
        let whole = own.iter().copied().filter(|backup| backup.is_of_whole_cluster());
        let series: Vec<&Backup> =
            whole.filter(|backup| ranking[..=worst].contains(&state(backup))).collect();
        for (count, period) in [(policy.daily, "%F"), (policy.weekly, "%G-%V"), (policy.monthly, "%Y-%m")] {
            let mut periods = BTreeSet::new();
            let lasts = series
                .iter()
                .rev()
                .filter(|backup| periods.insert(backup.began.strftime(period).to_string()));
            kept.extend(lasts.take(count.into()).map(|backup| &backup.name));
        }
        for pair in series.windows(2) {
            if has_lost_data(pair[0], pair[1]) && now.duration_since(pair[0].began) < policy.span() {
                kept.insert(&pair[0].name);
            }
        }
    }

    let is_old = |backup: &Backup| {
        let age_min = match backup.state() {
            State::Unfinished => UNFINISHED_KEPT,
            _ if backup.is_of_whole_cluster() => DAY,
            // It is from before an update or a restore.
            _ => KEPT_FOR,
        };
        now.duration_since(backup.began) > age_min
    };
    own.into_iter()
        .filter(|backup| is_old(backup) && !backup.is_manual() && !kept.contains(&backup.name))
        .collect()
}

/// For each ancestor that seems to be gone, the number of its scheduled backups. Nothing lets them expire, because an
/// ancestor may only be switched off.
pub fn inherited(catalog: &Catalog, lineage: &Lineage, now: Timestamp) -> BTreeMap<String, usize> {
    let count = |(cluster, _): &(String, Timestamp)| {
        let backups = || catalog.finished().filter(|backup| backup.lineage.cluster == *cluster);
        let is_gone = backups().all(|backup| now.duration_since(backup.began) > GONE_AFTER);
        let scheduled = backups().filter(|backup| !backup.is_manual()).count();
        (is_gone && scheduled > 0).then(|| (cluster.clone(), scheduled))
    };
    lineage.ancestors.iter().filter_map(count).collect()
}

/// Whether a volume is gone, or a volume or the number of objects has shrunk to less than half.
fn has_lost_data(before: &Backup, after: &Backup) -> bool {
    let remaining = after.volumes();
    after.count("objects") < before.count("objects").map(|objects| objects / 2)
        || before
            .volumes()
            .iter()
            .any(|(name, bytes)| remaining.get(name).is_none_or(|left| *left < bytes / 2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::{day, of_application, stored};
    use crate::restic::Snapshot;

    /// The days whose backups are left after so many nights.
    fn left(nights: i64, backup: impl Fn(i64) -> Vec<Snapshot>) -> Vec<i64> {
        let mut catalog = Catalog(Vec::new());
        for night in 0..nights {
            catalog.0.extend(Catalog::of(backup(night)).0);
            let expired = expired(&catalog, "a", Policy { daily: 3, weekly: 2, monthly: 3 }, day(night));
            let names: Vec<String> = expired.iter().map(|backup| backup.name.clone()).collect();
            catalog.0.retain(|backup| !names.contains(&backup.name));
        }
        catalog.0.iter().map(|backup| backup.name.parse().unwrap()).collect()
    }

    #[test]
    fn the_last_of_each_day_week_and_month_is_kept() {
        assert_eq!(left(100, |night| stored("a", night, "", Some(""))), [58, 89, 94, 97, 98, 99]);
    }

    #[test]
    fn an_applications_backups_displace_none_of_the_cluster_and_expire_after_a_month() {
        let backup =
            |night| if night < 3 { stored("a", night, "", Some("")) } else { of_application(night, "") };
        assert_eq!(left(50, backup), Vec::from_iter((0..3).chain(19..50)));
    }

    #[test]
    fn a_manual_backup_never_expires() {
        let backup = |night| stored("a", night, "", Some(if night == 2 { "manual=true" } else { "" }));
        assert_eq!(left(200, backup)[0], 2);
    }

    #[test]
    fn a_parents_backups_are_counted_once_it_makes_no_more() {
        let catalog = Catalog::of([1, 2].map(|night| stored("a", night, "", Some(""))).concat());
        let restored = Lineage::original("a").child(day(1), day(3));

        assert!(inherited(&catalog, &restored, day(4)).is_empty());
        assert_eq!(inherited(&catalog, &restored, day(20))["a"], 2);
    }

    #[test]
    fn other_clusters_backups_are_not_touched() {
        assert_eq!(left(20, |night| stored("b", night, "", Some(""))).len(), 20);
    }

    #[test]
    fn worse_backups_neither_push_out_good_ones_nor_pile_up() {
        for worse in [None, Some("failures=1"), Some("inconsistent=1"), Some("files=2")] {
            let left = left(200, |night| stored("a", night, "", if night < 3 { Some("") } else { worse }));
            assert!(left.starts_with(&[0, 1, 2]) && left.len() < 12, "{worse:?}: {left:?}");
        }
    }

    #[test]
    fn sound_copies_stay_although_an_uncovered_place_makes_every_backup_partial() {
        for worse in ["failures=2 uncovered=1", "failures=1 uncovered=1 inconsistent=1"] {
            let left = left(200, |night| {
                stored("a", night, "", Some(if night < 3 { "failures=1 uncovered=1" } else { worse }))
            });
            assert!(left.starts_with(&[0, 1, 2]) && left.len() < 12, "{worse}: {left:?}");
        }
    }

    #[test]
    fn the_last_backup_before_a_loss_stays_for_the_longest_period() {
        for (volume, index) in [("volume=other", ""), ("bytes=4", ""), ("", "objects=20")] {
            let backup = |night| {
                if night <= 5 {
                    stored("a", night, "", Some(""))
                } else {
                    stored("a", night, volume, Some(index))
                }
            };
            assert!(left(95, backup).contains(&5) && !left(200, backup).contains(&5), "{volume}{index}");
        }
    }
}
