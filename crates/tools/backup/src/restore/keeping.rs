//! Decides where the files go that a restore replaces, and saves them.
//!
//! They go into a backup, where their size and the node's disk do not matter. If the repository cannot take them, the
//! node keeps a whole copy, or the restore is refused for lack of room.

use anyhow::{Context, Result};
use application::jobs::{Job, ReplacedBackup};
use recovery::executor::Found;
use recovery::say;

use super::in_place::Target;
use super::request::Subject;
use super::source::Restore;
use crate::create::ReplacedFiles;
use crate::files::{Keeping, Selection};
use crate::status::Status;

impl Restore<'_> {
    /// Where the replaced files are meant to go. The way back needs the repository that the servers use.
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

/// The files that one job replaces.
pub struct Displaced<'a> {
    restore: &'a Restore<'a>,
    targets: &'a [Target<'a>],
    selection: &'a Selection,
    backup: Option<ReplacedFiles<'a>>,
}

impl<'a> Displaced<'a> {
    /// Runs before any pod is stopped. Fails if the files have nowhere to go.
    pub fn prepare(
        restore: &'a Restore<'a>,
        targets: &'a [Target<'a>],
        selection: &'a Selection,
    ) -> Result<Displaced<'a>> {
        let Restore { config, api, source, request, .. } = *restore;
        let mut displaced = Displaced { restore, targets, selection, backup: None };
        if restore.keeping()? != Keeping::InBackup {
            return Ok(displaced);
        }

        let application = match &request.subject {
            Subject::Files(files) => files.application.as_deref(),
            _ => None,
        };
        let first = targets.first().map(|target| target.root.to_string()).unwrap_or_default();
        let name = application.or(first.rsplit('/').next()).unwrap_or_default();
        match ReplacedFiles::begin(config, api, source.restic, request.scope().unwrap_or_default(), name) {
            Ok(backup) => displaced.backup = Some(backup),
            Err(error) => displaced.fall_back(&error).context("nothing was changed")?,
        }
        Ok(displaced)
    }

    /// Runs once the pods have stopped. Returns what is left for the nodes to do.
    pub fn save(mut self, job: &mut Job, found: Found) -> Result<Keeping> {
        let Restore { source, request, .. } = *self.restore;
        // A node that has begun to keep the files goes on, so that one command takes back both attempts.
        let is_on_node = found == Found::OwnAttempt && job.keeps_on_nodes;
        let Some(backup) = self.backup.take().filter(|_| !is_on_node) else {
            return Ok(if request.overwrite { Keeping::Nowhere } else { Keeping::OnNode });
        };

        let mut roots = Vec::new();
        for target in self.targets {
            let destination = target.destination(self.restore, Keeping::InBackup);
            roots.push((&target.root, target.files.spared(&destination, self.selection)?));
        }

        match backup.finish(source.catalog, &roots) {
            Err(error) => return self.fall_back(&error).map(|()| Keeping::OnNode),
            Ok(None) => {}
            Ok(Some((name, bytes))) if found == Found::Untouched => {
                say!("saved the present files as backup {name}");
                let namespace = request.scope().unwrap_or_default().to_owned();
                job.backup =
                    Some(ReplacedBackup { name, namespace, bytes, host_paths: request.host_paths.clone() });
            }
            // Somebody may have edited them, but they are no state to go back to.
            Ok(Some((name, _))) => {
                say!("note: backup {name} has the files as the interrupted restore left them")
            }
        }
        Ok(Keeping::InBackup)
    }

    /// Fails unless the nodes have room for the files that the repository has refused.
    fn fall_back(&self, refusal: &anyhow::Error) -> Result<()> {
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
