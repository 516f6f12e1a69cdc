//! Reads a tar archive as a listing with its contents.

use std::collections::VecDeque;
use std::io::{self, BufRead};

use crate::archive::{self, Entry, Kind, Layout, damaged};
use crate::content::{Contents, Hasher, Outcome, Piece, Sink, pass_on};
use crate::listing::{Listing, Record, check_path};

/// Reads a whole archive, and lists its files with their checksums. A file's identity is its number in the archive.
pub fn list(mut input: impl BufRead) -> io::Result<Listing> {
    let mut listing = Listing::default();
    while let Some((entry, layout)) = archive::read_header(&mut input)? {
        check_path(&entry.path)?;
        let mut hasher = Hasher::default();
        read_content(&mut input, &layout, &mut |piece| hasher.add(piece))?;

        let record = match &entry.kind {
            Kind::HardLink(target) => {
                let first = listing.position(target).ok_or_else(|| damaged("the target of a link"))?;
                listing.records[first].is_linked = true;
                Record { entry: Entry { kind: Kind::File, ..entry }, ..listing.records[first] }
            }
            Kind::File => Record {
                length: layout.length,
                allocated: layout.stored_bytes(),
                identity: listing.records.len() as u64,
                checksum: Some(hasher.finish()),
                ..Record::of(entry)
            },
            _ => Record::of(entry),
        };
        listing.records.push(record);
    }

    archive::read_end(&mut input)?;
    listing.settle()?;
    Ok(listing)
}

fn read_content(input: &mut impl BufRead, layout: &Layout, sink: Sink<'_>) -> io::Result<()> {
    let mut offset = 0;
    for extent in &layout.extents {
        sink(Piece::Hole(extent.start - offset))?;
        pass_on(input, extent.end - extent.start, sink)??;
        offset = extent.end;
    }
    sink(Piece::Hole(layout.length - offset))?;
    archive::skip_padding(input, layout.stored_bytes())
}

/// The files of a listing that [`list`] has made, or of a part of it.
pub struct ArchivedContents<'a, R> {
    listing: &'a Listing,
    open: Box<dyn Fn() -> io::Result<R> + 'a>,
    /// The archive, and the number of its next entry.
    input: Option<(R, u64)>,
    waiting: VecDeque<usize>,
}

impl<'a, R> ArchivedContents<'a, R> {
    pub fn new(listing: &'a Listing, open: impl Fn() -> io::Result<R> + 'a) -> ArchivedContents<'a, R> {
        ArchivedContents { listing, open: Box::new(open), input: None, waiting: VecDeque::new() }
    }
}

impl<R: BufRead> Contents for ArchivedContents<'_, R> {
    fn announce(&mut self, positions: Vec<usize>) -> io::Result<()> {
        self.waiting = positions.into();
        Ok(())
    }

    fn copy_next(&mut self, sink: Sink<'_>) -> io::Result<Outcome> {
        let position = self.waiting.pop_front().ok_or(io::ErrorKind::UnexpectedEof)?;
        let wanted = self.listing.records[position].identity;
        // The content of a hard link can lie far behind.
        let (mut input, next) = match self.input.take().filter(|(_, next)| *next <= wanted) {
            Some(ahead) => ahead,
            None => ((self.open)()?, 0),
        };

        for number in next..=wanted {
            let (_, layout) = archive::read_header(&mut input)?.ok_or_else(|| damaged("a file"))?;
            read_content(&mut input, &layout, &mut |piece| {
                if number == wanted { sink(piece) } else { Ok(()) }
            })?;
        }
        self.input = Some((input, wanted + 1));
        Ok(Outcome::Intact)
    }
}
