//! An application's one list of changes, which `isopod history` shows, `isopod why` suspects and `isopod undo` reads,
//! and the earlier states to which an undo can return. This crate only reads.
//!
//! [`records`] reads the history. [`timeline`] finds the earlier state of one object, and [`story`] that of a whole
//! application. `list` gives each write to the journal entry that its [stamp](history::Stamp) names, and makes a change
//! of each other command. `undone` marks what undos have undone, `choice` decides what the undo of each change has to
//! do, and `summary` describes a change in a few words. [`downgrade`] finds an image that must not start on some data.
//!
//! # Invariants
//!
//! - A stamp joins a write to a journal entry only if the write's user has also written the journal.
//! - A stamp makes a change count as undone only if the history shows its objects as they were before.
//! - Only the journal says which files an undo restores.

#![forbid(unsafe_code)]

mod choice;
pub mod downgrade;
mod error;
pub mod images;
mod item;
mod journal_reading;
mod list;
pub mod records;
pub mod story;
mod summary;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod timeline;
mod undone;
pub mod upgrade_from_0_7;

use std::collections::BTreeSet;

use application::Application;
use application::image_version::Labels;
use application::versions::read_labels;
use client::JsonApi;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use history::{Change, Entry, Query};
use jiff::Timestamp;
use journal::Journal;

pub use self::choice::{Choice, Reversal};
pub use self::error::Error;
pub use self::journal_reading::read_journal;
pub use self::list::Changes;
use self::records::Records;
pub use self::story::read::project_in;
use self::story::{Story, read, stamp_id};

/// Reads the changes of an application that the user may see, the oldest first.
pub fn of(kube: kube::Client, application: Application) -> BoxFuture<'static, Result<Vec<Change>, Error>> {
    let reading = async move {
        let journal = read_journal(&JsonApi::new(kube.clone())).await?;
        let changes = Changes::read(&kube, &journal, &application).await?;
        let usage =
            downgrade::Usage::read(&kube, &journal, &application, &changes.returning_images()).await?;
        Ok(changes.shown_with(&usage))
    };
    reading.boxed()
}

/// Returns the restore, update, move or undo that has an entry or a step with this ID, whichever applications it
/// concerns.
pub fn of_id(journal: &Journal, id: &str) -> Option<Change> {
    let changes = Changes::of_journal(journal);
    changes.shown().into_iter().nth(changes.find(id)?)
}

impl Changes {
    /// Builds an application's list of changes from the history and the `journal`. If the server keeps no
    /// history, the list has only the changes in the journal.
    pub async fn read(
        kube: &kube::Client,
        journal: &Journal,
        application: &Application,
    ) -> Result<Changes, Error> {
        let api = JsonApi::new(kube.clone());
        let mut records = Records { accepts_outlines: true, ..Records::new(kube.clone()) };
        let mut story = match read::read(&api, &mut records, application).await {
            Err(Error::History(history::Error::NotKept)) => {
                records.begins = Timestamp::MAX;
                Story::default()
            }
            reading => reading?.story,
        };
        drop_forged_stamps(&mut story.entries, journal, |user| has_written_journal(&records.history, user))
            .await?;

        let members = read::members(application, &story);
        let dropped = read::last_dropped(&records.omissions, &members);
        let begins = dropped.map_or(Timestamp::MIN, |(_, time)| time).max(records.begins);

        let labels = read_labels(&api, &application.namespace).await;
        Ok(Changes::new(story, begins, journal, Some(application), &labels))
    }

    /// Builds a list of changes from the journal's entries alone, whichever applications they concern.
    pub fn of_journal(journal: &Journal) -> Changes {
        Changes::new(Story::default(), Timestamp::MAX, journal, None, &Labels::default())
    }
}

/// Removes the stamps that name an entry of the `journal` from the writes of users who are not `is_trusted`. Otherwise
/// a tenant could add a write to an administrator's restore or update, and so choose what the next undo undoes.
async fn drop_forged_stamps<Answer: Future<Output = Result<bool, Error>>>(
    writes: &mut [Entry],
    journal: &Journal,
    is_trusted: impl Fn(String) -> Answer,
) -> Result<(), Error> {
    let mut claims: Vec<&mut Entry> = writes.iter_mut().collect();
    claims.retain(|write| stamp_id(write).is_some_and(|id| journal.entry(id).is_some()));

    let users: BTreeSet<String> = claims.iter().map(|write| write.user.clone()).collect();
    for user in users {
        if !is_trusted(user.clone()).await? {
            claims.iter_mut().filter(|write| write.user == user).for_each(|write| write.stamp = None);
        }
    }
    Ok(())
}

/// Whether the history shows a write of `user` to the journal, as each command makes that stores an entry.
async fn has_written_journal(history: &history::Client, user: String) -> Result<bool, Error> {
    let query = Query { user, limit: 1, ..read::writes_to("ConfigMap", "kube-system", journal::CONFIG_MAP) };
    match history.page(&query).await {
        Err(history::Error::Refused { code: 403, .. }) => Ok(false),
        page => Ok(page?.entries.iter().any(|write| write.user == query.user)),
    }
}
