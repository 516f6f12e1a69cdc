//! Hands the files that arrive from a node to the threads that answer restic's reads.
//!
//! Restic opens files in the order of their names, and reads each once from its start. So the files that it needs are
//! fetched ahead in that order. If it does anything else, it is stopped before it can save a snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::{Condvar, Mutex};

use crate::restic::is_memory_scarce;

const BUFFER_BYTES_MAX: usize = 32 << 20;
/// While memory is scarce. It must hold several of the kernel's largest reads.
const SMALL_BUFFER_BYTES_MAX: usize = 4 << 20;
/// So that tiny files also fill the buffer.
const BYTES_PER_PIECE: usize = 512;
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A file's index among those that restic is expected to read.
pub type Turn = usize;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum End {
    ResticEnded,
    /// The node has failed, or the repository has too little room left.
    FetchFailed,
    /// Restic and the stored listing disagree about what the parent snapshot holds.
    UnexpectedAccess,
}

#[derive(Default)]
struct Arrived {
    pieces: VecDeque<Vec<u8>>,
    /// Where in the file the first piece begins, and where the last one ends.
    start: u64,
    end: u64,
}

#[derive(Default)]
struct State {
    files: BTreeMap<Turn, Arrived>,
    buffered: usize,
    buffered_max: usize,
    opened: usize,
    /// The files that restic has closed before their end. Their rest must not fill the buffer.
    abandoned: BTreeSet<Turn>,
    restic: Option<Pid>,
    end: Option<End>,
}

pub struct Feed {
    /// The inode number and length of each file, by turn.
    expected: Vec<(u64, u64)>,
    state: Mutex<State>,
    has_data: Condvar,
    has_room: Condvar,
}

impl Feed {
    pub fn new(expected: Vec<(u64, u64)>) -> Feed {
        let buffered_max = if is_memory_scarce() { SMALL_BUFFER_BYTES_MAX } else { BUFFER_BYTES_MAX };
        let state = Mutex::new(State { buffered_max, ..State::default() });
        Feed { expected, state, has_data: Condvar::new(), has_room: Condvar::new() }
    }

    /// Names the process to stop if the feed ends early. Returns false if it has ended already.
    pub fn set_restic(&self, process: Option<u32>) -> bool {
        let mut state = self.state.lock();
        state.restic = process.map(|id| Pid::from_raw(id as i32));
        state.end.is_none()
    }

    /// Returns the first of the reasons that were given.
    pub fn end(&self, reason: End) -> End {
        self.end_locked(&mut self.state.lock(), reason)
    }

    fn end_locked(&self, state: &mut State, reason: End) -> End {
        if let Some(restic) = state.restic.take() {
            let _ = kill(restic, Signal::SIGKILL);
        }
        self.has_data.notify_all();
        self.has_room.notify_all();
        *state.end.get_or_insert(reason)
    }

    pub fn has_opened_all(&self) -> bool {
        self.state.lock().opened == self.expected.len()
    }

    /// Adds the next bytes of a file. Waits while the buffer is full.
    pub fn push(&self, turn: Turn, bytes: &[u8]) -> io::Result<()> {
        let piece = bytes.to_vec();
        let mut state = self.state.lock();
        if state.buffered > state.buffered_max {
            self.has_room.wait_while(&mut state, |state| !state.is_running_low() && state.end.is_none());
        }
        if state.end.is_some() {
            return Err(io::Error::other("restic has stopped reading"));
        }
        if state.abandoned.contains(&turn) {
            return Ok(());
        }

        state.buffered += piece.len() + BYTES_PER_PIECE;
        let file = state.files.entry(turn).or_default();
        file.end += piece.len() as u64;
        match file.pieces.back_mut().filter(|last| last.len() < BYTES_PER_PIECE) {
            // A node must not fill the buffer with the crumbs of one file, for whose rest restic waits.
            Some(last) => {
                last.extend(piece);
                state.buffered -= BYTES_PER_PIECE;
            }
            None => file.pieces.push_back(piece),
        }
        self.has_data.notify_all();
        Ok(())
    }

