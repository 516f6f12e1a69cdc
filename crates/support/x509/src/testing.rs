//! Keys and certificates for tests, also of shapes that no library makes.

use std::sync::Arc;

use base64::Engine as _;
use p521::ecdsa::signature::Signer as _;
use rcgen::PublicKeyData as _;
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

use crate::der::{self, extension, oid, positive, sequence, tlv};

pub const NOW: i64 = 1_700_000_000;

#[derive(Clone)]
pub enum Key {
    P256(Arc<rcgen::KeyPair>),
    P521(Arc<p521::ecdsa::SigningKey>),
}

impl Key {
    pub fn p256() -> Key {
        Key::P256(rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().into())
    }

    pub fn p521(seed: u8) -> Key {
        let mut secret = [seed; 66];
        secret[0] = 0;
        Key::P521(p521::ecdsa::SigningKey::from_slice(&secret).unwrap().into())
    }

    pub fn public(&self) -> Vec<u8> {
        match self {
            Key::P256(key) => key.subject_public_key_info(),
            Key::P521(key) => {
                let point = p521::ecdsa::VerifyingKey::from(&**key).to_sec1_point(false);
                let algorithm = sequence(&[&oid(&[1, 2, 840, 10045, 2, 1]), &oid(&[1, 3, 132, 0, 35])]);
                sequence(&[&algorithm, &bits(point.as_bytes())])
            }
        }
    }

    fn algorithm(&self) -> Vec<u8> {
        sequence(&[&oid(&[1, 2, 840, 10045, 4, 3, if matches!(self, Key::P256(_)) { 2 } else { 4 }])])
    }

    /// The content with its algorithm and signature.
    pub fn signed(&self, content: &[u8]) -> Vec<u8> {
        sequence(&[content, &self.algorithm(), &bits(&self.sign(content).unwrap())])
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.scheme().fmt(f)
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        Ok(match self {
            Key::P256(key) => rcgen::SigningKey::sign(&**key, message).unwrap(),
            Key::P521(key) => {
                let signature: p521::ecdsa::Signature = key.as_ref().sign(message);
                signature.to_der().as_bytes().to_vec()
            }
        })
    }

    fn scheme(&self) -> SignatureScheme {
        match self {
            Key::P256(_) => SignatureScheme::ECDSA_NISTP256_SHA256,
            Key::P521(_) => SignatureScheme::ECDSA_NISTP521_SHA512,
        }
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

/// A certificate with its key.
pub struct Holder {
    name: &'static str,
    pub key: Key,
    pub certificate: Vec<u8>,
}

impl Holder {
    pub fn root(name: &'static str, key: Key, extensions: &[Vec<u8>], lasts: i64) -> Holder {
        Holder { name, key: key.clone(), certificate: Vec::new() }.issue(name, key, extensions, lasts)
    }

    /// A certificate that expires `lasts` seconds after [`NOW`]; of version 1 if it has no extensions.
    pub fn issue(&self, name: &'static str, key: Key, extensions: &[Vec<u8>], lasts: i64) -> Holder {
        let time = |second| der::time(jiff::Timestamp::from_second(second).unwrap());
        let (version, extensions) = match extensions {
            [] => (Vec::new(), Vec::new()),
            _ => (tlv(0xa0, &positive(&[2])), tlv(0xa3, &sequence(&[&extensions.concat()]))),
        };
        let content = sequence(&[
            &version,
            &positive(&[1]),
            &self.key.algorithm(),
            &common_names(&[self.name]),
            &sequence(&[&time(NOW - 100), &time(NOW + lasts)]),
            &common_names(&[name]),
            &key.public(),
            &extensions,
        ]);
        Holder { name, key, certificate: self.key.signed(&content) }
    }
}

/// The basic constraints of a CA, with the most intermediates below it.
pub fn ca(below: Option<u8>) -> Vec<u8> {
    let below = below.map(|below| positive(&[below])).unwrap_or_default();
    extension(&[2, 5, 29, 19], true, &sequence(&[&[1, 1, 0xff], &below]))
}

fn bits(bytes: &[u8]) -> Vec<u8> {
    tlv(der::BIT_STRING, &[&[0], bytes].concat())
}

pub fn attribute(arc: u8, tag: u8, value: &[u8]) -> Vec<u8> {
    sequence(&[&oid(&[2, 5, 4, arc.into()]), &tlv(tag, value)])
}

/// A name from the contents of its sets.
pub fn name(sets: &[Vec<u8>]) -> Vec<u8> {
    sequence(&[&sets.iter().flat_map(|set| tlv(der::SET, set)).collect::<Vec<u8>>()])
}

pub fn common_names(names: &[&str]) -> Vec<u8> {
    name(&names.iter().map(|name| attribute(3, der::UTF8_STRING, name.as_bytes())).collect::<Vec<_>>())
}

pub fn pem(label: &str, der: &[u8]) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}
