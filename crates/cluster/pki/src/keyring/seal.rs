//! Encrypts a message so that only chosen servers can read it: ECDH on P-521, HKDF-SHA256 and AES-256-GCM.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use p521::elliptic_curve::sec1::ToSec1Point as _;
use p521::{PublicKey, SecretKey};
use serde::{Deserialize, Serialize};

use crate::files;

/// A private key.
///
/// The key of a message is derived from the whole shared point, including the sign of y. aws-lc-rs reveals only x, so
/// the crate `p521` computes the point.
pub struct Key {
    secret: SecretKey,
    /// The compressed point in Base64.
    pub public: String,
}

impl Key {
    pub fn generate() -> Result<Key> {
        let mut bytes = [0u8; 66];
        rand::fill(&mut bytes[1..]);
        Key::from_bytes(&bytes)
    }

    /// Reads a key, or creates it if there is none.
    pub fn keep(path: &Path) -> Result<Key> {
        if let Some(text) = files::read(path)? {
            let key =
                STANDARD.decode(text.trim()).map_err(Into::into).and_then(|bytes| Key::from_bytes(&bytes));
            return key.with_context(|| format!("read {}; delete it to get a new one", path.display()));
        }
        let key = Key::generate()?;
        files::write_private(path, &STANDARD.encode(key.secret.to_bytes()))?;
        Ok(key)
    }

    fn from_bytes(bytes: &[u8]) -> Result<Key> {
        let secret = SecretKey::from_slice(bytes).ok().context("not a P-521 key")?;
        Ok(Key { public: STANDARD.encode(secret.public_key().to_sec1_point(true)), secret })
    }

    /// The key that only this key's holder and the holder of `other` can compute.
    fn agree(&self, other: &str, sender: &str, recipient: &str) -> Option<LessSafeKey> {
        let other = PublicKey::from_sec1_bytes(&STANDARD.decode(other).ok()?).ok()?;
        let point = (other.to_projective() * *self.secret.to_nonzero_scalar()).to_affine();
        let secret = Salt::new(HKDF_SHA256, b"isopod keyring").extract(point.to_sec1_point(true).as_bytes());
        let context = [sender.as_bytes(), recipient.as_bytes()];
        Some(LessSafeKey::new(secret.expand(&context, &AES_256_GCM).ok()?.into()))
    }
}

#[derive(Serialize, Deserialize)]
pub struct Sealed {
    /// The public half of a key that was made for this message alone.
    sender: String,
    /// The message's key, encrypted for each recipient's public key.
    keys: BTreeMap<String, String>,
    message: String,
}

impl Sealed {
    pub fn new<'a>(message: &[u8], recipients: impl Iterator<Item = &'a str>) -> Result<Sealed> {
        let sender = Key::generate()?;
        let key = rand::random::<[u8; 32]>();
        let mut keys = BTreeMap::new();
        for recipient in recipients {
            let wrapped =
                sender.agree(recipient, &sender.public, recipient).and_then(|own| encrypt(&own, &key));
            keys.insert(recipient.to_owned(), wrapped.context("a server's public key is malformed")?);
        }
        let message = cipher(&key).and_then(|key| encrypt(&key, message)).context("encrypt the keys")?;
        Ok(Sealed { sender: sender.public, keys, message })
    }

    /// `None` if the message is not for this key, or was changed.
    pub fn open(&self, own: &Key) -> Option<Vec<u8>> {
        let wrapped = self.keys.get(&own.public)?;
        let key = decrypt(&own.agree(&self.sender, &self.sender, &own.public)?, wrapped)?;
        decrypt(&cipher(&key)?, &self.message)
    }
}

fn cipher(key: &[u8]) -> Option<LessSafeKey> {
    Some(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).ok()?))
}

/// Every key encrypts one message.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn encrypt(key: &LessSafeKey, message: &[u8]) -> Option<String> {
    let mut bytes = message.to_vec();
    key.seal_in_place_append_tag(nonce(), Aad::empty(), &mut bytes).ok()?;
    Some(STANDARD.encode(bytes))
}

fn decrypt(key: &LessSafeKey, text: &str) -> Option<Vec<u8>> {
    let mut bytes = STANDARD.decode(text).ok()?;
    Some(key.open_in_place(nonce(), Aad::empty(), &mut bytes).ok()?.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message was sealed with OpenSSL's primitives. The two recipients' shared points differ in the sign of y.
    #[test]
    fn a_stored_message_opens_for_its_recipients_only() {
        let sealed: Sealed = serde_json::from_str(include_str!("testing_sealed.json")).unwrap();

        for (scalar, wanted) in [(2, Some(&b"the keys"[..])), (3, Some(b"the keys")), (9, None)] {
            let key = Key::from_bytes(&[&[0; 65][..], &[scalar]].concat()).unwrap();

            assert_eq!(sealed.open(&key).as_deref(), wanted, "{scalar}");
        }
    }
}
