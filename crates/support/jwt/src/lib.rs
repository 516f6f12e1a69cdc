//! The keys that sign and verify JSON Web Tokens: of service accounts, and of OpenID Connect's issuers.
//!
//! The algorithms are upstream's: RSA, and ECDSA on P-256, P-384 and P-521. The library `jsonwebtoken` lacks the last.
//! Callers parse a token, and check its claims.

#![forbid(unsafe_code)]

mod curve;
mod signing;
#[cfg(test)]
mod tests;
mod verifying;

pub use signing::SigningKey;
pub use verifying::VerifyingKey;

/// Why a key cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    PrivateKey(#[from] private_key::Error),
    #[error("it holds no key in PEM")]
    Missing,
    #[error("it holds a damaged public key or certificate")]
    Damaged,
    #[error("tokens need an RSA key, or an ECDSA key on P-256, P-384 or P-521")]
    Unsupported,
    #[error("signing failed")]
    Signing,
}
