//! The log encoding of Raft entries and the wire encoding of Raft messages.
//!
//! A frame of a replicated log begins with [`REPLICATED`], which no command begins with, and holds items: a hard state, the
//! term of the entries that follow, and entries. An entry's data is the same in the log, in memory and on the wire: the
//! proposal's number and the encoded [`Command`], or nothing for the entry that a new leader begins with.

use bytes::Bytes;
use raft::eraftpb::{ConfChange, ConfState, Entry, EntryType, HardState, Message, MessageType};

use crate::command::{Command, Reader, Writer, put_varint, take_i64, take_slice, take_u8, take_varint};

/// First byte of a frame's payload.
pub const REPLICATED: u8 = 0x7f;

const HARD: u8 = 1;
const TERM: u8 = 2;
const NORMAL: u8 = 3;
const CONFIGURATION: u8 = 4;

/// One entry of a log frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Logged<'a> {
    pub term: u64,
    pub kind: EntryType,
    /// Where in the file the data begins.
    pub offset: u64,
    pub data: &'a [u8],
}

pub enum Item<'a> {
    Hard(HardState),
    Entry(Logged<'a>),
}

pub fn put_hard(out: &mut Vec<u8>, hard: &HardState) {
    out.push(HARD);
    for n in [hard.term, hard.vote, hard.commit] {
        out.extend_from_slice(&n.to_le_bytes());
    }
}

/// Appends entries; `place` receives the term, kind, position in `out` and length of each.
pub fn put_entries(out: &mut Vec<u8>, entries: &[Entry], mut place: impl FnMut(&Entry, usize)) {
    let mut term = 0;
    for entry in entries {
        if entry.term != term {
            term = entry.term;
            out.push(TERM);
            out.extend_from_slice(&term.to_le_bytes());
        }
        out.push(if entry.get_entry_type() == EntryType::EntryNormal { NORMAL } else { CONFIGURATION });
        out.extend_from_slice(&(entry.data.len() as u32).to_le_bytes());
        place(entry, out.len());
        out.extend_from_slice(&entry.data);
    }
}

/// The items of a frame that ends at `end` of its file, after the first byte.
pub struct Items<'a> {
    input: &'a [u8],
    end: u64,
    term: u64,
}

impl<'a> Items<'a> {
    /// `None` when the frame is not one of a replicated log.
    pub fn new(payload: &'a [u8], end: u64) -> Option<Items<'a>> {
        let input = payload.strip_prefix(&[REPLICATED])?;
        Some(Items { input, end, term: 0 })
    }

    fn u64(&mut self) -> Option<u64> {
        take_i64(&mut self.input).map(|n| n as u64)
    }

    fn item(&mut self) -> Option<Item<'a>> {
        loop {
            let kind = match take_u8(&mut self.input)? {
                HARD => {
                    let mut hard = HardState::default();
                    (hard.term, hard.vote, hard.commit) = (self.u64()?, self.u64()?, self.u64()?);
                    return Some(Item::Hard(hard));
                }
                TERM => {
                    self.term = self.u64()?;
                    continue;
                }
                NORMAL => EntryType::EntryNormal,
                CONFIGURATION => EntryType::EntryConfChange,
                _ => return None,
            };
            let data = take_slice(&mut self.input)?;
            let offset = self.end.checked_sub((self.input.len() + data.len()) as u64)?;
            return Some(Item::Entry(Logged { term: self.term, kind, offset, data }));
        }
    }
}

impl<'a> Iterator for Items<'a> {
    /// `Err` means corruption.
    type Item = Result<Item<'a>, &'static str>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.input.is_empty() {
            return None;
        }
        let item = self.item();
        if item.is_none() {
            self.input = &[];
        }
        Some(item.ok_or("an entry is malformed"))
    }
}

/// The decoded content of an entry.
#[derive(Debug)]
pub enum EntryContent {
    /// A new leader's first entry.
    Nothing,
    Command {
        id: u64,
        command: Command,
    },
    /// A membership change and its updates to the member records.
    Members {
        change: ConfChange,
        command: Command,
    },
}

