//! Join tokens: a bootstrap token and a pin of the cluster's CA.
//!
//! Two forms are accepted: `K10<hash>::<id>.<secret>`, with the hash of the CA certificate file, and kubeadm's
//! `<id>.<secret>` with separate public key hashes. Without a hash, anyone answering at the server's address would get
//! the machine's secrets, and root access by running pods.
//!
//! The exception is a server token that was chosen before the cluster existed. A bootstrap token is derived from it, and
//! the cluster shows that it is the right one by signing its CAs with that.

use std::num::NonZeroU32;

use anyhow::{Context, Result, bail};
use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use x509_parser::pem::Pem;

const PREFIX: &str = "K10";
/// Limits how many earlier states of the CA bundle are compared with a token's hash. A saved token may pin the whole
/// bundle, to which each rotation adds a certificate. The limit guards against an impostor's huge bundle.
const ROTATIONS_MAX: usize = 100;
/// Anybody can read the signature of a bootstrap token, and try to guess from it a token that a person chose.
const DERIVATION_ROUNDS: NonZeroU32 = NonZeroU32::new(200_000).expect("not zero");
const PUBLIC_KEY_PREFIX: &str = "sha256:";

#[derive(Clone)]
pub struct Token {
    pub id: String,
    secret: String,
    pins: Vec<Pin>,
}

/// The hexadecimal SHA-256 that identifies a CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pin {
    /// Hash of the PEM certificate.
    Certificate(String),
    /// Hash of the public key (RFC 7469).
    PublicKey(String),
    /// Whichever CAs are signed with a chosen token. Whoever could sign others controls the cluster anyway.
    Signed,
}

impl Pin {
    /// The hash and the credential of `K10<hash>::<credential>`.
    pub fn split(token: &str) -> Option<(Pin, &str)> {
        let (hash, credential) = token.strip_prefix(PREFIX)?.split_once("::")?;
        let hash = hash.to_ascii_lowercase();
        is_hash(&hash).then_some((Pin::Certificate(hash), credential))
    }

    /// Whether the pin matches one CA of this PEM bundle, or the bundle as it is or was before rotations.
    pub fn is_among(&self, authorities: &str) -> bool {
        !self.select(authorities).is_empty()
    }

    /// The CAs of a PEM bundle that the pin matches, in DER. Anybody can put others beside them.
    pub fn select(&self, authorities: &str) -> Vec<Vec<u8>> {
        let is = |pem: &str| match self {
            Pin::Certificate(hash) => *hash == certificate_hash(pem),
            Pin::PublicKey(_) => false,
            Pin::Signed => !pem.is_empty(),
        };

        let has_key =
            |pem: &Pem| matches!(self, Pin::PublicKey(hash) if public_key_hash(pem).as_ref() == Some(hash));
        let bundle = pki::certificate::blocks(authorities);
        let earlier = (1..bundle.len().min(ROTATIONS_MAX)).map(|rotations| bundle[rotations..].concat());
        match std::iter::once(authorities.to_owned()).chain(earlier).find(|bundle| is(bundle)) {
            Some(pinned) => certificates(&pinned).map(|(_, pem)| pem.contents).collect(),
            None => certificates(authorities)
                .filter(|(text, pem)| is(text) || has_key(pem))
                .map(|(_, pem)| pem.contents)
                .collect(),
        }
    }
}

/// Why `cluster-info` failed verification.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    #[error(
        "the token does not match this server's CA, which has the hash {found}. If the cluster's CA was replaced after \
         the token was made, create a new token on a server (isopod token create). Otherwise the token is for a different \
         cluster than --server, or somebody impersonates the server"
    )]
    OtherAuthority { found: String },
    #[error(
        "the cluster does not know the token {id}, or it has expired or been deleted. Create a new one on a server: isopod token create"
    )]
    Unknown { id: String },
    #[error("the secret part of the token {id} is wrong")]
    WrongSecret { id: String },
}

