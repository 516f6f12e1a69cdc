//! Brings one release to what its `HelmChart` describes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::value::Read as _;
use backoff::Backoff;
use client::{Client, EventRecorder};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use parking_lot::Mutex;
use serde_json::Value;
use terminal::command;

use crate::chart::{Chart, State, UNMANAGED};
use crate::config::Config;
use crate::definitions::{self, CHARTS};
use crate::helm::{self, Helm};
use crate::inputs::{Credentials, Inputs};
use crate::plan::{self, Observed, Plan};
use crate::release::Release;
use crate::spec::{self, DEFAULT_TIMEOUT, FailurePolicy, Spec};
use crate::status::{self, Phase};
use crate::{claims, guard, other_controller, records};

const RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(360));
const DEFAULT_RETRIES: u32 = 1000;
/// The interval for problems that are found without running Helm, such as a missing Secret or program.
const RECHECK: Duration = Duration::from_secs(20);

/// When a chart is to be synced again.
type Requeue = Option<Duration>;

/// The failed runs of Helm for one revision of a chart's inputs.
#[derive(Clone)]
struct Failures {
    revision: String,
    count: u32,
    /// `None` once the retries are used up.
    retry_at: Option<Instant>,
}

/// One attempt to install or upgrade a release.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    inputs: &'a Inputs,
    plan: Plan,
    /// The release as it was before the attempt.
    release: Option<&'a Release>,
}

pub struct Reconciler {
    config: Config,
    admin: Client,
    events: EventRecorder,
    /// By the chart's namespace and name.
    failures: Mutex<HashMap<(String, String), Failures>>,
}

impl Reconciler {
    pub fn new(config: Config, admin: Client) -> Reconciler {
        let events = admin.recorder("helm-controller", config.server_name.clone());
        Reconciler { config, admin, events, failures: Mutex::default() }
    }

    pub async fn sync(&self, namespace: &str, name: &str) -> Result<Requeue> {
        if let Some(deployment) = other_controller::find(&self.admin).await? {
            tracing::warn!(
                namespace,
                name,
                "ignoring the HelmChart, because the Deployment {deployment} runs another Helm controller"
            );
            return Ok(Some(other_controller::RECHECK));
        }

        let is_kind_deleted = definitions::are_being_deleted(&self.admin).await?;
        // Before the chart is read, because this may mark it as unreviewed.
        let guarded = if is_kind_deleted { Ok(()) } else { guard::enforce(&self.admin).await };

        let chart = CHARTS.within(&self.admin, namespace).get_opt(name).await?.map(Chart);
        let Some(mut chart) = chart.filter(|chart| !chart.has_other_controller()) else {
            self.failures.lock().remove(&(namespace.into(), name.into()));
            records::unreserve(&self.admin, namespace, name).await?;
            return Ok(None);
        };

        other_controller::delete_jobs(&self.admin, namespace, name).await?;

        // Deleting a namespace or a definition is no request to uninstall releases elsewhere.
        // Both are read after the chart, whose deletion they may have caused.
        let is_kind_deleted = is_kind_deleted || definitions::are_being_deleted(&self.admin).await?;
        let home = self.admin.all::<Namespace>().get(namespace).await?;
        let is_let_go = is_kind_deleted || home.metadata.deletion_timestamp.is_some() || chart.is_unmanaged();
        let outcome = match guarded {
            _ if is_let_go => self.let_go(&mut chart).await,
            Err(error) => Err(error),
            Ok(()) if chart.is_deleted() => self.remove(&mut chart).await,
            Ok(()) => self.converge(&mut chart).await,
        };

        let Err(error) = outcome else { return outcome };
        self.report(&mut chart, Phase::Failed, &format!("{error:#}")).await?;
        Ok(Some(RECHECK))
    }

    async fn report(&self, chart: &mut Chart, phase: Phase, message: &str) -> Result<()> {
        status::report(&self.admin, &self.events, chart, phase, message).await
    }

    async fn let_go(&self, chart: &mut Chart) -> Result<Requeue> {
        records::unreserve(&self.admin, chart.namespace(), chart.name()).await?;
        chart.set_finalizer(&self.admin, false).await?;
        if chart.is_unmanaged() && !chart.is_deleted() {
            self.report(chart, Phase::Unmanaged, "the release is neither changed nor uninstalled").await?;
        }
        Ok(None)
    }

