//! Parses and verifies X.509 certificates and certificate requests by the rules of Go's library: whom they name, and
//! whether to trust them.
//!
//! All code that approves, signs, admits or authenticates reads identities through this crate, so that no two parts can
//! disagree. The crate is pure: it does no I/O and reads no clock.
//!
//! `keys` recognizes the kind of a key, and generates keys of a given kind.

#![forbid(unsafe_code)]

mod certificate;
mod chain;
pub mod der;
pub mod handshake;
mod keys;
pub mod pem;
mod request;
mod server_verifier;
mod signature;
mod subject;
#[cfg(test)]
mod testing;
mod tls;

pub use certificate::Certificate;
pub use chain::{Authorities, Purpose};
pub use keys::{KeyGenerationError, KeyKind, NewKey, PublicKey};
pub use request::{AlternativeNames, Request};
pub use server_verifier::ServerVerifier;
pub use signature::is_signed_by;
pub use subject::Subject;
pub use tls::ClientVerifier;

/// The prefix of a special group name in a client certificate. The rest of the name is the ID of the certificate's
/// credential, by which it can be revoked.
pub const CREDENTIAL_GROUP: &str = "isopod:credential:";

/// Why a certificate or certificate request is refused. The messages that API clients see are the same as Go's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NoRequest,
    #[error("x509: malformed {0}")]
    Malformed(&'static str),
    #[error("x509: cannot verify signature: algorithm unimplemented")]
    UnknownAlgorithm,
    #[error("{0}")]
    WrongSignature(&'static str),
    #[error("x509: certificate has expired or is not yet valid")]
    Expired,
    #[error("x509: certificate specifies an incompatible key usage")]
    WrongUsage,
    #[error("x509: unhandled critical extension")]
    CriticalExtension,
    #[error("x509: certificate signed by unknown authority")]
    UnknownAuthority,
    #[error("x509: a root or intermediate certificate is not authorized to sign for this name")]
    NameConstraint,
    #[error("x509: no valid chains built: all candidate chains have invalid policies")]
    Policy,
    #[error("no certificate")]
    NoCertificate,
}
