//! Remembers where a cluster sends its backups, snapshots and notifications, so that a restore ends none of them
//! unnoticed.
//!
//! A restored cluster may be a copy, so it must not write to a destination unasked, and no snapshot has the passwords.
//! Each server therefore lists its destinations, without their secrets, in a file that its snapshots include. A restore
//! pauses all of them. A destination stays paused until the restored server is configured to use it, or to do without.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::resolve::Flags;
use crate::table::GROUPS;

/// In the key directory. Unlike the keys, it is each server's own.
const FILE: &str = "destinations.json";

const FIRST_REPOSITORY: &str = "backup-repository";
const SECOND_REPOSITORY: &str = "backup-second-repository";

/// The flags whose values are secret, each with the word that stands in their place.
const PLACEHOLDERS: [(&str, &str); 6] = [
    ("etcd-s3-access-key", "KEY"),
    ("etcd-s3-secret-key", "SECRET"),
    ("etcd-s3-session-token", "TOKEN"),
    ("etcd-s3-proxy", "URL"),
    ("notify-url", "URL"),
    ("notify-heartbeat-url", "URL"),
];

/// A kind of destination, of which a cluster has at most one.
pub struct Kind {
    /// The flag that turns it on.
    pub switch: &'static str,
    /// The value of `switch` that turns it off.
    off: &'static str,
    /// What is sent there, for messages.
    pub subject: &'static str,
}

const KINDS: [Kind; 5] = [
    Kind { switch: FIRST_REPOSITORY, off: "none", subject: "backups" },
    Kind { switch: SECOND_REPOSITORY, off: "none", subject: "backups to the second repository" },
    Kind { switch: "etcd-s3", off: "false", subject: "uploads of snapshots" },
    Kind { switch: "notify-url", off: "", subject: "notifications" },
    Kind { switch: "notify-heartbeat-url", off: "", subject: "heartbeats" },
];

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum State {
    Used,
    Paused,
    /// Somebody has turned it off. That is recorded, so that the restore of an earlier snapshot does not ask again.
    Ended,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Destination {
    state: State,
    /// The flags that configure it, with placeholders for their secrets.
    flags: BTreeMap<String, String>,
}

/// The destinations by their [`Kind::switch`].
type Destinations = BTreeMap<String, Destination>;

/// A destination that is paused, with the flags that end the pause.
pub struct Paused {
    pub kind: &'static Kind,
    pub resume: Vec<String>,
    pub turn_off: Vec<String>,
}

fn value<'a>(flags: &'a Flags, flag: &str) -> Option<&'a str> {
    flags.get(flag)?.last().map(String::as_str)
}

impl Kind {
    fn is_turned_off(&self, flags: &Flags) -> bool {
        let has_no_backups = self.switch == SECOND_REPOSITORY && KINDS[0].is_turned_off(flags);
        has_no_backups || value(flags, self.switch) == Some(self.off)
    }

    /// The flags that configure this destination, without their secrets. `None` if it is not in use.
    fn configuration(&self, flags: &Flags) -> Option<BTreeMap<String, String>> {
        value(flags, self.switch).filter(|_| !self.is_turned_off(flags))?;

        let group = GROUPS.iter().find(|group| group.switch == self.switch);
        let companions = group.into_iter().flat_map(|group| group.flags());
        let names = companions.filter(|flag| *flag != SECOND_REPOSITORY).chain([self.switch]);
        Some(
            names
                .filter_map(|flag| Some((flag.to_owned(), without_secret(flag, value(flags, flag)?))))
                .collect(),
        )
    }
}

fn without_secret(flag: &str, value: &str) -> String {
    if let Some((_, placeholder)) = PLACEHOLDERS.iter().find(|(secret, _)| *secret == flag) {
        return (*placeholder).to_owned();
    }

    let Some((scheme, rest)) = value.split_once("://") else { return value.to_owned() };
    match rest.rsplit_once('@') {
        Some((login, host)) if login.contains(':') => format!("{scheme}://USER:PASSWORD@{host}"),
        _ => value.to_owned(),
    }
}

/// A damaged list must prevent neither a start nor a restore.
fn read(keys: &Path) -> Destinations {
    files::read_json(&keys.join(FILE)).unwrap_or_else(|error| {
        tracing::warn!(
            "failed to read which destinations of backups and notifications are paused: {error:#}"
        );
        Destinations::new()
    })
}

fn write(keys: &Path, destinations: &Destinations) -> Result<()> {
    if *destinations == read(keys) {
        return Ok(());
    }
    pki::write_private(&keys.join(FILE), &serde_json::to_string_pretty(destinations)?)
}

/// Pauses the destinations in the key directory `restored` of a snapshot. `known` is a key directory of the same cluster
/// that this machine has, whose list comes before the snapshot's.
pub fn pause(restored: &Path, known: Option<&Path>) -> Result<()> {
    let mut destinations = read(restored);
    destinations.extend(known.map(read).unwrap_or_default());

    for destination in destinations.values_mut().filter(|destination| destination.state == State::Used) {
        destination.state = State::Paused;
    }
    write(restored, &destinations)
}

/// Adds the destinations among a backup's `saved` flags as paused, unless the key directory `keys` lists them already.
/// The snapshots of Isopod 0.7.0 and earlier have no list.
pub fn pause_saved(keys: &Path, saved: &Flags) -> Result<()> {
    let mut destinations = read(keys);
    for kind in &KINDS {
        if let Some(flags) = kind.configuration(saved) {
            destinations.entry(kind.switch.to_owned()).or_insert(Destination { state: State::Paused, flags });
        }
    }
    write(keys, &destinations)
}

