//! The updates, restores and moves that still run, or were interrupted.
//!
//! The journal records them in ConfigMaps of `kube-system`, which only administrators can read.

use std::fmt;

use client::{ApiError, JsonApi};
use terminal::{CommandLine, command};

use crate::advice;
use crate::jobs::{self, Job, Kind, Scope};
use crate::model::Application;
use crate::updates::UpdateSummary;

/// An update, restore, move or undo that still runs, or was interrupted.
#[derive(Clone, Debug, PartialEq)]
pub enum Unfinished {
    /// An unfinished update of an application's images, with the ID of its journal entry. It stands for the update's
    /// steps too, such as a restore after a failure.
    Update { id: String, namespace: String, application: String },
    /// A restore, move or undo, as one record from the journal that stands for all its steps.
    Job(Box<Job>),
}

impl Unfinished {
    /// Reads the unfinished work that users should see as a problem. Empty if the user may not read the journal.
    ///
    /// Work that is still running counts only while it keeps pods from their files, because a copy or a move can take
    /// hours beside working applications. A running update never counts.
    pub async fn read(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let mut jobs = read_jobs(api).await?;
        let mut running = Vec::new();
        let mut has_abandoned_work = false;

        for entry in jobs.iter().filter(|job| job.is_open && job.part_of.is_none()) {
            let mut own = jobs.iter().filter(|job| job.entry_id() == entry.id);
            if entry.update.is_none() && own.any(|job| job.unfinished_places().next().is_some()) {
                continue;
            }

            match jobs::is_running(api, entry).await? {
                true => running.push(entry.id.clone()),
                false => has_abandoned_work = true,
            }
        }

        // Work that seems abandoned may have finished since the journal was read.
        if has_abandoned_work {
            jobs = read_jobs(api).await?;
        }
        jobs.retain(|job| !running.iter().any(|id| id == job.entry_id()));
        Ok(Unfinished::among(&jobs))
    }

    /// Reads all unfinished work in the journal. Unlike [`Unfinished::read`], this includes all work that is still
    /// running.
    pub async fn read_all(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        Ok(Unfinished::among(&read_jobs(api).await?))
    }

    /// Returns the unfinished work among `jobs`, with one item for each journal entry. Updates come first, because
    /// continuing an update also finishes its restore.
    pub fn among(jobs: &[Job]) -> Vec<Unfinished> {
        let updates: Vec<(&Job, UpdateSummary)> = jobs
            .iter()
            .filter(|job| job.is_open)
            .filter_map(|job| Some((job, UpdateSummary::of(job)?)))
            .collect();
        let mut others = one_for_each_entry(jobs);
        others.retain(|job| updates.iter().all(|(update, _)| update.id != job.entry_id()));

        let updates = updates.iter().cloned().map(|(job, UpdateSummary { namespace, application, .. })| {
            Unfinished::Update { id: job.id.clone(), namespace, application }
        });
        updates.chain(others.into_iter().map(|job| Unfinished::Job(Box::new(job)))).collect()
    }

    pub fn concerns(&self, other: &Application) -> bool {
        match self {
            Unfinished::Update { namespace, application, .. } => {
                *namespace == other.namespace && *application == other.name
            }
            // A restore of lost volumes locks the whole cluster, but leaves most applications alone.
            Unfinished::Job(job) => {
                job.unfinished_places().any(|place| place.belongs_to(other))
                    || job
                        .scopes
                        .iter()
                        .any(|scope| *scope != Scope::Cluster && scope.contains(&Scope::of(other)))
            }
        }
    }

    /// Returns a sentence that tells the user which command continues the work.
    pub fn advice(&self) -> String {
        let command = match self {
            Unfinished::Update { namespace, application, .. } => {
                command!("update -n", namespace, application)
            }
            Unfinished::Job(job) if job.command.is_empty() => {
                return "If it was interrupted, repeat that command".to_owned();
            }
            Unfinished::Job(job) => CommandLine::arguments(&job.command),
        };
        format!("If it was interrupted, continue it: {}", advice::isopod(command))
    }

    /// Returns the command that undoes the unfinished work instead of continuing it, if there is such a command.
    pub fn way_back(&self) -> Option<String> {
        match self {
            Unfinished::Job(job) if job.kind != Kind::Step => job.way_back(&[]),
            Unfinished::Job(_) => None,
            Unfinished::Update { id, namespace, application } => {
                Some(advice::isopod(command!("undo -n", namespace, application, "--change", id)))
            }
        }
    }
}

async fn read_jobs(api: &JsonApi) -> Result<Vec<Job>, ApiError> {
    match jobs::read(api).await {
        Err(error) if error.code() == Some(403) => Ok(Vec::new()),
        jobs => jobs,
    }
}

/// Returns one job for each journal entry (a whole restore, update, move or undo) that has work left. If the entry has
/// steps that write files or values, that job is the last of them, and an unfinished one if possible, as it records how
/// to undo the work. It gets the entry's command, scopes and subjects. Otherwise it is the entry itself.
fn one_for_each_entry(jobs: &[Job]) -> Vec<Job> {
    let mut found: Vec<Job> = Vec::new();
    for unfinished in jobs.iter().filter(|job| !job.is_finished()) {
        let id = unfinished.entry_id();
        if found.iter().any(|known| known.entry_id() == id) {
            continue;
        }

        let entry = jobs.iter().find(|job| job.id == id).unwrap_or(unfinished);
        let steps = jobs.iter().filter(|job| job.part_of.as_deref() == Some(id) && !job.is_cancelled);
        let step = steps.filter(|step| step.rebinding.is_none()).max_by_key(|step| !step.is_finished());
        found.push(Job {
            command: entry.command.clone(),
            scopes: entry.scopes.clone(),
            subjects: entry.subjects.clone(),
            ..step.unwrap_or(entry).clone()
        });
    }
    found
}

/// Names the thing that the job changes, for a message, such as `shop/data` or `the namespace shop`.
fn subject_of(job: &Job) -> String {
    let place = job.unfinished_places().next().map(|place| &place.label);
    let named = job.subjects.first().or(place).cloned();
    named.or_else(|| job.scopes.first().map(Scope::to_string)).unwrap_or_else(|| "some objects".into())
}

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfinished::Update { application, .. } => write!(f, "an update of {application}")?,
            Unfinished::Job(job) => {
                let work = match job.kind {
                    Kind::Move => "a move",
                    _ if job.command.first().is_some_and(|word| word == "undo") => "an undo",
                    _ => "a restore",
                };
                write!(f, "{work} of {}", subject_of(job))?;
            }
        }
        f.write_str(" is unfinished: it still runs, or was interrupted")
    }
}
