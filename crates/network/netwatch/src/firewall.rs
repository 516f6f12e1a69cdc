//! Watches nftables tables for changes.

use std::collections::BTreeSet;
use std::io;

use netlink::{Payload, Protocol, Socket, attrs};

use crate::Events;

const GROUP_NFTABLES: u32 = 7;
const SUBSYSTEM_NFTABLES: u16 = 10;
const GET_TABLE: u16 = SUBSYSTEM_NFTABLES << 8 | 1;
const NEW_GENERATION: u16 = SUBSYSTEM_NFTABLES << 8 | 15;
/// The name of the table comes first in every message but that of a generation.
const TABLE_NAME: u16 = 1;

/// A batch of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    tables: BTreeSet<String>,
    /// The kernel dropped events.
    incomplete: bool,
}

impl Changes {
    /// Whether a table of this name was changed, in any family.
    pub fn touch(&self, table: &str) -> bool {
        self.tables.contains(table)
    }

    /// Whether any table was changed that `ours` does not claim.
    pub fn touch_others(&self, ours: impl Fn(&str) -> bool) -> bool {
        self.incomplete || self.tables.iter().any(|t| !ours(t))
    }

    /// Whether a table has to be restored: it was changed, or is missing after more events than could be read.
    /// `family` as nft names it.
    pub fn damaged(&self, family: &str, table: &str) -> bool {
        self.touch(table) || self.incomplete && !table_exists(family, table)
    }
}

/// Watches all changes of nftables rules in the network namespace it was opened in.
///
/// The caller's transactions are reported too. Their events are delivered before `nft` exits, so calling
/// [`Firewall::pending`] after each discards them.
pub struct Firewall {
    events: Events,
}

impl Firewall {
    pub fn open() -> io::Result<Firewall> {
        Ok(Firewall { events: Events::open(Protocol::Netfilter, &[GROUP_NFTABLES])? })
    }

    /// Waits for changes. Safe to cancel.
    pub async fn changed(&mut self) -> io::Result<Changes> {
        loop {
            self.events.ready().await?;
            let changes = self.pending();
            if changes != Changes::default() {
                return Ok(changes);
            }
        }
    }

    /// The changes that were made until now.
    pub fn pending(&mut self) -> Changes {
        let mut changes = Changes::default();
        let complete = self.events.drain(|message| {
            if message.kind != NEW_GENERATION
                && let Some(name) = table_name(message.body)
                && !changes.tables.contains(name)
            {
                changes.tables.insert(name.to_owned());
            }
        });
        changes.incomplete = !complete.unwrap_or(false);
        changes
    }
}

fn table_name(body: &[u8]) -> Option<&str> {
    let (_, value) = attrs(body.get(4..)?).find(|(kind, _)| *kind == TABLE_NAME)?;
    std::str::from_utf8(value.strip_suffix(&[0]).unwrap_or(value)).ok()
}

/// Whether a table exists in the kernel. Returns `true` if the lookup fails.
pub fn table_exists(family: &str, table: &str) -> bool {
    let family = match family {
        "ip" => libc::NFPROTO_IPV4,
        "ip6" => libc::NFPROTO_IPV6,
        "bridge" => libc::NFPROTO_BRIDGE,
        _ => libc::NFPROTO_INET,
    };
    look_up(family as u8, table).unwrap_or(true)
}

fn look_up(family: u8, table: &str) -> io::Result<bool> {
    let mut payload = Payload::default();
    payload.raw(&[family, 0, 0, 0]);
    payload.text(TABLE_NAME, table);
    match Socket::open(Protocol::Netfilter)?.request(GET_TABLE, 0, &payload) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        result => result.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use super::*;

    fn nft(script: &str) {
        let mut child = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success(), "{script}");
    }

    /// Runs `test` in a network namespace of its own.
    fn in_namespace(test: impl AsyncFnOnce() + Send + 'static) {
        if !(prerequisites::root() && prerequisites::program("nft")) {
            return;
        }
        let thread = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(test());
        });
        thread.join().unwrap();
    }

    #[test]
    fn changes_by_others_are_reported_with_their_table() {
        in_namespace(async || {
            nft("table ip mine { chain a { accept; }; set s { type ipv4_addr; }; }; table ip theirs { }");
            let mut firewall = Firewall::open().unwrap();
            assert_eq!(firewall.pending(), Changes::default());
            let soon = async |firewall: &mut Firewall| {
                tokio::time::timeout(Duration::from_secs(5), firewall.changed()).await.unwrap().unwrap()
            };
            for (script, mine) in [
                ("add element ip mine s { 192.0.2.1 }", true),
                ("add chain ip theirs b", false),
                ("flush chain ip mine a", true),
                ("flush ruleset", true),
            ] {
                nft(script);
                let changes = soon(&mut firewall).await;
                assert_eq!(changes.touch("mine"), mine, "{script}");
                assert_eq!(changes.damaged("ip", "mine"), mine, "{script}");
                assert_eq!(
                    changes.touch_others(|t| t == "mine"),
                    script.contains("theirs") || script == "flush ruleset"
                );
            }
            // Drained events of our own transaction cause no wake-up.
            nft("table ip mine { chain a { accept; }; }");
            assert!(firewall.pending().touch("mine"));
            let quiet = tokio::time::timeout(Duration::from_millis(200), firewall.changed()).await;
            assert!(quiet.is_err(), "{quiet:?}");
        });
    }

    #[test]
    fn after_lost_events_only_a_missing_table_is_damaged() {
        in_namespace(async || {
            nft("table ip mine { }");
            let lost = Changes { incomplete: true, ..Changes::default() };
            assert!(!lost.damaged("ip", "mine"));
            assert!(lost.damaged("ip", "absent"));
        });
    }
}
