//! An application's one list of changes, which `isopod history` shows and `isopod undo` reads.
//!
//! `list` merges the history of the application's objects with the entries of the journal, which records restores,
//! updates, moves and undos. `choice` decides what the undo of each change has to do, and `summary` describes a change
//! in a few words. All three are pure.

mod choice;
mod list;
mod summary;
#[cfg(test)]
mod tests;

use application::Application;
use application::image_version::Labels;
use application::jobs::{self, Job};
use application::versions::read_labels;
use client::JsonApi;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use history::Change;

pub(crate) use self::choice::{Choice, FirstUpdate, Reversal};
pub(crate) use self::list::Changes;
use crate::error::{Error, cannot};
use crate::records::Records;
use crate::story::Story;
use crate::survey;

/// Reads the changes of an application that the user may see, the oldest first.
pub fn of(kube: kube::Client, application: Application) -> BoxFuture<'static, Result<Vec<Change>, Error>> {
    let reading = async move {
        let jobs = read_journal(&JsonApi::new(kube.clone())).await?;
        Ok(Changes::read(&kube, &jobs, &application).await?.shown())
    };
    reading.boxed()
}

/// Returns the restore, update, move or undo that `job` is part of, whichever applications it concerns. `jobs` are all
/// records of the journal. `None` if `job` is not among them.
pub fn of_job(jobs: &[Job], job: &Job) -> Option<Change> {
    let changes = Changes::of_journal(jobs);
    changes.shown().into_iter().nth(changes.find(&job.id)?)
}

/// Reads all jobs of the journal, which are its records of restores, updates, moves and undos. Returns an empty list if
/// the user may not read the journal.
pub(crate) async fn read_journal(api: &JsonApi) -> Result<Vec<Job>, Error> {
    match jobs::read(api).await {
        Err(error) if error.code() == Some(403) => Ok(Vec::new()),
        read => read.map_err(cannot("read the journal of restores and updates".into())),
    }
}

impl Changes {
    /// Builds an application's list of changes from the history and the journal's `jobs`. If the server keeps no
    /// history, the list has only the changes in the journal.
    pub(crate) async fn read(
        kube: &kube::Client,
        jobs: &[Job],
        application: &Application,
    ) -> Result<Changes, Error> {
        let api = JsonApi::new(kube.clone());
        let (story, begins) = match survey::story_of(&api, Records::new(kube.clone()), application).await {
            Err(Error::History(history::Error::NotKept)) => (Story::default(), jiff::Timestamp::MAX),
            read => read?,
        };

        let labels = read_labels(&api, &application.namespace).await;
        Ok(Changes::new(&story, begins, jobs, Some(application), &labels))
    }

    /// Builds a list of changes from the journal's entries alone, whichever applications they concern.
    pub(crate) fn of_journal(jobs: &[Job]) -> Changes {
        Changes::new(&Story::default(), jiff::Timestamp::MAX, jobs, None, &Labels::default())
    }
}
