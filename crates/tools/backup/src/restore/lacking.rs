//! Finds out which objects and files an application lacks, compared with a backup. It changes nothing.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use application::dependencies::{settings_among, uses};
use application::{Application, Listing};
use client::ApiError;
use journal::Journal;
use recovery::connection::Connection;
use recovery::object::{Id, NAMESPACE, kind};
use recovery::rebind::find_claim;
use recovery::recreate::{is_unfinished, select};
use recovery::roots::HostPath;
use recovery::typed::{Claim, PersistentVolume};
use recovery::values::Live;
use recovery::volumes::{Volume, normalized};
use recovery::wait::Wait;
use serde_json::Value;
use volume_copy::HostPathState;

use super::application::{saved_together, saved_within};
use super::plan::Share;
use super::plan::application::{Present, find_missing, is_rule_of_namespace, objects_of};
use super::request::Request;
use super::source::Source;
use super::{saved_application, survey};
use crate::application_data::ApplicationData;
use crate::members::Members;

/// The saved objects of an application, and of the applications that only it uses, compared with the live cluster.
#[derive(Default)]
pub struct SavedObjects {
    /// All of the application's saved objects that can be created, whether or not they exist now, including the
    /// Namespace. Empty if the backup lacks the application.
    pub all: Vec<Value>,
    /// The saved objects that the cluster has now, except for those that an interrupted restore has left unfinished.
    pub existing: BTreeSet<Id>,
    /// The saved objects that the restore creates, or completes after an interruption.
    pub returning: Vec<Value>,
    /// The saved objects that stay deleted, because a later deployment may have removed them on purpose.
    pub removed: Vec<Id>,
    /// The names of the applications that the requested one used, that have data, and that the cluster no longer has.
    /// They are not restored with it, because other applications used them too, or they were reachable from outside the
    /// cluster.
    pub deleted_dependencies: Vec<String>,
}

impl SavedObjects {
    /// Reads the saved objects of the `wanted` application, and finds out which of them the cluster lacks. `live` lists
    /// the present applications of all namespaces.
    pub fn read(
        api: &Connection,
        source: &Source<'_>,
        live: &Listing,
        wanted: &Application,
    ) -> Result<SavedObjects> {
        let objects = source.objects_of(&wanted.namespace)?;
        let saved = saved_application::derive(&objects);
        let Some(first) = counterpart(&saved, wanted) else { return Ok(SavedObjects::default()) };

        // A deleted database is restored only for a client that has not moved on to another database.
        let settings = settings_among(&objects);
        let found = Members::find(&saved, vec![first], &settings);
        let is_wanted = |member: &&Application| {
            std::ptr::eq(*member, first)
                || counterpart(live, member).is_some()
                || counterpart(live, first).is_none_or(|client| uses(client, member, &settings))
        };
        let mut members = saved_together(source, &saved, &found);
        members.retain(is_wanted);

        let deleted =
            found.dependencies().filter(|other| counterpart(live, other).is_none() && is_wanted(other));
        let deleted = deleted.filter(|other| !members.iter().any(|member| std::ptr::eq(*member, *other)));
        let mut result = SavedObjects {
            deleted_dependencies: deleted.map(|other| other.name.clone()).collect(),
            ..SavedObjects::default()
        };

        let objects = select(objects).objects;
        let values = Live::read(api, [wanted.namespace.as_str()].into()).wait()?.objects;
        for member in members {
            result.add(api, member, counterpart(live, member), &objects, &values)?;
        }

        if result.returning.iter().any(|object| kind(object) == NAMESPACE) {
            let rules = objects.iter().filter(|object| is_rule_of_namespace(object));
            extend_without_repetition(&mut result.returning, rules.cloned());
        }
        Ok(result)
    }

    /// Adds the objects of one `saved` application, and sorts them into existing, returning and removed.
    ///
    /// `live` is the application as it is now, or `None` if it is deleted. `objects` are the namespace's saved objects,
    /// and `values` are the Secrets and ConfigMaps that the namespace has now.
    fn add(
        &mut self,
        api: &Connection,
        saved: &Application,
        live: Option<&Application>,
        objects: &[Value],
        values: &[Value],
    ) -> Result<()> {
        let own = objects_of(saved, objects);
        let mut evidence = values.to_vec();
        let mut existing = BTreeSet::new();
        for object in &own {
            let present = match api.live(object).wait() {
                Err(ApiError::NotServed { .. }) => None,
                answer => answer?,
            };
            let Some(present) = present else { continue };

            existing.extend((!is_unfinished(object, &present)).then(|| Id::of(object)));
            evidence.extend((kind(object) == NAMESPACE).then_some(present));
        }

        let present = live.map(|application| Present { application, objects: &evidence });
        let missing = find_missing(saved, &own, &existing, present.as_ref());
        extend_without_repetition(&mut self.returning, missing.returning);
        extend_without_repetition(&mut self.all, own);
        self.existing.extend(existing);
        self.removed.extend(missing.removed);
        self.removed.retain(|id| !self.returning.iter().any(|object| Id::of(object) == *id));
        Ok(())
    }

