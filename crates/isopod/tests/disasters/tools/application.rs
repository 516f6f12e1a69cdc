//! What the owner knows of an application, and how to find out whether it has come to rest.
//!
//! An application is a site and a database, both shell scripts. Neither has a probe, so ready pods can answer with 500.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fixtures::Wait;
use serde_json::Value;

use super::plan::Layout;
use super::site::{Failure, Page, Rows, Settings, Site};
use crate::api::{Api, is_ready, items};
use crate::waiting::until;

/// An application that does not answer, and whose pods have not changed for so long, is down.
const QUIET_PERIOD: Duration = Duration::from_secs(15);
/// The pauses are long, because lists are expensive for a debug build.
const SETTLING: Wait = Wait::at_most(Duration::from_secs(300)).pausing_millis(500, 1000);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Deployer {
    Compose,
    Kubectl,
    Helm,
}

impl Deployer {
    pub const ALL: [Deployer; 3] = [Deployer::Compose, Deployer::Kubectl, Deployer::Helm];

    /// The name of its application, which is also the namespace.
    pub fn name(self) -> &'static str {
        ["blog", "shop", "wiki"][self as usize]
    }

    /// With plain manifests, the database is an application of its own.
    pub fn database_application(self) -> &'static str {
        if self == Deployer::Kubectl { "db" } else { self.name() }
    }
}

/// An application before a step, to which an undo returns.
pub struct EarlierState {
    pub settings: Settings,
    pub rows: Rows,
    /// Whether the step saves the data before it changes an image. Plain kubectl and Helm do not.
    pub is_saved: bool,
}

pub struct Application {
    pub name: &'static str,
    pub site: Arc<Site>,
    pub should_run: bool,
    /// The page when the judge last accepted it. The owner keeps the files in step with these settings.
    pub page: Page,
    /// The rows that had been acknowledged by then.
    pub judged: Rows,
    /// The rows that the owner has deleted.
    pub given_up: Rows,
    /// The state before the application's last step, if that has changed its settings.
    pub earlier: Option<EarlierState>,
    /// The command that takes back the last restore or deletion, and the rows that it must bring back.
    pub way_back: Option<(String, Rows)>,
}

impl Application {
    pub fn new(deployer: Deployer, address: &str, layout: Layout) -> Application {
        let is_published = deployer == Deployer::Compose && layout.has_published_port;
        Application {
            name: deployer.name(),
            site: Site::with_visitors(
                deployer.name(),
                address,
                is_published,
                layout.fronts[deployer as usize],
            ),
            should_run: false,
            page: Page::default(),
            judged: Rows::new(),
            given_up: Rows::new(),
            earlier: None,
            way_back: None,
        }
    }

    /// The rows that the database has, unless something has replaced its files since the judge last looked.
    pub fn present_rows(&self) -> Rows {
        &self.page.rows | &(&self.site.acknowledged() - &self.judged)
    }

    /// The present state, before a step that saves the data if `is_saved`.
    pub fn state(&self, is_saved: bool) -> EarlierState {
        EarlierState { settings: self.page.settings.clone(), rows: self.present_rows(), is_saved }
    }

    /// Writes a row, and takes the page as the state with which later ones are compared.
    pub fn accept_page(&mut self) {
        until("a write", || self.site.write());
        self.judged = self.site.acknowledged();
        self.page = until("the page", || self.site.read());
        self.given_up = &self.given_up - &self.page.rows;
        self.site.visits.lock().failure = None;
    }

    /// Waits until waiting longer would not change whether the site answers. The objects only tell when to look.
    pub fn settle(&self, api: &Api) -> Result<Page, String> {
        let mut last_pods = Vec::new();
        let mut changed = Instant::now();

        SETTLING.block_until("an application to come to rest", || {
            let pods = self.pods(api)?;
            let is_crashing = pods.iter().any(keeps_crashing);
            let is_rolled_out = pods.len() == 2 && pods.iter().all(is_serving) && self.is_rolled_out(api)?;
            if pods != last_pods {
                last_pods = pods;
                changed = Instant::now();
            }

            let is_stuck = changed.elapsed() > if is_crashing { QUIET_PERIOD / 5 } else { QUIET_PERIOD };
            if !is_stuck && !is_rolled_out {
                return Err("its pods are changing".to_owned());
            }
            match self.site.look() {
                Err(Failure::Unreached(why)) if !is_stuck => Err(why),
                page => Ok(page.map_err(|failure| failure.to_string())),
            }
        })
    }

    fn is_rolled_out(&self, api: &Api) -> Result<bool, String> {
        let mut workloads = self.list(api, "apis/apps/v1", "deployments")?;
        workloads.extend(self.list(api, "apis/apps/v1", "statefulsets")?);

        Ok(workloads.iter().all(|workload| {
            let status = &workload["status"];
            status["observedGeneration"] == workload["metadata"]["generation"]
                && ["replicas", "updatedReplicas", "readyReplicas"].iter().all(|count| status[count] == 1)
        }))
    }

    /// The site's and the database's pods, without those that only pull an image for an update.
    pub fn pods(&self, api: &Api) -> Result<Vec<Value>, String> {
        let mut pods = self.list(api, "api/v1", "pods")?;
        pods.retain(|pod| matches!(pod["spec"]["containers"][0]["name"].as_str(), Some("web" | "db")));
        Ok(pods)
    }

    pub fn list(&self, api: &Api, group: &str, resource: &str) -> Result<Vec<Value>, String> {
        Ok(items(&api.get(0, &format!("/{group}/namespaces/{}/{resource}", self.name))?).to_vec())
    }
}

fn is_serving(pod: &Value) -> bool {
    is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null()
}

fn keeps_crashing(pod: &Value) -> bool {
    let container = &pod["status"]["containerStatuses"][0];
    container["lastState"]["terminated"]["exitCode"] == 1 && pod["metadata"]["deletionTimestamp"].is_null()
}
