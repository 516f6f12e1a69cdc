//! Reads the journal, in which restores, updates, moves and undos record their work. The crate `recovery` writes it.
//!
//! The journal is a ConfigMap in `kube-system`, which only administrators can read, with a key for each [`Job`]. A job
//! is either an _entry_ (a whole change, as users see it) or a _step_ of an entry. A finished job stays in the journal
//! for a while, because it records how to undo the change.

pub mod earlier_updates;
pub mod orphans;
pub mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use client::{ApiError, JsonApi};
use erased::Sort;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use terminal::{CommandLine, command};

use crate::advice;
use crate::data::{Data, Storage};
use crate::holders::{self, Extent};
use crate::model::Application;
use crate::object_ref::ObjectRef;
pub use crate::scope::Scope;

/// The name of the journal's ConfigMap in `kube-system`.
pub const CONFIG_MAP: &str = "isopod-journal";
/// The name of the ConfigMap with the backups' status, in which Isopod 0.5.0 and earlier recorded unfinished restores.
pub const EARLIER_CONFIG_MAP: &str = "isopod-backup";
/// How long the record of a finished restore, update, move or undo stays in the journal, and how long the backup of the
/// files that it replaced is kept.
pub const KEPT_FOR: SignedDuration = SignedDuration::from_hours(30 * 24);

/// Returns the text that a journal entry has among its [`Job::subjects`] if its command named this application.
pub fn subject_for(application: &Application) -> String {
    format!("the application {}/{}", application.namespace, application.name)
}

/// The kind of work that a [`Job`] in the journal records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// A restore of data, which `isopod undo` can undo.
    Restore,
    /// The undo of an earlier change, such as a restore.
    WayBack,
    /// A move of volumes to another node.
    Move,
    /// A part of a larger command, such as the restore of files after a failed update. The entry of a whole update has
    /// this kind too.
    #[default]
    Step,
}

/// One record in the journal: a command's change to the files in some volumes and host paths, or to the values of
/// Secrets. It is either an entry (a whole restore, update, move or undo) or a step of an entry, and has nothing to do
/// with a Kubernetes Job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Job {
    /// The job's key in the journal, such as `replaced-1f3a9c20be`. The trash lists the job's replaced files under this
    /// name too.
    #[serde(skip)]
    pub id: String,
    pub kind: Kind,
    /// The arguments of the `isopod` command that continues the job. Empty for jobs of Isopod 0.5.0 and earlier, which
    /// did not record them.
    pub command: Vec<String>,
    /// When the job was last written to the journal.
    pub time: Timestamp,
    /// Whether the job has begun to change anything. It is set just before the first change. While this is false, an
    /// unfinished job can be cancelled.
    pub has_changed: bool,
    /// The name of the backup from which the job restores files. For an update, it is the backup from before the
    /// update. `None` if the files come from no backup.
    pub source: Option<String>,
    /// Whether the restored files come from a node's trash, where it keeps deleted and replaced files, instead of a
    /// backup.
    pub is_from_trash: bool,
    /// Whether the nodes keep the files that the job replaces, because no backup has saved those files.
    pub keeps_on_nodes: bool,
    /// The volumes and host paths that the job writes to.
    pub places: Vec<Place>,
    /// The backup of the files that the job's volumes and host paths had before the job. `None` if no such backup was
    /// made.
    pub backup: Option<ReplacedBackup>,
    /// The Secrets and ConfigMaps whose values the job replaces.
    pub values: Vec<ReplacedValues>,
    /// A warning that is shown before this job is undone. It says what the replaced files need in order to work again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caveat: Option<String>,
    /// The ID of the entry that this job is a step of. `None` if the job is itself an entry: a whole change, as users
    /// see it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part_of: Option<String>,
    /// Whether the command of this entry (a whole restore, update, move or undo) has work left. This can be true even
    /// if all its volumes and host paths are finished.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    /// Whether the job was ended before its first change, and so has changed nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cancelled: bool,
    /// Whether this entry (a whole restore, update, move or undo) was closed before its work was complete. An undo that
    /// has failed does not count as having undone its change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// When the command of this entry (a whole restore, update, move or undo) first recorded it in the journal. `None`
    /// in the jobs of Isopod 0.6.0, which recorded only `time`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began: Option<Timestamp>,
    /// The applications, namespaces or whole cluster that the entry changes. Empty in the jobs of Isopod 0.6.0, which
    /// recorded only `places` and `values`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub scopes: BTreeSet<Scope>,
    /// The names of the things that the entry restores or moves, such as `the namespace shop` or the claim `shop/data`.
    /// A later restore that has all of these subjects continues the entry.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub subjects: BTreeSet<String>,
    /// The keys of the places (volumes and host paths) that a restore of the whole cluster has already filled from the
    /// backup. Their pods start before the restore ends, so a repeated command cannot recognize these places by their
    /// files.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub filled: BTreeSet<String>,
    /// The name of the change that this entry undoes, or `None` if the entry is no undo. If that change is in the
    /// journal, its name is the ID of its entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takes_back: Option<String>,
    /// The plan and progress of an update, in a format that the crate `update` defines. `None` unless the entry is an
    /// update. The `kind` of such an entry is `Step`, because Isopod 0.6.0 cannot read an entry of a kind that it does
    /// not know.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<serde_json::Value>,
    /// The signed record from which an interrupted replacement of PersistentVolumes, claims and pods is finished, in a
    /// format that the module `recovery::rebind` defines. `None` for all other jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebinding: Option<Signed>,
}

