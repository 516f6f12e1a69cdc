//! Reads a unit of systemd from its files, which, unlike `systemctl show`, keep the boundaries between arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use cluster_settings::formats::systemd::{self, words};

use crate::files;

/// The highest precedence first.
const DIRECTORIES: [&str; 5] = [
    "etc/systemd/system",
    "run/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];

#[derive(Debug, Default)]
pub struct Unit {
    pub name: String,
    /// The program and its arguments. Empty if the unit has no files.
    pub command: Vec<String>,
    pub environment: BTreeMap<String, String>,
}

/// The services whose names begin with `prefix`.
pub fn names(root: &Path, prefix: &str) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for directory in DIRECTORIES {
        names.extend(files::entries(&root.join(directory))?.iter().map(|path| files::name(path)));
    }
    names.retain(|name| name.starts_with(prefix) && name.ends_with(".service"));
    Ok(names)
}

pub fn read(root: &Path, name: &str) -> Result<Unit> {
    let mut command = Vec::new();
    let mut environment = BTreeMap::new();
    let mut environment_files = Vec::new();
    let mut user = String::new();
    for file in unit_files(root, name)? {
        for (key, value) in assignments(&files::read_text(&file)?) {
            let parts = value.split("%%").map(|part| part.replace("%N", name.trim_end_matches(".service")));
            let value = parts.map(|part| part.replace("%n", name)).collect::<Vec<_>>().join("%");
            match key.as_str() {
                "ExecStart" => command = words(&value),
                "Environment" if value.is_empty() => environment.clear(),
                "Environment" => environment.extend(words(&value).iter().flat_map(|word| assignments(word))),
                "EnvironmentFile" if value.is_empty() => environment_files.clear(),
                "EnvironmentFile" => environment_files.push(root.join(value.trim_start_matches(['-', '/']))),
                "User" => user = value,
                _ => {}
            }
        }
    }

    for file in environment_files {
        environment.extend(read_environment(&file)?);
    }
    // systemd sets this variable only for a unit that names its user.
    if user == "root" || user == "0" {
        environment.entry("HOME".into()).or_insert_with(|| "/root".into());
    }

    let command = command.iter().flat_map(|word| expand(word, &environment)).collect();
    Ok(Unit { name: name.to_owned(), command, environment })
}

pub fn read_environment(file: &Path) -> Result<BTreeMap<String, String>> {
    Ok(systemd::variables(&files::read_text(file)?))
}

/// The unit's file, and then its drop-ins in the order of their names.
fn unit_files(root: &Path, name: &str) -> Result<Vec<PathBuf>> {
    let directories = DIRECTORIES.map(|directory| root.join(directory));
    let main = directories.iter().map(|directory| directory.join(name)).find(|path| path.exists());

    let mut drop_ins = BTreeMap::new();
    for directory in directories.iter().rev() {
        let entries = files::entries(&directory.join(format!("{name}.d")))?;
        drop_ins.extend(entries.into_iter().map(|path| (files::name(&path), path)));
    }
    drop_ins.retain(|name, _| name.ends_with(".conf"));
    Ok(main.into_iter().chain(drop_ins.into_values()).collect())
}

fn assignments(text: &str) -> Vec<(String, String)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let joined = lines.flat_map(|line| [line, "\n"]).collect::<String>().replace("\\\n", " ");
    let pairs = joined.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect()
}

/// `$NAME` as a word of its own becomes any number of words. `${NAME}` stays within its word.
fn expand(word: &str, environment: &BTreeMap<String, String>) -> Vec<String> {
    let value = |name: &str| environment.get(name).map_or("", String::as_str);
    if let Some(name) = word.strip_prefix('$').filter(|name| !name.starts_with(['{', '$'])) {
        return words(value(name));
    }

    let substitute = |mut rest: &str| {
        let mut expanded = String::new();
        while let Some((before, inside)) = rest.split_once("${")
            && let Some((name, after)) = inside.split_once('}')
        {
            expanded.extend([before, value(name)]);
            rest = after;
        }
        expanded + rest
    };
    vec![word.split("$$").map(substitute).collect::<Vec<_>>().join("$")]
}
