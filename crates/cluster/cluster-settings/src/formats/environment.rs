//! Lines of the form `NAME=VALUE`, as in the file of `--backup-env-file`.
//!
//! Values are mostly pasted secrets, so `$` and `\` have no special meaning.

use std::collections::BTreeMap;

use super::{Problem, decode, problem};

const QUOTES: [char; 2] = ['"', '\''];

/// What a file sets.
#[derive(Debug, Default)]
pub struct Environment {
    pub variables: BTreeMap<String, String>,
    /// Lines that are skipped, and values that may not be read as they were meant.
    pub warnings: Vec<Problem>,
}

/// Reads the variables. One that is repeated has its last value.
pub fn read(bytes: &[u8]) -> Result<Environment, Problem> {
    let mut environment = Environment::default();
    for (number, line) in (1..).zip(decode(bytes)?.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }

        if !line.contains('=') {
            return Err(problem(number, "expected NAME=VALUE"));
        }
        let Some((name, rest)) = assignment(line) else {
            environment.warnings.push(problem(number, "expected NAME=VALUE; skipping the line"));
            continue;
        };

        let value = quoted(rest.trim_start()).unwrap_or_else(|| {
            let value = without_comment(rest);
            if value.len() < rest.len() {
                let message = "the # begins a comment; put the value in quotes to show where it ends";
                environment.warnings.push(problem(number, message));
            }
            environment.warnings.extend(ambiguity(value).map(|message| problem(number, message)));
            value.trim()
        });
        environment.variables.insert(name.to_owned(), value.to_owned());
    }
    Ok(environment)
}

/// The name, and all that follows the equals sign.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let (start, rest) = line.split_once('=')?;
    let words: Vec<&str> = start.split_whitespace().collect();
    match words[..] {
        [name] | ["export", name] if name.is_ascii() => Some((name, rest)),
        _ => None,
    }
}

/// The text between an opening quote and the first one that only a comment follows.
fn quoted(text: &str) -> Option<&str> {
    let quote = text.chars().next().filter(|first| QUOTES.contains(first))?;
    let inner = &text[1..];

    let (end, _) = inner.match_indices(quote).find(|(at, _)| {
        let rest = &inner[at + 1..];
        rest.is_empty() || (rest.starts_with(char::is_whitespace) && rest.trim_start().starts_with('#'))
    })?;
    Some(&inner[..end])
}

/// A comment begins at a `#` that is a word of its own. Any other may belong to a secret.
fn without_comment(text: &str) -> &str {
    let comment = text.match_indices('#').find(|(at, _)| {
        text[..*at].ends_with(char::is_whitespace)
            && text[at + 1..].chars().next().is_none_or(char::is_whitespace)
    });
    comment.map_or(text, |(at, _)| &text[..at])
}

fn ambiguity(unquoted: &str) -> Option<&'static str> {
    if unquoted.trim_start().starts_with(QUOTES) {
        Some("the opening quote counts as part of the value, because the value does not end with one")
    } else if unquoted.contains(" #") || unquoted.contains("\t#") {
        Some("the # counts as part of the value; put a space after it for a comment, or the value in quotes")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::saved_forms;

    #[test]
    fn comments_are_dropped_and_secrets_stay_as_typed() {
        for (line, value, warnings) in [
            ("A=b # the server", "b", 1),
            ("export\tA = b c\t#", "b c", 1),
            ("A= # none", "", 1),
            ("A=\"b # c\" #or \"d\"", "b # c", 0),
            ("A=' b '", " b ", 0),
            ("A=#b#c$d${e}\\n='\\", "#b#c$d${e}\\n='\\", 0),
            ("A=\"b\"#c$d\\\"", "b\"#c$d\\", 0),
            ("A=b #c", "b #c", 1),
            ("A='b", "'b", 1),
        ] {
            for bytes in saved_forms(&format!("{line}\n# A=old\n; A=older\n\nB=last")) {
                let environment = read(&bytes).unwrap();
                let expected = BTreeMap::from([("A".into(), value.into()), ("B".into(), "last".into())]);
                assert_eq!(environment.variables, expected, "{line}");
                assert_eq!(environment.warnings.len(), warnings, "{line}");
            }
        }
    }

    #[test]
    fn a_line_that_sets_no_variable_is_reported() {
        assert_eq!(read(b"secret").unwrap_err().to_string(), "line 1: expected NAME=VALUE");

        for line in ["=secret", "A: c2VjcmV0==", "set A=secret", "\u{feff}A=secret"] {
            for bytes in saved_forms(&format!("# keys\n\n{line}\n")) {
                let environment = read(&bytes).unwrap();
                assert!(environment.variables.is_empty());
                assert_eq!(environment.warnings[0].line, 3);
            }
        }
    }
}
