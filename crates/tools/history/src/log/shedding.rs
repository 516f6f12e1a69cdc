//! Keeps the log within its size: writes files again without the records that [`budget`] chooses.
//!
//! One pass frees a quarter of the limit, so it writes at most three times as much as has arrived since the last. Files
//! that become small are joined with their neighbours, into the first of them. After a kill, the others may still
//! exist, and the next start deletes them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::{FILES_MIN, Log, Progress, State, Summary, complain};
use crate::block::{self, Block, Origin};
use crate::budget::{self, Series, Usage};
use crate::entry::Action;
use crate::omission::Notes;
use crate::record::{Head, Millis};

/// The sizes of records on the disk are estimates, so one pass may free too little.
const PASSES_MAX: usize = 3;
/// The notes of all joined files go into one block, whose size is limited.
const JOINED_MAX: usize = 32;
/// A pass reads much, so a full disk must not cause one for each write.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Neighbouring files that become one.
struct Run {
    files: Vec<u64>,
    /// About the size of the result.
    bytes: u64,
    first: Millis,
    is_joinable: bool,
}

impl Log {
    /// Drops records if the log is beyond its size. Fails if it still is.
    pub(super) fn make_room(&self, state: &mut State) -> io::Result<()> {
        let limit = self.limits.bytes;
        if state.bytes() <= limit {
            return Ok(());
        }
        if state.failed_to_shed.is_some_and(|time| time.elapsed() < RETRY_AFTER) {
            return Err(io::Error::other("the history is full, and has just failed to drop entries"));
        }

        let enough = limit - limit / 8;
        for _ in 0..PASSES_MAX {
            let bytes = state.bytes();
            if bytes > enough {
                let outcome = self.shed(state, bytes - (limit - limit / 4));
                state.failed_to_shed = outcome.is_err().then(Instant::now);
                outcome?;
            }
        }

        // Only notes of gaps and unreadable blocks can be left.
        self.drop_old(state, enough);
        Ok(())
    }

    fn shed(&self, state: &mut State, excess: u64) -> io::Result<()> {
        for (number, file) in &mut state.files {
            file.usage.get_or_insert_with(|| budget::usage(&self.read(*number).blocks));
        }
        let usage =
            state.files.iter().map(|(number, file)| (*number, file.usage.as_deref().unwrap_or_default()));
        let chosen = budget::choose(usage, excess, self.limits.bytes / 2);
        tracing::debug!(excess, files = chosen.len(), "the change history is full; dropping entries");

        for run in self.runs(state, &chosen) {
            if run.files.iter().any(|number| chosen.contains_key(number)) {
                self.rewrite(state, &run.files, &chosen)?;
            }
        }
        Ok(())
    }

    /// Divides all files into runs, each within the size and the period of one file.
    fn runs(&self, state: &State, chosen: &BTreeMap<u64, Vec<Usage>>) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for (&number, file) in &state.files {
            let freed: u64 = chosen.get(&number).into_iter().flatten().map(|usage| usage.bytes).sum();
            let bytes = file.bytes.saturating_sub(freed);
            let is_joinable = !file.is_damaged && (freed > 0 || bytes < self.file_bytes() / 4);

            let fits = |run: &&mut Run| {
                is_joinable
                    && run.is_joinable
                    && run.files.len() < JOINED_MAX
                    && run.bytes + bytes <= self.file_bytes()
                    && file.last.saturating_sub(run.first) <= self.age() / Millis::from(FILES_MIN)
            };
            match runs.last_mut().filter(fits) {
                Some(run) => {
                    run.files.push(number);
                    (run.bytes, run.first) = (run.bytes + bytes, run.first.min(file.first));
                }
                None => runs.push(Run { files: vec![number], bytes, first: file.first, is_joinable }),
            }
        }
        runs
    }

    /// Replaces `files` by one file, which has notes in place of the chosen records.
    fn rewrite(
        &self,
        state: &mut State,
        files: &[u64],
        chosen: &BTreeMap<u64, Vec<Usage>>,
    ) -> io::Result<()> {
        let Some((&first, others)) = files.split_first() else { return Ok(()) };

        let mut remains = Remains::default();
        let mut is_damaged = false;
        for number in files {
            let found = match fs::read(self.path(*number)) {
                Ok(bytes) => block::read_all(bytes.into()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => {
                    // The next pass leaves this file alone.
                    if let Some(file) = state.files.get_mut(number) {
                        (file.is_damaged, file.usage) = (true, None);
                    }
                    return Err(error);
                }
            };

            let unwanted = chosen.get(number).into_iter().flatten().map(|usage| usage.series).collect();
            is_damaged |= found.is_damaged;
            found.blocks.iter().try_for_each(|block| remains.add(block, &unwanted))?;
        }

        let blocks = remains.finish()?;
        let mut bytes: Vec<u8> = blocks.iter().map(|block| &block.bytes[..]).collect::<Vec<_>>().concat();
        if is_damaged {
            bytes.extend(block::DAMAGE);
        }

        state.open.take_if(|(open, _)| files.contains(open));
        state.rewrites += 1;
        self.create_directory()?;
        atomic_file::write(&self.path(first), &bytes, 0o600)?;

        let mut summary = Summary::new(bytes.len() as u64, is_damaged);
        blocks.iter().for_each(|block| summary.add(block, &mut Progress::new()));
        state.files.insert(first, summary);
        for number in others {
            state.files.remove(number);
            complain(&self.path(*number), fs::remove_file(self.path(*number)));
        }
        Ok(())
    }
}

/// What is left of the blocks of a run.
#[derive(Default)]
struct Remains {
    blocks: Vec<Block>,
    notes: HashMap<Origin, Notes>,
}

impl Remains {
    fn add(&mut self, block: &Block, unwanted: &HashSet<Series>) -> io::Result<()> {
        let notes = self.notes.entry(block.origin).or_default();
        let smaller = block.without(|head: &Head| {
            let goes = match head.action {
                Action::Gap => head.dropped.is_some(),
                _ => unwanted.contains(&Series::of(head)),
            };
            if goes {
                notes.add(head.clone());
            }
            goes
        })?;

        // A copy, because the block shares its memory with the whole file.
        self.blocks.push(smaller.unwrap_or_else(|| block.detached()));
        Ok(())
    }

    /// The last block of each origin takes the origin's notes, so a server that copies the others gets the notes too.
    /// That block stays even if it is empty, because its number keeps the dropped blocks from being copied back.
    fn finish(mut self) -> io::Result<Vec<Block>> {
        let mut kept = Vec::new();
        for block in self.blocks.into_iter().rev() {
            match self.notes.remove(&block.origin) {
                Some(notes) => kept.push(block.with(notes.into_records().collect())?),
                None if block.is_empty() => {}
                None => kept.push(block),
            }
        }
        kept.reverse();
        Ok(kept)
    }
}
