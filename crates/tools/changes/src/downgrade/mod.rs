//! The one rule for whether an image is older than an image that has used an application's data. The newer image may
//! have migrated the data, and the older one could damage it.
//!
//! [`Usage`] knows when each image ran, and when the data was restored to which time. From both follows which images
//! have used the data of any moment. `order` says which of two images is the older, and `read` gathers the facts from
//! the history and the journal.

mod files;
mod order;
mod read;
mod saved;
pub mod snapshot;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Range;

use application::Application;
use application::image_version::{Labels, short_name};
use client::JsonApi;
use jiff::Timestamp;
use journal::updates::ImageChange;
use terminal::printable;

pub use self::files::find_on_files;
pub use self::order::is_lower_version;
pub use self::read::images_at;
pub use self::saved::{SavedData, saved_at, state_time};

/// Finds a `planned` image that is older than an image which has used the application's present data. The application's
/// data includes that of its databases. `None` if it has no data.
///
/// If the workloads have the `planned` images already, `set_by` is the ID of the journal's entry that has set them.
pub async fn find(
    kube: &kube::Client,
    application: &Application,
    planned: &[ImageChange],
    set_by: Option<&str>,
) -> anyhow::Result<Option<Downgrade>> {
    let journal = crate::read_journal(&JsonApi::new(kube.clone())).await?;
    let usage = Usage::read(kube, &journal, application, planned).await?;

    let found = match set_by.and_then(|id| journal.entry(id)) {
        Some(entry) => usage.downgrade_set_after(planned, entry.began),
        None => usage.downgrade(planned),
    };
    let Some(downgrade) = found else { return Ok(None) };

    let changes = crate::Changes::read(kube, &journal, application).await?.shown();
    let undo_command = usage.undo_command(application, planned, &changes);
    Ok(Some(Downgrade { undo_command, ..downgrade }))
}

/// An image that must not start on some data, and the newer image that has used that data.
#[derive(Clone, Debug, PartialEq)]
pub struct Downgrade {
    /// The name of the workload, such as `web`.
    pub workload: String,
    pub older: String,
    pub newer: String,
    /// When the newer image began to use the data.
    pub since: Timestamp,
    /// The command that brings back images and data together, if that data was saved. [`Usage`] itself leaves it out.
    pub undo_command: Option<String>,
}

impl fmt::Display for Downgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Downgrade { workload, older, newer, .. } = self;
        let [older, newer] = [short_name(older, newer), short_name(newer, older)];
        f.write_str(&printable(&format!(
            "the image {older} of {workload} is older than {newer}, which has used the data"
        )))
    }
}

/// Which images have used an application's data, at any time.
#[derive(Debug, Default)]
pub struct Usage {
    runs: Vec<Run>,
    /// For each claim or host path that the application or its databases write to: its resets, the oldest first. Empty
    /// for an application without data.
    places: Vec<Vec<Reset>>,
    /// The earlier states of the data that can return, the oldest first.
    saved: Vec<SavedData>,
    labels: Labels,
}

/// A period in which a container ran an image, or may have.
#[derive(Clone, Debug)]
struct Run {
    workload: String,
    container: String,
    image: String,
    period: Range<Timestamp>,
}

/// A moment at which a place got other files.
#[derive(Clone, Copy, Debug)]
struct Reset {
    time: Timestamp,
    origin: Origin,
}

/// Where the files of a [`Reset`] came from.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin {
    /// The place is a new, empty volume.
    Nothing,
    /// The files are those that the place had at this time.
    SavedAt(Timestamp),
    /// Any earlier image may have used the files, as with a volume from the trash.
    Unknown,
}

impl Usage {
    /// Finds a `planned` image that is older than one which has used the present data.
    pub fn downgrade(&self, planned: &[ImageChange]) -> Option<Downgrade> {
        self.downgrade_at(planned, Timestamp::MAX)
    }

    /// As [`Usage::downgrade`], for images that were set after `time`. Their pods may have started since, while their
    /// database was stopped, which must not count as the user's choice of these images for this data.
    fn downgrade_set_after(&self, planned: &[ImageChange], time: Timestamp) -> Option<Downgrade> {
        self.downgrade_at(planned, time).or_else(|| self.downgrade(planned))
    }

    /// Finds a `planned` image that is older than one which had used the data as it was at `time`. Of several such
    /// newer images, the result has the first.
    pub fn downgrade_at(&self, planned: &[ImageChange], time: Timestamp) -> Option<Downgrade> {
        let mut found = Vec::new();
        for change in planned.iter().filter(|change| !self.has_run_last(change, time)) {
            let newer = self.users(change, time).filter(|run| self.is_older(change, &run.image));
            found.extend(newer.map(|run| Downgrade {
                workload: change.name.clone(),
                older: change.new.clone(),
                newer: run.image.clone(),
                since: run.period.start,
                undo_command: None,
            }));
        }
        found.into_iter().min_by_key(|downgrade| downgrade.since)
    }

    /// Counts the data as that of deleted volumes which are about to return, and which any earlier image may have used.
    pub fn expect_deleted_volumes(&mut self) {
        self.places.push(Vec::new());
    }

    /// The runs of the container of `change` that have left their traces in the data as it was at `time`.
    fn users(&self, change: &ImageChange, time: Timestamp) -> impl Iterator<Item = &Run> {
        let periods: Vec<Range<Timestamp>> =
            self.places.iter().flat_map(|resets| past(resets, time)).collect();
        self.runs_of(change).filter(move |run| {
            periods.iter().any(|period| run.period.start < period.end && period.start < run.period.end)
        })
    }

    /// Whether the new image of `change` was the last to start on the data as it was at `time`. The user has then
    /// chosen that image for this data before, and starting it again does no new harm.
    fn has_run_last(&self, change: &ImageChange, time: Timestamp) -> bool {
        let last = self.users(change, time).max_by_key(|run| run.period.start);
        last.is_some_and(|run| order::is_same(&run.image, &change.new))
    }

    fn runs_of(&self, change: &ImageChange) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.workload == change.name && run.container == change.container)
    }

    /// Whether the new image of `change` is older than `other`. Their tags and version labels decide if they can.
    /// Otherwise the image that started first is the older, so an image that has never run is not.
    fn is_older(&self, change: &ImageChange, other: &str) -> bool {
        let first_start = |image: &str| {
            self.runs_of(change)
                .filter(|run| order::is_same(&run.image, image))
                .map(|run| run.period.start)
                .min()
        };

        let by_release = || order::by_release(&self.labels, &change.new, other);
        match order::by_version(&change.new, other).or_else(by_release) {
            Some(order) => order.is_lt(),
            None if order::is_same(&change.new, other) => false,
            None => first_start(&change.new).is_some_and(|start| Some(start) < first_start(other)),
        }
    }
}

/// Returns the periods whose writes are in a place's files at `time`. A restore cuts out the period between the saving
/// of the files and their return.
fn past(resets: &[Reset], mut time: Timestamp) -> Vec<Range<Timestamp>> {
    let mut periods = Vec::new();
    for reset in resets.iter().rev() {
        if reset.time >= time {
            continue;
        }

        periods.push(reset.time..time);
        match reset.origin {
            Origin::Nothing => return periods,
            Origin::SavedAt(saved) => time = saved.min(reset.time),
            Origin::Unknown => break,
        }
    }

    periods.push(Timestamp::MIN..time);
    periods
}
