//! The kinds of keys: recognizing them, generating them, and proving that one holds them.

use aws_lc_rs::signature::{
    Ed25519KeyPair, RSA_PSS_2048_8192_SHA256, RsaParameters, RsaPssSaltLength, UnparsedPublicKey,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PublicKeyData as _, RsaKeySize};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::Error;
use crate::der::{self, Element};
use crate::signature::{self, Algorithm, Hash, KeyType, Strength};

const WHAT: &str = "public key";

/// RSA-PSS as Go signs it, with a salt that is as long as fits. Most other libraries make it as long as the digest.
static PSS_WITH_LONGEST_SALT: RsaParameters =
    RSA_PSS_2048_8192_SHA256.copy_with_pss_salt_length(RsaPssSaltLength::Max);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    Rsa { bits: usize },
    P256,
    P384,
    P521,
    Ed25519,
}

impl KeyKind {
    /// The values of a projection's `keyType`.
    pub const NAMED: [(&'static str, KeyKind); 6] = [
        ("RSA3072", KeyKind::Rsa { bits: 3072 }),
        ("RSA4096", KeyKind::Rsa { bits: 4096 }),
        ("ECDSAP256", KeyKind::P256),
        ("ECDSAP384", KeyKind::P384),
        ("ECDSAP521", KeyKind::P521),
        ("ED25519", KeyKind::Ed25519),
    ];

    pub fn named(name: &str) -> Option<KeyKind> {
        KeyKind::NAMED.into_iter().find(|(known, _)| *known == name).map(|(_, kind)| kind)
    }

    /// The kind of a private key. Other kinds of keys are [`Error::UnknownAlgorithm`].
    pub fn of(key: &KeyPair) -> Result<KeyKind, Error> {
        Ok(PublicKey::parse(&key.subject_public_key_info())?.kind)
    }

    /// Generates a key of this kind, which takes seconds for RSA.
    ///
    /// An RSA key gets 2048, 3072 or 4096 bits. Other sizes are rounded up, but not beyond 4096.
    pub fn generate(self) -> Result<KeyPair, rcgen::Error> {
        match self {
            KeyKind::Rsa { bits } => {
                let size = match bits {
                    ..=2048 => RsaKeySize::_2048,
                    2049..=3072 => RsaKeySize::_3072,
                    _ => RsaKeySize::_4096,
                };
                KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size)
            }
            KeyKind::P256 => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
            KeyKind::P384 => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
            KeyKind::P521 => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
            KeyKind::Ed25519 => {
                // rcgen would write version 2 of PKCS #8, which many releases of OpenSSL cannot read.
                let pkcs8 = Ed25519KeyPair::generate().and_then(|key| key.to_pkcs8v1());
                KeyPair::try_from(pkcs8.map_err(|_| rcgen::Error::RingUnspecified)?.as_ref())
            }
        }
    }
}

pub struct PublicKey<'a> {
    pub kind: KeyKind,
    info: SubjectPublicKeyInfo<'a>,
}