/// A text in the journal, and the signature that shows that a server has written it. The signature is in base64.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Signed {
    pub text: String,
    pub signature: String,
}

/// A volume or host path that a job in the journal, such as a restore or a move, writes to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Place {
    /// The place's identifier: the name of its PersistentVolume, or a key that stands for the host path.
    pub key: String,
    /// The place's name in messages: a claim such as `shop/data`, or a host path such as `node-1:/srv/shop`.
    pub label: String,
    pub node: String,
    /// The path of the volume's directory or of the host path on `node`. Empty for a CSI or NFS volume.
    pub path: String,
    /// The namespace and name of the volume's claim; `None` for a host path.
    pub claim: Option<(String, String)>,
    /// The claim that is bound to this host path through a static PersistentVolume, such as `shop/photos`. `None` if
    /// there is no such claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub static_claim: Option<String>,
    /// Whether the volume or host path had no files when the job began.
    pub was_empty: bool,
    /// The paths within the volume or host path to which `--path` limits the job. Empty if the job covers all files.
    pub paths: Vec<PathBuf>,
    /// The paths on `node` from which the job keeps pods away while it replaces files. Pods that mount such a path do
    /// not start until it is released.
    pub held: BTreeSet<String>,
    /// Whether the job is done with this volume or host path: it has let pods use it again, or a later job has taken it
    /// over.
    pub is_finished: bool,
    /// The name under which the node keeps this place's replaced files, if no backup could save them. `None` if the
    /// node keeps none, or if the name is not known yet.
    pub kept: Option<String>,
    /// The names under which the node already kept replaced files of this place before this job. A name that appears
    /// later is this job's, and goes into `kept`. `None` once the job has learnt that name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_before: Option<BTreeSet<String>>,
}

/// The backup in which a restore or another job in the journal has saved the files that it was about to replace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplacedBackup {
    pub name: String,
    pub namespace: String,
    pub bytes: u64,
    /// The values of the restore's `--host-paths`, which an undo of the restore needs too.
    pub host_paths: Vec<PathBuf>,
}

/// A Secret or ConfigMap whose values a restore or another job in the journal replaces.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReplacedValues {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// The name of the copy of the object, which preserves the old values.
    pub copy: String,
}