    /// The other charts that describe the same release.
    async fn rivals(&self, chart: &Chart) -> Result<Vec<Chart>> {
        let same_name = ListParams::default().fields(&format!("metadata.name={}", chart.name()));
        let mut rivals: Vec<Chart> =
            CHARTS.all(&self.admin).list(&same_name).await?.into_iter().map(Chart).collect();
        rivals.retain(|other| {
            other.namespace() != chart.namespace() && other.target_namespace() == chart.target_namespace()
        });
        rivals.retain(|other| !other.is_deleted() && !other.is_unmanaged() && !other.is_unreviewed());
        Ok(rivals)
    }

    async fn converge(&self, chart: &mut Chart) -> Result<Requeue> {
        let inputs = Inputs::read(&self.admin, chart).await?;
        let rank =
            |chart: &Chart| (chart.0.metadata.creation_timestamp.clone(), chart.namespace().to_owned());
        if let Some(older) = self.rivals(chart).await?.iter().find(|other| rank(other) < rank(chart)) {
            bail!(
                "the HelmChart of this name in the namespace {} manages the same release",
                older.namespace()
            );
        }

        let release = Release::read(&self.admin, chart, chart.target_namespace()).await?;
        let observed = release.as_ref().map(|release| Observed {
            status: release.status(),
            was_deployed: release.was_deployed,
            is_stale: release.age() > helm::time_limit(inputs.timeout),
        });
        // A spec that `kubectl replace` has corrected must repair a failed release, and not take it over.
        let is_broken = release.as_ref().is_some_and(|release| release.status() != "deployed");
        let state = chart.state().or_else(|| chart.state_from_status().filter(|_| is_broken));
        let plan = plan::plan(observed, state.as_ref(), &inputs.digest, inputs.failure_policy);
        tracing::debug!(
            ?plan,
            release_status = release.as_ref().map(Release::status),
            inputs_changed = chart.state().map(|state| state.inputs != inputs.digest),
            "planned a HelmChart"
        );

        match (plan, &release) {
            (Plan::Keep, Some(release)) => {
                chart.set_finalizer(&self.admin, true).await?;
                self.report_deployed(chart, &inputs, release).await?;
                return Ok(None);
            }
            (Plan::Adopt, Some(release))
                if chart.was_run_by_k3s() || names_chart(&inputs, &release.content()?) =>
            {
                self.adopt(chart, &inputs, release).await?;
                return Ok(None);
            }
            (Plan::Abort, Some(release)) => bail!(
                "the release has failed and failurePolicy is abort. Run helm rollback, or set failurePolicy to retry. {}",
                release.content()?.text("info.description")
            ),
            (Plan::Wait, _) => bail!("waiting for another run of Helm on this release to end"),
            _ => {}
        }

        if let Some(requeue) = self.remaining_backoff(chart, &inputs.revision) {
            tracing::debug!(retry_in = ?requeue, "not running Helm, because the last attempt failed");
            return Ok(requeue);
        }
        // A missing program uses up no retries.
        helm::find_program(&self.config)?;
        let outcome = self.deploy(chart, Attempt { inputs: &inputs, plan, release: release.as_ref() }).await;
        self.end_attempt(chart, &inputs.revision, inputs.spec.back_off_limit, outcome).await
    }

    /// `None` if Helm may run now.
    fn remaining_backoff(&self, chart: &Chart, revision: &str) -> Option<Requeue> {
        let failures = self.failures.lock().get(&(chart.namespace().into(), chart.name().into())).cloned();
        match failures.filter(|failures| failures.revision == revision)?.retry_at {
            Some(time) => time.checked_duration_since(Instant::now()).map(Some),
            None => Some(None),
        }
    }

    async fn end_attempt(
        &self,
        chart: &mut Chart,
        revision: &str,
        retries: Option<u32>,
        outcome: Result<()>,
    ) -> Result<Requeue> {
        let key = (chart.namespace().to_owned(), chart.name().to_owned());
        let earlier = self.failures.lock().remove(&key).filter(|failures| failures.revision == revision);
        let Err(error) = outcome else { return Ok(None) };

        let count = earlier.map_or(0, |failures| failures.count);
        let delay = (count < retries.unwrap_or(DEFAULT_RETRIES)).then(|| RETRY.after(count + 1));
        let retry_at = delay.map(|delay| Instant::now() + delay);
        self.failures.lock().insert(key, Failures { revision: revision.into(), count: count + 1, retry_at });

        let limit =
            if delay.is_none() { "backOffLimit is reached; change the spec to try again. " } else { "" };
        self.report(chart, Phase::Failed, &format!("{limit}{error:#}")).await?;
        Ok(delay)
    }

    async fn fetch(&self, helm: &Helm, chart: &Chart, inputs: &Inputs) -> Result<String> {
        let credentials = Credentials::read(&self.admin, chart.namespace(), &inputs.spec).await?;
        helm.fetch(&self.config, inputs, &credentials).await
    }

