//! Judges the running workloads whose files a restore replaces in place. That restore changes no image.
//!
//! Digests do not tell which image is newer, but updates and earlier backups do. If the live image is known to be
//! older, the restore is refused. For any other difference, the plan names both images, and the user decides.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use application::compose::{SEED_CONTAINER, SERVICE};
use application::image_names::{digest_in, pinned, short};
use application::{Application, ObjectRef, advice};
use changes::downgrade::{self, is_lower_version};
use jiff::Timestamp;
use journal::updates::ImageChange;
use journal::{Entry, Journal, Place};
use recovery::connection::Connection;
use recovery::object::namespace;
use recovery::typed::Pod;
use recovery::wait::Wait;
use serde_json::Value;
use terminal::command;

use super::digests::digests_of;
use super::verdict::announce;
use crate::application_data::read_applications;
use crate::index::CLUSTER_FILE;
use crate::restore::plan::ImageVerdict;
use crate::restore::saved_application;
use crate::restore::source::{Restore, Source, read_objects};

/// The most backups, before the restored backup, that are searched for the image that runs now. Each backup takes a
/// call of restic.
const EARLIER_BACKUPS_MAX: usize = 7;

/// The applications of one namespace with their pods, at a backup or now.
struct NamespaceState {
    applications: Vec<Application>,
    pods: Vec<Pod>,
}

impl NamespaceState {
    /// Builds the state from the saved `objects` of a namespace.
    fn saved(objects: &[Value]) -> Result<NamespaceState> {
        Ok(NamespaceState {
            applications: saved_application::derive(objects).applications,
            pods: Pod::among(objects)?,
        })
    }

    /// The pods of the `wanted` workload that have not ended. The workload's namespace is ignored, because a copy
    /// (`--into`) is in another namespace than its backup.
    fn pods_of(&self, wanted: &ObjectRef) -> Vec<&Pod> {
        let workloads = self.applications.iter().flat_map(|application| &application.workloads);
        let same = workloads.filter(|own| own.object.kind == wanted.kind && own.object.name == wanted.name);
        let names: BTreeSet<&str> = same.flat_map(|own| &own.pods).map(String::as_str).collect();

        self.pods.iter().filter(|pod| names.contains(pod.name()) && !pod.has_ended()).collect()
    }

    /// Whether the container of `mismatch` ran the image with this digest in this state.
    fn ran(&self, mismatch: &Mismatch, digest: &str) -> bool {
        let mut containers = self.pods_of(&mismatch.workload).into_iter().flat_map(digests_of);
        containers.any(|(_, container, own)| container.name == mismatch.container && own == digest)
    }
}

/// A container that runs another image now than it did at the time of the backup.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Mismatch {
    workload: ObjectRef,
    container: String,
    live_digest: String,
    saved_digest: String,
    /// The images as the pods name them, such as `ghost:6.7`.
    live_name: String,
    saved_name: String,
    /// A clause for the user that names the workload, its live image and the backup's image.
    finding: String,
    /// How to give the container the backup's image, as an imperative that ends with a command.
    remedy: String,
}

impl Mismatch {
    /// Whether the live image is known to be older than the backup's image. `updates` are the image changes in the
    /// journal, and `earlier` has the namespace's pods in earlier backups, the newest first.
    ///
    /// An undo lets an older image run after a newer image. So the direction of an update between the two decides.
    /// Without such an update, the image that ran first is the older image.
    fn is_live_image_older(&self, updates: &[ImageChange], earlier: &[NamespaceState]) -> bool {
        let (live, saved) = (self.live_digest.as_str(), self.saved_digest.as_str());
        if is_lower_version(&self.live_name, &self.saved_name) {
            return true;
        }
        if self.is_live_image_newer(updates) {
            return false;
        }

        let first = earlier.iter().rfind(|state| state.ran(self, live) || state.ran(self, saved));
        has_update(updates, live, saved) || first.is_some_and(|state| state.ran(self, live))
    }

    fn is_live_image_newer(&self, updates: &[ImageChange]) -> bool {
        is_lower_version(&self.saved_name, &self.live_name)
            || has_update(updates, &self.saved_digest, &self.live_digest)
    }

