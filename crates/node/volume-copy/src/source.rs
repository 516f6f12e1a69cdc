//! A server's side of reading files from a node.
//!
//! [`Source::open`] lists the files while their pods run, and [`Source::capture`] brings the listings to one instant.
//! The server then fetches only the files that it lacks. If one of those has changed by then and had no staged copy, the
//! server learns of it, and can capture a later instant.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader};
use std::os::unix::net::UnixStream;

use crate::checksums;
use crate::client::Conversation;
use crate::content::{self, Checksum, Contents, Outcome, Piece, Sink};
use crate::exclusions::Exclusions;
use crate::listing::{Change, Listing, ROOT, Record, shown};
use crate::protocol::{
    ArchiveReader, BATCH_FILES_MAX, Connection, DataLocation, Message, Report, unexpected,
};
use crate::wire::read_number;

/// The most memory that a node can make a server spend on listings.
const LISTINGS_BYTES_MAX: usize = 2 << 30;

pub struct Source {
    conversation: Conversation,
    /// Whether pods ran on the files when they were first listed.
    pub in_use: bool,
    pub has_hooks: bool,
}

impl Source {
    /// Also returns a listing for each place.
    ///
    /// The node works at a low priority if the caller does.
    pub fn open(stream: UnixStream, places: Vec<DataLocation>) -> io::Result<(Source, Vec<Listing>)> {
        Source::open_without(stream, places, Vec::new())
    }

    /// Like [`Source::open`], with the exclusions of each place.
    pub fn open_without(
        stream: UnixStream,
        places: Vec<DataLocation>,
        excluded: Vec<Exclusions>,
    ) -> io::Result<(Source, Vec<Listing>)> {
        let mut listings = vec![Listing::default(); places.len()];
        let is_urgent = !crate::priority::is_low();
        let conversation = Conversation::begin(stream, &Message::Open { places, is_urgent, excluded })?;
        let Message::Opened { in_use, has_hooks } = conversation.receive()? else {
            return Err(unexpected());
        };

        receive_changes(&conversation, &mut listings)?;
        Ok((Source { conversation, in_use, has_hooks }, listings))
    }

    /// Brings the listings up to date while the pods run.
    pub fn catch_up(&self, listings: &mut [Listing]) -> io::Result<()> {
        self.conversation.send(&Message::CatchUp)?;
        receive_changes(&self.conversation, listings).map(drop)
    }

    /// Has the node copy these files, as far as it has room, so that they can still be fetched after they have changed.
    pub fn stage(&self, root: usize, listing: &Listing, positions: &[usize]) -> io::Result<()> {
        for batch in positions.chunks(BATCH_FILES_MAX) {
            self.conversation.send_records(&Message::Stage { root }, listing, batch)?;
            self.conversation.receive_end()?;
        }
        Ok(())
    }

    /// Runs the pre hooks, and brings the listings to one instant. With `copies`, the node stages the files that have
    /// changed since [`Source::open`].
    pub fn capture(&self, listings: &mut [Listing], copies: bool) -> io::Result<Report> {
        self.conversation.send(&Message::Capture { copies })?;
        receive_changes(&self.conversation, listings)
    }

    /// Like [`Source::capture`] without copies, but returns the changes of each of the `roots` instead of applying them.
    /// While the node's watch works, this takes no time for unchanged files.
    pub fn capture_changes(&self, roots: usize) -> io::Result<(Vec<Vec<Change>>, Report)> {
        self.conversation.send(&Message::Capture { copies: false })?;

        let mut changes = Vec::from_iter((0..roots).map(|_| Vec::new()));
        let report = receive_each(&self.conversation, vec![0; roots], |root, change| {
            if matches!(&change, Change::Remove(path) if path == ROOT) {
                changes[root].clear();
            }
            changes[root].push(change);
        })?;
        Ok((changes, report))
    }

    /// Says that the captured files are safe, so that the post hooks run if they have had to wait. Returns why a file
    /// that changed got no copy, if one did not.
    pub fn release(&self, report: &mut Report) -> io::Result<Option<String>> {
        self.conversation.send(&Message::Release)?;
        let released = self.conversation.receive_end()?;
        report.failed_hooks.extend(released.failed_hooks);
        report.notes.extend(released.notes);
        Ok(released.inconsistent)
    }

