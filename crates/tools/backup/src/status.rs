//! The outcome of backups, kept in a ConfigMap for all servers, `isopod status`, `isopod why` and the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use apimachinery::cron::Schedule;
use application::advice;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use recovery::connection::Connection;
use recovery::latest_backup::LatestBackup;
pub use recovery::latest_backup::{CONFIG_MAP, VolumeBackup};
use recovery::{records, volumes};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use terminal::command;

use crate::catalog::{Backup, Catalog};
use crate::index::Index;
use crate::inventory::{Entry, State};
pub use crate::summary::{describe, newer_files};

/// The longest time for which a failed backup or a restore postpones the next due backup.
const RETRY_AFTER: SignedDuration = SignedDuration::from_hours(1);
/// How long after its scheduled time a backup counts as overdue. Until then, it may still be running.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_hours(12);
const FAILURE_CHARS_MAX: usize = 2000;
/// The advice for the user when expired backups could not be deleted; see [`Subject::Expiry`].
pub const EXPIRY_ADVICE: &str = "If the repository is append-only, set --backup-keep-daily, --backup-keep-weekly and \
    --backup-keep-monthly to 0.";

/// The category of a problem with the backups. Each category is reported separately, so that a small problem never
/// hides that nothing is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The latest attempt made no backup, or no backup was made in time.
    Saving,
    /// Saved data cannot be read.
    Damage,
    /// The latest backup has failed to save some volumes or host paths, or their copies are incomplete or inconsistent.
    Coverage,
    /// Other parts of the latest backup have failed, such as images or hooks.
    Parts,
    /// A backup to a repository other than the servers' usual one has failed, or the second repository is behind.
    Elsewhere,
    /// Expired backups could not be deleted.
    Expiry,
}

/// The errors of a backup that was made nevertheless, apart from the errors of single volumes and host paths.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Faults {
    /// The failures of parts such as images or hooks.
    pub parts: Option<String>,
    /// The damage that was found when saved files were read back.
    pub read_back: Option<String>,
    /// Why expired backups could not be deleted.
    pub expiry: Option<String>,
}

/// The outcome of the backups to `--backup-second-repository`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SecondRepository {
    /// Why the latest attempt made no complete backup in the second repository. `None` if it made one.
    failure: Option<String>,
    /// Since when the second repository lacks a complete backup that corresponds to one in the first. `None` while it
    /// is up to date. This reveals attempts that were killed or hang.
    pub behind_since: Option<Timestamp>,
    /// Why expired backups could not be deleted.
    pub expiry: Option<String>,
    /// Since when the pruning of the second repository, which frees the space of expired backups, has been put off.
    /// `None` if no pruning is outstanding.
    pub prune_deferred_since: Option<Timestamp>,
}

impl SecondRepository {
    fn is_empty(&self) -> bool {
        *self == SecondRepository::default()
    }

    /// Records `error` as the second repository's failure, if a command has ended after its backup to the first
    /// repository and before completing the second. An earlier failure is kept.
    pub fn record_interruption(&mut self, error: String) {
        if self.behind_since.is_some() {
            self.failure.get_or_insert(shortened(error));
        }
    }

    /// Describes the problem with the second repository, if its latest backup has failed, or if it has been behind the
    /// first repository for longer than [`OVERDUE_AFTER`]. The text continues a sentence that begins with "the".
    fn problem(&self, now: Timestamp) -> Option<String> {
        if let Some(why) = &self.failure {
            return Some(format!("latest backup to the second repository failed: {why}"));
        }

        let since = self.behind_since.filter(|since| now.duration_since(*since) > OVERDUE_AFTER)?;
        Some(format!("second repository has had no complete backup since {}", since.strftime("%F %R UTC")))
    }
}

/// A volume or host path that is not excluded from backups, but whose copy in the latest backup is missing or flawed.
pub struct UnprotectedPlace<'a> {
    /// A short hash that identifies the volume or host path, and stays the same from one backup to the next.
    pub id: String,
    pub label: &'a str,
    /// The first of the namespaces that use the volume or host path. Empty if none does.
    pub namespace: &'a str,
}

