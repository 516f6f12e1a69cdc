//! The keys that Isopod manages for secrets, the steps of a rotation, and their file: an EncryptionConfiguration.

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A way to store a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Provider {
    Identity {},
    Secretbox { keys: [Key; 1] },
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub name: String,
    secret: String,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.name)
    }
}

impl Key {
    pub fn generate() -> Key {
        let date = jiff::Timestamp::now().strftime("%Y%m%d");
        Key {
            name: format!("{date}-{:08x}", rand::random::<u32>()),
            secret: base64::engine::general_purpose::STANDARD.encode(rand::random::<[u8; 32]>()),
        }
    }

    fn provider(&self) -> Provider {
        Provider::Secretbox { keys: [self.clone()] }
    }
}

/// The first provider writes; all of them read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys(Vec<Provider>);

const OVERTAKEN: &str = "another rotation of the keys was started meanwhile";

impl Keys {
    /// Without a file, secrets are not encrypted.
    pub fn parse(text: Option<&str>) -> Result<Keys> {
        let Some(text) = text else { return Ok(Keys(vec![Provider::Identity {}])) };
        let mut file: Value = serde_json::from_str(text)?;
        let providers = file.pointer_mut("/resources/0/providers").context("it lists no providers")?;
        Ok(Keys(serde_json::from_value(providers.take())?))
    }

    pub fn only(key: &Key) -> Keys {
        Keys(vec![key.provider()])
    }

    pub fn text(&self) -> String {
        let file = json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": ["secrets"], "providers": self.0}],
        });
        format!("{file:#}\n")
    }

    /// The key that encrypts new secrets.
    pub fn active(&self) -> Option<&Key> {
        match self.0.first()? {
            Provider::Identity {} => None,
            Provider::Secretbox { keys: [key] } => Some(key),
        }
    }

    /// Whether a rotation has begun and not ended.
    pub fn is_rotating(&self) -> bool {
        self.0.len() > 1
    }

    /// Whether unencrypted secrets can be read, as they can until the first rotation has ended.
    pub fn allows_plain(&self) -> bool {
        self.0.contains(&Provider::Identity {})
    }

    /// The key of a rotation that has begun: the active one, or else the one that was added last.
    pub fn begun(&self) -> Option<&Key> {
        self.active().or(match self.0.last()? {
            Provider::Identity {} => None,
            Provider::Secretbox { keys: [key] } => Some(key),
        })
    }

    /// The first step: servers can read what `key` encrypts.
    pub fn add(&mut self, key: &Key) {
        if !self.0.contains(&key.provider()) {
            self.0.push(key.provider());
        }
    }

    /// The second: they encrypt with it.
    pub fn activate(&mut self, key: &Key) -> Result<()> {
        let at = self.0.iter().position(|provider| *provider == key.provider()).context(OVERTAKEN)?;
        self.0[..=at].rotate_right(1);
        Ok(())
    }

    /// The last, once every secret is encrypted with it: they forget all others.
    pub fn keep_only(&mut self, key: &Key) -> Result<()> {
        ensure!(self.active() == Some(key), OVERTAKEN);
        self.0.truncate(1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(keys: &Keys) -> String {
        let name = |provider: &Provider| match provider {
            Provider::Identity {} => "plain".to_owned(),
            Provider::Secretbox { keys: [key] } => key.name.clone(),
        };
        kube_apiserver::encryption::check(keys.text().as_bytes()).unwrap();
        assert_eq!(Keys::parse(Some(&keys.text())).unwrap(), *keys);
        keys.0.iter().map(name).collect::<Vec<_>>().join(" ")
    }

    fn key(name: &str) -> Key {
        Key { name: name.into(), ..Key::generate() }
    }

    #[test]
    fn a_key_is_known_before_it_is_used_and_others_are_kept_until_the_end() {
        let mut keys = Keys::parse(None).unwrap();
        for (new, old) in [("a", "plain"), ("b", "a")] {
            let key = key(new);
            keys.add(&key);
            assert_eq!(names(&keys), format!("{old} {new}"));
            keys.activate(&key).unwrap();
            assert_eq!((names(&keys), keys.is_rotating()), (format!("{new} {old}"), true));
            keys.keep_only(&key).unwrap();
            assert_eq!((names(&keys), keys.is_rotating()), (new.to_owned(), false));
        }
    }

    #[test]
    fn an_interrupted_rotation_keeps_its_key_and_cannot_finish_after_a_later_one() {
        let (mut keys, first, second) = (Keys::parse(None).unwrap(), key("a"), key("b"));
        keys.add(&first);
        keys.activate(&first).unwrap();
        keys.add(&second);
        keys.activate(&second).unwrap();
        assert_eq!(names(&keys), "b a plain");
        assert!(keys.keep_only(&first).is_err());
        keys.keep_only(&second).unwrap();
        assert!(keys.activate(&first).is_err());
        assert_eq!(names(&keys), "b");
    }

    #[test]
    fn the_first_rotation_continues_with_its_key_wherever_it_was_interrupted() {
        let (mut keys, first) = (Keys::parse(None).unwrap(), key("a"));
        assert_eq!(keys.begun(), None);

        keys.add(&first);
        assert_eq!((keys.begun(), keys.allows_plain()), (Some(&first), true));
        keys.activate(&first).unwrap();
        keys.add(&first);
        assert_eq!((names(&keys).as_str(), keys.begun()), ("a plain", Some(&first)));

        keys.keep_only(&first).unwrap();
        assert!(!keys.allows_plain());
    }

    #[test]
    fn a_damaged_file_is_not_taken_for_no_keys() {
        for text in ["", "{}", r#"{"resources": [{"providers": [{"aescbc": {}}]}]}"#] {
            assert!(Keys::parse(Some(text)).is_err(), "{text}");
        }
    }
}
