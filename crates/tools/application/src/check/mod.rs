//! Checks that the applications answer after a command has stopped or replaced pods. No such command can end without
//! it.
//!
//! Code that stops or replaces pods takes a [`Check`] as an argument, and only [`Check::around`] provides one. The
//! check observes each namespace before its first change, and afterwards waits until the applications answer.
//! `comparison` decides which faults fail the command, `watch` how long to wait, and `report` which lines to print.
//! `demands` has the conditions that a command adds to its [`Promise`]. `release` has the rules for a command that
//! changes images, whose outcome may be undecided. After a restore, `stuck_pods` restarts the pods that would not notice
//! it soon.

pub mod answered;
mod causes;
mod comparison;
mod demands;
mod release;
mod report;
mod resources;
mod rest;
mod stuck_pods;
#[cfg(test)]
mod tests;
mod watch;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::JsonApi;
use futures::future::{BoxFuture, join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use terminal::note;
use tokio::runtime::Handle;
use tokio::time::timeout;

pub use self::causes::{Explainer, explain_with};
use self::comparison::Baseline;
pub use self::comparison::Promise;
use self::demands::Demands;
pub use self::release::{Footprint, Thoroughness, is_new_login, is_running};
use self::report::Report;
pub use self::resources::ReadyResource;
use self::stuck_pods::StuckPods;
pub use self::watch::{Sample, Watch};
use crate::data::Storage;
use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::verdict::{Depth, Fault, Observation, Scope, State};
use crate::workload::Workload;

/// How long a command waits for applications to answer, unless the user gives `--wait-timeout`. It is long because a
/// database has to stop, and may then take long to start.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a command waits in all for a release that is working, such as on a migration, unless the user gives
/// `--wait-timeout`.
pub const WORK_LIMIT: Duration = Duration::from_secs(3600);
/// How long the health check waits for a workload that the command has started, when the wait cannot fail the command:
/// the workload has a tolerated fault, or has not opened its HTTP port yet. `--wait-timeout` replaces this time in the
/// first case, and can only shorten it in the second.
const START_PATIENCE: Duration = Duration::from_secs(30);
/// How long the health check waits for a failing workload that the command has not changed, and that cannot fail the
/// command. The command may have repaired the workload's database or settings.
const RECOVERY_PATIENCE: Duration = Duration::from_secs(10);
/// How long applications must keep answering before a check passes. A container without a probe is ready for a moment
/// even if it fails at once.
pub const STEADY_FOR: Duration = Duration::from_secs(2);
/// The time limit for reading the applications' health, before and again after a command that only warns
/// ([`Promise::Warns`]). Such a command must not wait for a hung application, which the user may be trying to stop.
const WARNING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a command waits for applications before it tells the user why it is waiting.
const SLOW_AFTER: Duration = Duration::from_secs(10);
/// How often [`Check::restarting_stuck_pods`] lists the pods.
const STUCK_PODS_INTERVAL: Duration = Duration::from_secs(1);

/// The health check that runs around a command which stops or replaces pods. Functions that do so take a `&Check` as
/// proof that the applications will be checked afterwards.
pub struct Check {
    api: JsonApi,
    promise: Promise,
    timeout: Option<Duration>,
    began: Timestamp,
    /// The health of the applications before the command, for each namespace that [`Check::cover`] has added, by its
    /// name. The value is `None` if the user may not read the namespace's workloads.
    baselines: RefCell<BTreeMap<String, Option<Baseline>>>,
    demands: RefCell<Demands>,
    /// The applications that this check skips, because another command was changing them and will check them itself.
    left_to_others: RefCell<BTreeSet<ObjectRef>>,
    /// Advice for the user, printed if an application does not work afterwards: sentences with commands that complete
    /// the change. See [`Check::advise`].
    remedies: RefCell<Vec<String>>,
    /// Futures that each find a sentence telling the user how to undo the change, or `None`. They run only if the check
    /// fails. See [`Check::offer_undo_command`].
    undo_commands: RefCell<Vec<BoxFuture<'static, Option<String>>>>,
}

/// The result of a command's work, after the health check has found that the command has kept its [`Promise`].
pub struct Checked<T> {
    pub value: T,
    /// False if an application that the command has changed still does not work, in a way that the command's
    /// [`Promise`] allows; the user has then got a warning. Also true if the health check was skipped.
    pub all_answer: bool,
}

impl Check {
    /// Runs `work`, waits for the applications in the namespaces that it has added with [`Check::cover`], and fails
    /// unless they are as healthy as `promise` demands. `timeout` is the user's `--wait-timeout`. If `work` fails,
    /// nothing is checked.
    ///
    /// If `work` changes an image under [`Promise::Answers`], the error is [`terminal::Undecided`] when the release is
    /// still working at the end of the wait, or differs from the old version in a way that only its owner can judge.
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

    /// Runs blocking `work`, and then checks the applications as [`Check::around`] does. It must be called on a thread
    /// of a Tokio runtime that may block.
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
        let (baselines, demands, left_to_others, remedies, undo_commands) = Default::default();
        Check {
            api: api.clone(),
            promise,
            timeout,
            began: Timestamp::now(),
            baselines,
            demands,
            left_to_others,
            remedies,
            undo_commands,
        }
    }

    /// Returns how long a workload may take to answer. A `--wait-timeout` of 0 skips the final check but gives the
    /// default here, because the command must still start pods in their order.
    pub fn timeout(&self) -> Duration {
        self.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Adds a namespace to the check, and records the present health of its applications. Call this before the first
    /// change in the namespace. All its applications are checked, because a site and its database are often two
    /// applications.
    pub async fn cover(&self, namespace: &str) -> Result<()> {
        if namespace.is_empty() || self.baselines.borrow().contains_key(namespace) {
            return Ok(());
        }

        let scope = Scope::new(Some(namespace), Depth::Ports);
        let observing = Box::pin(Observation::make(&self.api, &scope));
        let observed = if self.promise == Promise::Warns {
            let Ok(observed @ Ok(_)) = timeout(WARNING_TIMEOUT, observing).await else { return Ok(()) };
            observed
        } else {
            observing.await
        };

        let baseline = match observed {
            Err(error) if error.code() == Some(403) => None,
            observed => {
                let now = observed.with_context(|| format!("observe the applications in {namespace}"))?;
                let mut baseline = Baseline::new(&now);
                if self.promise == Promise::Answers && !self.demands.borrow().accepts_release {
                    let applications: Vec<&Application> = now.listing.applications.iter().collect();
                    let taking = Footprint::take(&self.api, &now, &applications, Thoroughness::Glance);
                    baseline.footprint = Box::pin(taking).await;
                }
                Some(baseline)
            }
        };
        self.baselines.borrow_mut().insert(namespace.to_owned(), baseline);
        Ok(())
    }

    /// Tells the check that the workload `saved` is being restored from a backup. If the workload `was_failing` when it
    /// was saved, it need not answer now. If [`Check::cover`] has not been called for its namespace, the namespace
    /// counts as having been empty.
    pub fn recall(&self, saved: &ObjectRef, was_failing: bool) {
        let mut baselines = self.baselines.borrow_mut();
        let baseline = baselines.entry(saved.namespace.clone()).or_insert_with(|| Some(Baseline::default()));
        if let Some(baseline) = baseline.as_mut().filter(|_| was_failing) {
            baseline.recall_failure(saved);
        }
    }

    /// Demands that this application passes the health check afterwards, even if the command finds nothing to change in
    /// it.
    pub fn require(&self, namespace: &str, application: &str) {
        self.demands.borrow_mut().named.insert(ObjectRef::new("Application", namespace, application));
    }

    /// Demands that the pods which use this claim or host path start and pass the health check. The pods may have been
    /// waiting for the storage since before the command, so nothing else shows that the command has let them start.
    pub fn require_users(&self, storage: Storage) {
        self.demands.borrow_mut().released.push(storage);
    }

    /// Records that the command has restored files in this claim or host path, which may repair the applications that
    /// use it. See [`Check::restarting_stuck_pods`].
    pub fn note_restored(&self, storage: Storage) {
        self.demands.borrow_mut().restored.push(storage);
    }

    /// Demands that these custom resources become ready again, with their pods, if the command recreates them.
    pub fn require_resources(&self, resources: impl IntoIterator<Item = ReadyResource>) {
        self.demands.borrow_mut().resources.extend(resources);
    }

    /// Records that the command has found nothing to do. An application that keeps crashing then fails the command
    /// within seconds, instead of being waited for.
    pub fn note_unchanged(&self) {
        self.demands.borrow_mut().is_unchanged = true;
    }

    /// Turns off the search for the causes of a failed check, which runs commands in pods.
    pub fn omit_causes(&self) {
        self.demands.borrow_mut().omits_causes = true;
    }

    /// Accepts a release that asks for a login, has another front page or leaves data unused. This is for a command that
    /// judges these changes itself.
    pub fn accept_release(&self) {
        self.demands.borrow_mut().accepts_release = true;
    }

    /// Starts the clock for a command that waits for workloads by itself, with [`Check::follow_work`].
    pub fn watch(&self) -> Watch {
        Watch::new(self.timeout.filter(|timeout| !timeout.is_zero()), STEADY_FOR)
    }

    /// Looks for some seconds whether a release is working while the command waits for the workloads `awaited`, and
    /// records that in `watch`. Returns at once if the command has changed no image in their namespace.
    pub async fn follow_work(&self, watch: &mut Watch, awaited: &[ObjectRef]) {
        let Some(first) = awaited.first().filter(|_| self.promise == Promise::Answers) else { return };
        let scope = Scope::new(Some(&first.namespace), Depth::Objects);
        let Ok(now) = Box::pin(Observation::make(&self.api, &scope)).await else { return };

        let mut sample = Sample::default();
        sample
            .faults
            .extend(awaited.iter().map(|workload| Fault::new(State::NotReady, workload, String::new())));
        {
            let baselines = self.baselines.borrow();
            let Some(Some(before)) = baselines.get(&first.namespace) else { return };
            let changed = before.images.changed(&now);
            if changed.is_empty() {
                return;
            }
            sample.follow_release(&now, &changed, &before.ports);
        }

        watch.adopt_subjects(&mut sample);
        Box::pin(watch.pause(&self.api)).await;
    }

    pub fn promise(&self) -> Promise {
        self.promise
    }

    /// Adds a sentence with a command that completes the change. It is printed if an application does not answer.
    pub fn advise(&self, remedy: String) {
        self.remedies.borrow_mut().push(remedy);
    }

    /// Adds a sentence with a command that undoes the change. It is printed if the check fails, unless the failing
    /// applications also failed before the command.
    pub fn offer_undo_command(&self, command: String) {
        self.offer_undo_command_from(Box::pin(std::future::ready(Some(command))));
    }

    /// Adds advice on undoing the change, as [`Check::offer_undo_command`] does, when the sentence takes API requests
    /// to find. The future `search` runs only if the check fails.
    pub fn offer_undo_command_from(&self, search: BoxFuture<'static, Option<String>>) {
        self.undo_commands.borrow_mut().push(search);
    }

    /// Awaits `waiting`, a wait for applications that have got earlier files or settings back. Meanwhile it replaces
    /// the stuck pods of these applications and of their clients, so that no pod sits out a back-off. The first look at
    /// the pods comes before `waiting` begins.
    pub async fn restarting_stuck_pods<T>(&self, waiting: impl Future<Output = T>) -> T {
        let mut namespaces = Box::pin(stuck_pods::namespaces_with_unready_pods(&self.api)).await;
        namespaces.extend(self.baselines.borrow().keys().cloned());
        let mut stuck = StuckPods::new(self.began);
        Box::pin(self.restart_stuck_pods(&mut stuck, &namespaces)).await;

        let restarting = async {
            loop {
                tokio::time::sleep(STUCK_PODS_INTERVAL).await;
                Box::pin(self.restart_stuck_pods(&mut stuck, &namespaces)).await;
            }
        };
        tokio::select! {
            outcome = Box::pin(waiting) => outcome,
            never = restarting => never,
        }
    }

    /// Looks at the pods once. A failure only leaves them to their kubelets.
    async fn restart_stuck_pods(&self, stuck: &mut StuckPods, namespaces: &BTreeSet<String>) {
        let mut pods: Vec<Pod> = Vec::new();
        for namespace in namespaces {
            pods.extend(self.api.list_in(namespace).await.unwrap_or_default());
        }
        let stuck = stuck.among(&pods);
        if stuck.is_empty() {
            return;
        }

        let busy = journal::lock::scopes_of_others(&self.api).await;
        let is_repaired = |application: &Application| {
            let demands = self.demands.borrow();
            let is_changed = application.workloads.iter().any(|workload| self.is_touched(workload));
            demands.concern(application)
                || demands.has_restored(application)
                || is_changed && !busy.contains(&application.scope())
        };

        match stuck_pods::replace(&self.api, namespaces, &stuck, is_repaired).await {
            Ok(workloads) => {
                let untouched = workloads.into_iter().filter(|workload| !self.is_touched(workload));
                let restarted: Vec<ObjectRef> = untouched.map(|workload| workload.object).collect();
                self.demands.borrow_mut().only_restarted.extend(restarted);
            }
            Err(error) => note!("note: pods that are not ready could not be restarted: {error}"),
        }
    }

    /// Whether the workload is in a covered namespace, and is new or has another spec or new pods.
    fn is_touched(&self, workload: &Workload) -> bool {
        let baselines = self.baselines.borrow();
        let baseline = baselines.get(&workload.object.namespace).and_then(Option::as_ref);
        baseline.is_some_and(|baseline| baseline.is_touched(workload))
    }

    /// Ends the check after the command's work: waits for the applications, and prints the outcome. Fails if they are
    /// less healthy than the [`Promise`] demands. Otherwise returns whether all applications that the command has
    /// changed work, or true if the check is skipped.
    async fn conclude(self) -> Result<bool> {
        let may_have_repaired = {
            let demands = self.demands.borrow();
            !demands.restored.is_empty() || self.promise == Promise::Recovers && !demands.is_unchanged
        };
        match may_have_repaired {
            true => self.restarting_stuck_pods(self.judge()).await,
            false => self.judge().await,
        }
    }

    async fn judge(&self) -> Result<bool> {
        let mut baselines = BTreeMap::new();
        for (namespace, baseline) in self.baselines.borrow().clone() {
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
        if report.sample.faults.is_empty() && !self.demands.borrow().accepts_release {
            report.doubts = self.doubts(&report, &baselines).await;
        }
        report.has_printed_causes = !omits_causes
            && report.doubts.is_empty()
            && causes::print(&self.api, &report.sample.faults).await;

        let mut undo_commands = Vec::new();
        if report.sample.faults.is_empty() && report.doubts.is_empty() {
            join_all(report.answering().map(|application| answered::record(&self.api, application))).await;
        } else {
            undo_commands = self.find_undo_commands().await;
        }
        report.print(self.remedies.take(), undo_commands)
    }

    /// Returns the error for a command that ends here, and keeps a release although it has this `doubt` about it.
    pub async fn undecided(&self, doubt: String) -> anyhow::Error {
        report::undecided(vec![doubt], self.find_undo_commands().await)
    }

    async fn find_undo_commands(&self) -> Vec<String> {
        join_all(self.undo_commands.take()).await.into_iter().flatten().collect()
    }

    /// Returns the differences between the applications with new images and their old versions that only their owner can
    /// judge.
    async fn doubts(&self, report: &Report, baselines: &BTreeMap<String, Baseline>) -> Vec<String> {
        let mut doubts = Vec::new();
        for (namespace, now) in &report.observations {
            let Baseline { footprint, ports, .. } = &baselines[namespace];
            let applications: Vec<&Application> =
                now.listing.applications.iter().filter(|own| report.has_release_of(own)).collect();
            doubts.extend(footprint.doubts(&self.api, now, &applications, &report.release, ports).await);
        }
        doubts
    }

    async fn reason_to_skip(&self) -> Option<&'static str> {
        if self.timeout == Some(Duration::ZERO) {
            return Some("--wait-timeout is 0");
        }

        let nodes = self.api.get("/api/v1/nodes?limit=1").await.ok()?;
        nodes["items"][0].is_null().then_some("the cluster has no node to run them")
    }

    async fn wait(&self, baselines: &BTreeMap<String, Baseline>) -> Result<Report> {
        let mut watch = self.watch();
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
                        report.doubts.extend(watch.unfinished_work());
                        report.timeout_note = watch.timeout_note();
                        return Ok(report);
                    }
                }
            }
            watch.pause(&self.api).await;
        }
    }

    /// Returns how long to keep waiting for the faults in `report` that may still go away, although they cannot fail
    /// the command.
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

    /// Removes the applications that another command is changing from the observation, unless this command has named
    /// them or made their storage available (see `demands`). An application that another command has stopped must
    /// neither delay nor fail this command.
    async fn leave_out_busy_neighbours(&self, now: &mut Observation, demands: &Demands) {
        let busy = journal::lock::scopes_of_others(&self.api).await;
        let mut left_to_others = self.left_to_others.borrow_mut();

        now.remove(|application| {
            let is_busy = busy.contains(&application.scope()) && !demands.concern(application);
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
            if now.listing.applications.iter().any(|application| report.has_release_of(application)) {
                report.sample.follow_release(&now, &report.release, &baseline.ports);
                report.observations.push((namespace.clone(), now));
            }
        }
        Ok(report)
    }
}
