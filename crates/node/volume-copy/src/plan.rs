//! Decides what turns the files that a target has into the wanted ones. Pure.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::{fmt, io};

use serde::Serialize;

use crate::exclusions::Exclusions;
use crate::listing::{Listing, ROOT, Record, ancestors, is_within, join, shown, split};

const NAME_BYTES_MAX: usize = 255;
const NAMES_KEPT: usize = 100;
const NAMES_SHOWN: usize = 10;
/// How SQLite names the files beside a database. With those of another moment, it loses rows or corrupts the database.
const LOG_SUFFIXES: [&[u8]; 3] = [b"-wal", b"-shm", b"-journal"];
/// A SQLite database, even an encrypted one, consists of whole pages. Their size is a multiple of this.
const PAGE_BYTES_MIN: u64 = 512;
/// What copying a file costs besides its content.
const BYTES_PER_COPY: u64 = 16 << 10;

#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Files and directories, relative to the root. None at all means everything.
    pub paths: Vec<PathBuf>,
    /// Whether to delete what only the target has below those paths.
    pub remove_extra: bool,
}

impl Selection {
    /// Reduces a listing to the selected paths and the directories above them. Also returns those paths in its notation.
    /// A database and its logs are selected together. A path that the listing lacks is [`io::ErrorKind::NotFound`].
    pub fn narrow<'a>(&self, listing: &'a Listing) -> io::Result<(Cow<'a, Listing>, Vec<Vec<u8>>)> {
        if self.paths.is_empty() {
            return Ok((Cow::Borrowed(listing), vec![ROOT.to_vec()]));
        }

        let mut tops = Vec::new();
        for path in &self.paths {
            let top = in_listing(path);
            if listing.position(&top).is_none() {
                let message = format!("the backup has no file {}", shown(&top));
                return Err(io::Error::new(io::ErrorKind::NotFound, message));
            }

            let main = database_of(listing, &top).filter(|_| has_file(listing, &top)).unwrap_or(&top);
            if may_be_database(listing, main) {
                let logs = LOG_SUFFIXES.iter().map(|suffix| [main, suffix].concat());
                tops.extend(logs.filter(|log| {
                    let is_possible = split(log).is_some_and(|(_, name)| name.len() <= NAME_BYTES_MAX);
                    has_file(listing, log) || is_possible && listing.position(log).is_none()
                }));
            }
            tops.push(main.to_vec());
        }

        let is_related = |path: &[u8]| tops.iter().any(|top| is_within(path, top) || is_within(top, path));
        let mut narrowed = Listing::default();
        narrowed.records.extend(listing.records.iter().filter(|record| is_related(record.path())).cloned());
        Ok((Cow::Owned(narrowed), tops))
    }

    /// [`Selection::narrow`] knows only names and sizes. This takes the files out of the restore that merely look like
    /// a database and its log, unless they were asked for. `may_be_sqlite` looks into such a pair in the target.
    pub fn spare_lookalikes(
        &self,
        wanted: &mut Cow<'_, Listing>,
        present: &mut Listing,
        tops: &mut Vec<Vec<u8>>,
        may_be_sqlite: impl Fn([&[u8]; 2]) -> io::Result<bool>,
    ) -> io::Result<()> {
        if self.remove_extra {
            return Ok(());
        }

        let is_requested = |path: &[u8]| {
            let is_named =
                self.paths.is_empty() || self.paths.iter().any(|top| is_within(path, &in_listing(top)));
            is_named && wanted.position(path).is_some()
        };
        let mut spared = HashSet::new();
        for (_, log) in present.files() {
            if let Some(main) = database_of(wanted, log.path())
                && !may_be_sqlite([main, log.path()])?
            {
                spared.extend(
                    [main, log.path()].into_iter().filter(|path| !is_requested(path)).map(<[u8]>::to_vec),
                );
            }
        }

        if !spared.is_empty() {
            wanted.to_mut().records.retain(|record| !spared.contains(record.path()));
            present.records.retain(|record| !spared.contains(record.path()));
            tops.retain(|top| !spared.contains(top));
        }
        Ok(())
    }
}

