//! The spellings of flags that Go's parsers accept and clap does not. Kubernetes' programs use the library pflag, and etcd
//! uses Go's package `flag`.

use std::any::TypeId;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Command};
use ipnet::IpNet;

/// The programs that use Go's package `flag`, where one dash is as good as two.
const PLAIN_FLAG_PROGRAMS: [&str; 2] = ["etcd", "flannel"];

/// Lets a component's booleans take Go's values, on the command line and in variables.
pub fn extend_command(command: Command) -> Command {
    command.mut_args(|flag| match flag.get_action() {
        ArgAction::SetTrue => switch_with_value(flag),
        _ if has_type::<bool>(&flag) => flag.value_parser(BoolishValueParser::new()),
        _ => flag,
    })
}

/// Lets a switch be written as `--name=false` too.
pub fn switch_with_value(flag: Arg) -> Arg {
    flag.action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .value_name("BOOL")
        .default_value("false")
        .hide_default_value(true)
        .hide_possible_values(true)
        .default_missing_value("true")
        .value_parser(BoolishValueParser::new())
}

/// Replaces the underscores in the name of `NAME` or `NAME=VALUE`.
pub fn with_dashes(word: &str) -> String {
    let (name, rest) = word.split_at(word.find('=').unwrap_or(word.len()));
    name.replace('_', "-") + rest
}

/// Rewrites a component's arguments into clap's spelling. Unknown words stay, for clap to refuse. `command` must be built.
pub fn normalize(command: &Command, words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut words = words.into_iter().peekable();
    let mut normal = Vec::new();

    while let Some(word) = words.next_if(|word| word != "--" && command.find_subcommand(word).is_none()) {
        let Some((flag, mut value)) = word.to_str().and_then(|word| split(command, word)) else {
            normal.push(word);
            continue;
        };

        // Go takes the next word for the value, even if it begins with a dash.
        if value.is_none() && needs_value(flag) {
            value = words.next_if(|next| next.to_str().is_some()).and_then(|next| next.into_string().ok());
        }
        match value {
            Some(value) => set(&mut normal, command.get_name(), flag, &value),
            None => normal.push(format!("--{}", flag.get_long().unwrap_or_default()).into()),
        }
    }

    normal.extend(words);
    normal
}

/// Whether a word is a flag that would take the next word for its value.
pub fn lacks_value(command: &Command, word: &str) -> bool {
    split(command, word).is_some_and(|(flag, value)| value.is_none() && needs_value(flag))
}

/// The flag that a word names, and the value within the word.
fn split<'a>(command: &'a Command, word: &str) -> Option<(&'a Arg, Option<String>)> {
    let rest = word.strip_prefix('-')?;
    let long = match rest.strip_prefix('-') {
        Some(long) => with_dashes(long),
        None if PLAIN_FLAG_PROGRAMS.contains(&command.get_name()) => rest.to_owned(),
        // The only short flag with a value: `-v 2`, `-v=2` or `-v2`.
        None => match rest.strip_prefix('v')? {
            "" => "v".to_owned(),
            level => format!("v={}", level.trim_start_matches('=').parse::<u32>().ok()?),
        },
    };

    let (name, value) =
        long.split_once('=').map_or((long.as_str(), None), |(name, value)| (name, Some(value)));
    let has_name = |flag: &&Arg| {
        flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|all| all.contains(&name))
    };
    Some((command.get_arguments().find(has_name)?, value.map(str::to_owned)))
}

fn set(words: &mut Vec<OsString>, program: &str, flag: &Arg, value: &str) {
    let name = flag.get_long().unwrap_or_default();
    let prefix = format!("--{name}=");
    let is_list = flag.get_value_delimiter().is_some();

    if value.is_empty() && is_unset_if_empty(program, flag) {
        // An empty list or address changes nothing.
        if !is_list && matches!(flag.get_action(), ArgAction::Set) && !has_type::<IpAddr>(flag) {
            words.retain(|word| !word.as_encoded_bytes().starts_with(prefix.as_bytes()));
        }
        return;
    }

    let value = if is_list {
        value.split(',').map(|item| list_item(flag, item)).collect::<Vec<_>>().join(",")
    } else {
        integer(value)
            .filter(|_| is_integer(flag))
            .map_or_else(|| value.to_owned(), |number| number.to_string())
    };
    words.push(format!("{prefix}{value}").into());
}

/// Whether `--name=` means the same as leaving the flag out.
fn is_unset_if_empty(program: &str, flag: &Arg) -> bool {
    match flag.get_long().unwrap_or_default() {
        // Without the second, everybody would be allowed everything: an unset shell variable must not cause that.
        "resolv-conf" | "authorization-mode" => false,
        "master" | "tls-min-version" | "storage-backend" => true,
        // The kubelet's empty texts override its configuration file.
        _ if has_type::<String>(flag) => {
            program != "kubelet" && needs_value(flag) && flag.get_default_values().is_empty()
        }
        _ => has_type::<PathBuf>(flag) || has_type::<IpAddr>(flag) || has_type::<IpNet>(flag),
    }
}

/// Items may be quoted as in CSV, and addresses may have spaces around them.
fn list_item<'a>(flag: &Arg, item: &'a str) -> &'a str {
    let item = if has_type::<String>(flag) { item } else { item.trim() };
    item.strip_prefix('"').and_then(|item| item.strip_suffix('"')).unwrap_or(item)
}

/// Reads an integer as it is written in Go's source, except that `010` is ten, on which command lines for Isopod rely.
fn integer(text: &str) -> Option<i128> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    if digits.contains(['+', '-']) || digits.split('_').any(str::is_empty) {
        return None;
    }

    let digits = digits.replace('_', "");
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ => (10, digits.as_str()),
    };
    let magnitude = i128::from_str_radix(digits, radix).ok()?;
    Some(if text.starts_with('-') { -magnitude } else { magnitude })
}

fn needs_value(flag: &Arg) -> bool {
    flag.get_num_args().is_some_and(|count| count.min_values() > 0)
}

fn has_type<T: 'static>(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<T>()
}

fn is_integer(flag: &Arg) -> bool {
    let types: [fn(&Arg) -> bool; 7] = [
        has_type::<u8>,
        has_type::<u16>,
        has_type::<u32>,
        has_type::<u64>,
        has_type::<usize>,
        has_type::<i32>,
        has_type::<i64>,
    ];
    types.iter().any(|has| has(flag))
}
