//! Keeps the files that a restore or an undo replaces, and brings them back.
//!
//! What one command displaces from one place is a [`Replaced`]: a directory with those files under their own paths, on
//! the same disk. That of a volume is beside the volumes, and that of a host path in [`DIRECTORY`] beside it. Neither
//! expires, because it may be the only copy. `keeper` fills such a directory file by file, `host_path` by one rename,
//! and `bring_back` empties it. [`update_copy`] fills one with a copy of the whole place, which does expire.

pub(crate) mod bring_back;
pub(crate) mod host_path;
pub(crate) mod keeper;
mod records;
mod transfer;
pub mod update_copy;

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

pub use host_path::check;
pub use records::Records;
use rustix::fs::Mode;
use rustix::io::Errno;

use crate::exclusions::Exclusions;
use crate::host_paths::{mounts_below, resolve};
use crate::listing::ROOT;
use crate::node::Node;
use crate::protocol::{DataLocation, Proceed};
pub use crate::replaced::{BringBack, DIRECTORY, Replaced, Site, Stage};
use crate::tree::{Tree, path_of};

/// How the names of volumes' replaced files begin. Nodes keep only what is named like a volume in their trash.
pub const VOLUME_PREFIX: &str = "pvc-replaced-";
const NAME_BYTES_MAX: usize = 255;

impl Site {
    pub fn is_volume(&self) -> bool {
        matches!(self.place, DataLocation::Volume(_))
    }

    /// A volume is known by its directory's name, because a node's volumes can move to another disk.
    pub(crate) fn key(&self) -> &Path {
        if let DataLocation::Mounted(volume) = &self.place {
            return Path::new(volume);
        }
        self.path.file_name().filter(|_| self.is_volume()).map_or(&self.path, Path::new)
    }

    fn tree(&self) -> io::Result<Tree> {
        if self.is_file { Tree::of_file(&self.path) } else { Tree::open(&self.path) }
    }

    /// The directory that takes its replaced files. A rename cannot leave a mount point, so that keeps them itself.
    fn holder(&self) -> io::Result<&Path> {
        if matches!(self.place, DataLocation::Mounted(_)) {
            return Ok(&self.path);
        }

        let (parent, name) =
            self.path.parent().zip(self.path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        if self.is_volume() || self.is_file {
            return Ok(parent);
        }

        let is_own_disk = matches!(Tree::open(parent)?.resolve(name.as_encoded_bytes()), Err(Errno::XDEV))
            || self.path.metadata()?.dev() != parent.metadata()?.dev();
        Ok(if is_own_disk { &self.path } else { parent })
    }
}

impl Replaced {
    /// Records a new, empty one.
    fn begin(records: &Records, site: &Site, is_whole: bool) -> io::Result<Replaced> {
        let replaced = Replaced::new(records, site, is_whole)?;
        replaced.create_directory()?;
        records.save(&replaced)?;
        Ok(replaced)
    }

    /// Chooses a name and a directory, and creates nothing.
    fn new(records: &Records, site: &Site, is_whole: bool) -> io::Result<Replaced> {
        let number = format!("{:010x}", crate::stamp::random() >> 24);
        let name = if site.is_volume() {
            let directory = site.key().to_string_lossy();
            let claim = directory.find('_').map_or("", |start| &directory[start..]);
            format!("{VOLUME_PREFIX}{number}{claim}").chars().take(NAME_BYTES_MAX).collect()
        } else {
            format!("replaced-{number}")
        };

        // The order of unfinished ones matters, whatever the clock does.
        let earliest = records.unfinished(site)?.last().map_or(0, |last| last.began + 1);
        Ok(Replaced {
            name,
            site: site.clone(),
            holder: site.holder()?.to_owned(),
            began: now().max(earliest),
            bytes: 0,
            is_whole,
            is_exact: false,
            receipt: records.receipt(site.key())?,
            expires: false,
            is_retained: false,
            stage: Stage::Filling,
            update: None,
            excluded: Exclusions::default(),
        })
    }

