//! Recovers the state from disk: the newest checkpoint, then every log entry after it.

use std::io;

use storage::{Error, KeyRange, RangeResponse, Revision};

use std::collections::VecDeque;
use std::sync::Arc;

use crate::checkpoint::{self, Position};
use crate::command::{Command, Reader};
use crate::disk::Disk;
use crate::files::{FileName, Files};
use crate::first_start;
use crate::frame::{Frames, Tail};
use crate::members::{self, Record};
use crate::raft_log::codec::{self, EntryContent, Item, Items, Logged};
use crate::raft_log::{Kept, Placed};
use crate::request::Query;
use crate::state::State;

const VERSION_FILE: &str = "VERSION";
/// The version of a standalone member's directory.
const VERSION: &str = "2\n";
/// The version of a replicated member's directory, followed by the member and cluster IDs.
const REPLICATED_VERSION: &str = "3 ";

/// Which member of which cluster a directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub member: u64,
    pub cluster: u64,
}

impl Owner {
    fn parse(text: &[u8]) -> Option<Owner> {
        let rest = std::str::from_utf8(text).ok()?.strip_prefix(REPLICATED_VERSION)?;
        let (member, cluster) = rest.trim_end().split_once(' ')?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        Some(Owner { member: number(member)?, cluster: number(cluster)? })
    }
}

/// The state recovered from disk.
pub struct Recovered {
    pub state: State,
    /// The index of the last entry applied.
    pub index: u64,
    pub checkpoint: Option<Position>,
    /// The length of the checkpoint.
    pub checkpoint_bytes: u64,
    /// Logs by the index of their first entry, and data files.
    pub files: Vec<(FileName, u64)>,
    /// Bytes of log after the checkpoint.
    pub since_checkpoint: u64,
    /// The state that Raft resumes from, if the log is replicated.
    pub kept: Option<Kept>,
    /// The directory's member and cluster IDs, if it has been part of a cluster.
    pub owner: Option<Owner>,
}

fn unreadable(what: &str) -> impl Fn(io::Error) -> Error + '_ {
    move |e| Error::Unavailable(format!("{what}: {e}"))
}

/// Records the member and cluster that own the directory. It then no longer opens as an unreplicated store.
pub fn mark_owner(disk: &dyn Disk, owner: Owner) -> io::Result<()> {
    let temporary = format!("{VERSION_FILE}.tmp");
    let mut file = disk.append_to(&temporary, 0)?;
    file.append(format!("{REPLICATED_VERSION}{:x} {:x}\n", owner.member, owner.cluster).as_bytes())?;
    file.sync()?;
    disk.rename(&temporary, VERSION_FILE)
}

/// Refuses a directory of another layout, and marks a new one.
pub fn check_version(disk: &dyn Disk) -> Result<Option<Owner>, Error> {
    let names = disk.list().map_err(unreadable("list the data directory"))?;
    if names.iter().any(|name| name == VERSION_FILE) {
        let file = disk.open(VERSION_FILE).map_err(unreadable(VERSION_FILE))?;
        let mut text = vec![0; file.size().map_err(unreadable(VERSION_FILE))?.min(64) as usize];
        file.read_at(&mut text, 0).map_err(unreadable(VERSION_FILE))?;
        // An empty file is left by an interrupted write, in a directory without data.
        if text == VERSION.as_bytes() {
            return Ok(None);
        }
        if let Some(owner) = Owner::parse(&text) {
            // A store that was once restored may be marked for member 0, which Raft refused before anything was
            // replicated.
            return Ok(Some(owner).filter(|owner| owner.member != 0));
        }
        if !text.is_empty() {
            return Err(Error::Corrupt(format!(
                "the data directory has version {:?}; this program reads version {:?}",
                String::from_utf8_lossy(&text).trim_end(),
                VERSION.trim_end()
            )));
        }
    }
    if let Some(name) = first_start::foreign(disk, &names)? {
        return Err(Error::Corrupt(format!(
            "the data directory holds {name} but has no version marker; an earlier version wrote it, which this program does \
             not read"
        )));
    }
    let mark = || -> io::Result<()> {
        let mut file = disk.append_to(VERSION_FILE, 0)?;
        file.append(VERSION.as_bytes())?;
        file.sync()?;
        disk.sync()
    };
    mark().map_err(unreadable(VERSION_FILE))?;
    Ok(None)
}

