//! Saves the roots of one node as of one instant.
//!
//! The node captures an instant, and restic then reads what its parent snapshot lacks while the pods run again. Busy
//! files come from staged copies. If another file changes before it is read, the next round captures a later instant,
//! and has only the changes since the first to upload.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use recovery::roots::Root;
use recovery::say;
use terminal::Progress;
use volume_copy::client::{self, Archive, Download};
use volume_copy::content::{Checksum, Outcome};
use volume_copy::exclusions::Exclusions;
use volume_copy::listing::{Listing, shown};
use volume_copy::source::{Source, explain_torn};
use volume_copy::{DataLocation, Report};

use super::parent::Parent;
use super::snapshot::{NewSnapshot, UnusableParent};
use super::view::Mount;
use super::{Earlier, read_back, stored_listing};
use crate::catalog::Backup;
use crate::index::{ARCHIVE_NOTE, Content, StoredTree};
use crate::restic::Restic;

const ROUNDS_MAX: usize = 3;
/// So much of a root's changes is staged as a precaution, which is cheaper than another round.
const PRECAUTION_BYTES: u64 = 256 << 20;
const PRECAUTION_FILES: usize = 2000;
/// The progress bar moves after each step, and each costs a round trip.
const COMPARED_FILES_PER_STEP: usize = 1000;
/// After a larger transfer, the listing is saved at once, so that an interrupted backup does not repeat the transfer.
const REPEATABLE_BYTES_MAX: u64 = 256 << 20;

pub struct Group<'a> {
    pub restic: &'a Restic,
    pub backup: &'a Backup,
    /// The backup whose tags a root's snapshots get. That is `backup`, unless the copy is only a draft.
    pub backup_of: &'a dyn Fn(&Root) -> Backup,
    pub earlier: &'a Earlier<'a>,
    /// The length up to which a root's listing goes into the index.
    pub room_in_index: usize,
    /// Decides which share of the unchanged files the node compares with their last backup.
    pub turn: Option<u64>,
    pub roots: &'a [Root],
    /// For each root, or empty.
    pub excluded: &'a [Exclusions],
    pub connect: &'a dyn Fn() -> Result<UnixStream>,
    /// Fails if a restore may have begun. A capture runs hooks, which could overwrite a restored dump.
    pub check_undisturbed: &'a dyn Fn() -> Result<()>,
    /// Gets the bytes that each root has to upload at most, before any hook runs. If it fails, nothing is saved.
    pub admit: &'a dyn Fn(Vec<u64>) -> Result<()>,
    /// Saving fails if it would leave fewer bytes free in the repository.
    pub kept_free: u64,
}

/// What the rounds so far have saved of one root.
#[derive(Default)]
struct Saved {
    parent: Parent,
    /// Each replaces the one before.
    snapshots: Vec<String>,
    inodes: Vec<u64>,
    /// The files that the last snapshot does not have as they were listed.
    torn: Vec<(usize, Outcome)>,
    sent_bytes: u64,
    /// A note about files that have new content but their old times.
    hidden_writes: Option<String>,
}

