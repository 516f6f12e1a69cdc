//! One run of restic on a node's listing.

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use terminal::Progress;
use volume_copy::content::{Checksum, Contents, Hasher, Outcome, Piece};
use volume_copy::listing::Listing;

use super::feed::{End, Feed};
use super::view::{Mount, View};
use crate::restic::Restic;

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
}

impl NewSnapshot<'_> {
    /// Returns the snapshot's ID. It has zeros in place of the files that were lost.
    pub fn save(&self, contents: &mut dyn Contents, label: &str) -> Result<(String, Vec<Fetched>)> {
        let lacking = self.listing.files().filter(|(_, file)| file.checksum.is_none());
        let (positions, expected): (Vec<usize>, Vec<(u64, u64)>) =
            lacking.map(|(position, file)| (position, (self.inodes[position], file.length))).unzip();
        let progress = Progress::bytes(label, Some(expected.iter().map(|(_, length)| length).sum()));
        let feed = Arc::new(Feed::new(expected));

        let (fetched, (saved, end)) = std::thread::scope(|scope| {
            let restic = scope.spawn(|| (self.run_restic(&feed), feed.end(End::ResticEnded)));
            let fetched = self.fetch(contents, positions, &feed, &progress);
            if fetched.is_err() {
                feed.end(End::NodeFailed);
            }
            (fetched, restic.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });

        match (end, fetched) {
            (End::NodeFailed, Err(error)) => Err(error.into()),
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
    ) -> io::Result<Vec<Fetched>> {
        contents.announce(positions.clone())?;
        let mut fetched = Vec::with_capacity(positions.len());
        for (turn, position) in positions.into_iter().enumerate() {
            let mut hasher = Hasher::default();
            let mut pass_on = |bytes: &[u8]| {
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
            })?;
            Piece::Hole(left).expand(pass_on)?;
            fetched.push(Fetched { position, checksum: hasher.finish(), outcome });
        }
        Ok(fetched)
    }
}