fn shortened(text: String) -> String {
    text.chars().take(FAILURE_CHARS_MAX).collect()
}

/// The outcome of the cluster's backups, as it is stored in the ConfigMap [`CONFIG_MAP`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    #[serde(flatten)]
    latest: LatestBackup,
    pub(crate) last_attempt: Option<Timestamp>,
    pub(crate) faults: Faults,
    /// When the latest complete backup began.
    pub last_success: Option<Timestamp>,
    /// When the backups become overdue, unless a complete backup is made before then.
    overdue_at: Option<Timestamp>,
    /// When the backups count as having stopped, unless at least a partial backup is made before then.
    partial_overdue_at: Option<Timestamp>,
    /// The repository that the servers are configured with. The fields above describe the backups to this repository.
    pub(crate) usual_repository: Option<String>,
    /// Why the latest attempt failed, if that attempt was made to a repository other than `usual_repository`.
    failure_elsewhere: Option<String>,
    #[serde(skip_serializing_if = "SecondRepository::is_empty")]
    pub(crate) second: SecondRepository,
    /// The location of every repository in which this cluster has made a backup.
    repositories: BTreeSet<String>,
    /// The inventory keys of the host paths that the latest backup found to be absent, or to be sockets or devices.
    pub(crate) without_files: BTreeSet<String>,
    /// When a backup last read a sample of the saved files back from the repository, and found them intact.
    last_read_back: Option<Timestamp>,
    /// Since when the pruning of the usual repository, which frees the space of expired backups, has been put off.
    /// `None` if no pruning is outstanding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prune_deferred_since: Option<Timestamp>,
    /// When the latest restore ended, successfully or not. A due backup is postponed for up to [`RETRY_AFTER`] from
    /// then.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_restore: Option<Timestamp>,
    /// The number of scheduled backups of each earlier cluster that this cluster was restored from, by that cluster's
    /// ID. These backups never expire. See `retention::inherited`.
    pub(crate) inherited: BTreeMap<String, usize>,
    /// The unfinished restores that the journal's migration has yet to take over. Saving the status must not drop them.
    #[serde(skip_serializing_if = "Map::is_empty")]
    rewrites: Map<String, Value>,
    /// The location of the repository that has failed `isopod backup verify`, if one has. It has a key of its own in
    /// the ConfigMap, so that a backup which runs meanwhile does not overwrite it.
    #[serde(skip)]
    damaged_repository: Option<String>,
}

impl std::ops::Deref for Status {
    type Target = LatestBackup;

    fn deref(&self) -> &LatestBackup {
        &self.latest
    }
}

impl Status {
    /// Parses the status in its ConfigMap, which is given as JSON. A damaged ConfigMap gives a status that reports a
    /// failed backup.
    pub fn of(config_map: &Value) -> Status {
        client::view(config_map).map_or_else(Status::damaged, |config_map| Status::stored_in(&config_map))
    }

    pub(crate) fn stored_in(config_map: &ConfigMap) -> Status {
        let status = serde_json::from_str(records::entry(config_map, "status").unwrap_or_default());
        let damaged_repository = records::entry(config_map, "damagedRepository").map(str::to_owned);
        Status { damaged_repository, ..status.unwrap_or_else(Status::damaged) }
    }

    fn damaged(error: impl std::fmt::Display) -> Status {
        Status { latest: LatestBackup::damaged(error), ..Status::default() }
    }

    /// Records whether `repository` has passed `isopod backup verify`. Does nothing unless it is the repository that
    /// this cluster's backups go to.
    pub(crate) fn record_verification(api: &Connection, repository: &str, is_intact: bool) -> Result<()> {
        let status = Status::load(api)?;
        if status.is_usual(repository) && status.has_used(repository) {
            records::store(
                api,
                CONFIG_MAP,
                json!({"damagedRepository": (!is_intact).then_some(repository)}),
            )?;
        }
        Ok(())
    }

