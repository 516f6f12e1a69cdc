//! Why objects could not be written.

use client::ApiError;

/// Why one step has failed.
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
    /// An object of the same name is in the way.
    #[error("{0}")]
    Occupied(&'static str),
}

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

/// Names the action that a failed request was for, as in "cannot read pod/web".
pub fn cannot<E: Into<Failure>>(action: String) -> impl FnOnce(E) -> Error {
    |error| Error::Cluster { action, error: error.into() }
}
