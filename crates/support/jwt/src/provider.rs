//! The signature algorithms of RFC 7518 and RFC 8037, computed by ring for `jsonwebtoken`.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, EncodingKey};
use ring::error::Unspecified;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    self as rules, EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair, RsaPublicKeyComponents, UnparsedPublicKey,
};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |algorithm, key| Ok(Box::new(Keyed::new(*algorithm, key.family(), key.clone())?)),
    verifier_factory: |algorithm, key| Ok(Box::new(Keyed::new(*algorithm, key.family(), key.clone())?)),
    // These only convert keys to JWKs, which this crate does not offer.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes ring the library's cryptography in this process.
pub fn install() {
    // Every call but the first is refused, because the provider is installed already.
    let _ = PROVIDER.install_default();
}

/// ring's parameters for signing and for verifying by one algorithm.
enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn rules::RsaEncoding, &'static rules::RsaParameters),
    Ecdsa(&'static rules::EcdsaSigningAlgorithm, &'static rules::EcdsaVerificationAlgorithm),
    Ed25519,
}

impl Scheme {
    fn of(algorithm: Algorithm) -> Option<Scheme> {
        Some(match algorithm {
            Algorithm::HS256 => Scheme::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Scheme::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Scheme::Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Scheme::Rsa(&rules::RSA_PKCS1_SHA256, &rules::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Scheme::Rsa(&rules::RSA_PKCS1_SHA384, &rules::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Scheme::Rsa(&rules::RSA_PKCS1_SHA512, &rules::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Scheme::Rsa(&rules::RSA_PSS_SHA256, &rules::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Scheme::Rsa(&rules::RSA_PSS_SHA384, &rules::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Scheme::Rsa(&rules::RSA_PSS_SHA512, &rules::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => {
                Scheme::Ecdsa(&rules::ECDSA_P256_SHA256_FIXED_SIGNING, &rules::ECDSA_P256_SHA256_FIXED)
            }
            Algorithm::ES384 => {
                Scheme::Ecdsa(&rules::ECDSA_P384_SHA384_FIXED_SIGNING, &rules::ECDSA_P384_SHA384_FIXED)
            }
            Algorithm::EdDSA => Scheme::Ed25519,
            _ => return None,
        })
    }

    fn sign(&self, key: &[u8], message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let random = SystemRandom::new();
        match *self {
            Scheme::Hmac(hash) => Ok(hmac::sign(&hmac::Key::new(hash, key), message).as_ref().to_vec()),
            Scheme::Rsa(padding, _) => {
                let pair = RsaKeyPair::from_der(key)?;
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(padding, &random, message, &mut signature)?;
                Ok(signature)
            }
            Scheme::Ecdsa(curve, _) => {
                let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random)?;
                Ok(pair.sign(&random, message)?.as_ref().to_vec())
            }
            Scheme::Ed25519 => {
                // OpenSSL writes such keys without the public half that a check would need.
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key)?;
                Ok(pair.sign(message).as_ref().to_vec())
            }
        }
    }

    fn verify(&self, key: &DecodingKeyKind, message: &[u8], signature: &[u8]) -> Result<(), Unspecified> {
        let key = match (key, self) {
            (DecodingKeyKind::SecretOrDer(bytes), _) => bytes,
            (DecodingKeyKind::RsaModulusExponent { n, e }, Scheme::Rsa(_, padding)) => {
                return RsaPublicKeyComponents { n, e }.verify(padding, message, signature);
            }
            (DecodingKeyKind::RsaModulusExponent { .. }, _) => return Err(Unspecified),
        };

        match *self {
            Scheme::Hmac(hash) => hmac::verify(&hmac::Key::new(hash, key), message, signature),
            Scheme::Rsa(_, padding) => UnparsedPublicKey::new(padding, key).verify(message, signature),
            Scheme::Ecdsa(_, curve) => UnparsedPublicKey::new(curve, key).verify(message, signature),
            Scheme::Ed25519 => UnparsedPublicKey::new(&rules::ED25519, key).verify(message, signature),
        }
    }
}

/// An algorithm with a key of its family: a signer with an [`EncodingKey`], a verifier with a [`DecodingKey`].
struct Keyed<Key> {
    algorithm: Algorithm,
    scheme: Scheme,
    key: Key,
}

impl<Key> Keyed<Key> {
    /// Refuses a key of another family. Otherwise anyone could sign by HMAC, with a public key as the secret.
    fn new(algorithm: Algorithm, family: AlgorithmFamily, key: Key) -> Result<Keyed<Key>, Error> {
        let scheme = Scheme::of(algorithm).filter(|_| algorithm.family() == family);
        Ok(Keyed { algorithm, scheme: scheme.ok_or(ErrorKind::InvalidAlgorithm)?, key })
    }
}

impl signature::Signer<Vec<u8>> for Keyed<EncodingKey> {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        self.scheme.sign(self.key.as_bytes(), message).map_err(|Unspecified| signature::Error::new())
    }
}

impl JwtSigner for Keyed<EncodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl signature::Verifier<Vec<u8>> for Keyed<DecodingKey> {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        self.scheme.verify(self.key.kind(), message, signature).map_err(|Unspecified| signature::Error::new())
    }
}

impl JwtVerifier for Keyed<DecodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