/// Records the destinations that a server uses in its key directory `keys`, and returns those that stay paused.
///
/// `effective` are the flags with which the server runs. `own` are the flags of its own configuration, which alone show
/// an empty value.
pub fn record(keys: &Path, effective: &Flags, own: &Flags) -> Result<Vec<Paused>> {
    let mut destinations = read(keys);
    swap_repositories(&mut destinations, effective);

    for kind in &KINDS {
        if let Some(flags) = kind.configuration(effective) {
            destinations.insert(kind.switch.to_owned(), Destination { state: State::Used, flags });
        } else if let Some(known) = destinations.get_mut(kind.switch)
            && (known.state == State::Used || kind.is_turned_off(effective) || kind.is_turned_off(own))
        {
            *known = Destination { state: State::Ended, flags: BTreeMap::new() };
        }
    }

    write(keys, &destinations)?;
    Ok(paused(keys))
}

/// If a cluster was restored from its second repository and goes on with that, the paused one is its former first.
fn swap_repositories(destinations: &mut Destinations, effective: &Flags) {
    let Some(present) = value(effective, FIRST_REPOSITORY) else { return };
    let first = destinations.get(FIRST_REPOSITORY).filter(|first| first.state == State::Paused);
    let Some(former) = first.and_then(|first| first.flags.get(FIRST_REPOSITORY)).cloned() else { return };

    let second = destinations.get_mut(SECOND_REPOSITORY);
    if let Some(location) = second.and_then(|second| second.flags.get_mut(SECOND_REPOSITORY))
        && Path::new(location) == Path::new(&without_secret(FIRST_REPOSITORY, present))
    {
        *location = former;
    }
}

/// The destinations that are paused in the key directory `keys`.
pub fn paused(keys: &Path) -> Vec<Paused> {
    let destinations = read(keys);
    let describe = |kind: &'static Kind| {
        let destination = destinations.get(kind.switch).filter(|known| known.state == State::Paused)?;
        Some(Paused {
            kind,
            resume: destination.flags.iter().map(|(flag, value)| format!("--{flag}={value}")).collect(),
            turn_off: vec![format!("--{}={}", kind.switch, kind.off)],
        })
    };
    KINDS.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "backup-repository=/a backup-password-file=/password \
        backup-second-repository=rest:https://ann:hunter2@nas/b etcd-s3=true etcd-s3-bucket=c etcd-s3-secret-key=hunter2 \
        notify-url=https://ntfy.test/hunter2 notify-heartbeat-url=https://ping.test/hunter2";

    /// Starts a server with the flags in `line`. Returns the flags that would resume each paused destination.
    fn start(keys: &Path, line: &str) -> Vec<String> {
        let pairs = line.split_whitespace().filter_map(|pair| pair.split_once('='));
        let flags: Flags = pairs.map(|(flag, value)| (flag.to_owned(), vec![value.to_owned()])).collect();
        record(keys, &flags, &flags).unwrap().iter().map(|paused| paused.resume.join(" ")).collect()
    }

    /// The key directory of a server that ran with the flags in `line`, after its restore on a new machine.
    fn restored(line: &str) -> tempfile::TempDir {
        let keys = tempfile::tempdir().unwrap();
        assert!(start(keys.path(), line).is_empty());
        pause(keys.path(), None).unwrap();
        keys
    }

    #[test]
    fn each_destination_stays_paused_without_its_secrets_until_it_is_resumed_or_turned_off() {
        let keys = restored(ALL);
        let expected = [
            "--backup-password-file=/password --backup-repository=/a",
            "--backup-second-repository=rest:https://USER:PASSWORD@nas/b",
            "--etcd-s3=true --etcd-s3-bucket=c --etcd-s3-secret-key=SECRET",
            "--notify-url=URL",
            "--notify-heartbeat-url=URL",
        ];
        assert_eq!(start(keys.path(), ""), expected);
        assert!(!std::fs::read_to_string(keys.path().join(FILE)).unwrap().contains("hunter2"));

        pause(keys.path(), None).unwrap();
        assert_eq!(start(keys.path(), ""), expected, "a snapshot of the restored cluster has them too");

        assert_eq!(start(keys.path(), "backup-repository=none etcd-s3=true notify-url="), expected[4..]);
        assert_eq!(start(keys.path(), ""), expected[4..]);
    }

    #[test]
    fn a_destination_that_was_removed_after_the_snapshot_is_not_paused_on_its_machine() {
        let machine = tempfile::tempdir().unwrap();
        start(machine.path(), ALL);
        start(machine.path(), "");

        let keys = restored(ALL);
        pause(keys.path(), Some(machine.path())).unwrap();
        assert!(start(keys.path(), "").is_empty());
    }

    #[test]
    fn after_a_restore_from_the_second_repository_the_first_is_the_paused_one() {
        let keys = restored("backup-repository=/a backup-second-repository=/b");
        for _ in 0..2 {
            assert_eq!(start(keys.path(), "backup-repository=/b/"), ["--backup-second-repository=/a"]);
        }
    }

    #[test]
    fn a_backup_without_a_list_pauses_the_destinations_among_its_flags() {
        let keys = tempfile::tempdir().unwrap();
        pause_saved(keys.path(), &[(SECOND_REPOSITORY.to_owned(), vec!["/b".to_owned()])].into()).unwrap();
        assert_eq!(start(keys.path(), "backup-repository=/a"), ["--backup-second-repository=/b"]);
    }

    #[test]
    fn a_server_without_destinations_writes_no_list() {
        assert!(!restored("").path().join(FILE).exists());
    }

    #[test]
    fn the_released_list_is_read() {
        let keys = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released"));
        let subjects: Vec<&str> = paused(keys).iter().map(|paused| paused.kind.subject).collect();
        assert_eq!(subjects, ["backups to the second repository"]);
    }
}
