//! Gets files out of a restic snapshot, and compares each with its checksum.
//!
//! `restic dump` needs no room, but delivers one file or a whole directory, and stops at the first damage. `restic restore`
//! takes any selection and goes on after damage, but writes to the server's disk. So most of a directory is dumped, and
//! all else is restored in batches.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};

use terminal::Progress;
use volume_copy::Tree;
use volume_copy::content::{Contents, Hasher, Outcome, Piece, Sink, pass_on, read_file};
use volume_copy::listing::{Listing, ROOT, Record, ancestors, is_within};

use crate::restic::{Restic, Snapshot, Watched};
use crate::scratch::Scratch;

const BATCH_BYTES_MAX: u64 = 1 << 30;
/// Restic tries every pattern on every name, and the command line is limited too.
const PATTERN_BYTES_MAX: usize = 64 << 10;
/// What a file costs besides its bytes.
pub const BYTES_PER_FILE: u64 = 4096;
/// A dump asks a remote repository for each file separately, which is too slow for smaller ones.
const REMOTE_DUMP_BYTES_MIN: u64 = 1 << 20;
const TAR_BLOCK: u64 = 512;
/// A greater length is only in the extended header that precedes the usual one.
const TAR_LENGTH_MAX: u64 = (8 << 30) - 1;

/// A directory's tar archive, whose regular files are those of the listing, in its order.
struct Dump {
    input: BufReader<Watched>,
    /// The position at which the archive goes on.
    next: usize,
}

struct Batch {
    tree: Option<Tree>,
    last: usize,
    _scratch: Scratch,
}

pub struct Extraction<'a> {
    restic: &'a Restic,
    snapshot: &'a Snapshot,
    /// All of the snapshot. Positions in this file refer to it.
    listing: &'a Listing,
    /// The part of it to which announcements refer.
    selected: &'a Listing,
    waiting: VecDeque<usize>,
    dump: Option<Dump>,
    batch: Option<Batch>,
    progress: Progress,
}

impl Contents for Extraction<'_> {
    fn announce(&mut self, mut positions: Vec<usize>) -> io::Result<()> {
        if self.selected.records.len() < self.listing.records.len() {
            for position in &mut positions {
                let path = self.selected.records[*position].path();
                *position = self.listing.position(path).ok_or(io::ErrorKind::NotFound)?;
            }
        }

        self.progress
            .set_total(positions.iter().map(|position| self.listing.records[*position].length).sum());
        self.batch = None;
        self.dump = match self.directory_worth_dumping(&positions) {
            Some(top) => Some(Dump { input: self.start_dump(&self.listing.records[top])?, next: top }),
            None => None,
        };
        self.waiting = positions.into();
        Ok(())
    }

    fn copy_next(&mut self, sink: Sink<'_>) -> io::Result<Outcome> {
        let position = *self.waiting.front().ok_or(io::ErrorKind::UnexpectedEof)?;
        let length = self.listing.records[position].length;
        let is_intact =
            length == 0 || self.copy_from_dump(position, sink)? || self.copy_from_batch(position, sink)?;

        self.waiting.pop_front();
        self.progress.advance(length);
        Ok(if is_intact { Outcome::Intact } else { Outcome::Lost })
    }
}

impl<'a> Extraction<'a> {
    pub fn new(
        restic: &'a Restic,
        snapshot: &'a Snapshot,
        listing: &'a Listing,
        selected: &'a Listing,
    ) -> Self {
        let progress = Progress::bytes(snapshot.tag("claim").unwrap_or(snapshot.file()), None);
        Extraction {
            restic,
            snapshot,
            listing,
            selected,
            waiting: VecDeque::new(),
            dump: None,
            batch: None,
            progress,
        }
    }

    fn cost(&self, position: usize) -> u64 {
        self.listing.records[position].length + BYTES_PER_FILE
    }