/// Takes the excluded files that only the target has out of its listing, so that no step names them. This needs no help
/// from the target, whose release may know nothing of exclusions.
pub fn spare_excluded(excluded: &Exclusions, wanted: &Listing, present: &mut Listing) -> io::Result<()> {
    // The log of another moment would corrupt a restored database.
    let is_spared = |path: &[u8]| {
        excluded.covers(path) && wanted.position(path).is_none() && database_of(wanted, path).is_none()
    };

    let mut directories = HashSet::new();
    for path in present.records.iter().map(Record::path).filter(|path| is_spared(path)) {
        for above in ancestors(path).skip(1) {
            match wanted.position(above) {
                None => directories.insert(above.to_vec()),
                Some(position) if wanted.records[position].is_directory() => break,
                Some(_) => {
                    return Err(io::Error::other(format!(
                        "{} holds excluded files, but is no directory in the backup. Move it away first",
                        shown(above)
                    )));
                }
            };
        }
    }

    present.records.retain(|record| !is_spared(record.path()) && !directories.contains(record.path()));
    Ok(())
}

fn in_listing(path: &Path) -> Vec<u8> {
    let names = path.components().filter(|part| !matches!(part, Component::CurDir | Component::RootDir));
    names.fold(ROOT.to_vec(), |above, name| join(&above, name.as_os_str().as_bytes()))
}

fn has_file(listing: &Listing, path: &[u8]) -> bool {
    listing.position(path).is_some_and(|position| listing.records[position].is_file())
}

fn may_be_database(listing: &Listing, path: &[u8]) -> bool {
    let record = listing.position(path).map(|position| &listing.records[position]);
    record.is_some_and(|file| file.is_file() && file.length > 0 && file.length.is_multiple_of(PAGE_BYTES_MIN))
}

/// The file in the listing whose log would have the path `log`.
fn database_of<'a>(listing: &Listing, log: &'a [u8]) -> Option<&'a [u8]> {
    LOG_SUFFIXES
        .iter()
        .find_map(|suffix| log.strip_suffix(*suffix))
        .filter(|main| may_be_database(listing, main))
}

/// A number of files, and the names of the first hundred.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Tally {
    pub count: u64,
    pub names: Vec<String>,
}

impl Tally {
    pub fn of(listing: &Listing, positions: &[usize]) -> Tally {
        let mut tally = Tally::default();
        positions.iter().for_each(|position| tally.add(listing.records[*position].path()));
        tally
    }

    pub fn add(&mut self, path: &[u8]) {
        self.count += 1;
        if self.names.len() < NAMES_KEPT {
            self.names.push(shown(path));
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = &self.names[..self.names.len().min(NAMES_SHOWN)];
        f.write_str(&names.join(", "))?;
        match self.count.saturating_sub(names.len() as u64) {
            0 => Ok(()),
            more => write!(f, ", and {more} more"),
        }
    }
}

/// What a restore does. A directory counts only if it is empty, or if its owner or permissions change.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Changes {
    pub added: Tally,
    /// Files that get another content or other metadata.
    pub replaced: Tally,
    /// Those of the replaced and deleted files that were modified after the copy was made.
    pub newer: Tally,
    /// What only the target has.
    pub extra: Tally,
    /// The logs that a restored database did not have in the backup. They are deleted although extra files stay.
    pub stale_logs: Tally,
    /// Whether the target differs in more than times, owners and permissions.
    #[serde(skip)]
    pub has_other_content: bool,
    /// Those of the added and replaced files that could not be read, with the rest of their databases. The target
    /// keeps what it had there.
    pub damaged: Tally,
    pub equal: u64,
    /// To be written.
    pub bytes: u64,
}

/// Numbers are positions in the wanted listing.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    Remove(Vec<u8>),
    /// Replacing the old file gives back the room `frees`.
    Create {
        position: usize,
        frees: u64,
    },
    Link {
        position: usize,
        first: usize,
    },
    SetMetadata(usize),
}

/// The changes to an existing database and its logs, of which all or none must be made.
#[derive(Default)]
pub(crate) struct DatabaseUpdate {
    pub written: Vec<usize>,
    /// The positions with the content of those files, which differ for hard links.
    pub sources: Vec<usize>,
    pub removed: Vec<Vec<u8>>,
}

#[derive(Default)]
pub struct Plan {
    pub changes: Changes,
    pub(crate) steps: Vec<Step>,
    pub(crate) databases: Vec<DatabaseUpdate>,
    /// The room that the removals give back, which come first.
    freed: u64,
    pub(crate) keeping: Option<Keeping>,
}

