//! The table of a project's containers and their addresses.

use anyhow::Result;
use k8s_openapi::api::core::v1::{self, Pod};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use super::project::Namespace;
use super::state::{self, container_status, has_ended, is_running, is_stopped};
use crate::object::{Meta, host_ports, image_in, main_container, service_of};

#[derive(PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct Container {
    pub service: String,
    pub pod: Option<String>,
    pub state: Phase,
    #[serde(skip)]
    pub is_one_off: bool,
    status: String,
    addresses: Vec<String>,
    #[serde(skip)]
    image: String,
    #[serde(skip)]
    health: &'static str,
    /// Unknown without a pod.
    #[serde(skip)]
    exit_code: Option<i32>,
}

impl Container {
    /// A line of `ps --format json`.
    pub fn as_in_compose(&self, project: &str) -> Value {
        let name = self.pod.as_ref().unwrap_or(&self.service);
        json!({"ID": name, "Name": name, "Names": name, "Project": project, "Service": self.service,
            "Image": self.image, "State": self.state, "Status": self.status, "Health": self.health,
            "ExitCode": self.exit_code, "Ports": self.addresses.join(", ")})
    }
}

fn health(pod: &Pod) -> &'static str {
    let has_check = main_container(&pod.spec).is_some_and(|container| container.readiness_probe.is_some());
    match container_status(pod).filter(|_| has_check && is_running(pod)) {
        Some(status) if status.ready => "healthy",
        Some(_) => "unhealthy",
        None => "",
    }
}

fn exit_code(pod: &Pod) -> Option<i32> {
    if is_running(pod) { Some(0) } else { Some(state::last_exit(container_status(pod)?)?.exit_code) }
}

/// A container's state, in Docker's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    Created,
    Exited,
    Removing,
    Restarting,
    Running,
}

fn phase(pod: &Pod) -> Phase {
    if has_ended(pod) {
        Phase::Exited
    } else if pod.is_being_deleted() {
        Phase::Removing
    } else if is_running(pod) {
        Phase::Running
    } else if exit_code(pod).is_some() {
        Phase::Restarting
    } else {
        Phase::Created
    }
}

pub async fn list(namespace: &Namespace) -> Result<Vec<Container>> {
    let pods = namespace.pods().await?;
    let ingresses = namespace.own().await?;
    let services = namespace.own().await?;

    let mut containers = Vec::new();
    for workload in namespace.workloads().await? {
        let service = service_of(&workload);
        let own: Vec<&Pod> = pods.iter().filter(|pod| pod.member() == workload.name()).collect();
        if own.is_empty() {
            containers.push(Container {
                service: service.into(),
                pod: None,
                is_one_off: workload.is_one_off(),
                state: if state::is_idle(&workload) { Phase::Exited } else { Phase::Created },
                status: if is_stopped(&workload) { "stopped" } else { "no pod" }.into(),
                addresses: Vec::new(),
                image: image_in(&workload.template.spec).into(),
                health: "",
                exit_code: None,
            });
        }
        containers.extend(own.iter().map(|pod| Container {
            service: service.into(),
            pod: Some(pod.name().into()),
            is_one_off: workload.is_one_off(),
            state: phase(pod),
            status: status(pod),
            addresses: addresses(pod, &ingresses, &services),
            image: image_in(&pod.spec).into(),
            health: health(pod),
            exit_code: exit_code(pod),
        }));
    }

    containers.sort();
    Ok(containers)
}

pub fn table(containers: &[Container]) -> String {
    let mut rows = vec![["SERVICE", "POD", "STATUS", "ADDRESSES"].map(String::from)];
    for Container { service, pod, status, addresses, .. } in containers {
        rows.push([
            service.clone(),
            pod.as_deref().unwrap_or("-").into(),
            status.clone(),
            addresses.join(", "),
        ]);
    }
    terminal::table(rows)
}

fn status(pod: &Pod) -> String {
    match (state::exit(pod), health(pod)) {
        (Some(exit), _) => format!("exited ({})", exit.exit_code),
        _ if pod.is_being_deleted() => "stopping".into(),
        (None, "") if is_running(pod) => "running".into(),
        (None, "") => container_status(pod).and_then(state::waiting_reason).unwrap_or("pending").into(),
        (None, health) => format!("running ({health})"),
    }
}

/// The ports that a pod publishes: the node's address with its port, the container's port, and the protocol.
pub fn published(pod: &Pod, services: &[v1::Service]) -> Vec<(String, i32, String)> {
    let of_node = pod.status.as_ref().and_then(|status| status.host_ip.as_ref());
    let entry = |ip: Option<&String>, outer: Option<i32>, inner: i32, protocol: &Option<String>| {
        let ip = ip.or(of_node).map_or("", String::as_str);
        let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
        Some((format!("{host}:{}", outer?), inner, protocol.as_ref()?.to_lowercase()))
    };

    let own = services.iter().filter(|service| service.member() == pod.member());
    let node_ports = own.filter_map(|service| service.spec.as_ref()?.ports.as_ref()).flatten();
    host_ports(&pod.spec)
        .filter_map(|port| entry(port.host_ip.as_ref(), port.host_port, port.container_port, &port.protocol))
        .chain(node_ports.filter_map(|port| entry(None, port.node_port, port.port, &port.protocol)))
        .collect()
}

fn addresses(pod: &Pod, ingresses: &[Ingress], services: &[v1::Service]) -> Vec<String> {
    let mut addresses = Vec::new();
    for spec in ingresses.iter().filter(|ingress| ingress.member() == pod.member()).flat_map(|own| &own.spec)
    {
        let scheme = if spec.tls.is_some() { "https" } else { "http" };
        for rule in spec.rules.iter().flatten() {
            let host = rule.host.as_deref().unwrap_or_default();
            let paths = rule.http.iter().flat_map(|http| &http.paths).flat_map(|path| &path.path);
            addresses.extend(paths.map(|path| format!("{scheme}://{host}{path}")));
        }
    }

    let ports = published(pod, services).into_iter();
    addresses.extend(ports.map(|(address, port, protocol)| format!("{address}->{port}/{protocol}")));
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::SERVICE_LABEL;
    use crate::testing::typed;

    #[test]
    fn health_and_exit_code_are_those_of_the_latest_run() {
        for (state, ready, expected) in [
            (json!({"running": {}}), true, ("healthy", Some(0))),
            (json!({"running": {}}), false, ("unhealthy", Some(0))),
            (json!({"terminated": {"exitCode": 3}}), false, ("", Some(3))),
            (json!({"waiting": {}}), false, ("", Some(1))),
        ] {
            let status = json!({"name": "db", "state": state, "ready": ready, "lastState": {"terminated": {"exitCode": 1}}});
            let pod = json!({"metadata": {"labels": {SERVICE_LABEL: "db"}},
                "spec": {"containers": [{"readinessProbe": {}}]}, "status": {"containerStatuses": [status]}});
            let pod = typed(pod);
            assert_eq!((health(&pod), exit_code(&pod)), expected);
        }
    }
}
