//! The backup to which a failed update returns. Its data is as of a moment at which the application's pods were
//! stopped.
//!
//! The files are uploaded while the pods run, so that the outage lasts only as long as it takes to save the remainder.
//! That first copy of the files goes into a _draft_: a backup without an index, which is not listed and is deleted
//! afterwards. Places that an undo leaves alone, such as a shared media folder, are saved only once.
//!
//! While the pods are stopped, the changes since the draft are only [set aside](super::remainder) on the server's disk.
//! Restic saves them once the pods have been released. Where that is impossible, as without FUSE or without room,
//! restic saves them during the stop.
//!
//! Hooks need running pods, so they run for the draft. If a post hook deletes a dump again, only the draft has the
//! dump. The draft then stays as a backup of its own.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use application::Application;
use jiff::{SignedDuration, Timestamp};
use journal::lock::{Lock, TransferLock};
use recovery::connection::Connection;
use recovery::mounts::{Holder, Mount};
use recovery::roots::Root;
use recovery::volumes::Volume;
use recovery::{holds, say};

use super::application::repeat_if_overtaken;
use super::completion::{Completing, Completion};
use super::places::Shape;
use super::remainder::{Manifest, Remainder, Watching};
use super::{CreateOptions, Guard, Pass, Run};
use crate::application_data::ApplicationData;
use crate::catalog::{Backup, Catalog};
use crate::config::Config;
use crate::files::Earlier;
use crate::index::{Content, Index};
use crate::lineage::Lineage;
use crate::restic::Restic;
use crate::status::Status;

const POST_HOOK: &str = "post.hook.backup.velero.io/command";

/// The backup before an update. The update calls its phases in order: [`UpdateBackup::upload`] while the pods run,
/// [`Upload::complete`] once they have stopped, and [`Upload::clean_up`] when they may start again. All of them block.
///
/// The backup expires like a scheduled one. The update has warned of the places that backups do not cover.
pub struct UpdateBackup<'a> {
    config: &'a Config,
    api: &'a Connection,
    restic: Arc<Restic>,
    saved: ApplicationData,
    /// The part of `saved` that the undo of the update restores. Only its pods are stopped.
    returning: ApplicationData,
}

impl<'a> UpdateBackup<'a> {
    pub fn new(
        config: &'a Config,
        api: &'a Connection,
        members: &[&Application],
        returning: ApplicationData,
    ) -> Result<UpdateBackup<'a>> {
        let mut saved = ApplicationData::all(members);
        saved.keep_covered(api)?;
        Ok(UpdateBackup { config, api, restic: Arc::new(Restic::new(config)?), saved, returning })
    }

    /// Does all that needs no stopped pods.
    pub fn upload(&self) -> Result<Upload<'_>> {
        repeat_if_overtaken(|| Upload::run(self))
    }
}

/// A backup that lacks only the final state of the data that can return. No other backup runs while it exists.
pub struct Upload<'a> {
    run: Run<'a>,
    restic: Arc<Restic>,
    status: Status,
    /// The first copy of that data, and the index that describes the copy.
    draft: Backup,
    draft_index: Index,
    /// True if a post hook may have deleted a file that only the draft has.
    has_post_hook: bool,
    /// All backups after the upload, including the draft.
    catalog: Catalog,
    /// The roots in the draft, each with its first copy.
    places: Vec<(Root, Content)>,
    /// The watch on `places`, until the pods have stopped. `None` if the last changes cannot be set aside.
    watching: Option<Watching>,
    /// The last changes, while the repository lacks them.
    remainder: Option<Remainder>,
    /// They keep the CSI and NFS volumes among `places` mounted without their pods.
    _holders: Vec<Holder<'a>>,
    _transfers: TransferLock,
}

impl<'a> Upload<'a> {
    fn run(backup: &'a UpdateBackup<'a>) -> Result<Upload<'a>> {
        let UpdateBackup { config, api, ref restic, ref saved, ref returning } = *backup;
        let (_transfers, lock) =
            Lock::take_with_transfers(api, config.prepared_data_dir()?, &saved.extent())?;
        let status = Status::load(api)?;
        let lineage = Lineage::load(api)?;
        let began = Timestamp::now();
        // The draft is the older of the two, so that it is never `latest`.
        let [mut draft, backup] = [began - SignedDuration::from_secs(1), began]
            .map(|time| Backup { application: Some(saved.label()), ..Backup::begin(lineage.clone(), time) });

