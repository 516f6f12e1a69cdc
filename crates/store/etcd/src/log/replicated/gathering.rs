//! Lets the writes of several members share one sync, when nobody is in a hurry for them.
//!
//! An idle cluster writes little but heartbeats, and each sync costs every member a whole page of its disk. So a quiet
//! leader keeps a *patient* write for a few ticks, for others to join it. Any other write takes the waiting ones along
//! at once. To Raft, that is a delay in the network, and a write is still answered only after it is committed.

use raft::eraftpb::{Entry, MessageType};

use crate::command::Command;
use crate::replica::RaftMessage;

/// The context of a proposal that has only patient writes. A leader that does not know it ignores it.
pub(super) const PATIENT: &[u8] = b"patient";
/// How long patient writes wait. The leader must have been quiet for as long, so a flow of writes never waits.
const WAIT_TICKS: u64 = 3;
/// More than this fills pages of its own.
const BYTES_MAX: usize = 16 << 10;

pub(super) fn is_patient(command: &Command, prefix: Option<&str>) -> bool {
    match (command, prefix) {
        (Command::Write { key, .. }, Some(prefix)) => key.starts_with(prefix.as_bytes()),
        _ => false,
    }
}

#[derive(Default)]
pub(super) struct Gathering {
    entries: Vec<Entry>,
    /// The tick at which the first of them arrived.
    since: u64,
    /// The tick at which a proposal last went to Raft.
    last_passed: u64,
}

impl Gathering {
    /// Takes a message that has reached the leader, and returns what Raft is to get now.
    pub fn pass(&mut self, mut message: RaftMessage, now: u64) -> Option<RaftMessage> {
        if message.get_msg_type() != MessageType::MsgPropose {
            return Some(message);
        }

        if self.entries.is_empty() {
            self.since = now;
        }
        self.entries.extend(message.take_entries().into_vec());

        let bytes: usize = self.entries.iter().map(|entry| entry.data.len()).sum();
        let is_quiet = now >= self.last_passed + WAIT_TICKS;
        if message.context == PATIENT && is_quiet && bytes <= BYTES_MAX {
            return None;
        }
        self.release(message.from, now)
    }

    pub fn is_due(&self, now: u64) -> bool {
        now >= self.since + WAIT_TICKS
    }

    /// The waiting writes, if there are any, as a proposal of the member `from`.
    pub fn release(&mut self, from: u64, now: u64) -> Option<RaftMessage> {
        if self.entries.is_empty() {
            return None;
        }

        self.last_passed = now;
        Some(proposal(from, std::mem::take(&mut self.entries)))
    }
}

pub(super) fn proposal(from: u64, entries: Vec<Entry>) -> RaftMessage {
    let mut message = RaftMessage { from, ..RaftMessage::default() };
    message.set_msg_type(MessageType::MsgPropose);
    message.set_entries(entries.into());
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patient_writes_to_a_quiet_leader_wait() {
        // A write is its tick, whether it is patient, and its size. A proposal is its tick and its number of writes.
        for (what, writes, want) in [
            ("heartbeats", vec![(10, true, 500), (11, true, 500), (12, true, 500)], vec![(13, 3)]),
            ("another write", vec![(10, true, 500), (11, false, 500)], vec![(11, 2)]),
            (
                "a flow",
                vec![(10, true, 500), (13, true, 500), (14, true, 500)],
                vec![(13, 1), (13, 1), (14, 1)],
            ),
            ("full pages", vec![(10, true, 9000), (10, true, 9000)], vec![(10, 2)]),
        ] {
            let mut gathering = Gathering::default();
            let mut proposals = Vec::new();
            for now in 0..20 {
                let mut passed = Vec::new();
                if gathering.is_due(now) {
                    passed.extend(gathering.release(1, now));
                }
                for (_, is_patient, size) in writes.iter().filter(|(at, ..)| *at == now) {
                    let mut message =
                        proposal(2, vec![Entry { data: vec![0; *size].into(), ..Entry::default() }]);
                    if *is_patient {
                        message.context = PATIENT.into();
                    }
                    passed.extend(gathering.pass(message, now));
                }
                proposals.extend(passed.iter().map(|message| (now, message.entries.len())));
            }
            assert_eq!(proposals, want, "{what}");
        }
    }
}
