//! Keeps Raft's probes short.
//!
//! While a leader does not know where a member's log ends, it *probes*: it sends the same entries again after each
//! answered heartbeat, until the member accepts them. On a slow link, the copies of a long probe would queue up faster
//! than they leave. So a long probe goes without its entries, which follow once, when it is accepted.

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, RawNode};

use crate::log::entries::Entries;

/// A probe keeps entries up to this size, which saves a round trip after an election.
const PROBE_BYTES_MAX: usize = 1024;

/// Removes the entries from an outgoing message if it is a long probe.
pub(super) fn shorten(node: &RawNode<Entries>, message: &mut Message) {
    let is_probe = message.get_msg_type() == MessageType::MsgAppend
        && node.raft.prs().get(message.to).is_some_and(|member| member.state == ProgressState::Probe);
    if is_probe && message.entries.iter().map(|entry| entry.data.len()).sum::<usize>() > PROBE_BYTES_MAX {
        message.clear_entries();
    }
}

/// Ends the probing of a member if an incoming message accepts a probe. Raft does that only if the member has gained an
/// entry, which a shortened probe does not give it.
pub(super) fn end_if_accepted(node: &mut RawNode<Entries>, message: &Message) {
    let accepts = message.get_msg_type() == MessageType::MsgAppendResponse
        && !message.reject
        && message.term == node.raft.term;
    if accepts
        && let Some(member) = node.raft.mut_prs().get_mut(message.from)
        && member.state == ProgressState::Probe
        && member.matched == message.index
        && member.next_idx == message.index + 1
    {
        member.become_replicate();
    }
}
