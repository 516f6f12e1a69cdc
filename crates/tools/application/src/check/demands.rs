//! The conditions that a command adds to its promise, because no comparison of two observations would reveal them.
//! Pure.

use std::collections::BTreeSet;

use super::resources::ReadyResource;
use crate::data::Storage;
use crate::model::Application;
use crate::object_ref::{ObjectRef, name_of};
use crate::objects::Objects;
use crate::workload::Workload;

/// The conditions and options that one command adds to its health check.
#[derive(Clone, Default)]
pub(super) struct Demands {
    /// The applications that the user has named, and that must therefore pass the health check even if the command
    /// changes nothing in them.
    pub named: BTreeSet<ObjectRef>,
    /// The claims and host paths that pods may have been waiting for, as during a restore, and that the command has
    /// made available. The pods that use them must start and pass the health check.
    pub released: Vec<Storage>,
    /// The claims and host paths in which the command has restored files.
    pub restored: Vec<Storage>,
    /// The workloads that have new pods only because the check has replaced their stuck pods. If such a workload has
    /// failed before the command, the restart was an attempt, and no promise that the workload works.
    pub only_restarted: BTreeSet<ObjectRef>,
    /// The custom resources that must become ready again, if the command recreates them.
    pub resources: Vec<ReadyResource>,
    /// Whether the command has found nothing to do, so that a crash loop is not worth waiting for.
    pub is_unchanged: bool,
    /// Whether the check skips the search for the causes of a failure, and leaves it to the caller.
    pub omits_causes: bool,
    /// Whether a new login, another front page or unused data after a change of images is no reason for doubt.
    pub accepts_release: bool,
}

impl Demands {
    /// Whether the user has named the application, or the command has made any of its claims or host paths available to
    /// waiting pods.
    pub fn concern(&self, application: &Application) -> bool {
        let is_released = |storage| self.released.iter().any(|released| released.contains(storage));
        self.named.contains(&application.object())
            || application.data.iter().any(|data| is_released(&data.storage))
    }

    /// Whether the command has restored files that the application mounts.
    pub fn has_restored(&self, application: &Application) -> bool {
        let overlaps =
            |own: &Storage| self.restored.iter().any(|other| other.contains(own) || own.contains(other));
        application.data.iter().any(|data| overlaps(&data.storage))
    }

    /// Whether the command has let the workload start: the workload uses a claim or host path that the command has made
    /// available to waiting pods, and none of its other claims is missing. An undo of one claim may be only the first
    /// of several.
    pub fn has_released(&self, application: &Application, workload: &Workload, objects: &Objects) -> bool {
        let mounted = application
            .data
            .iter()
            .filter(|data| data.mounts.iter().any(|mount| mount.workload == workload.object));
        let mut storages = mounted.map(|data| &data.storage);
        let is_missing = |storage: &Storage| match storage {
            Storage::Claim { namespace, name } if *namespace == application.namespace => {
                objects.claims.iter().all(|claim| name_of(&claim.metadata) != name)
            }
            _ => false,
        };

        storages.clone().any(|storage| self.released.iter().any(|released| released.contains(storage)))
            && !storages.any(is_missing)
    }
}
