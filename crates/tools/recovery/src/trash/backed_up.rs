//! The part of the trash that comes from the journal (the cluster's record of restores): the files that restores have
//! replaced. Most of these files are in the backup repository.

use anyhow::{Context, Result, ensure};
use application::advice;
use client::JsonApi;
use journal::lock::{self, Extent};
use journal::{Journal, KEPT_FOR, Step};
use terminal::{command, print_line};

use crate::connection::Connection;
use crate::node_directories::DeletedDirectory;

/// Reads the restores that `isopod trash restore` can undo by their IDs, and that are not undone yet. Empty for a user
/// who may not read the journal of restores.
pub async fn read(api: &JsonApi) -> Result<Vec<Step>> {
    let journal = Journal::read_if_allowed(api).await.context("read the journal of restores")?;
    Ok(journal.steps().filter(|step| step.is_undone_by_id() && !journal.is_undone(step)).cloned().collect())
}

/// Describes the files that the restore `step` has replaced, in the form in which a node lists a deleted directory. The
/// directory's name is the step's ID.
pub fn directory(step: &Step) -> DeletedDirectory {
    DeletedDirectory {
        name: step.id.clone(),
        deleted: step.time,
        expires: Some(step.time + KEPT_FOR),
        host_path: step.places.iter().find(|place| place.claim.is_none()).map(|place| place.path.clone()),
        persistent_volume: None,
        bytes: step.backup.as_ref().map_or(0, |backup| backup.bytes),
        update_copy: None,
    }
}

/// Removes the restore with the ID `name` from the trash, by making the journal forget `backup`, which has the replaced
/// files. The backup itself stays: deleting from the repository can take hours, and has its own command.
pub fn forget(api: &Connection, name: &str, backup: &str) -> Result<()> {
    tokio::task::block_in_place(|| {
        let _lock = lock::take_as_client(api, &[], Extent::of_places(name, []))?;
        ensure!(
            Journal::load(api)?.step(name).is_none_or(Step::is_finished),
            "an unfinished restore needs these files. Repeat its command first"
        );
        Journal::edit(api, |journal| journal.forget_backups(&[backup]))
    })?;

    let command = advice::isopod(command!("backup delete", backup));
    print_line!(
        "{name} has left the trash, but its backup stays until it expires. To erase that now, run: {command}"
    );
    Ok(())
}
