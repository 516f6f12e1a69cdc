//! The layout of the help: the daily commands first, examples, and only the flags that bear on a command.
//!
//! `help/usage.txt` has a paragraph for each command that is shown. Its first line names the command and the flags that
//! `-h` lists. Two examples follow, each with its purpose after a `#`.

#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command};

use crate::settings::{CLUSTER, catalogue};

const USAGE: &str = include_str!("help/usage.txt");

/// The commands that `isopod --help` describes. It only names the others.
const DAILY: &str = "up status compose applications why update undo backup history console kubectl down";
const OCCASIONAL: [(&str, &str); 6] = [
    ("Tests", "cluster node template envtest"),
    ("Machines", "server agent token upgrade adopt config"),
    ("Data", "volume trash snapshot images"),
    ("Access", "kubeconfig certificates private-ca secrets-encrypt"),
    ("Diagnosis", "logs log-level notify policy report ctr crictl"),
    ("Other", "enable-helm-charts completions version"),
];
const COMPONENTS: &str =
    "kube-apiserver etcd kube-controller-manager kube-scheduler kubelet kube-proxy flannel cluster-dns";

/// The examples of `isopod --help`.
const FIRST_STEPS: [&str; 2] = [
    "sudo isopod up # Start a cluster on this machine",
    "sudo isopod kubeconfig merge # Use it without sudo from now on",
];

/// A paragraph of [`USAGE`].
struct Usage {
    /// Such as `backup restore`.
    command: &'static str,
    usual_flags: Vec<&'static str>,
    examples: Vec<&'static str>,
}

fn usages() -> impl Iterator<Item = Usage> {
    USAGE.split("\n\n").filter_map(|paragraph| {
        let mut lines = paragraph.lines();
        let (command, flags) = lines.next()?.split_once(':')?;
        let usual_flags = flags.split(" --").skip(1).collect();
        Some(Usage { command, usual_flags, examples: lines.collect() })
    })
}

/// Calls `change` for each command below `parent` that has a usage. `path` is the parent's name, without `isopod`.
fn change_commands(
    parent: Command,
    path: &str,
    usages: &[Usage],
    change: fn(Command, &Usage) -> Command,
) -> Command {
    parent.mut_subcommands(|command| {
        let path = format!("{path} {}", command.get_name());
        match usages.iter().find(|usage| usage.command == path.trim_start()) {
            Some(usage) => change(change_commands(command, &path, usages, change), usage),
            None => command,
        }
    })
}

/// Lays out `--help` and the manual pages.
pub fn lay_out(definition: Command) -> Command {
    let add_examples = |command: Command, usage: &Usage| command.after_help(examples(&usage.examples));
    let usages: Vec<_> = usages().collect();
    let definition = change_commands(hide_server_flags(definition), "", &usages, add_examples);

    // clap has one heading for all commands.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}\nOptions:\n{{options}}{{after-help}}",
        list_commands(&definition)
    );
    let end = "isopod COMMAND -h shows a command's usual flags, and --help shows all of them.";
    definition.help_template(template).after_help(format!("{}\n{end}", examples(&FIRST_STEPS)))
}

/// If clap's `answer` to the command line is the help of `-h`, returns it with only the usual flags.
///
/// `definition` must be built, so that each command has its own copy of the flags that it inherits.
pub fn shorten(definition: Command, line: &[OsString], answer: clap::Error) -> clap::Error {
    let has = |flag: &str| line.iter().any(|word| word == flag);
    let is_short = match answer.kind() {
        ErrorKind::DisplayHelp => has("-h") && !has("--help"),
        kind => kind == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
    };
    if !is_short {
        return answer;
    }

    let usages: Vec<_> = usages().collect();
    change_commands(definition, "", &usages, keep_usual_flags)
        .try_get_matches_from(line)
        .err()
        .unwrap_or(answer)
}

fn keep_usual_flags(command: Command, usage: &Usage) -> Command {
    let end = format!("{}\nisopod {} --help lists all flags.", examples(&usage.examples), usage.command);
    command.after_help(end).next_line_help(false).mut_args(|flag| {
        let is_usual = flag.get_long().is_none_or(|name| usage.usual_flags.contains(&name));
        flag.hide_short_help(!is_usual).hide_env(true).help_heading(None)
    })
}

fn list_commands(definition: &Command) -> String {
    let describe = |name: &str| {
        let about = definition.find_subcommand(name).and_then(Command::get_about);
        [name.to_owned(), about.map(ToString::to_string).unwrap_or_default()]
    };
    let occasional =
        OCCASIONAL.iter().map(|(subject, names)| [subject.to_string(), names.replace(' ', ", ")]);

    [
        section("Everyday commands", DAILY.split(' ').map(describe)),
        section("More commands", occasional),
        format!("Standalone components:\n  {COMPONENTS}\n"),
    ]
    .join("\n")
}

fn examples(examples: &[&str]) -> String {
    let rows = examples.iter().filter_map(|example| example.split_once(" # "));
    let paragraphs = rows.map(|(line, purpose)| format!("  # {purpose}\n  {line}\n"));
    format!("Examples:\n{}", paragraphs.collect::<String>())
}

fn section(heading: &str, rows: impl Iterator<Item = [String; 2]>) -> String {
    format!("{heading}:\n  {}\n", terminal::table(rows).replace('\n', "\n  "))
}

/// The flags that select one of the machine's clusters.
const PLACE: [&str; 5] = ["config", "name", "data-dir", "run-dir", "write-kubeconfig"];

/// Whether one of the server's flags bears on a command.
fn bears_on(command: &str, flag: &Arg) -> bool {
    let name = flag.get_long().unwrap_or_default();
    PLACE.contains(&name)
        || match command {
            "snapshot" => flag.get_help_heading() == Some("Snapshots") || name.starts_with("etcd-s3"),
            "backup" => name.starts_with("backup-"),
            "images" => name == "container-runtime-endpoint",
            "rejoin" => ["server", "token", "token-file"].contains(&name),
            _ => false,
        }
}

/// Some commands accept all of the server's flags, so that scripts can repeat those of `up`.
fn hide_server_flags(mut definition: Command) -> Command {
    let server = LazyCell::new(catalogue::server_flags);
    let hide = |command: &str, flag: Arg| {
        let is_servers = flag.is_global_set() && server.iter().any(|other| other.get_id() == flag.get_id());
        if PLACE.contains(&flag.get_long().unwrap_or_default()) {
            flag.help_heading(CLUSTER)
        } else if is_servers && !bears_on(command, &flag) {
            flag.hide(true)
        } else {
            flag
        }
    };
    for name in super::arguments::WITH_SERVER_FLAGS {
        definition = definition.mut_subcommand(name, |command| command.mut_args(|flag| hide(name, flag)));
    }
    // A subcommand inherits its parent's flags, which are visible here, unless it has them itself.
    definition.mut_subcommand("server", |parent| {
        let flags: Vec<Arg> = parent.get_arguments().filter(|flag| flag.is_global_set()).cloned().collect();
        parent.mut_subcommands(|command| {
            let name = command.get_name().to_owned();
            command.args(flags.iter().map(|flag| hide(&name, flag.clone())))
        })
    })
}
