//! The updates, restores and moves that still run, or were interrupted.
//!
//! They are recorded in ConfigMaps of `kube-system`, which only administrators can read.

use std::fmt;

use client::{ApiError, JsonApi};
use terminal::{CommandLine, command};

use crate::advice;
use crate::jobs::{self, Job, Kind};
use crate::model::Application;
use crate::updates::UpdateSummary;

#[derive(Clone, Debug, PartialEq)]
pub enum Unfinished {
    /// An update's entry, which stands for its steps too.
    Update {
        id: String,
        namespace: String,
        application: String,
    },
    Job(Box<Job>),
}

impl Unfinished {
    /// The work that is a problem, which an update is only once its command has ended. Empty if the user may not see it.
    pub async fn read(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let mut jobs = read_jobs(api).await?;
        let mut running = Vec::new();
        let mut has_abandoned_update = false;
        for update in jobs.iter().filter(|job| job.is_open && job.update.is_some()) {
            match jobs::is_running(api, update).await? {
                true => running.push(update.id.clone()),
                false => has_abandoned_update = true,
            }
        }

        // An update that seems abandoned may have finished since the journal was read.
        if has_abandoned_update {
            jobs = read_jobs(api).await?;
        }
        jobs.retain(|job| !running.iter().any(|id| id == job.entry_id()));
        Ok(Unfinished::among(&jobs))
    }

    /// As [`Unfinished::read`], with the running updates.
    pub async fn read_all(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        Ok(Unfinished::among(&read_jobs(api).await?))
    }

    /// The unfinished work among `jobs`. Updates come first, because continuing one also finishes its restore.
    fn among(jobs: &[Job]) -> Vec<Unfinished> {
        let updates: Vec<(&Job, UpdateSummary)> = jobs
            .iter()
            .filter(|job| job.is_open)
            .filter_map(|job| Some((job, UpdateSummary::of(job)?)))
            .collect();
        let others = jobs.iter().filter(|job| {
            !job.is_finished() && updates.iter().all(|(update, _)| update.id != job.entry_id())
        });

        let updates = updates.iter().cloned().map(|(job, UpdateSummary { namespace, application, .. })| {
            Unfinished::Update { id: job.id.clone(), namespace, application }
        });
        updates.chain(others.map(|job| Unfinished::Job(Box::new(job.clone())))).collect()
    }

    pub fn concerns(&self, other: &Application) -> bool {
        match self {
            Unfinished::Update { namespace, application, .. } => {
                *namespace == other.namespace && *application == other.name
            }
            Unfinished::Job(job) => job.unfinished_places().any(|place| place.belongs_to(other)),
        }
    }

    /// A sentence with the command that continues the work.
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

    /// The command that takes the work back instead.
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

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfinished::Update { application, .. } => write!(f, "an update of {application}")?,
            Unfinished::Job(job) => {
                let work = if job.kind == Kind::Move { "move" } else { "restore" };
                let place = job.unfinished_places().next().map(|place| &place.label);
                let label = place.or(job.subjects.first()).map_or("some objects", String::as_str);
                write!(f, "a {work} of {label}")?;
            }
        }
        f.write_str(" is unfinished: it still runs, or was interrupted")
    }
}
