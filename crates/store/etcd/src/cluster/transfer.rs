//! Snapshot transfer to another member: a header, versions in the order of revisions with their values, and an end
//! mark, each in a [`frame`](crate::frame) with its checksum. Read while writes continue, and written beside the
//! receiver's state.

use std::sync::atomic::Ordering;

use storage::{Error, KeyValue};

use super::RaftMessage;
use crate::checkpoint::{self, Mark, Position};
use crate::command::{put_bytes, put_i64, take_bytes, take_i64};
use crate::frame;
use crate::log::Received;
use crate::record::RecordRef;
use crate::shared::Shared;
use crate::snapshot::{Snapshot, Version, Writing};
use crate::state::{Header, State};

/// Keys and values in one frame.
const FRAME_BYTES: usize = 1 << 20;
const RECORDS_IN_CHUNK: usize = 4096;

/// Reads a state frame by frame. Reads the disk, so it belongs on a thread that may block.
pub struct Sending {
    snapshot: Snapshot,
    frames: u64,
    ended: bool,
}

impl Sending {
    pub fn new(snapshot: Snapshot) -> Sending {
        Sending { snapshot, frames: 0, ended: false }
    }

    fn frame(&mut self) -> Result<Option<Vec<u8>>, Error> {
        if self.ended {
            return Ok(None);
        }
        let mut out = Vec::new();
        let at = frame::begin(&mut out, self.frames);
        if self.frames == 0 {
            put_i64(&mut out, self.snapshot.header.revision);
            checkpoint::put_header(&mut out, &self.snapshot.header);
        } else {
            match self.snapshot.next(FRAME_BYTES)? {
                Some(versions) => versions.iter().for_each(|version| put_version(&mut out, version)),
                None => self.ended = true,
            }
        }
        frame::finish(&mut out, at);
        self.frames += 1;
        Ok(Some(out))
    }
}

impl Iterator for Sending {
    type Item = Result<Vec<u8>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.frame().transpose()
    }
}

fn put_version(out: &mut Vec<u8>, Version { sub, kv }: &Version) {
    put_bytes(out, &kv.key);
    for n in [i64::from(*sub), kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
        put_i64(out, n);
    }
    put_bytes(out, &kv.value);
}

fn take_version(input: &mut &[u8]) -> Option<Version> {
    let key = take_bytes(input)?;
    let sub = u32::try_from(take_i64(input)?).ok()?;
    let mut n = || take_i64(input);
    let (create_revision, mod_revision, version, lease) = (n()?, n()?, n()?, n()?);
    let value = take_bytes(input)?;
    Some(Version { sub, kv: KeyValue { key, value, create_revision, mod_revision, version, lease }.into() })
}

/// Writes the snapshot from `frames` alongside the current state. Blocks.
pub(crate) fn receive(
    shared: &Shared,
    message: RaftMessage,
    mut frames: impl FnMut() -> Option<Vec<u8>>,
) -> Result<Received, Error> {
    let cut = || Error::Unavailable("the snapshot is truncated".into());
    let failed = |e: std::io::Error| Error::Unavailable(format!("write the leader's snapshot: {e}"));
    let mut next = |expected: u64| -> Result<Vec<u8>, Error> {
        let bytes = frames().ok_or_else(cut)?;
        let frame =
            frame::read(&bytes, 0).filter(|frame| frame.index == expected && frame.end == bytes.len());
        frame.ok_or_else(|| Error::Unavailable("the snapshot was corrupted in transit".into()))?;
        Ok(bytes)
    };
    let first = next(0)?;
    let mut input = &first[frame::HEADER_LEN..];
    let header: Header = take_i64(&mut input)
        .and_then(|revision| checkpoint::take_header(&mut input, revision))
        .ok_or_else(cut)?;
    let mut writing = Writing::new(&*shared.disk, &shared.next_file);
    for number in 1.. {
        let bytes = next(number)?;
        let mut input = &bytes[frame::HEADER_LEN..];
        // An empty frame marks the end of the snapshot.
        if input.is_empty() {
            break;
        }
        while !input.is_empty() {
            writing.add(take_version(&mut input).ok_or_else(cut)?).map_err(failed)?;
        }
    }
    let (records, files) = writing.finish().map_err(failed)?;
    let metadata = message.get_snapshot().get_metadata();
    let mark = Some(Mark { term: metadata.term, newest_term: message.term, vote: 0 });
    let revision = header.revision;
    let position = Position { index: metadata.index, revision, file: 0, offset: 0, mark };
    let checkpoint = match begin_checkpoint(shared, position, &header, &records) {
        Ok(checkpoint) => checkpoint,
        Err(error) => {
            // The files would fill a full disk further.
            let names = files.iter().map(|(name, _)| name.to_string());
            for name in names.chain([checkpoint::temporary_name(position.index)]) {
                let _ = shared.disk.remove(&name);
            }
            return Err(failed(error));
        }
    };
    for (name, _) in &files {
        shared.files.open(*name).map_err(failed)?;
    }
    shared.disk_bytes.fetch_add(files.iter().map(|(_, len)| len).sum(), Ordering::Relaxed);
    let state = State::restored(header, records);
    Ok(Received { message, state, checkpoint, revision, files })
}

/// Writes all of a checkpoint but its end.
fn begin_checkpoint(
    shared: &Shared,
    position: Position,
    header: &Header,
    records: &[RecordRef],
) -> std::io::Result<checkpoint::Writer> {
    let mut checkpoint = checkpoint::Writer::begin(&*shared.disk, position, header)?;
    for chunk in records.chunks(RECORDS_IN_CHUNK) {
        checkpoint.add(chunk)?;
    }
    checkpoint.sync()?;
    Ok(checkpoint)
}
