//! Writes a tar archive. The same files give the same bytes, so that a repository stores them once.

use std::fs::File;
use std::io::{self, Write};

use crate::archive::{self, Entry, Layout};
use crate::tree::{self, CHUNK_BYTES};

pub struct Packer<W> {
    out: W,
    buffer: Vec<u8>,
}

impl<W: Write> Packer<W> {
    pub fn new(out: W) -> Packer<W> {
        Packer { out, buffer: vec![0; CHUNK_BYTES] }
    }

    /// Adds an entry; `content` is given for a regular file.
    pub fn add(&mut self, entry: &Entry, content: Option<&File>) -> io::Result<()> {
        let Some(file) = content else {
            return archive::write_header(&mut self.out, entry, &Layout::default());
        };
        let length = file.metadata()?.len();
        let layout = Layout { length, extents: tree::extents(file, length)? };

        archive::write_header(&mut self.out, entry, &layout)?;
        for (offset, length) in tree::chunks(&layout.extents) {
            tree::read_padded(file, &mut self.buffer[..length], offset)?;
            self.out.write_all(&self.buffer[..length])?;
        }
        archive::write_padding(&mut self.out, layout.stored_bytes())
    }

    pub fn finish(mut self) -> io::Result<()> {
        archive::write_end(&mut self.out)?;
        self.out.flush()
    }
}
