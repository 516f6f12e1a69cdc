//! The content of files on its way between a disk, a connection and a repository.

use std::fs::File;
use std::io::{self, BufRead, Write};
use std::os::unix::fs::MetadataExt;

use aws_lc_rs::digest;

pub use crate::listing::Checksum;
use crate::tree::{self, CHUNK_BYTES};
use crate::wire::{invalid, read_number, read_tag, write_bytes, write_number};

pub(crate) static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[derive(Clone, Copy)]
pub enum Piece<'a> {
    Data(&'a [u8]),
    /// So many zeros.
    Hole(u64),
    /// The pieces so far do not count, and the file begins again.
    Restart,
}

/// Takes the pieces of one file, in order.
pub type Sink<'a> = &'a mut dyn FnMut(Piece<'_>) -> io::Result<()>;

/// What the pieces of a file amount to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// They are the listed version.
    Intact,
    /// They have the listed length, but the file has changed since it was listed.
    Changed,
    /// The file is gone, unreadable or damaged, and the pieces are of no use.
    Lost,
}

/// Where the files of a listing come from.
pub trait Contents {
    /// Names the files that [`Contents::copy_next`] delivers, by ascending position. Those of an earlier call must all
    /// have been delivered.
    fn announce(&mut self, positions: Vec<usize>) -> io::Result<()>;

    /// An error ends the whole transfer. What concerns only this file is an [`Outcome`].
    fn copy_next(&mut self, sink: Sink<'_>) -> io::Result<Outcome>;
}

impl Piece<'_> {
    /// Spells out holes, for a receiver that can neither skip nor go back.
    pub fn expand(self, mut write: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        match self {
            Piece::Data(bytes) => write(bytes),
            Piece::Hole(length) => (0..length)
                .step_by(ZEROS.len())
                .try_for_each(|offset| write(&ZEROS[..(length - offset).min(ZEROS.len() as u64) as usize])),
            Piece::Restart => Err(io::Error::other("the transfer of a file broke off")),
        }
    }
}

pub struct Hasher(digest::Context);

impl Default for Hasher {
    fn default() -> Hasher {
        Hasher(digest::Context::new(&digest::SHA256))
    }
}

impl Hasher {
    pub fn add(&mut self, piece: Piece<'_>) -> io::Result<()> {
        piece.expand(|bytes| {
            self.0.update(bytes);
            Ok(())
        })
    }

    pub fn finish(self) -> Checksum {
        let mut checksum = [0; 32];
        checksum.copy_from_slice(self.0.finish().as_ref());
        checksum
    }
}

/// Passes on the next `length` bytes of `input`. The inner error is that of `input`, and the outer that of `sink`.
pub fn pass_on(input: &mut impl BufRead, mut length: u64, sink: Sink<'_>) -> io::Result<io::Result<()>> {
    while length > 0 {
        let bytes = match input.fill_buf() {
            Ok([]) => return Ok(Err(io::ErrorKind::UnexpectedEof.into())),
            Ok(bytes) => bytes,
            Err(error) => return Ok(Err(error)),
        };
        let count = length.min(bytes.len() as u64) as usize;
        sink(Piece::Data(&bytes[..count]))?;
        input.consume(count);
        length -= count as u64;
    }
    Ok(Ok(()))
}

/// Delivers exactly `length` bytes of a file, or else returns that it is unreadable.
pub fn read_file(file: &File, length: u64, sink: Sink<'_>) -> io::Result<Outcome> {
    let extents = match file.metadata() {
        Ok(metadata) if metadata.blocks() * 512 >= length => Ok(std::iter::once(0..length).collect()),
        _ => tree::extents(file, length),
    };
    let Ok(extents) = extents else { return Ok(Outcome::Lost) };

    let mut buffer = vec![0; length.min(CHUNK_BYTES as u64) as usize];
    let mut delivered = 0;
    for (offset, count) in tree::chunks(&extents) {
        if tree::read_padded(file, &mut buffer[..count], offset).is_err() {
            return Ok(Outcome::Lost);
        }
        if offset > delivered {
            sink(Piece::Hole(offset - delivered))?;
        }
        sink(Piece::Data(&buffer[..count]))?;
        delivered = offset + count as u64;
    }
    if length > delivered {
        sink(Piece::Hole(length - delivered))?;
    }
    Ok(Outcome::Intact)
}

/// Encodes the file that `produce` delivers, followed by its outcome.
pub(crate) fn send(
    out: &mut dyn Write,
    produce: impl FnOnce(Sink<'_>) -> io::Result<Outcome>,
) -> io::Result<Outcome> {
    let outcome = produce(&mut |piece| match piece {
        Piece::Data(bytes) => out.write_all(b"d").and_then(|()| write_bytes(out, bytes)),
        Piece::Hole(length) => out.write_all(b"h").and_then(|()| write_number(out, length)),
        Piece::Restart => out.write_all(b"r"),
    })?;
    out.write_all(match outcome {
        Outcome::Intact => b"I",
        Outcome::Changed => b"C",
        Outcome::Lost => b"L",
    })?;
    Ok(outcome)
}

/// Decodes one file, and fails unless it has the listed `length`.
pub(crate) fn receive(input: &mut impl BufRead, length: u64, sink: Sink<'_>) -> io::Result<Outcome> {
    let mut left = length;
    loop {
        match read_tag(input)? {
            tag @ (b'd' | b'h') => {
                let count = read_number(input)?;
                left = left.checked_sub(count).ok_or_else(|| invalid("length"))?;
                if tag == b'd' { pass_on(input, count, sink)?? } else { sink(Piece::Hole(count))? }
            }
            b'r' => {
                left = length;
                sink(Piece::Restart)?;
            }
            b'I' if left == 0 => return Ok(Outcome::Intact),
            b'C' if left == 0 => return Ok(Outcome::Changed),
            b'L' => return Ok(Outcome::Lost),
            _ => return Err(invalid("length")),
        }
    }
}
