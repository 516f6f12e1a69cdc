//! Flags whose values no other process may see. Every user of the machine can read a command line.

use std::process::Command;

use super::Flags;

/// Each flag and its variable.
const SECRET: [(&str, &str); 9] = [
    ("token", "ISOPOD_TOKEN"),
    ("etcd-s3-access-key", "ISOPOD_ETCD_S3_ACCESS_KEY"),
    ("etcd-s3-secret-key", "ISOPOD_ETCD_S3_SECRET_KEY"),
    ("etcd-s3-session-token", "ISOPOD_ETCD_S3_SESSION_TOKEN"),
    ("etcd-s3-proxy", "ISOPOD_ETCD_S3_PROXY"),
    // Their URLs may hold passwords.
    ("backup-repository", "ISOPOD_BACKUP_REPOSITORY"),
    ("backup-second-repository", "ISOPOD_BACKUP_SECOND_REPOSITORY"),
    ("notify-url", "ISOPOD_NOTIFY_URL"),
    ("notify-heartbeat-url", "ISOPOD_NOTIFY_HEARTBEAT_URL"),
];

/// The variable in which a server gives all its flags, as JSON, to a command that it starts.
pub const OF_RUNNING_SERVER: &str = "ISOPOD_RUNNING_SERVER";

/// The variables that set the secret flags.
pub fn variables() -> impl Iterator<Item = &'static str> {
    SECRET.into_iter().map(|(_, variable)| variable).chain([OF_RUNNING_SERVER])
}

/// Gives flags to another Isopod process: the secret ones in variables, and the others as arguments.
pub fn pass(command: &mut Command, flags: &Flags) {
    for (flag, values) in flags {
        match SECRET.into_iter().find(|(secret, _)| secret == flag) {
            Some((_, variable)) => command.envs(values.last().map(|value| (variable, value))),
            None => command.args(values.iter().map(|value| format!("--{flag}={value}"))),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{catalogue, pairs};

    #[test]
    fn each_secret_flag_of_a_server_moves_to_the_variable_that_it_reads() {
        let mut secret = catalogue::server_flags();
        secret.retain(|flag| flag.is_hide_env_values_set());
        assert_eq!(secret.len(), SECRET.len());

        for flag in secret {
            let mut command = Command::new("isopod");
            pass(&mut command, &pairs(&format!("{}=a=b token-file=f", flag.get_long().unwrap())));
            assert_eq!(Vec::from_iter(command.get_args()), ["--token-file=f"]);
            assert_eq!(Vec::from_iter(command.get_envs()), [(flag.get_env().unwrap(), Some("a=b".as_ref()))]);
        }
    }
}
