//! Users and password hashes in the formats of htpasswd. Pure.

use std::collections::HashMap;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha_crypt::{PasswordHashRef, PasswordVerifier, ShaCrypt};

/// A check at this cost takes about a second; a higher one would let one Ingress hold up the logins of all.
const BCRYPT_COST_MAX: u32 = 14;
/// The time of a check by SHA-256 or SHA-512 grows with both the rounds and the password's length.
const SHA2_ROUNDS_MAX: u32 = 1_000_000;
const SHA2_PASSWORD_BYTES_MAX: usize = 256;

#[derive(Debug)]
enum Hash {
    Bcrypt(String),
    Md5 {
        magic: &'static str,
        salt: String,
        hash: String,
    },
    /// Of the password followed by the salt.
    Sha1 {
        hash: Vec<u8>,
        salt: Vec<u8>,
    },
    /// The whole text of a `$5$` or `$6$` hash.
    Sha2(String),
    Plain(String),
}

impl Hash {
    fn parse(text: &str) -> Option<Hash> {
        for magic in ["$apr1$", "$1$"] {
            if let Some((salt, hash)) = text.strip_prefix(magic).and_then(|rest| rest.split_once('$')) {
                return Some(Hash::Md5 { magic, salt: salt.to_owned(), hash: hash.to_owned() });
            }
        }
        for (magic, length) in [("$5$", 43), ("$6$", 86)] {
            let Some(rest) = text.strip_prefix(magic) else { continue };
            let is_affordable = match rest.strip_prefix("rounds=") {
                Some(rest) => rest.split_once('$')?.0.parse::<u32>().ok()? <= SHA2_ROUNDS_MAX,
                None => true,
            };
            let is_well_formed =
                rest.rsplit_once('$')?.1.len() == length && PasswordHashRef::new(text).is_ok();
            return (is_affordable && is_well_formed).then(|| Hash::Sha2(text.to_owned()));
        }
        if let Some(encoded) = text.strip_prefix("{SHA}").or(text.strip_prefix("{SSHA}")) {
            let bytes = STANDARD.decode(encoded).ok()?;
            let (hash, salt) = bytes.split_at_checked(20)?;
            return Some(Hash::Sha1 { hash: hash.to_vec(), salt: salt.to_vec() });
        }
        if let Some(password) = text.strip_prefix("{PLAIN}") {
            return Some(Hash::Plain(password.to_owned()));
        }
        let cost = text.parse::<bcrypt::HashParts>().ok()?.get_cost();
        (cost <= BCRYPT_COST_MAX).then(|| Hash::Bcrypt(text.to_owned()))
    }

    fn is_of(&self, password: &[u8]) -> bool {
        // Comparing digests keeps the time from telling how much of a guess was right.
        let same = |a: &[u8], b: &[u8]| digest(&SHA256, a).as_ref() == digest(&SHA256, b).as_ref();
        match self {
            Hash::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Hash::Md5 { magic, salt, hash } => {
                same(&md5_crypt(password, magic.as_bytes(), salt.as_bytes()), hash.as_bytes())
            }
            Hash::Sha1 { hash, salt } => {
                same(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password, salt].concat()).as_ref(), hash)
            }
            Hash::Sha2(hash) => {
                password.len() <= SHA2_PASSWORD_BYTES_MAX
                    && ShaCrypt::default().verify_password(password, hash.as_str()).is_ok()
            }
            Hash::Plain(own) => same(own.as_bytes(), password),
        }
    }
}

/// The MD5-based crypt of FreeBSD, which Apache uses with another `magic`.
fn md5_crypt(password: &[u8], magic: &[u8], salt: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let alternate = md5::compute([password, salt, password].concat()).0;
    let mut first = [password, magic, salt].concat();
    first.extend(alternate.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        first.push(if length & 1 == 1 { 0 } else { password[0] });
        length >>= 1;
    }
    let mut sum = md5::compute(first).0;
    for round in 0..1000 {
        let (start, end) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        sum = md5::compute([start, salt, middle, end].concat()).0;
    }
    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let encode = |group: &[usize]| {
        let bits = group.iter().fold(0, |bits, at| bits << 8 | usize::from(sum[*at]));
        (0..=group.len()).map(move |digit| DIGITS[bits >> (6 * digit) & 63])
    };
    groups.into_iter().flat_map(encode).collect()
}

#[derive(Debug, Default)]
pub struct Users {
    hashes: HashMap<Vec<u8>, Hash>,
    /// Users whose hash has an unsupported format. They cannot log in.
    pub unreadable: Vec<String>,
}

impl Users {
    /// Reads lines of `user:hash`.
    pub fn parse(text: &str) -> Users {
        let mut users = Users::default();
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            let mut fields = line.split(':');
            let (Some(user), Some(hash)) = (fields.next(), fields.next()) else { continue };
            match Hash::parse(hash) {
                Some(hash) => drop(users.hashes.entry(user.into()).or_insert(hash)),
                None => users.unreadable.push(user.to_owned()),
            }
        }
        users
    }

    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Checks `user:password`. Slow on purpose.
    pub fn admit(&self, credentials: &[u8]) -> bool {
        let Some(colon) = memchr::memchr(b':', credentials) else { return false };
        self.hashes.get(&credentials[..colon]).is_some_and(|hash| hash.is_of(&credentials[colon + 1..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_checked_in_the_formats_of_htpasswd() {
        let password = "correct horse: battery staple";
        let bcrypt = bcrypt::hash(password, 4).unwrap();
        for hash in [
            "$apr1$Zx3kq9aB$Lrnj9QVv8ss5RTMSrQglT/",
            "$1$Zx3kq9aB$Rk4OlCwXsFi0HTjGBdwJ51",
            "{SHA}zdBPH35inhy57gf80weSEWNKqoI=",
            "{SSHA}sR58oEYEvABieDkfcweNinj59TBzYWx0",
            "$5$Zx3kq9aB$8SjzoXIKWVuORHbaZcRZCkIp2ozVQJNPInZYKO0Xh95",
            "$6$rounds=1000$Zx3k.9/B$upkbgMZN6hU2DLXQW/pI8pUnBVpGWwWV1VyOrXmcLatsVDz/YMxQeQ9nvmL1KX3MflzDN9nI75XON/tw5eRjy.",
            &bcrypt,
            &bcrypt.replace("$2b$", "$2y$"),
        ] {
            let users = Users::parse(&format!("# staff\n\nann:{hash}:a comment\r\nbob:{{PLAIN}}other\n"));
            assert!(users.admit(format!("ann:{password}").as_bytes()) && users.admit(b"bob:other"), "{hash}");
            for wrong in ["ann:", "ann", "ann:other", &format!("ann:{hash}"), &format!("eve:{password}"), ""]
            {
                assert!(!users.admit(wrong.as_bytes()), "{hash} {wrong}");
            }
        }
    }

    #[test]
    fn users_with_other_formats_are_named_and_not_admitted() {
        let costly = bcrypt::hash("x", 4).unwrap().replace("$04$", "$31$");
        let slow = format!("$5$rounds=999999999$salt${}", "a".repeat(43));
        let users = Users::parse(&format!("a:clear\nb:\nc:$6$salt$hash\nd:{costly}\ne:{slow}"));
        assert!(users.is_empty() && users.unreadable == ["a", "b", "c", "d", "e"], "{users:?}");
    }
}
