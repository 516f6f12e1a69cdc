//! One tree while it is being read: each pass reports what has changed since the one before, and stages it.
//!
//! Only the receiver of those changes has the whole listing. A listed file can be fetched later either from its staged
//! copy, or from the tree, where its version then proves that it has not changed.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::rc::Rc;
use std::time::Duration;

use crate::content::Outcome;
use crate::listing::{Change, ROOT, Record, ancestors, shown};
use crate::protocol::Proceed;
use crate::staging::{Need, Staging};
use crate::stamp::{self, Stamps, WRITE_DURATION_MAX};
use crate::tree::{self, Depth, Found, Tree};
use crate::watch::{Allowance, Suspects, Watch};
use crate::writers::Inodes;

pub struct Pass<'a> {
    pub makes_copies: bool,
    /// Whether no pod can write during the pass.
    pub is_still: bool,
    /// `None` if any file may be open for writing.
    pub writers: Option<&'a Inodes>,
    pub proceed: Proceed<'a>,
}

pub struct Tracked {
    tree: Rc<Tree>,
    stamps: Stamps,
    staging: Staging,
    /// Without one, every pass walks the whole tree.
    watch: Option<Watch>,
    /// Why there is none. A single file needs none.
    pub watch_error: Option<io::Error>,
    /// Files that have changed after this time get a copy.
    busy_since: Duration,
    /// The files whose times proved nothing in the last pass, or have changed since; `None` if that pass is incomplete.
    unsettled: Option<Vec<Vec<u8>>>,
    /// Makes the versions of such files differ from pass to pass.
    salt: u64,
    /// Hashes of what the last pass and the one before it have seen.
    digests: [u64; 2],
    /// Why a file that changed has no copy.
    pub uncopied: Option<String>,
}

impl Tracked {
    pub fn new(tree: Tree, staging: Staging, allowance: Allowance) -> io::Result<Tracked> {
        let (watch, watch_error) =
            match tree.single_file().is_none().then(|| Watch::new(allowance)).transpose() {
                Ok(watch) => (watch, None),
                Err(error) => (None, Some(error)),
            };

        Ok(Tracked {
            stamps: Stamps::of(&tree)?,
            staging,
            watch,
            watch_error,
            busy_since: stamp::now().saturating_sub(WRITE_DURATION_MAX),
            unsettled: None,
            salt: 0,
            digests: [0; 2],
            uncopied: None,
            tree: Rc::new(tree),
        })
    }

    pub fn update(
        &mut self,
        pass: &Pass<'_>,
        report: &mut dyn FnMut(Change) -> io::Result<()>,
    ) -> io::Result<()> {
        let suspects = self.suspects(pass).unwrap_or_else(|| [(ROOT.to_vec(), Depth::All)].into());
        self.salt = stamp::random();
        self.digests = [0, self.digests[0]];

        let tree = self.tree.clone();
        let mut unsettled = Vec::new();
        for (path, depth) in &suspects {
            if ancestors(path).skip(1).any(|above| suspects.get(above) == Some(&Depth::All)) {
                continue;
            }
            if *depth == Depth::All {
                report(Change::Remove(path.clone()))?;
            }
            let omissions = tree.walk_from(path, *depth, |found| {
                (pass.proceed)()?;
                report(Change::Put(self.examine(&found, pass, &mut unsettled)?))
            })?;
            omissions.into_iter().try_for_each(|note| report(Change::Note(note)))?;
        }
        self.unsettled = Some(unsettled);
        Ok(())
    }

    fn suspects(&mut self, pass: &Pass<'_>) -> Option<Suspects> {
        let unsettled = self.unsettled.take();
        let watch = self.watch.as_mut()?;
        let mut suspects = watch.take(&self.tree, self.stamps, pass.writers.unwrap_or(&Inodes::new()))?;
        for path in unsettled? {
            suspects.insert(path, Depth::All);
        }
        pass.writers.map(|_| suspects)
    }

    /// Whether the tree stayed as it was during the last pass. Without a watch, only a freeze or a second walk tells.
    pub fn was_quiet(&self, is_frozen: bool) -> bool {
        self.watch
            .as_ref()
            .map_or(is_frozen || self.digests[0] == self.digests[1], |watch| watch.is_quiet(&self.tree))
    }

