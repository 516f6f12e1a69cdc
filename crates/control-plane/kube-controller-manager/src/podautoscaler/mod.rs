//! horizontal-pod-autoscaler-controller: scales workloads by resource usage or other metrics.
//!
//! [`replicas`] computes a metric's proposal and [`behavior`] limits it (both pure); [`evaluate`] joins metrics
//! with pods; this module is the sync loop.

mod behavior;
mod evaluate;
mod metrics;
mod monitor;
mod replicas;
mod target;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use apimachinery::selector::LabelSelector;
use client::{Delta, EventRecorder, Informer, reference};
use jiff::SignedDuration;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, MetricStatus,
};
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Context;
use crate::support::errors::{ApiError, message};
use crate::support::status::update_status_with_retry;
use crate::support::workers::run_workers;
use behavior::{Bounds, History};
use evaluate::Evaluation;
use monitor::Monitor;
use target::Target;

const UPDATE_TRIES: usize = 5;
/// The requeue delay when the CPU sample's window was too short; by then it is long enough.
const SHORT_WINDOW_RETRY: Duration = Duration::from_secs(11);
/// The requeue delay while the cache lacks the controller's own write.
const STALE_CACHE_RETRY: Duration = Duration::from_millis(200);

fn signed(duration: Duration) -> SignedDuration {
    SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX)
}

/// Per-autoscaler state kept between syncs.
#[derive(Default)]
struct Memory {
    history: History,
    /// The pods it scales.
    selector: Option<LabelSelector>,
    /// Scaling was deferred for a longer metrics window, and none has arrived since.
    deferred: bool,
    /// The resource version that the last write of the status has replaced.
    outdated_version: Option<String>,
}

impl Memory {
    /// Whether to wait for a longer metrics window. Waits only once, because some sources may never provide one.
    fn wait(&mut self, momentary: bool) -> bool {
        let again = std::mem::replace(&mut self.deferred, momentary);
        momentary && !again
    }
}

/// The outcome of syncing an autoscaler.
#[derive(Clone, Copy, PartialEq)]
enum SyncOutcome {
    Done,
    Deferred,
}

struct Controller {
    ctx: Context,
    autoscalers: Informer<HorizontalPodAutoscaler>,
    pods: Informer<Pod>,
    recorder: EventRecorder,
    memory: Mutex<HashMap<String, Memory>>,
    monitor: Monitor,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        autoscalers: ctx.client.informer(),
        pods: ctx.client.informer(),
        recorder: ctx.client.recorder("horizontal-pod-autoscaler", ""),
        memory: Mutex::default(),
        monitor: Monitor::new(ctx.families()),
        ctx: ctx.clone(),
    });
    let queue = ctx.queue("horizontalpodautoscaler");
    let (q, c) = (queue.clone(), controller.clone());
    ctx.subscribe(&controller.autoscalers, move |delta| match delta {
        Delta::Deleted(object) => {
            c.memory.lock().remove(&object.key());
            c.monitor.removed(object.namespace(), object.name());
        }
        Delta::Added(_) => {
            c.monitor.added();
            q.add(delta.key());
        }
        Delta::Updated { old, new } => {
            // This controller's own writes do not trigger a sync.
            let spec = |o| c.autoscalers.decode(o).map(|a| a.spec);
            if spec(old) != spec(new) {
                q.add(delta.key());
            }
        }
    });
    controller.autoscalers.synced().await;
    controller.pods.synced().await;
    run_workers(
        queue,
        ctx.workers("concurrent-horizontal-pod-autoscaler-syncs"),
        ctx.scope_of(&controller.autoscalers),
        move |key| {
            let controller = controller.clone();
            async move {
                let Some(autoscaler) = controller.autoscalers.get_key_typed(&key) else {
                    // A sync that ran during the deletion has stored its selector again, which would make any
                    // other autoscaler of these pods ambiguous.
                    controller.memory.lock().remove(&key);
                    return Ok(None);
                };
                if controller.is_outdated(&key, &autoscaler) {
                    tracing::debug!("waiting for the cache to show the autoscaler's last status");
                    return Ok(Some(STALE_CACHE_RETRY));
                }

                let next = match controller.reconcile(&key, &autoscaler).await {
                    Ok(SyncOutcome::Deferred) => SHORT_WINDOW_RETRY,
                    Ok(SyncOutcome::Done) => controller.ctx.config.autoscaling.sync_period,
                    Err(error) => {
                        tracing::debug!(error, "failed to compute or apply the replica count");
                        controller.ctx.config.autoscaling.sync_period
                    }
                };
                Ok::<_, anyhow::Error>(Some(next))
            }
        },
    )
    .await;
    Ok(())
}

