//! Reads and writes the journal: the ConfigMap in which restores, updates, moves and undos record their work as jobs,
//! which [`application::jobs`] defines. Several commands can write the journal at once, and each writes only its own
//! jobs.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use application::jobs::{self, CONFIG_MAP, EARLIER_CONFIG_MAP, Job, KEPT_FOR, Kind, Place};
use erased::Sort;
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use terminal::{CommandLine, command};

use crate::connection::Connection;
use crate::records;
use crate::wait::Wait;

/// The most bytes of finished jobs that the journal keeps, enough for about 200 restores. The journal must stay small,
/// because every assessment of an application's health reads it.
const FINISHED_BYTES_MAX: usize = 128 << 10;

/// A command's working copy of the journal, the ConfigMap in which restores, updates, moves and undos record their work
/// as jobs. Edits reach the cluster only through [`Journal::save`].
#[derive(Default)]
pub struct Journal {
    /// All jobs, the oldest first.
    pub jobs: Vec<Job>,
    /// The jobs as they were read or last saved. [`Journal::save`] writes only the differences between `jobs` and this
    /// list, so it does not overwrite other commands' jobs.
    known: Vec<Job>,
}

impl From<Vec<Job>> for Journal {
    fn from(jobs: Vec<Job>) -> Journal {
        Journal { known: jobs.clone(), jobs }
    }
}

impl Journal {
    pub fn load(api: &Connection) -> Result<Journal> {
        let jobs = jobs::read(api).wait();
        Ok(jobs.with_context(|| format!("read the ConfigMap kube-system/{CONFIG_MAP}"))?.into())
    }

    /// As [`Journal::load`], but returns an empty journal if the user may not read the ConfigMap.
    pub(crate) fn load_if_allowed(api: &Connection) -> Result<Journal> {
        match Journal::load(api) {
            Err(error) if records::is_forbidden(&error) => Ok(Journal::default()),
            loaded => loaded,
        }
    }

    pub fn find(&self, id: &str) -> Option<&Job> {
        self.jobs.iter().find(|job| job.id == id)
    }

    /// The jobs that are steps (parts) of the entry (the whole restore, update, move or undo) with this ID.
    pub(crate) fn steps_of<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a Job> {
        self.jobs.iter().filter(move |step| step.part_of.as_deref() == Some(id))
    }

    /// Whether the job or any of its steps has changed something. A step that is a rebinding (a replacement of volumes,
    /// claims or pods) does not count, because it may only have restarted pods.
    pub fn has_changed(&self, job: &Job) -> bool {
        job.has_changed || self.steps_of(&job.id).any(|step| step.has_changed && step.rebinding.is_none())
    }

    /// Whether the job can be cancelled: it is unfinished, and ending it would leave everything as it was before. An
    /// entry can be cancelled only once all its steps have ended.
    pub fn can_cancel(&self, job: &Job) -> bool {
        !job.is_finished() && !self.has_changed(job) && self.steps_of(&job.id).all(Job::is_finished)
    }

    /// Whether the job is an open entry (a whole unfinished operation) that can simply be closed once its command is
    /// gone. That is true only of a volume move whose steps have all ended, because each of its volumes is then
    /// complete on the old or the new node.
    pub fn can_close(&self, job: &Job) -> bool {
        job.kind == Kind::Move && job.is_open && self.steps_of(&job.id).all(Job::is_finished)
    }

    /// Marks the open entry `id` (a whole restore, update, move or undo) as ended on behalf of its command, as when
    /// another command has undone or taken over its work. An entry that has changed nothing is marked as cancelled.
    /// Does nothing while one of the entry's steps is unfinished.
    pub fn close_superseded(&mut self, id: &str) {
        let Some(entry) = self.find(id).filter(|entry| entry.is_open) else { return };
        if self.steps_of(id).all(Job::is_finished) {
            let has_changed = self.has_changed(entry);
            self.replace(Job { is_open: false, has_changed, is_cancelled: !has_changed, ..entry.clone() });
        }
    }

