//! The updates, restores and moves that still run, or were interrupted.
//!
//! They are recorded in ConfigMaps of `kube-system`, which only administrators can read.

use std::fmt;

use client::{ApiError, JsonApi};
use serde::Deserialize;
use terminal::{CommandLine, command};

use crate::advice;
use crate::jobs::{self, Job, Kind};
use crate::model::Application;
use crate::update_lease;

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const UPDATE_PREFIX: &str = "isopod-update-";

#[derive(Clone, Debug, PartialEq)]
pub enum Unfinished {
    Update { namespace: String, application: String },
    Job(Box<Job>),
}

/// The part of an update's journal that says which application it concerns.
#[derive(Deserialize)]
struct UpdateJournal {
    namespace: String,
    application: String,
}

impl Unfinished {
    /// The work that is a problem, which an update is only once its command has ended. Empty if the user may not see it.
    pub async fn read(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let begun = Unfinished::read_all(api).await?;
        let mut running = Vec::new();
        let mut has_abandoned_update = false;
        for work in &begun {
            let Unfinished::Update { namespace, application } = work else { continue };
            match update_lease::is_running(api, namespace, application).await? {
                true => running.push(work.clone()),
                false => has_abandoned_update = true,
            }
        }

        // An update that seems abandoned may have finished since its journal was read.
        let mut found = if has_abandoned_update { Unfinished::read_all(api).await? } else { begun };
        found.retain(|work| !running.contains(work));
        Ok(found)
    }

    /// As [`Unfinished::read`], with the running updates. Updates come first, because continuing one also finishes its
    /// restore.
    pub async fn read_all(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let listed = match api.listing_metadata().list(CONFIG_MAPS).await {
            Err(error) if error.code() == Some(403) => return Ok(Vec::new()),
            listed => listed?,
        };
        let names: Vec<&str> =
            listed.iter().filter_map(|object| object["metadata"]["name"].as_str()).collect();

        let mut found = Vec::new();
        for name in names.iter().filter(|name| name.starts_with(UPDATE_PREFIX)) {
            let stored = api.find(&format!("{CONFIG_MAPS}/{name}")).await?.unwrap_or_default();
            // The next update of its application reports a journal that is damaged.
            if let Ok(UpdateJournal { namespace, application }) =
                serde_json::from_str(stored["data"]["journal"].as_str().unwrap_or_default())
            {
                found.push(Unfinished::Update { namespace, application });
            }
        }

        if names.contains(&jobs::CONFIG_MAP) || names.contains(&jobs::EARLIER_CONFIG_MAP) {
            let unfinished = jobs::read(api).await?.into_iter().filter(|job| !job.is_finished());
            found.extend(unfinished.map(|job| Unfinished::Job(Box::new(job))));
        }
        Ok(found)
    }

    pub fn concerns(&self, other: &Application) -> bool {
        match self {
            Unfinished::Update { namespace, application } => {
                *namespace == other.namespace && *application == other.name
            }
            Unfinished::Job(job) => job.unfinished_places().any(|place| place.belongs_to(other)),
        }
    }

    /// A sentence with the command that continues the work.
    pub fn advice(&self) -> String {
        let command = match self {
            Unfinished::Update { namespace, application } => command!("update -n", namespace, application),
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
            Unfinished::Update { namespace, application } => {
                Some(advice::isopod(command!("undo -n", namespace, application)))
            }
        }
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