/// Whether any metric is available without pods.
fn works_without_pods(spec: &HorizontalPodAutoscalerSpec) -> bool {
    spec.metrics.iter().flatten().any(|metric| metric.object.is_some() || metric.external.is_some())
}

/// Whether a workload with zero replicas is still scaled: only if an autoscaler scaled it to zero.
fn returns_from_zero(taken_away: bool, spec: &HorizontalPodAutoscalerSpec) -> bool {
    taken_away && (spec.min_replicas != Some(0) || works_without_pods(spec))
}

/// An autoscaler's status as it is being worked out.
struct Report {
    status: HorizontalPodAutoscalerStatus,
    now: Time,
    /// The scaling action, as a metric label.
    action: &'static str,
}

impl Report {
    fn condition(&mut self, type_: &str, status: bool, reason: &str, message: &str) {
        let status = if status { "True" } else { "False" };
        let all = self.status.conditions.get_or_insert_default();
        let known = all.iter().position(|c| c.type_ == type_);
        let condition = match known {
            Some(i) => &mut all[i],
            None => {
                all.push(HorizontalPodAutoscalerCondition { type_: type_.into(), ..Default::default() });
                all.last_mut().expect("pushed just now")
            }
        };
        if condition.status != status {
            condition.last_transition_time = Some(self.now.clone());
        }
        condition.status = status.into();
        condition.reason = Some(reason.into());
        condition.message = Some(message.into());
    }

    fn holds(&self, type_: &str) -> Option<bool> {
        let condition = self.status.conditions.iter().flatten().find(|c| c.type_ == type_)?;
        Some(condition.status == "True")
    }

    fn sizes(&mut self, current: i32, desired: i32, metrics: Option<Vec<MetricStatus>>) {
        self.status.current_replicas = Some(current);
        self.status.desired_replicas = desired;
        self.status.current_metrics = metrics;
    }
}

const TOO_FEW: &str = "Current number of replicas below Spec.MinReplicas";

const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";
const LIMITED: &str = "ScalingLimited";
/// The condition that records that this controller scaled the target to zero.
const SCALED_TO_ZERO: &str = "ScaledToZero";

impl Controller {
    /// Syncs one autoscaler. The error gives the reason why it could not scale.
    async fn reconcile(
        &self,
        key: &str,
        autoscaler: &HorizontalPodAutoscaler,
    ) -> Result<SyncOutcome, String> {
        let now = self.ctx.clock.now();
        let generation =
            autoscaler.metadata.generation.filter(|_| self.ctx.config.feature_gates.is_on("HPAGeneration"));
        let mut report = Report {
            status: autoscaler.status.clone().unwrap_or_default(),
            now: Time(jiff::Timestamp::from_second(now.as_second()).unwrap_or(now)),
            action: "none",
        };
        report.status.observed_generation = generation;

        let start = Instant::now();
        let outcome = self.scale(key, autoscaler, &mut report).await;
        self.monitor.reconciled(report.action, outcome.is_err(), start.elapsed());
        if outcome == Ok(SyncOutcome::Deferred) {
            return outcome;
        }
        if autoscaler.status.as_ref() != Some(&report.status) {
            self.write_status(key, autoscaler, report.status).await;
        }
        outcome
    }

