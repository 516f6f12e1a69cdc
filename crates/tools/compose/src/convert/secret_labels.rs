//! Recognizes the labels that may hold a password. Labels become annotations, which are open to users who may not read
//! Secrets.

use crate::file::Service;

/// Parts of the labels with which Traefik, also in version 1, and Caddy take users and their password hashes.
const LOGIN_LABELS: [&str; 5] = ["basicauth", "basic_auth", "digestauth", "auth.basic", "auth.digest"];
/// The endings of words that name a secret, as in `widget.password`, `apiKey` or `X-Auth-Token`.
const SECRET_ENDINGS: [&str; 12] = [
    "authorization",
    "credential",
    "dsn",
    "jwt",
    "key",
    "passphrase",
    "passwd",
    "password",
    "pwd",
    "secret",
    "token",
    "webhook",
];
/// Words that name a secret only if they stand alone, unlike `bypass`.
const SECRET_WORDS: [&str; 3] = ["pass", "pw", "salt"];
/// Texts that mark a value as a password hash, the value of a header `Authorization`, or a private key.
const SECRET_MARKS: [&str; 7] = ["$2a$", "$2b$", "$2y$", "$apr1$", "$argon2", "bearer ", "private key-"];
/// The domains of the labels that Isopod itself reads from pods, such as backup hooks. They must take effect.
const READ_DOMAINS: [&str; 2] = ["isopod.io/", "velero.io/"];
/// A shorter value of a variable could occur in a label by chance.
const SECRET_LENGTH_MIN: usize = 8;

/// Whether the label `name` of `service` looks secret by its name or by its `value`.
pub fn may_hold_secret(service: &Service, name: &str, value: &str) -> bool {
    let lower_name = name.to_lowercase();
    if READ_DOMAINS.iter().any(|domain| lower_name.contains(domain)) {
        return false;
    }

    LOGIN_LABELS.iter().any(|part| lower_name.contains(part))
        || names_secret(name)
        || has_credentials(value)
        || repeats_secret_variable(service, value)
}

fn names_secret(name: &str) -> bool {
    name.to_lowercase().split(|character: char| !character.is_ascii_alphabetic()).any(|word| {
        let singular = word.strip_suffix('s').unwrap_or(word);
        SECRET_WORDS.contains(&word) || SECRET_ENDINGS.iter().any(|ending| singular.ends_with(ending))
    })
}

/// Whether `value` has a URL with a user, an assignment such as `?token=…`, or one of the [`SECRET_MARKS`].
fn has_credentials(value: &str) -> bool {
    let mut hosts = value.split("://").skip(1).filter_map(|rest| rest.split(['/', ' ']).next());
    let mut assignments = value.split(['?', '&', ' ', ',', ';']).filter_map(|part| part.split_once('='));
    let lower_value = value.to_lowercase();

    hosts.any(|host| host.contains('@'))
        || assignments.any(|(name, _)| names_secret(name))
        || SECRET_MARKS.iter().any(|mark| lower_value.contains(mark))
}

fn repeats_secret_variable(service: &Service, value: &str) -> bool {
    let variables = service.environment.iter().filter(|(name, _)| names_secret(name));
    let mut secrets = variables.filter_map(|(_, secret)| secret.as_ref());
    secrets.any(|secret| secret.0.len() >= SECRET_LENGTH_MIN && value.contains(&secret.0))
}
