//! A command that was run by the wrong user or on the wrong machine fails at whichever file it reads first. This replaces
//! that error with the reason.

use std::io::ErrorKind;

use anyhow::{Error, anyhow};
use host::privileges::NEEDS_ROOT;

use super::{Installation, Scope, UserFiles};

/// What a command works on, if the user's current context is not enough for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorksOn {
    /// The files of this machine, which may be an agent or have no cluster yet.
    Machine,
    /// The files of a server.
    Server,
    /// A server's backups, or those in a repository that the user names.
    Repository,
    /// The API, with the kubeconfig of this machine's server unless the user selects another.
    ServersKubeconfig,
}

impl Installation {
    /// The error to show for a command that has failed with `error`.
    pub fn explain(&self, error: Error, works_on: WorksOn, user: &UserFiles) -> Error {
        tracing::debug!(?works_on, "the command has failed: {error:#}");
        if terminal::Undecided::is_cause_of(&error)
            || !self.is_local()
            || (works_on == WorksOn::ServersKubeconfig && self.choice.is_ok())
        {
            return error;
        }
        if self.is_closed_to_user() {
            return anyhow!(NEEDS_ROOT);
        }
        if works_on == WorksOn::Machine {
            return error;
        }
        if self.local.is_worker() {
            return anyhow!("{error:#}\nThis machine is an agent. The command may need a server.");
        }

        let Some(other) = self.other_for(Scope::Admin, user).filter(|_| !self.local.exists()) else {
            return error;
        };
        let reason =
            format!("this command works only on a server of the cluster {other}. Run it there, with sudo");
        match works_on {
            WorksOn::Repository if self.settings.value("backup-repository").is_some() => error,
            WorksOn::Repository => anyhow!(
                "{reason}.\nIf that server is lost, name its backups with --backup-repository and --backup-password-file."
            ),
            WorksOn::ServersKubeconfig => {
                anyhow!("this command does not follow your context. For the cluster {other}, pass --context")
            }
            _ => anyhow!(reason),
        }
    }

    fn is_closed_to_user(&self) -> bool {
        let keys = self.local.first().data_dir.join("pki").read_dir();
        !nix::unistd::geteuid().is_root()
            && keys.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    }
}
