//! The outcome of backups, kept in a ConfigMap for all servers, `isopod status`, `isopod why` and the metrics.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use api::value::Read as _;
use apimachinery::cron::Schedule;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::{Api, CLAIMS, PODS, SYSTEM_CONFIG_MAPS, VOLUMES};
use crate::catalog::Backup;
use crate::index::Index;
use crate::{output, rebind, volumes};

/// In the namespace `kube-system`.
pub const CONFIG_MAP: &str = "isopod-backup";
const RETRY_AFTER: SignedDuration = SignedDuration::from_hours(1);
/// How long after its time a scheduled backup may still be running.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_hours(12);
const FAILURE_CHARS_MAX: usize = 2000;
const NAMES_SHOWN: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// When backups were turned on.
    since: Option<Timestamp>,
    pub(crate) last_attempt: Option<Timestamp>,
    failure: Option<String>,
    /// When the latest backup began, be it a partial one.
    last_backup: Option<Timestamp>,
    last_success: Option<Timestamp>,
    overdue_at: Option<Timestamp>,
    /// The servers' repository. The outcomes above are of backups to this one.
    pub(crate) usual_repository: Option<String>,
    /// Why the latest attempt failed, if that was made to another repository.
    failure_elsewhere: Option<String>,
    /// Every location that has had a backup.
    repositories: BTreeSet<String>,
    /// The PersistentVolumes in the latest backup.
    volumes: BTreeSet<String>,
    /// The claims whose copy in it is not consistent.
    inconsistent: Vec<String>,
}

/// What the latest backup holds of one volume.
#[derive(Debug, Serialize)]
pub struct VolumeBackup {
    /// When that backup began; `None` if the volume is not in it.
    pub time: Option<Timestamp>,
    /// Why the volume is not in it, or what is wrong with its copy.
    pub remark: Option<String>,
}

impl Status {
    pub fn of(config_map: &Value) -> Status {
        serde_json::from_str(config_map.text("data.status")).unwrap_or_else(|error| Status {
            failure: Some(format!("the ConfigMap kube-system/{CONFIG_MAP} is damaged: {error}")),
            ..Status::default()
        })
    }

    pub(crate) fn data(&self) -> Value {
        json!({"status": json!(self).to_string()})
    }

    pub(crate) fn load(api: &Api) -> Result<Status> {
        Ok(api
            .get(&format!("{SYSTEM_CONFIG_MAPS}/{CONFIG_MAP}"))?
            .as_ref()
            .map(Status::of)
            .unwrap_or_default())
    }

    pub(crate) fn save(&self, api: &Api) -> Result<()> {
        api.store(CONFIG_MAP, self.data()).map(drop)
    }

    pub(crate) fn record_backup(&mut self, backup: &Backup, index: &Index, repository: String) {
        self.last_backup = Some(backup.began);
        if index.flaw().is_none() {
            self.last_success = self.last_backup;
        }
        self.repositories.insert(repository);
        self.volumes = index.volumes.iter().map(|saved| saved.volume.name().to_owned()).collect();
        self.inconsistent = index.inconsistent().map(|(label, _)| label).collect();
    }

    pub(crate) fn has_used(&self, repository: &str) -> bool {
        // As paths, so that additional slashes make no difference.
        self.repositories.iter().any(|known| Path::new(known) == Path::new(repository))
    }

    pub(crate) fn record_attempt(&mut self, now: Timestamp, failure: Option<String>) {
        self.last_attempt = Some(now);
        self.failure_elsewhere = None;
        self.failure = failure.map(|why| why.chars().take(FAILURE_CHARS_MAX).collect());
    }

    pub(crate) fn is_usual(&self, repository: &str) -> bool {
        self.usual_repository.as_ref().is_none_or(|usual| Path::new(usual) == Path::new(repository))
    }

    /// A backup to another repository neither clears the usual one's failure nor postpones its next backup.
    pub(crate) fn record_elsewhere(&mut self, saved_to: Option<String>, failure: Option<String>) {
        self.repositories.extend(saved_to);
        self.failure_elsewhere = failure.map(|why| why.chars().take(FAILURE_CHARS_MAX).collect());
    }