/// An entry's data: the proposal's number and its command.
pub fn encode(id: u64, command: &mut Command) -> Bytes {
    let mut out = id.to_le_bytes().to_vec();
    // Value locations are known only once the entry is in the log.
    command.encode(&mut Writer { out: &mut out, file: 0, base: 0 });
    out.into()
}

/// Reads an entry whose data is at `offset` of file `file`; `None` when it is damaged.
pub fn decode(
    kind: EntryType,
    data: &[u8],
    (file, offset): (u32, u64),
    values: bool,
) -> Option<EntryContent> {
    let end = offset + data.len() as u64;
    if kind != EntryType::EntryNormal {
        let change: ConfChange = protobuf::Message::parse_from_bytes(data).ok()?;
        let mut reader = Reader { input: &change.context, file, end, values: true };
        let command = Command::decode(&mut reader)?;
        return Some(EntryContent::Members { command, change });
    }
    if data.is_empty() {
        return Some(EntryContent::Nothing);
    }
    let (id, input) = data.split_first_chunk::<8>()?;
    let command = Command::decode(&mut Reader { input, file, end, values })?;
    Some(EntryContent::Command { id: u64::from_le_bytes(*id), command })
}

/// The commands of a frame of either kind, with their values.
pub enum Commands<'a> {
    Plain(Reader<'a>),
    Replicated(u32, Items<'a>),
}

impl<'a> Commands<'a> {
    pub fn new(payload: &'a [u8], file: u32, end: u64) -> Commands<'a> {
        match Items::new(payload, end) {
            Some(items) => Commands::Replicated(file, items),
            None => Commands::Plain(Reader { input: payload, file, end, values: true }),
        }
    }
}

impl Iterator for Commands<'_> {
    /// `None` means corruption.
    type Item = Option<Command>;

    fn next(&mut self) -> Option<Option<Command>> {
        match self {
            Commands::Plain(reader) => (!reader.is_empty()).then(|| Command::decode(reader)),
            Commands::Replicated(file, items) => loop {
                let Ok(item) = items.next()? else { return Some(None) };
                let Item::Entry(Logged { kind, offset, data, .. }) = item else { continue };
                match decode(kind, data, (*file, offset), true) {
                    Some(EntryContent::Nothing) => {}
                    Some(EntryContent::Command { command, .. } | EntryContent::Members { command, .. }) => {
                        return Some(Some(command));
                    }
                    None => return Some(None),
                }
            },
        }
    }
}

fn put_ids(out: &mut Vec<u8>, ids: &[u64]) {
    put_varint(out, ids.len() as u64);
    ids.iter().for_each(|id| put_varint(out, *id));
}

fn take_ids(input: &mut &[u8]) -> Option<Vec<u64>> {
    let count = take_varint(input)?;
    (count <= input.len() as u64).then_some(())?;
    (0..count).map(|_| take_varint(input)).collect()
}

/// A message between members.
pub fn put_message(out: &mut Vec<u8>, message: &Message) {
    out.push(message.get_msg_type() as u8);
    for n in [
        message.to,
        message.from,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.request_snapshot,
        u64::from(message.reject),
        message.reject_hint,
        message.priority as u64,
    ] {
        put_varint(out, n);
    }
    put_varint(out, message.context.len() as u64);
    out.extend_from_slice(&message.context);
    let snapshot = message.get_snapshot().get_metadata();
    put_varint(out, snapshot.index);
    if snapshot.index > 0 {
        put_varint(out, snapshot.term);
        put_ids(out, &snapshot.get_conf_state().voters);
        put_ids(out, &snapshot.get_conf_state().learners);
    }
    put_varint(out, message.entries.len() as u64);
    for entry in message.entries.iter() {
        out.push(entry.get_entry_type() as u8);
        put_varint(out, entry.term);
        put_varint(out, entry.index);
        put_varint(out, entry.data.len() as u64);
        out.extend_from_slice(&entry.data);
    }
}

/// Data of entries stays in `input`'s memory.
pub fn take_message(input: &mut Bytes) -> Option<Message> {
    let mut rest = &input[..];
    let kind = MESSAGE_TYPES.get(usize::from(take_u8(&mut rest)?))?;
    let mut message = Message::default();
    message.set_msg_type(*kind);
    for field in [
        &mut message.to,
        &mut message.from,
        &mut message.term,
        &mut message.log_term,
        &mut message.index,
        &mut message.commit,
        &mut message.commit_term,
        &mut message.request_snapshot,
    ] {
        *field = take_varint(&mut rest)?;
    }
    message.reject = take_varint(&mut rest)? != 0;
    message.reject_hint = take_varint(&mut rest)?;
    message.priority = take_varint(&mut rest)? as i64;
    let bytes = |rest: &mut &[u8]| {
        let len = usize::try_from(take_varint(rest)?).ok()?;
        let (bytes, after) = rest.split_at_checked(len)?;
        *rest = after;
        Some(input.slice_ref(bytes))
    };
    message.context = bytes(&mut rest)?;
    let index = take_varint(&mut rest)?;
    if index > 0 {
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = index;
        metadata.term = take_varint(&mut rest)?;
        let state = ConfState {
            voters: take_ids(&mut rest)?,
            learners: take_ids(&mut rest)?,
            ..ConfState::default()
        };
        metadata.set_conf_state(state);
    }
    let count = take_varint(&mut rest)?;
    (count <= rest.len() as u64).then_some(())?;
    let mut entries = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let mut entry = Entry::default();
        match take_u8(&mut rest)? {
            0 => {}
            1 => entry.set_entry_type(EntryType::EntryConfChange),
            _ => return None,
        }
        entry.term = take_varint(&mut rest)?;
        entry.index = take_varint(&mut rest)?;
        entry.data = bytes(&mut rest)?;
        entries.push(entry);
    }
    message.set_entries(entries.into());
    let read = input.len() - rest.len();
    bytes::Buf::advance(input, read);
    Some(message)
}

