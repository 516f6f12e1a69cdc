//! Fills in flags missing from the command line: from environment variables, configuration files, the flags of
//! earlier calls of `up`, and the immutable settings of the first start.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::builder::{PathBufValueParser, StringValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, ArgMatches, Command};
use data_dir::Marker;

use crate::settings::configuration::{self, Setting};
use crate::settings::{ENCRYPTION_FLAG, go_flags, k3s};

/// Commands that select a cluster with the same flags, and therefore share the configuration.
const CONFIGURED: &[&str] = &[
    "up",
    "down",
    "server",
    "status",
    "images",
    "snapshot",
    "backup",
    "volume",
    "config",
    "agent",
    "kubeconfig",
    "kubectl",
    "ctr",
    "crictl",
    "logs",
    "log-level",
    "report",
    "token",
    "certificates",
    "secrets-encrypt",
];
/// Commands that may target another user's cluster. They ignore a configuration they have no permission to read.
const CLIENT_COMMANDS: &[&str] = &[
    "status",
    "kubeconfig",
    "kubectl",
    "ctr",
    "crictl",
    "logs",
    "log-level",
    "token",
    "certificates",
    "secrets-encrypt",
];

/// Flags that destroy something or skip a question. No variable or file may set them.
const DELIBERATE: &[&str] = &["purge", "force", "yes", "reset"];

/// The default ranges of a cluster without IPv4.
const IPV6_RANGES: [(&str, &str); 2] =
    [("cluster-cidr", "fd00:10:244::/56"), ("service-cidr", "fd00:10:96::/112")];

pub const CONFIG: &str = "/etc/isopod/config.yaml";

/// Adds environment variables, Go-style booleans and absolute path resolution to the flags of configured commands.
pub fn extend_command(mut definition: Command) -> Command {
    let names: Vec<String> = definition.get_subcommands().map(|c| c.get_name().to_owned()).collect();
    for name in names.iter().filter(|name| CONFIGURED.contains(&name.as_str())) {
        definition = definition.mut_subcommand(name, |command| command.mut_args(equip_flag));
    }
    definition
}

