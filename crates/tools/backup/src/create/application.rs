//! `isopod backup create APPLICATION`.
//!
//! Such a backup has the application's files, and the objects of its namespace, which say whose files those are. It
//! changes neither the status of the cluster's backups nor which of them expire.

use anyhow::{Result, ensure};
use jiff::Timestamp;
use journal::lock::{Lock, Overtaken};
use recovery::connection::Connection;
use recovery::say;
use recovery::wait::Wait;

use super::{CreateOptions, Guard, Run};
use crate::application_data::{ApplicationData, find_application, read_applications};
use crate::application_status;
use crate::catalog::Backup;
use crate::config::Config;
use crate::lineage::Lineage;
use crate::members::Members;
use crate::restic::Restic;
use crate::status::Status;

const ATTEMPTS: usize = 3;

pub(super) fn create(config: &Config, api: &Connection, options: &CreateOptions, name: &str) -> Result<()> {
    let listing = read_applications(api)?;
    let application = find_application(&listing, options.namespace.as_deref(), name)?;
    let members = Members::read(api, &listing, application, &options.with).wait()?;
    members.inclusions().for_each(|line| say!("note: {line}"));
    members
        .omissions()
        .for_each(|why| say!("note: {why}, so its data is not saved. To include it, add --with NAME"));

    let data = ApplicationData::all(&members.all);
    ensure!(!data.is_empty(), "the application {name} has neither volumes nor host paths to back up");

    repeat_if_overtaken(|| try_saving(config, api, &data))
}

/// A restore of the same files ends a running backup. The next attempt waits for that one.
pub(super) fn repeat_if_overtaken<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 0..ATTEMPTS {
        match attempt() {
            Err(error) if error.is::<Overtaken>() => say!("note: {Overtaken}"),
            outcome => return outcome,
        }
    }
    anyhow::bail!("other commands have kept interrupting the backup. Repeat this one once they have ended")
}

fn try_saving(config: &Config, api: &Connection, data: &ApplicationData) -> Result<()> {
    let restic = Restic::new(config)?;
    let (_transfers, lock) = Lock::take_with_transfers(api, config.prepared_data_dir()?, &data.extent())?;
    let status = Status::load(api)?;

    let backup =
        Backup { application: Some(data.label()), ..Backup::begin(Lineage::load(api)?, Timestamp::now()) };
    let mut run = Run { application: Some(data), ..Run::new(config, api, &restic, backup) };
    let earlier = run.prepare(&lock, &status, &CreateOptions::default())?;
    drop(lock);

    run.save_namespace(&data.namespace)?;
    run.save_places(&Guard::of_places(&run.journal), &earlier, &status)?;
    run.save_index(&earlier, &status, true)?;

    run.conclude(Ok(()))?;
    run.show_in_console(&status);
    Ok(())
}

impl Run<'_> {
    /// Records the finished backup as the application's newest.
    pub(super) fn show_in_console(&self, status: &Status) {
        let location = self.restic.location();
        if status.is_usual(&location)
            && let Err(error) = application_status::record(self.api, &self.backup, &self.index, location)
        {
            say!("note: the console will not show this backup: {error:#}");
        }
    }
}
