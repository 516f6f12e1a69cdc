//! Keys and certificates for tests, also of shapes that no library makes.

use std::sync::Arc;

use base64::Engine as _;
use rcgen::PublicKeyData as _;
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

use crate::KeyKind;
use crate::der::{self, extension, oid, positive, sequence, tlv};

pub const NOW: i64 = 1_700_000_000;

#[derive(Clone)]
pub struct Key {
    pair: Arc<rcgen::KeyPair>,
    scheme: SignatureScheme,
}

impl Key {
    pub fn p256() -> Key {
        Key { pair: KeyKind::P256.generate().unwrap().into(), scheme: SignatureScheme::ECDSA_NISTP256_SHA256 }
    }

    pub fn p521() -> Key {
        Key { pair: KeyKind::P521.generate().unwrap().into(), scheme: SignatureScheme::ECDSA_NISTP521_SHA512 }
    }

    pub fn public(&self) -> Vec<u8> {
        self.pair.subject_public_key_info()
    }

    fn algorithm(&self) -> Vec<u8> {
        let hash = if self.scheme == SignatureScheme::ECDSA_NISTP256_SHA256 { 2 } else { 4 };
        sequence(&[&oid(&[1, 2, 840, 10045, 4, 3, hash])])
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
        Ok(rcgen::SigningKey::sign(&*self.pair, message).unwrap())
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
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