    fn directory_worth_dumping(&self, positions: &[usize]) -> Option<usize> {
        let [first, .., last] = positions else { return None };
        let [first_path, last_path] = [first, last].map(|position| self.listing.records[*position].path());
        let top = self.listing.position(ancestors(first_path).find(|above| is_within(last_path, above))?)?;

        let wanted: u64 = positions.iter().map(|position| self.cost(*position)).sum();
        let dumped: u64 = (top..=*last).map(|position| self.cost(position)).sum();
        let is_quick = self.restic.is_local() || wanted / positions.len() as u64 >= REMOTE_DUMP_BYTES_MIN;
        (is_quick && wanted >= dumped / 2).then_some(top)
    }

    fn start_dump(&self, record: &Record) -> io::Result<BufReader<Watched>> {
        self.restic.dump(self.snapshot, &record.path()[ROOT.len()..]).map_err(io::Error::other)
    }

    /// After any failure, the remaining files come from batches.
    fn copy_from_dump(&mut self, position: usize, sink: Sink<'_>) -> io::Result<bool> {
        let Some(mut dump) = self.dump.take() else { return Ok(false) };
        if dump.seek(self.listing, position).is_err() {
            return Ok(false);
        }

        let record = &self.listing.records[position];
        if !copy_checked(record, sink, |sink| pass_on(&mut dump.input, record.length, sink).map(drop))? {
            sink(Piece::Restart)?;
            return Ok(false);
        }
        self.dump = skip(&mut dump.input, record.length.wrapping_neg() % TAR_BLOCK).ok().map(|()| dump);
        Ok(true)
    }

    fn copy_from_batch(&mut self, position: usize, sink: Sink<'_>) -> io::Result<bool> {
        self.batch.take_if(|batch| batch.last < position);
        if self.batch.is_none() {
            self.batch = self.restore_batch()?;
        }

        let record = &self.listing.records[position];
        let Some(batch) = &self.batch else { return self.copy_alone(record, sink) };
        match batch.tree.as_ref().map(|tree| tree.open_file(record.path())) {
            Some(Ok(file)) => {
                copy_checked(record, sink, |sink| read_file(&file, record.length, sink).map(drop))
            }
            Some(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.copy_alone(record, sink)
            }
            _ => Ok(false),
        }
    }

    fn copy_alone(&self, record: &Record, sink: Sink<'_>) -> io::Result<bool> {
        let mut input = self.start_dump(record)?;
        let is_intact =
            copy_checked(record, sink, |sink| pass_on(&mut input, record.length, sink).map(drop))?;
        if !is_intact {
            self.check_reachable()?;
        }
        Ok(is_intact)
    }

    /// Restores as many of the waiting files as fit. `None` if that would be only one.
    fn restore_batch(&mut self) -> io::Result<Option<Batch>> {
        let scratch = self.restic.scratch()?;
        let room = BATCH_BYTES_MAX.min(scratch.free_bytes()? / 8);
        let mut bytes = 0;
        let fitting = self.waiting.iter().copied().take_while(|position| {
            bytes += self.cost(*position);
            bytes <= room
        });
        let mut positions: Vec<usize> = fitting.collect();

        while let [_, .., last] = positions[..] {
            if self.restore_into(&scratch, &positions)? {
                let tree = Tree::open(&scratch.path().join(self.snapshot.file())).ok();
                return Ok(Some(Batch { tree, last, _scratch: scratch }));
            }
            positions.truncate(positions.len() / 2);
        }
        Ok(None)
    }

    /// Returns false if restic must be asked for fewer files.
    fn restore_into(&self, scratch: &Scratch, positions: &[usize]) -> io::Result<bool> {
        let patterns = patterns(self.listing, positions);
        let prefix = self.snapshot.file().len();
        if patterns.iter().map(|pattern| prefix + pattern.len()).sum::<usize>() > PATTERN_BYTES_MAX {
            return Ok(false);
        }
        let Err(error) = self.restic.restore(self.snapshot, &patterns, scratch.path()) else {
            return Ok(true);
        };

        let error = format!("{error:#}");
        tracing::debug!(
            snapshot = self.snapshot.id,
            files = positions.len(),
            error,
            "restic could not restore all files"
        );
        self.check_reachable()?;

        // Restic ends with a count of its errors only if it has tried every file.
        let has_tried_all = error.contains("There were") && !error.contains("no space left");
        if !has_tried_all {
            let _ = std::fs::remove_dir_all(scratch.path().join(self.snapshot.file()));
        }
        Ok(has_tried_all)
    }