    pub fn open(&self, inode: u64) -> Option<Turn> {
        let mut state = self.state.lock();
        let turn = state.opened;
        if self.expected.get(turn).is_none_or(|(expected, _)| *expected != inode) {
            self.end_locked(&mut state, End::UnexpectedAccess);
            return None;
        }
        state.opened += 1;
        Some(turn)
    }

    /// Waits for a part of a file. Unless the reader `may_return` to them, the pieces before that part are dropped.
    pub fn read(&self, turn: Turn, offset: u64, size: u32, may_return: bool) -> Option<Vec<u8>> {
        let end = self.expected.get(turn)?.1.min(offset.saturating_add(size.into()));
        if offset >= end {
            return Some(Vec::new());
        }

        let mut state = self.state.lock();
        while state.end.is_none() && state.files.get(&turn).is_none_or(|file| file.end < end) {
            // Not even a killed process ends before its reads are answered, and its other files may fill the buffer.
            if self.has_data.wait_for(&mut state, EXIT_CHECK_INTERVAL).timed_out()
                && state.restic.is_some_and(is_exiting)
            {
                return None;
            }
        }
        let Some(file) = state.files.get_mut(&turn).filter(|file| file.start <= offset && end <= file.end)
        else {
            self.end_locked(&mut state, End::UnexpectedAccess);
            return None;
        };

        let bytes = file.copy(offset, end);
        if !may_return {
            let freed = file.drop_before(end);
            self.free(&mut state, freed);
        }
        Some(bytes)
    }

    pub fn close(&self, turn: Turn) {
        let mut state = self.state.lock();
        let mut file = state.files.remove(&turn).unwrap_or_default();
        if self.expected.get(turn).is_some_and(|(_, length)| file.end < *length) {
            state.abandoned.insert(turn);
        }
        self.free(&mut state, file.drop_before(u64::MAX));
    }

    fn free(&self, state: &mut State, bytes: usize) {
        state.buffered -= bytes;
        if state.is_running_low() {
            self.has_room.notify_one();
        }
    }
}

/// Whether the main thread of a process has ended, or has yet to act on a SIGKILL.
fn is_exiting(process: Pid) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    status.lines().filter_map(|line| line.split_once(":\t")).any(|(name, value)| match name {
        "State" => value.starts_with('Z'),
        "SigPnd" => {
            u64::from_str_radix(value, 16).is_ok_and(|set| set & (1 << (Signal::SIGKILL as u8 - 1)) != 0)
        }
        _ => false,
    })
}

impl State {
    fn is_running_low(&self) -> bool {
        self.buffered < self.buffered_max * 3 / 4
    }
}

impl Arrived {
    fn copy(&self, from: u64, to: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity((to - from) as usize);
        let mut start = self.start;
        for piece in &self.pieces {
            let within = |offset: u64| offset.saturating_sub(start).min(piece.len() as u64) as usize;
            bytes.extend_from_slice(&piece[within(from)..within(to)]);
            start += piece.len() as u64;
        }
        bytes
    }

    /// Returns how much of the buffer that frees.
    fn drop_before(&mut self, offset: u64) -> usize {
        let mut freed = 0;
        while let Some(length) = self.pieces.front().map(Vec::len)
            && self.start + length as u64 <= offset
        {
            self.pieces.pop_front();
            self.start += length as u64;
            freed += length + BYTES_PER_PIECE;
        }
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_read_of_a_killed_restic_is_answered() {
        let feed = Feed::new(vec![(2, 100)]);
        let mut restic = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        feed.set_restic(Some(restic.id()));

        restic.kill().unwrap();
        assert_eq!(feed.read(0, 0, 100, false), None);
        restic.wait().unwrap();
    }
}