/// Reads all jobs in the journal, the oldest first. They include the unfinished restores and updates that Isopod 0.6.0
/// and earlier recorded in other ConfigMaps.
pub async fn read(api: &JsonApi) -> Result<Vec<Job>, ApiError> {
    let find = async |name| api.find_object::<ConfigMap>(Some("kube-system"), name).await;
    let (journal, earlier, updates) =
        futures::try_join!(find(CONFIG_MAP), find(EARLIER_CONFIG_MAP), earlier_updates::read(api))?;

    let mut jobs = stored_in(&journal.unwrap_or_default());
    let mut earlier = of_earlier_release(&earlier.unwrap_or_default());
    earlier.retain(|old| jobs.iter().all(|job| job.id != old.id));
    jobs.splice(..0, earlier);

    for update in updates {
        if jobs.iter().all(|job| job.id != update.id) {
            jobs.insert(jobs.partition_point(|job| job.time <= update.time), update);
        }
    }
    Ok(jobs)
}

/// Whether a command is running the job, or the entry that the job is a step of. This can take some seconds if the
/// command is on another machine. Isopod 0.6.0 does not record which job it runs, so its jobs never count as running.
pub async fn is_running(api: &JsonApi, job: &Job) -> Result<bool, ApiError> {
    let ids = [Some(job.id.clone()), Some(job.entry_id().to_owned())];
    let holder = holders::find_running(api, holders::CHANGES, move |holder| ids.contains(&holder.extent.job));
    Ok(holder.await?.is_some())
}

/// Parses the jobs in the journal's ConfigMap, the oldest first. A job that cannot be parsed is returned as an
/// unfinished change to an unknown volume.
pub fn stored_in(journal: &ConfigMap) -> Vec<Job> {
    let parse = |(id, text): (&String, &String)| {
        let job = serde_json::from_str(text).unwrap_or_else(|_| {
            let label = format!("an unknown volume (the entry {id} in kube-system/{CONFIG_MAP} is damaged)");
            Job::of_unknown_command(Place { label, ..Place::default() })
        });
        Job { id: id.clone(), ..job }
    };

    let mut jobs: Vec<Job> = journal.data.iter().flatten().map(parse).collect();
    jobs.order_by_key(|job| job.time);
    jobs
}

/// Returns a job for each unfinished restore that Isopod 0.5.0 or earlier recorded in [`EARLIER_CONFIG_MAP`]. A damaged
/// ConfigMap gives no jobs; the backups' status reports that damage.
pub fn of_earlier_release(status: &ConfigMap) -> Vec<Job> {
    #[derive(Default, Deserialize)]
    struct Status {
        rewrites: BTreeMap<String, Place>,
    }

    let text = status.data.as_ref().and_then(|data| data.get("status"));
    let status: Status = text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let convert = |(key, place): (String, Place)| Job {
        id: format!("earlier-{key:.200}"),
        ..Job::of_unknown_command(Place { key, ..place })
    };
    status.rewrites.into_iter().map(convert).collect()
}

impl Job {
    /// Returns a job for an unfinished change to `place` by a command that was not recorded.
    fn of_unknown_command(place: Place) -> Job {
        Job { has_changed: true, keeps_on_nodes: true, places: vec![place], ..Job::default() }
    }

    /// Returns the ID of the journal entry (the whole restore, update, move or undo) that the job belongs to: `part_of`
    /// for a step, and the job's own ID for an entry.
    pub fn entry_id(&self) -> &str {
        self.part_of.as_deref().unwrap_or(&self.id)
    }

    /// Returns the part of the cluster that the job's command locks: the job itself, its scopes, and its volumes and
    /// host paths.
    pub fn extent(&self) -> Extent {
        let mut extent = Extent::of_scopes(self.scopes.iter().cloned());
        extent.job = Some(self.id.clone()).filter(|id| !id.is_empty());

        for place in &self.places {
            let claim = place.claim.as_ref().map(|(namespace, name)| format!("{namespace}/{name}"));
            extent.volumes.insert(place.key.clone());
            extent.volumes.extend(claim.into_iter().chain(place.static_claim.clone()));

            let paths = place.held.iter().chain([&place.path]).filter(|path| !path.is_empty());
            extent.paths.extend(paths.map(|path| (place.node.clone(), path.clone())));
        }
        extent
    }