    /// A repository that has gone away is no reason to call files damaged.
    fn check_reachable(&self) -> io::Result<()> {
        let answer = self.restic.run(&["cat", "--no-lock", "snapshot", &self.snapshot.id]);
        answer.map(drop).map_err(|error| io::Error::other(format!("cannot read the repository: {error:#}")))
    }
}

/// Returns whether what `produce` has delivered is the record's content.
fn copy_checked(
    record: &Record,
    sink: Sink<'_>,
    produce: impl FnOnce(Sink<'_>) -> io::Result<()>,
) -> io::Result<bool> {
    let mut hasher = Hasher::default();
    produce(&mut |piece| hasher.add(piece).and_then(|()| sink(piece)))?;
    Ok(record.checksum == Some(hasher.finish()))
}

fn skip(input: &mut impl BufRead, bytes: u64) -> io::Result<()> {
    pass_on(input, bytes, &mut |_| Ok(()))?
}

impl Dump {
    /// Advances to the content of a file. Names need no parsing, since the checksum tells whether it is the right one.
    fn seek(&mut self, listing: &Listing, position: usize) -> io::Result<()> {
        for skipped in listing.records[self.next..position].iter().filter(|record| record.length > 0) {
            self.pass_next_file_header(skipped.length)?;
            skip(&mut self.input, skipped.length.next_multiple_of(TAR_BLOCK))?;
        }
        self.next = position + 1;
        self.pass_next_file_header(listing.records[position].length)
    }

    /// Empty files do not count, because restic also writes some pipes and devices as such.
    fn pass_next_file_header(&mut self, length: u64) -> io::Result<()> {
        let mut is_extended = false;
        let mut header = tar::Header::new_old();
        loop {
            self.input.read_exact(header.as_mut_bytes())?;
            // Restic also writes the zeros that end an archive when it gives up.
            if header.as_bytes() == &[0; TAR_BLOCK as usize] {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let kind = header.entry_type();
            if kind.is_file() && (header.entry_size()? > 0 || (is_extended && length > TAR_LENGTH_MAX)) {
                return Ok(());
            }
            is_extended = kind.is_pax_local_extensions();
            if !kind.is_dir() && !kind.is_symlink() {
                let bytes = header.entry_size()?.checked_next_multiple_of(TAR_BLOCK);
                skip(&mut self.input, bytes.ok_or(io::ErrorKind::InvalidData)?)?;
            }
        }
    }
}

/// Few patterns that match these files and no other regular file. Each is the shortest beginning of a path that the
/// nearest unwanted files do not share.
pub(super) fn patterns(listing: &Listing, positions: &[usize]) -> Vec<Vec<u8>> {
    let records = &listing.records;
    let mut patterns: Vec<Vec<u8>> = Vec::new();
    for run in positions.chunk_by(|one, next| !records[one + 1..*next].iter().any(Record::is_file)) {
        let before = records[..run[0]].iter().rfind(|record| record.is_file());
        let after = records[run[run.len() - 1] + 1..].iter().find(|record| record.is_file());

        for path in run.iter().map(|position| records[*position].path()) {
            let shared = |other: &Record| {
                other.path().iter().zip(path).take_while(|(one, other)| one == other).count()
            };
            let length = before.into_iter().chain(after).map(shared).max().unwrap_or(ROOT.len()) + 1;

            let mut pattern = Vec::new();
            for byte in &path[ROOT.len()..length.min(path.len())] {
                pattern.extend(br"\*?[]".contains(byte).then_some(b'\\'));
                pattern.push(*byte);
            }
            pattern.extend((length <= path.len()).then_some(b'*'));
            if patterns.last() != Some(&pattern) {
                patterns.push(pattern);
            }
        }
    }
    patterns
}