    async fn deploy(&self, chart: &mut Chart, attempt: Attempt<'_>) -> Result<()> {
        let Attempt { inputs, plan, release } = attempt;
        let helm =
            Helm::prepare(&self.config, &self.admin, chart, chart.target_namespace(), inputs.timeout).await?;
        records::reserve(&self.admin, chart, chart.target_namespace()).await?;

        let recorded = release.map(Release::content).transpose()?.unwrap_or_default();
        let was_server_side = recorded["apply_method"] == "ssa";
        let archive = self.fetch(&helm, chart, inputs).await?;

        let is_of_others = chart.state().is_none_or(|state| state.adopted);
        if let Some(release) = release.filter(|release| release.was_deployed && is_of_others) {
            check_same_chart(&helm.metadata(&archive).await?, &recorded)?;
            match plan {
                Plan::Adopt => return self.adopt(chart, inputs, release).await,
                Plan::Upgrade => check_has_values(chart, inputs, &recorded)?,
                _ => {}
            }
        }

        // Before the check, because it rewrites a record.
        if let Some(release) = release.filter(|release| plan::is_unfinished(release.status())) {
            release.mark_failed(&self.admin).await?;
        }
        if plan != Plan::Install {
            records::check(&self.admin, &helm, chart, chart.target_namespace()).await?;
            claims::check(&self.admin, chart, helm.preview_upgrade(inputs, &archive, was_server_side))
                .await?;
        }

        self.begin(chart, attempt).await?;
        let outcome = match plan {
            Plan::Install => helm.install(inputs, &archive).await,
            _ => helm.upgrade(inputs, &archive, was_server_side).await,
        };
        if let Some(release) = release.filter(|release| plan == Plan::Install && release.status() == "failed")
        {
            release.delete_if_replaced(&self.admin, chart).await?;
        }
        self.record(chart, inputs, outcome, release.map(|release| release.revision)).await
    }

    /// Records an existing release as current, without running Helm on it.
    async fn adopt(&self, chart: &mut Chart, inputs: &Inputs, release: &Release) -> Result<()> {
        records::reserve(&self.admin, chart, chart.target_namespace()).await?;

        let state = State {
            inputs: inputs.digest.clone(),
            record: release.digest(),
            namespace: chart.target_namespace().into(),
            running: false,
            adopted: true,
        };
        chart.set_state(&self.admin, &state).await?;
        chart.set_finalizer(&self.admin, true).await?;
        self.report_deployed(chart, inputs, release).await
    }

    /// Records that Helm is about to change the release, so that an interruption is recognized.
    async fn begin(&self, chart: &mut Chart, attempt: Attempt<'_>) -> Result<()> {
        let Attempt { inputs, plan, release } = attempt;
        let earlier = chart.state().unwrap_or_default();
        let namespace = chart.target_namespace().to_owned();
        if !earlier.namespace.is_empty() && earlier.namespace != namespace {
            let message = format!(
                "the release in the namespace {} stays; remove it with helm uninstall",
                earlier.namespace
            );
            self.events.warning(&status::reference(chart), "ReleaseLeft", message);
        }

        chart.set_finalizer(&self.admin, true).await?;
        chart
            .set_state(&self.admin, &State { inputs: String::new(), namespace, running: true, ..earlier })
            .await?;

        let has_failed = release.is_some_and(|release| release.status() == "failed");
        let message = match has_failed && inputs.failure_policy == FailurePolicy::Reinstall {
            true => {
                "retrying in place: the failed release is not uninstalled, as that would delete its volume claims"
            }
            false => "running Helm",
        };
        self.report(chart, if plan == Plan::Install { Phase::Installing } else { Phase::Upgrading }, message)
            .await
    }

    /// Stores the outcome of a deployment, and passes its error on. `previous` is the revision that Helm started from.
    async fn record(
        &self,
        chart: &mut Chart,
        inputs: &Inputs,
        outcome: Result<()>,
        previous: Option<u64>,
    ) -> Result<()> {
        let release = Release::read(&self.admin, chart, chart.target_namespace()).await?;
        let written = release.as_ref().filter(|release| Some(release.revision) != previous);
        let earlier = chart.state().unwrap_or_default();
        let state = State {
            inputs: if outcome.is_ok() { inputs.digest.clone() } else { String::new() },
            record: written.map_or(earlier.record, Release::digest),
            adopted: earlier.adopted && written.is_none(),
            namespace: chart.target_namespace().into(),
            // Helm may have been killed.
            running: written.is_some_and(|release| plan::is_unfinished(release.status())),
        };
        chart.set_state(&self.admin, &state).await?;
        outcome?;

        chart.set_finalizer(&self.admin, true).await?;
        self.report_deployed(chart, inputs, &release.context("Helm has left no record of the release")?).await
    }

