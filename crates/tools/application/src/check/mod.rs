//! The one way in which a command that stops or replaces pods can end.
//!
//! The code that does so takes a [`Check`], and only [`Check::around`] lends one out. That observes each namespace
//! before its first change, and afterwards waits until the applications answer. `comparison` decides which faults fail
//! the command, `watch` how long to wait, and `report` what the user reads. `demands` are what a command adds to its
//! [`Promise`].

pub mod answered;
mod causes;
mod comparison;
mod demands;
mod report;
mod resources;
mod rest;
#[cfg(test)]
mod tests;
mod watch;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::JsonApi;
use futures::future::{BoxFuture, join_all};
use terminal::note;
use tokio::runtime::Handle;
use tokio::time::timeout;

pub use self::causes::{Explainer, explain_with};
use self::comparison::Baseline;
pub use self::comparison::Promise;
use self::demands::Demands;
use self::report::Report;
pub use self::resources::ReadyResource;
pub use self::watch::{Sample, Watch};
use crate::data::Storage;
use crate::object_ref::ObjectRef;
use crate::verdict::{Depth, Observation, Scope};
use crate::{holders, jobs};

/// A database has to stop, and may then take long to start.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for a workload that the command has started, but that need not answer.
const START_PATIENCE: Duration = Duration::from_secs(30);
/// How long to wait for a workload that failed before, and whose database or settings the command may have repaired.
const RECOVERY_PATIENCE: Duration = Duration::from_secs(10);
/// A container without a probe is ready for a moment even if it fails at once.
pub const STEADY_FOR: Duration = Duration::from_secs(2);
/// A command that only warns must not wait for a hung application, which the user may be trying to stop.
const WARNING_TIMEOUT: Duration = Duration::from_secs(3);
/// After so long, the user learns what the command waits for.
const SLOW_AFTER: Duration = Duration::from_secs(10);

/// The permission to stop and replace pods.
pub struct Check {
    api: JsonApi,
    promise: Promise,
    timeout: Option<Duration>,
    /// By namespace. `None` if the user may not read its workloads.
    baselines: RefCell<BTreeMap<String, Option<Baseline>>>,
    demands: RefCell<Demands>,
    /// The applications that were left to the check of another command, which was changing them.
    left_to_others: RefCell<BTreeSet<ObjectRef>>,
    remedies: RefCell<Vec<String>>,
    ways_back: RefCell<Vec<BoxFuture<'static, Option<String>>>>,
}

/// A command that has kept its [`Promise`].
pub struct Checked<T> {
    pub value: T,
    /// False if an application that it has touched still fails, which the user has been told.
    pub all_answer: bool,
}

impl Check {
    /// Does the `work`, and then fails unless the applications are as promised. `timeout` is the user's `--wait-timeout`.
    pub async fn around<T>(
        api: &JsonApi,
        promise: Promise,
        timeout: Option<Duration>,
        work: impl AsyncFnOnce(&Check) -> Result<T>,
    ) -> Result<Checked<T>> {
        let check = Check::new(api, promise, timeout);
        let value = Box::pin(work(&check)).await?;
        Ok(Checked { value, all_answer: Box::pin(check.conclude()).await? })
    }

    /// As [`Check::around`], for a thread of a Tokio runtime that may block.
    pub fn around_blocking(
        api: &JsonApi,
        promise: Promise,
        timeout: Option<Duration>,
        work: impl FnOnce(&Check) -> Result<()>,
    ) -> Result<()> {
        let check = Check::new(api, promise, timeout);
        work(&check)?;
        Handle::current().block_on(check.conclude()).map(drop)
    }

    fn new(api: &JsonApi, promise: Promise, timeout: Option<Duration>) -> Check {
        let (baselines, demands, left_to_others, remedies, ways_back) = Default::default();
        Check { api: api.clone(), promise, timeout, baselines, demands, left_to_others, remedies, ways_back }
    }