    fn is_outdated(&self, key: &str, autoscaler: &HorizontalPodAutoscaler) -> bool {
        let outdated = self.memory.lock().get(key).and_then(|memory| memory.outdated_version.clone());
        outdated.is_some() && outdated == autoscaler.metadata.resource_version
    }

    /// Writes despite a concurrent edit: without its condition, a workload that was scaled to zero would stay there.
    async fn write_status(
        &self,
        key: &str,
        autoscaler: &HorizontalPodAutoscaler,
        status: HorizontalPodAutoscalerStatus,
    ) {
        let with_status = |object| HorizontalPodAutoscaler { status: Some(status.clone()), ..object };
        let version = &autoscaler.metadata.resource_version;

        match update_status_with_retry(&self.ctx, &with_status(autoscaler.clone()), with_status).await {
            Ok(Some(written)) if written.resource_version != *version => {
                self.memory.lock().entry(key.to_owned()).or_default().outdated_version = version.clone();
            }
            Err(error) if !error.is_conflict() => {
                self.recorder.warning(&reference(autoscaler), "FailedUpdateStatus", message(&error));
            }
            _ => {}
        }
    }

    async fn scale(
        &self,
        key: &str,
        autoscaler: &HorizontalPodAutoscaler,
        report: &mut Report,
    ) -> Result<SyncOutcome, String> {
        let regarding = reference(autoscaler);
        let spec = autoscaler.spec.clone();
        let namespace = autoscaler.metadata.namespace.as_deref().unwrap_or_default();
        let kube = self.ctx.client.kube();
        let (target, scale) = match Target::find(&kube, namespace, &spec.scale_target_ref).await {
            Ok(found) => found,
            Err(error) => {
                self.recorder.warning(&regarding, "FailedGetScale", error.to_string());
                let text =
                    format!("the HPA controller was unable to get the target's current scale: {error}");
                report.condition(ABLE, false, "FailedGetScale", &text);
                return Err(error.to_string());
            }
        };
        let text = "the HPA controller was able to get the target's current scale";
        report.condition(ABLE, true, "SucceededGetScale", text);
        let current = scale.spec.as_ref().and_then(|s| s.replicas).unwrap_or(0);
        let now = self.ctx.clock.now();
        self.memory.lock().entry(key.to_owned()).or_default().history.begin(current, now);

        let bounds = Bounds { current, min: spec.min_replicas.unwrap_or(1), max: spec.max_replicas };
        let mut metrics = None;
        let returns = returns_from_zero(report.holds(SCALED_TO_ZERO) == Some(true), &spec);
        let (desired, reason, incomplete) = if current == 0 && !returns {
            let text = "scaling is disabled since the replica count of the target is zero";
            report.condition(ACTIVE, false, "ScalingDisabled", text);
            (0, String::new(), None)
        } else if current > bounds.max {
            (bounds.max, "Current number of replicas above Spec.MaxReplicas".to_owned(), None)
        } else if current < bounds.min && current != 0 {
            (bounds.min, TOO_FEW.to_owned(), None)
        } else {
            let evaluation = self.evaluate(key, autoscaler, &scale, report, &regarding).await;
            let evaluation = match evaluation {
                Ok(Some(evaluation)) => evaluation,
                Ok(None) => return Ok(SyncOutcome::Deferred),
                Err((error, statuses)) => {
                    report.sizes(current, report.status.desired_replicas, statuses);
                    self.recorder.warning(&regarding, "FailedComputeMetricsReplicas", error.clone());
                    return Err(error);
                }
            };
            let Evaluation { replicas, metric, statuses, incomplete } = evaluation;
            metrics = Some(statuses);
            let reason = match replicas.cmp(&current) {
                std::cmp::Ordering::Greater => format!("{metric} above target"),
                std::cmp::Ordering::Less => "All metrics below target".to_owned(),
                std::cmp::Ordering::Equal => String::new(),
            };
            let window = signed(self.ctx.config.autoscaling.downscale_stabilization);
            let outcome = self.memory.lock().entry(key.to_owned()).or_default().history.normalize(
                replicas,
                bounds,
                spec.behavior.as_ref(),
                window,
                now,
            );
            tracing::debug!(
                current,
                metric,
                proposed = replicas,
                desired = outcome.replicas,
                min = bounds.min,
                max = bounds.max,
                stabilization = outcome.able_to_scale.0,
                limit = outcome.limit.0,
                "computed the replica count from the metrics"
            );

            report.condition(ABLE, true, outcome.able_to_scale.0, outcome.able_to_scale.1);
            report.condition(LIMITED, outcome.limited, outcome.limit.0, outcome.limit.1);
            // Metrics propose zero, but `minReplicas` has been raised since.
            let raised = current == 0 && reason.is_empty();
            (outcome.replicas, if raised { TOO_FEW.to_owned() } else { reason }, incomplete)
        };
        if desired != current {
            if let Err(error) = set(&target, &kube, scale, desired).await {
                let text = format!("New size: {desired}; reason: {reason}; error: {error}");
                self.recorder.warning(&regarding, "FailedRescale", text);
                let text = format!("the HPA controller was unable to update the target scale: {error}");
                report.condition(ABLE, false, "FailedUpdateScale", &text);
                report.sizes(current, report.status.desired_replicas, metrics);
                return Err(error);
            }
            let text = format!("the HPA controller was able to update the target scale to {desired}");
            report.condition(ABLE, true, "SucceededRescale", &text);
            report.action = monitor::action(desired, current);
            let text = format!("New size: {desired}; reason: {reason}");
            self.recorder.normal(&regarding, "SuccessfulRescale", text);
            tracing::info!(autoscaler = key, from = current, to = desired, reason, "scaled");
            let mut memory = self.memory.lock();
            let history = &mut memory.entry(key.to_owned()).or_default().history;
            history.scaled(current, desired, spec.behavior.as_ref(), now);
            report.status.last_scale_time = Some(report.now.clone());
            if self.ctx.config.feature_gates.is_on("HPAScaleToZero")
                || bounds.min == 0
                || report.holds(SCALED_TO_ZERO).is_some()
            {
                match desired == 0 && bounds.min == 0 && works_without_pods(&spec) {
                    true => report.condition(
                        SCALED_TO_ZERO,
                        true,
                        "ScaledToZero",
                        "the HPA controller scaled the workload to zero",
                    ),
                    false => report.condition(
                        SCALED_TO_ZERO,
                        false,
                        "NotScaledToZero",
                        "the HPA controller did not scale the workload to zero",
                    ),
                }
            }
        }
        report.sizes(current, desired, metrics);
        let name = autoscaler.metadata.name.as_deref().unwrap_or_default();
        self.monitor.wants(namespace, name, desired);
        incomplete.map_or(Ok(SyncOutcome::Done), |invalid| Err(invalid.to_string()))
    }

