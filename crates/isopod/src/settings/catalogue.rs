//! The flags that variables and files can set, and how their values become typed.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::builder::{PathBufValueParser, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command};
use host::go_flags;

use super::{AgentFlags, FlagValues, Flags, LogFlags, Selectors, ServerFlags};

/// Flags that destroy something or skip a question, or that keep a command from its work. No variable may set them.
const DELIBERATE: [&str; 7] = ["purge", "force", "yes", "reset", "dry-run", "output", "export"];
/// The flags of the catalogue that `isopod server` lacks.
pub const NOT_FOR_SERVERS: [&str; 3] = ["kubeconfig", "context", "discovery-token-ca-cert-hash"];

pub struct Catalogue(Vec<Arg>);

/// The flag that an unknown name most resembles.
pub struct Nearest<'a> {
    pub name: &'a str,
    pub variable: &'a OsStr,
    /// The letters to add, remove, replace or swap. Case does not count, nor does `_` for `-`.
    pub edits: usize,
}

impl Catalogue {
    pub fn new() -> Catalogue {
        let groups =
            [server_flags(), flags_of::<AgentFlags>(), flags_of::<Selectors>(), flags_of::<LogFlags>()];
        Catalogue(groups.into_iter().flatten().collect())
    }

    fn find(&self, name: &str) -> Option<&Arg> {
        let has_alias = |flag: &Arg| flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name));
        self.0.iter().find(|flag| flag.get_long() == Some(name) || has_alias(flag))
    }

    /// False for switches, for numbers, and if there is no such flag.
    pub fn takes_text(&self, name: &str) -> bool {
        let other_types = [
            TypeId::of::<bool>(),
            TypeId::of::<u8>(),
            TypeId::of::<u16>(),
            TypeId::of::<u32>(),
            TypeId::of::<u64>(),
            TypeId::of::<usize>(),
        ];
        self.find(name)
            .is_some_and(|flag| other_types.iter().all(|other| flag.get_value_parser().type_id() != *other))
    }

    /// The flag whose name takes the fewest edits to reach from `name`.
    pub fn nearest(&self, name: &str) -> Option<Nearest<'_>> {
        let name = name.to_lowercase().replace('_', "-");
        let spellings = self.0.iter().flat_map(|flag| {
            let spellings = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
            spellings.map(|spelling| Nearest {
                name: spelling,
                variable: flag.get_env().unwrap_or_default(),
                edits: strsim::osa_distance(&name, spelling),
            })
        });
        spellings.min_by_key(|nearest| nearest.edits)
    }

    /// The variables of all flags.
    pub fn variables(&self) -> impl Iterator<Item = &OsStr> {
        self.0.iter().filter_map(Arg::get_env)
    }

    /// A flag's main name, and its values with lists split and paths made absolute. `None` if there is no such flag.
    pub fn normalize(&self, name: &str, values: &[String]) -> Option<(String, Vec<String>)> {
        let flag = self.find(name)?;
        Some((
            flag.get_long()?.to_owned(),
            values.iter().flat_map(|value| normal_values(flag, value)).collect(),
        ))
    }

    /// The flags whose variables `lookup` finds.
    pub fn flags_of_variables(&self, lookup: impl Fn(&OsStr) -> Option<OsString>) -> Result<Flags> {
        let mut flags = Flags::new();
        for flag in &self.0 {
            if let Some(value) = flag.get_env().and_then(&lookup) {
                flags.extend([entry(flag, [value.as_os_str()])?]);
            }
        }
        Ok(flags)
    }
}

/// A flag's name and values, as [`Catalogue::normalize`] gives them.
pub fn entry<'a>(flag: &Arg, raw: impl IntoIterator<Item = &'a OsStr>) -> Result<(String, Vec<String>)> {
    let name = flag.get_long().unwrap_or_default();
    let mut values = Vec::new();
    for value in raw {
        let value = value.to_str().with_context(|| format!("the value of --{name} is not UTF-8"))?;
        values.extend(normal_values(flag, value));
    }
    Ok((name.to_owned(), values))
}

fn normal_values(flag: &Arg, text: &str) -> Vec<String> {
    let is_path = flag.get_value_parser().type_id() == TypeId::of::<PathBuf>();
    let normal = |value: &str| match absolute(value.into()) {
        // The value of --mount begins with a path.
        Ok(path) if is_path || (flag.get_long() == Some("mount") && value != "none") => {
            path.to_string_lossy().into_owned()
        }
        _ if flag.get_long().is_some_and(|name| name.ends_with("-arg")) => with_absolute_path(value),
        _ => value.to_owned(),
    };
    text.split(|character| Some(character) == flag.get_value_delimiter()).map(normal).collect()
}

/// The definitions of a server's flags.
pub fn server_flags() -> Vec<Arg> {
    flags_of::<ServerFlags>()
}

/// The definitions of the flags of `T`.
pub fn flags_of<T: Args>() -> Vec<Arg> {
    T::augment_args(Command::new("isopod")).get_arguments().cloned().map(equip).collect()
}