    /// Fails with [`Outdated`] if another command has changed any of `job`'s applications, volumes or paths since
    /// `earlier` was read. Changes by the entry that `job` is a step of do not count, nor do rebindings (replacements
    /// of volumes, claims or pods).
    pub(crate) fn refuse_changes_since(&self, earlier: &Journal, job: &Job) -> Result<()> {
        let extent = job.extent();

        let outdates = |other: &&Job| {
            other.has_changed
                && other.rebinding.is_none()
                && earlier.find(&other.id).is_none_or(|known| known.time != other.time)
                && job.part_of.as_deref() != Some(other.entry_id())
                && other.extent().overlaps(&extent)
        };

        // The steps of an entry whose command was killed count as changes to that entry's scopes too.
        let entries = self.jobs.iter().filter(|other| other.is_open);
        let with_steps: Vec<Job> = entries
            .flat_map(|entry| {
                self.steps_of(&entry.id).map(|step| Job { scopes: entry.scopes.clone(), ..step.clone() })
            })
            .collect();
        match self.jobs.iter().chain(&with_steps).find(outdates) {
            Some(other) => bail!(Outdated(other.command.clone())),
            None => Ok(()),
        }
    }

    /// The job that has begun work on the place (volume or host path) with this key, and has not released the place.
    /// `None` if there is no such job.
    pub fn unfinished_job(&self, key: &str) -> Option<&Job> {
        self.jobs.iter().find(|job| job.unfinished_places().any(|place| place.key == key))
    }

    /// The record that an unfinished job has of the place (volume or host path) with this key. `None` if no job has
    /// left the place unfinished.
    pub fn unfinished(&self, key: &str) -> Option<&Place> {
        self.unfinished_places().find(|place| place.key == key)
    }

    /// The places (volumes and host paths) on which a job has begun work and not finished it, across all jobs.
    pub fn unfinished_places(&self) -> impl Iterator<Item = &Place> {
        self.jobs.iter().flat_map(Job::unfinished_places)
    }

    /// Marks the unfinished places (volumes and host paths) that `is_chosen` selects as finished, without letting pods
    /// use them again. Returns their records as they were before.
    pub fn abandon(&mut self, is_chosen: impl Fn(&Job, &Place) -> bool) -> Vec<Place> {
        let mut abandoned = Vec::new();
        for job in &mut self.jobs {
            for position in 0..job.places.len() {
                if !job.places[position].is_finished && is_chosen(job, &job.places[position]) {
                    abandoned.push(job.places[position].clone());
                    job.places[position].is_finished = true;
                }
            }
        }
        abandoned
    }

    /// Adds `job` as the newest job, with the present time. An earlier state of the same job is removed.
    pub fn put(&mut self, job: &Job) {
        self.remove(&job.id);
        self.jobs.push(Job { time: Timestamp::now(), ..job.clone() });
    }

    pub fn remove(&mut self, id: &str) {
        self.jobs.retain(|job| job.id != id);
    }

    /// Replaces the job with the same ID. Unlike [`Journal::put`], this keeps the job's position, and does not set its
    /// time to the present. An unknown job is added as the newest.
    pub(crate) fn replace(&mut self, job: Job) {
        match self.jobs.iter_mut().find(|other| other.id == job.id) {
            Some(stored) => *stored = job,
            None => self.put(&job),
        }
    }

    /// Removes the jobs' references to the backups with these names. The replaced files in those backups then no longer
    /// appear in the trash, and the jobs can no longer be undone.
    pub fn forget_backups(&mut self, names: &[&str]) {
        for job in &mut self.jobs {
            job.backup.take_if(|backup| names.contains(&backup.name.as_str()));
        }
    }

    /// Writes all local changes to the journal's ConfigMap in one request. Afterwards, `self` also has the jobs that
    /// other commands have stored meanwhile.
    pub fn save(&mut self, api: &Connection) -> Result<()> {
        let status = records::load(api, EARLIER_CONFIG_MAP)?.unwrap_or_default();
        let has_earlier_jobs = !jobs::of_earlier_release(&status).is_empty();

        loop {
            let record = records::load(api, CONFIG_MAP)?;
            let stored = record.as_ref().map(jobs::stored_in).unwrap_or_default();
            let mut merged = self.applied_to(&stored, has_earlier_jobs);
            // No job is dropped while the record of Isopod 0.5.0 or earlier exists. A job in that record counts as
            // finished only while the journal says so.
            if !has_earlier_jobs {
                merged.drop_old_jobs(Timestamp::now());
            }

            let changes = merged.changes_from(&stored);
            if changes.is_empty()
                || records::store_if_unchanged(api, CONFIG_MAP, record.as_ref(), changes.into())?
            {
                *self = merged.jobs.into();
                break;
            }
        }

        if has_earlier_jobs {
            let mut status: Map<String, Value> =
                serde_json::from_str(records::entry(&status, "status").unwrap_or_default())?;
            status.remove("rewrites");
            records::store(api, EARLIER_CONFIG_MAP, json!({"status": Value::from(status).to_string()}))?;
        }
        Ok(())
    }

