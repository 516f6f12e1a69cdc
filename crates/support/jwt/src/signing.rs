//! The private key that signs service account tokens.

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{EcdsaKeyPair, RSA_PKCS1_SHA256, RsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::PublicKeyData as _;
use serde_json::{Value, json};

use crate::{Error, VerifyingKey};

pub struct SigningKey {
    secret: Secret,
    /// The first part of each token, which names the algorithm and the key's ID.
    header: String,
}

enum Secret {
    Ecdsa(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

impl SigningKey {
    /// Reads the first private key in a PEM text.
    pub fn from_pem(pem: &[u8]) -> Result<SigningKey, Error> {
        let pair = private_key::parse(pem)?;
        let public = VerifyingKey::from_spki(&pair.subject_public_key_info())?;

        let secret = match public.curve() {
            Some(curve) => EcdsaKeyPair::from_pkcs8(curve.signing, pair.serialized_der()).map(Secret::Ecdsa),
            None => RsaKeyPair::from_pkcs8(pair.serialized_der()).map(Secret::Rsa),
        };
        let secret = secret.map_err(|_| private_key::Error::Unusable)?;

        let header = json!({"alg": public.algorithm(), "kid": public.id});
        Ok(SigningKey { secret, header: URL_SAFE_NO_PAD.encode(header.to_string()) })
    }

    /// Returns a token with these claims, in the compact form.
    pub fn sign(&self, claims: &Value) -> Result<String, Error> {
        let message = format!("{}.{}", self.header, URL_SAFE_NO_PAD.encode(claims.to_string()));
        let signature = self.secret.sign(message.as_bytes()).map_err(|Unspecified| Error::Signing)?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

impl Secret {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let random = SystemRandom::new();
        match self {
            Secret::Ecdsa(key) => Ok(key.sign(&random, message)?.as_ref().to_vec()),
            Secret::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature)?;
                Ok(signature)
            }
        }
    }
}
