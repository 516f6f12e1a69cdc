//! Who may use the registry. Whoever pushes an image chooses what the cluster runs, so the loopback is not enough.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::pusher::Connection;
use crate::tied;

/// Whom one of the registry's listeners serves.
#[derive(Clone)]
pub enum Access {
    /// Every program on a node's loopback.
    Node,
    /// Root, the `user` who has started the cluster, and whoever may read its `kubeconfig` as the owner or as anybody.
    Administrators { user: Option<u32>, kubeconfig: Option<PathBuf> },
}

impl Access {
    /// Whether the program at the other end of `connection` may use the registry.
    pub fn admits(&self, connection: Connection) -> bool {
        let Access::Administrators { user, kubeconfig } = self else { return true };
        let Some(caller) = connection.socket().map(|socket| socket.user) else { return false };

        let file = kubeconfig.as_ref().and_then(|path| path.metadata().ok());
        caller == 0
            || Some(caller) == *user
            || file.is_some_and(|file| file.uid() == caller || file.mode() & 0o004 != 0)
    }

    /// Why no push is taken through this connection now.
    ///
    /// On a fork's nodes, the port of its template's registry leads to the fork's own. A job that pushed to that port on
    /// the host would change another cluster, and test its old image.
    pub fn refusal_of_pushes(&self, connection: Connection) -> Option<String> {
        let Access::Administrators { .. } = self else { return None };
        let port = connection.own.port();
        let forks = match tied::heirs_of_registry(port) {
            Ok(forks) if forks.is_empty() => return None,
            Ok(forks) => forks,
            Err(error) => {
                return Some(format!("failed to check whether the push is meant for a fork: {error:#}"));
            }
        };

        let advice =
            "In the fork's command, push to $LOCAL_REGISTRY; its pods then get the image under both names";
        let Some(ancestors) = connection.ancestors_of_command() else {
            return Some(format!(
                "localhost:{port} takes no push from a daemon, such as Docker's, while the fork {} runs, in which that \
                 name means another registry. {advice}. For this cluster, use isopod images load",
                forks[0].name
            ));
        };

        let fork = forks.iter().find(|fork| ancestors.contains(&fork.holder))?;
        Some(format!(
            "on this machine, localhost:{port} is not the registry of the fork {}. {advice}",
            fork.name
        ))
    }
}
