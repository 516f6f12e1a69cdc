//! The keys of pod certificates: generating them, and proving that one holds them.

use p521::ecdsa::signature::Signer as _;
use p521::elliptic_curve::Generate as _;
use p521::elliptic_curve::common::getrandom::SysRng;
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{self as algorithms, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rsa::pkcs8::{DecodePublicKey as _, EncodePrivateKey as _};
use rsa::sha2::{Digest as _, Sha256};
use rsa::traits::PublicKeyParts as _;
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::Error;
use crate::der::{self, Element, oid, positive, sequence, tlv};
use crate::request::ATTRIBUTES;
use crate::signature::{self, Algorithm, Hash, KeyType, Strength};

const WHAT: &str = "public key";
const NULL: &[u8] = &[0x05, 0];
const RSA: &[u64] = &[1, 2, 840, 113549, 1, 1, 1];
const RSA_WITH_SHA256: &[u64] = &[1, 2, 840, 113549, 1, 1, 11];
const ELLIPTIC: &[u64] = &[1, 2, 840, 10045, 2, 1];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];
const P384: &[u64] = &[1, 3, 132, 0, 34];
const P521: &[u64] = &[1, 3, 132, 0, 35];
const ECDSA_WITH_SHA256: &[u64] = &[1, 2, 840, 10045, 4, 3, 2];
const ECDSA_WITH_SHA384: &[u64] = &[1, 2, 840, 10045, 4, 3, 3];
const ECDSA_WITH_SHA512: &[u64] = &[1, 2, 840, 10045, 4, 3, 4];
const ED25519: &[u64] = &[1, 3, 101, 112];
/// The tag of the public key within an elliptic private key (RFC 5915).
const EC_PUBLIC_KEY: u8 = 0xa1;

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

    /// Checks a `proofOfPossession`: a signature by Ed25519, or by ECDSA or RSA-PSS with SHA-256.
    pub fn has_signed(&self, message: &[u8], proof: &[u8]) -> bool {
        let algorithm = match self.kind {
            KeyKind::Rsa { .. } => return self.has_signed_with_pss(message, proof),
            KeyKind::Ed25519 => Algorithm::Ed25519,
            _ => Algorithm::Ecdsa(Hash::Sha256),
        };
        signature::verify(&self.info, algorithm, Strength::Current, message, proof).is_ok()
    }

    /// Go's salt is as long as fits, and that of most other libraries as long as the digest.
    fn has_signed_with_pss(&self, message: &[u8], proof: &[u8]) -> bool {
        let Ok(key) = rsa::PublicKey::from_public_key_der(self.info.raw) else { return false };
        let digest = Sha256::digest(message);
        [key.size().saturating_sub(digest.len() + 2), digest.len()]
            .into_iter()
            .any(|salt| key.verify(rsa::Pss::<Sha256>::new_with_salt(salt), &digest, proof).is_ok())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("failed to generate a key: {0}")]
pub struct KeyGenerationError(String);

fn failed(error: impl std::fmt::Display) -> KeyGenerationError {
    KeyGenerationError(error.to_string())
}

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
        match kind {
            KeyKind::Rsa { bits } => new_rsa(bits),
            KeyKind::P256 => new_ecdsa(&algorithms::ECDSA_P256_SHA256_ASN1_SIGNING, P256, ECDSA_WITH_SHA256),
            KeyKind::P384 => new_ecdsa(&algorithms::ECDSA_P384_SHA384_ASN1_SIGNING, P384, ECDSA_WITH_SHA384),
            KeyKind::P521 => new_p521(),
            KeyKind::Ed25519 => new_ed25519(),
        }
    }

    fn new(pkcs8: &[u8], info: &[u8], signature_algorithm: &[u8], signature: &[u8]) -> NewKey {
        NewKey {
            pem: crate::pem::encode("PRIVATE KEY", pkcs8),
            request: sequence(&[info, signature_algorithm, &bit_string(signature)]),
        }
    }
}

fn bit_string(bytes: &[u8]) -> Vec<u8> {
    tlv(der::BIT_STRING, &[&[0u8][..], bytes].concat())
}

/// The signed part of a request.
fn request_info(key_algorithm: &[u8], public_key: &[u8]) -> Vec<u8> {
    let key = sequence(&[key_algorithm, &bit_string(public_key)]);
    sequence(&[&positive(&[0]), &sequence(&[]), &key, &tlv(ATTRIBUTES, &[])])
}

fn to_pkcs8(key_algorithm: &[u8], private_key: &[u8]) -> Vec<u8> {
    sequence(&[&positive(&[0]), key_algorithm, &tlv(der::OCTET_STRING, private_key)])
}