    /// Returns the `stored` jobs, which the ConfigMap has now, with this command's unsaved changes applied. If
    /// `has_earlier_jobs` is true, unchanged jobs that are not stored are added too: Isopod 0.5.0 and earlier kept
    /// their jobs in another ConfigMap.
    fn applied_to(&self, stored: &[Job], has_earlier_jobs: bool) -> Journal {
        let mut merged = Journal::from(stored.to_vec());
        for removed in self.known.iter().filter(|known| self.find(&known.id).is_none()) {
            merged.remove(&removed.id);
        }

        for job in &self.jobs {
            let known = self.known.iter().find(|known| known.id == job.id);
            let is_changed = known != Some(job);

            match (merged.jobs.iter_mut().find(|other| other.id == job.id), known) {
                (Some(_), _) if !is_changed => {}
                (Some(other), Some(known)) if other != known && known.time == job.time => {
                    merge_endings(other, known, job)
                }
                (Some(other), _) => other.clone_from(job),
                (None, _) if is_changed || has_earlier_jobs => merged.jobs.push(job.clone()),
                (None, _) => {}
            }
        }

        merged.jobs.order_by_key(|job| job.time);
        merged
    }

    /// Returns the merge patch that changes the ConfigMap's data from the `stored` jobs to this journal's jobs.
    fn changes_from(&self, stored: &[Job]) -> Map<String, Value> {
        let removed = stored.iter().filter(|old| self.jobs.iter().all(|job| job.id != old.id));
        let changed = self.jobs.iter().filter(|job| !stored.contains(job));

        let removals = removed.map(|job| (job.id.clone(), Value::Null));
        removals.chain(changed.map(|job| (job.id.clone(), json!(job).to_string().into()))).collect()
    }

    /// Removes the finished entries (whole restores, updates, moves and undos) that are older than [`KEPT_FOR`] or
    /// exceed [`FINISHED_BYTES_MAX`], together with their steps, the oldest first. The newest entry is never removed
    /// for its size.
    fn drop_old_jobs(&mut self, now: Timestamp) {
        let mut entries: BTreeMap<&str, Vec<&Job>> = BTreeMap::new();
        for job in &self.jobs {
            entries.entry(job.entry_id()).or_default().push(job);
        }
        entries.retain(|_, jobs| jobs.iter().all(|job| job.is_finished()));

        let mut bytes = 0;
        let mut dropped = Vec::new();
        for (position, job) in self.jobs.iter().rev().enumerate() {
            let Some(jobs) = entries.remove(job.entry_id()) else { continue };
            bytes += jobs.iter().map(|job| json!(job).to_string().len()).sum::<usize>();
            if position > 0 && bytes > FINISHED_BYTES_MAX || now.duration_since(job.time) > KEPT_FOR {
                dropped.push(job.entry_id().to_owned());
            }
        }

        self.jobs.retain(|job| !dropped.iter().any(|id| id == job.entry_id()));
    }
}

/// Merges two concurrent edits of one job, because two commands can each end a part of a third command's job. `known`
/// is the job as this command read it, and `own` is this command's edit. `stored` has the other command's edit, and
/// gets only these changes from `own`: volumes and host paths marked as finished, a removed reference to a backup, and
/// the closing of the job.
fn merge_endings(stored: &mut Job, known: &Job, own: &Job) {
    let had_ended = |key: &str| known.unfinished_places().all(|place| place.key != key);
    for ended in own.places.iter().filter(|place| place.is_finished && !had_ended(&place.key)) {
        stored
            .places
            .iter_mut()
            .filter(|place| place.key == ended.key)
            .for_each(|place| place.clone_from(ended));
    }

    if known.backup.is_some() && own.backup.is_none() {
        stored.backup = None;
    }
    if known.is_open && !own.is_open && stored.time == known.time {
        (stored.is_open, stored.has_changed, stored.is_cancelled) =
            (false, own.has_changed, own.is_cancelled);
    }
}

