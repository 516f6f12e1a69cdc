//! `isopod update`: finds newer images, and installs them in a way that can be undone.
//!
//! `survey` finds the images that applications run, and `registry` asks where their tags point now, and which other
//! tags there are. [`application::newer_tags`] chooses the newer versions among these tags, `check` stores the result,
//! and `listing` prints it.
//!
//! For one application, `plan` decides what to do (pure), and `execute` does it: `pull` gets the images, `switch` saves
//! the data and exchanges the images with the pods stopped, `jobs` runs a project's migrations, and `watch` judges the
//! outcome. If the application fails, the old images are set while the restore of the data keeps the pods stopped, so
//! neither version sees the other's data.
//!
//! Other programs' changes of images take the same steps, and share `saving`. `wrapped` runs the user's own command,
//! such as Helm, in place of `switch`. `deployer` is for `isopod compose up`, which sets and watches its images itself.
//!
//! An update is one `entry` of the journal, the ConfigMap in `kube-system` that records each restore, update, move and
//! undo. The entry holds the update's `record`: its plan and progress. Stopping the pods and restoring the data are
//! steps of that entry. Nothing in the application changes before the entry is open, and each later step can be
//! repeated.
//!
//! # Invariants
//!
//! - No pod of an old image runs between the last save of the data and the new images.
//! - No old image starts on data that a new one has used, unless the user passes `--keep-data` (`way_back`).
//! - An old migration never runs again.
//! - A newer tag is only reported. The user's file or command installs it.
//! - An image that could not be checked counts as unknown, never as current.

#![forbid(unsafe_code)]

mod check;
mod command;
mod declarations;
mod deployer;
mod entry;
mod execute;
mod helm;
mod jobs;
mod labels;
mod listing;
mod logins;
mod notices;
mod plan;
mod pull;
mod record;
mod reference;
mod registry;
mod saving;
mod services;
mod session;
mod survey;
mod switch;
mod tag_advice;
#[cfg(test)]
mod testing;
pub mod undo_unfinished;
mod watch;
mod way_back;
mod work;
mod workloads;
mod wrapped;

pub use command::Arguments;
pub use deployer::{Risks, Switch};
pub use registry::{Login, NodeSettings};

/// How an update reaches the cluster, the image registries and, on a server, the cluster's backup repository.
pub struct Config {
    pub kube: kube::Config,
    /// The cluster's name, which is shown above a plan.
    pub cluster: String,
    /// Access to the backup repository. `None` unless this machine is a server whose repository the user can reach.
    pub backups: Option<backup::Config>,
    pub registries: NodeSettings,
    /// The value of `KUBECONFIG` for a wrapped command, if that would not find this cluster by itself.
    pub kubeconfig: Option<std::path::PathBuf>,
}

/// Access to the registry logins of the user who runs the command, and to the images on this machine. Compose projects
/// pull with these logins, which no pod has.
#[allow(async_fn_in_trait, reason = "no caller needs Send")]
pub trait UserLogins {
    /// Returns the login that `docker login` has saved for the image's registry, if there is one.
    async fn find(&self, image: &str) -> Option<Login>;

    /// Pulls the image onto `node` with the user's login. Does nothing without a login, or if the node is another
    /// machine.
    async fn pull(&self, node: &str, image: &str) -> anyhow::Result<()>;

    /// Returns the ID of the image that is named `image` on `node`. `None` if the node has no such image, or is another
    /// machine.
    async fn image_id(&self, node: &str, image: &str) -> anyhow::Result<Option<String>>;

    /// Gives `image` on `node` the additional name `name`. Does nothing if the node is another machine.
    async fn tag(&self, node: &str, image: &str, name: &str) -> anyhow::Result<()>;
}
