//! Removes secrets from free text: the values that are known to be secret, and whatever looks like a credential.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use aho_corasick::{AhoCorasick, MatchKind};
use anyhow::Result;
use regex::Regex;
use serde_json::Value;

pub const REMOVED: &str = "[removed]";

/// The lengths of the values that are searched for. Shorter values would match ordinary text.
const VALUE_BYTES: RangeInclusive<usize> = 6..=1024;

/// What each pattern matches is removed, except for the groups `before` and `after`.
const PATTERNS: [&str; 14] = [
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|\z)",
    // Libraries and containerd quote whole requests, objects and commands.
    r"(?<before> libraries: [\w:]+ |level=(?:debug|trace) |with command |\b(?:Envs?|Args|Cmd|Command):).+",
    r#"\{\\*"\w+\\*":.+"#,
    // The runtime quotes a command that it cannot start, and a variable that it cannot set.
    r#"(?<before>\bexec: )\\*".*(?<after>: (?:executable file not found|no such file|permission denied|is a dir))"#,
    r"(?<before>invalid environment variable).+",
    // The output of probes and hooks belongs to the application.
    r"(?<before>(?i:probe (?:failed|warning|errored)[\w ]*:|lifecycle hook) |\b(?:output|stdout|stderr)=).+",
    // The path of a request to an application, and the login and query of a URL.
    r"(?<before> access: .* path=)\S+",
    r#"(?<before>://)[^\s/":]*(?::[^\s"]*)?(?<after>@)"#,
    r#"(?<before>/[^\s"?]*\?)[^\s"]+"#,
    r"(?<before>\b(?:Bearer|Basic) )[\w.~+/=-]{8,}",
    r#"(?i)(?<before>(?:authorization|cookie)\\?"?[:=] ?).+"#,
    r#"(?i)(?<before>(?:passw(?:or)?d\\?"?: ?|(?:passw(?:or)?d|token|[_-]secret|credential|(?:api|access|secret)[_-]?key)=))(?:\\?"(?:\\.|[^"\\\n])*"?|'[^'\n]*'|\S+)"#,
    // JSON web tokens, join tokens and the key IDs of AWS.
    r"\beyJ[\w-]+\.[\w-]+\.[\w-]*|\bK10[0-9a-f]{64}::\S+|\bA[KS]IA[A-Z0-9]{16}\b",
    // Bootstrap tokens. The names of events have the same form, with hexadecimal digits, and are removed too.
    r"(?<before>(?:^|[^\w-])[a-z0-9]{6}\.)[a-z0-9]{16}\b",
];

/// Whether the name of a flag or variable suggests that its value is a credential.
pub fn names_credential(name: &str) -> bool {
    let name = name.to_lowercase();
    ["pass", "pwd", "token", "secret", "key", "auth", "credential"].iter().any(|word| name.contains(word))
}

pub fn for_each_string(value: &mut Value, visit: &mut dyn FnMut(&mut String)) {
    match value {
        Value::String(text) => visit(text),
        Value::Array(items) => items.iter_mut().for_each(|item| for_each_string(item, visit)),
        Value::Object(fields) => fields.values_mut().for_each(|field| for_each_string(field, visit)),
        _ => {}
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "=:,;\"'{}".contains(c)).filter(|word| !word.is_empty())
}

/// The values that must not appear in the report.
#[derive(Default)]
pub struct Secrets {
    values: BTreeSet<String>,
    public: BTreeSet<String>,
}

impl Secrets {
    pub fn add(&mut self, value: &str) {
        let value = text_file::without_mark(value).trim();
        if VALUE_BYTES.contains(&value.len()) {
            let quoted = format!("{value:?}");
            self.values.insert(quoted[1..quoted.len() - 1].to_owned());
            self.values.insert(value.to_owned());
        }
    }

    /// Adds a text that may hold a secret, and its words. Short lowercase words, paths and IP addresses are skipped,
    /// because a log without them could not be read.
    pub fn add_possible(&mut self, text: &str) {
        for value in words(text).chain([text]) {
            let is_word = value.len() < 12 && value.bytes().all(|byte| byte.is_ascii_lowercase());
            if !is_word && !value.starts_with('/') && value.parse::<std::net::IpAddr>().is_err() {
                self.add(value);
            }
        }
    }

    /// Adds a text that is either one secret or a configuration with secrets in it.
    pub fn add_document(&mut self, text: &str) {
        for line in text.lines() {
            self.add(line);

            // The password in a URL or in a join token.
            let login = line.rsplit_once('@').map(|(login, _)| login).or(line.strip_prefix("K10"));
            if let Some((_, password)) = login.and_then(|login| login.rsplit_once(':')) {
                self.add(password);
            }

            if let Some((_, value)) = line.split_once([':', '=']).filter(|(name, _)| names_credential(name)) {
                let value = value.split(" #").next().unwrap_or_default();
                self.add(value.trim().trim_matches(['"', '\'']));
            }
            for (name, value) in words(line).zip(words(line).skip(1)) {
                if names_credential(name) {
                    self.add(value);
                }
            }
        }
    }

