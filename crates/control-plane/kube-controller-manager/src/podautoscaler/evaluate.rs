//! Evaluates an autoscaler's metrics: their values, proposed replica counts and statuses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use apimachinery::quantity::{Format, Quantity};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, HorizontalPodAutoscaler, MetricIdentifier,
    MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricStatus, PodsMetricStatus,
    ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pod_rules::Asks;
use pod_rules::resources::{is_sidecar, of_pods};
use tokio::time::Instant;

use super::monitor::{Monitor, action};
use super::replicas::{self, PodState, Proposal, Samples, Starting, Target, Tolerance};
use super::{metrics, signed, target};
use crate::AutoscalingSettings;
use crate::support::pods;

/// The reason for a failure caused by the autoscaler's spec.
const INVALID_TYPE: &str = "InvalidMetricSourceType";

/// The combined proposal of all metrics.
pub struct Evaluation {
    pub replicas: i32,
    /// The metric that proposes the most replicas.
    pub metric: String,
    pub statuses: Vec<MetricStatus>,
    /// The failure of an unavailable metric; the other metrics do not propose scaling down.
    pub incomplete: Option<InvalidMetrics>,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid metrics ({invalid} invalid out of {all}), first error is: {first}")]
pub struct InvalidMetrics {
    invalid: usize,
    all: usize,
    first: String,
}

/// A metric that could not be fetched.
pub struct Failure {
    /// The reason for both the event and the condition.
    pub reason: &'static str,
    pub error: String,
    /// The error as it is reported for all metrics together.
    whole: String,
}

pub struct Evaluator<'a> {
    pub kube: kube::Client,
    pub settings: &'a AutoscalingSettings,
    pub autoscaler: &'a HorizontalPodAutoscaler,
    pub namespace: &'a str,
    pub selector: &'a str,
    pub pods: &'a [Pod],
    pub scale: &'a Scale,
    pub now: Timestamp,
    /// Some pod's CPU sample covers too short a window.
    pub momentary: AtomicBool,
    pub monitor: &'a Monitor,
}

/// Replicas, the metric's display name, and its status.
type Found = (i32, String, MetricStatus);

