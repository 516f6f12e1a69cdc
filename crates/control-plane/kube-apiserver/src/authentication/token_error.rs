//! Why a bearer token was not accepted.

use crate::aggregate::aggregate;
use crate::tokens::claims::VerifyError;

/// The error of an authenticator that recognized the token. Token reviews show the messages, which are upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token was checked and refused; the client needs another one.
    #[error("{0}")]
    Invalid(String),
    /// The token could not be checked, because an issuer, a webhook or the store failed; it may be accepted later.
    #[error("{0}")]
    Unavailable(String),
}

impl TokenError {
    /// The same error, with the step that failed before its message.
    pub(super) fn during(self, step: &str) -> TokenError {
        match self {
            TokenError::Invalid(why) => TokenError::Invalid(format!("{step}: {why}")),
            TokenError::Unavailable(why) => TokenError::Unavailable(format!("{step}: {why}")),
        }
    }
}

impl From<VerifyError> for TokenError {
    fn from(error: VerifyError) -> TokenError {
        TokenError::Invalid(error.to_string())
    }
}

/// Why no authenticator accepted a token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unauthenticated {
    #[error("invalid bearer token")]
    Unrecognized,
    /// The distinct errors of the authenticators that recognized it.
    #[error("{}", aggregate(.0))]
    Failed(Vec<TokenError>),
}