    /// How long a workload may take to answer. Even without the check, a command starts pods in their order.
    pub fn timeout(&self) -> Duration {
        self.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Must precede the first change in a namespace. All its applications are checked, because a site and its database
    /// are often two.
    pub async fn cover(&self, namespace: &str) -> Result<()> {
        if namespace.is_empty() || self.baselines.borrow().contains_key(namespace) {
            return Ok(());
        }

        let scope = Scope::new(Some(namespace), Depth::Ports);
        let observing = Box::pin(Observation::make(&self.api, &scope));
        let made = if self.promise == Promise::Warns {
            let Ok(made @ Ok(_)) = timeout(WARNING_TIMEOUT, observing).await else { return Ok(()) };
            made
        } else {
            observing.await
        };

        let baseline = match made {
            Err(error) if error.code() == Some(403) => None,
            made => Some(Baseline::new(
                &made.with_context(|| format!("observe the applications in {namespace}"))?,
            )),
        };
        self.baselines.borrow_mut().insert(namespace.to_owned(), baseline);
        Ok(())
    }

    /// For a workload that returns from a backup. If it was failing then, it need not answer now. A namespace that is
    /// not covered yet counts as having been empty.
    pub fn recall(&self, saved: &ObjectRef, was_failing: bool) {
        let mut baselines = self.baselines.borrow_mut();
        let baseline = baselines.entry(saved.namespace.clone()).or_insert_with(|| Some(Baseline::default()));
        if let Some(baseline) = baseline.as_mut().filter(|_| was_failing) {
            baseline.recall_failure(saved);
        }
    }

    /// Demands that this application answers, even if the command finds nothing to change in it.
    pub fn require(&self, namespace: &str, application: &str) {
        self.demands.borrow_mut().named.insert(ObjectRef::new("Application", namespace, application));
    }

    /// Demands that the pods which use this storage start and answer. They may have waited for it since before the
    /// command, so nothing else shows that the command has released them.
    pub fn require_users(&self, storage: Storage) {
        self.demands.borrow_mut().released.push(storage);
    }

    /// Demands that these custom resources are ready again, with their pods, if they come back.
    pub fn require_resources(&self, resources: impl IntoIterator<Item = ReadyResource>) {
        self.demands.borrow_mut().resources.extend(resources);
    }

    /// Records that the command has found nothing to do. An application that keeps crashing then fails it at once.
    pub fn note_unchanged(&self) {
        self.demands.borrow_mut().is_unchanged = true;
    }

    /// Skips the search for a failure's causes, which runs commands in pods.
    pub fn omit_causes(&self) {
        self.demands.borrow_mut().omits_causes = true;
    }

    pub fn promise(&self) -> Promise {
        self.promise
    }

    /// Adds a sentence with a command that completes the change. It is printed if an application does not answer.
    pub fn advise(&self, remedy: String) {
        self.remedies.borrow_mut().push(remedy);
    }

    /// As [`Check::advise`], for a command that takes the change back. It is left out if nothing worked before either.
    pub fn offer_way_back(&self, way_back: String) {
        self.offer_way_back_from(Box::pin(std::future::ready(Some(way_back))));
    }

    /// As [`Check::offer_way_back`], for a sentence that takes requests to find. They are made only after a failure.
    pub fn offer_way_back_from(&self, search: BoxFuture<'static, Option<String>>) {
        self.ways_back.borrow_mut().push(search);
    }

    async fn conclude(self) -> Result<bool> {
        let mut baselines = BTreeMap::new();
        for (namespace, baseline) in self.baselines.take() {
            match baseline {
                Some(baseline) => drop(baselines.insert(namespace, baseline)),
                None => {
                    note!("note: the applications in {namespace} were not checked, as you may not read them")
                }
            }
        }
        if baselines.is_empty() {
            return Ok(true);
        }
        if self.promise == Promise::Warns {
            let report = timeout(WARNING_TIMEOUT, self.observe(&baselines)).await;
            return Ok(report.is_ok_and(|report| report.is_ok_and(Report::warn)));
        }
        if let Some(reason) = self.reason_to_skip().await {
            note!("note: the applications were not checked, because {reason}");
            return Ok(true);
        }

        let mut report = self
            .wait(&baselines)
            .await
            .context("the change is made, but its outcome could not be checked")?;
        let omits_causes = self.demands.borrow().omits_causes;
        report.has_printed_causes = !omits_causes && causes::print(&self.api, &report.sample.faults).await;

        let mut ways_back = Vec::new();
        if report.sample.faults.is_empty() {
            join_all(report.answering().map(|application| answered::record(&self.api, application))).await;
        } else {
            ways_back.extend(join_all(self.ways_back.take()).await.into_iter().flatten());
        }
        report.print(self.remedies.take(), ways_back)
    }

    async fn reason_to_skip(&self) -> Option<&'static str> {
        if self.timeout == Some(Duration::ZERO) {
            return Some("--wait-timeout is 0");
        }

        let nodes = self.api.get("/api/v1/nodes?limit=1").await.ok()?;
        nodes["items"][0].is_null().then_some("the cluster has no node to run them")
    }

