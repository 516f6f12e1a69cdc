//! Signatures of certificates, requests and TLS handshakes.

use aws_lc_rs::signature::{self as algorithms, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::asn1_rs::Oid;
use x509_parser::certificate::X509Certificate;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use crate::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha1,
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Rsa(Hash),
    RsaPss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strength {
    Current,
    /// Also SHA-1 and RSA keys of 1024 bits, for requests: their signatures vouch for nobody else.
    Legacy,
}

/// The longest identifier that is read; those of algorithms and curves have up to nine bytes.
const ID_BYTES_MAX: usize = 16;

/// An identifier's numbers. The time to print them grows with the square of their length, which a stranger chooses.
fn dotted(id: &Oid<'_>) -> String {
    if id.as_bytes().len() <= ID_BYTES_MAX { id.to_id_string() } else { String::new() }
}

impl Algorithm {
    pub fn named(id: &AlgorithmIdentifier<'_>) -> Result<Algorithm, Error> {
        Ok(match dotted(&id.algorithm).as_str() {
            "1.2.840.113549.1.1.5" => Algorithm::Rsa(Hash::Sha1),
            "1.2.840.113549.1.1.11" => Algorithm::Rsa(Hash::Sha256),
            "1.2.840.113549.1.1.12" => Algorithm::Rsa(Hash::Sha384),
            "1.2.840.113549.1.1.13" => Algorithm::Rsa(Hash::Sha512),
            "1.2.840.113549.1.1.10" => {
                let parameters = id.parameters.as_ref().and_then(|any| RsaSsaPssParams::try_from(any).ok());
                match parameters.map(|p| dotted(p.hash_algorithm_oid())).as_deref() {
                    Some("2.16.840.1.101.3.4.2.1") => Algorithm::RsaPss(Hash::Sha256),
                    Some("2.16.840.1.101.3.4.2.2") => Algorithm::RsaPss(Hash::Sha384),
                    Some("2.16.840.1.101.3.4.2.3") => Algorithm::RsaPss(Hash::Sha512),
                    _ => return Err(Error::UnknownAlgorithm),
                }
            }
            "1.2.840.10045.4.3.2" => Algorithm::Ecdsa(Hash::Sha256),
            "1.2.840.10045.4.3.3" => Algorithm::Ecdsa(Hash::Sha384),
            "1.2.840.10045.4.3.4" => Algorithm::Ecdsa(Hash::Sha512),
            "1.3.101.112" => Algorithm::Ed25519,
            _ => return Err(Error::UnknownAlgorithm),
        })
    }

    fn failure(self) -> Error {
        Error::WrongSignature(match self {
            Algorithm::Rsa(_) | Algorithm::RsaPss(_) => "crypto/rsa: verification error",
            Algorithm::Ecdsa(_) => "x509: ECDSA verification failure",
            Algorithm::Ed25519 => "x509: Ed25519 verification failure",
        })
    }
}

impl KeyType {
    pub fn of(key: &SubjectPublicKeyInfo<'_>) -> Result<KeyType, Error> {
        let curve = key.algorithm.parameters.as_ref().and_then(|any| any.as_oid().ok()).map(|id| dotted(&id));
        Ok(match (dotted(&key.algorithm.algorithm).as_str(), curve.as_deref()) {
            ("1.2.840.113549.1.1.1", _) => KeyType::Rsa,
            ("1.2.840.10045.2.1", Some("1.2.840.10045.3.1.7")) => KeyType::P256,
            ("1.2.840.10045.2.1", Some("1.3.132.0.34")) => KeyType::P384,
            ("1.2.840.10045.2.1", Some("1.3.132.0.35")) => KeyType::P521,
            ("1.3.101.112", _) => KeyType::Ed25519,
            _ => return Err(Error::UnknownAlgorithm),
        })
    }
}

pub(crate) fn verify(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: Algorithm,
    strength: Strength,
    message: &[u8],
    signature: &[u8],
) -> Result<(), Error> {
    use Algorithm::{Ecdsa, Ed25519, Rsa, RsaPss};
    use Hash::{Sha1, Sha256, Sha384, Sha512};
    let (bytes, legacy) = (&*key.subject_public_key.data, strength == Strength::Legacy);
    let with: &'static dyn VerificationAlgorithm = match (KeyType::of(key)?, algorithm) {
        (KeyType::Rsa, Rsa(Sha1)) if legacy => &algorithms::RSA_PKCS1_1024_8192_SHA1_FOR_LEGACY_USE_ONLY,
        (KeyType::Rsa, Rsa(Sha256)) if legacy => &algorithms::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY,
        (KeyType::Rsa, Rsa(Sha256)) => &algorithms::RSA_PKCS1_2048_8192_SHA256,
        (KeyType::Rsa, Rsa(Sha384)) => &algorithms::RSA_PKCS1_2048_8192_SHA384,
        (KeyType::Rsa, Rsa(Sha512)) => &algorithms::RSA_PKCS1_2048_8192_SHA512,
        (KeyType::Rsa, RsaPss(Sha256)) => &algorithms::RSA_PSS_2048_8192_SHA256,
        (KeyType::Rsa, RsaPss(Sha384)) => &algorithms::RSA_PSS_2048_8192_SHA384,
        (KeyType::Rsa, RsaPss(Sha512)) => &algorithms::RSA_PSS_2048_8192_SHA512,
        (KeyType::P256, Ecdsa(Sha256)) => &algorithms::ECDSA_P256_SHA256_ASN1,
        (KeyType::P256, Ecdsa(Sha384)) => &algorithms::ECDSA_P256_SHA384_ASN1,
        (KeyType::P256, Ecdsa(Sha512)) => &algorithms::ECDSA_P256_SHA512_ASN1,
        (KeyType::P384, Ecdsa(Sha256)) => &algorithms::ECDSA_P384_SHA256_ASN1,
        (KeyType::P384, Ecdsa(Sha384)) => &algorithms::ECDSA_P384_SHA384_ASN1,
        (KeyType::P384, Ecdsa(Sha512)) => &algorithms::ECDSA_P384_SHA512_ASN1,
        (KeyType::P521, Ecdsa(Sha256)) => &algorithms::ECDSA_P521_SHA256_ASN1,
        (KeyType::P521, Ecdsa(Sha384)) => &algorithms::ECDSA_P521_SHA384_ASN1,
        (KeyType::P521, Ecdsa(Sha512)) => &algorithms::ECDSA_P521_SHA512_ASN1,
        (KeyType::Ed25519, Ed25519) => &algorithms::ED25519,
        _ => return Err(Error::UnknownAlgorithm),
    };
    UnparsedPublicKey::new(with, bytes).verify(message, signature).map_err(|_| algorithm.failure())
}

