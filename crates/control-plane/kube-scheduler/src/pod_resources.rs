//! `/metrics/resources`: what every pod requests, and its limits.

use k8s_openapi::api::core::v1::Pod;
use metrics::FamilyWriter;
use pod_rules::{Asks, Resources};

const REQUEST: &str = "kube_pod_resource_request";
const LIMIT: &str = "kube_pod_resource_limit";

/// Renders the Prometheus text format. Terminated pods request nothing.
pub fn render(pods: &[Pod]) -> String {
    let holding = |pod: &&Pod| {
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
        !matches!(phase, Some("Succeeded" | "Failed"))
    };
    let mut out = String::new();
    for (name, amounts, help) in [
        (REQUEST, requests as fn(&Pod) -> Resources, "Resources that pods request"),
        (LIMIT, limits, "Limits of pods' resources"),
    ] {
        let mut family = FamilyWriter::new(
            &mut out,
            name,
            "gauge",
            &format!("[STABLE] {help}, in the unit of the resource."),
        );
        for pod in pods.iter().filter(holding) {
            write_pod(&mut family, pod, &amounts(pod));
        }
    }
    out
}

fn requests(pod: &Pod) -> Resources {
    Asks::requests(pod).total()
}

/// Overhead is added only to limits that are set.
fn limits(pod: &Pod) -> Resources {
    let mut asks = Asks::of(pod, |resources| resources.limits.as_ref());
    let overhead = std::mem::take(&mut asks.overhead);
    let mut limits = asks.total();
    let more = |limit: &mut i64, overhead: i64| *limit += if *limit > 0 { overhead } else { 0 };
    more(&mut limits.milli_cpu, overhead.milli_cpu);
    more(&mut limits.memory, overhead.memory);
    more(&mut limits.ephemeral_storage, overhead.ephemeral_storage);
    limits
}

fn write_pod(family: &mut FamilyWriter<'_>, pod: &Pod, amounts: &Resources) {
    let text = |text: Option<&String>| text.cloned().unwrap_or_default();
    let spec = pod.spec.as_ref();
    let labels = [
        ("namespace", text(pod.metadata.namespace.as_ref())),
        ("pod", text(pod.metadata.name.as_ref())),
        ("node", text(spec.and_then(|s| s.node_name.as_ref()))),
        ("scheduler", text(spec.and_then(|s| s.scheduler_name.as_ref()))),
        ("priority", spec.and_then(|s| s.priority).map(|p| p.to_string()).unwrap_or_default()),
    ];
    let labels = labels.each_ref().map(|(label, value)| (*label, value.as_str()));
    let own = [
        ("cpu", "cores", amounts.milli_cpu as f64 / 1000.0),
        ("memory", "bytes", amounts.memory as f64),
        ("ephemeral-storage", "bytes", amounts.ephemeral_storage as f64),
    ];
    let extended = amounts.extended.iter().map(|(name, amount)| (&**name, unit(name), *amount as f64));
    for (resource, unit, amount) in own.into_iter().chain(extended).filter(|(.., amount)| *amount != 0.0) {
        family.sample(&[&labels[..], &[("resource", resource), ("unit", unit)]].concat(), amount);
    }
}

fn unit(resource: &str) -> &'static str {
    match resource {
        "storage" => "bytes",
        _ if resource.starts_with("hugepages-") => "bytes",
        _ if resource.starts_with("attachable-volumes-") => "integer",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_and_limits_are_exported_by_pod() {
        let pod = |phase: &str| {
            apimachinery::object::typed(&json!({
                "metadata": {"namespace": "n", "name": "a"},
                "spec": {"nodeName": "node", "schedulerName": "s", "priority": 5, "overhead": {"cpu": "50m", "memory": "1Mi"},
                    "containers": [
                        {"name": "c", "resources": {"requests": {"cpu": "250m", "hugepages-2Mi": "4Mi", "a.b/gpu": "2"},
                            "limits": {"cpu": "1"}}},
                        {"name": "d", "resources": {"limits": {"cpu": "1"}}}]},
                "status": {"phase": phase}
            }))
            .unwrap()
        };
        let text = render(&[pod("Running"), pod("Succeeded")]);
        let labels = "namespace=\"n\",pod=\"a\",node=\"node\",scheduler=\"s\",priority=\"5\"";
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            lines,
            [
                format!("{REQUEST}{{{labels},resource=\"cpu\",unit=\"cores\"}} 1.3"),
                format!("{REQUEST}{{{labels},resource=\"memory\",unit=\"bytes\"}} 1048576"),
                format!("{REQUEST}{{{labels},resource=\"a.b/gpu\",unit=\"\"}} 2"),
                format!("{REQUEST}{{{labels},resource=\"hugepages-2Mi\",unit=\"bytes\"}} 4194304"),
                format!("{LIMIT}{{{labels},resource=\"cpu\",unit=\"cores\"}} 2.05"),
            ]
        );
    }
}