    /// The names of the application's saved claims that have no files now: the restore creates them, they are pending,
    /// or their volume is lost. Such a claim first needs a volume or a directory, and so cannot be restored in place.
    pub fn claims_without_files(&self, api: &Connection) -> Result<BTreeSet<String>> {
        let mut claims = BTreeSet::new();
        for saved in Claim::among(&self.all)? {
            let lacks_files = match find_claim(api, saved.key())? {
                None => self.returning.contains(saved.json()),
                Some(live) => live.phase() == "Pending" || has_lost_volume(api, &live)?,
            };
            claims.extend(lacks_files.then(|| saved.name().to_owned()));
        }
        Ok(claims)
    }
}

/// Finds the application in `listing` that has the namespace and name of `wanted`. Among several, it prefers an
/// application that shares a workload with `wanted`.
pub fn counterpart<'a>(listing: &'a Listing, wanted: &Application) -> Option<&'a Application> {
    let named = listing.applications.iter().filter(|other| other.object() == wanted.object());
    named.max_by_key(|other| wanted.workloads.iter().any(|workload| other.contains(&workload.object)))
}

/// Appends the `further` objects to `objects`, except for objects whose ID is there already.
fn extend_without_repetition(objects: &mut Vec<Value>, further: impl IntoIterator<Item = Value>) {
    let mut known: BTreeSet<Id> = objects.iter().map(Id::of).collect();
    objects.extend(further.into_iter().filter(|object| known.insert(Id::of(object))));
}

/// Whether the claim has a local volume whose node has been deleted, or lacks the volume's directory.
fn has_lost_volume(api: &Connection, claim: &Claim) -> Result<bool> {
    let volume = api.find_object::<PersistentVolume>(None, claim.volume_name()).wait()?;
    let Some(volume) = volume.as_ref().and_then(Volume::of) else { return Ok(false) };

    Ok(match api.node(volume.node())? {
        Some(node) if node.is_ready() => {
            !volume_copy::client::exists(api.connect(volume.node())?, Path::new(volume.path()))?
        }
        node => node.is_none(),
    })
}

/// What a restore does with one of an application's saved host paths.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Treatment {
    /// The path gets the saved files in place while its pods are stopped, together with the application's other data.
    RestoreInPlace,
    /// The path is written before its workloads are created, as in the restore of a namespace.
    Create,
    /// The path stays as it is.
    Keep,
}

/// The facts about an application's saved host path that decide whether it is restored in place, created or kept.
#[derive(Clone, Copy, Default)]
struct PathFacts {
    /// True if the application writes to the path, and no other application does.
    is_own_data: bool,
    /// True if the application uses the path now, and not only after the restore.
    is_in_use: bool,
    /// True if the path lacks its files. `None` if the path's node could not be asked.
    is_vacant: Option<bool>,
    /// True if the request allows writing to the path, and the node accepts the write without waiting for a pod that
    /// mounts the path.
    is_writable: bool,
}

impl PathFacts {
    fn treatment(self) -> Treatment {
        let PathFacts { is_own_data, is_in_use, is_vacant, is_writable } = self;
        match (is_in_use, is_own_data, is_vacant) {
            (true, true, _) => Treatment::RestoreInPlace,
            (true, false, Some(true)) | (false, true, Some(false)) if is_writable => {
                Treatment::RestoreInPlace
            }
            (true, false, _) | (false, false, Some(false)) => Treatment::Keep,
            (false, _, _) => Treatment::Create,
        }
    }
}

/// Whether a host path, in the state `found`, is missing, is empty although the backup has files, or has only some of
/// its files because an interrupted restore was filling it.
fn is_vacant(source: &Source<'_>, journal: &Journal, host: &HostPath, found: &HostPathState) -> bool {
    let tree = source.copy_at(host).ok().and_then(|copy| copy.saved.content.tree.as_ref());
    let had_files = tree.is_none_or(|tree| tree.files > 0);
    let is_begun = journal.unfinished(&host.key()).is_some_and(|place| place.was_empty)
        || journal
            .unfinished_step(&host.key())
            .is_some_and(|step| step.source_backup() == Some(&source.backup.name));

    !found.exists || found.is_empty && had_files || is_begun
}

/// The saved host paths of an application that are restored in place ([`Treatment::RestoreInPlace`]).
#[derive(Default)]
pub struct SavedPaths {
    /// The host paths that get the saved files in place, while their pods are stopped.
    pub in_place: Vec<HostPath>,
    /// The paths among `in_place` that are not the application's data, and are written only because they are
    /// missing: mounted files, and the files of a Compose project.
    pub missing: BTreeSet<String>,
}