impl Plan {
    /// Keeps only the files that are replaced or removed.
    pub fn without_copies(mut self) -> Plan {
        self.keeping = self.keeping.map(|keeping| Keeping { staying: None, ..keeping });
        self
    }
}

/// How the state before a restore is kept.
pub(crate) struct Keeping {
    /// Whether anything that exists is changed.
    pub displaces: bool,
    pub is_whole: bool,
    pub tops: Vec<Vec<u8>>,
    /// The room that the new files need beside the old ones.
    pub bytes: u64,
    /// The paths of all that stays below `tops`, and the room for copies of it. The application may change it later, and
    /// the replaced files alone would then not fit to it. `None` if no copies are wanted.
    pub staying: Option<(Vec<Vec<u8>>, u64)>,
}

pub struct Comparison<'a> {
    pub wanted: &'a Listing,
    pub present: &'a Listing,
    /// From [`Selection::narrow`]. Directories above these paths are only created if they are missing.
    pub tops: &'a [Vec<u8>],
    pub remove_extra: bool,
    /// Whether the top directory keeps its owner and permissions.
    pub keeps_root: bool,
}

/// Checksums decide where both files have one.
fn has_same_content(wanted: &Record, present: &Record) -> bool {
    let checksums = wanted.checksum.zip(present.checksum);
    wanted.entry.kind == present.entry.kind
        && wanted.length == present.length
        && checksums.map_or(wanted.version == present.version, |(one, other)| one == other)
}

fn is_leaf(listing: &Listing, position: usize) -> bool {
    listing.end_of(position) == position + 1
}

fn bytes_to_write(record: &Record) -> u64 {
    record.length.min(record.room())
}

fn room_given_back(record: &Record) -> u64 {
    if record.is_linked { 0 } else { record.room() }
}

