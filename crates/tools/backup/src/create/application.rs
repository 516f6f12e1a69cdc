//! `isopod backup create APPLICATION`.
//!
//! Such a backup has the application's files, and the objects of its namespace, which say whose files those are. It
//! changes neither the status of the cluster's backups nor which of them expire.

use anyhow::{Result, ensure};
use application::Application;
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::lock::{Lock, Overtaken};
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

    save(config, api, &data, true).map(drop)
}

/// Makes an ordinary backup of the `members` before an update, except that it expires. Returns its name, and fails
/// unless it is complete. The update has warned of the places that backups do not cover.
pub fn save_before_update(config: &Config, api: &Connection, members: &[&Application]) -> Result<String> {
    let mut data = ApplicationData::all(members);
    data.keep_covered(api)?;
    save(config, api, &data, false)
}

/// A restore of the same files ends a running backup. The next attempt waits for that one.
fn save(config: &Config, api: &Connection, data: &ApplicationData, is_manual: bool) -> Result<String> {
    for _ in 0..ATTEMPTS {
        match try_saving(config, api, data, is_manual) {
            Err(error) if error.is::<Overtaken>() => say!("note: {Overtaken}"),
            outcome => return outcome,
        }
    }
    anyhow::bail!("other commands have kept interrupting the backup. Repeat this one once they have ended")
}

fn try_saving(config: &Config, api: &Connection, data: &ApplicationData, is_manual: bool) -> Result<String> {
    let restic = Restic::new(config)?;
    let (_transfers, lock) = Lock::take_with_transfers(api, config.server(), &data.extent())?;
    let status = Status::load(api)?;

    let backup =
        Backup { application: Some(data.label()), ..Backup::begin(Lineage::load(api)?, Timestamp::now()) };
    let mut run = Run { application: Some(data), ..Run::new(config, api, &restic, backup) };
    let earlier = run.prepare(&lock, &status, &CreateOptions::default())?;
    drop(lock);

    run.save_namespace(&data.namespace)?;
    run.save_places(&Guard::of_places(&run.journal), &earlier, &status)?;
    run.save_index(&earlier, &status, is_manual)?;

    run.conclude(Ok(()))?;
    if status.is_usual(&restic.location())
        && let Err(error) = application_status::record(api, &run.backup, &run.index, restic.location())
    {
        say!("note: the console will not show this backup: {error:#}");
    }
    Ok(run.backup.name)
}