    fn any_failure(&self) -> Option<&String> {
        self.failure.as_ref().or(self.failure_elsewhere.as_ref())
    }

    /// Notes when the next backup is overdue, for readers that do not know the schedule.
    pub(crate) fn follow(&mut self, schedule: Option<&Schedule>, now: Timestamp) {
        let since = *self.since.get_or_insert(now);
        let next = schedule
            .and_then(|schedule| schedule.next(self.last_success.unwrap_or(since), &TimeZone::system()));
        self.overdue_at = next.and_then(|next| next.checked_add(OVERDUE_AFTER).ok());
    }

    /// When the next backup is to start. That is in the past if one was missed.
    pub(crate) fn due(&self, schedule: &Schedule, now: Timestamp) -> Option<Timestamp> {
        let next = |after| schedule.next(after, &TimeZone::system());
        // A time that a wrong clock recorded must not suspend backups until then.
        let is_plausible = |time: &Timestamp| *time < now + RETRY_AFTER;
        let regular = self.last_backup.or(self.since).filter(is_plausible).map_or(Some(now), next)?;
        let failed = self.last_attempt.filter(|time| self.failure.is_some() && is_plausible(time));
        let Some(failed) = failed else { return Some(regular) };
        Some(regular.max(next(failed)?.min(failed + RETRY_AFTER)))
    }

    /// What is wrong with the backups, as the rest of a sentence after "the".
    pub fn problem(&self, now: Timestamp) -> Option<String> {
        if let Some(why) = self.any_failure() {
            return Some(format!("latest backup failed: {why}"));
        }
        if !self.inconsistent.is_empty() {
            return Some(format!("latest backup is not consistent: {}", self.inconsistent.join(", ")));
        }
        self.is_overdue(now).then(|| format!("scheduled backup is overdue; {}", self.summary()))
    }

    /// For a PersistentVolume and its claim.
    pub fn of_volume(&self, volume: &Value, claim: &Value) -> VolumeBackup {
        let coverage = volumes::coverage(std::slice::from_ref(volume), std::slice::from_ref(claim), &[]);
        let volume = volumes::Volume(volume.clone());
        let time = self.last_backup.filter(|_| self.volumes.contains(volume.name()));

        let remark = match coverage.not_covered.first().and_then(|line| line.split_once(": ")) {
            Some((_, reason)) => Some(reason),
            None if *self == Status::default() => Some("backups are off"),
            None if self.last_backup.is_none() => Some("no backup has been made yet"),
            None if time.is_none() => Some("it is not in the latest backup"),
            None if self.inconsistent.contains(&volume.to_string()) => Some("the copy is not consistent"),
            None if self.failure.is_some() => Some("the latest attempt reported a failure"),
            None => None,
        };
        VolumeBackup { time, remark: remark.map(str::to_owned) }
    }

    fn is_overdue(&self, now: Timestamp) -> bool {
        self.overdue_at.is_some_and(|overdue_at| overdue_at < now)
    }

    fn summary(&self) -> String {
        match self.last_success {
            Some(time) => format!("the last complete one is of {}", time.strftime("%F %R UTC")),
            None => "none is complete yet".to_owned(),
        }
    }