impl Evaluator<'_> {
    /// The highest proposal of all metrics. If a metric is unavailable, the others may scale up but not down.
    pub async fn all(&self) -> (Result<Evaluation, (InvalidMetrics, Vec<MetricStatus>)>, Vec<Failure>) {
        let specs = self.autoscaler.spec.metrics.as_deref().unwrap_or_default();
        let (mut best, mut statuses, mut failures) = ((0, String::new()), Vec::new(), Vec::new());
        let current = self.scale.spec.as_ref().and_then(|s| s.replicas).unwrap_or(0);
        for spec in specs {
            let start = Instant::now();
            let found = self.one(spec).await;
            let (action, error) = match &found {
                Ok((replicas, ..)) => (action(*replicas, current), "none"),
                Err(failure) if failure.reason == INVALID_TYPE => ("none", "spec"),
                Err(_) => ("none", "internal"),
            };
            self.monitor.computed(action, error, &spec.type_, start.elapsed());
            match found {
                Ok((replicas, metric, status)) => {
                    if best.0 == 0 || replicas > best.0 {
                        best = (replicas, metric);
                    }
                    statuses.push(status);
                }
                Err(failure) => {
                    failures.push(failure);
                    statuses.push(MetricStatus::default());
                }
            }
        }
        let incomplete = failures.first().map(|first: &Failure| InvalidMetrics {
            invalid: failures.len(),
            all: specs.len(),
            first: first.whole.clone(),
        });
        let outcome = match incomplete {
            Some(error) if failures.len() >= specs.len() || best.0 < current => Err((error, statuses)),
            incomplete => Ok(Evaluation { replicas: best.0, metric: best.1, statuses, incomplete }),
        };
        (outcome, failures)
    }

    async fn one(&self, spec: &MetricSpec) -> Result<Found, Failure> {
        let failure = |reason, what: String| {
            move |error: String| Failure {
                reason,
                whole: format!("failed to get {what} value: {error}"),
                error,
            }
        };
        if let Some(source) = &spec.resource {
            let failed = failure("FailedGetResourceMetric", format!("{} resource metric", source.name));
            let (found, current) = self.resource(&source.name, None, &source.target).await.map_err(failed)?;
            let status = ResourceMetricStatus { name: source.name.clone(), current };
            let status =
                MetricStatus { type_: spec.type_.clone(), resource: Some(status), ..Default::default() };
            return Ok((found.0, found.1, status));
        }
        if let Some(source) = &spec.container_resource {
            let failed =
                failure("FailedGetContainerResourceMetric", format!("{} container metric", source.container));
            let container = Some(source.container.as_str());
            let (found, current) =
                self.resource(&source.name, container, &source.target).await.map_err(failed)?;
            let status = ContainerResourceMetricStatus {
                name: source.name.clone(),
                container: source.container.clone(),
                current,
            };
            let status = MetricStatus {
                type_: spec.type_.clone(),
                container_resource: Some(status),
                ..Default::default()
            };
            return Ok((found.0, found.1, status));
        }
        if let Some(source) = &spec.pods {
            let failed = failure("FailedGetPodsMetric", "pods metric".into());
            let (replicas, current) =
                self.pods_metric(&source.metric, &source.target).await.map_err(failed)?;
            let status = PodsMetricStatus { metric: source.metric.clone(), current };
            let status = MetricStatus { type_: spec.type_.clone(), pods: Some(status), ..Default::default() };
            return Ok((replicas, format!("pods metric {}", source.metric.name), status));
        }
        if let Some(source) = &spec.object {
            let failed = failure("FailedGetObjectMetric", "object metric".into());
            let (name, object) = (&source.metric.name, &source.described_object);
            let usage = async {
                let selector = metrics::text(source.metric.selector.as_ref());
                let resource = target::resource(&self.kube, object).await.map_err(|e| e.to_string())?;
                let resource = resource.to_string();
                metrics::object(&self.kube, self.namespace, &resource, &object.name, name, &selector)
                    .await
                    .map_err(|e| {
                        let (kind, namespace) = (&object.kind, self.namespace);
                        format!("unable to get metric {name}: {e} on {kind} {namespace}/{}", object.name)
                    })
            };
            let (replicas, current) = match usage.await {
                Ok(usage) => self.shared(usage, &source.target, source.target.type_ == "Value", "object"),
                Err(error) => Err(error),
            }
            .map_err(failed)?;
            let label = match current.value {
                Some(_) => format!("{} metric {name}", object.kind),
                None => format!("external metric {name}({})", shown(source.metric.selector.as_ref())),
            };
            let status = ObjectMetricStatus {
                described_object: object.clone(),
                metric: source.metric.clone(),
                current,
            };
            let status =
                MetricStatus { type_: spec.type_.clone(), object: Some(status), ..Default::default() };
            return Ok((replicas, label, status));
        }
        if let Some(source) = &spec.external {
            let name = &source.metric.name;
            let failed = failure("FailedGetExternalMetric", format!("{name} external metric"));
            let selector = metrics::text(source.metric.selector.as_ref());
            let by_value = source.target.average_value.is_none();
            let outcome = match metrics::external(&self.kube, self.namespace, name, &selector).await {
                Ok(usage) => self.shared(usage, &source.target, by_value, "external"),
                Err(e) => {
                    let shown = shown(source.metric.selector.as_ref());
                    Err(format!("unable to get external metric {}/{name}/{shown}: {e}", self.namespace))
                }
            };
            let (replicas, current) = outcome.map_err(failed)?;
            let label = format!("external metric {name}({})", shown(source.metric.selector.as_ref()));
            let status = ExternalMetricStatus { metric: source.metric.clone(), current };
            let status =
                MetricStatus { type_: spec.type_.clone(), external: Some(status), ..Default::default() };
            return Ok((replicas, label, status));
        }
        let error = format!("unknown metric source type {:?}", spec.type_);
        Err(Failure { reason: INVALID_TYPE, whole: error.clone(), error })
    }

    /// Evaluates a Resource or ContainerResource metric.
    async fn resource(
        &self,
        name: &str,
        container: Option<&str>,
        wanted: &MetricTarget,
    ) -> Result<((i32, String), MetricValueStatus), String> {
        let format = if name == "memory" { Format::BinarySi } else { Format::DecimalSi };
        let fetch_metrics = || async {
            let samples = metrics::resource(&self.kube, self.namespace, self.selector, name, container)
                .await
                .map_err(|e| format!("unable to get metrics for resource {name}: {e}"))?;
            if name == "cpu" && metrics::momentary(&samples) {
                self.momentary.store(true, Ordering::Relaxed);
            }
            Ok::<_, String>(samples)
        };
        if let Some(average) = &wanted.average_value {
            let found =
                fetch_metrics().await.and_then(|f| self.per_pod(f, Target::Average(milli(average)), name));
            let found = found.map_err(|e| format!("failed to get {name} usage: {e}"))?;
            let current = MetricValueStatus {
                average_value: Some(quantity(found.average, format)),
                ..Default::default()
            };
            return Ok(((found.replicas, format!("{name} resource")), current));
        }
        let percent = wanted.average_utilization.ok_or(
            "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set",
        )?;
        let target = || Target::Utilization { percent, requests: requests(self.pods, name, container) };
        let found = fetch_metrics().await.and_then(|f| self.per_pod(f, target(), name));
        let found = found.map_err(|e| format!("failed to get {name} utilization: {e}"))?;
        let of = if container.is_some() { "container resource" } else { "resource" };
        let current = MetricValueStatus {
            average_utilization: found.utilization,
            average_value: Some(quantity(found.average, format)),
            ..Default::default()
        };
        Ok(((found.replicas, format!("{name} {of} utilization (percentage of request)")), current))
    }

    async fn pods_metric(
        &self,
        metric: &MetricIdentifier,
        wanted: &MetricTarget,
    ) -> Result<(i32, MetricValueStatus), String> {
        let name = &metric.name;
        let selector = metrics::text(metric.selector.as_ref());
        let pod_samples = metrics::pods(&self.kube, self.namespace, self.selector, name, &selector)
            .await
            .map_err(|e| format!("unable to get metric {name}: {e}"))?;
        let target = wanted.average_value.as_ref().map_or(0, milli);
        let found = self.per_pod(pod_samples, Target::Average(target), "")?;
        let average = quantity(found.average, Format::DecimalSi);
        Ok((found.replicas, MetricValueStatus { average_value: Some(average), ..Default::default() }))
    }

    fn per_pod(&self, pod_samples: Samples, target: Target, resource: &str) -> Result<Proposal, String> {
        let pods: Vec<PodState> = self.pods.iter().map(state).collect();
        let starting = Starting {
            initialization: signed(self.settings.cpu_initialization_period),
            readiness_delay: signed(self.settings.initial_readiness_delay),
        };
        let current = self.scale.spec.as_ref().and_then(|s| s.replicas).unwrap_or(0);
        let starting = (resource == "cpu").then_some(starting);
        replicas::per_pod(&pods, pod_samples, &target, current, self.tolerance(), starting, self.now)
            .map_err(|e| e.to_string())
    }

    /// Evaluates a workload-wide metric against a Value or AverageValue target.
    fn shared(
        &self,
        usage: i64,
        wanted: &MetricTarget,
        by_value: bool,
        source: &str,
    ) -> Result<(i32, MetricValueStatus), String> {
        let value = |milli: i64| Some(quantity(milli, Format::DecimalSi));
        if let Some(target) = wanted.value.as_ref().filter(|_| by_value) {
            let ready =
                || (!self.pods.is_empty()).then(|| self.pods.iter().filter(|pod| is_ready(pod)).count());
            let current = self.scale.spec.as_ref().and_then(|s| s.replicas).unwrap_or(0);
            let replicas = replicas::for_total(usage, milli(target), current, ready, self.tolerance())
                .map_err(|e| e.to_string())?;
            return Ok((replicas, MetricValueStatus { value: value(usage), ..Default::default() }));
        }
        if let Some(target) = wanted.average_value.as_ref().filter(|_| !by_value) {
            let pods = self.scale.status.as_ref().map_or(0, |s| s.replicas);
            let (replicas, share) = replicas::for_shares(usage, milli(target), pods, self.tolerance());
            return Ok((replicas, MetricValueStatus { average_value: value(share), ..Default::default() }));
        }
        Err(format!(
            "invalid {source} metric source: neither a value target nor an average value target was set"
        ))
    }

    fn tolerance(&self) -> Tolerance {
        let behavior = self.autoscaler.spec.behavior.as_ref();
        let of = |text: Option<&Text>| {
            text.and_then(|t| Quantity::parse(&t.0).ok()).map_or(self.settings.tolerance, |q| q.as_f64())
        };
        Tolerance {
            down: of(behavior.and_then(|b| b.scale_down.as_ref()?.tolerance.as_ref())),
            up: of(behavior.and_then(|b| b.scale_up.as_ref()?.tolerance.as_ref())),
        }
    }
}

