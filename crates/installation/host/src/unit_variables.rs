//! The variables that systemd gives to a unit, as systemd.exec(5) describes them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

pub type Variables = BTreeMap<String, String>;

/// Each source of a unit's variables, the weakest first: the unit itself, then its files. Empty without systemd.
pub fn read(unit: &str) -> Result<Vec<(PathBuf, Variables)>> {
    if !crate::unit::systemd_runs() {
        return Ok(Vec::new());
    }

    let output =
        Command::new("systemctl").args(["show", unit, "--property", "Environment,EnvironmentFiles"]).output();
    let output = output.context("run systemctl")?;
    ensure!(
        output.status.success(),
        "systemctl show {unit}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    sources(unit, &String::from_utf8_lossy(&output.stdout))
}

fn sources(unit: &str, properties: &str) -> Result<Vec<(PathBuf, Variables)>> {
    let mut sources = Vec::new();
    for (name, value) in properties.lines().filter_map(|line| line.split_once('=')) {
        if name == "Environment" {
            sources.insert(0, (unit.into(), parse(value, ' ')));
        } else if let Some((path, _)) = value.rsplit_once(" (ignore_errors=")
            && let Some(text) = pki::files::read(path.as_ref())?
        {
            sources.push((path.into(), parse(&text, '\n')));
        }
    }
    Ok(sources)
}

fn parse(text: &str, separator: char) -> Variables {
    let mut variables = Variables::new();
    let mut characters = text.chars().peekable();
    while let Some(&next) = characters.peek() {
        if next.is_whitespace() {
            characters.next();
        } else if matches!(next, '#' | ';') {
            characters.find(|character| *character == '\n');
        } else if let Some((name, value)) = unquoted(&mut characters, separator).split_once('=') {
            variables.insert(name.trim().to_owned(), value.trim().to_owned());
        }
    }
    variables
}

/// Reads one assignment. Quotes count only at its start, and at the start of its value.
fn unquoted(characters: &mut impl Iterator<Item = char>, separator: char) -> String {
    let mut text = String::new();
    let mut quote = None;
    while let Some(character) = characters.next() {
        let may_quote = || text.split_once('=').map_or(text.as_str(), |(_, value)| value).trim().is_empty();
        match (quote, character) {
            (None, _) if character == separator => break,
            (None, '"' | '\'') if may_quote() => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None | Some('"'), '\\') => match characters.next() {
                Some('\n') | None => {}
                Some(escaped) if quote.is_none() || "\"\\`$".contains(escaped) => text.push(escaped),
                Some(other) => text.extend(['\\', other]),
            },
            _ => text.push(character),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_from_the_unit_and_then_from_its_files() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# it's A=no\nA = one two\nB=\"x\\\"y\"\nC='a\\b'\nD=it's\\\n,more\n").unwrap();
        let properties = format!(
            "EnvironmentFiles={0} (ignore_errors=yes)\nEnvironmentFiles={0}.absent (ignore_errors=yes)\n\
             Environment=A=unit \"E=two words\"\n",
            file.path().display()
        );

        let variables =
            sources("a.service", &properties).unwrap().into_iter().flat_map(|(_, variables)| variables);
        assert_eq!(
            Vec::from_iter(variables.map(|(name, value)| format!("{name}={value}"))),
            ["A=unit", "E=two words", "A=one two", "B=x\"y", "C=a\\b", "D=it's,more"]
        );
    }
}