    fn warning(&self, updates: &[ImageChange]) -> String {
        if self.is_live_image_newer(updates) {
            return format!("{}. The newer image may migrate the restored files", self.finding);
        }
        format!(
            "{}. A newer image may migrate the restored files, and an older one may damage them. If the backup's \
             image is the newer one, first {}",
            self.finding, self.remedy
        )
    }

    fn refusal(&self) -> String {
        format!(
            "{}, which came later. The older image could damage the restored files. First {}",
            self.finding, self.remedy
        )
    }
}

/// Whether one of the `updates` went from the `old` digest to the `new` one.
fn has_update(updates: &[ImageChange], old: &str, new: &str) -> bool {
    updates.iter().any(|update| digest_in(&update.old) == Some(old) && digest_in(&update.new) == Some(new))
}

/// Compares the images that run now with the backup's, for an in-place restore that restarts the `stopped` pods, each
/// written as `namespace/name`. Returns a warning for each container whose image differs. All workloads of those pods'
/// applications are compared.
///
/// Fails if the restore `replaces_all_files` of a volume or host path, and an image that is known to be older would
/// start on those files.
pub fn judge_running(
    restore: &Restore<'_>,
    stopped: &[String],
    replaces_all_files: bool,
) -> Result<Vec<String>> {
    let Restore { api, source, request, .. } = *restore;
    let Some((from, scope)) = request.namespace.as_deref().zip(request.scope()) else {
        return Ok(Vec::new());
    };

    let mut applications = read_applications(api)?.applications;
    applications.retain(|application| application.namespace == scope);
    let live = NamespaceState { applications, pods: api.list_in::<Pod>(scope).wait()? };
    let mismatches = compare(&NamespaceState::saved(&source.objects_of(from)?)?, &live, stopped);

    let (mut updates, mut earlier) = (Vec::new(), Vec::new());
    if replaces_all_files && !mismatches.is_empty() {
        let journal = Journal::load(api)?;
        updates.extend(journal.entries().filter_map(Entry::update).flat_map(|update| update.changes));
        earlier = earlier_states(source, from);
    }
    announce(&decide(&mismatches, &updates, &earlier))
}

/// Fails if the files of the time `saved` would return to whole `places` under an image that is older than one which
/// had used them, as far as the cluster's history and journal know.
pub fn refuse_older(api: &Connection, places: &[Place], saved: Option<Timestamp>) -> Result<()> {
    let whole: Vec<Place> = places.iter().filter(|place| place.paths.is_empty()).cloned().collect();
    match downgrade::find_on_files(api.kube(), &whole, saved).wait()? {
        Some(downgrade) => bail!(downgrade.refuse_files()),
        None => Ok(()),
    }
}

/// Reads the state of the namespace `scope` from the last few backups before the restored backup, the newest first. An
/// unreadable backup is skipped with a warning, so that it prevents no restore.
fn earlier_states(source: &Source<'_>, scope: &str) -> Vec<NamespaceState> {
    let earlier = source.catalog.before(source.backup).filter(|other| {
        other.namespace().is_none_or(|own| own == scope) && other.find(CLUSTER_FILE).is_some()
    });

    let states = earlier.take(EARLIER_BACKUPS_MAX).filter_map(|backup| {
        let objects = read_objects(source.restic, backup, |object| namespace(object) == scope);
        let state = objects.and_then(|objects| NamespaceState::saved(&objects));
        state
            .inspect_err(|error| terminal::note!("warning: cannot tell which images ran earlier: {error:#}"))
            .ok()
    });
    states.collect()
}

/// Judges each workload that has `mismatches`, by the `updates` and the `earlier` backups. Pure.
fn decide(mismatches: &[Mismatch], updates: &[ImageChange], earlier: &[NamespaceState]) -> Vec<ImageVerdict> {
    let judge = |own: &[Mismatch]| {
        let older = own.iter().filter(|mismatch| mismatch.is_live_image_older(updates, earlier));
        let refusals: Vec<String> = older.map(Mismatch::refusal).collect();
        match refusals.is_empty() {
            true => ImageVerdict::Warned(own.iter().map(|mismatch| mismatch.warning(updates)).collect()),
            false => ImageVerdict::Refused(refusals),
        }
    };
    mismatches.chunk_by(|one, other| one.workload == other.workload).map(judge).collect()
}

