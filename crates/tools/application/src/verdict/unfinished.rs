//! The updates, restores, moves and undos that still run, or were interrupted.

use std::fmt;

use client::{ApiError, JsonApi};
use journal::{Entry, Journal, Scope, Step, Work, lock};
use terminal::{CommandLine, command};

use crate::advice;
use crate::model::Application;

/// An entry of the journal whose command still runs, or was interrupted.
#[derive(Clone, Debug, PartialEq)]
pub struct Unfinished(pub Box<Entry>);

impl Unfinished {
    pub fn of(entry: &Entry) -> Unfinished {
        Unfinished(Box::new(entry.clone()))
    }

    /// Reads the unfinished work that users should see as a problem. Empty if the user may not read the journal.
    ///
    /// Work that is still running counts only while it keeps pods from their files, because a copy or a move can take
    /// hours beside working applications. A running update never counts.
    pub async fn read(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let mut all = Unfinished::read_all(api).await?;
        let mut running = Vec::new();
        let mut has_abandoned_work = false;

        for Unfinished(entry) in all.iter().filter(|work| work.0.is_open()) {
            if entry.update().is_none() && entry.unfinished_places().next().is_some() {
                continue;
            }

            match lock::is_running(api, &entry.id).await? {
                true => running.push(entry.id.clone()),
                false => has_abandoned_work = true,
            }
        }

        // Work that seems abandoned may have finished since the journal was read.
        if has_abandoned_work {
            all = Unfinished::read_all(api).await?;
        }
        all.retain(|work| !running.contains(&work.0.id));
        Ok(all)
    }

    /// Reads all unfinished work in the journal, even if it still runs. Updates come first, because continuing an
    /// update also finishes its restore.
    pub async fn read_all(api: &JsonApi) -> Result<Vec<Unfinished>, ApiError> {
        let journal = Journal::read_if_allowed(api).await?;
        let all = journal.entries().filter(|entry| !entry.is_finished()).map(Unfinished::of);

        let (updates, others): (Vec<_>, Vec<_>) = all.partition(Unfinished::is_update);
        Ok([updates, others].concat())
    }

    pub fn is_update(&self) -> bool {
        self.0.open_update().is_some()
    }

    pub fn concerns(&self, application: &Application) -> bool {
        if let Some(update) = self.0.open_update() {
            return update.namespace == application.namespace && update.application == application.name;
        }

        // A restore of lost volumes locks the whole cluster, but leaves most applications alone.
        self.0.unfinished_places().any(|place| application.has_data_in(place))
            || self
                .0
                .scopes
                .iter()
                .any(|scope| *scope != Scope::Cluster && scope.contains(&application.scope()))
    }

    /// Returns a sentence that tells the user which command continues the work.
    pub fn advice(&self) -> String {
        Unfinished::advice_to_run(&self.0.command)
    }

    /// As [`Unfinished::advice`], for work whose `isopod` command has these arguments.
    pub fn advice_to_run(command: &[String]) -> String {
        match command {
            [] => "If it was interrupted, repeat that command".to_owned(),
            words => format!(
                "If it was interrupted, continue it: {}",
                advice::isopod(CommandLine::arguments(words))
            ),
        }
    }

    /// Returns the command that undoes the unfinished work instead of continuing it, if there is such a command.
    pub fn undo_command(&self) -> Option<String> {
        let entry = &self.0;
        let command = match entry.open_update() {
            Some(update) => command!("undo -n", update.namespace, update.application, "--change", entry.id),
            None => entry.undo_command(self.last_step().filter(|step| step.is_reversible())?)?,
        };
        Some(advice::isopod(command))
    }

    /// The last unfinished step, or else the last one that has run.
    fn last_step(&self) -> Option<&Step> {
        self.0.steps().filter(|step| !step.is_cancelled()).max_by_key(|step| !step.is_finished())
    }

    /// Names the thing that the work changes, for a message, such as `shop/data` or `the namespace shop`.
    fn subject(&self) -> String {
        let place = self.last_step().and_then(|step| step.unfinished_places().next());
        let named = self.0.subjects().next().or(place.map(|place| &place.label)).cloned();
        named.or_else(|| self.0.scopes.first().map(Scope::to_string)).unwrap_or_else(|| "some objects".into())
    }
}

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.open_update(), &self.0.work) {
            (Some(update), _) => write!(f, "an update of {}", update.application)?,
            (_, Work::Move { .. }) => write!(f, "a move of {}", self.subject())?,
            (_, Work::Undo { .. }) => write!(f, "an undo of {}", self.subject())?,
            _ => write!(f, "a restore of {}", self.subject())?,
        }
        f.write_str(" is unfinished: it still runs, or was interrupted")
    }
}
