//! One run of restic on a node's listing.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use terminal::Progress;
use volume_copy::content::{Checksum, Contents, Hasher, Outcome, Piece};
use volume_copy::listing::Listing;

use super::feed::{End, Feed};
use super::view::{Mount, View};
use crate::restic::Restic;

/// After so many bytes, an upload that may not fit looks at the repository's free space again.
const ROOM_CHECK_BYTES: u64 = 4 << 20;

/// Restic did not read the files that it was expected to. The parent snapshot is probably damaged.
#[derive(Debug)]
pub struct UnusableParent;

impl std::fmt::Display for UnusableParent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("restic did not read the files that have changed, each once and in order")
    }
}

/// A file that restic has read.
pub struct Fetched {
    pub position: usize,
    pub checksum: Checksum,
    pub outcome: Outcome,
}

pub struct NewSnapshot<'a> {
    pub restic: &'a Restic,
    /// Of the top directory.
    pub name: &'a str,
    pub tags: &'a [String],
    pub parent: Option<&'a str>,
    /// The parent has the files with a checksum.
    pub listing: &'a Arc<Listing>,
    pub inodes: &'a [u64],
    /// The upload ends if fewer bytes are free in the repository.
    pub kept_free: u64,
}

impl NewSnapshot<'_> {
    /// Returns the snapshot's ID. It has zeros in place of the files that were lost.
    pub fn save(&self, contents: &mut dyn Contents, label: &str) -> Result<(String, Vec<Fetched>)> {
        let lacking = self.listing.files().filter(|(_, file)| file.checksum.is_none());
        let (positions, expected): (Vec<usize>, Vec<(u64, u64)>) =
            lacking.map(|(position, file)| (position, (self.inodes[position], file.length))).unzip();
        let bytes: u64 = expected.iter().map(|(_, length)| length).sum();
        let progress = Progress::bytes(label, Some(bytes));
        let may_not_fit = self.restic.ensure_free(self.kept_free.saturating_add(bytes)).is_err();
        let feed = Arc::new(Feed::new(expected));

        let (fetched, (saved, end)) = std::thread::scope(|scope| {
            let restic = scope.spawn(|| (self.run_restic(&feed), feed.end(End::ResticEnded)));
            let fetched = self.fetch(contents, positions, &feed, &progress, may_not_fit);
            if fetched.is_err() {
                feed.end(End::FetchFailed);
            }
            (fetched, restic.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });

        match (end, fetched) {
            (End::FetchFailed, Err(error)) => Err(error),
            (end, fetched) => {
                ensure!(end != End::UnexpectedAccess, UnusableParent);
                let id = saved?;
                ensure!(feed.has_opened_all(), UnusableParent);
                Ok((id, fetched?))
            }
        }
    }

    /// Needs a thread of its own, for the mount namespace.
    fn run_restic(&self, feed: &Arc<Feed>) -> Result<String> {
        let mut mount = Mount::new(&self.restic.trees_dir(), self.name)?;
        mount
            .show(View::new(self.listing.clone(), self.inodes.to_vec(), feed.clone()))
            .context("start FUSE")?;

        let bytes = self.listing.files().map(|(_, file)| file.length).sum();
        let saved = self.restic.save_tree(self.name, self.tags, self.parent, bytes, |id| feed.set_restic(id));
        // The unmount waits for the threads that wait for the feed.
        feed.end(End::ResticEnded);
        saved
    }

    fn fetch(
        &self,
        contents: &mut dyn Contents,
        positions: Vec<usize>,
        feed: &Feed,
        progress: &Progress,
        may_not_fit: bool,
    ) -> Result<Vec<Fetched>> {
        contents.announce(positions.clone())?;
        let mut fetched = Vec::with_capacity(positions.len());
        let mut unchecked_bytes = 0;
        let mut room = Ok(());
        for (turn, position) in positions.into_iter().enumerate() {
            let mut hasher = Hasher::default();
            let mut pass_on = |bytes: &[u8]| {
                unchecked_bytes += bytes.len() as u64;
                if may_not_fit && unchecked_bytes >= ROOM_CHECK_BYTES {
                    unchecked_bytes = 0;
                    room = self.restic.ensure_free(self.kept_free);
                }
                if room.is_err() {
                    return Err(std::io::ErrorKind::StorageFull.into());
                }

                progress.advance(bytes.len() as u64);
                hasher.add(Piece::Data(bytes))?;
                feed.push(turn, bytes)
            };

            let mut left = self.listing.records[position].length;
            let outcome = contents.copy_next(&mut |piece| {
                piece.expand(|bytes| {
                    left -= bytes.len() as u64;
                    pass_on(bytes)
                })
            });
            let outcome =
                match outcome.and_then(|outcome| Piece::Hole(left).expand(pass_on).map(|()| outcome)) {
                    Ok(outcome) => outcome,
                    Err(error) => return room.and(Err(error.into())),
                };
            fetched.push(Fetched { position, checksum: hasher.finish(), outcome });
        }
        Ok(fetched)
    }
}