/// The error that a command's plan is outdated, because another command has changed the same things meanwhile. The
/// field has that other command's arguments.
#[derive(Debug)]
pub struct Outdated(Vec<String>);

impl std::fmt::Display for Outdated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let line = command!("isopod", ..CommandLine::arguments(&self.0));
        write!(f, "nothing was changed, because \"{line}\" has run meanwhile. Repeat the command")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use jiff::SignedDuration;

    use super::*;
    use crate::testing::with_api;

    fn job(id: &str, is_finished: bool, days_old: i64) -> Job {
        let place = Place { key: id.into(), label: "x".repeat(1000), is_finished, ..Place::default() };
        let time = Timestamp::now() - SignedDuration::from_hours(24 * days_old);
        Job { id: id.into(), time, places: vec![place], ..Job::default() }
    }

    #[test]
    fn the_server_closes_an_abandoned_move_only_after_its_steps_and_never_a_restore() {
        for (kind, has_open_step, expected) in
            [(Kind::Move, false, true), (Kind::Move, true, false), (Kind::Restore, false, false)]
        {
            let entry = Job { id: "entry".into(), kind, is_open: true, has_changed: true, ..Job::default() };
            let step = Job { part_of: Some("entry".into()), is_open: has_open_step, ..Job::default() };

            assert_eq!(Journal::from(vec![entry.clone(), step]).can_close(&entry), expected, "{kind:?}");
        }
    }

    #[test]
    fn only_finished_jobs_leave_the_journal_by_age_or_for_room() {
        let mut journal =
            Journal::from(vec![job("open", false, 90), job("old", true, 31), job("new", true, 1)]);
        journal.drop_old_jobs(Timestamp::now());
        assert_eq!(journal.jobs.iter().map(|job| &job.id).collect::<Vec<_>>(), ["open", "new"]);

        journal.jobs.extend((0..200).map(|number| job(&number.to_string(), true, 0)));
        journal.drop_old_jobs(Timestamp::now());
        assert!((50..128).contains(&journal.jobs.len()), "{}", journal.jobs.len());
        assert_eq!([&journal.jobs[0].id, &journal.jobs.last().unwrap().id], ["open", "199"]);
    }

    #[test]
    fn an_entry_and_its_steps_leave_the_journal_together() {
        let step = |id, entry: &str, is_finished, days| Job {
            part_of: Some(entry.into()),
            ..job(id, is_finished, days)
        };
        let mut journal = Journal::from(vec![
            step("1", "old", true, 50),
            job("old", true, 50),
            step("2", "open", true, 40),
            Job { is_open: true, ..job("open", true, 40) },
            step("3", "recent", true, 35),
            job("recent", true, 29),
        ]);

        journal.drop_old_jobs(Timestamp::now());
        assert_eq!(journal.jobs.iter().map(|job| &job.id).collect::<Vec<_>>(), ["2", "open", "3", "recent"]);
    }

    #[test]
    fn the_record_of_0_5_0_is_removed_only_after_the_journal_has_it() {
        let status = json!({"since": "2026-01-01T00:00:00Z", "rewrites": {"pvc-1": {"label": "shop/db"}}});
        let writes = Arc::new(Mutex::new(Vec::new()));
        let seen = writes.clone();
        let answer = move |method: &str, path: &str, body: Value| match method {
            "GET" if path.ends_with(EARLIER_CONFIG_MAP) => {
                Ok(json!({"data": {"status": status.to_string()}}))
            }
            "GET" => Err(404),
            _ => {
                seen.lock().unwrap().push(body["data"].clone());
                Ok(body)
            }
        };

        with_api(answer, |api| Journal::load(api).unwrap().save(api).unwrap());

        let writes = writes.lock().unwrap();
        assert!(writes[0]["earlier-pvc-1"].as_str().unwrap().contains("shop/db"), "{writes:?}");
        assert_eq!(writes[1..], [json!({"status": r#"{"since":"2026-01-01T00:00:00Z"}"#})]);
    }
}