/// Whether the key of `issuer` signed `certificate`, be it with SHA-1.
///
/// This sorts certificates that are known already. [`crate::Authorities`] decides whether to trust a peer's.
pub fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    let (signed, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
    Algorithm::named(&certificate.signature_algorithm)
        .and_then(|algorithm| verify(issuer.public_key(), algorithm, Strength::Legacy, signed, signature))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_certificate_may_be_signed_on_every_curve_with_every_hash() {
        if !prerequisites::program("openssl") {
            return;
        }
        for curve in ["P-256", "P-384", "P-521"] {
            for hash in ["sha256", "sha384", "sha512"] {
                let script = format!(
                    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -{hash} -nodes -keyout - -subj /CN=a"
                );
                let [own, namesake] = [(); 2].map(|()| {
                    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
                    crate::pem::blocks(&String::from_utf8(output.stdout).unwrap()).pop().unwrap().der
                });
                let [own, namesake] = [&own, &namesake].map(|der| crate::chain::parsed(der).unwrap());

                assert!(is_signed_by(&own, &own), "{curve} with {hash}");
                assert!(!is_signed_by(&own, &namesake), "{curve} with {hash}");
            }
        }
    }

    #[test]
    fn huge_identifiers_are_not_printed() {
        let id = |bytes: Vec<u8>| dotted(&Oid::new(bytes.into()));
        assert_eq!(id(vec![0x2b, 101, 112]), "1.3.101.112");
        assert_eq!(id([vec![0x2b], vec![0xff; 1000], vec![1]].concat()), "");
    }
}
