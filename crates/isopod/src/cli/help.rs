//! Commands that act on a cluster take all of the server's flags, so that they share its configuration. Their help shows
//! only the flags that bear on them.

use clap::{Arg, Args, Command};

use crate::settings::ServerFlags;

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

pub fn hide_server_flags(mut definition: Command) -> Command {
    let server = ServerFlags::augment_args(Command::new("server"));
    let hide = |command: &str, flag: Arg| {
        let is_servers = server.get_arguments().any(|other| other.get_id() == flag.get_id());
        if is_servers && !bears_on(command, &flag) { flag.hide(true) } else { flag }
    };
    for name in super::arguments::WITH_SERVER_FLAGS {
        definition = definition.mut_subcommand(name, |command| command.mut_args(|flag| hide(name, flag)));
    }
    // A subcommand inherits its parent's flags, which are visible here, unless it has them itself.
    definition.mut_subcommand("server", |parent| {
        let flags: Vec<Arg> = parent.get_arguments().cloned().collect();
        parent.mut_subcommands(|command| {
            let name = command.get_name().to_owned();
            command.args(flags.iter().map(|flag| hide(&name, flag.clone())))
        })
    })
}

#[cfg(test)]
mod tests {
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