    /// Records that a restore has just ended, which postpones a due backup by up to an hour. The backup's hooks could
    /// overwrite a restored dump that the user has yet to load.
    pub(crate) fn record_restore(api: &Connection) -> Result<()> {
        let _lock = journal::lock::take_status(api)?;
        Status { last_restore: Some(Timestamp::now()), ..Status::load(api)? }.save(api)
    }

    pub(crate) fn was_restored_since(&self, time: Timestamp) -> bool {
        // A wrong clock may have recorded a time in the future.
        self.last_restore.is_some_and(|restore| (time..=Timestamp::now()).contains(&restore))
    }

    /// Records the outcome of an attempt to back up to the second repository; `failure` is `None` for a success. The
    /// outcome stands until the next such attempt.
    pub(crate) fn record_second_attempt(api: &Connection, failure: Option<String>) -> Result<()> {
        let _lock = journal::lock::take_status(api)?;
        let mut status = Status::load(api)?;
        if failure.is_none() {
            status.second.behind_since = None;
        }
        status.second.failure = failure.map(shortened);
        status.save(api)
    }

    pub(crate) fn data(&self) -> Value {
        json!({"status": json!(self).to_string()})
    }

    pub fn load(api: &Connection) -> Result<Status> {
        Ok(records::load(api, CONFIG_MAP)?.as_ref().map(Status::stored_in).unwrap_or_default())
    }

    pub(crate) fn save(&self, api: &Connection) -> Result<()> {
        records::store(api, CONFIG_MAP, self.data()).map(drop)
    }

    pub(crate) fn record_backup(&mut self, backup: &Backup, index: &Index, repository: String) {
        self.latest.last_backup = Some(backup.began);
        if index.flaw().is_none() {
            self.last_success = self.last_backup;
        }
        self.repositories.insert(repository);
        self.latest.volumes = index.volumes.iter().map(|saved| saved.volume.name().to_owned()).collect();
        self.latest.inconsistent = index.inconsistent().map(|(label, _)| label).collect();

        self.latest.inventory = index.inventory.clone();
        self.latest.inventory.retain(|entry| entry.host.is_some() || entry.state != State::Saved);
        self.without_files = index.without_files.clone();
        if index.read_back.as_ref().is_some_and(|read_back| read_back.damaged.is_empty()) {
            self.last_read_back = self.last_backup;
        }
    }

    /// Detects a repository that has lost the last backup. Returns when that backup began, if it went to `repository`,
    /// whose `catalog` lacks it. This happens if the location leads to another copy, as with disks in rotation, or with
    /// a directory that each of several servers has.
    pub(crate) fn last_backup_missing_from(&self, repository: &str, catalog: &Catalog) -> Option<Timestamp> {
        let is_missing =
            |last: &Timestamp| catalog.finished().all(|backup| backup.began.as_second() != last.as_second());
        self.last_backup
            .filter(|last| self.is_usual(repository) && self.has_used(repository) && is_missing(last))
    }

    /// Whether `backup` is the latest backup or the latest complete backup that this status describes.
    pub(crate) fn mentions(&self, backup: &Backup) -> bool {
        [self.last_backup, self.last_success].contains(&Some(backup.began))
    }

    /// Clears the times and contents of the latest backup and the latest complete backup from this status, after one of
    /// the two has been deleted.
    pub(crate) fn forget_backups(&mut self) {
        self.latest.since = self.last_backup;
        self.latest.last_backup = None;
        self.last_success = None;
        self.last_read_back = None;
        self.latest.volumes.clear();
        self.latest.inconsistent.clear();
        self.latest.inventory.clear();
    }

    /// Resets the status when backups are turned off, so that no backup is due or failed. The repositories stay known,
    /// so that a missing repository is still noticed later.
    pub(crate) fn turn_off(&mut self) {
        *self = Status {
            repositories: std::mem::take(&mut self.repositories),
            rewrites: std::mem::take(&mut self.rewrites),
            ..Status::default()
        };
    }