    /// Returns the job, marked as cancelled and finished. A cancelled job has replaced no files, so it has none in the
    /// trash.
    pub fn cancelled(mut self) -> Job {
        for place in &mut self.places {
            (place.is_finished, place.kept_before) = (true, None);
        }
        Job { is_open: false, is_cancelled: true, backup: None, keeps_on_nodes: false, caveat: None, ..self }
    }

    /// Whether one of the `jobs` has undone this job, and has finished successfully. The undo of its entry counts too,
    /// unless this job is a [`Kind::Step`]: the user may undo only the images of an update, and leave its files.
    pub fn is_undone_in(&self, jobs: &[Job]) -> bool {
        let is_own = |id: &str| id == self.id || self.kind != Kind::Step && id == self.entry_id();
        let finished = jobs.iter().filter(|job| job.is_finished() && !job.is_cancelled && !job.has_failed);
        finished.filter_map(|job| job.takes_back.as_deref()).any(is_own)
    }

    pub fn unfinished_places(&self) -> impl Iterator<Item = &Place> {
        self.places.iter().filter(|place| !place.is_finished)
    }

    /// Whether the job has no work left: it is not open, and all its volumes and host paths are finished.
    pub fn is_finished(&self) -> bool {
        !self.is_open && self.unfinished_places().next().is_none()
    }

    /// Whether the job has an unfinished volume or host path, and has changed nothing yet, so that ending it now leaves
    /// everything as it was.
    pub fn can_be_cancelled(&self) -> bool {
        !self.has_changed && self.unfinished_places().next().is_some()
    }

    /// Whether the job counts as a restore of this application: it replaces files that the application writes, or only
    /// files that the application mounts. A job whose backup of the replaced files is of another namespace never
    /// counts. A job without files counts if it replaces one of the application's Secrets or ConfigMaps.
    pub fn concerns(&self, application: &Application) -> bool {
        if self.backup.as_ref().is_some_and(|backup| backup.namespace != application.namespace) {
            return false;
        }
        if self.places.is_empty() {
            let id = |values: &ReplacedValues| ObjectRef::new(&values.kind, &values.namespace, &values.name);
            return self.values.iter().any(|values| application.contains(&id(values)));
        }

        let mut written = application.data.iter().filter(|data| data.is_written());
        written.any(|data| self.places.iter().any(|place| place.contains_data(data)))
            || self.places.iter().all(|place| place.belongs_to(application))
    }

    /// Returns the names under which `isopod trash` lists the files that the job has replaced.
    pub fn names_in_trash(&self) -> Vec<&str> {
        if self.backup.is_some() {
            return vec![&self.id];
        }

        // The name on the node ends with the claim's name, which the trash shows in another column.
        let kept = self.places.iter().filter_map(|place| place.kept.as_deref()?.split('_').next());
        // Files from the trash may have displaced each other, and so are restored in the opposite order.
        if self.is_from_trash { kept.rev().collect() } else { kept.collect() }
    }

    /// Whether the job is unfinished, and has not yet learnt under which names the nodes keep its replaced files. Only
    /// the nodes can then say which files the job has replaced so far.
    pub fn awaits_names(&self) -> bool {
        self.unfinished_places().any(|place| place.kept_before.is_some())
    }

    /// Whether `isopod trash restore` can undo the job when given the job's ID. It can if a backup has the replaced
    /// files, or if the job is unfinished and the nodes keep them. Isopod 0.5.0 and earlier recorded too little for the
    /// latter.
    pub fn is_undone_by_id(&self) -> bool {
        self.backup.is_some() || self.keeps_on_nodes && !self.is_finished() && !self.command.is_empty()
    }

    /// Whether the job's command is `isopod backup restore`.
    pub fn is_of_backup_restore(&self) -> bool {
        self.command.starts_with(&["backup".to_owned(), "restore".to_owned()])
    }

    /// Returns the command `isopod backup abandon`, which ends this unfinished `isopod backup restore` without doing
    /// the rest of its work. `None` for a restore of the whole cluster, and for the jobs of other commands.
    pub fn way_to_abandon(&self) -> Option<String> {
        (self.is_of_backup_restore() && !self.scopes.contains(&Scope::Cluster))
            .then(|| advice::isopod(command!("backup abandon", self.entry_id())))
    }

