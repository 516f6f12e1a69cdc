//! The keys of service account tokens, which can be replaced while the server runs.

use std::sync::Arc;

use anyhow::Context as _;
use arc_swap::ArcSwap;
use jwt::VerifyingKey;
use serde_json::{Value, json};

/// The keys tokens may be signed with. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct KeySet(Arc<ArcSwap<Verifying>>);

#[derive(Debug, Default)]
struct Verifying {
    keys: Vec<VerifyingKey>,
    revocations: u64,
}

impl KeySet {
    /// Reads every key of every PEM; private keys and certificates give their public half.
    pub fn from_pems<'a>(pems: impl IntoIterator<Item = &'a [u8]>) -> anyhow::Result<KeySet> {
        let mut keys: Vec<VerifyingKey> = Vec::new();
        for pem in pems {
            for key in VerifyingKey::all_in(pem).context("service account key")? {
                if !keys.iter().any(|k| k.id == key.id) {
                    keys.push(key);
                }
            }
        }
        Ok(KeySet(Arc::new(ArcSwap::from_pointee(Verifying { keys, revocations: 0 }))))
    }

    /// Takes over the keys of `new`.
    pub fn replace(&self, new: &KeySet) {
        let (old, keys) = (self.0.load(), new.0.load().keys.clone());
        let drops = old.keys.iter().any(|old| keys.iter().all(|key| key.id != old.id));
        self.0.store(Arc::new(Verifying { keys, revocations: old.revocations + u64::from(drops) }));
    }

    /// How often keys were dropped. A token that was verified at a lower count may be invalid now.
    pub fn revocations(&self) -> u64 {
        self.0.load().revocations
    }

    /// Whether one of the keys (that with the id, if the token names one that is known) verifies the signature.
    pub fn verifies(&self, algorithm: &str, key_id: Option<&str>, message: &[u8], signature: &[u8]) -> bool {
        let set = self.0.load();
        let named = set.keys.iter().find(|k| Some(k.id.as_str()) == key_id);
        let candidates = match named {
            Some(key) => std::slice::from_ref(key),
            None => set.keys.as_slice(),
        };
        candidates.iter().any(|k| k.verifies(algorithm, message, signature))
    }

    /// As served at `/openid/v1/jwks`.
    pub fn jwks(&self) -> Value {
        json!({"keys": self.0.load().keys.iter().map(VerifyingKey::jwk).collect::<Vec<_>>()})
    }

    pub fn algorithms(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.0.load().keys.iter().map(VerifyingKey::algorithm).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// The key that signs new tokens. Clones share it.
#[derive(Clone)]
pub struct SigningKey(Arc<ArcSwap<jwt::SigningKey>>);

impl SigningKey {
    pub fn from_pem(pem: &[u8]) -> anyhow::Result<SigningKey> {
        let key = jwt::SigningKey::from_pem(pem).context("service account key")?;
        Ok(SigningKey(Arc::new(ArcSwap::from_pointee(key))))
    }

    /// Takes over the key of `new`.
    pub fn replace(&self, new: &SigningKey) {
        self.0.store(new.0.load_full());
    }

    /// The compact form of a JWT with these claims.
    pub fn sign(&self, claims: &Value) -> anyhow::Result<String> {
        Ok(self.0.load().sign(claims)?)
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use x509::KeyKind;

    use super::*;

    #[test]
    fn a_set_verifies_the_tokens_of_its_keys_on_every_curve() {
        for (kind, algorithm) in
            [(KeyKind::P256, "ES256"), (KeyKind::P384, "ES384"), (KeyKind::P521, "ES512")]
        {
            let [own, other] = [(); 2].map(|()| kind.generate().unwrap());
            let token =
                SigningKey::from_pem(own.serialize_pem().as_bytes()).unwrap().sign(&json!({})).unwrap();
            let (message, signature) = token.rsplit_once('.').unwrap();
            let (message, signature) = (message.as_bytes(), URL_SAFE_NO_PAD.decode(signature).unwrap());

            let pems = [other.public_key_pem(), own.public_key_pem(), own.serialize_pem()];
            let set = KeySet::from_pems(pems.iter().map(String::as_bytes)).unwrap();
            let published = set.jwks();
            let [of_other, of_own] = &published["keys"].as_array().unwrap()[..] else {
                panic!("{published}")
            };

            assert_eq!(set.algorithms(), [algorithm]);
            assert!(set.verifies(algorithm, None, message, &signature));
            assert!(set.verifies(algorithm, of_own["kid"].as_str(), message, &signature));
            assert!(!set.verifies(algorithm, of_other["kid"].as_str(), message, &signature));
            assert!(!set.verifies("RS256", None, message, &signature));
        }
    }
}