    /// Has the node read these files. One that has changed since it was listed gets no checksum.
    pub fn checksums(
        &self,
        root: usize,
        listing: &Listing,
        positions: &[usize],
    ) -> io::Result<Vec<Option<Checksum>>> {
        checksums::ask(&self.conversation, &Message::FetchChecksums { root }, listing, positions)
    }

    pub fn contents<'a>(&'a self, root: usize, listing: &'a Listing) -> Fetch<'a> {
        let connection = &*self.conversation;
        Fetch {
            connection,
            root,
            listing,
            waiting: VecDeque::new(),
            asked: 0,
            advance: &|_| {},
            input: connection.buffered_reader(),
        }
    }
}

/// Why a copy with this file is not that of one instant. `uncopied` is from [`Source::release`].
pub fn explain_torn(path: &[u8], outcome: Outcome, uncopied: Option<String>) -> String {
    let what = if outcome == Outcome::Lost { "was deleted or unreadable" } else { "changed" };
    let cause = uncopied.map(|why| format!("; {why}")).unwrap_or_default();
    format!("{} {what} during the upload{cause}", shown(path))
}

pub(crate) fn receive_changes(connection: &Connection, listings: &mut [Listing]) -> io::Result<Report> {
    let memory_of = |listing: &Listing| listing.records.iter().map(Record::memory).sum();
    let memory = listings.iter().map(memory_of).collect();

    let report = receive_each(connection, memory, |root, change| listings[root].apply(change))?;
    listings.iter_mut().try_for_each(Listing::settle)?;
    Ok(report)
}

/// Passes each change to `keep`, with the number of its root. `memory` has the bytes that each root takes so far.
fn receive_each(
    connection: &Connection,
    mut memory: Vec<usize>,
    mut keep: impl FnMut(usize, Change),
) -> io::Result<Report> {
    let mut input = connection.buffered_reader();
    while !input.fill_buf()?.is_empty() {
        let root: usize = read_number(&mut input)?;
        let used = memory.get_mut(root).ok_or_else(unexpected)?;
        let change = Change::read(&mut input)?;
        match &change {
            Change::Put(record) => *used += record.memory(),
            Change::Remove(path) if path == ROOT => *used = 0,
            Change::Remove(path) => *used += size_of::<Record>() + path.len(),
            Change::Note(note) => *used += size_of::<Record>() + note.len(),
        }
        if memory.iter().sum::<usize>() > LISTINGS_BYTES_MAX {
            return Err(io::Error::other(
                "the list of its files exceeds 2 GiB, which is about 8 million files",
            ));
        }
        keep(root, change);
    }
    input.get_ref().report().cloned().ok_or_else(unexpected)
}

/// Fetches files in batches, so that small ones do not each cost a round trip.
pub struct Fetch<'a> {
    connection: &'a Connection,
    root: usize,
    listing: &'a Listing,
    waiting: VecDeque<usize>,
    /// How many of the waiting files the node is sending.
    asked: usize,
    advance: &'a dyn Fn(u64),
    input: BufReader<ArchiveReader<'a>>,
}

impl<'a> Fetch<'a> {
    /// Tells `advance` of the bytes that arrive.
    pub fn with_progress(self, advance: &'a dyn Fn(u64)) -> Fetch<'a> {
        Fetch { advance, ..self }
    }
}

impl Contents for Fetch<'_> {
    fn announce(&mut self, positions: Vec<usize>) -> io::Result<()> {
        self.waiting = positions.into();
        Ok(())
    }

    fn copy_next(&mut self, sink: Sink<'_>) -> io::Result<Outcome> {
        if self.asked == 0 {
            self.asked = self.waiting.len().min(BATCH_FILES_MAX);
            let batch = &self.waiting.make_contiguous()[..self.asked];
            self.connection.send_records(&Message::Fetch { root: self.root }, self.listing, batch)?;
            self.input = self.connection.buffered_reader();
        }

        let position = self.waiting.pop_front().ok_or_else(unexpected)?;
        let outcome =
            content::receive(&mut self.input, self.listing.records[position].length, &mut |piece| {
                if let Piece::Data(bytes) = piece {
                    (self.advance)(bytes.len() as u64);
                }
                sink(piece)
            })?;
        self.asked -= 1;
        if self.asked == 0 && !self.input.fill_buf()?.is_empty() {
            return Err(unexpected());
        }
        Ok(outcome)
    }
}
