//! The layout of `--help`: commands grouped by task, examples, and only the flags that bear on a command.

use clap::{Arg, Command};

use crate::settings::{CLUSTER, catalogue};

const GROUPS: [(&str, &str); 9] = [
    ("Run a cluster", "up down status server agent adopt upgrade config"),
    ("Run applications", "kubectl compose applications update images enable-helm-charts private-ca"),
    ("Find a problem", "why console history logs log-level notify policy report"),
    ("Protect and recover data", "backup snapshot undo trash volume"),
    ("Manage access", "kubeconfig token certificates secrets-encrypt"),
    ("Inspect the container runtime", "ctr crictl"),
    (
        "Run one component of the control plane",
        "kube-apiserver etcd kube-controller-manager kube-scheduler envtest",
    ),
    ("Run one component of a node", "kubelet kube-proxy flannel cluster-dns"),
    ("About this program", "version completions"),
];

/// The examples of `isopod --help`.
const FIRST_STEPS: [(&str, &str); 4] = [
    ("sudo isopod up", "Start a cluster on this machine"),
    ("sudo isopod kubeconfig merge", "Use it without sudo from now on"),
    ("isopod why", "Explain everything that is broken"),
    ("isopod status --context home", "Look at another cluster"),
];

/// Each appears in the help of its command.
const EXAMPLES: &[(&str, &str)] = &[
    ("sudo isopod up", "Make this machine a cluster"),
    ("sudo isopod up --restart --tls-san example.org", "Change a setting of a running server"),
    ("sudo isopod up --name dev --nodes 3", "Start three nodes for development"),
    ("isopod up --disable-agent", "Start only the control plane, without root"),
    ("sudo isopod down", "Stop the cluster and keep its data"),
    ("sudo isopod down --name dev --purge", "Delete a cluster with its volumes"),
    ("isopod status --context home", "Look at the cluster of a context"),
    ("sudo isopod agent --server https://192.0.2.1:6443 --token-file token", "Join a cluster"),
    ("sudo isopod adopt --dry-run", "See what would change"),
    ("isopod upgrade isopod_*.deb", "Try a release on all machines, and install it if all pass"),
    ("sudo isopod config check", "Check an edit before a restart"),
    ("isopod compose up", "Run the project in this directory"),
    ("sudo isopod update blog", "Back up an application, update it, and watch that it answers"),
    ("isopod images load web:1", "Copy an image from Docker or Podman"),
    ("isopod why deployment/web", "Explain a workload"),
    ("isopod why --from deployment/web --to db:5432", "Explain a connection"),
    ("isopod history -n shop", "List the changes in a namespace"),
    ("isopod logs --tail 20 --follow", "Watch the server's log"),
    ("sudo isopod log-level info,scheduler=debug", "Hear more from one component"),
    ("isopod backup create", "Back up now"),
    ("isopod backup list latest", "List the volumes in the latest backup"),
    ("isopod snapshot create before-upgrade", "Save the cluster's state under a name"),
    ("isopod undo namespace/shop", "Bring back a deleted namespace"),
    ("isopod trash list", "List the deleted volumes"),
    ("sudo isopod kubeconfig merge", "Add the cluster to ~/.kube/config"),
    ("isopod token create --ttl 1h --print-join-command", "Let a machine join"),
    ("sudo isopod certificates check", "See when the certificates expire"),
    ("sudo isopod secrets-encrypt enable", "Encrypt all secrets"),
];

/// All that `isopod up -h` shows of the server's flags.
const COMMON_FLAGS: [(&str, &str); 8] = [
    ("--restart", "Apply new flags to a running server"),
    ("--tls-san HOST", "Let other machines use this name for the API"),
    ("--data-dir DIRECTORY", "Keep the data there, not in /var/lib/isopod"),
    ("--disable PART", "Leave out a built-in part, such as ingress"),
    ("--disable-agent[=false]", "Run only the control plane, without pods"),
    ("--nodes NUMBER", "Run several nodes on this machine"),
    ("--name NAME", "Run a further cluster on this machine"),
    ("--config FILE", "Read flags from a YAML file"),
];

