//! How each command finds its cluster.

use clap::ArgMatches;

use crate::cli::installation::{Need, Scope, WorksOn};

/// For a command line whose subcommand acts on an existing cluster, or restores one.
pub fn of(matches: &ArgMatches) -> Need {
    let (command, inner) = matches.subcommand().unwrap_or(("", matches));
    let verb = inner.subcommand_name().unwrap_or_default();

    let scope = match (command, verb) {
        ("admin-worker" | "down" | "config" | "report" | "kubectl" | "ctr" | "crictl", _)
        | ("server", "rejoin") => Scope::Machine,
        // KUBECONFIG often names the file that the printed kubeconfig is to be written to.
        ("kubeconfig", "" | "merge" | "export") => Scope::Machine,
        ("snapshot" | "backup", "create" | "list") => Scope::Admin,
        (
            "snapshot" | "backup" | "server" | "kubeconfig" | "certificates" | "secrets-encrypt"
            | "log-level" | "node" | "template",
            _,
        )
        | ("token", "rotate") => Scope::Server,
        ("status" | "notify" | "logs" | "images" | "volume" | "token" | "update" | "upgrade", _) => {
            Scope::Admin
        }
        _ => Scope::Api,
    };
    Need {
        scope,
        may_be_new: matches!((command, verb), ("snapshot" | "backup", "restore" | "verify") | ("config", _)),
    }
}

/// `None` for a command that can do with the API, or that checks its privileges itself.
pub fn works_on(matches: &ArgMatches) -> Option<WorksOn> {
    let (command, inner) = matches.subcommand()?;
    let (verb, arguments) = inner.subcommand().unwrap_or(("", inner));

    match (command, verb) {
        ("kubeconfig", "merge") if arguments.contains_id("file") => None,
        ("down" | "config" | "ctr" | "crictl", _)
        | ("server", "rejoin")
        | ("snapshot", "restore" | "verify")
        | ("kubeconfig", "merge") => Some(WorksOn::Machine),
        ("kubeconfig", _) => Some(WorksOn::Server),
        ("server", "") | ("node" | "template", _) => None,
        ("server", _) => Some(WorksOn::ServersKubeconfig),
        _ if of(matches).scope != Scope::Server => None,
        ("backup", _) => Some(WorksOn::Repository),
        _ => Some(WorksOn::Server),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_need_files_are_said_to_need_root() {
        let mut definition = crate::cli::definition();
        for (line, want) in [
            ("kubeconfig create ada --role view", Some(WorksOn::Server)),
            ("kubeconfig merge", Some(WorksOn::Machine)),
            ("kubeconfig merge -", None),
            ("backup restore latest", Some(WorksOn::Repository)),
            ("backup create", None),
            ("server delete b", Some(WorksOn::ServersKubeconfig)),
            ("status", None),
        ] {
            let matches = definition.try_get_matches_from_mut(["isopod"].into_iter().chain(line.split(' ')));
            assert_eq!(works_on(&matches.unwrap()), want, "{line}");
        }
    }
}