fn equip_flag(mut flag: Arg) -> Arg {
    let Some(name) = flag.get_long().map(str::to_owned) else { return flag };
    if matches!(name.as_str(), "help" | "version") || DELIBERATE.contains(&name.as_str()) {
        return flag;
    }
    if flag.get_env().is_none() {
        // Leaks a few hundred bytes, once per process.
        let variable: &'static str = Box::leak(variable(&name).into_boxed_str());
        flag = flag.env(variable).hide_env(true);
    }
    if flag.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>() {
        flag = flag.value_parser(PathBufValueParser::new().try_map(absolute));
    }
    if name.ends_with("-arg") && flag.get_value_parser().type_id() == std::any::TypeId::of::<String>() {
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

/// Inserts the settings from configuration files and the cluster's first start after the subcommand. Precedence,
/// highest first: command line, environment, configuration, earlier calls of `up`, first start.
pub fn complete(definition: &Command, arguments: Vec<OsString>) -> Result<Vec<OsString>> {
    let Some((at, command)) = command_of(definition, &arguments) else { return Ok(arguments) };
    if !CONFIGURED.contains(&command.get_name()) {
        return Ok(arguments);
    }
    let settings = match read_configuration(command, &arguments[at + 1..]) {
        Ok(settings) => settings,
        // A broken configuration may be the reason for the report, which lists it.
        Err(_) if command.get_name() == "report" => Vec::new(),
        Err(error) if CLIENT_COMMANDS.contains(&command.get_name()) && is_denied(&error) => Vec::new(),
        Err(error) => return Err(error),
    };
    for setting in &settings {
        if !is_known(definition, &setting.flag) {
            let hint = k3s::counterpart(&setting.flag).map(|hint| format!(". {hint}")).unwrap_or_default();
            eprintln!("isopod: {}: unknown flag {}, skipping it{hint}", setting.file.display(), setting.flag);
        }
    }
    let written = arguments.len();
    let mut arguments = insert(definition, command, arguments, at, &settings);
    if let Some(name) = value(definition, &arguments, "name") {
        let setting = |flag: &str, value: String| Setting {
            flag: flag.into(),
            values: vec![value],
            file: PathBuf::new(),
        };
        let directories = [
            setting("data-dir", format!("{}-{name}", crate::settings::DATA_DIR)),
            setting("run-dir", format!("{}-{name}", crate::settings::RUN_DIR)),
            setting("write-kubeconfig", format!("/etc/isopod/{name}.yaml")),
        ];
        arguments = insert(definition, command, arguments, at, &directories);
    }
    if command.get_name() != "agent"
        && let Some(data_dir) = value(definition, &arguments, "data_dir")
    {
        let has_config = value(definition, &arguments, "config").is_some();
        let saved = match remembered(Path::new(&data_dir), has_config) {
            Err(_) if command.get_name() == "report" => Default::default(),
            saved => saved?,
        };
        for settings in saved {
            arguments = insert(definition, command, arguments, at, &settings);
        }
    }
    if matches!(command.get_name(), "up" | "server" | "config")
        && let Some(data_dir) = value(definition, &arguments, "data_dir")
        && let Ok(Some(marker)) = Marker::read(Path::new(&data_dir))
    {
        // The secrets of a cluster that was joined or restored can be read only with its configuration.
        if let Some(file) = marker.flags.get(ENCRYPTION_FLAG) {
            let mut inserted = at + 1..at + 1 + arguments.len() - written;
            let asks = |word: &OsString| word.to_string_lossy().starts_with("--secrets-encryption=");
            if let Some(place) = inserted.find(|place| asks(&arguments[*place])) {
                arguments.remove(place);
                eprintln!(
                    "isopod: the setting secrets-encryption is not used: this cluster's secrets are encrypted as {file} says"
                );
            }
        }
        let fixed = marker.flags.into_iter().map(|(flag, value)| Setting {
            flag,
            values: vec![value],
            file: PathBuf::new(),
        });
        arguments = insert(definition, command, arguments, at, &fixed.collect::<Vec<_>>());
    }
    if matches!(command.get_name(), "up" | "server" | "config")
        && is_new_ipv6_cluster(definition, command, &arguments)
    {
        let ranges = IPV6_RANGES.map(|(flag, range)| Setting {
            flag: flag.into(),
            values: vec![range.into()],
            file: PathBuf::new(),
        });
        arguments = insert(definition, command, arguments, at, &ranges);
    }
    Ok(arguments)
}

/// Whether the cluster is yet to be created, and its flags, or else its machine, have nothing but IPv6.
fn is_new_ipv6_cluster(definition: &Command, command: &Command, arguments: &[OsString]) -> bool {
    let Ok(matches) = definition.clone().ignore_errors(true).try_get_matches_from(arguments) else {
        return false;
    };
    let Some((_, matches)) = matches.subcommand() else { return false };
    let values = |id: &str| matches.try_get_raw(id).ok().flatten().into_iter().flatten();
    if values("nodes").next().is_some()
        || values("data_dir").any(|path| membership::life::has_cluster(Path::new(path)))
    {
        return false;
    }

    let deciding = ["cluster-cidr", "service-cidr", "node-ip", "advertise-address"];
    let flags = deciding.iter().filter_map(|name| find(definition, command, name));
    let addresses: Vec<_> = flags
        .filter(|flag| given(flag, &arguments[1..]))
        .flat_map(|flag| values(flag.get_id().as_str()))
        .collect();
    match addresses.is_empty() {
        true => machine::is_ipv6_only(),
        false => addresses.iter().all(|address| address.to_string_lossy().contains(':')),
    }
}

/// What earlier calls of `up` were given: the settings of their `--config`, unless another is named now, and their flags.
fn remembered(data_dir: &Path, has_config: bool) -> Result<[Vec<Setting>; 2]> {
    let file = data_dir.join(data_dir::UP_FLAGS);
    let saved = match configuration::read(&file, false) {
        // Only root may read them, and other users cannot start the cluster.
        Err(error) if is_denied(&error) || !data_dir.is_dir() => Vec::new(),
        saved => {
            saved.context("the flags that isopod up has saved are damaged; correct or delete the file")?
        }
    };
    let (config, flags): (Vec<_>, Vec<_>) = saved.into_iter().partition(|setting| setting.flag == "config");
    let configured = match config.first().and_then(|setting| setting.values.first()).filter(|_| !has_config) {
        Some(path) => configuration::read(Path::new(path), false)?,
        None => Vec::new(),
    };
    Ok([configured, flags])
}

/// A flag's value on a command line, parsed on a best-effort basis.
fn value(definition: &Command, arguments: &[OsString], id: &str) -> Option<String> {
    let matches = definition.clone().ignore_errors(true).try_get_matches_from(arguments).ok()?;
    let mut values = matches.subcommand()?.1.try_get_raw(id).ok()??;
    Some(values.next_back()?.to_string_lossy().into_owned())
}

/// The subcommand of a command line, and its position.
pub fn command_of<'a>(definition: &'a Command, arguments: &[OsString]) -> Option<(usize, &'a Command)> {
    let mut words = arguments.iter().enumerate().skip(1);
    while let Some((at, word)) = words.next() {
        match word.to_str()? {
            "--log-level" => {
                words.next();
            }
            word if word.starts_with('-') => {}
            word => return Some((at, definition.find_subcommand(word)?)),
        }
    }
    None
}

fn read_configuration(command: &Command, flags: &[OsString]) -> Result<Vec<Setting>> {
    // After `isopod kubectl`, it names a container.
    let has_short = command.get_arguments().any(|flag| flag.get_short() == Some('c'));
    let mut words = flags.iter().filter_map(|word| word.to_str());
    let mut named = None;
    while let Some(word) = words.next() {
        match word {
            "--" => break,
            "--config" => named = words.next().map(PathBuf::from),
            "-c" if has_short => named = words.next().map(PathBuf::from),
            word => named = word.strip_prefix("--config=").map(PathBuf::from).or(named),
        }
    }
    let named = named.or_else(|| std::env::var_os("ISOPOD_CONFIG_FILE").map(PathBuf::from));
    configuration::read(named.as_deref().unwrap_or(Path::new(CONFIG)), named.is_some())
}

fn is_denied(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    kind == Some(std::io::ErrorKind::PermissionDenied)
}

/// A flag's name and aliases.
fn names(flag: &Arg) -> impl Iterator<Item = &str> {
    flag.get_long().into_iter().chain(flag.get_all_aliases().into_iter().flatten())
}

fn find<'a>(definition: &'a Command, command: &'a Command, name: &str) -> Option<&'a Arg> {
    let global = definition.get_arguments().filter(|flag| flag.is_global_set());
    command.get_arguments().chain(global).find(|flag| names(flag).any(|known| known == name))
}

/// Whether any command that reads the configuration has the flag.
fn is_known(definition: &Command, name: &str) -> bool {
    CONFIGURED
        .iter()
        .filter_map(|c| definition.find_subcommand(c))
        .any(|c| find(definition, c, name).is_some())
}

fn insert(
    definition: &Command,
    command: &Command,
    mut arguments: Vec<OsString>,
    at: usize,
    settings: &[Setting],
) -> Vec<OsString> {
    let mut new = Vec::new();
    for setting in settings {
        let Some(flag) = find(definition, command, &setting.flag) else { continue };
        let other =
            configuration::alternative(&setting.flag).and_then(|name| find(definition, command, name));
        let is_set = given(flag, &arguments[1..]) || other.is_some_and(|other| given(other, &arguments[1..]));
        if is_set || DELIBERATE.contains(&setting.flag.as_str()) {
            continue;
        }
        new.extend(setting.values.iter().map(|value| OsString::from(format!("--{}={value}", setting.flag))));
    }
    arguments.splice(at + 1..at + 1, new);
    arguments
}

/// Whether the user set a flag, on the command line or by its variable.
fn given(flag: &Arg, arguments: &[OsString]) -> bool {
    let on_the_line = arguments.iter().take_while(|word| *word != "--").any(|word| {
        let word = word.to_str().and_then(|word| word.strip_prefix("--")).unwrap_or_default();
        let name = word.split_once('=').map_or(word, |(name, _)| name);
        names(flag).any(|known| known == name)
    });
    on_the_line || flag.get_env().is_some_and(|variable| std::env::var_os(variable).is_some())
}

/// The flags that the user set, and their values as `matches` has them.
pub fn all_given(
    definition: &Command,
    arguments: &[OsString],
    matches: &ArgMatches,
) -> BTreeMap<String, Vec<String>> {
    let mut all = BTreeMap::new();
    let (Some((_, command)), Some((_, matches))) = (command_of(definition, arguments), matches.subcommand())
    else {
        return all;
    };
    for flag in command.get_arguments().filter(|flag| given(flag, &arguments[1..])) {
        let Some(name) = flag.get_long() else { continue };
        let raw = matches.try_get_raw(flag.get_id().as_str()).ok().flatten().into_iter().flatten();
        let is_path = flag.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>();
        let value = |text: &std::ffi::OsStr| match absolute(text.into()) {
            Ok(path) if is_path => path.to_string_lossy().into_owned(),
            _ if name.ends_with("-arg") => with_absolute_path(&text.to_string_lossy()),
            _ => text.to_string_lossy().into_owned(),
        };
        all.insert(name.to_owned(), raw.map(value).collect());
    }
    all
}

/// The arguments after the subcommand.
pub fn after_command(definition: &Command, arguments: &[OsString]) -> Vec<OsString> {
    command_of(definition, arguments).map_or_else(Vec::new, |(at, _)| arguments[at + 1..].to_vec())
}

/// Adds Isopod's counterpart to the error about a flag of k3s, in place of clap's guess at a misspelling.
pub fn with_counterpart(mut error: clap::Error) -> clap::Error {
    if error.kind() == clap::error::ErrorKind::UnknownArgument
        && let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg)
        && let Some(hint) = k3s::counterpart(flag.trim_start_matches('-'))
    {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }
    error
}

