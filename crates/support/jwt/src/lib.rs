//! Signs and verifies JSON Web Tokens: the library `jsonwebtoken`, with ring's cryptography.
//!
//! The library's own choices do not fit. One links aws-lc, and the other signs with `rsa`, whose timing leaks keys.
//! Without any, the library panics, so other crates reach it only through the functions here, which install ring's.

#![forbid(unsafe_code)]

mod provider;
#[cfg(test)]
mod tests;

pub use jsonwebtoken::errors::Error;
use jsonwebtoken::errors::ErrorKind;
pub use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Returns a token with these claims, signed by the header's algorithm.
pub fn encode(header: &Header, claims: &impl Serialize, key: &EncodingKey) -> Result<String, Error> {
    provider::install();
    jsonwebtoken::encode(header, claims, key).map_err(|error| match error.kind() {
        ErrorKind::Signing(_) => {
            ErrorKind::Signing(format!("the key is damaged, or cannot sign by {:?}", header.alg)).into()
        }
        _ => error,
    })
}

/// Returns the claims of a token that the key has signed and that passes the validation.
pub fn decode<T: DeserializeOwned>(
    token: &str,
    key: &DecodingKey,
    validation: &Validation,
) -> Result<T, Error> {
    provider::install();
    Ok(jsonwebtoken::decode(token, key, validation)?.claims)
}

/// Whether `signature`, in base64url, is the key's signature of `message`.
pub fn has_signed(key: &DecodingKey, algorithm: Algorithm, message: &str, signature: &str) -> bool {
    provider::install();
    jsonwebtoken::crypto::verify(signature, message.as_bytes(), key, algorithm).unwrap_or(false)
}
