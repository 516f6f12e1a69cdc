//! The names of snapshots, and which old ones a server may delete. A directory or bucket may hold those of other
//! servers and clusters, also with the same node name.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use data_dir::{Marker, SnapshotRecords};
use erased::Sort;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::config::Config;
use crate::directory::{SUFFIX, Snapshot, file_name, list};
use crate::s3::Bucket;

/// The name of scheduled snapshots, of which only the newest are kept.
pub const SCHEDULED: &str = "scheduled";

const TIME_FORMAT: &str = "%Y%m%d-%H%M%S";
const ID_LENGTH: usize = 8;
/// How far the clock of a file server or a bucket may be ahead.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(15 * 60);

/// The snapshots that this server saves under one name: `NAME-NODE-TIME-ID.tar.gz`.
pub struct Series {
    /// The part before the time.
    prefix: String,
    /// `None` until the server has saved a snapshot.
    id: Option<String>,
    records: SnapshotRecords,
}

impl Series {
    pub fn of(config: &Config, name: &str) -> Result<Series> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        ensure!(
            !name.is_empty() && !name.starts_with('.') && name.len() <= 100 && name.chars().all(is_allowed),
            "{name:?} is not a valid snapshot name: use up to 100 letters, digits, '-', '_' and '.'"
        );

        let marker = Marker::read(&config.data_dir)?.unwrap_or_default();
        let prefix = format!("{name}-{}-", config.node_name);
        Ok(Series { prefix, id: marker.snapshot_id, records: marker.snapshots })
    }

    /// The file name of a snapshot that is saved now.
    pub(crate) fn next_file_name(self, data_dir: &Path) -> Result<String> {
        let mut id = String::new();
        Marker::update(data_dir, |marker| {
            id = marker.snapshot_id.get_or_insert_with(|| pki::random_text(ID_LENGTH)).clone();
        })?;

        Ok(format!("{}{}-{id}{SUFFIX}", self.prefix, Timestamp::now().strftime(TIME_FORMAT)))
    }

    /// The time in a file name; `None` if the file is not of this series.
    pub(crate) fn time_of(&self, file: &str, is_local: bool) -> Option<Timestamp> {
        let rest = file.strip_prefix(&self.prefix)?.strip_suffix(SUFFIX)?;
        let before_id = self.id.as_ref().and_then(|id| rest.strip_suffix(&format!("-{id}")));
        // A name without an ID is this cluster's only on its own disk.
        let time = before_id.or(is_local.then_some(rest))?;

        Offset::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?).ok()
    }

    /// The snapshots of this series that may be deleted if the newest `kept` stay. 0 keeps all.
    fn surplus(&self, mut snapshots: Vec<Snapshot>, kept: usize, is_local: bool) -> Vec<Snapshot> {
        if kept == 0 {
            return Vec::new();
        }

        // The name gives the order, because an upload may have been made late.
        let time_of = |snapshot: &Snapshot| self.time_of(&file_name(&snapshot.path), is_local);
        // Snapshots from before this cluster existed may be all that is left of an earlier one.
        let earliest = self.records.cluster_created.unwrap_or(i64::MIN);
        // After a wrong clock, snapshots from the future would push out each new one as soon as it is saved.
        let latest = Timestamp::now() + MAX_CLOCK_SKEW;
        snapshots.retain(|snapshot| {
            time_of(snapshot)
                .is_some_and(|time| time.as_second() >= earliest && time.max(snapshot.saved) <= latest)
        });
        snapshots.order_by_key(time_of);

        snapshots.truncate(snapshots.len().saturating_sub(kept));
        snapshots.retain(|snapshot| !self.is_held(&file_name(&snapshot.path)));
        snapshots
    }

    /// The latest recorded snapshot is held too: if there are newer ones, nothing is known of what they contain.
    fn is_held(&self, file: &str) -> bool {
        let latest = self.records.recent.last().map(|latest| &latest.file);
        self.records.held.iter().chain(latest).any(|held| held == file)
    }

    /// What [`Series::prune`] would delete.
    pub fn surplus_in_directory(&self, directory: &Path, kept: usize) -> Result<Vec<Snapshot>> {
        Ok(self.surplus(list(directory)?, kept, true))
    }

    /// What [`Series::prune_bucket`] would delete.
    pub async fn surplus_in_bucket(&self, bucket: &Bucket, kept: usize) -> Result<Vec<Snapshot>> {
        Ok(self.surplus(bucket.list().await?, bucket.retention.unwrap_or(kept), false))
    }

    /// Deletes all but the newest `kept` in a directory, and spares those from before the cluster was emptied. Returns
    /// the deleted snapshots.
    pub fn prune(&self, directory: &Path, kept: usize) -> Result<Vec<Snapshot>> {
        let surplus = self.surplus_in_directory(directory, kept)?;
        for Snapshot { path, .. } in &surplus {
            std::fs::remove_file(path).with_context(|| format!("delete {}", path.display()))?;
        }
        Ok(surplus)
    }

    /// Like [`Series::prune`], in a bucket. The bucket's own retention overrides `kept`.
    pub async fn prune_bucket(&self, bucket: &Bucket, kept: usize) -> Result<Vec<Snapshot>> {
        let surplus = self.surplus_in_bucket(bucket, kept).await?;
        for snapshot in &surplus {
            bucket.delete(&snapshot.path).await?;
        }
        Ok(surplus)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_servers_snapshots_of_exactly_that_name_are_pruned() {
        let series = Series {
            prefix: "scheduled-n-".into(),
            id: Some("own".into()),
            records: SnapshotRecords::default(),
        };
        let names = [
            "scheduled-by-hand-n-20200101-000000-own",
            "scheduled-n-2-20200101-000000",
            "scheduled-other-20200101-000000",
            "scheduled-n-20200101-000000-another",
            "scheduled-n-20200101-000000-own-keep",
            "scheduled-n-20200101-000000",
            "scheduled-n-20200102-000000-own",
            "scheduled-n-20200103-000000-own",
        ];
        let snapshot = |name: &str| Snapshot {
            path: format!("{name}{SUFFIX}").into(),
            bytes: 0,
            saved: Timestamp::UNIX_EPOCH,
        };
        let all = names.map(snapshot);
        for (kept, is_local, want) in [(1, true, 5..7), (2, true, 5..6), (1, false, 6..7), (0, true, 0..0)] {
            assert_eq!(series.surplus(all.to_vec(), kept, is_local), all[want], "{kept} {is_local}");
        }
    }

    #[test]
    fn snapshots_from_the_future_push_out_no_others() {
        let series = Series { prefix: "scheduled-n-".into(), id: None, records: SnapshotRecords::default() };
        let all = [Timestamp::UNIX_EPOCH, Timestamp::now(), Timestamp::MAX].map(|saved| Snapshot {
            path: format!("scheduled-n-20200101-000000{SUFFIX}").into(),
            bytes: 0,
            saved,
        });
        assert_eq!(series.surplus(all.to_vec(), 1, true), all[..1]);
    }

    #[test]
    fn an_old_snapshot_that_was_uploaded_late_pushes_out_no_newer_one() {
        let series =
            Series { prefix: "s-".into(), id: Some("own".into()), records: SnapshotRecords::default() };
        let in_upload_order = ["20200102", "20200101"].map(|day| Snapshot {
            path: format!("s-{day}-000000-own{SUFFIX}").into(),
            bytes: 0,
            saved: Timestamp::now(),
        });

        assert_eq!(series.surplus(in_upload_order.to_vec(), 1, false), in_upload_order[1..]);
    }
}
