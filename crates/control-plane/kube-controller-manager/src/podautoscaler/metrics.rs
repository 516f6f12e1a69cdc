//! Clients for metrics.k8s.io, custom.metrics.k8s.io and external.metrics.k8s.io.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use client::path::segment;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::replicas::{Sample, Samples};
use crate::support::errors::message;

/// CPU usage over a shorter window may be a burst. metrics-server reports no shorter windows either.
const SHORTEST_WINDOW: SignedDuration = SignedDuration::from_secs(10);
/// The default window of a custom metric.
const WINDOW_SECONDS: i64 = 60;

/// `api` is `resource`, `custom` or `external`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("unable to fetch metrics from {api} metrics API: {cause}")]
    Fetch { api: &'static str, cause: FetchError },
    #[error("no metrics returned from {api} metrics API")]
    Empty { api: &'static str },
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("{}", message(.0))]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("no custom metrics API ({}) registered", CUSTOM)]
    NoCustomApi,
    #[error("the custom metrics API server returned {0} results when we asked for exactly one")]
    NotOne(usize),
}

#[derive(Deserialize)]
struct List<T> {
    #[serde(default = "Vec::new")]
    items: Vec<T>,
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Name,
    timestamp: Timestamp,
    #[serde(default)]
    window: String,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Name {
    name: String,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    #[serde(default)]
    usage: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    #[serde(default)]
    described_object: Name,
    /// Null if the adapter leaves it unset. Only the timestamps of CPU usage affect scaling.
    timestamp: Option<Timestamp>,
    #[serde(default)]
    window_seconds: Option<i64>,
    #[serde(deserialize_with = "string_or_number")]
    value: String,
}

#[derive(Deserialize)]
struct ExternalValue {
    #[serde(deserialize_with = "string_or_number")]
    value: String,
}

fn string_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => Ok(text),
        Value::Number(number) => Ok(number.to_string()),
        other => Err(D::Error::custom(format!("{other} is not a quantity"))),
    }
}

fn milli(text: &str) -> i64 {
    Quantity::parse(text).map_or(0, |q| q.milli_value())
}

async fn get<T: DeserializeOwned>(
    kube: &kube::Client,
    path: &str,
    query: &[(&str, &str)],
) -> Result<T, FetchError> {
    let mut uri = path.to_owned();
    for (i, (key, value)) in query.iter().filter(|(_, value)| !value.is_empty()).enumerate() {
        uri += if i == 0 { "?" } else { "&" };
        uri += &format!("{key}={}", client::path::query_value(value));
    }
    let request = http::Request::get(uri).body(Vec::new())?;
    Ok(kube.request(request).await?)
}

/// The use of a resource by each pod, or by one container of each.
pub async fn resource(
    kube: &kube::Client,
    namespace: &str,
    selector: &str,
    name: &str,
    container: Option<&str>,
) -> Result<Samples, Error> {
    let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods");
    let list: List<PodMetrics> = get(kube, &path, &[("labelSelector", selector)])
        .await
        .map_err(|cause| Error::Fetch { api: "resource", cause })?;
    if list.items.is_empty() {
        return Err(Error::Empty { api: "resource" });
    }
    Ok(list.items.iter().filter_map(|pod| sample(pod, name, container)).collect())
}

/// Whether any sample's window is too short to scale on.
pub fn momentary(samples: &Samples) -> bool {
    samples.values().any(|sample| sample.window < SHORTEST_WINDOW)
}

/// A pod counts where all its containers have metrics.
fn sample(pod: &PodMetrics, name: &str, container: Option<&str>) -> Option<(String, Sample)> {
    let used = |c: &ContainerMetrics| c.usage.get(name).map(|text| milli(text));
    let value = match container {
        Some(container) => used(pod.containers.iter().find(|c| c.name == container)?)?,
        None if pod.containers.is_empty() => return None,
        None => pod.containers.iter().map(used).sum::<Option<i64>>()?,
    };
    let window = apimachinery::duration::parse(&pod.window).unwrap_or_default();
    let window = SignedDuration::try_from(window).unwrap_or_default();
    Some((pod.metadata.name.clone(), Sample { value, at: pod.timestamp, window }))
}

const CUSTOM: &str = "custom.metrics.k8s.io";

#[derive(Deserialize)]
struct Group {
    #[serde(default)]
    versions: Vec<GroupVersion>,
}

#[derive(Deserialize)]
struct GroupVersion {
    version: String,
}

async fn custom_root(kube: &kube::Client) -> Result<String, FetchError> {
    let group: Group =
        get(kube, &format!("/apis/{CUSTOM}"), &[]).await.map_err(|_| FetchError::NoCustomApi)?;
    let newest = group.versions.iter().map(|v| v.version.as_str()).find(|v| *v == "v1beta2");
    Ok(format!("/apis/{CUSTOM}/{}", newest.unwrap_or("v1beta1")))
}

