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

/// Shortens the long probes among the messages that Raft has yet to hand out. To be called before they are taken, and
/// before a member's probing ends.
pub(super) fn shorten(node: &mut RawNode<Entries>) {
    let mut messages = std::mem::take(&mut node.raft.msgs);
    for message in &mut messages {
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        if message.get_msg_type() == MessageType::MsgAppend
            && bytes > PROBE_BYTES_MAX
            && is_probed(node, message.to)
        {
            message.clear_entries();
        }
    }
    node.raft.msgs = messages;
}

fn is_probed(node: &RawNode<Entries>, member: u64) -> bool {
    node.raft.prs().get(member).is_some_and(|progress| progress.state == ProgressState::Probe)
}

/// Ends the probing of a member if an incoming message accepts a probe. Raft does that only if the member has gained an
/// entry, which a shortened probe does not give it.
pub(super) fn end_if_accepted(node: &mut RawNode<Entries>, message: &Message) {
    let accepts = message.get_msg_type() == MessageType::MsgAppendResponse
        && !message.reject
        && message.term == node.raft.term;
    if !accepts || !is_probed(node, message.from) {
        return;
    }

    shorten(node);
    if let Some(member) = node.raft.mut_prs().get_mut(message.from)
        && member.matched == message.index
        && member.next_idx == message.index + 1
    {
        member.become_replicate();
    }
}
