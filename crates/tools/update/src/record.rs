//! The plan and progress of an update, from which a repeated command continues the update. It is stored in the update's
//! journal entry.

use std::collections::{BTreeMap, BTreeSet};

use application::Application;
use application::check::Footprint;
use application::verdict::{Port, WorkingPorts};
use backup::ApplicationData;
use jiff::Timestamp;
use journal::updates::{ImageChange, UpdateOutcome, UpdateSummary, WrappedRun};
use k8s_openapi::api::batch::v1::Job;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The field manager of an update's writes. By this name, `isopod undo` knows that the changes of several workloads
/// belong together.
pub const MANAGER: &str = "isopod-update";
/// For how many minutes after an update's backup a command that continues the interrupted update may restore that
/// backup without asking for consent again.
const FRESH_MINUTES: i64 = 30;

/// The replacement of one container's image by an update. `kind` and `name` are those of the container's workload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    pub kind: String,
    pub name: String,
    pub container: String,
    /// The image as the template names it before the update.
    pub written: String,
    /// The image that ran before the update, with its digest.
    pub old: String,
    pub new: String,
    /// The names of the nodes on which the workload's pods run.
    pub nodes: BTreeSet<String>,
    /// True if the workload's nodes also pull the new image under its bare tag, so that applying the manifest again
    /// keeps the new image.
    pub moves_tag: bool,
}

/// The workloads and ports that worked before the update. If one of them fails on the new images, the update is undone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// The workloads that were ready and the Jobs that must succeed, each as `KIND/NAME`, such as `deployment/web`.
    pub workloads: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "WorkingPorts::is_empty")]
    pub ports: WorkingPorts,
    /// Where the front pages ended, and which data was in use. If that changes, the update is undecided.
    #[serde(default, skip_serializing_if = "Footprint::is_empty")]
    pub footprint: Footprint,
    /// True if each route and published Service of the updated application led to a pod.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_intact_links: bool,
    /// The Services that worked. Only a stored record without `ports` has these and `addresses`.
    pub services: BTreeSet<String>,
    pub addresses: BTreeSet<String>,
}

impl Baseline {
    /// Whether the port worked before the update. In a record without ports, it counts if its workload worked, and any
    /// address (for a published port) or any Service did.
    pub fn includes(&self, port: &Port) -> bool {
        let recorded = if port.is_published { &self.addresses } else { &self.services };
        self.ports.open.contains(&port.key())
            || self.ports.good_status(port).is_some()
            || !recorded.is_empty() && self.workloads.contains(&port.workload.to_string())
    }
}

/// How far an unfinished update has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The update pulls images and backs up the data. No pod of a new image has used the data yet. Until the journal
    /// step that stops the pods has set `has_changed`, the update can be cancelled. Afterwards, that step keeps the
    /// pods stopped until all workloads have their new images.
    #[default]
    Preparing,
    /// The new images are being started and watched.
    Updating,
    /// The update is being undone by setting the old images. The data stays as it is.
    ReturningImages,
    /// The update is being undone, and the user has agreed that the data is restored too.
    ReturningData,
    /// The update is being undone, and the restore of the data has stopped the pods. Once the restore has released the
    /// pods, the data belongs to the old version again.
    Restoring,
}

/// The plan and progress of an unfinished update. Its stored form includes the fields of an [`UpdateSummary`], under
/// the same names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub namespace: String,
    pub application: String,
    pub phase: Phase,
    pub changes: Vec<Change>,
    /// The claims and host paths that the update backs up, and can restore if it fails. Empty if the update makes no
    /// backup.
    pub data: ApplicationData,
    /// The name of the backup from before the update. `None` until the backup is complete, or if the update makes none.
    pub backup: Option<String>,
    pub baseline: Baseline,
    /// The Kubernetes Jobs whose images the update changes, as they were before it. Undoing the update recreates them
    /// from these copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<Job>,
    /// The changed workloads that the update scales to zero at its backup, until its Jobs, such as migrations, have
    /// run. Each key is a workload such as `deployment/web`, and the value is its usual number of replicas.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub waiting: BTreeMap<String, i32>,
    /// True if another program sets the images, such as Helm or Compose.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_delegated: bool,
    /// For a wrapped command: all containers of the application before it, from which `changes` follow afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images_before: Vec<Change>,
    /// When the wrapped command ran. `None` until it has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_run: Option<WrappedRun>,
    /// True if the wrapped command may have started a hook or added a container. These may use the data like a new
    /// image, although they are not among `changes`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_new_program: bool,
    /// The images that the wrapped command has set and replaced again, as Helm does when it rolls a failed release
    /// back. Their pods can outlast the command.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passing_changes: Vec<Change>,
}

