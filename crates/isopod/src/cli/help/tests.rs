use clap::FromArgMatches as _;

use super::*;
use crate::cli::{Cli, definition, match_line};

fn built() -> Command {
    let mut definition = definition();
    definition.build();
    definition
}

/// What `isopod ARGUMENTS` prints.
fn help(arguments: &str) -> String {
    let line = ["isopod"].into_iter().chain(arguments.split(' ')).map(OsString::from);
    match_line(&mut built(), line.collect()).unwrap_err().to_string()
}

/// The commands below `parent` that the help shows, with names such as `backup restore`.
fn shown_commands(parent: &Command) -> Vec<(String, &Command)> {
    let mut shown = Vec::new();
    for command in parent.get_subcommands().filter(|c| !c.is_hide_set() && c.get_name() != "help") {
        let name = command.get_name();
        shown.push((name.to_owned(), command));
        shown.extend(shown_commands(command).into_iter().map(|(path, c)| (format!("{name} {path}"), c)));
    }
    shown
}

/// The words of an example that a shell would pass to `isopod`, with that name.
fn words(example: &str) -> Vec<OsString> {
    let words = example.trim_start_matches("sudo ").split(' ');
    words.take_while(|word| !["#", ">", "|"].contains(word)).map(OsString::from).collect()
}

#[test]
fn the_main_help_names_every_command_once() {
    let definition = definition();
    let shown = definition.get_subcommands().filter(|command| !command.is_hide_set());
    let mut commands: Vec<_> = shown.map(Command::get_name).collect();
    let groups = [DAILY, COMPONENTS].into_iter().chain(OCCASIONAL.map(|(_, names)| names));
    let mut named: Vec<_> = groups.flat_map(|names| names.split(' ')).collect();

    commands.sort();
    named.sort();
    assert_eq!(named, commands);
}

#[test]
fn the_main_help_fits_one_screen() {
    let text = help("--help");

    assert!(text.lines().count() <= 42, "{text}");
    assert!(text.lines().all(|line| line.len() <= 110), "{text}");
    assert!(list_commands(&definition()).lines().all(|line| line.len() <= 100), "{text}");
}

#[test]
fn every_shown_command_has_two_examples_and_its_usual_flags_exist() {
    let definition = built();
    let commands = shown_commands(&definition);

    let mut mistakes = Vec::new();
    for (path, command) in &commands {
        let Some(usage) = usages().find(|usage| usage.command == path) else {
            mistakes.push(format!("{path} has no paragraph"));
            continue;
        };

        let is_own = |example: &&str| example.contains(&format!("isopod {path} ")) && example.contains(" # ");
        if usage.examples.len() != 2 || !usage.examples.iter().all(is_own) {
            mistakes.push(format!("{path} needs two examples of its own"));
        }
        for name in usage.usual_flags {
            if !command.get_arguments().any(|flag| flag.get_long() == Some(name) && !flag.is_hide_set()) {
                mistakes.push(format!("{path} shows no flag --{name}"));
            }
        }
    }

    assert!(mistakes.is_empty(), "in help/usage.txt: {mistakes:#?}");
    assert_eq!(USAGE.split("\n\n").count(), commands.len(), "a paragraph is about no shown command");
}

#[test]
fn every_example_is_a_valid_command_line() {
    let mut definition = built();

    let mut mistakes = Vec::new();
    for example in usages().flat_map(|usage| usage.examples).chain(FIRST_STEPS) {
        let parsed =
            match_line(&mut definition, words(example)).and_then(|given| Cli::from_arg_matches(&given));
        mistakes.extend(parsed.err().map(|error| format!("{example}: {error}")));
    }

    assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
}

#[test]
fn the_short_help_has_the_usual_flags_and_the_long_help_has_all() {
    for (command, usual, rare) in [
        ("up", "--tls-san", "--cluster-cidr"),
        ("backup restore", "--backup-repository", "--backup-keep-daily"),
        ("compose up", "--host", "--data-dir"),
        ("kubelet", "--node-ip", "--max-pods"),
    ] {
        let short = help(&format!("{command} -h"));
        assert!(short.contains(usual) && !short.contains(rare), "{short}");
        assert!(short.contains("Examples:") && short.lines().count() <= 40, "{short}");

        let long = help(&format!("{command} --help"));
        assert!(long.contains(usual) && long.contains(rare) && long.contains("Examples:"), "{long}");
    }
}

#[test]
fn second_spellings_work_but_are_not_shown() {
    let mut definition = built();
    for line in ["isopod trash ls", "isopod snapshot save", "isopod server remove a"] {
        match_line(&mut definition, words(line)).unwrap_or_else(|error| panic!("{line}: {error}"));
    }

    for (path, command) in shown_commands(&definition) {
        assert_eq!(command.get_visible_aliases().next(), None, "{path}");
    }
}

#[test]
fn a_command_shows_its_own_flags_and_not_the_servers() {
    for (command, own) in [
        ("down", "--purge"),
        ("status", "--data-dir"),
        ("images import", "--run-dir"),
        ("snapshot save", "--etcd-snapshot-dir"),
        ("config check", "--config"),
        ("server remove", "<SERVER>"),
        ("server rejoin", "--token-file"),
    ] {
        let help = help(&format!("{command} --help"));
        assert!(help.contains(own) && !help.contains("--cluster-cidr"), "{help}");
    }
    assert!(help("server --help").contains("--cluster-cidr"));
}