fn new_rsa(bits: usize) -> Result<NewKey, KeyGenerationError> {
    let pkcs8 = rsa::PrivateKey::new(&mut SysRng, bits).map_err(failed)?.to_pkcs8_der().map_err(failed)?;
    let key = RsaKeyPair::from_pkcs8(pkcs8.as_bytes()).map_err(failed)?;

    let info = request_info(&sequence(&[&oid(RSA), NULL]), key.public().as_ref());
    let mut signature = vec![0; key.public().modulus_len()];
    key.sign(&algorithms::RSA_PKCS1_SHA256, &SystemRandom::new(), &info, &mut signature).map_err(failed)?;
    Ok(NewKey::new(pkcs8.as_bytes(), &info, &sequence(&[&oid(RSA_WITH_SHA256), NULL]), &signature))
}

fn new_ecdsa(
    algorithm: &'static algorithms::EcdsaSigningAlgorithm,
    curve: &[u64],
    signature_id: &[u64],
) -> Result<NewKey, KeyGenerationError> {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).map_err(failed)?;
    let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).map_err(failed)?;

    let info = request_info(&sequence(&[&oid(ELLIPTIC), &oid(curve)]), key.public_key().as_ref());
    let signature = key.sign(&random, &info).map_err(failed)?;
    Ok(NewKey::new(pkcs8.as_ref(), &info, &sequence(&[&oid(signature_id)]), signature.as_ref()))
}

fn new_p521() -> Result<NewKey, KeyGenerationError> {
    let key = p521::ecdsa::SigningKey::try_generate().map_err(failed)?;
    let point = p521::ecdsa::VerifyingKey::from(&key).to_sec1_point(false);
    let algorithm = sequence(&[&oid(ELLIPTIC), &oid(P521)]);
    let secret = tlv(der::OCTET_STRING, &key.to_bytes());
    let public = tlv(EC_PUBLIC_KEY, &bit_string(point.as_bytes()));
    let pkcs8 = to_pkcs8(&algorithm, &sequence(&[&positive(&[1]), &secret, &public]));

    let info = request_info(&algorithm, point.as_bytes());
    let signature: p521::ecdsa::Signature = key.try_sign(&info).map_err(failed)?;
    Ok(NewKey::new(&pkcs8, &info, &sequence(&[&oid(ECDSA_WITH_SHA512)]), signature.to_der().as_bytes()))
}

fn new_ed25519() -> Result<NewKey, KeyGenerationError> {
    let mut seed = [0; 32];
    SystemRandom::new().fill(&mut seed).map_err(failed)?;
    let key = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(failed)?;
    let algorithm = sequence(&[&oid(ED25519)]);
    // ring would write version 2 of PKCS #8, which many releases of OpenSSL cannot read.
    let pkcs8 = to_pkcs8(&algorithm, &tlv(der::OCTET_STRING, &seed));

    let info = request_info(&algorithm, key.public_key().as_ref());
    Ok(NewKey::new(&pkcs8, &info, &algorithm, key.sign(&info).as_ref()))
}

#[cfg(test)]
mod tests {
    use rsa::pkcs8::{DecodePrivateKey as _, EncodePublicKey as _};

    use super::*;
    use crate::Request;

    /// Larger keys only take longer.
    const SMALL_RSA: KeyKind = KeyKind::Rsa { bits: 2048 };

    #[test]
    fn a_new_key_comes_with_a_request_that_it_signed() {
        for kind in [SMALL_RSA, KeyKind::P256, KeyKind::P384, KeyKind::P521, KeyKind::Ed25519] {
            let key = NewKey::generate(kind).unwrap();
            let request = Request::from_der(&key.request).unwrap();
            request.check_signature().unwrap();
            assert_eq!(PublicKey::parse(&request.public_key).unwrap().kind, kind);
            if kind != KeyKind::P521 {
                let read = rcgen::KeyPair::from_pem(&key.pem).unwrap();
                assert!(request.public_key.ends_with(read.public_key_raw()), "{kind:?}");
            }
        }
    }

    #[test]
    fn proofs_by_rsa_may_have_a_short_or_the_longest_salt() {
        let pem = NewKey::generate(SMALL_RSA).unwrap().pem;
        let key = rsa::PrivateKey::from_pkcs8_der(&crate::pem::blocks(&pem)[0].der).unwrap();
        let encoded = key.to_public_key().to_public_key_der().unwrap();
        let public = PublicKey::parse(encoded.as_bytes()).unwrap();
        for salt in [32, 222] {
            let scheme = rsa::Pss::<Sha256>::new_with_salt(salt);
            let proof = key.sign_with_rng(&mut SysRng, scheme, &Sha256::digest(b"pod")).unwrap();
            assert!(public.has_signed(b"pod", &proof));
            assert!(!public.has_signed(b"another pod", &proof));
        }
    }
}
