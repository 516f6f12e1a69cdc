//! A unit's variables, as systemd.exec(5) describes them.
//!
//! The result must be what systemd gives to the unit. So unlike in [`super::environment`], a backslash escapes, no
//! comment can follow a value, and a line without an assignment is skipped.

use std::collections::BTreeMap;
use std::str::Chars;

use super::with_line_feeds;

/// The variables in an `EnvironmentFile`.
pub fn variables(text: &str) -> BTreeMap<String, String> {
    let text = with_line_feeds(text);
    let mut variables = BTreeMap::new();

    let mut rest = text.trim_start();
    while let Some(line) = rest.lines().next() {
        match line.split_once('=') {
            Some((name, _)) if !name.starts_with(['#', ';']) => {
                let mut characters = rest[name.len() + 1..].chars();
                variables.insert(name.trim_end().to_owned(), value(&mut characters));
                rest = characters.as_str().trim_start();
            }
            _ => rest = rest[line.len()..].trim_start(),
        }
    }
    variables
}

/// Reads any number of quoted parts, and then the rest of the line, in which quotes are ordinary characters.
fn value(characters: &mut Chars<'_>) -> String {
    let mut quoted = String::new();
    let mut rest = String::new();
    let mut quote = None;

    while let Some(character) = characters.next() {
        match (quote, character) {
            (None, '\n') => break,
            (None, ' ' | '\t') if rest.is_empty() => {}
            (None, '"' | '\'') if rest.is_empty() => quote = Some(character),
            (None, '\\') => rest.extend(characters.next().filter(|escaped| *escaped != '\n')),
            (None, _) => rest.push(character),
            (Some(open), _) if open == character => quote = None,
            (Some('"'), '\\') => match characters.next() {
                Some('\n') | None => {}
                Some(escaped @ ('"' | '\\' | '`' | '$')) => quoted.push(escaped),
                Some(other) => quoted.extend(['\\', other]),
            },
            (Some(_), _) => quoted.push(character),
        }
    }
    quoted + rest.trim_end()
}

/// Splits a command or the value of `Environment` at spaces outside quotes.
pub fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.get_or_insert_default().extend(characters.next()),
            _ if quote == Some(character) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ if quote.is_none() && character.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_those_that_systemd_passes_on() {
        for (line, expected) in [
            ("A = one two ", "one two"),
            ("A=b#c$d # e", "b#c$d # e"),
            (r#"A=" x\"y\z ""#, r#" x"y\z "#),
            (r"A='a\b'", r"a\b"),
            (r#"A='it'"'"'s'"#, "it's"),
            ("A=it's\\\n,more", "it's,more"),
            ("A=\"--a=1\n--b=2\"", "--a=1\n--b=2"),
            ("A=", ""),
        ] {
            for line_end in ["\n", "\r\n", "\r"] {
                let text = format!("# it's C=no\nskipped\n{line}\n\nB=last").replace('\n', line_end);
                assert_eq!(Vec::from_iter(variables(&text).into_values()), [expected, "last"], "{text}");
            }
        }
    }
}
