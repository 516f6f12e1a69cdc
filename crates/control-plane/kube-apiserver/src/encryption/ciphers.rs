//! The ciphers for encryption at rest, in upstream's layout: `k8s:enc:<provider>:v1:<key>:` and the ciphertext.

use anyhow::{Context as _, Result, bail};
use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::cipher::{
    self, DecryptionContext, EncryptionContext, PaddedBlockDecryptingKey, PaddedBlockEncryptingKey,
    UnboundCipherKey,
};
use aws_lc_rs::error::Unspecified;
use crypto_secretbox::XSalsa20Poly1305;
use crypto_secretbox::aead::{AeadInPlace as _, KeyInit as _};

const BOX_NONCE_LEN: usize = 24;

/// One key of one provider.
pub struct Key {
    pub name: String,
    cipher: Cipher,
}

enum Cipher {
    Cbc { encrypting: Box<PaddedBlockEncryptingKey>, decrypting: Box<PaddedBlockDecryptingKey> },
    Gcm(LessSafeKey),
    Secretbox(XSalsa20Poly1305),
}

impl Cipher {
    fn cbc(algorithm: &'static cipher::Algorithm, secret: &[u8]) -> Result<Cipher, Unspecified> {
        Ok(Cipher::Cbc {
            encrypting: PaddedBlockEncryptingKey::cbc_pkcs7(UnboundCipherKey::new(algorithm, secret)?)?
                .into(),
            decrypting: PaddedBlockDecryptingKey::cbc_pkcs7(UnboundCipherKey::new(algorithm, secret)?)?
                .into(),
        })
    }

    fn gcm(algorithm: &'static aead::Algorithm, secret: &[u8]) -> Result<Cipher, Unspecified> {
        Ok(Cipher::Gcm(LessSafeKey::new(UnboundKey::new(algorithm, secret)?)))
    }

    fn nonce_len(&self) -> usize {
        match self {
            Cipher::Cbc { .. } => cipher::AES_CBC_IV_LEN,
            Cipher::Gcm(_) => aead::NONCE_LEN,
            Cipher::Secretbox(_) => BOX_NONCE_LEN,
        }
    }

    fn encrypt(&self, nonce: &[u8], text: &[u8], context: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let mut bytes = text.to_vec();
        match self {
            Cipher::Cbc { encrypting, .. } => {
                encrypting.less_safe_encrypt(&mut bytes, EncryptionContext::Iv128(nonce.try_into()?))?;
            }
            Cipher::Gcm(key) => {
                let nonce = Nonce::try_assume_unique_for_key(nonce)?;
                key.seal_in_place_append_tag(nonce, Aad::from(context), &mut bytes)?;
            }
            Cipher::Secretbox(key) => {
                key.encrypt_in_place(nonce.into(), &[], &mut bytes).map_err(|_| Unspecified)?;
            }
        }
        Ok(bytes)
    }

    fn decrypt(&self, nonce: &[u8], sealed: &[u8], context: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let mut bytes = sealed.to_vec();
        let length = match self {
            Cipher::Cbc { decrypting, .. } => {
                decrypting.decrypt(&mut bytes, DecryptionContext::Iv128(nonce.try_into()?))?.len()
            }
            Cipher::Gcm(key) => {
                let nonce = Nonce::try_assume_unique_for_key(nonce)?;
                key.open_in_place(nonce, Aad::from(context), &mut bytes)?.len()
            }
            Cipher::Secretbox(key) => {
                key.decrypt_in_place(nonce.into(), &[], &mut bytes).map_err(|_| Unspecified)?;
                bytes.len()
            }
        };

        bytes.truncate(length);
        Ok(bytes)
    }
}