    async fn report_deployed(&self, chart: &mut Chart, inputs: &Inputs, release: &Release) -> Result<()> {
        ensure!(
            release.status() == "deployed",
            "another program left revision {} as {}. {}: run helm rollback, or change \
             the spec's chart, version or values",
            release.revision,
            release.status(),
            chart.adoption_remark()
        );

        let mut message = format!(
            "revision {} is deployed in the namespace {}",
            release.revision,
            chart.target_namespace()
        );
        if chart.state().is_some_and(|state| state.adopted) {
            message += &format!(
                ". {}: the spec takes effect when its chart, version or values change",
                chart.adoption_remark()
            );
        }
        if !inputs.unused.is_empty() {
            message += &format!(". These fields have no effect: {}", inputs.unused.join(", "));
        }
        self.report(chart, Phase::Deployed, &message).await
    }

    async fn remove(&self, chart: &mut Chart) -> Result<Requeue> {
        const REVISION: &str = "deleted";

        if !chart.has_finalizer() || chart.is_unreviewed() || !self.rivals(chart).await?.is_empty() {
            return self.let_go(chart).await;
        }
        if let Some(requeue) = self.remaining_backoff(chart, REVISION) {
            return Ok(requeue);
        }

        match self.uninstall(chart).await {
            Ok(()) => self.let_go(chart).await,
            Err(error) => {
                let error =
                    error.context(format!("cannot uninstall (the annotation {UNMANAGED}=true skips that)"));
                self.end_attempt(chart, REVISION, None, Err(error)).await
            }
        }
    }

    async fn uninstall(&self, chart: &Chart) -> Result<()> {
        let state = chart.state().unwrap_or_default();
        let namespace = if state.namespace.is_empty() { chart.target_namespace() } else { &state.namespace };
        let Some(release) = Release::read(&self.admin, chart, namespace).await? else { return Ok(()) };

        // The record says which hooks run, and users of the release's namespace may have written it before it was
        // reserved. Hooks cannot simply be skipped, because they may protect data.
        let trusts_record = namespace == guard::SYSTEM_NAMESPACE;
        if !trusts_record {
            let remedy = format!(
                "Review it with helm get all, then run: {}",
                command!("helm -n", namespace, "uninstall", chart.name())
            );
            ensure!(
                release.digest() == state.record,
                "the release has changed since it was deployed. {remedy}"
            );
            ensure!(!release.has_delete_hooks()?, "the release has hooks for its deletion. {remedy}");
        }

        let timeout = spec::read::<Spec>(&chart.0.data["spec"])
            .and_then(|spec| spec.timeout())
            .unwrap_or(DEFAULT_TIMEOUT);
        let helm = Helm::prepare(&self.config, &self.admin, chart, namespace, timeout).await?;
        records::reserve(&self.admin, chart, namespace).await?;
        records::check(&self.admin, &helm, chart, namespace).await?;

        helm.uninstall(trusts_record).await?;
        self.events.normal(
            &status::reference(chart),
            "Uninstalled",
            format!("uninstalled from the namespace {namespace}"),
        );
        Ok(())
    }
}

/// Whether the spec names the recorded chart and version, as far as that shows without a download.
fn names_chart(inputs: &Inputs, recorded: &Value) -> bool {
    inputs.source.chart_name() == Some(recorded.text("chart.metadata.name"))
        && plan::meets_version(&inputs.spec.version, recorded.text("chart.metadata.version"))
}

fn check_same_chart(wanted: &Value, recorded: &Value) -> Result<()> {
    let [name, version] = ["name", "version"].map(|key| recorded.at("chart.metadata").text(key));
    ensure!(
        wanted["name"] == name && !plan::is_older(wanted.text("version"), version),
        "the existing release runs {name} {version}, and is not taken over with another chart or an older version. Name that one in the spec first"
    );
    Ok(())
}

/// In k3s, a spec without values keeps those of the release. Here it would reset them.
fn check_has_values(chart: &Chart, inputs: &Inputs, recorded: &Value) -> Result<()> {
    let has_values = !inputs.values.is_empty() || !inputs.spec.set.is_empty();
    ensure!(
        has_values || recorded.entries("config").next().is_none(),
        "the release is unchanged, because it has values and the spec has none. Set valuesContent to \"{{}}\" to drop them, \
         or to the output of: {}",
        command!("helm -n", chart.target_namespace(), "get values", chart.name(), "-o yaml")
    );
    Ok(())
}