/// Finds the containers whose `live` image differs from the `saved` image. It checks all workloads of each application
/// that has a `stopped` pod, because a site without files may migrate its database.
fn compare(saved: &NamespaceState, live: &NamespaceState, stopped: &[String]) -> Vec<Mismatch> {
    let is_affected = |application: &&Application| {
        let mut pods = application.workloads.iter().flat_map(|workload| &workload.pods);
        pods.any(|pod| stopped.contains(&format!("{}/{pod}", application.namespace)))
    };

    let mut mismatches = BTreeSet::new();
    for workload in
        live.applications.iter().filter(is_affected).flat_map(|application| &application.workloads)
    {
        let saved_pods = saved.pods_of(&workload.object);
        for pod in live.pods_of(&workload.object) {
            mismatches.extend(compare_pod(&workload.object, &saved_pods, pod));
        }
    }
    Vec::from_iter(mismatches)
}

/// Returns a mismatch for each container of the `live` pod whose image ran in none of the workload's `saved` pods.
fn compare_pod(workload: &ObjectRef, saved: &[&Pod], live: &Pod) -> Vec<Mismatch> {
    let mut mismatches = Vec::new();
    for ((_, name, tag), container, digest) in digests_of(live) {
        // Compose's own container follows the image of its service.
        if name == SEED_CONTAINER {
            continue;
        }

        let mut ran: Vec<_> = saved.iter().flat_map(|pod| digests_of(pod)).collect();
        ran.retain(|(_, earlier, _)| earlier.name == name);

        // The runtime may know an image by several digests.
        let written = container.image.as_deref().and_then(digest_in);
        let is_same = ran.iter().any(|(_, _, earlier)| *earlier == digest || Some(*earlier) == written);
        let Some(((_, _, saved_tag), _, saved_digest)) = ran.first().filter(|_| !is_same) else { continue };

        let id = format!("{}/{}", workload.kind.to_lowercase(), workload.name);
        let image = pinned(saved_tag, saved_digest, live.label(pod_options::GROUP_LABEL).is_some());
        let remedy = match live.annotation(SERVICE) {
            Some(service) => format!(
                "give {} the image {} in its Compose file, and run: {}",
                terminal::printable(service),
                terminal::printable(&image),
                advice::isopod("compose up")
            ),
            None => {
                let set = command!("-n", live.namespace(), "set image", id, format!("{name}={image}"));
                format!("run: {}", advice::kubectl(set))
            }
        };
        let finding = format!(
            "{id} runs {} ({}), but the backup was made with {} ({})",
            terminal::printable(&tag),
            short(digest),
            terminal::printable(saved_tag),
            short(saved_digest)
        );
        mismatches.push(Mismatch {
            workload: workload.clone(),
            container: name,
            live_digest: digest.to_owned(),
            saved_digest: (*saved_digest).to_owned(),
            live_name: tag,
            saved_name: saved_tag.clone(),
            finding,
            remedy,
        });
    }
    mismatches
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The Compose project `home`, with a database and a site that runs `image` with this digest.
    fn blog(image: &str, digest: &str) -> NamespaceState {
        let mut objects = Vec::new();
        for (name, image, digest) in [("db", "postgres:15", "d"), ("web", image, digest)] {
            let labels = json!({pod_options::GROUP_LABEL: "home"});
            let spec = json!({"containers": [{"name": name, "image": image}]});
            let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name, "uid": name, "controller": true});

            objects.push(json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
                "metadata": {"namespace": "home", "name": name, "uid": name, "labels": labels},
                "spec": {"selector": {}, "template": {"spec": spec}}}));
            objects.push(json!({"apiVersion": "v1", "kind": "Pod", "spec": spec,
                "metadata": {"namespace": "home", "name": format!("{name}-0"), "ownerReferences": [owner]},
                "status": {"containerStatuses": [{"name": name, "imageID": format!("any@sha256:{digest}")}]}}));
        }
        NamespaceState::saved(&objects).unwrap()
    }

    #[test]
    fn a_site_whose_database_is_restored_in_place_gets_the_command_for_the_image_of_the_backup() {
        let saved = blog("site:3", "new");

        for image in ["site:3", "site:3@sha256:old", "site:1"] {
            let mismatches = compare(&saved, &blog(image, "old"), &["home/db-0".into()]);
            let warnings: Vec<String> = mismatches.iter().map(|mismatch| mismatch.warning(&[])).collect();
            let [warning] = &warnings[..] else { panic!("{image}: {warnings:?}") };
            assert!(
                warning.ends_with("-n home set image statefulset/web web=site:3@sha256:new"),
                "{warning}"
            );
        }
    }

    #[test]
    fn a_compose_service_gets_one_warning_in_its_own_terms() {
        let pod = |digest: &str| -> Pod {
            let status = |name| json!([{"name": name, "imageID": format!("any@sha256:{digest}")}]);
            recovery::testing::typed(json!({"metadata": {"annotations": {SERVICE: "my_db"}},
                "spec": {"initContainers": [{"name": SEED_CONTAINER, "image": "db:1"}], "containers": [{"name": "db", "image": "db:1"}]},
                "status": {"initContainerStatuses": status(SEED_CONTAINER), "containerStatuses": status("db")}}))
        };
        let update = ImageChange {
            old: "db:1@sha256:a".into(),
            new: "db:1@sha256:b".into(),
            ..ImageChange::default()
        };

        let mismatches = compare_pod(&ObjectRef::new("Deployment", "home", "db"), &[&pod("a")], &pod("b"));
        let [mismatch] = &mismatches[..] else { panic!("{mismatches:?}") };
        assert!(mismatch.warning(&[]).contains("give my_db the image db:1@sha256:a in its Compose file"));
        assert!(mismatch.warning(&[update]).ends_with("The newer image may migrate the restored files"));
    }

    #[test]
    fn neither_the_same_image_nor_another_application_gets_a_warning() {
        let saved = blog("site:3", "new");

        for (image, digest, stopped) in [
            ("site:3", "new", "home/db-0"),
            ("site:stable", "new", "home/db-0"),
            ("site:3@sha256:new", "mirrored", "home/db-0"),
            ("site:1", "old", "home/wiki-0"),
            ("site:1", "old", "work/db-0"),
        ] {
            let warnings = compare(&saved, &blog(image, digest), &[stopped.into()]);
            assert!(warnings.is_empty(), "{image} {stopped}: {warnings:?}");
        }
    }

    #[test]
    fn an_image_that_came_before_the_backups_image_refuses_the_restore() {
        let mismatches = compare(&blog("site:3", "b"), &blog("site:3", "a"), &["home/db-0".into()]);
        let update = |old: &str, new: &str| ImageChange {
            old: format!("site:3@sha256:{old}"),
            new: format!("site:3@sha256:{new}"),
            ..ImageChange::default()
        };

        for (case, updates, earlier, is_refused) in [
            ("nothing is known", vec![], vec![], false),
            ("an update was undone", vec![update("a", "b")], vec![], true),
            ("an update followed the backup", vec![update("b", "a")], vec![], false),
            ("an earlier backup has the live image", vec![], vec![blog("site:3", "a")], true),
            ("an earlier backup has the saved image", vec![], vec![blog("site:3", "b")], false),
        ] {
            let refusal =
                announce(&decide(&mismatches, &updates, &earlier)).err().map(|error| error.to_string());
            assert_eq!(refusal.is_some(), is_refused, "{case}");
            assert!(refusal.is_none_or(|text| text.contains("web=site:3@sha256:b")), "{case}");
        }
    }

    #[test]
    fn a_lower_tag_than_the_backups_refuses_the_restore_without_any_history() {
        for (image, is_refused) in [("site:2", true), ("site:10", false)] {
            let mismatches = compare(&blog("site:3", "b"), &blog(image, "a"), &["home/db-0".into()]);
            assert_eq!(announce(&decide(&mismatches, &[], &[])).is_err(), is_refused, "{image}");
        }
    }

    #[test]
    fn a_newer_image_that_was_undone_before_the_backup_does_not_refuse_the_restore() {
        let (old, new) = (|| blog("site:3", "a"), || blog("site:3", "b"));
        let mismatches = compare(&old(), &new(), &["home/db-0".into()]);
        let update = ImageChange {
            old: "site:3@sha256:a".into(),
            new: "site:3@sha256:b".into(),
            ..ImageChange::default()
        };

        for (case, updates, earlier, is_refused) in [
            ("the journal has the update", vec![update], vec![new()], false),
            ("the backup's image ran first", vec![], vec![new(), old()], false),
            ("the live image ran first", vec![], vec![old(), new()], true),
        ] {
            assert_eq!(announce(&decide(&mismatches, &updates, &earlier)).is_err(), is_refused, "{case}");
        }
    }
}