    /// The metrics' proposal, or `None` while waiting for a longer window. An error carries the metrics that were
    /// available.
    async fn evaluate(
        &self,
        key: &str,
        autoscaler: &HorizontalPodAutoscaler,
        scale: &Scale,
        report: &mut Report,
        regarding: &ObjectReference,
    ) -> Result<Option<Evaluation>, (String, Option<Vec<MetricStatus>>)> {
        let text = scale.status.as_ref().and_then(|s| s.selector.clone()).unwrap_or_default();
        let selector = self.selector(key, &text).map_err(|refusal| {
            let (event, reason, error, message) = refusal;
            self.recorder.warning(regarding, event, error.clone());
            report.condition(ACTIVE, false, reason, &message);
            (error, None)
        })?;
        let namespace = autoscaler.metadata.namespace.as_deref().unwrap_or_default();
        let pods: Vec<Pod> =
            self.pods.select(namespace, &selector).iter().filter_map(|pod| self.pods.decode(pod)).collect();
        let evaluator = evaluate::Evaluator {
            kube: self.ctx.client.kube(),
            settings: &self.ctx.config.autoscaling,
            autoscaler,
            namespace,
            selector: &text,
            pods: &pods,
            scale,
            now: self.ctx.clock.now(),
            momentary: AtomicBool::new(false),
            monitor: &self.monitor,
        };
        let (outcome, failures) = evaluator.all().await;
        let momentary = evaluator.momentary.into_inner();
        if self.memory.lock().entry(key.to_owned()).or_default().wait(momentary) {
            return Ok(None);
        }
        for failure in &failures {
            self.recorder.warning(regarding, failure.reason, failure.error.clone());
        }
        match outcome {
            Ok(evaluation) => {
                let text = format!(
                    "the HPA was able to successfully calculate a replica count from {}",
                    evaluation.metric
                );
                report.condition(ACTIVE, true, "ValidMetricFound", &text);
                Ok(Some(evaluation))
            }
            Err((error, statuses)) => {
                if let Some(first) = failures.first() {
                    let text = format!("the HPA was unable to compute the replica count: {}", first.error);
                    report.condition(ACTIVE, false, first.reason, &text);
                }
                Err((error.to_string(), Some(statuses)))
            }
        }
    }