    pub(crate) fn has_used(&self, repository: &str) -> bool {
        // As paths, so that additional slashes make no difference.
        self.repositories.iter().any(|known| Path::new(known) == Path::new(repository))
    }

    /// Records that an attempt at a backup to the usual repository has ended at `now`, with the error `failure` if it
    /// made no backup. After a failure, the [`Faults`] of the latest backup that was made (its errors in images, hooks,
    /// reading back and expiry) still stand; otherwise they are cleared.
    pub(crate) fn record_attempt(&mut self, now: Timestamp, failure: Option<String>) {
        if failure.is_none() {
            self.faults = Faults::default();
        }
        self.last_attempt = Some(now);
        self.failure_elsewhere = None;
        self.latest.failure = failure.map(shortened);
    }

    pub(crate) fn record_faults(&mut self, faults: Faults) {
        self.faults = Faults {
            parts: faults.parts.map(shortened),
            read_back: faults.read_back.map(shortened),
            expiry: faults.expiry.map(shortened),
        };
    }

    /// Whether `repository` is the one that the servers are configured with. True if none is recorded.
    pub(crate) fn is_usual(&self, repository: &str) -> bool {
        self.usual_repository.as_ref().is_none_or(|usual| Path::new(usual) == Path::new(repository))
    }

    /// Records the outcome of a backup to a repository other than the usual one. `saved_to` is that repository's
    /// location if a backup was made, and `failure` is the error, if any. Such a backup neither clears the usual
    /// repository's failure nor postpones its next backup.
    pub(crate) fn record_elsewhere(&mut self, saved_to: Option<String>, failure: Option<String>) {
        self.repositories.extend(saved_to);
        self.failure_elsewhere = failure.map(shortened);
    }

    /// Records the state that the next backup to the second repository needs: that the repository has been used, and
    /// how the deletion of its expired backups went. `saved_to` is the repository's location if a backup was made. Of
    /// `faults`, only the expiry's error is kept.
    pub(crate) fn record_second_backup(
        &mut self,
        saved_to: Option<String>,
        faults: Faults,
        prune_deferred_since: Option<Timestamp>,
    ) {
        self.repositories.extend(saved_to);
        self.second.expiry = faults.expiry.map(shortened);
        self.second.prune_deferred_since = prune_deferred_since;
    }

    fn has_failure(&self) -> bool {
        [
            &self.failure,
            &self.failure_elsewhere,
            &self.second.failure,
            &self.faults.parts,
            &self.faults.read_back,
        ]
        .into_iter()
        .any(Option::is_some)
    }

    /// Computes from the schedule when the next backup will be overdue, and stores these times for readers that do not
    /// know the schedule.
    pub(crate) fn update_deadlines(&mut self, schedule: Option<&Schedule>, now: Timestamp) {
        let since = *self.latest.since.get_or_insert(now);
        let deadline = |last: Option<Timestamp>| {
            schedule?.next(last.unwrap_or(since), &TimeZone::system())?.checked_add(OVERDUE_AFTER).ok()
        };

        self.overdue_at = deadline(self.last_success);
        self.partial_overdue_at = deadline(self.last_backup);
    }

    /// Returns when the next scheduled backup is to start, which is in the past if a backup was missed. A failed
    /// attempt or a restore postpones it by up to [`RETRY_AFTER`]. `None` if the schedule has no further time.
    pub(crate) fn due(&self, schedule: &Schedule, now: Timestamp) -> Option<Timestamp> {
        let next = |after| schedule.next(after, &TimeZone::system());
        // A time that a wrong clock recorded must not suspend backups until then.
        let is_plausible = |time: &Timestamp| *time < now + RETRY_AFTER;
        let regular = self.last_backup.or(self.since).filter(is_plausible).map_or(Some(now), next)?;

        let failed = self.last_attempt.filter(|time| self.failure.is_some() && is_plausible(time));
        let Some(paused) = failed.max(self.last_restore.filter(is_plausible)) else { return Some(regular) };
        Some(regular.max(next(paused)?.min(paused + RETRY_AFTER)))
    }