impl From<&ImageChange> for Change {
    fn from(change: &ImageChange) -> Change {
        let ImageChange { kind, name, container, old, new } = change.clone();
        Change { kind, name, container, written: old.clone(), old, new, ..Change::default() }
    }
}

impl Change {
    /// The part of the change that the journal keeps once the update has ended.
    pub fn summary(&self) -> ImageChange {
        let Change { kind, name, container, old, new, .. } = self.clone();
        ImageChange { kind, name, container, old, new }
    }

    pub fn is_of(&self, workload: &application::Workload) -> bool {
        workload.object.kind == self.kind && workload.object.name == self.name
    }

    /// Whether the changed workload is a Job. A Job cannot be edited, so it has to be replaced, and then runs again.
    pub fn is_of_job(&self) -> bool {
        self.kind == "Job"
    }

    /// True if this change updates Compose's `isopod-seed` container, which fills a service's volumes.
    pub fn is_internal(&self) -> bool {
        self.container == application::compose::SEED_CONTAINER
    }

    /// The changed workload as `KIND/NAME`, such as `deployment/web`.
    pub fn workload(&self) -> String {
        format!("{}/{}", self.kind.to_lowercase(), self.name)
    }
}

impl Record {
    pub fn new(application: &Application, changes: Vec<Change>, data: ApplicationData) -> Record {
        let Application { namespace, name, .. } = application;
        Record { namespace: namespace.clone(), application: name.clone(), changes, data, ..Record::default() }
    }

    /// The arguments after `isopod` in the command that continues the update.
    pub fn command(&self) -> Vec<String> {
        ["update", "-n", &self.namespace, &self.application].map(str::to_owned).into()
    }

    /// Whether the update may have started a program that the old version did not have. A wrapped command may change
    /// only settings.
    pub fn may_have_used_data(&self) -> bool {
        !self.changes.is_empty() || self.has_new_program
    }

    pub fn changes_workload(&self, workload: &application::Workload) -> bool {
        self.changes.iter().any(|change| change.is_of(workload))
    }

    /// Returns the summary that replaces this record in the journal once the update has ended. `outcome` is `None` if
    /// the update has changed nothing.
    pub fn summary(&self, outcome: Option<UpdateOutcome>) -> UpdateSummary {
        let changes = self.changes.iter().filter(|change| !change.is_internal());
        UpdateSummary {
            namespace: self.namespace.clone(),
            application: self.application.clone(),
            changes: changes.map(Change::summary).collect(),
            outcome,
            wrapped_run: self.wrapped_run,
        }
    }

    /// Returns the age of the update's backup, such as `3 days old`, if it is at least [`FRESH_MINUTES`] old and the
    /// application may have been in use since. A command that continues the update then asks again before restoring it.
    ///
    /// Returns `None` if only the images are being undone. It also does once the restore has stopped the pods, because
    /// they then write nothing that the restore could remove.
    pub fn outdated_backup(&self, now: Timestamp) -> Option<String> {
        let backup = self
            .backup
            .as_deref()
            .filter(|_| matches!(self.phase, Phase::Preparing | Phase::Updating | Phase::ReturningData))?;
        let Some(began) = backup::time_in_name(backup) else { return Some("of unknown age".into()) };

        let age = now.duration_since(began).abs();
        let (number, unit) = match age.as_mins() {
            ..FRESH_MINUTES => return None,
            minutes @ FRESH_MINUTES..120 => (minutes, "minute"),
            120..2880 => (age.as_hours(), "hour"),
            _ => (age.as_hours() / 24, "day"),
        };
        Some(format!("{} old", terminal::count(number as usize, unit)))
    }