impl Token {
    /// Reads a token as the user gives it; `hashes` are those of `--discovery-token-ca-cert-hash`.
    pub fn parse(text: &str, hashes: &[String]) -> Result<Token> {
        let text = text_file::without_mark(text.trim());
        let mut pins = Vec::new();
        for hash in hashes {
            let hex = hash.trim().to_ascii_lowercase();
            let hex = hex.strip_prefix(PUBLIC_KEY_PREFIX).filter(|h| is_hash(h)).with_context(|| {
                format!("--discovery-token-ca-cert-hash {hash:?}: expected sha256: and 64 hexadecimal digits")
            })?;
            pins.push(Pin::PublicKey(hex.to_owned()));
        }

        let credential = match Pin::split(text) {
            Some((pin, credential)) => {
                pins.push(pin);
                credential
            }
            None if text.starts_with(PREFIX) && text.contains("::") => {
                bail!("malformed token: {PREFIX} must be followed by 64 hexadecimal digits and ::")
            }
            None => text,
        };

        if is_chosen(text) {
            let (id, secret) = derived(text);
            return Ok(Token { id, secret, pins: if pins.is_empty() { vec![Pin::Signed] } else { pins } });
        }

        let Some((id, secret)) = split(credential) else {
            bail!(
                "this is not a token: expected {PREFIX}<hash>::<id>.<secret> as in the file `token` of a server's data \
                 directory, or <id>.<secret> with six and sixteen letters and digits"
            );
        };

        if pins.is_empty() {
            bail!(
                "the token {id} has no CA hash, so anybody could impersonate the server. Use the full token (it begins with \
                 {PREFIX}), or add --discovery-token-ca-cert-hash sha256:…"
            );
        }
        Ok(Token { id: id.to_owned(), secret: secret.to_owned(), pins })
    }

    /// The bearer token to send to the API server.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// Verifies that the PEM bundle `authorities` contains the pinned CA, and that `kubeconfig`, which embeds the
    /// bundle, was signed with this token.
    pub fn trusts(
        &self,
        authorities: &str,
        kubeconfig: &str,
        signature: Option<&str>,
    ) -> Result<(), TrustError> {
        if !self.is_for(authorities) {
            return Err(TrustError::OtherAuthority { found: certificate_hash(authorities) });
        }
        let signature = signature.ok_or_else(|| TrustError::Unknown { id: self.id.clone() })?;
        if !self.signed(kubeconfig, signature) {
            return Err(TrustError::WrongSecret { id: self.id.clone() });
        }
        Ok(())
    }

    /// Whether this PEM bundle contains the pinned CA.
    pub fn is_for(&self, authorities: &str) -> bool {
        self.pins.iter().any(|pin| pin.is_among(authorities))
    }

    /// The pinned CAs of this PEM bundle, in DER.
    pub fn select(&self, authorities: &str) -> Vec<Vec<u8>> {
        self.pins.iter().flat_map(|pin| pin.select(authorities)).collect()
    }

    /// Checks a signature with detached content (RFC 7515, appendix F).
    fn signed(&self, content: &str, signature: &str) -> bool {
        let Some((header, tag)) = signature.split_once("..") else { return false };
        let Ok(tag) = URL_SAFE_NO_PAD.decode(tag) else { return false };
        let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        hmac::verify(&key, signed.as_bytes(), &tag).is_ok()
    }
}

/// A token that pins the first CA of the PEM bundle `ca`.
pub fn pinned(ca: &str, id: &str, secret: &str) -> String {
    pinned_credential(ca, &format!("{id}.{secret}"))
}

pub fn pinned_credential(ca: &str, credential: &str) -> String {
    let first = certificates(ca).next().map(|(text, _)| text);
    format!("{PREFIX}{}::{credential}", certificate_hash(first.as_deref().unwrap_or(ca)))
}

/// Whether a token is text that the user chose, and none of the forms that a cluster hands out.
pub fn is_chosen(text: &str) -> bool {
    let is_handed_out = split(text).is_some() || text.starts_with(PREFIX) && text.contains("::");
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic()) && !is_handed_out
}

/// The ID and secret of the bootstrap token that a chosen token stands for.
pub fn derived(chosen: &str) -> (String, String) {
    let mut bytes = [0u8; 22];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        DERIVATION_ROUNDS,
        b"isopod node token",
        chosen.as_bytes(),
        &mut bytes,
    );
    let letter = |byte: &u8| char::from(b"abcdefghijklmnopqrstuvwxyz234567"[usize::from(byte % 32)]);
    (bytes[..6].iter().map(letter).collect(), bytes[6..].iter().map(letter).collect())
}

/// The two parts of `<id>.<secret>`.
pub fn split(text: &str) -> Option<(&str, &str)> {
    let (id, secret) = text.split_once('.')?;
    let plain = |s: &str| s.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    (id.len() == 6 && secret.len() == 16 && plain(id) && plain(secret)).then_some((id, secret))
}

fn is_hash(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit())
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

/// Line ends differ between tools and do not count.
fn certificate_hash(pem: &str) -> String {
    let lines: Vec<&str> = pem.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
    sha256(format!("{}\n", lines.join("\n")).as_bytes())
}