impl Comparison<'_> {
    pub fn plan(&self) -> io::Result<Plan> {
        let mut plan = Plan::default();
        self.plan_removals(&mut plan)?;
        self.plan_files(&mut plan);
        self.plan_directories(&mut plan);
        plan.databases = self.database_updates(&plan.steps);

        plan.changes.has_other_content = plan.changes.extra.count > 0
            || plan.steps.iter().any(|step| !matches!(step, Step::SetMetadata(_)));
        Ok(plan)
    }

    /// Like [`Comparison::plan`], but the target moves aside what it would replace or remove. `is_whole` is false if
    /// only some paths in it are restored.
    pub fn plan_keeping(&self, is_whole: bool) -> io::Result<Plan> {
        let plan = self.plan()?;
        let mut changed = HashSet::new();
        let mut bytes = 0;
        for step in &plan.steps {
            match step {
                Step::Remove(path) => changed.insert(&path[..]),
                Step::Link { position, .. } => changed.insert(self.wanted.records[*position].path()),
                Step::Create { position, .. } => {
                    bytes += self.wanted.records[*position].room();
                    changed.insert(self.wanted.records[*position].path())
                }
                Step::SetMetadata(_) => continue,
            };
        }

        let staying = self
            .present
            .records
            .iter()
            .filter(|record| self.is_selected(record.path()) && !changed.contains(record.path()));
        let copied_bytes: u64 = staying.clone().map(|record| record.room() + BYTES_PER_COPY).sum();
        let keeping = Keeping {
            displaces: plan.changes.replaced.count > 0
                || changed.iter().any(|path| self.present_at(path).is_some()),
            is_whole,
            tops: self.tops.to_vec(),
            bytes,
            staying: Some((staying.map(|record| record.path().to_vec()).collect(), copied_bytes)),
        };
        Ok(Plan { keeping: Some(keeping), ..plan })
    }

    fn database_updates(&self, steps: &[Step]) -> Vec<DatabaseUpdate> {
        let mut updates: HashMap<&[u8], DatabaseUpdate> = HashMap::new();
        for step in steps {
            let (path, positions) = match *step {
                Step::Remove(ref path) => (&path[..], None),
                Step::Create { position, .. } => {
                    (self.wanted.records[position].path(), Some((position, position)))
                }
                Step::Link { position, first } => {
                    (self.wanted.records[position].path(), Some((position, first)))
                }
                Step::SetMetadata(_) => continue,
            };
            let main = database_of(self.wanted, path).unwrap_or(path);
            if !may_be_database(self.wanted, main) || self.present_at(main).is_none() {
                continue;
            }

            let update = updates.entry(main).or_default();
            match positions {
                Some((position, source)) if self.wanted.records[position].is_file() => {
                    update.written.push(position);
                    update.sources.push(source);
                }
                None if has_file(self.present, path) && self.wanted.position(path).is_none() => {
                    update.removed.push(path.to_vec());
                }
                _ => {}
            }
        }

        updates.into_values().filter(|update| update.written.len() + update.removed.len() > 1).collect()
    }

    fn present_at(&self, path: &[u8]) -> Option<&Record> {
        self.present.position(path).map(|position| &self.present.records[position])
    }

    fn is_selected(&self, path: &[u8]) -> bool {
        self.tops.iter().any(|top| is_within(path, top))
    }

    fn plan_removals(&self, plan: &mut Plan) -> io::Result<()> {
        let newest = self.wanted.records.iter().map(|record| record.entry.modified).max();
        let mut removals = Vec::new();
        for (position, record) in self.present.records.iter().enumerate() {
            let path = record.path();
            let is_leaf = is_leaf(self.present, position);
            let is_removed = match self.wanted.position(path).map(|position| &self.wanted.records[position]) {
                Some(wanted) if wanted.is_directory() == record.is_directory() => false,
                Some(_) if self.is_selected(path) && (is_leaf || self.remove_extra) => true,
                Some(_) => {
                    return Err(io::Error::other(format!(
                        "{} is a directory in only one of the backup and the destination. Move it away first",
                        shown(path)
                    )));
                }
                None if !self.remove_extra
                    && record.is_file()
                    && database_of(self.wanted, path).is_some() =>
                {
                    plan.changes.stale_logs.add(path);
                    true
                }
                None => {
                    if is_leaf {
                        plan.changes.extra.add(path);
                    }
                    if self.remove_extra && is_leaf && Some(record.entry.modified) > newest {
                        plan.changes.newer.add(path);
                    }
                    self.remove_extra
                }
            };
            if is_removed {
                plan.freed += room_given_back(record);
                removals.push(Step::Remove(path.to_vec()));
            }
        }
        plan.steps.extend(removals.into_iter().rev());
        Ok(())
    }

    fn plan_files(&self, plan: &mut Plan) {
        let first_names = self.wanted.first_names();
        // The identities of the present files with several names that stay, each with the wanted file that it is.
        let mut kept = HashMap::new();

        for (position, record) in self.wanted.records.iter().enumerate() {
            let present = self.present_at(record.path());
            let first = first_names.get(&position).copied();
            let stays = present.filter(|present| match first {
                Some(first) => present.is_linked && kept.get(&present.identity) == Some(&first),
                None => {
                    has_same_content(record, present)
                        && (!present.is_linked
                            || *kept.entry(present.identity).or_insert(position) == position)
                }
            });

            match (stays, first) {
                (Some(_), _) if record.is_directory() => continue,
                (Some(present), _) if present.entry == record.entry => {
                    plan.changes.equal += 1;
                    continue;
                }
                (Some(_), _) => plan.steps.push(Step::SetMetadata(position)),
                (None, Some(first)) => plan.steps.push(Step::Link { position, first }),
                (None, None) if position == 0 => continue,
                (None, None) => {
                    let frees = present.filter(|_| record.is_file()).map_or(0, room_given_back);
                    plan.changes.bytes += bytes_to_write(record);
                    plan.steps.push(Step::Create { position, frees });
                }
            }

            match present {
                Some(_) => plan.changes.replaced.add(record.path()),
                None if is_leaf(self.wanted, position) => plan.changes.added.add(record.path()),
                None => {}
            }
            if stays.is_none()
                && present.is_some_and(|present| present.entry.modified > record.entry.modified)
            {
                plan.changes.newer.add(record.path());
            }
        }
    }

    /// A directory gets its metadata after its content, which would change its time and inherit its default ACL.
    fn plan_directories(&self, plan: &mut Plan) {
        let paths = plan.steps.iter().filter_map(|step| match step {
            Step::Remove(path) => Some(&path[..]),
            Step::Create { position, .. } | Step::Link { position, .. } => {
                Some(self.wanted.records[*position].path())
            }
            Step::SetMetadata(_) => None,
        });
        let touched: HashSet<&[u8]> = paths.filter_map(|path| Some(split(path)?.0)).collect();

        let mut steps = Vec::new();
        for (position, record) in self.wanted.records.iter().enumerate().rev() {
            if !record.is_directory() || (position == 0 && self.keeps_root) {
                continue;
            }
            if let Some(present) = self.present_at(record.path()).filter(|present| present.is_directory()) {
                let is_unchanged = present.entry == record.entry && !touched.contains(record.path());
                if is_unchanged || !self.is_selected(record.path()) {
                    continue;
                }
                let [old, new] =
                    [&present.entry, &record.entry].map(|it| (it.mode, it.uid, it.gid, &it.xattrs));
                if old != new {
                    plan.changes.replaced.add(record.path());
                }
            }
            steps.push(Step::SetMetadata(position));
        }
        plan.steps.extend(steps);
    }
}