pub fn lay_out(definition: Command) -> Command {
    let definition = hide_server_flags(definition).mut_subcommands(|command| {
        let is_own = |(line, _): &(&str, &str)| words(line).nth(1) == Some(command.get_name());
        let own: Vec<_> = EXAMPLES.iter().copied().filter(is_own).collect();
        if own.is_empty() { command } else { command.after_help(examples(&own)) }
    });

    let definition = definition.mut_subcommand("up", shorten);

    // clap has one heading for all commands.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}Options:\n{{options}}{{after-help}}",
        GROUPS.map(|(task, names)| group(&definition, task, names)).concat()
    );
    let end = format!("{}\nisopod help COMMAND describes a command.", examples(&FIRST_STEPS));
    definition.help_template(template).after_help(end)
}

/// Makes `up -h` fit one screen. `--help` and the manual page keep every flag.
fn shorten(up: Command) -> Command {
    let examples = up.get_after_help().cloned().unwrap_or_default();
    let common = section(
        "Common options",
        COMMON_FLAGS.iter().map(|(flag, purpose)| [flag.to_string(), purpose.to_string()]),
    );
    let end = "Flags are saved for later starts. isopod up --help lists all, with examples.";

    up.after_long_help(examples).after_help(format!("{common}\n{end}")).mut_args(|flag| {
        // A manual page does not fall back on a short help that is hidden.
        let help = flag.get_long_help().or(flag.get_help()).cloned().unwrap_or_default();
        flag.long_help(help).hide_short_help(true)
    })
}

fn group(definition: &Command, task: &str, names: &str) -> String {
    let about =
        |name| definition.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
    section(task, names.split(' ').map(|name| [name.to_owned(), about(name).to_string()])) + "\n"
}

fn examples(examples: &[(&str, &str)]) -> String {
    section("Examples", examples.iter().map(|(line, purpose)| [line.to_string(), format!("# {purpose}")]))
}

fn section(heading: &str, rows: impl Iterator<Item = [String; 2]>) -> String {
    format!("{heading}:\n  {}\n", terminal::table(rows).replace('\n', "\n  "))
}

/// The words of an example, from `isopod` on.
fn words(example: &str) -> impl Iterator<Item = &str> {
    example.trim_start_matches("sudo ").split(' ')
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
    let server = catalogue::server_flags();
    let hide = |command: &str, flag: Arg| {
        let is_servers = server.iter().any(|other| other.get_id() == flag.get_id());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let definition = crate::cli::definition();
        let shown = definition.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = shown.map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        commands.sort();
        grouped.sort();
        assert_eq!(grouped, commands);
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        let mut definition = crate::cli::definition();
        for (line, _) in EXAMPLES.iter().chain(&FIRST_STEPS) {
            definition
                .try_get_matches_from_mut(words(line))
                .unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        assert!(help("undo").contains("Examples:\n  isopod undo "));
    }

    #[test]
    fn the_short_help_of_up_fits_one_screen_and_names_real_flags() {
        let short =
            crate::cli::definition().try_get_matches_from(["isopod", "up", "-h"]).unwrap_err().to_string();
        let rows: usize = short.lines().map(|line| line.len().div_ceil(80).max(1)).sum();
        assert!(rows < 24, "{short}");

        let long = help("up");
        for (usage, _) in COMMON_FLAGS {
            let flag = usage.split([' ', '[']).next().unwrap();
            assert!(short.contains(usage) && long.split([' ', '[', '\n']).any(|word| word == flag), "{flag}");
        }
    }

    fn help(command: &str) -> String {
        let line = ["isopod"].into_iter().chain(command.split(' ')).chain(["--help"]);
        crate::cli::definition().try_get_matches_from(line).unwrap_err().to_string()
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
            let help = help(command);
            assert!(help.contains(own) && !help.contains("--cluster-cidr"), "{help}");
        }
        assert!(help("up").contains("--cluster-cidr") && help("server").contains("--cluster-cidr"));
    }
}
