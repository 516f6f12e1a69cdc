//! The variables that systemd gives to a unit, as systemd.exec(5) describes them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_settings::formats::systemd;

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
            let words = systemd::words(value);
            let pairs = words.iter().filter_map(|word| word.split_once('='));
            let variables: Variables =
                pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            sources.insert(0, (unit.into(), variables));
        } else if let Some((path, _)) = value.rsplit_once(" (ignore_errors=")
            && let Some(text) = pki::files::read(path.as_ref())?
        {
            sources.push((path.into(), systemd::variables(&text)));
        }
    }
    Ok(sources)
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
