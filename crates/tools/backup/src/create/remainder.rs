//! The last changes of the backup before an update, from the stop of the pods until the repository has them.
//!
//! They wait in a directory of the server, `backup-state/remainders/BACKUP`, as [spools](crate::files::Spooler) on top
//! of the backup's draft. The [`Manifest`] is written last, and before any pod may start again. From then on, the
//! directory and the draft are all that the backup needs. If the update is killed, the next command on this server that
//! opens the repository completes the backup. Until then the backup has no index, so nothing restores a part of it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use jiff::Timestamp;
use recovery::connection::Connection;
use recovery::roots::Root;
use serde::{Deserialize, Serialize};
use volume_copy::{Report, client};

use super::write_index;
use crate::catalog::{Backup, Catalog, State};
use crate::files::{Earlier, Spool, Spooled, Spooler, save_spooled, stored_listing};
use crate::index::{Content, Index, SavedPath, SavedVolume};
use crate::lineage::Lineage;
use crate::restic::Restic;

const MANIFEST: &str = "manifest.json";

/// What completes a backup besides its spools.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Manifest {
    repository: String,
    name: String,
    lineage: Lineage,
    began: Timestamp,
    application: Option<String>,
    /// The backup's index, without the places in the draft.
    index: Index,
    draft: String,
    draft_index: Index,
    /// The node's report on each spool, by the stored name of its root.
    reports: BTreeMap<String, Report>,
}

impl Manifest {
    pub fn new(
        restic: &Restic,
        backup: &Backup,
        index: &Index,
        draft: &Backup,
        draft_index: &Index,
    ) -> Manifest {
        Manifest {
            repository: restic.location(),
            name: backup.name.clone(),
            lineage: backup.lineage.clone(),
            began: backup.began,
            application: backup.application.clone(),
            index: index.clone(),
            draft: draft.name.clone(),
            draft_index: draft_index.clone(),
            reports: BTreeMap::new(),
        }
    }

    fn backup(&self) -> Backup {
        Backup {
            name: self.name.clone(),
            application: self.application.clone(),
            ..Backup::begin(self.lineage.clone(), self.began)
        }
    }
}

/// A remainder's directory, locked by this command.
struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Drop for Directory {
    /// Without a manifest, the spools are of no use.
    fn drop(&mut self) {
        if self.path.join(MANIFEST).try_exists().is_ok_and(|exists| !exists) {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// A remainder that waits for the pods to stop.
pub(super) struct Watching {
    manifest: Manifest,
    watched: Vec<Spooler>,
    /// By node, the spools of the roots that other machines can write to, which no watch would notice.
    unwatched: BTreeMap<String, Vec<Spool>>,
    directory: Directory,
}

impl Watching {
    /// Has the nodes list and watch the `places`, each of which has its first copy in the draft.
    pub fn begin(
        api: &Connection,
        restic: &Restic,
        catalog: &Catalog,
        manifest: Manifest,
        places: &[(Root, Content)],
    ) -> Result<Watching> {
        let path = restic.remainders_dir().join(&manifest.name);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        let directory = Directory { path, _lock: lock };
        atomic_file::sync_parent(&directory.path)?;
        atomic_file::sync_parent(&restic.remainders_dir())?;

        let draft = find(catalog, &manifest.draft).context("the repository has lost the first copy")?;
        let earlier = Earlier::with_unfinished(catalog, &draft.name, manifest.draft_index.clone());
        let (mut local, mut unwatched) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for (root, content) in places {
            let spool = Spool::new(restic, &earlier, draft, root, content.excluded.clone(), &directory.path)?;
            let by_node = if is_local(api, root)? { &mut local } else { &mut unwatched };
            by_node.entry(root.node().to_owned()).or_default().push(spool);
        }

        let watched = local.into_iter().map(|(node, spools)| Spooler::watch(api.connect(&node)?, spools));
        Ok(Watching { manifest, watched: watched.collect::<Result<_>>()?, unwatched, directory })
    }

    /// Sets the last changes aside. The pods must have stopped, and may start again once this has succeeded.
    pub fn finish(self, api: &Connection) -> Result<Remainder> {
        let Watching { mut manifest, watched, unwatched, directory } = self;
        for spooler in watched {
            manifest.reports.extend(spooler.finish()?);
        }
        for (node, spools) in unwatched {
            manifest.reports.extend(Spooler::watch(api.connect(&node)?, spools)?.finish()?);
        }

        atomic_file::write(&directory.path.join(MANIFEST), serde_json::to_vec(&manifest)?, 0o600)?;
        Ok(Remainder { manifest, directory })
    }
}

/// Whether only the root's own node can write to it, through a mount that outlasts its pods.
fn is_local(api: &Connection, root: &Root) -> Result<bool> {
    Ok(match root {
        Root::Volume(volume) => !volume.needs_mount(),
        Root::Host(host) => {
            !client::find_host_path(api.connect(&host.node)?, Path::new(&host.path))?.is_network
        }
    })
}

fn find<'a>(catalog: &'a Catalog, name: &str) -> Option<&'a Backup> {
    catalog.0.iter().find(|backup| backup.name == name)
}

/// The last changes of a backup, safe on this server's disk.
pub(super) struct Remainder {
    manifest: Manifest,
    directory: Directory,
}

impl Remainder {
    /// Saves the changes in the repository, and returns the index of the complete backup.
    pub fn save(self, restic: &Restic, catalog: &Catalog) -> Result<Index> {
        let Manifest { draft, draft_index, reports, .. } = &self.manifest;
        let base = find(catalog, draft).context("the repository has lost the first copy")?;
        let earlier = &Earlier::with_unfinished(catalog, draft, draft_index.clone());
        let backup = &self.manifest.backup();

        let mut index = self.manifest.index.clone();
        let room_in_index = stored_listing::room_in_index(index.inventory.len());
        let save = |root: &Root, first: &Content| {
            let report = reports.get(&first.file).with_context(|| format!("{root} was not set aside"))?;
            let spooled = Spooled { directory: &self.directory.path, root, earlier, base };
            save_spooled(
                restic,
                &spooled,
                backup,
                room_in_index,
                Content { report: report.clone(), ..first.clone() },
            )
        };
        for SavedVolume { volume, content } in &draft_index.volumes {
            let content = save(&Root::Volume(volume.clone()), content)?;
            index.volumes.push(SavedVolume { volume: volume.clone(), content });
        }
        for SavedPath { host, content } in &draft_index.paths {
            let content = save(&Root::Host(host.clone()), content)?;
            index.paths.push(SavedPath { host: host.clone(), content });
        }

        write_index(restic, backup, &index, Vec::new())?;
        self.remove()?;
        Ok(index)
    }

    fn remove(self) -> io::Result<()> {
        fs::remove_file(self.directory.path.join(MANIFEST))
    }

    /// Locks the remainder at `path`. Waits for a command that is saving it. `None` if there is nothing to save.
    fn take_over(path: PathBuf) -> Result<Option<Remainder>> {
        let lock = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        if lock.try_lock().is_err() {
            if !path.join(MANIFEST).exists() {
                return Ok(None);
            }
            terminal::note!("waiting for an update to complete its backup");
            lock.lock()?;
        }

        let directory = Directory { path, _lock: lock };
        match fs::read(directory.path.join(MANIFEST)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(Remainder { manifest: serde_json::from_slice(&read?)?, directory })),
        }
    }
}

