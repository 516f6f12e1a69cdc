//! Writes the journal, whose entries [`application::jobs`] defines. Only the holder of the lock may.

use anyhow::{Context, Result};
use application::jobs::{self, CONFIG_MAP, EARLIER_CONFIG_MAP, Job, KEPT_FOR, Place};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::connection::Connection;
use crate::records;
use crate::wait::Wait;

/// Every verdict on an application reads the journal. This is room for about 200 restores.
const FINISHED_BYTES_MAX: usize = 128 << 10;

#[derive(Default)]
pub struct Journal {
    /// The oldest first.
    pub jobs: Vec<Job>,
    /// The jobs as they were read or last saved. Only differences from these are written, so other commands' jobs stay.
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

    /// The job that has begun to write to the volume or host path with this key, and has not released it.
    pub fn unfinished_job(&self, key: &str) -> Option<&Job> {
        self.jobs.iter().find(|job| job.unfinished_places().any(|place| place.key == key))
    }

    /// What [`Journal::unfinished_job`] has recorded of that place.
    pub fn unfinished(&self, key: &str) -> Option<&Place> {
        self.unfinished_places().find(|place| place.key == key)
    }

    pub fn unfinished_places(&self) -> impl Iterator<Item = &Place> {
        self.jobs.iter().flat_map(Job::unfinished_places)
    }

    /// Counts the chosen places as finished, without releasing them. Returns them as they were.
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

    /// Adds a job as the newest, in place of its earlier state.
    pub fn put(&mut self, job: &Job) {
        self.remove(&job.id);
        self.jobs.push(Job { time: Timestamp::now(), ..job.clone() });
    }

    pub fn remove(&mut self, id: &str) {
        self.jobs.retain(|job| job.id != id);
    }

    /// Takes the files in these backups out of the trash. Their jobs have no way back afterwards.
    pub fn forget_backups(&mut self, names: &[&str]) {
        for job in &mut self.jobs {
            job.backup.take_if(|backup| names.contains(&backup.name.as_str()));
        }
    }

    /// Stores all changes at once.
    pub fn save(&mut self, api: &Connection) -> Result<()> {
        let stored = records::load(api, CONFIG_MAP)?.unwrap_or_default();
        let status = records::load(api, EARLIER_CONFIG_MAP)?.unwrap_or_default();
        let has_earlier_jobs = !jobs::of_earlier_release(&status).is_empty();
        // An earlier release's job is finished only while the journal says so, until its own record has gone.
        if !has_earlier_jobs {
            self.drop_old_jobs(Timestamp::now());
        }

        if has_earlier_jobs {
            let stored = jobs::stored_in(&stored);
            self.known.retain(|job| stored.iter().any(|other| other.id == job.id));
        }

        let changes = self.changes_from(&self.known);
        if !changes.is_empty() {
            records::store(api, CONFIG_MAP, changes.into())?;
        }
        self.known.clone_from(&self.jobs);

        if has_earlier_jobs {
            let mut status: Map<String, Value> =
                serde_json::from_str(records::entry(&status, "status").unwrap_or_default())?;
            status.remove("rewrites");
            records::store(api, EARLIER_CONFIG_MAP, json!({"status": Value::from(status).to_string()}))?;
        }
        Ok(())
    }

    /// A merge patch for the ConfigMap's data.
    fn changes_from(&self, stored: &[Job]) -> Map<String, Value> {
        let removed = stored.iter().filter(|old| self.jobs.iter().all(|job| job.id != old.id));
        let changed = self.jobs.iter().filter(|job| !stored.contains(job));

        let removals = removed.map(|job| (job.id.clone(), Value::Null));
        removals.chain(changed.map(|job| (job.id.clone(), json!(job).to_string().into()))).collect()
    }

    fn drop_old_jobs(&mut self, now: Timestamp) {
        let mut bytes: usize =
            self.jobs.iter().filter(|job| job.is_finished()).map(|job| json!(job).to_string().len()).sum();
        let newest = self.jobs.last().map(|job| job.id.clone());

        self.jobs.retain(|job| {
            let is_crowded = bytes > FINISHED_BYTES_MAX && Some(&job.id) != newest.as_ref();
            let is_dropped = job.is_finished() && (is_crowded || now.duration_since(job.time) > KEPT_FOR);
            if is_dropped {
                bytes -= json!(job).to_string().len();
            }
            !is_dropped
        });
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