    /// Returns the command that undoes the job by restoring the files that it has replaced, or `None` if there is no
    /// such command. That is `isopod undo` of the job's whole entry, which is looked up in `jobs`, or
    /// `isopod trash restore` for a [`Kind::Step`].
    pub fn way_back(&self, jobs: &[Job]) -> Option<String> {
        let from_trash = self.restore_command_from_trash()?;
        // The files that an update's step has replaced suit only the new images, so the undo of its entry does not
        // restore them.
        if self.kind == Kind::Step {
            return Some(from_trash);
        }

        let entry = jobs.iter().find(|entry| Some(&entry.id) == self.part_of.as_ref()).unwrap_or(self);
        let application = match entry.scopes.first().filter(|_| entry.scopes.len() == 1) {
            Some(Scope::Application { namespace, name }) => command!("-n", namespace, name),
            _ => CommandLine::default(),
        };
        Some(advice::isopod(command!("undo", ..application, "--change", self.entry_id())))
    }

    /// Returns the `isopod trash restore` command that restores the files that this job has replaced, or `None` if
    /// there is no such command. Unlike [`Job::way_back`], it covers only this job, and also works if the job is not in
    /// the journal.
    pub fn restore_command_from_trash(&self) -> Option<String> {
        let names = match self.is_undone_by_id() {
            true => vec![self.id.as_str()],
            false if self.is_finished() => self.names_in_trash(),
            false => Vec::new(),
        };
        (!names.is_empty())
            .then(|| advice::isopod(command!("trash restore", ..CommandLine::arguments(names))))
    }
}

impl Place {
    /// Whether this volume or host path contains any of the application's data.
    pub fn belongs_to(&self, application: &Application) -> bool {
        application.data.iter().any(|data| self.contains_data(data))
    }

    /// Returns this place (a volume or host path) as the claim or path by which an application's [`Data`] refers to it.
    /// `None` if the place has neither, as in a damaged job.
    pub fn storage(&self) -> Option<Storage> {
        let claim = self.static_claim.as_ref().and_then(|claim| claim.split_once('/'));
        match self.claim.as_ref().map(|(namespace, name)| (namespace.as_str(), name.as_str())).or(claim) {
            Some((namespace, name)) => {
                Some(Storage::Claim { namespace: namespace.into(), name: name.into() })
            }
            None => self.label.split_once(':').map(|(_, path)| Storage::HostPath { path: path.into() }),
        }
    }

