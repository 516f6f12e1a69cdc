//! The data to which an update can return, of either kind: a backup in the repository, or a copy on the nodes.
//!
//! A command that can reach the repository makes a backup, and any other makes a copy. The name of the saved data shows
//! its kind. Callers go through the same phases for both. Everything here blocks.

mod originals;
mod restore;

use std::cell::OnceCell;

use anyhow::Result;
use application::Application;
use application::check::Check;
use journal::lock::Lock;
use recovery::connection::Connection;
use recovery::executor::Executor;
use recovery::roots::Root;
use recovery::update_copy::Copying;

pub use self::originals::UnsavedData;
pub use self::restore::{UpdateRestore, saved_data_state};
use crate::application_data::ApplicationData;
use crate::config::Config;
use crate::create;

/// Saves an application's data before an update. The update calls the phases in order: [`UpdateBackup::upload`] while
/// the pods run, [`Upload::complete`] once [`UpdateBackup::executor`] has stopped them, and [`Upload::clean_up`] when they
/// may start again.
pub struct UpdateBackup<'a> {
    api: &'a Connection,
    destination: Destination<'a>,
}

enum Destination<'a> {
    Repository { config: &'a Config, backup: Box<create::UpdateBackup<'a>>, lock: OnceCell<Box<Lock>> },
    Nodes(ApplicationData),
}

impl<'a> UpdateBackup<'a> {
    /// `returning` is the data of the `members` that an undo of the update restores. Without a `config`, the nodes copy
    /// it.
    pub fn new(
        config: Option<&'a Config>,
        api: &'a Connection,
        members: &[&Application],
        returning: ApplicationData,
    ) -> Result<UpdateBackup<'a>> {
        let destination = match config {
            Some(config) => {
                let backup = Box::new(create::UpdateBackup::new(config, api, members, returning)?);
                Destination::Repository { config, backup, lock: OnceCell::new() }
            }
            None => Destination::Nodes(returning),
        };
        Ok(UpdateBackup { api, destination })
    }

    /// Does all that needs no stopped pods. Fails if the data does not fit.
    pub fn upload(&self) -> Result<Upload<'_>> {
        Ok(Upload(match &self.destination {
            Destination::Repository { backup, .. } => Saving::Backup(Box::new(backup.upload()?)),
            Destination::Nodes(data) => {
                Saving::Copy(Copying::begin(self.api, &data.label(), originals::find(self.api, data)?)?)
            }
        }))
    }

    /// The executor with which the update stops the pods of [`Upload::roots`].
    pub fn executor<'b>(&'b self, check: &'b Check) -> Result<Executor<'b>> {
        match &self.destination {
            Destination::Repository { config, lock, .. } => {
                let reserved = Box::new(Lock::reserve(self.api, &config.data_dir)?);
                Ok(Executor::on_server(self.api, check, lock.get_or_init(|| reserved)))
            }
            Destination::Nodes(_) => Executor::as_client(self.api, check),
        }
    }
}

/// Saved data that lacks only the last changes.
pub struct Upload<'a>(Saving<'a>);

enum Saving<'a> {
    Backup(Box<create::Upload<'a>>),
    Copy(Copying<'a>),
}

impl Upload<'_> {
    /// The places whose pods must stop before [`Upload::complete`].
    pub fn roots(&self) -> Vec<&Root> {
        match &self.0 {
            Saving::Backup(upload) => upload.roots(),
            Saving::Copy(copying) => copying.roots(),
        }
    }

    /// Saves what has changed since the upload, and returns the name of the saved data.
    pub fn complete(&mut self) -> Result<String> {
        match &mut self.0 {
            Saving::Backup(upload) => upload.complete(),
            Saving::Copy(copying) => Ok(copying.complete()?.to_string()),
        }
    }

    /// Does the work that the application's new pods need not wait for, and frees the volumes for them. Dropping the
    /// result waits for that work.
    pub fn clean_up(self) -> Option<crate::Completing> {
        match self.0 {
            Saving::Backup(upload) => Some(upload.clean_up()),
            Saving::Copy(_) => None,
        }
    }
}
