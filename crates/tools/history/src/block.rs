//! Records that one server wrote together: the unit of checksums, compression and copying.
//!
//! Format 1, with little-endian numbers:
//!
//! | bytes | content |
//! | --- | --- |
//! | 4 | `IHB1` |
//! | 4, 4 | the length of the rest, and its CRC-32 |
//! | 8, 8 | the origin, and the block's number there |
//! | 8, 8 | the earliest and the latest time of its records |
//! | 4, 4 each | the number of keys, and their hashes |
//! | rest | the records, deflated |

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};

use bytes::{Buf as _, Bytes};
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;

use crate::record::{Head, Millis, Record};

const MAGIC: &[u8] = b"IHB1";
const FRAME: usize = 12;
/// Reads as damage: it stands for the unreadable parts of a file that is written again.
pub const DAMAGE: [u8; FRAME] = [0xff; FRAME];
/// Above a full block with the largest record.
const INFLATED_MAX: u64 = 32 << 20;

/// One run of one server. It is random, so that numbers which a power failure took are never used again.
pub type Origin = u64;

#[derive(Clone, Debug)]
pub struct Block {
    pub origin: Origin,
    pub number: u64,
    pub first: Millis,
    pub last: Millis,
    keys: Bytes,
    deflated: Bytes,
    /// All of it, as it is stored and sent.
    pub bytes: Bytes,
}

/// The intact blocks of a file or a response.
pub struct Blocks {
    pub blocks: Vec<Block>,
    /// Whether something is unreadable, other than an end that was cut short or never written.
    pub is_damaged: bool,
}

impl Block {
    pub fn new(origin: Origin, number: u64, records: &[Record]) -> io::Result<Block> {
        let first = records.iter().map(|record| record.head.since()).min();
        let last = records.iter().map(|record| record.head.time).max();
        Block::spanning(origin, number, [first, last].map(|time| time.unwrap_or(0)), records)
    }

    /// The block with further records. If its own are unreadable, it loses them.
    pub fn with(self, more: Vec<Record>) -> io::Result<Block> {
        if more.is_empty() {
            return Ok(self);
        }
        let first = more.iter().map(|record| record.head.since()).fold(self.first, Millis::min);
        let last = more.iter().map(|record| record.head.time).fold(self.last, Millis::max);

        let mut records = self.records().unwrap_or_default();
        records.extend(more);
        Block::spanning(self.origin, self.number, [first, last], &records)
    }

    /// A copy that does not keep the rest of its file in memory.
    pub fn detached(&self) -> Block {
        Block::parse(Bytes::copy_from_slice(&self.bytes)).unwrap_or_else(|| self.clone())
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The block without some records; `None` if it has none of them. It keeps its number and times even if it is
    /// empty, so that it is not copied again from another server.
    pub fn without(&self, mut is_unwanted: impl FnMut(&Head) -> bool) -> io::Result<Option<Block>> {
        // Nothing is served of a block that cannot be read.
        let mut records = self.records().unwrap_or_default();
        let count = records.len();
        records.retain(|record| !is_unwanted(&record.head));
        if records.len() == count {
            return Ok(None);
        }
        Block::spanning(self.origin, self.number, [self.first, self.last], &records).map(Some)
    }

    fn spanning(origin: Origin, number: u64, times: [Millis; 2], records: &[Record]) -> io::Result<Block> {
        let keys: BTreeSet<u32> = records.iter().flat_map(Record::keys).collect();
        let mut out = vec![0; FRAME];
        out.extend([origin, number].map(u64::to_le_bytes).as_flattened());
        out.extend(times.map(Millis::to_le_bytes).as_flattened());
        out.extend((keys.len() as u32).to_le_bytes());
        out.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
        let mut plain = Vec::new();
        for record in records {
            record.write(&mut plain)?;
        }
        let mut encoder = DeflateEncoder::new(out, Compression::fast());
        encoder.write_all(&plain)?;
        let mut out = encoder.finish()?;
        let sums = [(out.len() - FRAME) as u32, crc32fast::hash(&out[FRAME..])].map(u32::to_le_bytes);
        out[..FRAME].copy_from_slice(&[MAGIC, sums.as_flattened()].concat());
        Block::parse(out.into()).ok_or_else(|| io::Error::other("a new block is not readable"))
    }

    fn parse(bytes: Bytes) -> Option<Block> {
        let mut rest = bytes.slice(FRAME..);
        let (origin, number) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
        let (first, last) = (rest.try_get_i64_le().ok()?, rest.try_get_i64_le().ok()?);
        let length = (rest.try_get_u32_le().ok()? as usize).checked_mul(4)?;
        let keys = (length <= rest.len()).then(|| rest.split_to(length))?;
        Some(Block { origin, number, first, last, keys, deflated: rest, bytes })
    }

    pub fn keys(&self) -> impl Iterator<Item = u32> {
        self.keys.as_chunks().0.iter().map(|key| u32::from_le_bytes(*key))
    }

    pub fn records(&self) -> io::Result<Vec<Record>> {
        let mut plain = Vec::new();
        DeflateDecoder::new(&self.deflated[..]).take(INFLATED_MAX).read_to_end(&mut plain)?;
        let (mut plain, mut records) = (Bytes::from(plain), Vec::new());
        while !plain.is_empty() {
            records.push(Record::read(&mut plain).ok_or(io::ErrorKind::InvalidData)?);
        }
        Ok(records)
    }
}

/// After a bad frame this does not search for the next one, which users could have put into an object.
pub fn read_all(mut bytes: Bytes) -> Blocks {
    let mut found = Blocks { blocks: Vec::new(), is_damaged: false };
    while bytes.len() >= FRAME {
        let Some(mut frame) = bytes.strip_prefix(MAGIC) else {
            found.is_damaged |= bytes.iter().any(|byte| *byte != 0);
            break;
        };
        let (length, sum) = (frame.get_u32_le() as usize, frame.get_u32_le());
        if length > bytes.len() - FRAME {
            break;
        }
        let block = Some(bytes.split_to(FRAME + length));
        match block.filter(|block| crc32fast::hash(&block[FRAME..]) == sum).and_then(Block::parse) {
            Some(block) => found.blocks.push(block),
            None => found.is_damaged = true,
        }
    }
    found
}