    /// Whether `data` is this place's claim, or a path within this host path.
    fn contains_data(&self, data: &Data) -> bool {
        match &data.storage {
            Storage::Claim { namespace, name } => {
                *self.static_claim.as_ref().unwrap_or(&self.label) == format!("{namespace}/{name}")
            }
            Storage::HostPath { path } => {
                self.label.split_once(':').is_some_and(|(_, restored)| Path::new(path).starts_with(restored))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_map(key: &str, text: &str) -> ConfigMap {
        ConfigMap { data: Some([(key.to_owned(), text.to_owned())].into()), ..ConfigMap::default() }
    }

    #[test]
    fn a_restore_that_0_5_0_left_unfinished_is_a_job_that_cannot_be_cancelled() {
        let status =
            r#"{"rewrites":{"pvc-1":{"label":"shop/db","wasEmpty":true,"paths":["a"],"held":["/v/a"]}}}"#;
        let [job] = &of_earlier_release(&config_map("status", status))[..] else { panic!("not one job") };

        assert!(!job.is_finished() && !job.can_be_cancelled());
        let expected = Place {
            key: "pvc-1".into(),
            label: "shop/db".into(),
            was_empty: true,
            paths: vec!["a".into()],
            held: ["/v/a".into()].into(),
            ..Place::default()
        };
        assert_eq!(job.places, [expected]);
    }

    #[test]
    fn a_stored_job_keeps_its_way_back() {
        let text = include_str!("../released/journal-entry.json");
        let [job] = &stored_in(&config_map("replaced-1f", text))[..] else { panic!("not one job") };

        assert!(job.is_finished() && job.kind == Kind::Restore);
        assert_eq!(job.restore_command_from_trash().as_deref(), Some("isopod trash restore replaced-1f"));
        assert_eq!(serde_json::json!(job), serde_json::from_str::<serde_json::Value>(text).unwrap());
    }

    #[test]
    fn a_stored_entry_keeps_every_field_that_0_6_0_lacks() {
        let text = include_str!("../released/journal-entry-with-scopes.json");
        let [job] = &stored_in(&config_map("change-2c", text))[..] else { panic!("not one job") };

        assert!(!job.is_finished() && job.scopes.contains(&Scope::Namespace("home".into())));
        assert_eq!(serde_json::json!(job), serde_json::from_str::<serde_json::Value>(text).unwrap());
    }

    #[test]
    fn a_stored_unfinished_job_keeps_its_optional_fields() {
        let text = include_str!("../released/unfinished-journal-entry.json");
        let [job] = &stored_in(&config_map("replaced-2e", text))[..] else { panic!("not one job") };

        assert!(job.awaits_names() && job.kind == Kind::WayBack);
        assert_eq!(serde_json::json!(job), serde_json::from_str::<serde_json::Value>(text).unwrap());
    }

    #[test]
    fn a_restore_concerns_those_who_write_its_files_or_have_them_all() {
        let data = |path: &str, is_read_only| Data {
            name: path.into(),
            aliases: Vec::new(),
            storage: Storage::HostPath { path: path.into() },
            mounts: vec![crate::Mount {
                workload: ObjectRef::new("", "", ""),
                path: String::new(),
                is_read_only,
            }],
        };
        let job = |paths: &[&str]| Job {
            places: paths
                .iter()
                .map(|path| Place { label: format!("a:{path}"), ..Place::default() })
                .collect(),
            ..Job::default()
        };
        let application = Application {
            data: vec![data("/config", false), data("/media", true)],
            ..Application::default()
        };

        assert!(job(&["/config", "/db"]).concerns(&application) && job(&["/media"]).concerns(&application));
        assert!(!job(&["/media", "/db"]).concerns(&application));
    }

    #[test]
    fn an_interrupted_restore_has_a_way_back_before_its_nodes_have_named_the_replaced_files() {
        let mut job = Job { id: "replaced-1f".into(), ..Job::of_unknown_command(Place::default()) };
        assert_eq!(job.restore_command_from_trash(), None);

        job.command = vec!["backup".into()];
        assert_eq!(job.restore_command_from_trash().as_deref(), Some("isopod trash restore replaced-1f"));

        job.places[0] =
            Place { is_finished: true, kept: Some("pvc-replaced-2_a_b".into()), ..Place::default() };
        assert_eq!(job.restore_command_from_trash().as_deref(), Some("isopod trash restore pvc-replaced-2"));
    }

    #[test]
    fn a_way_back_names_the_entry_and_its_application_if_it_has_only_one() {
        let scope = |name: &str| Scope::Application { namespace: "shop".into(), name: name.into() };
        let backup = Some(ReplacedBackup::default());
        let step =
            Job { id: "replaced-1f".into(), part_of: Some("change-2e".into()), backup, ..Job::default() };

        for (kind, scopes, expected) in [
            (Kind::Restore, vec![scope("db")], "isopod undo -n shop db --change change-2e"),
            (Kind::Restore, vec![scope("db"), scope("web")], "isopod undo --change change-2e"),
            (Kind::Step, vec![scope("db")], "isopod trash restore replaced-1f"),
        ] {
            let entry =
                Job { id: "change-2e".into(), scopes: scopes.into_iter().collect(), ..Job::default() };
            assert_eq!(Job { kind, ..step.clone() }.way_back(&[entry]).as_deref(), Some(expected));
        }
    }

    #[test]
    fn a_damaged_entry_counts_as_unfinished_work() {
        let jobs = stored_in(&config_map("replaced-1f", "{"));
        assert!(!jobs[0].is_finished() && !jobs[0].can_be_cancelled());
    }
}
