//! Snapshot transfer to another member: a header, versions in the order of revisions with their values, and an end
//! mark, each in a [`frame`](crate::frame) with its checksum. Read while writes continue, and written beside the
//! receiver's state.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use storage::{Error, KeyValue};

use super::Letter;
use crate::checkpoint::{self, Mark, Position};
use crate::cleaner::DataWriter;
use crate::command::{put_bytes, put_i64, take_bytes, take_i64};
use crate::disk::Disk;
use crate::engine::Shared;
use crate::frame;
use crate::log::Received;
use crate::record::{Key, Record, RecordRef};
use crate::request::{Place, Value};
use crate::snapshot::{Snapshot, Version};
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

/// Writes incoming versions to data files and records their locations.
pub struct Writing<'a> {
    data: DataWriter<'a>,
    keys: HashMap<Bytes, Key>,
    records: Vec<RecordRef>,
}

impl<'a> Writing<'a> {
    pub fn new(disk: &'a dyn Disk, next_file: &'a AtomicU32) -> Writing<'a> {
        Writing {
            data: DataWriter::new(disk, next_file, 64 << 20),
            keys: HashMap::new(),
            records: Vec::new(),
        }
    }

    pub fn add(&mut self, Version { sub, kv }: Version) -> std::io::Result<()> {
        let key = self.keys.entry(kv.key.clone()).or_insert_with(|| Key::from(&kv.key[..])).clone();
        if kv.version == 0 {
            self.records.push(RecordRef::new(Record::tombstone(key, kv.mod_revision, sub)));
            return Ok(());
        }
        let value = Value::from(kv.value.clone());
        let (len, crc) = (value.len, value.crc);
        let place = if len == 0 { Place::default() } else { self.data.add(kv.key.clone(), value)? };
        let revisions = (kv.create_revision, kv.mod_revision, sub);
        self.records.push(RecordRef::new(Record::put(
            key,
            revisions,
            kv.version,
            kv.lease,
            (len, crc, place),
        )));
        Ok(())
    }

    /// Makes the values durable; the records by key, versions of one key oldest first, and the files.
    pub fn finish(mut self) -> std::io::Result<(Vec<RecordRef>, Vec<(crate::files::FileName, u64)>)> {
        self.data.finish()?;
        self.records.sort_unstable_by(|a, b| a.key.cmp(&b.key).then(a.position().cmp(&b.position())));
        Ok((self.records, std::mem::take(&mut self.data.created)))
    }
}

/// Writes the snapshot from `frames` alongside the current state. Blocks.
pub(crate) fn receive(
    shared: &Shared,
    letter: Letter,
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
    for (name, _) in &files {
        shared.files.open(*name).map_err(failed)?;
    }
    let metadata = letter.get_snapshot().get_metadata();
    let mark = Some(Mark { term: metadata.term, newest_term: letter.term, vote: 0 });
    let revision = header.revision;
    let position = Position { index: metadata.index, revision, file: 0, offset: 0, mark };
    let mut checkpoint = checkpoint::Writer::begin(&*shared.disk, position, &header).map_err(failed)?;
    for chunk in records.chunks(RECORDS_IN_CHUNK) {
        checkpoint.add(chunk).map_err(failed)?;
    }
    checkpoint.sync().map_err(failed)?;
    shared.disk_bytes.fetch_add(files.iter().map(|(_, len)| len).sum(), Ordering::Relaxed);
    let state = State::restored(header, records);
    Ok(Received { letter, state, checkpoint, revision, files })
}