    /// Returns a hash of the application's namespace and name, which distinguishes the update's helper pods from those
    /// of other applications. The name itself need not be valid in an object's name.
    pub fn id(&self) -> String {
        format!("{:.16}", hex::encode(Sha256::digest(format!("{}/{}", self.namespace, self.application))))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_backup_is_outdated_after_half_an_hour_unless_its_restore_holds_the_pods_back() {
        for (phase, now, age) in [
            (Phase::Updating, "2027-01-01T12:29:00Z", None),
            (Phase::Updating, "2027-01-01T12:45:00Z", Some("45 minutes old")),
            (Phase::ReturningData, "2027-01-04T13:00:00Z", Some("3 days old")),
            (Phase::Restoring, "2027-01-04T13:00:00Z", None),
            (Phase::ReturningImages, "2027-01-04T13:00:00Z", None),
        ] {
            let record = Record { phase, backup: Some("20270101-120000-ab12".into()), ..Record::default() };
            assert_eq!(record.outdated_backup(now.parse().unwrap()).as_deref(), age, "{phase:?} {now}");
        }
    }

    #[test]
    fn the_records_of_0_5_0_and_0_6_0_are_read_without_a_loss() {
        let of_0_5_0 = r#"{"format":1,"namespace":"home","application":"blog","phase":"returningData",
            "changes":[{"kind":"Deployment","name":"web","container":"main","written":"app:1","old":"app:1@sha256:a",
                "new":"app:1@sha256:b","nodes":["one"],"movesTag":true}],
            "data":{"application":"blog","namespace":"home","claims":["db"],"hostPaths":["/srv/html"]},
            "backup":"20270101-120000-ab12","baseline":{"workloads":["deployment/web"],"services":["web"],"addresses":["http://a/"]}}"#;
        let with_jobs = r#"{"format":2,"namespace":"home","application":"blog","phase":"updating","changes":[],
            "data":{"application":"blog","namespace":"home","claims":[],"hostPaths":[]},"backup":null,
            "baseline":{"workloads":["job/migrate"],"services":[],"addresses":[]},
            "jobs":[{"apiVersion":"batch/v1","kind":"Job","metadata":{"name":"migrate"}}]}"#;

        for text in [of_0_5_0, with_jobs, include_str!("../released/record-of-0.6.0.json")] {
            let mut stored: Value = serde_json::from_str(text).unwrap();
            let record = Record::deserialize(&stored).unwrap();

            stored.as_object_mut().unwrap().remove("format");
            assert_eq!(json!(record), stored);
            assert_eq!(record.id(), "d83c7874a137c8bb");
        }
    }

    #[test]
    fn a_baseline_with_the_old_versions_footprint_is_read_without_a_loss() {
        let stored = json!({"workloads": ["deployment/web"], "services": [], "addresses": [],
            "footprint": {"pageEnds": {"deployment/web:80": "/notes"}, "usedData": {"blog": ["./data"]}}});

        assert_eq!(json!(Baseline::deserialize(&stored).unwrap()), stored);
    }

    #[test]
    fn a_stored_record_can_be_read_as_the_summary_that_replaces_it() {
        let stored: Value = serde_json::from_str(include_str!("../released/record.json")).unwrap();
        let record = Record::deserialize(&stored).unwrap();

        assert_eq!(json!(record), stored);
        assert_eq!(UpdateSummary::deserialize(&stored).unwrap(), record.summary(None));
        assert_eq!(
            json!(record.summary(Some(UpdateOutcome::ImagesAndDataUndone))),
            serde_json::from_str::<Value>(include_str!("../released/summary.json")).unwrap()
        );
    }

    #[test]
    fn the_record_of_a_wrapped_command_is_read_without_a_loss() {
        let stored: Value = serde_json::from_str(include_str!("../released/wrapped-record.json")).unwrap();
        let record = Record::deserialize(&stored).unwrap();

        assert_eq!(json!(record), stored);
        assert_eq!(UpdateSummary::deserialize(&stored).unwrap(), record.summary(None));
    }

    #[test]
    fn every_stored_outcome_keeps_its_meaning() {
        let mut stored: Value = serde_json::from_str(include_str!("../released/summary.json")).unwrap();
        for (name, outcome) in [
            ("held", UpdateOutcome::Held),
            ("imagesTakenBack", UpdateOutcome::ImagesUndone),
            ("imagesAndDataTakenBack", UpdateOutcome::ImagesAndDataUndone),
            ("superseded", UpdateOutcome::Superseded),
        ] {
            stored["outcome"] = json!(name);
            assert_eq!(UpdateSummary::deserialize(&stored).unwrap().outcome, Some(outcome));
        }
    }
}
