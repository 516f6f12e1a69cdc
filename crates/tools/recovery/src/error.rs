//! The errors of writing objects to the cluster.

use client::ApiError;

/// Why one step, such as writing an object or restarting a pod, has failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("somebody else changed it meanwhile")]
    Changed,
    #[error(
        "it is not ready, so its ready pods keep their old values. Find the cause with isopod why, and then delete them"
    )]
    NotReady,
    #[error("a pod has not stopped in time")]
    NotStopped,
    /// An existing object of the same name is in the way. The text says why.
    #[error("{0}")]
    Occupied(&'static str),
}

/// Why a change of objects has failed, as the user reads it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action}: {error}")]
    Cluster { action: String, error: Failure },
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(
        "{0} has been changed back already. Pause whatever manages it, such as Argo CD, and repeat the command"
    )]
    Overwritten(String),
}

/// Returns a function for `map_err` that adds the failed action to an error, as in "cannot read pod/web".
pub fn cannot<E: Into<Failure>>(action: String) -> impl FnOnce(E) -> Error {
    |error| Error::Cluster { action, error: error.into() }
}