/// The claims and host paths of an application.
pub struct Storage<'a> {
    /// All claims and host paths that the application has once its objects are restored.
    pub all: &'a ApplicationData,
    /// The part of `all` that only this application writes to.
    pub own: &'a ApplicationData,
    /// All claims and host paths that the application has now.
    pub live: &'a ApplicationData,
}

impl SavedPaths {
    /// Decides whether each of the application's saved host paths is restored in place, created or kept, and returns
    /// the paths that are restored in place.
    ///
    /// Also adds every path to `share` (the application's part of the namespace's storage), as a path that the later
    /// plan creates or leaves alone. `share` must have its claims already. Lets the `request` write to each path whose
    /// node answers.
    pub fn read(
        config: &crate::Config,
        api: &Connection,
        source: &Source<'_>,
        storage: &Storage<'_>,
        share: &mut Share,
        request: &mut Request,
    ) -> Result<SavedPaths> {
        let namespace = &storage.all.namespace;
        let journal = Journal::load(api)?;
        let statics = source
            .index
            .static_volumes
            .iter()
            .filter(|volume| volume.claim().0 == namespace && share.claims.contains(volume.claim().1));
        let static_paths: BTreeSet<String> = statics.map(|volume| normalized(volume.path())).collect();

        let mut paths = SavedPaths::default();
        for path in storage.all.host_paths.union(&static_paths) {
            let is_own_data = storage.own.host_paths.contains(path);
            let is_static = static_paths.contains(path);
            // Saved paths within a directory that the application only reads may be the data of other applications.
            let hosts = saved_within(source, namespace, path).into_iter();
            for host in hosts.filter(|host| is_own_data || is_static || host.path == *path) {
                let found = survey::host_path_state(api, host).ok();
                ensure!(
                    !(found.as_ref().is_some_and(|found| found.is_empty)
                        && source.copy_at(host)?.saved.content.is_single_file),
                    "nothing was changed, because {host} is an empty directory, and the backup has a file there. Remove \
                     the directory, and repeat the command"
                );
                request.own_paths.extend(found.is_some().then(|| host.path.clone()));

                let is_admitted = found.as_ref().is_some_and(|found| found.is_admitted);
                let facts = PathFacts {
                    is_own_data,
                    is_in_use: storage.live.host_paths.contains(path),
                    is_vacant: found.map(|found| is_vacant(source, &journal, host, &found)),
                    is_writable: request.allows(&host.path) && (is_admitted || host.node == config.node_name),
                };

                let treatment = if is_static { Treatment::Create } else { facts.treatment() };
                paths.add(host, treatment, is_own_data, share);
            }
        }

        // Restoring a data directory also restores the paths within it.
        let is_within_data =
            |path: &String| storage.own.host_paths.iter().any(|outer| Path::new(path).starts_with(outer));
        paths.missing.retain(|path| !is_within_data(path));
        share.paths.retain(|path| !paths.in_place.iter().any(|host| host.path == *path));
        share.settled_paths.retain(|path| !share.paths.contains(path));
        Ok(paths)
    }

    /// Records the `treatment` of one host path, in these lists and in `share`. `is_own_data` is true if only this
    /// application writes to the path.
    fn add(&mut self, host: &HostPath, treatment: Treatment, is_own_data: bool, share: &mut Share) {
        let list = if treatment == Treatment::Create { &mut share.paths } else { &mut share.settled_paths };
        list.insert(host.path.clone());

        if treatment == Treatment::RestoreInPlace && !self.in_place.contains(host) {
            self.in_place.push(host.clone());
            self.missing.extend((!is_own_data).then(|| host.path.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_restored_in_place_but_any_other_path_is_written_only_if_it_is_missing() {
        let writable = PathFacts { is_writable: true, ..PathFacts::default() };
        let live = PathFacts { is_in_use: true, ..writable };
        let deleted_data = PathFacts { is_own_data: true, ..writable };

        for (name, facts, [if_present, if_missing]) in [
            ("data", PathFacts { is_own_data: true, ..live }, [Treatment::RestoreInPlace; 2]),
            ("a mounted file", live, [Treatment::Keep, Treatment::RestoreInPlace]),
            ("a mounted system file", PathFacts { is_writable: false, ..live }, [Treatment::Keep; 2]),
            ("a deleted application's data", deleted_data, [Treatment::RestoreInPlace, Treatment::Create]),
            (
                "its data in a system directory",
                PathFacts { is_writable: false, ..deleted_data },
                [Treatment::Create; 2],
            ),
            ("its mounted file", writable, [Treatment::Keep, Treatment::Create]),
        ] {
            assert_eq!(PathFacts { is_vacant: Some(false), ..facts }.treatment(), if_present, "{name}");
            assert_eq!(PathFacts { is_vacant: Some(true), ..facts }.treatment(), if_missing, "{name}");
        }
    }
}
