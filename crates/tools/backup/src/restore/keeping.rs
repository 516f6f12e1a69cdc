//! Decides where the files go that a restore replaces, and saves them.
//!
//! The files go into a backup, where their size and the node's disk do not matter. If the repository cannot take them,
//! the node keeps a whole copy, or the restore is refused for lack of room.

use anyhow::{Context, Result};
use journal::{Found, ReplacedBackup, Step};
use recovery::say;

use super::in_place::Target;
use super::request::Subject;
use super::source::Restore;
use crate::create::ReplacedFiles;
use crate::files::{Keeping, Selection};
use crate::status::Status;

impl Restore<'_> {
    /// Decides where the files go that this restore replaces: nowhere with `--overwrite`, and otherwise into a backup
    /// or onto their node. A backup is chosen only for a restore of one namespace or less, and only if the repository
    /// is intact and is the one that the servers use, because an undo looks there.
    pub fn keeping(&self) -> Result<Keeping> {
        if self.request.overwrite {
            return Ok(Keeping::Nowhere);
        }

        let status = Status::load(self.api)?;
        let is_usable = status.usual_repository.is_some()
            && status.is_usual(&self.source.restic.location())
            && status.damaged_repository().is_none();
        Ok(if is_usable && self.request.scope().is_some() { Keeping::InBackup } else { Keeping::OnNode })
    }
}

/// The present files that one step of a restore is about to replace, and that must be saved first.
pub struct Displaced<'a> {
    restore: &'a Restore<'a>,
    targets: &'a [Target<'a>],
    selection: &'a Selection,
    /// The backup that has been begun for the files. `None` if the nodes keep the files, or `--overwrite` erases them.
    backup: Option<ReplacedFiles<'a>>,
}

impl<'a> Displaced<'a> {
    /// Begins the backup of the files that will be replaced, if the caller `expects_changes` and the files are to go
    /// into a backup. Runs before any pod is stopped. Fails if neither the repository nor the nodes can take the files.
    pub fn prepare(
        restore: &'a Restore<'a>,
        targets: &'a [Target<'a>],
        selection: &'a Selection,
        expects_changes: bool,
    ) -> Result<Displaced<'a>> {
        let Restore { config, api, source, request, .. } = *restore;
        let mut displaced = Displaced { restore, targets, selection, backup: None };
        if !expects_changes || restore.keeping()? != Keeping::InBackup {
            return Ok(displaced);
        }

        let application = match &request.subject {
            Subject::Files(files) => files.application.as_deref(),
            _ => None,
        };
        let first = targets.first().map(|target| target.root.to_string()).unwrap_or_default();
        let name = application.or(first.rsplit('/').next()).unwrap_or_default();
        let roots: Vec<_> = targets.iter().map(|target| &target.root).collect();
        match ReplacedFiles::begin(
            config,
            api,
            source.restic,
            request.scope().unwrap_or_default(),
            name,
            &roots,
        ) {
            Ok(backup) => displaced.backup = Some(backup),
            Err(error) => displaced.fall_back_to_nodes(&error).context("nothing was changed")?,
        }
        Ok(displaced)
    }

    /// Saves the present files in the backup, and records that backup in `step`. Runs once the pods have stopped.
    /// `found` says whether an interrupted attempt has half written the files. If so, `step` does not record the
    /// backup. Returns where the replaced files are kept, which decides whether the nodes still have to keep them.
    pub fn save(mut self, step: &mut Step, found: Found) -> Result<Keeping> {
        let Restore { source, request, .. } = *self.restore;
        // A node that has begun to keep the files goes on, so that one command undoes both attempts.
        let is_on_node = found == Found::OwnAttempt && step.keeps_on_nodes;
        let Some(backup) = self.backup.take().filter(|_| !is_on_node) else {
            return Ok(if request.overwrite { Keeping::Nowhere } else { Keeping::OnNode });
        };

        let mut roots = Vec::new();
        for target in self.targets {
            let destination = target.destination(self.restore, Keeping::InBackup);
            roots.push((&target.root, target.files.spared(&destination, self.selection)?));
        }

        match backup.finish(source.catalog, &roots) {
            Err(error) => return self.fall_back_to_nodes(&error).map(|()| Keeping::OnNode),
            Ok(None) => {}
            Ok(Some((name, bytes))) if found == Found::Untouched => {
                say!("saved the present files as backup {name}");
                let namespace = request.scope().unwrap_or_default().to_owned();
                step.backup =
                    Some(ReplacedBackup { name, namespace, bytes, host_paths: request.host_paths.clone() });
            }
            // Somebody may have edited the half-written files, so they are saved. But an undo must not restore them.
            Ok(Some((name, _))) => {
                say!("note: backup {name} has the files as the interrupted restore left them")
            }
        }
        Ok(Keeping::InBackup)
    }

    /// Warns of the repository's `refusal` to take the present files, and fails unless the nodes have room to keep
    /// them.
    fn fall_back_to_nodes(&self, refusal: &anyhow::Error) -> Result<()> {
        say!(
            "warning: the repository cannot take the present files, so they stay on their node: {refusal:#}"
        );

        for target in self.targets {
            let destination = target.destination(self.restore, Keeping::OnNode);
            target
                .files
                .compare(&destination, self.selection)
                .with_context(|| format!("cannot restore {}", target.root))?;
        }
        Ok(())
    }
}