    /// The scale's pod selector, unless other autoscalers select some of the same pods. The error holds the event
    /// reason, condition reason, error text and condition message.
    fn selector(
        &self,
        key: &str,
        text: &str,
    ) -> Result<LabelSelector, (&'static str, &'static str, String, String)> {
        if text.is_empty() {
            let message = "the HPA target's scale is missing a selector".to_owned();
            return Err(("SelectorRequired", "InvalidSelector", "selector is required".into(), message));
        }
        let selector = LabelSelector::parse(text).map_err(|e| {
            let error =
                format!("couldn't convert selector into a corresponding internal selector object: {e}");
            ("InvalidSelector", "InvalidSelector", error.clone(), error)
        })?;
        let (namespace, _) = key.split_once('/').unwrap_or_default();
        let ours = self.pods.select(namespace, &selector);
        let mut memory = self.memory.lock();
        memory.entry(key.to_owned()).or_default().selector = Some(selector.clone());
        let mut others: Vec<&str> = memory
            .iter()
            .filter(|(other, _)| other.split_once('/').is_some_and(|(ns, _)| ns == namespace))
            .filter(|(_, m)| {
                m.selector.as_ref().is_some_and(|s| ours.iter().any(|pod| s.matches(&pod.attributes)))
            })
            .map(|(other, _)| other.as_str())
            .collect();
        if others.len() > 1 {
            others.sort_unstable();
            let error =
                format!("pods by selector {text} are controlled by multiple HPAs: [{}]", others.join(" "));
            return Err(("AmbiguousSelector", "AmbiguousSelector", error.clone(), error));
        }
        Ok(selector)
    }
}