const MESSAGE_TYPES: [MessageType; 19] = [
    MessageType::MsgHup,
    MessageType::MsgBeat,
    MessageType::MsgPropose,
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgUnreachable,
    MessageType::MsgSnapStatus,
    MessageType::MsgCheckQuorum,
    MessageType::MsgTransferLeader,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn messages_and_frames_round_trip() {
        let mut command = Command::Compact { revision: 7 };
        let data = encode(9, &mut command);
        let entry = |index, term, data: &Bytes| Entry { index, term, data: data.clone(), ..Entry::default() };
        let entries = vec![entry(4, 2, &Bytes::new()), entry(5, 2, &data), entry(6, 3, &data)];
        let mut message = Message { to: 1, from: u64::MAX, term: 3, reject: true, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.context = "context".into();
        message.set_entries(entries.clone().into());
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (3, 1);
        metadata.mut_conf_state().voters = vec![1, 2];
        let mut out = Vec::new();
        put_message(&mut out, &message);
        put_message(&mut out, &Message::default());
        let mut input = Bytes::from(out);
        assert_eq!(take_message(&mut input), Some(message));
        assert_eq!(take_message(&mut input), Some(Message::default()));
        assert!(input.is_empty());

        let mut payload = vec![REPLICATED];
        let hard = HardState { term: 3, vote: 1, commit: 4, ..HardState::default() };
        put_hard(&mut payload, &hard);
        let mut places = Vec::new();
        put_entries(&mut payload, &entries, |_, at| places.push(at as u64 + 100));
        let items: Vec<Item<'_>> =
            Items::new(&payload, 100 + payload.len() as u64).unwrap().map(Result::unwrap).collect();
        assert!(matches!(&items[0], Item::Hard(read) if *read == hard));
        for ((item, entry), place) in items[1..].iter().zip(&entries).zip(places) {
            let Item::Entry(read) = item else { panic!() };
            assert_eq!((read.term, read.offset, read.data), (entry.term, place, &entry.data[..]));
        }
        let commands: Vec<_> = Commands::new(&payload, 1, 100 + payload.len() as u64).collect();
        assert_eq!(commands, [Some(command.clone()), Some(command)]);
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = take_message(&mut Bytes::from(bytes.clone()));
            let _ = decode(EntryType::EntryNormal, &bytes, (1, 0), true);
            let _ = decode(EntryType::EntryConfChange, &bytes, (1, 0), true);
            let payload = [&[REPLICATED][..], &bytes].concat();
            let _ = Commands::new(&payload, 1, payload.len() as u64).count();
        }
    }
}
