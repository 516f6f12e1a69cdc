//! The summary of an update in the journal, for commands that list changes or report unfinished work.

use serde::{Deserialize, Serialize};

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
    /// When the user's own command ran, if the update has wrapped one, such as `helm upgrade`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_run: Option<WrappedRun>,
}

impl UpdateSummary {
    pub fn is_of(&self, namespace: &str, application: &str) -> bool {
        self.namespace == namespace && self.application == application
    }
}

/// The revisions of the store between which a wrapped command ran. Such a command stamps no writes, so all that users
/// wrote to the application meanwhile counts as a part of the update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WrappedRun {
    pub after: u64,
    /// `None` while the command runs, or if it was interrupted.
    pub until: Option<u64>,
}

impl WrappedRun {
    pub fn contains(self, revision: u64) -> bool {
        self.after < revision && self.until.is_none_or(|until| revision <= until)
    }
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
    #[serde(rename = "imagesTakenBack")]
    ImagesUndone,
    /// The update undid its change of the images, and restored the data from the backup from before the update.
    #[serde(rename = "imagesAndDataTakenBack")]
    ImagesAndDataUndone,
    /// The update stopped where it stood, because somebody else had changed one of its images.
    Superseded,
}

impl UpdateOutcome {
    /// Whether the update has itself put the application's old images back, so that nothing is left to undo.
    pub fn is_undone(self) -> bool {
        matches!(self, UpdateOutcome::ImagesUndone | UpdateOutcome::ImagesAndDataUndone)
    }
}
