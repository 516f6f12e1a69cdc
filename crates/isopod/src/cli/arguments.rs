//! Adds the shared flags to the commands, and collects those that a command line sets.

use std::ffi::OsString;

use anyhow::Result;
use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, Subcommand};

use super::components::Component;
use crate::settings::catalogue::{self, equip, flags_of, server_flags};
use crate::settings::{AgentFlags, Flags, LogFlags, Reader, Selectors, k3s};

/// Commands that accept all flags of a server, so that scripts can repeat those of `up`.
pub const WITH_SERVER_FLAGS: [&str; 8] =
    ["down", "status", "images", "snapshot", "backup", "update", "volume", "config"];
/// Commands whose own flags have variables.
const WITH_VARIABLES: [&str; 4] = ["down", "kubeconfig", "logs", "log-level"];

/// `None` for a command that has nothing to do with an installation.
pub fn reader(command: &str) -> Option<Reader> {
    match command {
        "up" | "server" | "config" | "adopt" => Some(Reader::Server),
        "agent" => Some(Reader::Agent),
        "cluster" | "keeper" | "await-tie" | "hold-session" | "envtest" | "manual" | "version"
        | "completions" => None,
        _ if Component::has_subcommand(command) => None,
        _ => Some(Reader::Command),
    }
}

fn shared_flags(command: &str) -> Vec<Arg> {
    match command {
        "up" | "server" | "config" => server_flags(),
        "agent" => flags_of::<AgentFlags>(),
        "adopt" => selectors(&["data-dir", "run-dir"]),
        // These programs have flags named --kubeconfig and --context themselves.
        "kubectl" | "ctr" | "crictl" => {
            selectors(&["name", "data-dir", "run-dir", "write-kubeconfig", "config"])
        }
        _ if WITH_SERVER_FLAGS.contains(&command) => [server_flags(), remote_selectors()].concat(),
        _ if reader(command).is_some() => flags_of::<Selectors>(),
        _ => Vec::new(),
    }
}

fn selectors(names: &[&str]) -> Vec<Arg> {
    let mut flags = flags_of::<Selectors>();
    flags.retain(|flag| flag.get_long().is_some_and(|name| names.contains(&name)));
    flags
}

fn remote_selectors() -> Vec<Arg> {
    selectors(&["kubeconfig", "context"])
}

/// Adds the shared flags to the commands that `is_wanted` chooses.
pub fn extend_command(definition: Command, is_wanted: &dyn Fn(&Command) -> bool) -> Command {
    let definition = definition.mut_subcommands(|mut command| {
        if !is_wanted(&command) {
            return command;
        }
        if WITH_VARIABLES.contains(&command.get_name()) {
            command = command.mut_args(equip);
        }

        // A file may supply what is required, so that is checked once all sources are merged.
        let flags = shared_flags(command.get_name()).into_iter();
        command
            .args(flags.map(|flag| flag.required(false).requires(Resettable::<clap::Id>::Reset).global(true)))
    });

    definition.mut_subcommand("server", |server| {
        server.mut_subcommands(
            |verb| if verb.get_name() == "rejoin" { verb } else { verb.args(remote_selectors()) },
        )
    })
}

/// The shared flags that are written on the command line.
pub fn written(matches: &ArgMatches) -> Result<Flags> {
    let shared = [
        shared_flags(matches.subcommand_name().unwrap_or_default()),
        remote_selectors(),
        flags_of::<LogFlags>(),
    ];
    let mut innermost = matches;
    while let Some((_, inner)) = innermost.subcommand() {
        innermost = inner;
    }

    let mut flags = Flags::new();
    for flag in shared.iter().flatten() {
        let id = flag.get_id().as_str();
        if let Ok(Some(values)) = innermost.try_get_raw(id)
            && innermost.value_source(id) == Some(ValueSource::CommandLine)
        {
            flags.extend([catalogue::entry(flag, values)?]);
        }
    }
    Ok(flags)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::definition;
    use crate::settings::pairs;

    #[test]
    fn shared_flags_are_found_wherever_they_stand() {
        let mut definition = definition();
        for (line, want) in [
            ("images --run-dir /r import a.tar", "run-dir=/r"),
            ("images import a.tar --run-dir=/r", "run-dir=/r"),
            ("token --name blue rotate --token present", "name=blue"),
            ("certificates check --kubeconfig /k", "kubeconfig=/k"),
            ("secrets-encrypt status --name=blue", "name=blue"),
            ("compose --context work ps", "context=work"),
            ("server --name blue remove b --context work", "name=blue context=work"),
            (
                "server --node-name rejoin --disable-agent rejoin --server a",
                "node-name=rejoin disable-agent=true server=a",
            ),
            ("--log-level debug up --disable-agent=false", "log-level=debug disable-agent=false"),
            ("up --acme-directory d", "acme-directory=d"),
            ("agent", ""),
            ("kubectl --name blue logs p -c main --context work", "name=blue"),
        ] {
            let matches = definition.try_get_matches_from_mut(["isopod"].into_iter().chain(line.split(' ')));
            assert_eq!(written(&matches.unwrap()).unwrap(), pairs(want), "{line}");
        }
    }

    #[test]
    fn a_command_line_gets_the_answer_of_the_whole_definition_from_its_own_part() {
        for line in [
            "--help",
            "help backup create",
            "etcd-snapshot save -h",
            "--data-dir /d status",
            "stats",
            "server",
        ] {
            let line: Vec<OsString> = ["isopod"].into_iter().chain(line.split(' ')).map(Into::into).collect();
            let answer = |mut definition: Command| {
                definition.build();
                let matches = crate::cli::match_line(&mut definition, line.clone());
                matches
                    .map(|matches| catalogue::flag_values(&definition, &matches))
                    .map_err(|error| error.to_string())
            };

            assert_eq!(answer(crate::cli::definition_for(&line)), answer(definition()), "{line:?}");
        }
    }

    #[test]
    fn no_file_or_variable_makes_down_purge_or_kill() {
        let definition = definition();
        for name in ["purge", "force", "yes"] {
            let mut flags = definition.find_subcommand("down").unwrap().get_arguments();
            assert_eq!(flags.find(|flag| flag.get_long() == Some(name)).unwrap().get_env(), None);
            assert_eq!(catalogue::Catalogue::new().normalize(name, &[]), None);
        }
    }

    #[test]
    fn a_flag_of_k3s_is_refused_with_its_counterpart() {
        for (flag, want) in [
            ("--disable-kube-proxy", "use --disable kube-proxy"),
            ("--pause-image=a", "use --pod-infra-container-image"),
            ("--no-such", "unexpected argument '--no-such'"),
        ] {
            let error = definition().try_get_matches_from(["isopod", "server", flag]).unwrap_err();
            let text = with_counterpart(error).to_string();
            assert!(text.contains(want), "{text}");
        }
    }
}