impl<'a> PublicKey<'a> {
    /// Reads a SubjectPublicKeyInfo. Other kinds of keys are [`Error::UnknownAlgorithm`].
    pub fn parse(bytes: &'a [u8]) -> Result<PublicKey<'a>, Error> {
        let Ok(([], info)) = SubjectPublicKeyInfo::from_der(bytes) else {
            return Err(Error::Malformed(WHAT));
        };
        let kind = match KeyType::of(&info)? {
            KeyType::Rsa => {
                let numbers =
                    Element::only(&info.subject_public_key.data, WHAT)?.parts(der::SEQUENCE, WHAT)?;
                let modulus = numbers.first().ok_or(Error::Malformed(WHAT))?;
                KeyKind::Rsa { bits: 8 * modulus.content.iter().skip_while(|byte| **byte == 0).count() }
            }
            KeyType::P256 => KeyKind::P256,
            KeyType::P384 => KeyKind::P384,
            KeyType::P521 => KeyKind::P521,
            KeyType::Ed25519 => KeyKind::Ed25519,
        };
        Ok(PublicKey { kind, info })
    }

    /// The key without its algorithm: an elliptic point, or RSA's numbers in PKCS #1.
    pub fn bytes(&self) -> &[u8] {
        &self.info.subject_public_key.data
    }

    /// Checks a `proofOfPossession`: a signature by Ed25519, or by ECDSA or RSA-PSS with SHA-256.
    pub fn has_signed(&self, message: &[u8], proof: &[u8]) -> bool {
        let algorithm = match self.kind {
            KeyKind::Rsa { .. } => return self.has_signed_with_pss(message, proof),
            KeyKind::Ed25519 => Algorithm::Ed25519,
            _ => Algorithm::Ecdsa(Hash::Sha256),
        };
        signature::verify(&self.info, algorithm, Strength::Current, message, proof).is_ok()
    }

    fn has_signed_with_pss(&self, message: &[u8], proof: &[u8]) -> bool {
        [&PSS_WITH_LONGEST_SALT, &RSA_PSS_2048_8192_SHA256]
            .into_iter()
            .any(|scheme| UnparsedPublicKey::new(scheme, self.bytes()).verify(message, proof).is_ok())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("failed to generate a key: {0}")]
pub struct KeyGenerationError(rcgen::Error);

/// A private key, and the proof of holding it.
pub struct NewKey {
    /// In PKCS #8.
    pub pem: String,
    /// A certificate request without any name, in DER.
    pub request: Vec<u8>,
}

impl NewKey {
    /// Takes seconds for RSA.
    pub fn generate(kind: KeyKind) -> Result<NewKey, KeyGenerationError> {
        let key = kind.generate().map_err(KeyGenerationError)?;

        let mut nameless = CertificateParams::default();
        nameless.distinguished_name = DistinguishedName::new();
        let request = nameless.serialize_request(&key).map_err(KeyGenerationError)?;

        Ok(NewKey { pem: key.serialize_pem(), request: request.der().to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::Request;

    /// Larger keys only take longer.
    const SMALL_RSA: KeyKind = KeyKind::Rsa { bits: 2048 };

    /// Runs a script in a directory where the file `key` holds `pem`, and returns the script's output.
    fn shell(script: &str, pem: &str) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("key"), pem).unwrap();

        let output = Command::new("sh").args(["-c", script]).current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout
    }

    #[test]
    fn a_new_key_is_read_by_openssl_and_comes_with_a_request_that_it_signed() {
        if !prerequisites::program("openssl") {
            return;
        }
        for kind in [SMALL_RSA, KeyKind::P256, KeyKind::P384, KeyKind::P521, KeyKind::Ed25519] {
            let key = NewKey::generate(kind).unwrap();

            let request = Request::from_der(&key.request).unwrap();
            request.check_signature().unwrap();
            assert_eq!(PublicKey::parse(&request.public_key).unwrap().kind, kind);
            assert_eq!(shell("openssl pkey -in key -pubout -outform der", &key.pem), request.public_key);
        }
    }

    #[test]
    fn an_unusual_size_of_rsa_is_rounded_up() {
        let key = KeyKind::Rsa { bits: 2560 }.generate().unwrap();

        assert_eq!(KeyKind::of(&key), Ok(KeyKind::Rsa { bits: 3072 }));
    }

    #[test]
    fn proofs_by_rsa_may_have_a_short_or_the_longest_salt() {
        if !prerequisites::program("openssl") {
            return;
        }
        let key = SMALL_RSA.generate().unwrap();
        let info = key.subject_public_key_info();
        let public = PublicKey::parse(&info).unwrap();

        for salt in ["digest", "max"] {
            let options = format!("-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:{salt}");
            let proof = shell(
                &format!("printf pod | openssl dgst -sha256 -sign key {options}"),
                &key.serialize_pem(),
            );

            assert!(public.has_signed(b"pod", &proof), "{salt}");
            assert!(!public.has_signed(b"another pod", &proof), "{salt}");
        }
    }
}
