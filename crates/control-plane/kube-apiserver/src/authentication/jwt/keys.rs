//! JSON Web Keys (RFC 7517) and the signatures they make (RFC 7518). Pure.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jwt::VerifyingKey;
use serde::Deserialize;

use crate::authentication::token_error::TokenError;

/// The accepted signature algorithms, in the order of the discovery document.
pub const ALGORITHMS: [&str; 9] =
    ["ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "RS256", "RS384", "RS512"];

/// Keys beyond this limit in one set are ignored.
const KEYS_MAX: usize = 256;

#[derive(Deserialize)]
struct Set {
    keys: Vec<serde_json::Value>,
}

/// Parses a JWK set, skipping unsupported keys.
pub fn parse_set(json: &[u8]) -> Result<Vec<VerifyingKey>, serde_json::Error> {
    let set: Set = serde_json::from_slice(json)?;
    Ok(set.keys.into_iter().take(KEYS_MAX).filter_map(VerifyingKey::from_jwk).collect())
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
}

/// A parsed but unverified token in compact serialization (RFC 7515).
#[derive(Debug)]
pub struct Token<'a> {
    pub algorithm: String,
    pub key_id: String,
    /// The signing input.
    message: &'a str,
    signature: Vec<u8>,
    pub payload: Vec<u8>,
}

impl<'a> Token<'a> {
    pub fn parse(token: &'a str) -> Result<Token<'a>, TokenError> {
        let malformed =
            |why: &dyn std::fmt::Display| TokenError::Invalid(format!("oidc: malformed jwt: {why}"));
        if token.bytes().filter(|b| *b == b'.').count() > 2 {
            return Err(TokenError::Invalid("oidc: malformed jwt".to_owned()));
        }
        let parts: Vec<&str> = token.split('.').collect();
        let [header, payload, signature] = parts.as_slice() else {
            return Err(malformed(&"compact JWS format must have three parts"));
        };
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|e| malformed(&e));
        let parsed: Header = serde_json::from_slice(&decode(header)?).map_err(|e| malformed(&e))?;
        let signature = decode(signature)?;
        Ok(Token {
            algorithm: parsed.alg,
            key_id: parsed.kid,
            message: &token[..header.len() + 1 + payload.len()],
            signature,
            payload: decode(payload)?,
        })
    }

    /// Whether one of the keys signed the token; if it has a key ID, only that key counts.
    pub fn is_signed_by(&self, keys: &[VerifyingKey]) -> bool {
        let named = |key: &&VerifyingKey| self.key_id.is_empty() || key.id == self.key_id;
        keys.iter()
            .filter(named)
            .any(|key| key.verifies(&self.algorithm, self.message.as_bytes(), &self.signature))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authentication::jwt::testing::{Signer, key_set};
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn verifies_signatures_of_every_algorithm() {
        for algorithm in ALGORITHMS {
            let (signer, other) = (Signer::new(algorithm, "a"), Signer::new(algorithm, "b"));
            let keys = parse_set(&key_set(&[&signer, &other])).unwrap();
            assert_eq!(keys.len(), 2);
            let text = signer.sign(&json!({"sub": "x"}));
            let token = Token::parse(&text).unwrap();
            assert_eq!(token.algorithm, algorithm);
            assert!(token.is_signed_by(&keys), "{algorithm}");
            assert!(token.is_signed_by(&keys[..1]));
            assert!(!token.is_signed_by(&keys[1..]), "the token names its key");
            // A different key with the same key ID.
            let forger = Signer::new(algorithm, "a");
            assert!(
                !token.is_signed_by(&parse_set(&key_set(&[&forger])).unwrap())
                    || algorithm.starts_with(['R', 'P']),
                "{algorithm}"
            );
            for wrong in ALGORITHMS.iter().filter(|a| **a != algorithm) {
                assert!(
                    !keys[0].verifies(wrong, token.message.as_bytes(), &token.signature),
                    "{wrong} for {algorithm}"
                );
            }
            let changed = text.replacen('.', ".e", 1);
            assert!(!Token::parse(&changed).is_ok_and(|t| t.is_signed_by(&keys)));
        }
    }

    #[test]
    fn unusable_keys_are_skipped() {
        let set = json!({"keys": [{"kty": "oct", "k": "AA"}, {"kty": "EC", "crv": "P-999"}, 5, {"kty": "EC",
            "crv": "P-521", "x": "AA", "y": "AA"}]});
        assert_eq!(parse_set(set.to_string().as_bytes()).unwrap().len(), 0);
        assert!(parse_set(b"{}").is_err());
        for bad in ["", "a", "a.b", "a.b.c", "a.b.c.d", "e30.e30.e30"] {
            assert!(Token::parse(bad).unwrap_err().to_string().starts_with("oidc: malformed jwt"), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_verifies(token in "[a-zA-Z0-9_.{}\"-]{0,200}", set in proptest::collection::vec(any::<u8>(), 0..200)) {
            let keys = parse_set(&set).unwrap_or_default();
            if let Ok(token) = Token::parse(&token) {
                prop_assert!(!token.is_signed_by(&keys));
            }
        }
    }
}
