//! `isopod update`: finds newer images, and installs them so that they can be taken back.
//!
//! `survey` finds the images that applications run, and `registry` asks where their tags point now, and which
//! other tags there are. `newer_tags` chooses among those, `check` stores the result, and `listing` prints it.
//!
//! For one application, `plan` decides what to do (pure), and `execute` does it: `pull` gets the images, `switch`
//! saves the data and exchanges the images with the pods stopped, `jobs` runs a project's migrations, and `watch` judges
//! the outcome. If that is bad, the old images are set while the restore holds the pods back, so neither version sees
//! the other's data.
//!
//! An update is one `entry` of the journal, which holds its `record`. Its stop and its rollback are steps of that entry.
//! Nothing in the application changes before the entry is open, and each later step can be repeated.
//!
//! # Invariants
//!
//! - No pod of an old image runs between the last save of the data and the new images.
//! - An old migration never runs again.
//! - A newer tag is named, and never installed.
//! - What could not be checked is unknown, never current.

#![forbid(unsafe_code)]

mod check;
mod command;
mod declarations;
mod entry;
mod execute;
mod helm;
mod jobs;
mod labels;
mod listing;
mod logins;
mod newer_tags;
mod notices;
mod plan;
mod pull;
mod record;
mod reference;
mod registry;
mod services;
mod survey;
mod switch;
mod tag_advice;
pub mod take_back;
#[cfg(test)]
mod testing;
mod watch;
mod workloads;

pub use command::Arguments;
pub use registry::{Login, NodeSettings};

/// The cluster, and what this machine has of it.
pub struct Config {
    pub kube: kube::Config,
    /// The name to show above a plan.
    pub cluster: String,
    /// `None` unless this is a server whose backup repository the user can reach.
    pub backups: Option<backup::Config>,
    pub registries: NodeSettings,
}

/// Compose projects pull with the logins of the user who runs the command, which no pod has.
#[allow(async_fn_in_trait, reason = "no caller needs Send")]
pub trait UserLogins {
    /// What `docker login` has saved for the image's registry.
    async fn find(&self, image: &str) -> Option<Login>;

    /// Pulls with that login. Does nothing without one, or if the node is another machine.
    async fn pull(&self, node: &str, image: &str) -> anyhow::Result<()>;

    /// The ID of the image that has this name on the node. `None` without one, or if the node is another machine.
    async fn image_id(&self, node: &str, image: &str) -> anyhow::Result<Option<String>>;

    /// Gives an image of the node a further name. Does nothing if the node is another machine.
    async fn tag(&self, node: &str, image: &str, name: &str) -> anyhow::Result<()>;
}