    /// The files that the place has now, without the excluded parts.
    fn place_tree(&self) -> io::Result<Tree> {
        Ok(self.site.tree()?.excluding(self.excluded.clone()))
    }

    /// A mounted volume keeps its replaced files itself, and has another path with each pod.
    fn follow_mount(&mut self, path: &Path) {
        if matches!(self.site.place, DataLocation::Mounted(_)) {
            self.site.path = path.to_owned();
            self.holder = path.to_owned();
        }
    }

    /// The name that `isopod trash` shows.
    pub fn short_name(&self) -> &str {
        self.name.split('_').next().unwrap_or_default()
    }

    /// Whether the node's trash has the files, unless they have expired.
    pub fn is_in_trash(&self) -> bool {
        self.expires && self.stage == Stage::Kept
    }

    /// Where the files are, unless they are in the trash.
    pub fn directory(&self) -> PathBuf {
        self.holder.join(self.relative_path())
    }

    /// The top directory has the permissions of the place, so a private one surrounds it.
    fn relative_path(&self) -> String {
        if self.site.is_volume() { self.name.clone() } else { format!("{DIRECTORY}/{}/files", self.name) }
    }

    /// Opens a directory in the holder. A pod may be able to put links there, and none is followed.
    fn open(&self, relative: &str) -> io::Result<File> {
        if self.site.is_volume() {
            return File::open(self.holder.join(relative));
        }

        let handle = Tree::open(&self.holder)?.resolve(format!("{relative}/.").as_bytes())?;
        if resolve(&self.holder)? != self.holder {
            return Err(io::Error::other(format!("{} has become a link", self.holder.display())));
        }
        Ok(handle)
    }

    fn tree(&self) -> io::Result<Tree> {
        let handle = self.open(&self.relative_path());
        let handle = handle
            .map_err(|error| crate::tree::at(self.directory().as_os_str().as_encoded_bytes(), error))?;
        Tree::open(&path_of(&handle))
    }

    fn create_directory(&self) -> io::Result<()> {
        let mut above = String::from(".");
        for name in self.relative_path().split('/') {
            let mode = Mode::from_raw_mode(if name == DIRECTORY { 0o755 } else { 0o700 });
            match rustix::fs::mkdirat(self.open(&above)?, name, mode) {
                Err(Errno::EXIST) if name == DIRECTORY => {}
                made => made?,
            }
            above = format!("{above}/{name}");
        }

        // Projects are often Git repositories, which must not pick up their application's data.
        if !self.site.is_volume() {
            let ignore = File::create_new(path_of(&self.open(DIRECTORY)?).join(".gitignore"));
            let _ = ignore.and_then(|mut file| io::Write::write_all(&mut file, b"*\n"));
        }

        let tree = self.tree()?;
        if !self.site.is_file
            && let Some(root) = transfer::find(&self.site.tree()?, ROOT)?
        {
            crate::editing::reset_metadata(&tree, &root.entry)?;
        }
        tree.sync()
    }

    fn measure(&self, proceed: Proceed<'_>) -> io::Result<u64> {
        let mut bytes = 0;
        let mut linked = HashSet::new();
        self.tree()?.walk(|found| {
            if found.metadata.nlink() == 1 || linked.insert(found.id()) {
                bytes += found.metadata.blocks() * 512;
            }
            proceed()
        })?;
        Ok(bytes)
    }

    /// What no walk sees stays, such as devices, and the replaced files of an earlier installation.
    fn remove_emptied_directory(&self) {
        let is_empty = fs::read_dir(self.directory()).is_ok_and(|mut left| {
            left.all(|entry| entry.and_then(|entry| entry.file_type()).is_ok_and(|kind| kind.is_socket()))
        });
        let removed =
            if is_empty { self.remove_directory() } else { Err(io::ErrorKind::DirectoryNotEmpty.into()) };
        if let Err(error) = removed {
            tracing::warn!(directory = %self.directory().display(), %error, "failed to remove a directory whose files were restored");
        }
    }