    async fn wait(&self, baselines: &BTreeMap<String, Baseline>) -> Result<Report> {
        let mut watch = Watch::new(self.timeout(), STEADY_FOR);
        watch.is_unchanged = self.demands.borrow().is_unchanged;
        let mut has_explained = false;

        loop {
            match self.observe(baselines).await {
                Err(error) => watch.retry(error)?,
                Ok(report) if !report.has_applications => {
                    return Ok(report);
                }
                Ok(mut report) => {
                    let is_pending = watch.elapsed() < self.patience_for(&report);
                    if let Some(fault) = report.sample.faults.first()
                        && watch.elapsed() > SLOW_AFTER
                        && !std::mem::replace(&mut has_explained, true)
                    {
                        note!("waiting for at most {} s, because {}", self.timeout().as_secs(), fault.text);
                    }

                    let lasting = watch.decide(std::mem::take(&mut report.sample));
                    if let Some(lasting) = lasting.filter(|faults| !faults.is_empty() || !is_pending) {
                        report.sample.faults = lasting;
                        return Ok(report);
                    }
                }
            }
            watch.pause().await;
        }
    }

    /// How long to wait for what may still improve, although it cannot fail the command.
    fn patience_for(&self, report: &Report) -> Duration {
        if report.has_unready_start {
            self.timeout.unwrap_or(START_PATIENCE)
        } else if report.has_closed_page {
            START_PATIENCE.min(self.timeout())
        } else if report.has_earlier_fault {
            RECOVERY_PATIENCE.min(self.timeout())
        } else {
            Duration::ZERO
        }
    }

    /// A neighbour that another command has stopped must neither delay nor fail this command.
    async fn leave_out_busy_neighbours(&self, now: &mut Observation, demands: &Demands) {
        let busy = holders::scopes_of_others(&self.api).await;
        let mut left_to_others = self.left_to_others.borrow_mut();

        now.remove(|application| {
            let is_busy = busy.contains(&jobs::Scope::of(application)) && !demands.concern(application);
            if is_busy && left_to_others.insert(application.object()) {
                note!("note: {} is not checked, because another command is changing it", application.name);
            }
            left_to_others.contains(&application.object())
        });
    }

    async fn observe(&self, baselines: &BTreeMap<String, Baseline>) -> Result<Report> {
        let demands = self.demands.borrow().clone();
        let mut report = Report::default();

        for (namespace, baseline) in baselines {
            let scope = Scope::new(Some(namespace), Depth::Ports);
            let mut now = Observation::make_again(&self.api, &scope, &baseline.ports).await?;
            self.leave_out_busy_neighbours(&mut now, &demands).await;

            if let Some(gap) = now
                .listing
                .unread
                .iter()
                .find(|gap| !gap.is_forbidden && !baseline.unread.contains(&gap.resource))
            {
                bail!("cannot read the {}: {}", gap.resource, gap.reason);
            }

            let mut returned = Vec::new();
            for resource in
                demands.resources.iter().filter(|resource| resource.object.namespace == *namespace)
            {
                returned.extend(resource.read(&self.api).await?.map(|live| (resource, live)));
            }

            report.add(self.promise, baseline, &now, &demands, &returned);
            report.sample.look_for_rest(&self.api, namespace, &now).await;
        }
        Ok(report)
    }
}