    /// Describes the problems with the backups, with at most one text for each category, the worst category first. Each
    /// text continues a sentence that begins with "the".
    pub fn problems(&self, now: Timestamp) -> BTreeMap<Subject, String> {
        let explain = |what: &str, why: &Option<String>| why.as_ref().map(|why| format!("{what}: {why}"));
        let has_stopped = self.is_overdue(now) && self.partial_overdue_at.is_none_or(|at| at < now);
        let overdue = has_stopped.then(|| format!("scheduled backup is overdue; {}", self.summary()));
        let unverified = self.damaged_repository().filter(|_| self.is_on()).map(|repository| {
            format!(
                "repository {repository} has failed a verification, and counts as damaged until isopod backup verify passes"
            )
        });

        let problems = [
            (Subject::Saving, explain("latest backup failed", &self.failure).or(overdue)),
            (
                Subject::Damage,
                explain("latest backup cannot be read back", &self.faults.read_back).or(unverified),
            ),
            (Subject::Coverage, self.coverage_problem()),
            (Subject::Parts, explain("latest backup is partial", &self.faults.parts)),
            (
                Subject::Elsewhere,
                self.second
                    .problem(now)
                    .or(explain("latest backup to another repository failed", &self.failure_elsewhere)),
            ),
            (
                Subject::Expiry,
                explain("expired backups could not be deleted", &self.faults.expiry).or(explain(
                    "second repository's expired backups could not be deleted",
                    &self.second.expiry,
                )),
            ),
        ];
        problems.into_iter().filter_map(|(subject, text)| Some((subject, text?))).collect()
    }

    fn coverage_problem(&self) -> Option<String> {
        let places = Vec::from_iter(self.inventory.iter().filter_map(Entry::problem));
        if !places.is_empty() {
            return Some(shortened(format!("latest backup lacks a sound copy of {}", places.join("; "))));
        }

        // A backup with index format 1 has no inventory.
        (!self.inconsistent.is_empty())
            .then(|| format!("latest backup is not consistent: {}", terminal::names(&self.inconsistent)))
    }