    /// In Prometheus' text format.
    pub fn metrics(&self, now: Timestamp) -> String {
        let last_success = self.last_success.map_or(0, Timestamp::as_second);
        let gauges = [
            (
                "last_success_timestamp_seconds",
                "When the newest complete backup began; 0 without one.",
                last_success,
            ),
            (
                "failed",
                "Whether the latest backup failed, is partial or is not consistent.",
                (self.any_failure().is_some() || !self.inconsistent.is_empty()).into(),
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
        ];
        let family = |(name, help, value)| {
            format!(
                "# HELP isopod_backup_{name} {help}\n# TYPE isopod_backup_{name} gauge\nisopod_backup_{name} {value}\n"
            )
        };
        gauges.map(family).concat()
    }
}

/// The lines of `isopod status`; none for a cluster that has neither backups nor volumes.
pub fn describe(api: &Api) -> Result<Vec<String>> {
    let status = Status::load(api)?;
    let coverage = volumes::coverage(&api.list(VOLUMES)?, &api.list(CLAIMS)?, &api.list(PODS)?);
    let unsaved = coverage.covered.iter().filter(|volume| !status.volumes.contains(volume.name()));
    let uncovered = coverage.not_covered.iter().filter_map(|line| Some(line.rsplit_once(':')?.0.to_owned()));
    let without: Vec<String> = unsaved.map(ToString::to_string).chain(uncovered).collect();

    let mut lines =
        Vec::from_iter(status.problem(Timestamp::now()).map(|problem| format!("PROBLEM: the {problem}")));
    for (claims, what) in
        [(&without, "without a current backup"), (&status.inconsistent, "with a copy that is not consistent")]
    {
        if !claims.is_empty() {
            let more = if claims.len() > NAMES_SHOWN { ", …" } else { "" };
            lines.push(format!(
                "{} {what}: {}{more}",
                output::volumes(claims.len()),
                claims[..claims.len().min(NAMES_SHOWN)].join(", ")
            ));
        }
    }
    if api.get(&format!("{SYSTEM_CONFIG_MAPS}/{}", rebind::JOURNAL))?.is_some() {
        lines.push(
            "PROBLEM: a volume is being moved or restored. If that command was interrupted, repeat it".into(),
        );
    }
    lines.extend(coverage.covered.iter().filter_map(|volume| describe_left_behind(api, volume)));

    if status != Status::default() {
        lines.insert(0, status.summary());
    } else if !lines.is_empty() {
        lines.insert(0, "off (turn them on with --backup-repository)".into());
    }
    Ok(lines)
}

/// A line about the directory that a restore gave up as lost, if its node has come back with it.
fn describe_left_behind(api: &Api, volume: &volumes::Volume) -> Option<String> {
    let (node, path) = volume.left_behind()?;
    api.ready_node(node).ok()?;
    let is_there = volume_copy::client::exists(api.connect(node).ok()?, Path::new(path)).ok()?;
    is_there.then(|| {
        format!(
            "PROBLEM: {volume} was restored from a backup, but node {node} is back with files that may be newer. \
             Take what you need from {path}, and delete that directory"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::day;
    use crate::index::SavedVolume;
    use crate::lineage::Lineage;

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
    fn old_and_failed_backups_are_problems() {
        let mut status = stored();
        assert_eq!(status.problem(day(2)), None);
        assert!(status.problem(day(3)).unwrap().contains("overdue"));
        assert!(status.metrics(day(3)).contains("\nisopod_backup_overdue 1\n"));

        status.record_attempt(day(2), Some("wrong password".into()));
        assert_eq!(status.problem(day(2)).unwrap(), "latest backup failed: wrong password");
    }

    #[test]
    fn a_backup_to_another_place_does_not_clear_the_usual_repositorys_failure() {
        let mut status = Status { usual_repository: Some("/r".into()), ..stored() };
        assert!(status.is_usual("/r/") && !status.is_usual("/usb"));

        status.record_attempt(day(2), Some("the disk is full".into()));
        status.record_elsewhere(Some("/usb".into()), None);
        assert!(status.problem(day(2)).unwrap().contains("the disk is full") && status.has_used("/usb"));
    }

    #[test]
    fn a_torn_copy_is_a_problem_and_no_success() {
        let report = volume_copy::Report { inconsistent: Some("no room".into()), ..Default::default() };
        let volume = volumes::Volume(json!({"metadata": {"name": "pvc-1"}}));
        let saved = SavedVolume { volume, content: crate::index::Content { report, ..Default::default() } };
        let index = Index { volumes: vec![saved], ..Index::default() };
        let mut status = stored();

        status.record_backup(&Backup::begin(Lineage::original("a"), day(2)), &index, "/r".into());
        assert_eq!(index.flaw().unwrap(), "not consistent: pvc-1: no room");
        assert_eq!(status.last_success, Some(day(1)));
        assert!(status.problem(day(2)).unwrap().contains("pvc-1"));
        assert!(status.metrics(day(2)).contains("\nisopod_backup_failed 1\n"));
    }
}
