//! The files of volumes and host paths on their way into a repository and out of it.
//!
//! A root is stored as a tree, in which restic sees the user's own files, or else as one tar archive. [`Group`] saves
//! either, and [`Files`] reads either. Neither needs the API server, only connections to a node.

mod earlier;
mod extract;
mod feed;
mod parent;
mod read_back;
mod save;
mod snapshot;
mod spool;
pub mod stored_listing;
#[cfg(test)]
mod tests;
mod unchanged;
mod view;

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
pub use earlier::Earlier;
pub use read_back::read_back;
use recovery::connection::Connection;
use recovery::roots::Root;
pub use save::Group;
pub use spool::{Spool, Spooled, Spooler, save_spooled};
use terminal::Progress;
use volume_copy::Placed;
use volume_copy::archived::{self, ArchivedContents};
use volume_copy::client::Upload;
use volume_copy::content::{Contents, Outcome};
use volume_copy::exclusions::Exclusions;
use volume_copy::listing::{Listing, ROOT};
pub use volume_copy::plan::{Changes, Selection, Tally};
use volume_copy::plan::{Comparison, spare_excluded};
use volume_copy::target::{NewVolume, Target};

use self::extract::Extraction;
use crate::catalog::Backup;
use crate::index::Content;
use crate::inventory::current_exclusions;
use crate::restic::Restic;

/// What a backup holds of one root.
#[derive(Clone)]
pub struct Files<'a> {
    pub restic: &'a Restic,
    pub backup: &'a Backup,
    pub content: &'a Content,
}

/// A directory that is missing appears only once it is complete.
pub enum Destination<'a> {
    /// An existing volume, or a host path.
    Node(&'a Connection, &'a Root, Keeping),
    /// A path on this machine. A directory that has files already keeps its own owner and permissions.
    Local(&'a Path),
    /// The same, but what is replaced is moved aside within that directory.
    LocalKeeping(&'a Path),
}

/// Where the files are afterwards that a restore replaces or removes on a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Keeping {
    Nowhere,
    /// The caller has saved them.
    InBackup,
    /// The node keeps the whole earlier state.
    OnNode,
}

/// Why a destination is compared with the backup.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Survey,
    Preview,
    Write,
}