    fn remove_directory_if_present(&self) -> io::Result<()> {
        match self.remove_directory() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            outcome => outcome,
        }
    }

    fn remove_directory(&self) -> io::Result<()> {
        if let Some(mount) = mounts_below(&self.directory(), &mounts::MountTable::read()?).first() {
            return Err(io::Error::other(format!(
                "{} is a mount point",
                self.directory().join(mount).display()
            )));
        }
        if self.site.is_volume() {
            return fs::remove_dir_all(self.directory());
        }

        let handle = self.open(DIRECTORY)?;
        let shared = path_of(&handle);
        fs::remove_dir_all(shared.join(&self.name))?;
        if fs::read_dir(&shared)?.count() == 1 && fs::remove_file(shared.join(".gitignore")).is_ok() {
            let _ = fs::remove_dir(self.holder.join(DIRECTORY));
        }
        Ok(())
    }
}

/// The name of a host path's [`Replaced`], given its [`Replaced::directory`].
pub fn name_at(directory: &Path) -> Option<&str> {
    directory.parent().filter(|_| directory.ends_with("files"))?.file_name()?.to_str()
}

fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}

/// Ends the displacing of a place's files. Returns what is kept of them, oldest first, `except` the one of that name.
pub(crate) fn finish(
    node: &dyn Node,
    site: &Site,
    except: Option<&str>,
    proceed: Proceed<'_>,
) -> io::Result<Vec<Replaced>> {
    let records = Records::of(node);
    let mut kept = Vec::new();

    for replaced in records.unfinished(site)?.into_iter().filter(|replaced| Some(&*replaced.name) != except) {
        kept.push(keep(&records, replaced, proceed)?);
    }

    // Only this disk is known to be mounted, so only here does a missing directory mean that it has expired.
    for old in
        records.list()?.iter().filter(|old| old.is_in_trash() && Some(&*old.holder) == site.path.parent())
    {
        if node.find_holder(&old.name)?.is_none() {
            records.remove(&old.name)?;
        }
    }
    Ok(kept)
}

fn keep(records: &Records, mut replaced: Replaced, proceed: Proceed<'_>) -> io::Result<Replaced> {
    // A stored record may be of an interrupted call that has put its directory among the deleted volumes.
    let exists = replaced.directory().try_exists()?;
    replaced.expires = replaced.site.is_volume() && !exists;
    if exists {
        replaced.bytes = replaced.measure(proceed)?;
    }

    replaced.stage = Stage::Kept;
    records.save(&replaced)?;
    Ok(replaced)
}

/// Erases replaced files that are not in the trash of the volumes.
pub(crate) fn erase(node: &dyn Node, name: &str) -> io::Result<()> {
    let records = Records::of(node);
    let Some(mut replaced) = records.load(name)? else { return Ok(()) };
    if let DataLocation::Mounted(volume) = &replaced.site.place {
        // The caller has mounted the volume, unless that is gone.
        let Some(path) = node.mount_of(volume)? else { return records.remove(name) };
        replaced.follow_mount(&path);
    }

    let _lock = records.lock(&replaced.site)?;
    if replaced.stage != Stage::Kept
        && replaced.site.path.try_exists()?
        && replaced.directory().try_exists()?
    {
        return Err(io::Error::other("an unfinished restore needs these files. Repeat its command first"));
    }

    if replaced.is_retained {
        return records.remove(name);
    }

    // What an interruption leaves must not pass for a whole state. A full disk can only remove the record.
    records.save(&Replaced { is_exact: false, ..replaced.clone() }).or_else(|_| records.remove(name))?;
    replaced.remove_directory_if_present()?;
    records.remove(name)
}
