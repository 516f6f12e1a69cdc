//! Why an undo did not happen, or not completely.

use application::Deployer;
use client::ApiError;
use recovery::error::Failure;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The undo was refused, and nothing was changed. The text says why, and what to do instead.
    #[error("{0}")]
    Refused(String),
    /// A deletion that is under way has to finish before the undo can be planned. The text says which.
    #[error("{0}")]
    Busy(String),
    #[error(transparent)]
    History(#[from] history::Error),
    #[error(transparent)]
    Past(#[from] changes::Error),
    #[error(transparent)]
    Recovery(#[from] recovery::error::Error),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the undo is incomplete. Remove the cause and run the same command again")]
    Incomplete,
    #[error(
        "the objects are restored, but nothing runs, because the history no longer has the application's workloads. Deploy it again"
    )]
    NoWorkload,
    #[error("{deployer} has changed {id} back already. {}", deployer.advice())]
    Redeployed { id: String, deployer: Box<Deployer> },
}

/// Returns a function for `map_err` that adds the failed `action` to a request's error, as in "cannot read pod/web".
pub fn cannot<E: Into<Failure>>(action: String) -> impl FnOnce(E) -> Error {
    |error| recovery::error::cannot(action)(error).into()
}
