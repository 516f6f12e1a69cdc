//! The summary of an update in the journal, for commands that list changes or report unfinished work.
//!
//! An update's entry has its record in [`Job::update`]. While the entry is open, that record has further fields, which
//! the crate `update` defines. A closed entry keeps only the [`UpdateSummary`].

use serde::{Deserialize, Serialize};

use crate::jobs::Job;

/// Which images an update has changed, and how it has ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpdateSummary {
    pub namespace: String,
    /// The name of the application whose images change. The scopes of the update's journal entry also name the
    /// applications that were backed up with it.
    pub application: String,
    #[serde(default)]
    pub changes: Vec<ImageChange>,
    /// How the update has ended. `None` while the update is unfinished, and if it was cancelled before it changed an
    /// image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<UpdateOutcome>,
}

/// The old and the new image of one container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ImageChange {
    /// The kind of the container's workload, such as `Deployment`.
    pub kind: String,
    /// The name of the container's workload.
    pub name: String,
    pub container: String,
    /// The image that ran before the update, such as `ghost:6@sha256:3f1c…`.
    pub old: String,
    pub new: String,
}

/// How an update has ended.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateOutcome {
    /// The application passed the health check with the new images, so the update kept them.
    Held,
    /// The update undid its change of the images, and left the data as the new version had left it.
    ImagesTakenBack,
    /// The update undid its change of the images, and restored the data from the backup in [`Job::source`].
    ImagesAndDataTakenBack,
    /// The update stopped where it stood, because somebody else had changed one of its images.
    Superseded,
}

impl UpdateOutcome {
    /// Whether the update has itself put the application's old images back, so that nothing is left to undo.
    pub fn is_taken_back(self) -> bool {
        matches!(self, UpdateOutcome::ImagesTakenBack | UpdateOutcome::ImagesAndDataTakenBack)
    }
}

impl UpdateSummary {
    /// Reads the summary from an update's journal entry, finished or not. `None` if `job` is no update, or if its
    /// record is damaged.
    pub fn of(job: &Job) -> Option<UpdateSummary> {
        UpdateSummary::deserialize(job.update.as_ref()?).ok()
    }
}

/// Returns the arguments of the `isopod` command that continues an application's update.
pub fn command(namespace: &str, application: &str) -> Vec<String> {
    ["update", "-n", namespace, application].map(str::to_owned).into()
}
