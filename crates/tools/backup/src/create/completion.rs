//! The part of the backup before an update that follows the release of the pods.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use journal::lock::TransferLock;
use recovery::connection::Connection;
use recovery::say;
use tokio::runtime::Handle;

use super::Run;
use super::remainder::Remainder;
use crate::catalog::{Backup, Catalog};
use crate::config::Config;
use crate::files::Files;
use crate::index::Index;
use crate::restic::Restic;
use crate::status::Status;

/// What is left of an [`Upload`](super::Upload), whose fields these are. It borrows nothing, so that a thread can take
/// it.
pub(super) struct Completion {
    pub config: Config,
    pub api: Connection,
    pub restic: Arc<Restic>,
    pub backup: Backup,
    pub index: Index,
    pub status: Status,
    pub draft: Backup,
    pub draft_index: Index,
    pub has_post_hook: bool,
    pub catalog: Catalog,
    pub remainder: Option<Remainder>,
    pub _transfers: TransferLock,
}

/// The thread that completes the backup before an update. Dropping this value blocks until the thread has ended.
pub struct Completing(Option<JoinHandle<()>>);

impl Drop for Completing {
    fn drop(&mut self) {
        // After a panic, the next command that opens the repository completes the backup.
        let _ = self.0.take().map(JoinHandle::join);
    }
}

impl Completion {
    pub fn spawn(self) -> Completing {
        let runtime = Handle::current();
        Completing(Some(std::thread::spawn(move || {
            let _runtime = runtime.enter();
            self.run();
        })))
    }

    /// Failures get only warnings, because the new version has started and the data of the old version is safe.
    fn run(mut self) {
        if let Err(error) = self.save_remainder() {
            terminal::note!(
                "warning: the last changes of backup {} stay on this server, until its next backup or restore brings \
                 them into the repository: {error:#}",
                self.backup.name
            );
            return;
        }
        self.as_run().show_in_console(&self.status);

        let keeps_draft = self.has_post_hook
            && self.keep_draft_with_deleted_files().unwrap_or_else(|error| {
                terminal::note!("warning: cannot keep the files that a post hook has deleted: {error:#}");
                true
            });
        if !keeps_draft {
            let ids: Vec<&str> = self.draft.snapshots.iter().map(|snapshot| snapshot.id.as_str()).collect();
            self.restic.forget_unless_busy(&ids);
        }
    }

    fn as_run(&self) -> Run<'_> {
        Run {
            index: self.index.clone(),
            ..Run::new(&self.config, &self.api, &self.restic, self.backup.clone())
        }
    }

    fn save_remainder(&mut self) -> Result<()> {
        let Some(remainder) = self.remainder.take() else { return Ok(()) };
        self.index = remainder.save(&self.restic, &self.catalog)?;
        self.as_run().conclude(Ok(()))
    }

    /// Makes the draft a backup if it has a file that the final copy lacks. Returns whether it has done so.
    fn keep_draft_with_deleted_files(&self) -> Result<bool> {
        let Some(deleted) = self.find_deleted_file()? else { return Ok(false) };

        let Completion { config, api, restic, .. } = self;
        let mut run =
            Run { index: self.draft_index.clone(), ..Run::new(config, api, restic, self.draft.clone()) };
        run.save_namespace(self.backup.namespace().unwrap_or_default())?;
        run.write_index(false)?;

        say!(
            "note: backup {} was made before the pods stopped. It stays too, because a post hook may have deleted {deleted}",
            self.draft.name
        );
        Ok(true)
    }

    fn find_deleted_file(&self) -> Result<Option<String>> {
        let restic = &*self.restic;
        let catalog = Catalog::read(restic)?;
        let backup = catalog.named(&self.backup.name)?;

        for (label, first) in self.draft_index.contents() {
            let mut contents = self.index.contents().map(|(_, content)| content);
            let last =
                contents.find(|last| last.file == first.file).context("a place was not saved again")?;
            let before = Files { restic, backup: &self.draft, content: first }.listing()?;
            let after = Files { restic, backup, content: last }.listing()?;

            let remaining: BTreeSet<_> = after.files().map(|(_, file)| file.path()).collect();
            if let Some((_, file)) = before.files().find(|(_, file)| !remaining.contains(file.path())) {
                return Ok(Some(format!("{} in {label}", volume_copy::listing::shown(file.path()))));
            }
        }
        Ok(None)
    }
}