    /// Adds the credentials in a file, if it is a regular file that this user can read.
    pub fn add_file(&mut self, path: &Path) {
        if path.is_file()
            && let Ok(bytes) = std::fs::read(path)
        {
            self.add_document(&text_file::decode_lossy(&bytes));
        }
    }

    /// Exempts the name of an object, which arguments, variables and Secrets often repeat.
    pub fn add_public(&mut self, name: &str) {
        self.public.insert(name.to_owned());
    }

    pub fn into_scrubber(self) -> Result<Scrubber> {
        let values = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(self.values.difference(&self.public))?;
        // Unicode's word boundaries would make the search of a long log many times slower.
        let patterns = PATTERNS
            .iter()
            .map(|pattern| Regex::new(&pattern.replace(r"\b", r"(?-u:\b)").replace(r"\w", "[0-9A-Za-z_]")));
        Ok(Scrubber { values, patterns: patterns.collect::<Result<_, _>>()? })
    }
}

pub struct Scrubber {
    values: AhoCorasick,
    patterns: Vec<Regex>,
}

impl Scrubber {
    pub fn text(&self, text: &str) -> String {
        // All searches see the original text, so that one removal cannot hide a secret from another search.
        let mut ranges: Vec<_> = self.values.find_iter(text).map(|found| found.range()).collect();
        for groups in self.patterns.iter().flat_map(|pattern| pattern.captures_iter(text)) {
            let length = |name| groups.name(name).map_or(0, |group| group.len());
            ranges
                .extend(groups.get(0).map(|all| all.start() + length("before")..all.end() - length("after")));
        }
        ranges.sort_by_key(|range| range.start);

        let mut clean = String::new();
        let mut position = 0;
        for range in ranges {
            if range.start >= position {
                clean += &text[position..range.start];
                clean += REMOVED;
            }
            position = position.max(range.end);
        }
        clean + &text[position..]
    }

    pub fn json(&self, value: &mut Value) {
        // As one line, so that a pattern that removes the rest of a line removes the rest of the message.
        for_each_string(value, &mut |text| *text = self.text(&text.replace('\n', " ")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_secret_are_found_alone() {
        for document in [
            "first\n  two planted\n",
            "db://me:two planted@db",
            "K10ab::server:two planted",
            "password: two planted # old",
        ] {
            let mut secrets = Secrets::default();
            secrets.add_document(document);
            assert_eq!(
                secrets.into_scrubber().unwrap().text("got two planted"),
                "got [removed]",
                "{document}"
            );
        }
    }

    #[test]
    fn the_token_in_a_file_saved_as_utf16_is_removed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let saved: Vec<u8> = "\u{feff}two planted\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&file, saved).unwrap();

        let mut secrets = Secrets::default();
        secrets.add_file(file.path());
        assert_eq!(secrets.into_scrubber().unwrap().text("got two planted"), "got [removed]");
    }

    #[test]
    fn credentials_are_recognized_by_their_form() {
        let scrubber = Secrets::default().into_scrubber().unwrap();
        for line in [
            "-----BEGIN EC PRIVATE KEY-----\nplanted\n-----END EC PRIVATE KEY-----",
            "DEBUG libraries: h2::codec: planted",
            r#"level=info msg="Exec for \"1\" with command [login planted]""#,
            r#"invalid object {\"data\":{\"a\":\"planted\"}}"#,
            "Readiness probe failed: planted",
            r#"exec: \"login planted\": executable file not found in $PATH"#,
            r#"exec: "/login planted": stat /login planted: no such file or directory"#,
            r#"invalid environment variable "A=planted""#,
            r#" INFO access: request method=GET path="/reset/planted" status=200"#,
            "postgres://me:a@b/planted@db/shop",
            "https://planted@git.example",
            "https://s3.example/a?X-Amz-Signature=planted",
            "sent Bearer planted123",
            "Authorization: Custom planted",
            r#"DB_PASSWORD="two \" planted""#,
            "password: planted",
            "--token=planted",
            "eyJhbGc.planted.planted",
            "joined with abcdef.planted123456789",
        ] {
            let clean = scrubber.text(&format!("{line}\nnext"));
            assert!(!clean.contains("planted") && clean.ends_with("\nnext"), "{clean}");
        }
    }

    #[test]
    fn ordinary_lines_are_unchanged() {
        let mut secrets = Secrets::default();
        secrets.add_possible("server --bind 10.0.0.1 /var/lib");
        let scrubber = secrets.into_scrubber().unwrap();

        for line in [
            "reconcile{key=shop/web}: failed to read the token: not found secret=shop/db",
            "the server https://10.0.0.1:6443/readyz uses /var/lib/isopod",
            "pulled docker.io/library/nginx@sha256:0123",
        ] {
            assert_eq!(scrubber.text(line), line);
        }
    }

    #[test]
    fn a_known_value_does_not_hide_a_pattern_or_the_reverse() {
        let mut secrets = Secrets::default();
        secrets.add("password");
        secrets.add("two \"words");
        let scrubber = secrets.into_scrubber().unwrap();

        assert_eq!(scrubber.text("password=x"), "[removed]=[removed]");
        assert_eq!(scrubber.text(r#"token=two \"words end"#), "token=[removed] end");
    }
}