/// Checks and converts the values of the flags that `T` has. They are final, so no variable is read.
pub fn typed<'a, T: Args>(
    flags: impl Iterator<Item = (&'a str, &'a [String])>,
) -> Result<(T, FlagValues), clap::Error> {
    let parser = Command::new("isopod").no_binary_name(true).args_override_self(true);
    let parser = parser.override_usage("isopod COMMAND [OPTIONS]");
    let mut parser = T::augment_args(LogFlags::augment_args(parser)).mut_args(|flag| equip(flag).env(None));

    let mut words = Vec::new();
    for (name, values) in flags {
        let Some(flag) = parser.get_arguments().find(|flag| flag.get_long() == Some(name)) else { continue };
        match flag.get_value_delimiter() {
            Some(delimiter) => words.push(format!("--{name}={}", values.join(&delimiter.to_string()))),
            None => words.extend(values.iter().map(|value| format!("--{name}={value}"))),
        }
    }

    let matches = parser.try_get_matches_from_mut(words)?;
    Ok((T::from_arg_matches(&matches)?, flag_values(&parser, &matches)))
}

pub fn flag_values(definition: &clap::Command, matches: &ArgMatches) -> FlagValues {
    if let Some((name, inner)) = matches.subcommand()
        && let Some(definition) = definition.find_subcommand(name)
    {
        return flag_values(definition, inner);
    }
    let mut flag_values = FlagValues::new();
    for flag in definition.get_arguments() {
        let (Some(name), ArgAction::Set | ArgAction::Append | ArgAction::SetTrue) =
            (flag.get_long(), flag.get_action())
        else {
            continue;
        };
        let values: Vec<_> = matches.get_raw(flag.get_id().as_str()).into_iter().flatten().collect();
        if flag.is_hide_env_values_set() {
            // A secret must not be exposed with the flag values.
            continue;
        }
        let text = values.iter().map(|v| v.to_string_lossy()).collect::<Vec<_>>().join(",");
        let many = matches!(flag.get_action(), ArgAction::Append) || flag.get_value_delimiter().is_some();
        flag_values.insert(name.to_owned(), if many { format!("[{text}]") } else { text });
    }
    flag_values
}

/// Gives a flag its variable, Go's booleans, and absolute paths.
pub fn equip(mut flag: Arg) -> Arg {
    let Some(name) = flag.get_long().map(str::to_owned) else { return flag };
    if matches!(name.as_str(), "help" | "version") || DELIBERATE.contains(&name.as_str()) {
        return flag;
    }
    if flag.get_env().is_none() {
        // Leaks a few kilobytes while the process starts.
        let variable: &'static str = Box::leak(variable(&name).into_boxed_str());
        flag = flag.env(variable).hide_env(true);
    }
    if flag.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        flag = flag.value_parser(PathBufValueParser::new().try_map(absolute));
    }
    if name.ends_with("-arg") && flag.get_value_parser().type_id() == TypeId::of::<String>() {
        flag = flag.value_parser(StringValueParser::new().map(|word: String| with_absolute_path(&word)));
    }
    if matches!(flag.get_action(), ArgAction::SetTrue) {
        flag = go_flags::switch_with_value(flag);
    }
    flag
}

fn variable(flag: &str) -> String {
    match flag {
        "config" => "ISOPOD_CONFIG_FILE".to_owned(),
        flag => format!("ISOPOD_{}", flag.replace('-', "_").to_uppercase()),
    }
}

/// Resolves a path against the working directory; `-` is standard output.
fn absolute(path: PathBuf) -> std::io::Result<PathBuf> {
    if path == Path::new("-") { Ok(path) } else { std::path::absolute(path) }
}

/// Resolves the path in a component's `FLAG=VALUE`, which is read after the process has left its working directory.
fn with_absolute_path(word: &str) -> String {
    let names_path = |name: &str| {
        let endings =
            ["config", "-conf", "file", "-dir", "-path", "-certificate", "-client-key", "-authority"];
        let is_exception = ["runtime-config", "profile"].iter().any(|ending| name.ends_with(ending));
        endings.iter().any(|ending| name.ends_with(ending)) && !is_exception
    };

    let word = &go_flags::with_dashes(word);
    let path =
        word.split_once('=').filter(|(name, value)| names_path(name) && !["true", "false"].contains(value));
    let resolved =
        path.and_then(|(name, value)| Some(format!("{name}={}", absolute(value.into()).ok()?.display())));
    resolved.unwrap_or_else(|| word.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_in_the_flags_of_components_are_made_absolute() {
        let file = std::env::current_dir().unwrap().join("a.yaml");
        assert_eq!(with_absolute_path("config=a.yaml"), format!("config={}", file.display()));
        for word in
            ["runtime-config=api/all=true", "audit-log-path=-", "resolv-conf=", "max-pods=9", "config=/a"]
        {
            assert_eq!(with_absolute_path(word), word);
        }
    }

    #[test]
    fn path_flags_are_made_absolute() {
        let here = std::env::current_dir().unwrap();
        for (path, want) in [("data", here.join("data")), ("/data", "/data".into()), ("-", "-".into())] {
            assert_eq!(absolute(path.into()).unwrap(), want);
        }
    }
}