/// The value of a metric for each pod.
pub async fn pods(
    kube: &kube::Client,
    namespace: &str,
    selector: &str,
    metric: &str,
    metric_selector: &str,
) -> Result<Samples, Error> {
    let list: Result<List<MetricValue>, FetchError> = async {
        let path = format!("{}/namespaces/{namespace}/pods/*/{}", custom_root(kube).await?, segment(metric)?);
        get(kube, &path, &[("labelSelector", selector), ("metricLabelSelector", metric_selector)]).await
    }
    .await;
    let list = list.map_err(|cause| Error::Fetch { api: "custom", cause })?;
    if list.items.is_empty() {
        return Err(Error::Empty { api: "custom" });
    }
    let sample = |m: &MetricValue| {
        let window = SignedDuration::from_secs(m.window_seconds.unwrap_or(WINDOW_SECONDS));
        let at = m.timestamp.unwrap_or_default();
        (m.described_object.name.clone(), Sample { value: milli(&m.value), at, window })
    };
    Ok(list.items.iter().map(sample).collect())
}

/// The value of a metric of one object; `resource` is its plural, with its group if it has one.
pub async fn object(
    kube: &kube::Client,
    namespace: &str,
    resource: &str,
    name: &str,
    metric: &str,
    metric_selector: &str,
) -> Result<i64, Error> {
    let found: Result<List<MetricValue>, FetchError> = async {
        let root = custom_root(kube).await?;
        let metric = segment(metric)?;
        // Metrics of a namespace itself have a different path from those of objects in it.
        let path = match resource {
            "namespaces" => format!("{root}/namespaces/{namespace}/metrics/{metric}"),
            _ => format!("{root}/namespaces/{namespace}/{resource}/{}/{metric}", segment(name)?),
        };
        get(kube, &path, &[("metricLabelSelector", metric_selector)]).await
    }
    .await;
    let found = found.map_err(|cause| Error::Fetch { api: "custom", cause })?;
    match found.items.as_slice() {
        [one] => Ok(milli(&one.value)),
        many => Err(Error::Fetch { api: "custom", cause: FetchError::NotOne(many.len()) }),
    }
}

/// The sum of all values of a metric that comes from outside the cluster.
pub async fn external(
    kube: &kube::Client,
    namespace: &str,
    metric: &str,
    selector: &str,
) -> Result<i64, Error> {
    let metric = segment(metric).map_err(|e| Error::Fetch { api: "external", cause: e.into() })?;
    let path = format!("/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{metric}");
    let list: List<ExternalValue> = get(kube, &path, &[("labelSelector", selector)])
        .await
        .map_err(|cause| Error::Fetch { api: "external", cause })?;
    if list.items.is_empty() {
        return Err(Error::Empty { api: "external" });
    }
    Ok(list.items.iter().fold(0, |sum: i64, item| sum.saturating_add(milli(&item.value))))
}

/// A selector as a string; a missing one selects everything.
pub fn text(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return String::new() };
    let equal = selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}={value}"));
    let expressions = selector.match_expressions.iter().flatten().map(|e| {
        let (key, values) = (&e.key, e.values.as_deref().unwrap_or_default().join(","));
        match e.operator.as_str() {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "DoesNotExist" => format!("!{key}"),
            _ => key.clone(),
        }
    });
    equal.chain(expressions).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_counts_only_with_metrics_for_all_containers() {
        let pod: PodMetrics = apimachinery::object::typed(&json!({
            "metadata": {"name": "p"}, "timestamp": "2026-01-01T00:00:00Z", "window": "15.5s", "containers": [
                {"name": "a", "usage": {"cpu": "250m", "memory": "1Ki"}}, {"name": "b", "usage": {"cpu": "1500000n"}}]}))
        .unwrap();
        let value = |name: &str, container| sample(&pod, name, container).map(|(_, s)| s.value);
        assert_eq!(value("cpu", None), Some(252));
        assert_eq!(value("memory", None), None);
        assert_eq!(value("memory", Some("a")), Some(1_024_000));
        assert_eq!(value("cpu", Some("c")), None);
        assert_eq!(sample(&pod, "cpu", None).unwrap().1.window, SignedDuration::from_millis(15_500));
    }

    #[test]
    fn selectors_and_names_are_encoded_for_urls() {
        let selector: LabelSelector = apimachinery::object::typed(&json!({"matchLabels": {"a": "b"}, "matchExpressions": [
            {"key": "c", "operator": "NotIn", "values": ["d", "e"]}, {"key": "f", "operator": "DoesNotExist"}]}))
        .unwrap();
        assert_eq!(text(Some(&selector)), "a=b,c notin (d,e),!f");
        assert_eq!(client::path::query_value("a=b, c/é"), "a%3Db%2C%20c%2F%C3%A9");
    }

    #[test]
    fn adapters_may_omit_timestamps_and_write_values_as_numbers() {
        for (item, want) in [
            (json!({"timestamp": null, "value": "1500m"}), 1500),
            (json!({"value": 2}), 2000),
            (json!({"timestamp": "2026-01-01T00:00:00Z", "value": 0.25}), 250),
        ] {
            let custom: MetricValue = apimachinery::object::typed(&item).unwrap();
            let external: ExternalValue = apimachinery::object::typed(&item).unwrap();
            assert_eq!((milli(&custom.value), milli(&external.value)), (want, want));
        }
    }
}