        let pass = Pass::Upload { draft: Box::new(draft.clone()), returning };
        let mut run = Run { application: Some(saved), pass, ..Run::new(config, api, restic, backup) };
        let earlier = run.prepare(&lock, &status, &CreateOptions::default())?;
        drop(lock);

        run.save_namespace(&saved.namespace)?;
        run.save_places(&Guard::of_places(&run.journal), &earlier, &status)?;
        run.pass = Pass::Remainder;
        let draft_index = split_off(&mut run.index, returning);
        run.refuse_flaw()?;

        // Restic does not store again what its index lists, even if the file with that data is lost.
        restic.check_structure()?;
        let catalog = Catalog::read(restic)?;
        if let Some(stored) = catalog.0.iter().find(|stored| stored.name == draft.name) {
            draft = stored.clone();
        }

        let mut holders = Vec::new();
        let places = hold_places(api, &draft_index, &mut holders)?;
        let users = holds::users_of(api, &Vec::from_iter(places.iter().map(|(root, _)| root)))?;

        // A repository with known damage has to be read back before the new version changes the files.
        let may_set_aside = status.damaged_repository().is_none() && !places.is_empty();
        let manifest = Manifest::new(restic, &run.backup, &run.index, &draft, &draft_index);
        let watching = may_set_aside.then(|| Watching::begin(api, restic, &catalog, manifest, &places));
        Ok(Upload {
            watching: watching.and_then(unless_failed),
            remainder: None,
            restic: restic.clone(),
            run,
            status,
            draft,
            draft_index,
            has_post_hook: users.iter().any(|pod| pod.annotation(POST_HOOK).is_some()),
            catalog,
            places,
            _holders: holders,
            _transfers,
        })
    }

    /// The places whose pods must stop before [`Upload::complete`].
    pub fn roots(&self) -> Vec<&Root> {
        self.places.iter().map(|(root, _)| root).collect()
    }

    /// Secures what has changed since the upload, and returns the name of the backup. From now on, the backup can be
    /// restored on this server, even if the command is killed.
    pub fn complete(&mut self) -> Result<String> {
        self.remainder =
            self.watching.take().and_then(|watching| unless_failed(watching.finish(self.run.api)));
        if self.remainder.is_none() {
            self.save_stopped()?;
        }
        Ok(self.run.backup.name.clone())
    }

    /// Frees the volumes for the new pods. A thread then brings the last changes into the repository, records the
    /// backup as the application's newest, and deletes the draft.
    pub fn clean_up(self) -> Completing {
        let Upload {
            run,
            restic,
            status,
            draft,
            draft_index,
            has_post_hook,
            catalog,
            remainder,
            _transfers,
            ..
        } = self;
        Completion {
            config: run.config.clone(),
            api: run.api.clone(),
            restic,
            backup: run.backup,
            index: run.index,
            status,
            draft,
            draft_index,
            has_post_hook,
            catalog,
            remainder,
            _transfers,
        }
        .spawn()
    }

    /// Has restic save the last changes while the pods wait.
    fn save_stopped(&mut self) -> Result<()> {
        let (places, status) = (&self.places, &self.status);
        let shape = |content: &Content| match content.identity.clone() {
            Some(identity) => Shape::Mount { identity, is_used_elsewhere: false },
            None if content.is_single_file => Shape::File,
            None => Shape::Directory,
        };
        let shapes = places.iter().map(|(root, content)| (root.clone(), shape(content))).collect();

        let excluded = places.iter().map(|(root, content)| (root.key(), content.excluded.clone())).collect();
        let parents = Earlier::with_unfinished(&self.catalog, &self.draft.name, self.draft_index.clone());
        self.run.save_locked(shapes, &excluded, &parents)?;
        self.run.refuse_flaw()?;

        // Only a repository with known damage is worth reading back while the application is down.
        if status.damaged_repository().is_some() {
            self.run.save_index(&self.catalog, status, false)?;
        } else {
            self.run.write_index(false)?;
        }
        self.run.conclude(Ok(()))
    }
}

/// Prints a note if the last changes cannot be set aside.
fn unless_failed<T>(outcome: Result<T>) -> Option<T> {
    outcome
        .inspect_err(|error| {
            say!("note: the pods stay stopped until restic has saved the last changes: {error:#}")
        })
        .ok()
}

