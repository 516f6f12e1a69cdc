//! The changes to the machine. Each can be repeated, and undone at any point.

pub mod context;
pub mod images;
pub mod machines;
pub mod moving;
mod network;
mod readiness;
pub mod runtime;
mod services;
pub mod store;
#[cfg(test)]
mod tests;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use context::Context;
use serde::{Deserialize, Serialize};
use terminal::print_line;

use crate::files;
use crate::journal::Executor;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Step {
    /// With `may_lose`, an image that a container uses need not be complete.
    ExportImages {
        may_lose: bool,
    },
    /// Creates a file that did not exist.
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
    },
    Copy {
        from: PathBuf,
        to: PathBuf,
    },
    /// Waits until the other old servers have stopped. They join with this token.
    AwaitOtherServers {
        token: String,
    },
    StopUnit {
        was_enabled: bool,
        was_active: bool,
    },
    StopPods,
    CleanNetwork,
    /// From here on, the state in the data directory is that of the adopted cluster.
    ClaimDataDir,
    ImportStore,
    /// Lists a `Move` for each volume, now that no more are created.
    MoveVolumes,
    Move {
        from: PathBuf,
        to: PathBuf,
    },
    /// Lists `Start` and `Verify`, with a time after all old containers and before all new ones.
    HandOver,
    Start,
    Verify {
        since: jiff::Timestamp,
    },
}

impl Step {
    /// For the plan and the progress. `None` for a detail of another step.
    pub fn describe(&self, facts: &context::Facts) -> Option<String> {
        Some(match self {
            Step::ExportImages { .. } => "copy the images".into(),
            Step::Write { path, .. } => format!("write {}", path.display()),
            Step::Copy { from, to } => format!("copy {} to {}", from.display(), to.display()),
            Step::AwaitOtherServers { .. } => {
                "print a command for the other servers, and wait until they stop".into()
            }
            Step::StopUnit { .. } => format!("disable and stop {}", facts.old.unit),
            Step::StopPods => "stop this node's containers, with their hooks and grace periods".into(),
            Step::CleanNetwork => "remove the old network's rules and interfaces".into(),
            Step::ImportStore => "copy the store and the keys; the old ones stay unchanged".into(),
            Step::MoveVolumes => match facts.old.storage() {
                Some(storage) => format!(
                    "move the volumes in {} to {}, and take emptyDir files along",
                    storage.display(),
                    facts.volumes_dir.display()
                ),
                None => "take emptyDir files along; other volumes stay where they are".into(),
            },
            Step::Move { from, .. } if from.starts_with(facts.old.kubelet_dir.join("pods")) => return None,
            Step::Move { from, to } => format!("move {} to {}", from.display(), to.display()),
            Step::HandOver => "start Isopod, and wait for the workloads that were ready".into(),
            Step::ClaimDataDir | Step::Start | Step::Verify { .. } => return None,
        })
    }
}

impl Executor<Step> for Context<'_> {
    async fn run(&self, step: &Step) -> Result<Vec<Step>> {
        if let Some(text) = step.describe(&self.facts) {
            print_line!("* {text}");
        }

        match step {
            Step::ExportImages { may_lose } => images::export(self, *may_lose).await?,
            Step::Write { path, text, mode } => files::write(path, text, *mode)?,
            Step::Copy { from, to } => {
                copy(from, to).with_context(|| format!("copy {} to {}", from.display(), to.display()))?;
            }
            Step::AwaitOtherServers { token } => machines::await_other_servers(self, token).await,
            Step::StopUnit { .. } => services::stop_old(self).await?,
            Step::StopPods => runtime::stop_pods(self).await?,
            Step::CleanNetwork => network::clean(&self.facts).await?,
            Step::ClaimDataDir => data_dir::claim(&self.config.data_dir, &Default::default())?,
            Step::ImportStore => store::import(self).await?,
            Step::MoveVolumes => return self.volume_moves(),
            Step::Move { from, to } => moving::move_path(from, to).await?,
            Step::HandOver => {
                images::record_pulls(self)?;
                return Ok(vec![Step::Start, Step::Verify { since: jiff::Timestamp::now() }]);
            }
            Step::Start => services::start_isopod(self).await?,
            Step::Verify { since } => {
                // A command that resumes may find it stopped.
                services::start_isopod(self).await?;
                readiness::wait(self, *since).await?;
                images::remove_imported(self).await?;
            }
        }
        Ok(Vec::new())
    }

    async fn undo(&self, step: &Step) -> Result<()> {
        match step {
            Step::Start => services::stop_isopod(self).await,
            Step::Move { from, to } => moving::move_path(to, from).await,
            Step::ClaimDataDir => store::set_aside(self).await,
            Step::StopUnit { was_enabled, was_active } => {
                services::start_old(self, *was_enabled, *was_active).await
            }
            // The user may have edited it since.
            Step::Write { path, .. } | Step::Copy { to: path, .. } => {
                let kept = self.config.work_dir().join("files").join(path.strip_prefix("/")?);
                moving::move_path(path, &kept).await
            }
            Step::ExportImages { .. } => images::remove_archives(self),
            // The old cluster starts its pods and sets its network up by itself.
            Step::StopPods | Step::CleanNetwork => Ok(()),
            Step::AwaitOtherServers { .. }
            | Step::ImportStore
            | Step::MoveVolumes
            | Step::HandOver
            | Step::Verify { .. } => Ok(()),
        }
    }
}

impl Context<'_> {
    fn volume_moves(&self) -> Result<Vec<Step>> {
        let old = &self.facts.old;
        let mut moves = Vec::new();
        for from in store::volumes(old)? {
            atomic_file::make_private(&self.facts.volumes_dir)?;
            moves.push(Step::Move { to: self.facts.volumes_dir.join(files::name(&from)), from });
        }

        let kubelet_dir = self.config.data_dir.join("kubelet");
        atomic_file::make_private(&kubelet_dir)?;
        for from in store::empty_dirs(old)? {
            moves.push(Step::Move { to: kubelet_dir.join(from.strip_prefix(&old.kubelet_dir)?), from });
        }
        Ok(moves)
    }
}

/// The copy is root's alone: the original may have been protected by its directory.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let mut source = std::fs::File::open(from)?;
    files::create_parent(to)?;
    let mut target = atomic_file::Replacement::begin(to, source.metadata()?.permissions().mode() & 0o700)?;
    std::io::copy(&mut source, &mut target)?;
    Ok(target.commit()?)
}