impl Group<'_> {
    /// Returns what was saved of each root.
    pub fn save(&self) -> Result<Vec<Content>> {
        let contents = self.save_trees_or_archives()?;
        self.restic.ensure_free(self.kept_free)?;
        Ok(contents)
    }

    fn save_trees_or_archives(&self) -> Result<Vec<Content>> {
        let Err(error) = Mount::probe(&self.restic.trees_dir()) else { return self.save_trees() };

        let (_, listings) = Source::open_without((self.connect)()?, self.places(), self.excluded.to_vec())?;
        (self.admit)(listings.iter().map(Listing::room).collect())?;

        let mut contents = self.save_archives()?;
        for content in &mut contents {
            content.report.notes.push(format!("{ARCHIVE_NOTE}this server cannot use FUSE ({error:#})"));
        }
        Ok(contents)
    }

    fn places(&self) -> Vec<DataLocation> {
        self.roots.iter().map(Root::place).collect()
    }

    fn save_trees(&self) -> Result<Vec<Content>> {
        let Group { restic, backup, earlier, .. } = *self;
        match self.save_trees_after(|root| earlier.parent(restic, &backup.lineage, root)) {
            Err(error) if error.is::<UnusableParent>() => {
                say!("warning: the last backup of {} is damaged, so all files are read again", self.roots[0]);
                self.save_trees_after(|_| Parent::default())
            }
            saved => saved,
        }
    }

    fn save_trees_after(&self, parent: impl Fn(&Root) -> Parent + Sync) -> Result<Vec<Content>> {
        let connection = (self.connect)()?;
        let roots = self.roots;
        let begin = |root| Saved { parent: parent(root), ..Saved::default() };

        // The node lists its files while restic reads the earlier listings.
        let (opened, saved) = std::thread::scope(|scope| {
            let saved = scope.spawn(|| roots.iter().map(begin).collect());
            let opened = Source::open_without(connection, self.places(), self.excluded.to_vec());
            (opened, saved.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        let (source, listings) = opened?;
        let mut transfer = Transfer { group: self, source, listings, saved };
        (self.admit)((0..roots.len()).map(|root| transfer.lacking_bytes(root)).collect())?;

        let report = transfer.save_one_instant()?;
        let contents = (0..self.roots.len()).map(|root| transfer.conclude(root, report.clone()));
        let contents = contents.collect::<Result<_>>()?;

        let replaced = transfer.saved.iter().flat_map(|saved| saved.snapshots.iter().rev().skip(1));
        self.restic.forget_unless_busy(&replaced.map(String::as_str).collect::<Vec<_>>());
        Ok(contents)
    }

    pub(super) fn save_archives(&self) -> Result<Vec<Content>> {
        let file = |root: &Root| format!("{}.tar", root.stored_name());
        let reusable = |root: &Root| self.earlier.catalog.reusable(&self.backup.lineage.cluster, &file(root));
        let known = self.roots.iter().filter_map(reusable).map(|(fingerprint, _)| fingerprint).collect();
        (self.check_undisturbed)()?;
        let mut download = Download::places((self.connect)()?, self.places(), known, self.excluded.to_vec())?;

        let mut contents = Vec::new();
        for root in self.roots {
            let Archive { bytes: expected, fingerprint, mut content } = download.next_archive()?;
            let tags = (self.backup_of)(root).root_tags(root, expected, fingerprint);
            let bytes = if let Some((_, snapshot)) =
                reusable(root).filter(|(known, _)| Some(*known) == fingerprint)
            {
                client::copy(&mut content, &mut std::io::sink())?;
                say!("{root} is unchanged, and is not read again");
                let saved = self.restic.save_again(snapshot, &tags)?;
                saved.context(
                    "its earlier copy cannot be used. Run isopod backup verify, and repeat the backup",
                )?
            } else {
                self.restic.save(&file(root), &tags, |out| {
                    let progress = Progress::bytes(&root.to_string(), Some(expected));
                    ensure!(
                        client::copy(progress.reader(&mut content), out)? > 0,
                        "the node sent an empty archive"
                    );
                    Ok(())
                })?
            };

            let report = content.report().context("the node did not complete the archive")?.clone();
            contents.push(Content { file: file(root), bytes, report, ..Content::default() });
        }
        Ok(contents)
    }
}

struct Transfer<'a> {
    group: &'a Group<'a>,
    source: Source,
    /// These two have an element for each root.
    listings: Vec<Listing>,
    saved: Vec<Saved>,
}

impl Transfer<'_> {
    fn lacking_bytes(&self, root: usize) -> u64 {
        let listing = &self.listings[root];
        let lacking = self.saved[root].parent.lacking(listing);
        lacking.into_iter().map(|position| listing.records[position].room()).sum()
    }

    fn save_one_instant(&mut self) -> Result<Report> {
        let roots = 0..self.listings.len();
        roots.clone().try_for_each(|root| self.find_hidden_writes(root))?;
        if self.source.in_use {
            roots.clone().try_for_each(|root| self.prepare(root))?;
        }

        let mut report = Report::default();
        for round in 1..=ROUNDS_MAX {
            (self.group.check_undisturbed)()?;
            let earlier = std::mem::replace(&mut report, self.source.capture(&mut self.listings, true)?);
            report.frozen_millis = report.frozen_millis.max(earlier.frozen_millis);
            report.failed_hooks.extend(earlier.failed_hooks);
            roots.clone().try_for_each(|root| self.upload(root))?;
            let uncopied = self.source.release(&mut report)?;

            let torn = roots.clone().find_map(|root| Some((root, *self.saved[root].torn.first()?)));
            let Some((root, (position, outcome))) = torn.filter(|_| report.inconsistent.is_none()) else {
                break;
            };
            let why = explain_torn(self.listings[root].records[position].path(), outcome, uncopied);
            tracing::debug!(root = %self.group.roots[root], round, why, "the saved files are not those of one instant");
            report.inconsistent = Some(why);
        }
        Ok(report)
    }

    /// Makes it likely that one round suffices.
    fn prepare(&mut self, root: usize) -> Result<()> {
        let listing = &self.listings[root];
        let mut lacking = self.saved[root].parent.lacking(listing);
        listing.busiest_first(&mut lacking);

        let mut bytes = 0;
        let staged = lacking.iter().take(PRECAUTION_FILES).take_while(|position| {
            let file = &listing.records[**position];
            bytes += file.room();
            file.is_open || bytes <= PRECAUTION_BYTES
        });
        let staged = staged.count();

        // Hooks should run once, and a lock that they take must not last for a long upload.
        if self.source.has_hooks && staged < lacking.len() {
            return self.upload(root);
        }
        Ok(self.source.stage(root, listing, &lacking[..staged])?)
    }

    /// Has the node read the files that are probably unchanged, which costs much less than their upload.
    fn recognize_unchanged(&mut self, root: usize) -> Result<()> {
        let listing = &self.listings[root];
        let doubtful = self.saved[root].parent.doubtful(listing);

        for (position, checksum) in doubtful.iter().zip(self.checksums(root, &doubtful)?) {
            if let Some(checksum) = checksum {
                self.saved[root].parent.recognize(&listing.records[*position], checksum);
            }
        }
        Ok(())
    }

    /// Has the node read some of the files that look unchanged, since a crash can lose a file's new times.
    fn find_hidden_writes(&mut self, root: usize) -> Result<()> {
        let listing = &self.listings[root];
        let parent = &self.saved[root].parent;
        let sample = self.group.turn.map(|turn| read_back::share(listing, turn)).unwrap_or_default();
        let suspects = parent.suspects(listing, &sample);

        let mut versions = HashSet::new();
        let mut altered = Vec::new();
        for (position, checksum) in suspects.iter().zip(self.checksums(root, &suspects)?) {
            let file = &listing.records[*position];
            if checksum == parent.checksum(file) {
                continue;
            }
            versions.insert(file.version);
            if checksum.is_some() {
                altered.push(file.path());
                say!(
                    "warning: {} in {} has new content but its old times, as after a crash or a fault of the disk. \
                     It is saved as it is now",
                    shown(file.path()),
                    self.group.roots[root]
                );
            }
        }

        self.saved[root].parent.distrust(&versions);
        self.saved[root].hidden_writes = altered.first().map(|path| {
            let files = terminal::count(altered.len(), "file");
            format!("{files} had new content but old times and may be damaged, such as {}", shown(path))
        });
        Ok(())
    }

    fn checksums(&self, root: usize, positions: &[usize]) -> Result<Vec<Option<Checksum>>> {
        let listing = &self.listings[root];
        let bytes =
            |some: &[usize]| some.iter().map(|position| listing.records[*position].length).sum::<u64>();
        let progress =
            Progress::bytes(&format!("comparing {}", self.group.roots[root]), Some(bytes(positions)));

        let mut checksums = Vec::new();
        for batch in positions.chunks(COMPARED_FILES_PER_STEP) {
            checksums.extend(self.source.checksums(root, listing, batch)?);
            progress.advance(bytes(batch));
        }
        Ok(checksums)
    }

    /// Makes a snapshot of a root's listing, which is the parent of the next.
    fn upload(&mut self, number: usize) -> Result<()> {
        self.recognize_unchanged(number)?;

        let root = &self.group.roots[number];
        let saved = &mut self.saved[number];
        saved.inodes = saved.parent.assign_inodes(&mut self.listings[number]);
        let parent = std::mem::take(&mut saved.parent).snapshot;

        let listing = Arc::new(std::mem::take(&mut self.listings[number]));
        let snapshot = NewSnapshot {
            restic: self.group.restic,
            name: &root.stored_name(),
            tags: &(self.group.backup_of)(root).root_tags(root, listing.room(), None),
            parent: parent.as_deref(),
            listing: &listing,
            inodes: &saved.inodes,
            kept_free: self.group.kept_free,
        };
        let (id, fetched) = snapshot.save(&mut self.source.contents(number, &listing), &root.to_string())?;

        let mut listing = Arc::unwrap_or_clone(listing);
        saved.torn.clear();
        for file in fetched {
            let record = &mut listing.records[file.position];
            record.checksum = Some(file.checksum);
            saved.sent_bytes += record.length;
            if file.outcome != Outcome::Intact {
                // What restic has is no version that the file ever had.
                record.version = RandomState::new().hash_one(0);
                saved.torn.push((file.position, file.outcome));
            }
        }

        let mut parent = Parent::default();
        listing.records.iter().zip(&saved.inodes).for_each(|(record, inode)| parent.add(record, *inode));
        saved.parent = parent.of_snapshot(id.clone());
        saved.snapshots.push(id);
        self.listings[number] = listing;
        Ok(())
    }

    /// Saves the listing of a root's last snapshot.
    fn conclude(&mut self, root: usize, mut report: Report) -> Result<Content> {
        // Zeros must not pass for a file. Each repetition shortens the listing.
        while self.saved[root].torn.iter().any(|(_, outcome)| *outcome == Outcome::Lost) {
            let lost = self.saved[root].torn.iter().filter(|(_, outcome)| *outcome == Outcome::Lost);
            self.listings[root].remove_files(&lost.map(|(position, _)| *position).collect::<Vec<_>>());
            self.upload(root)?;
        }

        let listing = &self.listings[root];
        let saved = &self.saved[root];
        let file = self.group.roots[root].stored_name();
        let snapshot = saved.snapshots.last().context("restic has saved no snapshot")?.clone();

        let write = |out: &mut dyn Write| stored_listing::write(listing, &saved.inodes, out);
        let room = if saved.sent_bytes > REPEATABLE_BYTES_MAX { 0 } else { self.group.room_in_index };
        let embedded = stored_listing::within(room, write);
        let listing_bytes = match &embedded {
            Some(bytes) => bytes.len() as u64,
            None => {
                let tags = (self.group.backup_of)(&self.group.roots[root]).listing_tags(&snapshot);
                self.group.restic.save_repeatable(&stored_listing::file_name(&file), &tags, write)?
            }
        };

        report.notes.extend(listing.notes.iter().chain(&saved.hidden_writes).cloned());
        let files = listing.files().count() as u64;
        let tree = StoredTree {
            snapshot,
            listing: embedded.map(stored_listing::Embedded::new),
            listing_bytes,
            files,
            sent_bytes: saved.sent_bytes,
        };
        Ok(Content { file, bytes: listing.room(), report, tree: Some(tree), ..Content::default() })
    }
}