/// What a data directory holds.
#[derive(Clone, Debug)]
pub struct Contents {
    pub revision: Revision,
    /// Empty until a new member has received the state.
    pub members: Vec<Record>,
}

/// Reads a data directory without starting its engine.
pub fn inspect(disk: Arc<dyn Disk>) -> Result<Contents, Error> {
    let Recovered { state, .. } = recover(&*disk, &Files::new(disk.clone(), 0))?;
    Ok(Contents { revision: state.revision(), members: members::all(state.meta()) })
}

/// Reads the keys in `range` and their values from a data directory, without starting its engine.
pub fn read_range(disk: Arc<dyn Disk>, range: KeyRange) -> Result<RangeResponse, Error> {
    let files = Files::new(disk.clone(), 0);
    let Recovered { state, .. } = recover(&*disk, &files)?;
    files.response(state.range(&Query::new(range))?)
}

/// Reads the state back. Files that are no longer needed are listed like the others.
pub fn recover(disk: &dyn Disk, files: &Files) -> Result<Recovered, Error> {
    first_start::log_first(disk)?;
    let owner = check_version(disk)?;
    let names = disk.list().map_err(unreadable("list the data directory"))?;
    for name in names.iter().filter(|n| n.ends_with(".tmp")) {
        // A checkpoint that was not finished.
        disk.remove(name).map_err(unreadable(name))?;
    }
    let mut lengths = Vec::new();
    for name in names.iter().filter_map(|n| FileName::parse(n)) {
        let text = name.to_string();
        let file = files.open(name).map_err(unreadable(&text))?;
        lengths.push((name, file.size().map_err(unreadable(&text))?));
    }
    lengths.sort_unstable_by_key(|(name, _)| name.file());

    let mut recovered = Recovered {
        state: State::default(),
        index: 0,
        checkpoint: None,
        checkpoint_bytes: 0,
        files: lengths,
        since_checkpoint: 0,
        kept: None,
        owner,
    };
    let mut checkpoints: Vec<u64> = names.iter().filter_map(|n| checkpoint::parse_name(n)).collect();
    checkpoints.sort_unstable();
    first_start::check_log(&names)?;
    if let Some(newest) = checkpoints.pop() {
        let name = checkpoint::name(newest);
        let file = disk.open(&name).map_err(unreadable(&name))?;
        recovered.checkpoint_bytes = file.size().map_err(unreadable(&name))?;
        let (position, state) = checkpoint::read(&name, file, &recovered.files)?;
        (recovered.index, recovered.state, recovered.checkpoint) = (position.index, state, Some(position));
        recovered.kept = position.mark.map(|mark| {
            let mut kept = Kept { before: (position.index, mark.term), ..Kept::default() };
            (kept.hard.term, kept.hard.vote, kept.hard.commit) =
                (mark.newest_term, mark.vote, position.index);
            kept
        });
    }
    for old in checkpoints {
        let name = checkpoint::name(old);
        disk.remove(&name).map_err(unreadable(&name))?;
    }
    replay_logs(disk, files, &mut recovered)?;
    Ok(recovered)
}