impl Key {
    /// A key of the provider (`aescbc`, `aesgcm` or `secretbox`).
    pub fn new(provider: &str, name: &str, secret: &[u8]) -> Result<Key> {
        let cipher = match (provider, secret.len()) {
            ("aescbc", 16) => Cipher::cbc(&cipher::AES_128, secret)?,
            ("aescbc", 24) => Cipher::cbc(&cipher::AES_192, secret)?,
            ("aescbc", 32) => Cipher::cbc(&cipher::AES_256, secret)?,
            ("aesgcm", 16) => Cipher::gcm(&aead::AES_128_GCM, secret)?,
            ("aesgcm", 24) => Cipher::gcm(&aead::AES_192_GCM, secret)?,
            ("aesgcm", 32) => Cipher::gcm(&aead::AES_256_GCM, secret)?,
            ("secretbox", 32) => Cipher::Secretbox(XSalsa20Poly1305::new(secret.into())),
            ("secretbox", n) => bail!("secret is not of the expected length, got {n}, expected one of [32]"),
            (_, n) => bail!("secret is not of the expected length, got {n}, expected one of [16 24 32]"),
        };
        Ok(Key { name: name.to_owned(), cipher })
    }

    /// `context` is the storage key, which some ciphers use as authenticated data.
    pub fn seal(&self, text: &[u8], context: &[u8]) -> Result<Vec<u8>> {
        let mut nonce = vec![0; self.cipher.nonce_len()];
        aws_lc_rs::rand::fill(&mut nonce).context("no randomness")?;

        let sealed = self.cipher.encrypt(&nonce, text, context).context("the value cannot be encrypted")?;
        Ok([nonce, sealed].concat())
    }

    pub fn open(&self, sealed: &[u8], context: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.split_at_checked(self.cipher.nonce_len())?;
        self.cipher.decrypt(nonce, sealed, context).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_round_trips() {
        for provider in ["aescbc", "aesgcm", "secretbox"] {
            for len in [16, 24, 32] {
                let Ok(key) = Key::new(provider, "k", &vec![7; len]) else {
                    assert!(provider == "secretbox" && len != 32);
                    continue;
                };
                for text in [&b""[..], b"x", &[9; 16], &[0; 1000]] {
                    let sealed = key.seal(text, b"/registry/secrets/a/b").unwrap();
                    assert_ne!(sealed, key.seal(text, b"/registry/secrets/a/b").unwrap(), "{provider}");
                    assert_eq!(key.open(&sealed, b"/registry/secrets/a/b").unwrap(), text);
                    assert_eq!(key.open(&sealed[..sealed.len() - 1], b"/registry/secrets/a/b"), None);
                    // Only AES-GCM authenticates the storage key.
                    assert_eq!(key.open(&sealed, b"/registry/secrets/a/c").is_none(), provider == "aesgcm");
                }
                for too_short in 0..32 {
                    assert_eq!(key.open(&vec![1; too_short], b""), None, "{provider}: {too_short} bytes");
                }
            }
        }
        assert!(Key::new("aescbc", "k", &[0; 15]).is_err());
    }

    #[test]
    fn decrypts_known_ciphertexts() {
        let key: Vec<u8> = (0..32).collect();
        for (provider, context, sealed) in [
            (
                "aescbc",
                "",
                "000102030405060708090a0b0c0d0e0f39b56d80b76b00e6119507b4b372cc99a24e78d95189f06e2591207458b3a85d",
            ),
            (
                "aesgcm",
                "/registry/secrets/default/a",
                "000102030405060708090a0b2c3aa51be596a778ff24e3abc7881418e6c5e2c4cab5977fb26aca1d82dfff64e8",
            ),
        ] {
            let bytes: Vec<u8> = (0..sealed.len() / 2)
                .map(|i| u8::from_str_radix(&sealed[2 * i..2 * i + 2], 16).unwrap())
                .collect();
            let key = Key::new(provider, "k", &key).unwrap();
            assert_eq!(key.open(&bytes, context.as_bytes()).unwrap(), b"k8s\0 secret value", "{provider}");
        }
    }
}