impl Plan {
    /// What was changed, given the ascending positions of the files that could not be read.
    pub fn outcome(self, wanted: &Listing, damaged: &[usize]) -> Changes {
        let mut changes = Changes { damaged: Tally::of(wanted, damaged), ..self.changes };
        for step in &self.steps {
            if let Step::Create { position, .. } = step
                && damaged.binary_search(position).is_ok()
            {
                changes.bytes -= bytes_to_write(&wanted.records[*position]);
            }
        }
        changes
    }

    /// The files that fit only if the old file is deleted first. Fails if even that is not enough.
    pub(crate) fn fit(&self, wanted: &Listing, available: u64) -> io::Result<Vec<usize>> {
        let mut free = i128::from(available) + i128::from(self.freed);
        let mut lowest = 0;
        let mut crowded = Vec::new();
        for step in &self.steps {
            if let Step::Create { position, frees } = step {
                free -= i128::from(wanted.records[*position].room());
                if free < 0 {
                    crowded.push(*position);
                }
                free += i128::from(*frees);
                lowest = free.min(lowest);
            }
        }

        if lowest < 0 {
            let lacking = lowest.unsigned_abs().div_ceil(1_000_000);
            let message = format!("not enough space on the disk: {lacking} MB more must be free");
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(crowded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::{Entry, Kind};

    /// The directory `d` with these files.
    fn listing(names: &[&str], version: u64) -> Listing {
        let record = |path: &str, kind| {
            Record::of(Entry {
                path: path.into(),
                kind,
                mode: 0,
                uid: 0,
                gid: 0,
                modified: (0, 0),
                xattrs: vec![],
            })
        };

        let mut listing = Listing::default();
        listing
            .records
            .extend([".", "./d"].map(|path| Record { version: 0, ..record(path, Kind::Directory) }));
        listing.records.extend(names.iter().map(|name| Record {
            version,
            length: 4096,
            ..record(&format!("./d/{name}"), Kind::File)
        }));
        listing.settle().unwrap();
        listing
    }

    #[test]
    fn a_database_returns_with_exactly_the_logs_that_it_had() {
        let saved = listing(&["db", "db-wal"], 1);
        for path in ["d/db", "d/db-wal", "d"] {
            let selection = Selection { paths: vec![path.into()], remove_extra: false };
            let (wanted, tops) = selection.narrow(&saved).unwrap();
            let mut present = listing(&["db", "db-journal", "db-wal", "other", "other-wal"], 2);
            present
                .records
                .retain(|it| it.is_directory() || tops.iter().any(|top| is_within(it.path(), top)));

            let comparison = Comparison {
                wanted: &wanted,
                present: &present,
                tops: &tops,
                remove_extra: false,
                keeps_root: false,
            };
            let plan = comparison.plan().unwrap();

            assert_eq!(plan.changes.replaced.names, ["d/db", "d/db-wal"], "{path}");
            assert_eq!(plan.changes.stale_logs.names, ["d/db-journal"], "{path}");
            assert_eq!(plan.steps.iter().filter(|step| matches!(step, Step::Remove(_))).count(), 1);
        }
    }

    #[test]
    fn a_plain_file_has_no_logs() {
        let mut saved = listing(&["work", "work-journal"], 1);
        saved.records[2..].iter_mut().for_each(|file| file.length = 700);

        for path in ["./d/work", "./d/work-journal"] {
            let selection = Selection { paths: vec![path.into()], remove_extra: false };
            assert_eq!(selection.narrow(&saved).unwrap().1, [path.as_bytes()]);
        }
    }
}