fn replay_logs(disk: &dyn Disk, files: &Files, recovered: &mut Recovered) -> Result<(), Error> {
    let mut logs: Vec<(u32, u64, usize)> = Vec::new();
    for (at, (name, _)) in recovered.files.iter().enumerate() {
        if let FileName::Log { file, first } = name {
            logs.push((*file, *first, at));
        }
    }
    if let Some(position) = recovered.checkpoint
        && position.file > 0
        && logs.last().is_none_or(|(file, ..)| *file < position.file)
    {
        return Err(Error::Corrupt(format!(
            "log file {:08x}, in which the entries after the checkpoint begin, is missing",
            position.file
        )));
    }
    let mut pending = VecDeque::new();
    for (i, (file, first, at)) in logs.iter().enumerate() {
        let name = recovered.files[*at].0;
        let index = recovered.kept.as_ref().map_or(recovered.index, |kept| kept.last());
        let is_last = i + 1 == logs.len();
        // The file at the checkpoint's position, and later ones, may hold a vote after their last entry.
        let counted = recovered.checkpoint.is_none_or(|p| p.mark.is_none() && p.file != *file);
        if counted && logs.get(i + 1).is_some_and(|(_, next, _)| *next <= recovered.index + 1) {
            // The checkpoint covers this file, which is kept only for its values.
            continue;
        }
        let replicated = recovered.checkpoint.filter(|position| position.mark.is_some());
        if replicated.is_some_and(|position| *file < position.file) {
            // The file's entries and terms beyond the checkpoint are obsolete.
            continue;
        }
        let begins_here = replicated.is_some_and(|position| *file == position.file);
        if !begins_here && *first > index + 1 {
            return Err(Error::Corrupt(format!(
                "{name} begins at entry {first}, but entries {} to {} are missing",
                index + 1,
                first - 1
            )));
        }
        let text = name.to_string();
        let start = recovered.checkpoint.filter(|p| p.file == *file).map_or(0, |p| p.offset);
        let reader = disk.open(&text).map_err(unreadable(&text))?;
        let mut frames = Frames::new(reader, start).map_err(unreadable(&text))?;
        let len = frames.size();
        if len < start {
            return Err(Error::Corrupt(format!(
                "{name} is cut short: it ends at byte {len} instead of {start}"
            )));
        }
        while let Some(frame) = frames.read_next().map_err(unreadable(&text))? {
            let replayed = match Items::new(frame.payload, frame.end) {
                Some(items) => replay_replicated(
                    recovered,
                    &mut pending,
                    frame.index,
                    (*file, frame.start),
                    items,
                    files,
                ),
                None if recovered.kept.is_some() => {
                    Err("an entry without a term follows those with one".into())
                }
                None => {
                    let reader = Reader { input: frame.payload, file: *file, end: frame.end, values: false };
                    replay(&mut recovered.state, &mut recovered.index, frame.index, reader, files)
                }
            };
            replayed.map_err(|why| Error::Corrupt(format!("{name} at byte {}: {why}", frame.start)))?;
        }
        let end = frames.at();
        match frames.tail(recovered.index + 1).map_err(unreadable(&text))? {
            Tail::Clean => {}
            Tail::Zeros if is_last => recovered.files[*at].1 = end,
            Tail::Torn { .. } if is_last => {
                tracing::warn!(
                    segment = text,
                    offset = end,
                    bytes = len - end,
                    "discarded an incomplete write at the end of etcd's write-ahead log; the write was \
                     never acknowledged to a client"
                );
                recovered.files[*at].1 = end;
            }
            Tail::Zeros | Tail::Torn { .. } | Tail::Damaged { .. } => {
                return Err(Error::Corrupt(format!(
                    "{name} is damaged at byte {end} of {len}; entries follow it, so this is not an interrupted write"
                )));
            }
        }
        recovered.since_checkpoint += end - start;
    }
    Ok(())
}

/// Applies the entries of one frame that the state does not include yet.
fn replay(
    state: &mut State,
    index: &mut u64,
    first: u64,
    mut reader: Reader<'_>,
    files: &Files,
) -> Result<(), String> {
    let mut entry = first;
    while !reader.is_empty() {
        let command = Command::decode(&mut reader).ok_or("an entry is malformed")?;
        if entry > *index + 1 {
            return Err(format!("entries {} to {} are missing", *index + 1, entry - 1));
        }
        if entry == *index + 1 {
            // No proposer waits during replay; only the command's effect matters.
            let _ = state.apply(command, files);
            *index = entry;
        }
        entry += 1;
    }
    Ok(())
}

