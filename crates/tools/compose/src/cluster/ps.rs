//! The table of a project's containers and their addresses.

use anyhow::Result;
use api::value::Read;
use serde_json::Value;

use super::namespace::{Namespace, WORKLOADS};
use super::preflight::host_ports;
use super::state::container_status;
use crate::names::{SERVICE_LABEL, annotation, label, name_of};

pub async fn table(namespace: &Namespace) -> Result<String> {
    let pods = namespace.pods(&[]).await?;
    let routes = namespace.list(&["Ingress", "Service"]).await?;
    let mut rows = vec![["SERVICE", "POD", "STATUS", "ADDRESSES"].map(String::from)];
    for workload in namespace.list(&WORKLOADS).await? {
        let service = annotation(workload.at("spec.template"), SERVICE_LABEL);
        let own: Vec<&Value> =
            pods.iter().filter(|pod| label(pod, SERVICE_LABEL) == name_of(&workload)).collect();
        if own.is_empty() {
            rows.push([service, "-", "no pod", ""].map(String::from));
        }
        rows.extend(
            own.iter().map(|pod| [service.into(), name_of(pod).into(), status(pod), addresses(pod, &routes)]),
        );
    }
    rows[1..].sort();

    let [a, b, c] = [0, 1, 2].map(|column| rows.iter().map(|row| row[column].len() + 3).max().unwrap_or(0));
    let lines = rows.iter().map(|[service, pod, status, addresses]| {
        format!("{service:a$}{pod:b$}{status:c$}{addresses}").trim_end().to_owned()
    });
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

fn status(pod: &Value) -> String {
    let container = container_status(pod);
    if let Some(code) = container.maybe_int("state.terminated.exitCode") {
        return format!("exited ({code})");
    }

    let status = match (container.has("state.running"), pod["spec"]["containers"][0].has("readinessProbe")) {
        _ if pod.has("metadata.deletionTimestamp") => "stopping",
        (true, false) => "running",
        (true, true) if container.flag("ready") => "running (healthy)",
        (true, true) => "running (unhealthy)",
        (false, _) => container.at("state.waiting.reason").as_str().unwrap_or("pending"),
    };
    status.to_owned()
}

fn addresses(pod: &Value, routes: &[Value]) -> String {
    let mapping = |port: &Value, outer: &str, inner: &str| {
        let ip = port["hostIP"].as_str().unwrap_or(pod.text("status.hostIP"));
        let ip = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
        format!("{ip}:{}->{}/{}", port[outer], port[inner], port.text("protocol").to_lowercase())
    };

    let mut addresses = Vec::new();
    for route in routes.iter().filter(|route| label(route, SERVICE_LABEL) == label(pod, SERVICE_LABEL)) {
        addresses
            .extend(route.list("spec.rules").iter().map(|rule| format!("https://{}/", rule.text("host"))));
        let node_ports = route.list("spec.ports").iter().filter(|port| port.has("nodePort"));
        addresses.extend(node_ports.map(|port| mapping(port, "nodePort", "port")));
    }
    addresses.extend(host_ports(pod).map(|port| mapping(port, "hostPort", "containerPort")));
    addresses.join(", ")
}