fn public_key_hash(pem: &Pem) -> Option<String> {
    Some(sha256(pem.parse_x509().ok()?.public_key().raw))
}

/// Every certificate of a bundle, as text and parsed.
fn certificates(bundle: &str) -> impl Iterator<Item = (String, Pem)> + '_ {
    const END: &str = "-----END CERTIFICATE-----";
    bundle.split_inclusive(END).filter_map(|block| {
        let text = &block[block.find("-----BEGIN CERTIFICATE-----")?..];
        let pem = Pem::iter_from_buffer(text.as_bytes()).next()?.ok()?;
        Some((format!("{text}\n"), pem))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEARER: &str = "abcdef.0123456789abcdef";

    fn authority(name: &str) -> String {
        fixtures::Draft::default().common_name(name).self_signed().pem
    }

    fn signature(content: &str, secret: &str) -> String {
        let signed = format!("e30.{}", URL_SAFE_NO_PAD.encode(content));
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        format!("e30..{}", URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes())))
    }

    #[test]
    fn tokens_are_read_in_both_forms() {
        let hash = "0".repeat(64);
        let pin = [format!("sha256:{hash}")];
        for (text, hashes, want) in [
            (format!("K10{hash}::{BEARER}\n"), &[][..], Ok(())),
            (format!("\u{feff}K10{hash}::{BEARER}\r\n"), &[], Ok(())),
            (BEARER.into(), &pin[..], Ok(())),
            (BEARER.into(), &[], Err("has no CA hash")),
            (format!("K10{hash}::server:password"), &[], Err("not a token")),
            (format!("K10abc::{BEARER}"), &[], Err("malformed")),
            ("".into(), &[], Err("not a token")),
        ] {
            match (Token::parse(&text, hashes), want) {
                (Ok(token), Ok(())) => assert_eq!(token.bearer(), BEARER),
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{text}: {error}"),
                (got, _) => panic!("{text}: {:?}", got.err()),
            }
        }
        assert!(Token::parse(BEARER, &["sha256:12".into()]).is_err());
    }

    #[test]
    fn a_chosen_token_trusts_only_what_is_signed_with_it() {
        let own = authority("own");
        let token = Token::parse("chosen-in-advance\n", &[]).unwrap();
        assert!(split(&token.bearer()).is_some() && !token.is_for(""));
        for (chosen, trusted) in [("chosen-in-advance", true), ("guessed", false)] {
            let signed = signature("kubeconfig", &derived(chosen).1);
            assert_eq!(token.trusts(&own, "kubeconfig", Some(&signed)).is_ok(), trusted);
        }
    }

    #[test]
    fn a_pin_of_a_whole_bundle_outlives_rotations() {
        let [first, second, third] = ["first", "second", "third"].map(authority);
        let pin = Pin::Certificate(certificate_hash(&format!("{second}{first}")));
        assert!(pin.is_among(&format!("{third}{second}{first}")) && !pin.is_among(&third));
    }

    #[test]
    fn only_the_pinned_authority_with_a_signature_is_trusted() {
        let own = authority("own");
        let other = authority("other");
        let token = Token::parse(&pinned(&own, "abcdef", "0123456789abcdef"), &[]).unwrap();
        let signed = signature("kubeconfig", "0123456789abcdef");
        let found = certificate_hash(&other);
        // A cluster has a bundle during CA rotation.
        for (authorities, signature, want) in [
            (own.clone(), Some(signed.clone()), Ok(())),
            (own.replace('\n', "\r\n"), Some(signed.clone()), Ok(())),
            (format!("{other}{own}"), Some(signed.clone()), Ok(())),
            (other, Some(signed), Err(TrustError::OtherAuthority { found })),
            (own.clone(), None, Err(TrustError::Unknown { id: "abcdef".into() })),
            (
                own.clone(),
                Some(signature("kubeconfig", "x")),
                Err(TrustError::WrongSecret { id: "abcdef".into() }),
            ),
        ] {
            assert_eq!(token.trusts(&authorities, "kubeconfig", signature.as_deref()), want);
        }

        let (_, certificate) = certificates(&own).next().unwrap();
        let pin = format!("sha256:{}", public_key_hash(&certificate).unwrap());
        let by_key = Token::parse(BEARER, &[pin]).unwrap();
        let signed = signature("kubeconfig", "0123456789abcdef");
        assert_eq!(by_key.trusts(&own, "kubeconfig", Some(&signed)), Ok(()));
    }
}
