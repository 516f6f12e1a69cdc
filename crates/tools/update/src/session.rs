//! The state that all steps of one running update share.

use client::JsonApi;
use terminal::Consent;

use crate::Config;
use crate::entry::UpdateEntry;
use crate::watch::Patience;
use crate::work::Work;

/// An approved update that is being carried out, with its open journal entry and the user's options.
pub struct Update<'a> {
    pub config: &'a Config,
    pub api: &'a JsonApi,
    pub entry: UpdateEntry,
    pub consent: Consent,
    pub patience: Patience,
    /// True if a failure sets only the old images again, and does not restore the data.
    pub keeps_data: bool,
    /// The age of a continued update's backup, such as `3 days old`, if it is outdated (see
    /// [`Record::outdated_backup`]). Restoring such a backup needs the user's consent again, which `--yes` does not
    /// give.
    pub outdated_backup: Option<String>,
    /// True if the user has asked to undo the update, whether or not the new images work.
    pub is_given_up: bool,
    /// The command that changes the application, if the update wraps one.
    pub work: Option<Work>,
}