/// Updates the scale; after a conflict, retries on the latest version.
async fn set(target: &Target, kube: &kube::Client, mut scale: Scale, replicas: i32) -> Result<(), String> {
    let mut tries = 1;
    loop {
        scale.spec.get_or_insert_default().replicas = Some(replicas);
        match target.put(kube, &scale).await {
            Ok(()) => return Ok(()),
            Err(error) if error.is_conflict() && tries < UPDATE_TRIES => {
                tries += 1;
                scale = target.get(kube).await.map_err(|e| message(&e))?;
            }
            Err(error) => return Err(message(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_autoscaler_waits_once_for_a_longer_metrics_window() {
        let samples = |windows: &[i64]| -> replicas::Samples {
            let sample = |(pod, seconds): (usize, &i64)| {
                let window = SignedDuration::from_secs(*seconds);
                (pod.to_string(), replicas::Sample { value: 1, at: jiff::Timestamp::UNIX_EPOCH, window })
            };
            windows.iter().enumerate().map(sample).collect()
        };
        let mut memory = Memory::default();
        for (windows, want) in [
            (&[15, 15][..], false),
            (&[15, 1], true),
            // The source provides no longer window.
            (&[1, 1], false),
            (&[1, 1], false),
            (&[10, 15], false),
            (&[1, 15], true),
        ] {
            assert_eq!(memory.wait(metrics::momentary(&samples(windows))), want, "{windows:?}");
        }
    }

    #[test]
    fn a_workload_at_zero_is_scaled_only_where_an_autoscaler_took_it_there() {
        let spec = |min: i32, kind: &str| -> HorizontalPodAutoscalerSpec {
            let source =
                serde_json::json!({"name": "cpu", "metric": {"name": "m"}, "target": {"type": "Value"}});
            let metric = serde_json::json!({"type": kind, kind.to_lowercase(): source});
            apimachinery::object::typed(
                &serde_json::json!({"minReplicas": min, "maxReplicas": 3, "metrics": [metric],
                "scaleTargetRef": {"kind": "Deployment", "name": "d"}}),
            )
            .unwrap()
        };
        for (taken_away, min, metric, want) in [
            (true, 0, "External", true),
            (true, 0, "Resource", false),
            (true, 2, "Resource", true),
            (false, 0, "External", false),
            (false, 2, "External", false),
        ] {
            assert_eq!(
                returns_from_zero(taken_away, &spec(min, metric)),
                want,
                "{taken_away} {min} {metric}"
            );
        }
    }

    #[test]
    fn a_condition_keeps_its_time_until_its_status_changes() {
        let at = |second| Time(jiff::Timestamp::from_second(second).unwrap());
        let mut report =
            Report { status: HorizontalPodAutoscalerStatus::default(), now: at(1), action: "none" };
        report.condition(ABLE, true, "A", "a");
        report.now = at(2);
        report.condition(ABLE, true, "B", "b");
        let conditions = report.status.conditions.clone().unwrap();
        assert_eq!(conditions.len(), 1);
        assert_eq!(
            (conditions[0].reason.as_deref(), &conditions[0].last_transition_time),
            (Some("B"), &Some(at(1)))
        );
        report.condition(ABLE, false, "C", "c");
        assert_eq!(report.status.conditions.unwrap()[0].last_transition_time, Some(at(2)));
    }

    #[tokio::test]
    async fn the_status_names_its_generation_and_the_next_sync_waits_to_see_it() {
        let autoscaler = |generation: i64| {
            serde_json::json!({
                "metadata": {"namespace": "n", "name": "a", "generation": generation, "resourceVersion": generation.to_string()},
                "spec": {"maxReplicas": 1, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}})
        };
        let mut api =
            crate::support::fake_api::FakeApi::with(vec![("horizontalpodautoscalers", autoscaler(1))]).await;
        Arc::get_mut(&mut api.ctx.config).unwrap().autoscaling.sync_period = Duration::from_millis(1);
        tokio::spawn(run(api.ctx.clone()));

        for generation in [1, 2] {
            let mut request = api.request().await;
            while !request.line.starts_with("PUT") {
                request.fail(403, "Forbidden").await;
                request = api.request().await;
            }
            assert_eq!(request.body["status"]["observedGeneration"], generation);
            assert_eq!(request.body["status"]["conditions"][0].get("observedGeneration"), None);

            request.answer(200, &autoscaler(generation + 1)).await;
            // Many periods pass before the cache follows.
            tokio::time::sleep(Duration::from_millis(50)).await;
            api.apply("horizontalpodautoscalers", &autoscaler(generation + 1));
        }
    }
}
