//! The part of the trash that comes from the journal (the cluster's record of restores): the files that restores have
//! replaced. Most of these files are in the backup repository.

use anyhow::{Context, Result, ensure};
use application::advice;
use application::jobs::{self, Job, KEPT_FOR};
use client::JsonApi;
use terminal::{command, print_line};

use crate::connection::Connection;
use crate::journal::Journal;
use crate::lock::Extent;
use crate::node_directories::DeletedDirectory;

/// Reads the restores that `isopod trash restore` can undo by their IDs, and that are not undone yet. Empty for a user
/// who may not read the journal of restores.
pub async fn read(api: &JsonApi) -> Result<Vec<Job>> {
    let all = match jobs::read(api).await {
        Err(error) if error.code() == Some(403) => Vec::new(),
        read => read.context("read the journal of restores")?,
    };
    Ok(all.iter().filter(|job| job.is_undone_by_id() && !job.is_undone_in(&all)).cloned().collect())
}

/// Describes the files that the restore `job` has replaced, in the form in which a node lists a deleted directory. The
/// directory's name is the job's ID.
pub fn directory(job: &Job) -> DeletedDirectory {
    DeletedDirectory {
        name: job.id.clone(),
        deleted: job.time,
        expires: Some(job.time + KEPT_FOR),
        host_path: job.places.iter().find(|place| place.claim.is_none()).map(|place| place.path.clone()),
        persistent_volume: None,
        bytes: job.backup.as_ref().map_or(0, |backup| backup.bytes),
    }
}

/// Removes the restore with the ID `name` from the trash, by making the journal forget `backup`, which has the replaced
/// files. The backup itself stays: deleting from the repository can take hours, and has its own command.
pub fn forget(api: &Connection, name: &str, backup: &str) -> Result<()> {
    tokio::task::block_in_place(|| {
        let extent = Extent { job: Some(name.to_owned()), ..Extent::default() };
        let _lock = crate::lock::take_as_client(api, &[], extent)?;
        let mut journal = Journal::load(api)?;
        let is_needed = journal.jobs.iter().any(|job| job.id == name && !job.is_finished());
        ensure!(!is_needed, "an unfinished restore needs these files. Repeat its command first");

        journal.forget_backups(&[backup]);
        journal.save(api)
    })?;

    let command = advice::isopod(command!("backup delete", backup));
    print_line!(
        "{name} has left the trash, but its backup stays until it expires. To erase that now, run: {command}"
    );
    Ok(())
}
