//! Reads the entries of the provider's Secret, and keeps their secret values out of messages. Pure.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, bail, ensure};

/// A part of a secret that is this long is hidden too, since a library may cut a message off within it.
const FRAGMENT_BYTES: usize = 8;

/// The entries that are yet to be read. No error quotes a value, since a token may have been put under any key.
pub struct Entries {
    unread: BTreeMap<String, String>,
    secrets: Secrets,
}

impl Entries {
    /// Drops the white space around each value, such as the newline that ends a file.
    pub fn new(data: BTreeMap<String, Vec<u8>>) -> Result<Entries> {
        let mut unread = BTreeMap::new();
        for (key, value) in data {
            let text = String::from_utf8(value).map_err(|_| anyhow!("the entry {key} is not text"))?;
            unread.insert(key, text.trim().to_owned());
        }
        Ok(Entries { unread, secrets: Secrets::default() })
    }

    pub fn optional(&mut self, key: &str) -> Option<String> {
        self.unread.remove(key).filter(|value| !value.is_empty())
    }

    pub fn required(&mut self, key: &str) -> Result<String> {
        self.optional(key).with_context(|| format!("the entry {key} is missing or empty"))
    }

    /// A required value that no message may repeat.
    pub fn secret(&mut self, key: &str) -> Result<String> {
        let value = self.required(key)?;
        ensure!(
            value.bytes().all(|byte| byte.is_ascii_graphic()),
            "the entry {key} has a space, a line break or a character that is not ASCII"
        );

        self.secrets.0.push(form_urlencoded::byte_serialize(value.as_bytes()).collect());
        self.secrets.0.push(value.clone());
        Ok(value)
    }

    /// Fails if an entry has not been read.
    pub fn finish(self) -> Result<Secrets> {
        if let Some(key) = self.unread.keys().next() {
            bail!("this provider takes no entry {key}; remove it");
        }
        Ok(self.secrets)
    }
}

/// The secret values, as they are and as they appear in a URL. All are ASCII, and none is empty.
#[derive(Default)]
pub struct Secrets(Vec<String>);

impl Secrets {
    /// Replaces each secret in a message, and each long part of one.
    pub fn redact(&self, message: &str) -> String {
        let mut is_secret = vec![false; message.len()];
        for secret in &self.0 {
            let length = secret.len().min(FRAGMENT_BYTES);
            for (start, window) in message.as_bytes().windows(length).enumerate() {
                if secret.as_bytes().windows(length).any(|fragment| fragment == window) {
                    is_secret[start..start + length].fill(true);
                }
            }
        }

        let mut redacted = String::new();
        for (index, character) in message.char_indices() {
            if !is_secret[index] {
                redacted.push(character);
            } else if index == 0 || !is_secret[index - 1] {
                redacted.push_str("[hidden]");
            }
        }
        redacted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_hidden_when_it_is_whole_encoded_or_cut_off() {
        let mut entries =
            Entries::new([("token".to_owned(), b"ab+cd/ef=0123456789\n".to_vec())].into()).unwrap();
        assert_eq!(entries.secret("token").unwrap(), "ab+cd/ef=0123456789");
        let secrets = entries.finish().unwrap();

        for (message, want) in [
            ("é: ab+cd/ef=0123456789 is wrong", "é: [hidden] is wrong"),
            ("?token=ab%2Bcd%2Fef%3D0123456789&txt=x", "?token=[hidden]&txt=x"),
            ("bad token ab+cd/ef=01", "bad token [hidden]"),
            ("HTTP 403", "HTTP 403"),
        ] {
            assert_eq!(secrets.redact(message), want);
        }
    }
}