/// Completes the backups whose last changes an update has left on this server. A failure gets a warning, and the next
/// command tries again.
pub(crate) fn save_remainders(restic: &Restic) {
    let directory = restic.remainders_dir();
    let entries = match fs::read_dir(&directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            terminal::note!("warning: cannot complete the backups in {}: {error}", directory.display());
            return;
        }
    };

    for entry in entries {
        if let Err(error) = save_left(restic, entry.path()) {
            terminal::note!("warning: cannot complete backup {}: {error:#}", entry.file_name().display());
        }
    }
}

fn save_left(restic: &Restic, path: PathBuf) -> Result<()> {
    let left = Remainder::take_over(path)?;
    let Some(remainder) = left.filter(|left| left.manifest.repository == restic.location()) else {
        return Ok(());
    };

    let catalog = Catalog::read(restic)?;
    let name = remainder.manifest.name.clone();
    if find(&catalog, &name).is_some_and(|backup| backup.state() != State::Unfinished) {
        return Ok(remainder.remove()?);
    }
    if find(&catalog, &remainder.manifest.draft).is_none() {
        remainder.remove()?;
        anyhow::bail!("the repository no longer has its first part, so it is given up");
    }

    terminal::note!("completing backup {name}, which an update has begun");
    restic.remove_stale_locks()?;
    remainder.save(restic, &catalog).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_remainder_with_a_manifest_outlasts_its_command() {
        let index = r#"{"format":3,"clusterBytes":1,"imagesBytes":null,"objects":2,"volumes":[],"missing":[],"failures":[],"notCovered":[]}"#;
        let first_format = format!(
            r#"{{"repository":"/backups","name":"20270101-120000-ab12","lineage":{{"cluster":"a","ancestors":[]}},
            "began":"2027-01-01T12:00:00Z","application":"home/blog","index":{index},"draft":"20270101-115959-cd34",
            "draftIndex":{index},"reports":{{"pvc-1":{{"inUse":false}}}}}}"#
        );
        let state = tempfile::tempdir().unwrap();
        let [complete, broken_off] = ["complete", "broken-off"].map(|name| state.path().join(name));
        for directory in [&complete, &broken_off] {
            fs::create_dir(directory).unwrap();
            fs::write(directory.join("pvc-1.log"), "").unwrap();
        }
        fs::write(complete.join(MANIFEST), first_format).unwrap();

        assert!(Remainder::take_over(broken_off.clone()).unwrap().is_none());
        let backup = Remainder::take_over(complete.clone()).unwrap().unwrap().manifest.backup();

        assert_eq!((backup.name.as_str(), backup.owner()), ("20270101-120000-ab12", Some(("home", "blog"))));
        assert!(complete.join("pvc-1.log").exists() && !broken_off.exists());
    }

    #[test]
    fn a_remainder_that_cannot_be_opened_is_not_taken_for_absent() {
        let state = tempfile::tempdir().unwrap();
        let looping = state.path().join("looping");
        std::os::unix::fs::symlink(&looping, &looping).unwrap();

        assert!(Remainder::take_over(looping).is_err());
        assert!(Remainder::take_over(state.path().join("absent")).unwrap().is_none());
    }
}
