//! What the command line gives to `isopod trash`.

use std::time::Duration;

use anyhow::Result;
use jiff::Timestamp;
use journal::{Place, Step};
use terminal::{Consent, Output};

/// The caller's side of `isopod trash`: access to the cluster that the user has chosen, and the undo of a restore. The
/// crate `backup` implements that undo, and depends on this crate.
pub trait Cluster {
    /// The cluster's address and credentials.
    fn kube_config(&self) -> impl Future<Output = Result<kube::Config>>;

    /// The cluster's name, to show above a plan that the user confirms.
    fn name_for_plan(&self) -> String;

    /// Fails if an image would start on files that a newer image has used. The files are about to return to `place` from
    /// the trash, where they have the `name` since `deleted`.
    fn refuse_older_images(
        &self,
        place: Place,
        name: &str,
        deleted: Timestamp,
    ) -> impl Future<Output = Result<()>>;

    /// Undoes the restore `step`, whose replaced files may be in a backup. `wait_timeout` is how long to wait for the
    /// applications to respond afterwards; `None` for the default.
    fn undo_restore(
        &self,
        step: &Step,
        consent: Consent,
        wait_timeout: Option<Duration>,
    ) -> impl Future<Output = Result<()>>;
}

/// What the user wants to do with the trash.
pub enum Request {
    List(Output),
    /// Erases the items of the trash (deleted volumes or replaced files) with these names, or all items if there are no
    /// names.
    Delete {
        volumes: Vec<String>,
        consent: Consent,
    },
    Restore(RestoreOptions),
}

/// Which volumes to restore from the trash, and how.
pub struct RestoreOptions {
    /// The names of the items to restore, as `isopod trash list` shows them. The ID of a restore undoes that restore.
    pub volumes: Vec<String>,
    /// If true, each deleted volume's directory is only moved out of the trash on its node, and no claim gets its
    /// files.
    pub directory_only: bool,
    /// If true, replaced files that are only a part of a volume or host path are restored even if its other files have
    /// changed since.
    pub allow_mixed: bool,
    /// How long to wait after the restore for the applications to pass their health check; `None` for the default.
    pub wait_timeout: Option<Duration>,
    pub consent: Consent,
}
