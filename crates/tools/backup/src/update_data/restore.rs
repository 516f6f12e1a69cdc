//! Restores the data that an update has saved.

use anyhow::{Context, Result};
use application::check::Check;
use journal::Journal;
use recovery::connection::Connection;
use recovery::update_copy::{self, CopyName, Restoring, SavedDataState};

use crate::application_data::ApplicationData;
use crate::catalog::Catalog;
use crate::config::Config;
use crate::restic::Restic;
use crate::restore::{BackupRestore, Caller, Repository, UPDATED_FILES};

/// Whether the data that an update has saved under `name` can be restored with this access to the repository.
pub fn saved_data_state(config: Option<&Config>, api: &Connection, name: &str) -> Result<SavedDataState> {
    if let Some(copy) = CopyName::find(&Journal::load_if_allowed(api)?, name) {
        return update_copy::state(api, &copy);
    }
    let Some(config) = config else { return Ok(SavedDataState::OutOfReach) };

    match Restic::new(config)
        .inspect(crate::create::save_remainders)
        .and_then(|restic| Catalog::read(&restic))
    {
        Ok(catalog) if catalog.select(name, None).is_ok() => Ok(SavedDataState::Restorable),
        // Its last changes are still on the disk of the server that has made it.
        Ok(catalog) if catalog.0.iter().any(|backup| backup.name == name) => Ok(SavedDataState::OutOfReach),
        Ok(_) => Ok(SavedDataState::Gone),
        Err(error) => {
            terminal::note!("warning: cannot read the backup repository: {error:#}");
            Ok(SavedDataState::OutOfReach)
        }
    }
}

/// A restore of the data that an [`super::UpdateBackup`] has saved, as a part of an update or undo. That command has asked
/// the user, and checks the outcome.
pub struct UpdateRestore<'a> {
    /// Only a backup needs it.
    pub config: Option<&'a Config>,
    pub api: &'a Connection,
    pub check: &'a Check,
    /// The name of the saved data.
    pub name: &'a str,
    pub caller: Caller,
}

impl UpdateRestore<'_> {
    /// Stops the pods that use `data`, calls `exchange_images`, restores the files, and lets the pods start. So neither
    /// version sees the other's data. The replaced files go to the trash.
    ///
    /// `has_begun` says that an earlier attempt has stopped the pods. If that attempt has also restored the files and let
    /// pods use them, this does nothing.
    pub fn of_data(
        self,
        data: &ApplicationData,
        has_begun: bool,
        exchange_images: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let UpdateRestore { config, api, check, name, caller } = self;
        if let Some(copy) = CopyName::find(&Journal::load_if_allowed(api)?, name) {
            let restoring = Restoring::plan(api, copy)?;
            let stopped = restoring.stop_pods(check, &caller.entry, &caller.command, UPDATED_FILES)?;
            return stopped.map_or(Ok(()), |stopped| stopped.restore_files(exchange_images()));
        }

        let config = config.with_context(|| format!("only root on a server can restore backup {name}"))?;
        let repository = &Repository::open(config)?;
        let restore = BackupRestore::of_data(config, api, check, repository, name, data, caller)?;
        restore.stop_pods(has_begun)?.map_or(Ok(()), |stopped| stopped.restore_files(exchange_images()))
    }
}
