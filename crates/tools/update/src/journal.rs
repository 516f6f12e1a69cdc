//! What an update has begun, so that a repeated command continues it.
//!
//! It is a ConfigMap in `kube-system`: the users of the application's namespace must not be able to tell an
//! administrator's command what to restore.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use application::Application;
use application::verdict::{Port, Unfinished, WorkingPorts};
use backup::ApplicationData;
use client::JsonApi;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};

/// By this name, `isopod undo` knows that the changes of several workloads belong together.
pub const MANAGER: &str = "isopod-update";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const KEY: &str = "journal";
const FORMAT: u32 = 1;
/// The format of a journal that has `jobs`. Version 0.5.0 has written both formats.
const FORMAT_WITH_JOBS: u32 = 2;
/// For so long after the backup, the consent to an update includes the return of its data.
const FRESH_MINUTES: i64 = 30;

/// The new image of one container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    pub kind: String,
    pub name: String,
    pub container: String,
    /// The image as the template names it before the update.
    pub written: String,
    /// The image that runs, with its digest.
    pub old: String,
    pub new: String,
    /// Where the workload's pods run.
    pub nodes: BTreeSet<String>,
    /// Whether those nodes get the new image under its bare tag too, so that applying the manifest again keeps it.
    pub moves_tag: bool,
}

/// What worked before the update.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// Such as `deployment/web`.
    pub workloads: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "WorkingPorts::is_empty")]
    pub ports: WorkingPorts,
    /// Version 0.5.0 recorded the Services and addresses that worked, instead of the ports behind them.
    pub services: BTreeSet<String>,
    pub addresses: BTreeSet<String>,
}

impl Baseline {
    /// Whether the port worked. A journal of 0.5.0 shows only whether any address, or any Service, did.
    pub fn includes(&self, port: &Port) -> bool {
        let recorded = if port.is_published { &self.addresses } else { &self.services };
        self.ports.open.contains(&port.key())
            || self.ports.good_status(port).is_some()
            || !recorded.is_empty() && self.workloads.contains(&port.workload.to_string())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    #[default]
    Updating,
    ReturningImages,
    /// The user has agreed that the data returns too.
    ReturningData,
    /// The restore has held the pods back. Once it has let them go, the data belongs to the old version again.
    Restoring,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Journal {
    pub format: u32,
    pub namespace: String,
    pub application: String,
    pub phase: Phase,
    pub changes: Vec<Change>,
    /// What the backup holds.
    pub data: ApplicationData,
    pub backup: Option<String>,
    pub baseline: Baseline,
    /// The Jobs among the changes, as they were before the update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<Job>,
}

impl Change {
    pub fn is_of(&self, workload: &application::Workload) -> bool {
        workload.object.kind == self.kind && workload.object.name == self.name
    }

    /// Whether its workload has to be replaced, and then runs again.
    pub fn is_of_job(&self) -> bool {
        self.kind == "Job"
    }

    /// True if this change updates Compose's `isopod-seed` container, which fills a service's volumes.
    pub fn is_internal(&self) -> bool {
        self.container == "isopod-seed"
    }

    /// Such as `deployment/web`.
    pub fn workload(&self) -> String {
        format!("{}/{}", self.kind.to_lowercase(), self.name)
    }
}

impl Journal {
    pub fn new(application: &Application) -> Journal {
        let Application { namespace, name, .. } = application;
        Journal {
            format: FORMAT,
            namespace: namespace.clone(),
            application: name.clone(),
            ..Journal::default()
        }
    }

    /// Keeps the Jobs that the update is going to replace.
    pub fn keep_jobs(&mut self, jobs: Vec<Job>) {
        self.format = if jobs.is_empty() { FORMAT } else { FORMAT_WITH_JOBS };
        self.jobs = jobs;
    }

    /// For a command that continues this update: the age of its backup, if the application may have been in use since.
    /// Once the restore has stopped the pods, they write nothing that it could take away.
    pub fn outdated_backup(&self, now: Timestamp) -> Option<String> {
        let backup = self
            .backup
            .as_deref()
            .filter(|_| matches!(self.phase, Phase::Updating | Phase::ReturningData))?;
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

    /// Distinguishes its objects from those of other applications, whose names need not be valid for objects.
    pub fn id(&self) -> String {
        format!("{:.16}", format!("{:x}", Sha256::digest(format!("{}/{}", self.namespace, self.application))))
    }

    fn name(&self) -> String {
        format!("isopod-update-{}", self.id())
    }

    pub async fn load(api: &JsonApi, application: &Application) -> Result<Option<Journal>> {
        let name = Journal::new(application).name();
        let stored: Option<ConfigMap> =
            api.find_object(Some("kube-system"), &name).await.context("look for an interrupted update")?;
        let Some(stored) = stored else { return Ok(None) };

        let text = stored.data.unwrap_or_default().remove(KEY).unwrap_or_default();
        Journal::parse(&text)
            .map(Some)
            .with_context(|| format!("cannot read the ConfigMap kube-system/{name}"))
    }

    /// Those of the `applications` whose updates are running or were interrupted. None if the user may not see that.
    pub async fn unfinished<'a>(
        api: &JsonApi,
        applications: &'a [Application],
    ) -> Result<Vec<&'a Application>> {
        let mut begun = Unfinished::read_all(api).await.context("look for interrupted updates")?;
        begun.retain(|work| matches!(work, Unfinished::Update { .. }));
        Ok(applications
            .iter()
            .filter(|application| begun.iter().any(|work| work.concerns(application)))
            .collect())
    }

    fn parse(text: &str) -> Result<Journal> {
        let journal: Journal = serde_json::from_str(text)?;
        ensure!(matches!(journal.format, FORMAT | FORMAT_WITH_JOBS), "it needs a later release of Isopod");
        Ok(journal)
    }

    pub async fn save(&self, api: &JsonApi) -> Result<()> {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": self.name()},
            "data": {KEY: serde_json::to_string(self)?}});
        let path = format!("{CONFIG_MAPS}/{}?fieldManager={}&force=true", self.name(), MANAGER);
        api.apply(&path, &object).await.map(drop).context("record the update's progress")
    }

    pub async fn delete(&self, api: &JsonApi) -> Result<()> {
        let path = format!("{CONFIG_MAPS}/{}", self.name());
        api.delete(&path, None).await.map(drop).context("record the update's end")
    }
}