    fn examine(
        &mut self,
        found: &Found,
        pass: &Pass<'_>,
        unsettled: &mut Vec<Vec<u8>>,
    ) -> io::Result<Record> {
        let metadata = &found.metadata;
        let mut record = self.stamps.record(found);
        record.is_open = record.is_file() && pass.writers.is_some_and(|open| open.contains(&metadata.ino()));
        self.digests[0] = stamp::hash((self.digests[0], record.path(), record.version));
        if let Some(Err(error)) = self.watch.as_mut().map(|watch| watch.add(found, &record)) {
            self.watch = None;
            self.watch_error = Some(error);
        }
        if !record.is_file() {
            return Ok(record);
        }

        let may_be_mapped = record.is_open || pass.writers.is_none();
        let can_settle = self.stamps.tracks_mapped_writes || !may_be_mapped;
        if can_settle && stamp::age(metadata) > WRITE_DURATION_MAX {
            if may_be_mapped {
                tree::write_back(&found.open()?)?;
            }
            if pass.makes_copies && stamp::changed(metadata) > self.busy_since {
                let copied = self.stage_settled(&found.open()?, &record, Need::Likely, pass.proceed);
                self.note_failure(&record, copied);
            }
            return Ok(record);
        }

        unsettled.push(record.path().to_vec());
        let settled_version = record.version;
        record.version = stamp::hash((settled_version, self.salt));
        if pass.makes_copies && !self.staging.has(&record) {
            let copied = self.staging.copy(&found.open()?, &record, Need::Certain, pass.proceed);
            self.note_failure(&record, copied);
        }

        // Without a copy, the times must reveal the next write. An early write-back shortens the one in the freeze.
        if can_settle && (pass.makes_copies || pass.is_still) && !self.staging.has(&record) {
            tree::write_back(&found.open()?)?;
            if pass.is_still {
                std::thread::sleep(stamp::granularity(metadata).saturating_sub(stamp::age(metadata)));
                record.version = settled_version;
            }
        }
        Ok(record)
    }

    fn note_failure(&mut self, record: &Record, copied: io::Result<()>) {
        if let Err(error) = copied {
            self.uncopied = Some(format!("{} could not be copied first: {error}", shown(record.path())));
        }
    }

    fn stage_settled(
        &mut self,
        file: &File,
        record: &Record,
        need: Need,
        proceed: Proceed<'_>,
    ) -> io::Result<()> {
        if self.staging.has(record) {
            return Ok(());
        }
        tree::write_back(file)?;
        self.staging.copy(file, record, need, proceed)?;
        if !self.is_unchanged(file, record) {
            self.staging.disown(record);
        }
        Ok(())
    }

    /// Copies a listed file as a precaution, if there is room. If it has changed, the next pass sees to it.
    pub fn stage(&mut self, record: &Record, proceed: Proceed<'_>) -> io::Result<()> {
        if let Some(file) =
            self.tree.open_file(record.path()).ok().filter(|file| self.is_unchanged(file, record))
        {
            let _ = self.stage_settled(&file, record, Need::Precaution, proceed);
        }
        proceed()
    }

    fn is_unchanged(&self, file: &File, record: &Record) -> bool {
        tree::refresh(file).is_ok()
            && file.metadata().is_ok_and(|metadata| self.stamps.version(&metadata) == record.version)
    }

    /// Has `read` read a listed file, and returns whether that was the listed version.
    pub fn fetch(
        &mut self,
        record: &Record,
        read: impl FnOnce(&File) -> io::Result<Outcome>,
    ) -> io::Result<Outcome> {
        let outcome = if let Some(copy) = self.staging.open(record) {
            read(&copy)?
        } else if let Ok(file) = self.tree.open_file(record.path())
            && tree::write_back(&file).is_ok()
        {
            match read(&file)? {
                Outcome::Intact if !self.is_unchanged(&file, record) => Outcome::Changed,
                outcome => outcome,
            }
        } else {
            Outcome::Lost
        };

        if outcome != Outcome::Intact
            && self.tree.admit(record.path()).is_ok()
            && let Some(unsettled) = &mut self.unsettled
        {
            unsettled.push(record.path().to_vec());
        }
        Ok(outcome)
    }
}
