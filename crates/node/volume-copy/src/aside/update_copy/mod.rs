//! Copies a place within its node before an update, for clusters that cannot save it in a backup repository.
//!
//! A complete copy is an exact [`Replaced`], so the trash lists it and `bring_back` restores it. That moves its files,
//! and so needs no room. Until it is complete, it is a [`Draft`], which nothing lists and no failure leaves behind.
//! `copier` fills the draft, and `expiry` erases the copies that are no longer kept.

mod client;
pub(crate) mod copier;
mod expiry;

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

pub use client::UpdateCopy;
pub use expiry::{KEPT_FOR, clean_up};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::{Records, Replaced, Site};
use crate::exclusions::Exclusions;
use crate::node::Node;
use crate::protocol::{DataLocation, Proceed};
use crate::room::Room;
use crate::tree::path_of;

/// The room that a file takes at least, unless it is empty.
const BLOCK_BYTES: u64 = 4096;

/// The names of the drafts that a connection of this process is filling. Any other draft is abandoned.
static FILLING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// A copy that a connection is making. Dropping it erases the files, unless the worker has made them a complete copy.
pub(crate) struct Draft<'a> {
    node: &'a dyn Node,
    copy: Replaced,
}

impl<'a> Draft<'a> {
    /// Creates the directory for a copy of `site`, as a part of the saved data called `update`. Fails unless the files
    /// fit there.
    pub fn begin(
        node: &'a dyn Node,
        site: &Site,
        excluded: Exclusions,
        update: String,
        proceed: Proceed<'_>,
    ) -> io::Result<Draft<'a>> {
        let records = Records::of(node);
        records.check_settled(site)?;
        remove_abandoned(node, &records)?;

        let mut copy = Replaced::new(&records, site, true)?;
        copy.update = Some(update);
        copy.excluded = if site.is_file { Exclusions::default() } else { excluded };
        if let Some(own) = own_directory_for(node, site)? {
            copy.holder = own;
        }

        FILLING.lock().insert(copy.name.clone());
        let draft = Draft { node, copy };
        records.save_draft(&draft.copy)?;
        draft.copy.create_directory()?;
        expiry::make_room(node, &draft.copy, &draft.room()?, draft.needed_bytes(proceed)?)?;
        Ok(draft)
    }

    pub fn job(&self) -> io::Result<copier::Job> {
        Ok(copier::Job {
            copy: self.copy.clone(),
            records: Records::of(self.node),
            reserve: self.room()?.reserve,
        })
    }

    fn room(&self) -> io::Result<Room> {
        Room::of(&self.copy.holder, |bytes, inodes| self.node.reserve(bytes, inodes))
    }

    fn needed_bytes(&self, proceed: Proceed<'_>) -> io::Result<u64> {
        if self.has_reflinks()? {
            return Ok(0);
        }

        let mut bytes = 0;
        let mut linked = HashSet::new();
        self.copy.place_tree()?.walk(|found| {
            let metadata = &found.metadata;
            if metadata.nlink() == 1 || metadata.is_dir() || linked.insert(found.id()) {
                bytes += (metadata.blocks() * 512).min(metadata.len()).next_multiple_of(BLOCK_BYTES);
            }
            proceed()
        })?;
        Ok(bytes)
    }

    /// Whether a copy on this disk can share its blocks with the original.
    fn has_reflinks(&self) -> io::Result<bool> {
        let directory = self.copy.open(&self.copy.relative_path())?;
        let original = tempfile::tempfile_in(path_of(&directory))?;
        let clone = tempfile::tempfile_in(path_of(&directory))?;
        Ok(rustix::fs::ioctl_ficlone(&clone, &original).is_ok())
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        if let Err(error) = end_draft(self.node, &Records::of(self.node), self.copy.clone()) {
            tracing::warn!(
                directory = %self.copy.directory().display(),
                %error,
                "failed to erase an unfinished copy of an update's data; will retry"
            );
        }
        FILLING.lock().remove(&self.copy.name);
    }
}

/// The node's directory of volumes, if a rename can take files from there to the host path `site`. Beside the host
/// path, a copy would be in the context of a project's image builds.
fn own_directory_for(node: &dyn Node, site: &Site) -> io::Result<Option<PathBuf>> {
    if !matches!(site.place, DataLocation::Host(_)) {
        return Ok(None);
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(node.root())?;
    let own = node.root().canonicalize()?;

    let is_same_mount =
        own.metadata()?.dev() == site.path.metadata()?.dev() && mount_id(&own)? == mount_id(&site.path)?;
    Ok(is_same_mount.then_some(own))
}

fn mount_id(path: &Path) -> io::Result<u64> {
    Ok(rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID)?.stx_mnt_id)
}

/// Erases the drafts that a killed kubelet has left, or that could not be erased earlier.
fn remove_abandoned(node: &dyn Node, records: &Records) -> io::Result<()> {
    for draft in records.drafts()? {
        let is_abandoned = !FILLING.lock().contains(&draft.name);
        let directory = draft.directory();
        if is_abandoned && let Err(error) = end_draft(node, records, draft) {
            tracing::warn!(
                directory = %directory.display(),
                %error,
                "failed to erase an abandoned copy of an update's data; will retry"
            );
        }
    }
    Ok(())
}

/// Removes the record of a draft, and also its files unless they have become a complete copy. A draft within a volume
/// that no pod mounts stays for a later call.
fn end_draft(node: &dyn Node, records: &Records, mut draft: Replaced) -> io::Result<()> {
    if records.load(&draft.name)?.is_none() {
        if !find_mount(node, &mut draft)? {
            return Ok(());
        }
        draft.remove_directory_if_present()?;
    }
    records.remove_draft(&draft.name)
}

/// Gives a copy within a CSI or NFS volume the path of that volume's present mount. Returns false if there is none.
fn find_mount(node: &dyn Node, copy: &mut Replaced) -> io::Result<bool> {
    let DataLocation::Mounted(volume) = &copy.site.place else { return Ok(true) };
    let Some(path) = node.mount_of(volume)? else { return Ok(false) };
    copy.follow_mount(&path);
    Ok(true)
}