#[cfg(test)]
mod tests {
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
            let journal =
                Journal { phase, backup: Some("20270101-120000-ab12".into()), ..Journal::default() };
            assert_eq!(journal.outdated_backup(now.parse().unwrap()).as_deref(), age, "{phase:?} {now}");
        }
    }

    #[test]
    fn the_first_format_is_found_and_read() {
        let stored = r#"{"format":1,"namespace":"home","application":"blog","phase":"returningData",
            "changes":[{"kind":"Deployment","name":"web","container":"main","written":"app:1","old":"app:1@sha256:a",
                "new":"app:1@sha256:b","nodes":["one"],"movesTag":true}],
            "data":{"application":"blog","namespace":"home","claims":["db"],"hostPaths":["/srv/html"]},
            "backup":"20270101-120000-ab12","baseline":{"workloads":["deployment/web"],"services":["web"],"addresses":["http://a/"]}}"#;
        let journal = Journal::parse(stored).unwrap();

        assert_eq!(journal.name(), "isopod-update-d83c7874a137c8bb");
        assert_eq!(json!(journal), serde_json::from_str::<serde_json::Value>(stored).unwrap());
        assert!(Journal::parse(&stored.replace(r#""format":1"#, r#""format":3"#)).is_err());
    }

    #[test]
    fn the_verdict_recognizes_a_journal_and_its_ports_are_read_again() {
        let blog = Application { namespace: "home".into(), name: "blog".into(), ..Application::default() };
        let stored: serde_json::Value =
            serde_json::from_str(include_str!("../released/journal-with-ports.json")).unwrap();

        assert_eq!(json!(Journal::parse(&stored.to_string()).unwrap()), stored);
        let text = |key: &str| stored[key].as_str().unwrap().to_owned();
        let work = Unfinished::Update { namespace: text("namespace"), application: text("application") };
        assert!(work.concerns(&blog));
    }

    #[test]
    fn the_format_with_jobs_is_read() {
        let stored = r#"{"format":2,"namespace":"home","application":"blog","phase":"updating","changes":[],
            "data":{"application":"blog","namespace":"home","claims":[],"hostPaths":[]},"backup":null,
            "baseline":{"workloads":["job/migrate"],"services":[],"addresses":[]},
            "jobs":[{"apiVersion":"batch/v1","kind":"Job","metadata":{"name":"migrate"}}]}"#;
        assert_eq!(Journal::parse(stored).unwrap().jobs[0].metadata.name.as_deref(), Some("migrate"));
    }
}