/// Explains a clap error that the configuration caused, pointing to its source.
pub fn explain(error: clap::Error) -> anyhow::Error {
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text).lines().next().unwrap_or_default().to_owned();
    anyhow::anyhow!(text)
        .context("invalid flag in a configuration file or among the flags saved at the cluster's first start")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete_line(config: &str, line: &[&str]) -> Result<Vec<String>> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, config).unwrap();
        let definition = crate::cli::definition();
        let mut words: Vec<OsString> = line.iter().map(OsString::from).collect();
        words.extend(["--config".into(), path.into_os_string()]);
        let length = words.len();
        let mut completed = complete(&definition, words)?;
        completed.truncate(completed.len() - 2);
        assert!(completed.len() + 2 >= length);
        Ok(completed.into_iter().map(|word| word.into_string().unwrap()).collect())
    }

    #[test]
    fn the_command_line_overrides_the_configuration() {
        let config = "node-name: from-file\ntls-san: [a, b]\ndisable-agent: true\ndata-dir: /nonexistent\nlog-level: debug\nno-such: 1\n";
        let line = complete_line(config, &["isopod", "up", "--node-name", "mine"]).unwrap();
        assert_eq!(
            (line[..2].join(" "), line[line.len() - 2..].join(" ")),
            ("isopod up".into(), "--node-name mine".into())
        );
        let mut added = line[2..line.len() - 2].to_vec();
        added.sort();
        let want = [
            "--data-dir=/nonexistent",
            "--disable-agent=true",
            "--log-level=debug",
            "--tls-san=a",
            "--tls-san=b",
        ];
        assert_eq!(added, want);
        assert_eq!(complete_line(config, &["isopod", "etcd"]).unwrap(), ["isopod", "etcd"]);
    }

    #[test]
    fn a_flag_of_k3s_is_refused_with_its_counterpart() {
        for (flag, want) in [
            ("--disable-kube-proxy", "use --disable kube-proxy"),
            ("--pause-image=a", "use --pod-infra-container-image"),
            ("--no-such", "unexpected argument '--no-such'"),
        ] {
            let error =
                crate::cli::definition().try_get_matches_from(["isopod", "server", flag]).unwrap_err();
            let text = with_counterpart(error).to_string();
            assert!(text.contains(want), "{text}");
        }
    }

    #[test]
    fn a_named_cluster_gets_its_own_directories() {
        let line = complete_line("", &["isopod", "status", "--name=blue", "--run-dir=/r"]).unwrap();
        for word in ["--data-dir=/var/lib/isopod-blue", "--write-kubeconfig=/etc/isopod/blue.yaml"] {
            assert!(line.iter().any(|w| w == word), "{line:?}");
        }
        assert!(!line.iter().any(|w| w == "--run-dir=/run/isopod-blue"), "{line:?}");
    }

    #[test]
    fn commands_for_credentials_follow_the_name_of_a_cluster() {
        for [command, verb] in [["token", "rotate"], ["certificates", "check"], ["secrets-encrypt", "status"]]
        {
            let line = complete_line("", &["isopod", command, verb, "--name=blue"]).unwrap();
            assert!(line.iter().any(|word| word == "--data-dir=/var/lib/isopod-blue"), "{line:?}");
        }
    }

    #[test]
    fn immutable_flags_default_to_their_first_start_values() {
        let directory = tempfile::tempdir().unwrap();
        let fixed = BTreeMap::from([("service-cidr".to_owned(), "10.50.0.0/16".to_owned())]);
        data_dir::claim(directory.path(), &fixed).unwrap();
        let data_dir = format!("--data-dir={}", directory.path().display());
        let line = complete_line("", &["isopod", "server", &data_dir]).unwrap();
        assert!(line.iter().any(|word| word == "--service-cidr=10.50.0.0/16"), "{line:?}");
        let line =
            complete_line("", &["isopod", "server", &data_dir, "--service-cidr=10.60.0.0/16"]).unwrap();
        assert!(!line.iter().any(|word| word == "--service-cidr=10.50.0.0/16"), "{line:?}");
    }

    #[test]
    fn a_new_cluster_with_nothing_but_ipv6_gets_such_ranges() {
        for (flag, want) in [
            ("--node-ip=2001:db8::1", true),
            ("--cluster-cidr=fd01::/56", true),
            ("--node-ip=192.0.2.1,2001:db8::1", false),
        ] {
            let line = complete_line("", &["isopod", "up", "--data-dir=/nonexistent", flag]).unwrap();
            assert_eq!(line.iter().any(|word| word == "--service-cidr=fd00:10:96::/112"), want, "{line:?}");
        }
    }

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

    #[test]
    fn flags_of_an_earlier_up_count_unless_something_else_sets_them() {
        let directory = tempfile::tempdir().unwrap();
        let saved = [("node-name", "first"), ("tls-san", "old"), ("disable", "ingress")];
        let saved = saved.map(|(flag, value)| (flag.to_owned(), vec![value.to_owned()])).into();
        crate::host::unit::keep_flags(&directory.path().join(data_dir::UP_FLAGS), &saved).unwrap();
        let data_dir = format!("--data-dir={}", directory.path().display());
        let line = complete_line("tls-san: new", &["isopod", "up", &data_dir, "--disable=flannel"]).unwrap();
        assert_eq!(line[2..], ["--node-name=first", "--tls-san=new", &data_dir, "--disable=flannel"]);
    }

    #[test]
    fn no_file_makes_down_purge_or_kill() {
        let line =
            complete_line("purge: true\nforce: true\n", &["isopod", "down", "--data-dir=/nonexistent"]);
        assert_eq!(line.unwrap(), ["isopod", "down", "--data-dir=/nonexistent"]);
    }

    #[test]
    fn a_container_named_to_kubectl_is_no_configuration_file() {
        let line = ["isopod", "kubectl", "logs", "p", "-c", "no-such-file"].map(OsString::from);
        assert!(complete(&crate::cli::definition(), line.into()).is_ok());
    }

    #[test]
    fn a_token_file_replaces_a_configured_token_now_and_at_later_starts() {
        let line = ["isopod", "up", "--data-dir=/nonexistent", "--token-file=/new"];
        assert_eq!(complete_line("token: old", &line).unwrap(), line);

        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("up.yaml");
        for (flag, value) in [("token", "old"), ("token-file", "/new")] {
            crate::host::unit::keep_flags(&file, &[(flag.to_owned(), vec![value.to_owned()])].into())
                .unwrap();
        }
        let later = complete_line(&std::fs::read_to_string(file).unwrap(), &line[..3]).unwrap();
        assert_eq!(later[2..], ["--token-file=/new", "--data-dir=/nonexistent"]);
    }

    #[test]
    fn a_clusters_encryption_configuration_replaces_a_saved_secrets_encryption() {
        let directory = tempfile::tempdir().unwrap();
        let saved = [("secrets-encryption".to_owned(), vec!["true".to_owned()])].into();
        crate::host::unit::keep_flags(&directory.path().join("up.yaml"), &saved).unwrap();
        let data_dir = format!("--data-dir={}", directory.path().display());
        let added = |config: &str| complete_line(config, &["isopod", "up", &data_dir]).unwrap().remove(2);
        assert_eq!(added(""), "--secrets-encryption=true");
        data_dir::claim(directory.path(), &[(ENCRYPTION_FLAG.into(), "/e".into())].into()).unwrap();
        for config in ["", "secrets-encryption: true"] {
            let line = complete_line(config, &["isopod", "up", &data_dir]).unwrap();
            assert_eq!(line[2..], ["--encryption-provider-config=/e", &data_dir]);
        }
    }
}