    /// Returns the volumes and host paths whose copy in the latest backup is missing or flawed, which
    /// [`Subject::Coverage`] is about. Those that are excluded from backups do not count.
    pub fn unprotected_places(&self) -> impl Iterator<Item = UnprotectedPlace<'_>> {
        self.inventory.iter().filter(|entry| entry.problem().is_some()).map(|entry| UnprotectedPlace {
            id: volumes::short_hash(&[&entry.key]),
            label: &entry.label,
            namespace: entry.namespaces.first().map_or("", String::as_str),
        })
    }

    /// Returns the location of the usual repository, if its latest verification has failed.
    pub(crate) fn damaged_repository(&self) -> Option<&str> {
        self.damaged_repository.as_deref().filter(|repository| self.is_usual(repository))
    }

    /// Returns informational lines for `isopod status`, which are no problems: when files were last read back, and
    /// which backups will never expire.
    pub(crate) fn remarks(&self) -> Vec<String> {
        let read_back = self.last_backup.map(|_| match self.last_read_back {
            Some(time) => format!("saved files were last read back intact on {}", time.strftime("%F %R UTC")),
            None => "no saved files have been read back intact yet".to_owned(),
        });
        let inherited = self.inherited.iter().map(|(cluster, count)| {
            format!(
                "{} from before the restore will never expire. To delete: {}",
                terminal::count(*count, "scheduled backup"),
                advice::isopod(command!("backup delete --of-cluster", format!("{cluster:.8}")))
            )
        });
        read_back.into_iter().chain(inherited).collect()
    }

    fn is_overdue(&self, now: Timestamp) -> bool {
        self.overdue_at.is_some_and(|overdue_at| overdue_at < now)
    }

    pub(crate) fn summary(&self) -> String {
        match self.last_success {
            Some(time) => format!("the last complete one is of {}", time.strftime("%F %R UTC")),
            None => "none is complete yet".to_owned(),
        }
    }

    /// Returns the metrics of the backups, in Prometheus' text format.
    pub fn metrics(&self, now: Timestamp) -> String {
        let last_success = self.last_success.map_or(0, Timestamp::as_second);
        let problems = self.inventory.iter().filter_map(Entry::problem).count();
        let gauges = [
            (
                "last_success_timestamp_seconds",
                "When the newest complete backup began; 0 without one.",
                last_success,
            ),
            (
                "failed",
                "Whether the latest backup failed, is partial or is not consistent.",
                (self.has_failure() || !self.inconsistent.is_empty() || problems > 0).into(),
            ),
            (
                "overdue",
                "Whether a scheduled backup is more than 12 hours late.",
                self.is_overdue(now).into(),
            ),
            (
                "inconsistent_volumes",
                "Volumes in the latest backup that are not as of one instant.",
                self.inconsistent.len() as i64,
            ),
            (
                "unprotected_volumes",
                "Volumes and host paths that are not excluded and have no sound copy in the latest backup.",
                problems as i64,
            ),
            (
                "last_read_back_timestamp_seconds",
                "When saved files were last read back intact; 0 if never.",
                self.last_read_back.map_or(0, Timestamp::as_second),
            ),
        ];
        let family = |(name, help, value)| {
            format!(
                "# HELP isopod_backup_{name} {help}\n# TYPE isopod_backup_{name} gauge\nisopod_backup_{name} {value}\n"
            )
        };
        gauges.map(family).concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::day;
    use crate::index::SavedVolume;
    use crate::lineage::Lineage;
    use recovery::testing::typed;

    fn stored() -> Status {
        Status::of(
            &json!({"data": {"status": r#"{"since":"2026-01-01T03:30:00Z","lastAttempt":"2026-01-02T03:40:00Z",
            "failure":null,"lastBackup":"2026-01-02T03:30:00Z","lastSuccess":"2026-01-02T03:30:00Z",
            "overdueAt":"2026-01-03T15:30:00Z","repositories":["/r"],"volumes":["pvc-1"],"inconsistent":[]}"#}}),
        )
    }

    #[test]
    fn a_missed_backup_is_made_up_and_a_failed_one_is_retried_within_an_hour() {
        let nightly = Schedule::parse("0 3 * * *").unwrap();
        let mut status = stored();
        assert!(status.due(&nightly, day(1)).unwrap() > day(1));
        assert!(status.due(&nightly, day(5)).unwrap() <= day(2));
        assert_eq!(status.due(&nightly, day(-300)), Some(day(-300)), "the clock was wrong");

        status.record_attempt(day(5), Some("the disk is full".into()));
        let retry = status.due(&nightly, day(5)).unwrap();
        assert!(day(5) < retry && retry <= day(5) + RETRY_AFTER);
    }

    #[test]
    fn a_backup_to_another_place_does_not_make_the_usual_repository_new() {
        let mut status = stored();
        status.record_backup(
            &Backup::begin(Lineage::original("a"), day(2)),
            &Index::default(),
            "/usb".into(),
        );
        assert!(status.has_used("/r/") && !status.has_used("/new"));
    }

    #[test]
    fn a_repository_that_lacks_the_last_backup_is_noticed() {
        let mut status = Status { usual_repository: Some("/r".into()), ..stored() };
        let catalog = |number| Catalog::of(crate::catalog::tests::stored("a", number, "", Some("")));
        status.record_backup(&catalog(3).0[0], &Index::default(), "/r".into());

        for (repository, only, expected) in
            [("/r", 2, Some(day(3))), ("/r", 3, None), ("/r", 4, Some(day(3))), ("/usb", 2, None)]
        {
            assert_eq!(status.last_backup_missing_from(repository, &catalog(only)), expected);
        }
    }

    #[test]
    fn old_and_failed_backups_are_problems() {
        let mut status = stored();
        assert!(status.problems(day(2)).is_empty());
        assert!(status.problems(day(3))[&Subject::Saving].contains("overdue"));
        assert!(status.metrics(day(3)).contains("\nisopod_backup_overdue 1\n"));

        status.record_attempt(day(2), Some("wrong password".into()));
        assert_eq!(status.problems(day(2))[&Subject::Saving], "latest backup failed: wrong password");
    }

    #[test]
    fn a_backup_to_another_place_does_not_clear_the_usual_repositorys_failure() {
        let mut status = Status { usual_repository: Some("/r".into()), ..stored() };
        assert!(status.is_usual("/r/") && !status.is_usual("/usb"));

        status.record_attempt(day(2), Some("the disk is full".into()));
        status.record_elsewhere(Some("/usb".into()), None);
        assert!(
            status.problems(day(2))[&Subject::Saving].contains("the disk is full") && status.has_used("/usb")
        );
    }

    #[test]
    fn a_backup_to_the_usual_repository_does_not_clear_the_second_repositorys_faults() {
        let mut status = Status::of(&json!({"data": {"status":
            r#"{"second":{"failure":"no route to host","expiry":"forbidden","pruneDeferredSince":null}}"#}}));
        status.record_attempt(day(2), None);

        let problems = status.problems(day(2));
        assert_eq!(
            problems[&Subject::Elsewhere],
            "latest backup to the second repository failed: no route to host"
        );
        assert!(problems[&Subject::Expiry].starts_with("second repository's"));
        assert!(status.metrics(day(2)).contains("\nisopod_backup_failed 1\n"));
    }

    #[test]
    fn the_status_of_a_second_repository_opens_as_0_7_0_stores_it() {
        let text = include_str!("../released/status-with-second-repository.json");
        let expected = SecondRepository {
            failure: Some("no route to host".into()),
            behind_since: "2026-01-02T03:35:00Z".parse().ok(),
            expiry: Some("forbidden".into()),
            prune_deferred_since: "2026-01-01T03:35:00Z".parse().ok(),
        };

        assert_eq!(Status::of(&json!({"data": {"status": text}})).second, expected);
    }

    #[test]
    fn a_second_backup_that_records_no_outcome_becomes_a_problem() {
        let mut second = SecondRepository::default();
        second.record_interruption("the first backup is partial".into());
        assert_eq!(second.problem(day(9)), None);

        second.behind_since = Some(day(2));
        assert_eq!(second.problem(day(2)), None, "it is still running");
        assert!(second.problem(day(3)).unwrap().starts_with("second repository has had no complete backup"));

        second.record_interruption("killed".into());
        assert_eq!(second.problem(day(2)).unwrap(), "latest backup to the second repository failed: killed");
    }

    #[test]
    fn backups_that_are_turned_off_are_neither_overdue_nor_failed() {
        let mut status = stored();
        status.record_attempt(day(2), Some("wrong password".into()));

        status.turn_off();
        assert!(status.problems(day(30)).is_empty());
        assert!(!status.is_on() && status.has_used("/r"));
    }

    #[test]
    fn every_reader_sees_a_problem_of_the_stored_inventory() {
        let status = Status::of(&json!({"data": {"status": r#"{"lastBackup":"2026-01-02T03:30:00Z",
            "lastReadBack":"2026-01-01T03:30:00Z","inherited":{"0123456789":3},"withoutFiles":["x"],
            "rewrites":{"pvc-1":{"label":"shop/db","paths":[],"held":["/v/a"]}},
            "inventory":[{"key":"k","label":"n:/srv","host":{"node":"n","path":"/srv"},"namespaces":["shop"],
                "state":{"problem":"it is missing"}}]}"#}}));
        assert!(status.data()["status"].as_str().unwrap().contains(r#""rewrites":{"pvc-1""#));

        assert_eq!(
            status.problems(day(1))[&Subject::Coverage],
            "latest backup lacks a sound copy of n:/srv: it is missing"
        );
        assert!(status.metrics(day(1)).contains("\nisopod_backup_unprotected_volumes 1\n"));
        assert_eq!(status.of_host_paths(Some("shop"))[0].1.time, None);
        assert!(
            status.remarks()[0].contains("2026-01-01")
                && status.remarks()[1].ends_with("--of-cluster 01234567")
        );
    }

    #[test]
    fn damage_that_verify_has_found_outlasts_a_new_backup_but_not_its_repository() {
        let mut status = Status::of(&json!({"data": {"status": "{}", "damagedRepository": "/r"}}));
        assert!(status.problems(day(2)).is_empty(), "backups are off");

        status.record_backup(&Backup::begin(Lineage::original("a"), day(2)), &Index::default(), "/r".into());
        assert!(status.problems(day(2))[&Subject::Damage].contains("counts as damaged"));

        status.usual_repository = Some("/new".into());
        assert!(status.problems(day(2)).is_empty());
    }

    #[test]
    fn a_torn_copy_is_a_problem_and_no_success() {
        let report = volume_copy::Report { inconsistent: Some("no room".into()), ..Default::default() };
        let volume = volumes::Volume(typed(json!({"metadata": {"name": "pvc-1"}})));
        let saved = SavedVolume { volume, content: crate::index::Content { report, ..Default::default() } };
        let index = Index { volumes: vec![saved], ..Index::default() };
        let mut status = stored();

        status.record_backup(&Backup::begin(Lineage::original("a"), day(2)), &index, "/r".into());
        assert_eq!(index.flaw().unwrap(), "not consistent: pvc-1: no room");
        assert_eq!(status.last_success, Some(day(1)));
        assert!(status.problems(day(2))[&Subject::Coverage].contains("pvc-1"));
        assert!(status.metrics(day(2)).contains("\nisopod_backup_failed 1\n"));
    }

    #[test]
    fn a_failed_expiry_is_no_failed_backup_and_hides_none() {
        let mut status = stored();
        status.record_faults(Faults { expiry: Some("forbidden".into()), ..Faults::default() });
        assert!(status.problems(day(2)).into_keys().eq([Subject::Expiry]));
        assert!(status.metrics(day(2)).contains("\nisopod_backup_failed 0\n"));

        status.record_attempt(day(2), Some("the disk is gone".into()));
        assert!(status.problems(day(2)).into_keys().eq([Subject::Saving, Subject::Expiry]));

        status.record_attempt(day(2), None);
        assert!(status.problems(day(2)).is_empty());
    }

    #[test]
    fn partial_backups_raise_the_metrics_but_count_as_saving_until_they_stop() {
        let mut status = stored();
        let index = Index { failures: vec!["a hook failed".into()], ..Index::default() };
        status.record_backup(&Backup::begin(Lineage::original("a"), day(9)), &index, "/r".into());
        status.record_faults(Faults { parts: index.flaw(), ..Faults::default() });
        status.update_deadlines(Some(&Schedule::parse("0 3 * * *").unwrap()), day(9));

        assert!(status.metrics(day(9)).contains("\nisopod_backup_failed 1\n"));
        assert!(status.metrics(day(9)).contains("\nisopod_backup_overdue 1\n"));
        assert!(status.problems(day(9)).into_keys().eq([Subject::Parts]));
        assert!(status.problems(day(11)).into_keys().eq([Subject::Saving, Subject::Parts]));
    }

    #[test]
    fn a_backup_that_is_due_at_the_end_of_a_restore_waits_for_an_hour() {
        let yearly = Schedule::parse("0 3 1 1 *").unwrap();
        let status = Status::of(&json!({"data": {"status":
            r#"{"lastBackup":"2025-06-01T03:30:00Z","lastRestore":"2026-01-06T03:30:00Z"}"#}}));

        assert_eq!(status.due(&yearly, day(5)), Some(day(5) + RETRY_AFTER));
        assert!(status.problems(day(5)).is_empty());
    }
}