fn milli(text: &Text) -> i64 {
    Quantity::parse(&text.0).map_or(0, |q| q.milli_value())
}

fn quantity(milli: i64, format: Format) -> Text {
    Text(Quantity::from_milli(milli, format).to_string())
}

fn state(pod: &Pod) -> PodState {
    let status = pod.status.clone().unwrap_or_default();
    let ready = status.conditions.iter().flatten().find(|c| c.type_ == "Ready");
    PodState {
        name: pod.metadata.name.clone().unwrap_or_default(),
        phase: status.phase.unwrap_or_default(),
        deleting: pod.metadata.deletion_timestamp.is_some(),
        started: status.start_time.map(|t| t.0),
        ready: ready.map(|c| (c.status != "False", c.last_transition_time.as_ref().map(|t| t.0))),
    }
}

fn is_ready(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

/// The request of each pod (or of one of its containers), in milli-units.
fn requests(
    pods: &[Pod],
    name: &str,
    container: Option<&str>,
) -> Result<BTreeMap<String, i64>, replicas::Error> {
    pods.iter()
        .map(|pod| {
            let own = pod.metadata.name.clone().unwrap_or_default();
            let amount = request(pod, &own, name, container)?;
            Ok((own, amount))
        })
        .collect()
}

fn request(pod: &Pod, own: &str, name: &str, container: Option<&str>) -> Result<i64, replicas::Error> {
    let Some(spec) = &pod.spec else { return Ok(0) };
    let whole = spec.resources.as_ref().and_then(|r| r.requests.as_ref());
    if container.is_none() && whole.is_some_and(|w| w.keys().any(|name| of_pods(name))) {
        let amount = Asks::requests(pod).total().get(name);
        return match amount {
            0 => Err(replicas::Error::NoPodRequest { resource: name.into(), pod: own.into() }),
            amount if name == "cpu" => Ok(amount),
            amount => Ok(amount.saturating_mul(1000)),
        };
    }
    let sidecars = spec.init_containers.iter().flatten().filter(|c| is_sidecar(c));
    let mut wanted =
        spec.containers.iter().chain(sidecars).filter(|c| container.is_none_or(|n| n == c.name)).peekable();
    if let (Some(container), None) = (container, wanted.peek()) {
        return Err(replicas::Error::NoContainer { container: container.into(), pod: own.into() });
    }
    wanted
        .map(|c| {
            let requests = c.resources.as_ref().and_then(|r| r.requests.as_ref());
            requests.and_then(|r| r.get(name)).map(milli).ok_or_else(|| replicas::Error::NoRequest {
                resource: name.into(),
                container: c.name.clone(),
                pod: own.into(),
            })
        })
        .sum()
}

/// A selector as upstream prints it in names of metrics.
fn shown(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".into() };
    let labels: String = selector.match_labels.iter().flatten().map(|(k, v)| format!("{k}: {v},")).collect();
    let expressions: String = selector
        .match_expressions
        .iter()
        .flatten()
        .map(|e| {
            let values = e.values.as_deref().unwrap_or_default().join(" ");
            format!("LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},", e.key, e.operator)
        })
        .collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn computes_requests_per_pod_or_container() {
        let container = |name: &str, cpu: Option<&str>| json!({"name": name, "resources": {"requests": cpu.map(|c| json!({"cpu": c})).unwrap_or(json!({}))}});
        let pod = |spec| -> Pod {
            apimachinery::object::typed(&json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
        };
        let two = pod(json!({"containers": [container("a", Some("1")), container("b", Some("500m"))]}));
        let half = pod(json!({"containers": [container("a", Some("1")), container("b", None)]}));
        let whole = pod(
            json!({"containers": [container("a", None)], "resources": {"requests": {"cpu": "3", "memory": "1Ki"}}}),
        );
        for (pod, name, container, want) in [
            (&two, "cpu", None, Ok(1500)),
            (&two, "cpu", Some("b"), Ok(500)),
            (&two, "cpu", Some("c"), Err("container c not found in Pod p")),
            (&half, "cpu", None, Err("missing request for cpu in container b of Pod p")),
            (&half, "cpu", Some("a"), Ok(1000)),
            (&whole, "cpu", None, Ok(3000)),
            (&whole, "memory", None, Ok(1_024_000)),
        ] {
            assert_eq!(
                request(pod, "p", name, container).map_err(|e| e.to_string()),
                want.map_err(str::to_owned)
            );
        }
    }

    #[test]
    fn averages_are_written_as_upstream_writes_them() {
        assert_eq!(quantity(1500, Format::DecimalSi).0, "1500m");
        assert_eq!(quantity(20_971_520_000, Format::BinarySi).0, "20Mi");
    }

    #[test]
    fn cpu_usage_counts_unless_the_pod_is_known_to_be_unready() {
        let (start, now) = ("2026-01-01T00:00:00Z", "2026-01-01T01:00:00Z".parse::<Timestamp>().unwrap());
        let window = jiff::SignedDuration::from_secs(30);
        let starting = Some(Starting { initialization: window, readiness_delay: window });
        let tolerance = Tolerance { down: 0.1, up: 0.1 };
        for (status, want) in [("True", Some(3)), ("Unknown", Some(3)), ("False", None)] {
            let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": start});
            let pod = json!({"metadata": {"name": "p"},
                "status": {"phase": "Running", "startTime": start, "conditions": [ready]}});
            let pods = [state(&apimachinery::object::typed(&pod).unwrap())];
            let samples = Samples::from([("p".to_owned(), replicas::Sample { value: 300, at: now, window })]);
            let found = replicas::per_pod(&pods, samples, &Target::Average(100), 1, tolerance, starting, now);
            assert_eq!(found.ok().map(|found| found.replicas), want, "{status}");
        }
    }
}
