//! Makes the commands that a message advises act on the cluster that the user has selected.

use terminal::{CommandLine, command};

use super::{Installation, resolve};

/// What a server's answers advise. A server does not know how the user selects its cluster.
const ADVISED_BY_SERVERS: [&str; 6] = [
    "isopod certificates revoke",
    "isopod certificates rotate",
    "isopod secrets-encrypt enable",
    "isopod secrets-encrypt rotate-keys",
    "isopod token delete",
    "isopod token rotate",
];

impl Installation {
    /// The flags of the command line that have selected the cluster.
    pub fn selecting_flags(&self) -> CommandLine {
        let selectors = resolve::LOCAL_SELECTORS.into_iter().chain(["kubeconfig", "context"]);
        let given = selectors.filter(|flag| self.settings.is_on_command_line(flag));
        let written = |flag| Some(command!(format!("--{flag}"), self.settings.value(flag)?));
        given.filter_map(written).fold(CommandLine::default(), |all, flag| all.append(&flag))
    }

    /// Adds those flags to each command in a server's answer.
    pub fn complete_advice(&self, answer: &str) -> String {
        with_flags(answer, &self.selecting_flags())
    }
}

/// Whether an ordinary user has started this process through sudo.
pub fn is_under_sudo() -> bool {
    nix::unistd::geteuid().is_root() && std::env::var("SUDO_UID").is_ok_and(|uid| uid != "0")
}

/// This program in a command line: its name if both the shell and sudo find it by that, or else its path.
pub(super) fn program() -> CommandLine {
    let Ok(own) = std::env::current_exe() else { return "isopod".into() };
    let is_installed = host::process::find_program("isopod").is_some_and(|found| {
        ["/usr/local/bin", "/usr/bin", "/bin"].iter().any(|directory| found.starts_with(directory))
            && mounts::is_same_file(&found, &own)
    });
    if is_installed { "isopod".into() } else { command!(own.display()) }
}

fn with_flags(answer: &str, flags: &CommandLine) -> String {
    let mut text = answer.to_owned();
    for command in ADVISED_BY_SERVERS {
        text = text.replace(command, CommandLine::from(command).append(flags).as_ref());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_in_an_answer_names_the_cluster() {
        assert_eq!(
            with_flags(
                "use isopod token rotate and isopod certificates revoke --ca",
                &command!("--name blue")
            ),
            "use isopod token rotate --name blue and isopod certificates revoke --name blue --ca"
        );
    }
}
