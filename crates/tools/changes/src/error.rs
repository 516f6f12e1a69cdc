//! Why the past of an object or an application cannot be read.

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The user may not see the past, or it has no such state. The text says why, and what to do instead.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    History(#[from] history::Error),
    #[error(transparent)]
    Recovery(#[from] recovery::error::Error),
    #[error(transparent)]
    Api(#[from] client::ApiError),
}
