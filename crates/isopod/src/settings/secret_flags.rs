//! Flags whose values no other process may see. Every user of the machine can read a command line.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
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

/// The secret flags that have no variable: the aliases of those in [`SECRET`], and flags of other commands and of
/// components.
const OTHER_SECRETS: [&str; 6] =
    ["s3-access-key", "s3-secret-key", "s3-session-token", "s3-proxy", "new-token", "manifest-url-header"];
/// The position of `arg_start` in proc_pid_stat(5), among the fields after the program's name.
const ARGUMENTS_START_FIELD: usize = 45;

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

/// Overwrites the values of secret flags in this process's command line, as the process list shows it. Afterwards,
/// [`std::env::args`] lacks them too.
pub fn hide_from_process_list() -> io::Result<()> {
    let Ok(line) = std::fs::read("/proc/self/cmdline") else { return Ok(()) };
    let hidden = without_secrets(&line);
    if hidden == line {
        return Ok(());
    }

    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let field = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(ARGUMENTS_START_FIELD));
    let address: u64 = field.and_then(|field| field.parse().ok()).ok_or(io::ErrorKind::Unsupported)?;
    let memory = File::options().read(true).write(true).open("/proc/self/mem")?;

    // An emulator may report another address than the program's.
    let mut found = vec![0; line.len()];
    memory.read_exact_at(&mut found, address)?;
    if found != line {
        return Err(io::ErrorKind::Unsupported.into());
    }
    memory.write_all_at(&hidden, address)
}

/// Whether `word` names a secret flag, with or without its dashes.
pub fn is_secret(word: &[u8]) -> bool {
    let name = str::from_utf8(word).unwrap_or_default().trim_start_matches('-');
    SECRET.iter().any(|(secret, _)| *secret == name) || OTHER_SECRETS.contains(&name)
}

/// Returns `line`, whose words end with NUL, with asterisks in place of the values of secret flags. A flag may itself
/// be another flag's value, as in `--set=token=VALUE`.
fn without_secrets(line: &[u8]) -> Vec<u8> {
    let mut hidden = line.to_vec();
    let mut is_value = false;

    for word in hidden.split_mut(|byte| *byte == 0) {
        if std::mem::take(&mut is_value) {
            word.fill(b'*');
            continue;
        }
        is_value = word.starts_with(b"-") && is_secret(word);

        let mut start = 0;
        for name in word.split(|byte| *byte == b'=') {
            start += name.len() + 1;
            if is_secret(name) {
                break;
            }
        }
        word.get_mut(start..).unwrap_or_default().fill(b'*');
    }
    hidden
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{AgentFlags, catalogue, pairs};

    #[test]
    fn only_the_values_of_secret_flags_leave_the_command_line() {
        for (line, expected) in [
            ("agent --token abc --server https://a", "agent --token *** --server https://a"),
            ("server --token=a=b --token=c --token-file=f", "server --token=*** --token=* --token-file=f"),
            ("adopt --set token=ab --set=notify-url=cd", "adopt --set token=** --set=notify-url=**"),
            ("token rotate --new-token ab --token", "token rotate --new-token ** --token"),
            ("up --node-name token --node-labels=a=b", "up --node-name token --node-labels=a=b"),
        ] {
            let hidden = without_secrets(line.replace(' ', "\0").as_bytes());
            assert_eq!(String::from_utf8(hidden).unwrap().replace('\0', " "), expected);
        }
    }

    #[test]
    fn the_process_list_shows_no_token() {
        const SECRET_WORD: &str = "token=hunter2";
        if std::env::args().any(|word| word == SECRET_WORD) {
            hide_from_process_list().unwrap();
            let line = std::fs::read("/proc/self/cmdline").unwrap();
            return io::Write::write_all(&mut io::stdout(), &line).unwrap();
        }

        // The test harness takes no flag --token, but any filter.
        let mut again = Command::new(std::env::current_exe().unwrap());
        again.args(["the_process_list_shows_no_token", "--nocapture", "--skip", SECRET_WORD]);
        let shown = String::from_utf8(again.output().unwrap().stdout).unwrap();
        assert!(shown.contains("\0token=*******\0"), "{shown}");
    }

    #[test]
    fn every_name_of_a_secret_flag_is_hidden() {
        let flags = [catalogue::server_flags(), catalogue::flags_of::<AgentFlags>()].concat();
        for flag in flags.iter().filter(|flag| flag.is_hide_env_values_set()) {
            for name in flag.get_all_aliases().into_iter().flatten().chain(flag.get_long()) {
                assert!(is_secret(name.as_bytes()), "{name}");
            }
        }
    }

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