impl Files<'_> {
    pub fn is_single_file(&self) -> bool {
        self.content.is_single_file
    }

    /// Whether the backup is known to have all selected paths.
    pub fn has(&self, selection: &Selection) -> bool {
        self.listing().is_ok_and(|listing| selection.narrow(&listing).is_ok())
    }

    /// What [`Files::restore`] would do. It fails if that would not fit, and finds no damage.
    pub fn compare(&self, destination: &Destination<'_>, selection: &Selection) -> Result<Changes> {
        self.update(destination, selection, Purpose::Preview)
    }

    /// Like [`Files::compare`], for a destination that is not going to be written.
    pub fn survey(&self, destination: &Destination<'_>, selection: &Selection) -> Result<Changes> {
        self.update(destination, selection, Purpose::Survey)
    }

    /// Writes the files that differ. Damaged ones are only named in the result.
    pub fn restore(&self, destination: &Destination<'_>, selection: &Selection) -> Result<Changes> {
        self.update(destination, selection, Purpose::Write)
    }

    fn open(&self, destination: &Destination<'_>) -> Result<Target> {
        Ok(match destination {
            Destination::Node(api, root, _) => {
                Target::on_node(api.connect(root.node())?, root.place(), self.is_single_file())?
            }
            Destination::Local(path) | Destination::LocalKeeping(path) => {
                Target::local(path, self.is_single_file())?
            }
        })
    }

    fn update(
        &self,
        destination: &Destination<'_>,
        selection: &Selection,
        purpose: Purpose,
    ) -> Result<Changes> {
        let listing = self.listing()?;
        let (mut wanted, mut tops) = selection.narrow(&listing)?;
        let is_occupied = match destination {
            Destination::Node(..) => false,
            Destination::Local(path) | Destination::LocalKeeping(path) => {
                path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
            }
        };
        let target = self.open(destination)?;
        if let Some(path) = &target.single_file {
            ensure!(matches!(&wanted.records[..], [_, file] if file.is_file()), "the backup lacks the file");
            wanted.to_mut().records[1].entry.path.clone_from(path);
            tops = vec![path.clone()];
        }

        // Whoever names files may suspect the disk, so those are read even if their versions are the same.
        let mut present = target.list_for_comparison(&wanted, &tops, selection.paths.is_empty())?;
        selection
            .spare_lookalikes(&mut wanted, &mut present, &mut tops, |pair| target.may_be_sqlite(pair))?;
        spare_excluded(&self.spared_of(&listing, destination, selection, purpose)?, &wanted, &mut present)?;
        if purpose == Purpose::Write {
            replace_linked_files(&wanted, &mut present);
        }
        let comparison = Comparison {
            wanted: &wanted,
            present: &present,
            tops: &tops,
            remove_extra: selection.remove_extra,
            keeps_root: is_occupied || self.is_single_file(),
        };
        let is_whole = selection.remove_extra && selection.paths.is_empty();
        let plan = match destination {
            Destination::Node(_, _, Keeping::OnNode) => comparison.plan_keeping(is_whole)?,
            Destination::LocalKeeping(_) => comparison.plan_keeping(is_whole)?.without_copies(),
            _ => comparison.plan()?,
        };
        if purpose != Purpose::Write {
            target.check_room(&plan, &wanted)?;
            return Ok(plan.changes);
        }

        let damaged = target.apply(&plan, &wanted, &mut *self.contents(&listing, &wanted)?);
        if let Some(directory) = target.kept_locally()? {
            recovery::say!("the replaced files are in {}, until you delete them", directory.display());
        }
        let damaged = damaged?;
        target.commit()?;
        Ok(plan.outcome(&wanted, &damaged))
    }

    /// The excluded files that a restore leaves alone.
    pub fn spared(&self, destination: &Destination<'_>, selection: &Selection) -> Result<Exclusions> {
        self.spared_of(&self.listing()?, destination, selection, Purpose::Survey)
    }

    /// What was excluded at the backup, and what is excluded now. If the backup has files of the latter, they return as
    /// one state.
    fn spared_of(
        &self,
        saved: &Listing,
        destination: &Destination<'_>,
        selection: &Selection,
        purpose: Purpose,
    ) -> Result<Exclusions> {
        let mut current = match destination {
            Destination::Node(api, root, _) if selection.remove_extra => current_exclusions(api, root)?,
            _ => Exclusions::default(),
        };
        let all = current.clone();
        current.0.retain(|pattern| !saved.files().any(|(_, file)| pattern.covers(file.path())));
        ensure!(
            current == all
                || purpose == Purpose::Survey
                || !matches!(destination, Destination::Node(_, _, Keeping::Nowhere)),
            "--overwrite would erase newer files that backups exclude: {}. Omit it, or remove that exclusion",
            Exclusions(&all.0 - &current.0)
        );
        Ok(current.union(&self.content.excluded))
    }

    /// Creates a volume, unless it exists. If files are damaged, it appears only with `allows_damage`.
    pub fn create_volume(
        &self,
        connect: &dyn Fn() -> Result<UnixStream>,
        volume: &Upload<'_>,
        allows_damage: bool,
    ) -> Result<(Placed, Tally)> {
        if self.content.tree.is_none() {
            let progress = Progress::bytes(&self.content.file, Some(self.content.bytes));
            return Ok((volume.send(connect()?, &mut progress.reader(self.archive()?))?, Tally::default()));
        }

        let target = match Target::new_volume(connect()?, volume)? {
            NewVolume::Exists(placed) => return Ok((placed, Tally::default())),
            NewVolume::Empty(target) => target,
        };
        let wanted = &self.listing()?;
        let mut contents = self.contents(wanted, wanted)?;

        let present = &Listing::default();
        let plan =
            Comparison { wanted, present, tops: &[ROOT.to_vec()], remove_extra: false, keeps_root: false }
                .plan()?;
        let damaged = Tally::of(wanted, &target.apply(&plan, wanted, &mut *contents)?);
        if !allows_damage {
            self.refuse_damage(&damaged)?;
        }
        Ok((target.commit()?, damaged))
    }

    /// Reads all files as a restore would, and returns the damaged ones. Damage to a tar archive is an error.
    pub fn check(&self) -> Result<Tally> {
        if self.content.tree.is_none() {
            return self.backup.check_archive(self.restic, self.content).map(|()| Tally::default());
        }
        let listing = self.listing()?;
        self.check_some(&listing, listing.files().map(|(position, _)| position).collect())
    }

    /// Like [`Files::check`], for the files that a restore has selected.
    pub fn check_selected(&self, selection: &Selection) -> Result<Tally> {
        if selection.paths.is_empty() || self.content.tree.is_none() {
            return self.check();
        }

        let listing = self.listing()?;
        let (selected, _) = selection.narrow(&listing)?;
        self.check_some(
            &listing,
            selected.files().filter_map(|(_, file)| listing.position(file.path())).collect(),
        )
    }

    fn check_some(&self, listing: &Listing, positions: Vec<usize>) -> Result<Tally> {
        let mut contents = self.contents(listing, listing)?;
        contents.announce(positions.clone())?;

        let mut damaged = Tally::default();
        for position in positions {
            if contents.copy_next(&mut |_| Ok(()))? != Outcome::Intact {
                damaged.add(listing.records[position].path());
            }
        }
        Ok(damaged)
    }

    pub fn refuse_damage(&self, damaged: &Tally) -> Result<()> {
        let files = terminal::count(damaged.count as usize, "file");
        ensure!(damaged.count == 0, "backup {} is damaged in {files}: {damaged}", self.backup.name);
        Ok(())
    }

    fn archive(&self) -> Result<impl io::BufRead + use<>> {
        self.restic.read(self.backup.snapshot(&self.content.file)?)
    }

    pub fn listing(&self) -> Result<Listing> {
        let unreadable = |file: &str| format!("cannot get {file} from backup {}", self.backup.name);
        let Some(tree) = &self.content.tree else {
            return archived::list(self.archive()?).with_context(|| unreadable(&self.content.file));
        };

        let file = stored_listing::file_name(&self.content.file);
        let snapshot = &self.backup.tree(&self.content.file, tree)?.id;
        let read = || {
            let mut listing = Listing::default();
            let add = |record, _| listing.records.push(record);
            match &tree.listing {
                Some(embedded) => embedded.read(add)?,
                None => stored_listing::read(self.restic.read(self.backup.snapshot(&file)?)?, add)?,
            }
            listing.settle()?;
            anyhow::Ok(listing)
        };
        read().with_context(|| {
            format!("{} (restic restore {snapshot:.8} gets the files without it)", unreadable(&file))
        })
    }

    fn contents<'a>(&'a self, listing: &'a Listing, selected: &'a Listing) -> Result<Box<dyn Contents + 'a>> {
        Ok(match &self.content.tree {
            Some(tree) => Box::new(Extraction::new(
                self.restic,
                self.backup.tree(&self.content.file, tree)?,
                listing,
                selected,
            )),
            None => Box::new(ArchivedContents::new(selected, || self.archive().map_err(io::Error::other))),
        })
    }
}

/// Marks the `present` files that have several names and other metadata as having another content, so that a restore
/// writes them anew. Setting a mode, owner or time in place would also change a name outside the restored files.
fn replace_linked_files(wanted: &Listing, present: &mut Listing) {
    for file in present.records.iter_mut().filter(|file| file.is_linked) {
        let saved = wanted.position(file.path()).map(|position| &wanted.records[position]);
        if let Some(saved) = saved.filter(|saved| saved.entry != file.entry) {
            file.checksum = None;
            file.version = !saved.version;
        }
    }
}