/// The roots in `index`, each with its copy. Adds to `holders` a pod for each CSI or NFS volume.
fn hold_places<'a>(
    api: &'a Connection,
    index: &Index,
    holders: &mut Vec<Holder<'a>>,
) -> Result<Vec<(Root, Content)>> {
    let mut places = Vec::new();
    for saved in &index.volumes {
        let mut volume = saved.volume.clone();
        if volume.needs_mount() {
            let mount = Mount::hold(api, &volume, None, holders);
            volume = mount.with_context(|| format!("cannot keep {volume} mounted"))?.volume;
        }
        places.push((Root::Volume(volume), saved.content.clone()));
    }

    places.extend(index.paths.iter().map(|saved| (Root::Host(saved.host.clone()), saved.content.clone())));
    Ok(places)
}

impl Run<'_> {
    /// The backup that gets this pass's copy of a root.
    pub(super) fn backup_of(&self, root: &Root) -> &Backup {
        match &self.pass {
            Pass::Upload { draft, returning } if returns(root, returning, &self.index.static_volumes) => {
                draft
            }
            _ => &self.backup,
        }
    }
}

/// Whether a restore of `data` writes to the root. `static_volumes` lead from claims to host paths.
fn returns(root: &Root, data: &ApplicationData, static_volumes: &[Volume]) -> bool {
    let has_claim = |volume: &Volume| {
        let (namespace, claim) = volume.claim();
        data.parts().any(|part| namespace == part.namespace && part.claims.contains(claim))
    };

    match root {
        Root::Volume(volume) => has_claim(volume),
        Root::Host(host) => {
            let of_claims =
                static_volumes.iter().filter(|volume| has_claim(volume)).map(|volume| volume.path());
            let mut paths =
                data.parts().flat_map(|part| &part.host_paths).map(String::as_str).chain(of_claims);
            paths.any(|path| Path::new(&host.path).starts_with(path))
        }
    }
}

/// Moves the copies of the data that can return into an index of their own.
fn split_off(index: &mut Index, data: &ApplicationData) -> Index {
    let Index { volumes, paths, static_volumes, .. } = index;
    let volumes: Vec<_> = volumes
        .extract_if(.., |saved| returns(&Root::Volume(saved.volume.clone()), data, static_volumes))
        .collect();
    let paths: Vec<_> = paths
        .extract_if(.., |saved| returns(&Root::Host(saved.host.clone()), data, static_volumes))
        .collect();

    let mut keys: BTreeSet<String> = paths.iter().map(|saved| saved.host.key()).collect();
    keys.extend(volumes.iter().map(|saved| saved.volume.name().to_owned()));
    Index {
        format: index.format,
        volumes,
        paths,
        inventory: index.inventory.iter().filter(|entry| keys.contains(&entry.key)).cloned().collect(),
        host_paths: index.host_paths.clone(),
        static_volumes: index.static_volumes.clone(),
        identities: index.identities.clone(),
        ..Index::default()
    }
}

#[cfg(test)]
mod tests {
    use recovery::roots::HostPath;
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;
    use crate::index::{SavedPath, SavedVolume};

    fn volume(claim: &str, path: &str) -> Volume {
        typed(json!({"metadata": {"name": claim},
            "spec": {"claimRef": {"namespace": "home", "name": claim}, "hostPath": {"path": path}}}))
    }

    #[test]
    fn only_the_data_that_can_return_is_saved_again() {
        let data = ApplicationData {
            application: "blog".into(),
            namespace: "home".into(),
            claims: ["db".into(), "photos".into()].into(),
            host_paths: ["/srv/blog".into()].into(),
            elsewhere: Vec::new(),
        };
        let volumes = ["db", "shared"]
            .map(|claim| SavedVolume { volume: volume(claim, "/v"), content: Content::default() });
        let paths = ["/srv/blog", "/srv/blog/disk", "/srv/blogs", "/srv/photos"].map(|path| SavedPath {
            host: HostPath { node: "a".into(), path: path.into() },
            content: Content::default(),
        });
        let mut index = Index {
            volumes: volumes.into(),
            paths: paths.into(),
            static_volumes: vec![volume("photos", "/srv/photos")],
            ..Index::default()
        };

        let draft = split_off(&mut index, &data);

        let labels = |index: &Index| index.contents().map(|(label, _)| label).collect::<Vec<_>>();
        assert_eq!(labels(&draft), ["home/db", "a:/srv/blog", "a:/srv/blog/disk", "a:/srv/photos"]);
        assert_eq!(labels(&index), ["home/shared", "a:/srv/blogs"]);
    }
}