/// Records the locations of a frame's entries, and applies those known to be committed.
fn replay_replicated(
    recovered: &mut Recovered,
    pending: &mut VecDeque<EntryContent>,
    first: u64,
    (file, start): (u32, u64),
    items: Items<'_>,
    files: &Files,
) -> Result<(), String> {
    let Recovered { state, index: applied, kept, .. } = recovered;
    let kept = kept.get_or_insert_with(|| {
        // The log was unreplicated up to here, so all earlier entries are committed.
        let mut kept = Kept { before: (*applied, 1), ..Kept::default() };
        (kept.hard.term, kept.hard.commit) = (1, *applied);
        kept
    });
    let mut index = first;
    let mut committed = *applied;
    for item in items {
        match item? {
            Item::Hard(hard) => {
                kept.hard = hard;
                kept.hard.commit = kept.hard.commit.max(*applied);
                committed = kept.hard.commit;
            }
            Item::Entry(Logged { term, kind, offset, data }) => {
                let placed = Placed::new(term, kind, (file, offset), data);
                if index > kept.before.0 && !kept.put(index, placed) {
                    return Err(format!("entries {} to {} are missing", kept.last() + 1, index - 1));
                }
                if index > *applied {
                    pending.truncate((index - *applied - 1) as usize);
                    pending.push_back(
                        codec::decode(kind, data, (file, offset), false).ok_or("an entry is malformed")?,
                    );
                }
                index += 1;
            }
        }
    }
    // Apply only now: this frame's committed entries may replace entries left by another leader.
    while *applied < committed
        && let Some(content) = pending.pop_front()
    {
        if let EntryContent::Command { command, .. } | EntryContent::Members { command, .. } = content {
            let _ = state.apply(command, files);
        }
        *applied += 1;
    }
    if index - 1 > *applied {
        kept.frames.push_back((index - 1, file, start));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, HardState};

    use super::*;
    use crate::disk::Directory;
    use crate::raft_log::codec::REPLICATED;

    /// A frame with one entry that writes `key`.
    fn frame(hard: Option<HardState>, term: u64, key: &'static str) -> Vec<u8> {
        let changes = vec![(key.into(), Some("value".into()))];
        let data = codec::encode(1, &mut Command::Meta { expect: None, changes });
        let mut payload = vec![REPLICATED];
        if let Some(hard) = hard {
            codec::put_hard(&mut payload, &hard);
        }
        codec::put_entries(&mut payload, &[Entry { term, index: 1, data, ..Entry::default() }], |_, _| {});
        payload
    }

    #[test]
    fn an_entry_that_another_leader_replaced_is_not_applied() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(Arc::new(Directory::open(directory.path()).unwrap()), 0);
        let mut recovered = Recovered {
            state: State::default(),
            index: 0,
            checkpoint: None,
            checkpoint_bytes: 0,
            files: Vec::new(),
            since_checkpoint: 0,
            kept: Some(Kept::default()),
            owner: None,
        };
        let mut pending = VecDeque::new();
        // A follower learns of an entry and of its being committed in one message, and writes both as one frame.
        let committed = HardState { term: 2, commit: 1, ..HardState::default() };
        for payload in [frame(None, 1, "replaced"), frame(Some(committed), 2, "committed")] {
            let items = Items::new(&payload, payload.len() as u64).unwrap();
            replay_replicated(&mut recovered, &mut pending, 1, (1, 0), items, &files).unwrap();
        }
        let keys: Vec<&[u8]> = recovered.state.meta().keys().map(|key| &**key).collect();
        assert_eq!((recovered.index, keys), (1, vec![&b"committed"[..]]));
    }
}
