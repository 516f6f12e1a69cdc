//! Finds what would stop `up` halfway, or take something from another application.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Result, ensure};
use application::Workload;
use client::Selection;
use client::pod_admission::{PodRefusal, try_workload};
use k8s_openapi::api::core::v1::{self, ContainerPort, Pod};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::json;

use super::changes::{self, find_live};
use super::project::Namespace;
use super::state::has_ended;
use crate::listeners::{self, Holder};
use crate::model::{Facts, Plan};
use crate::names::object_name;
use crate::object::{Meta, Object, host_ports, of_kind, revision};

pub async fn check(namespace: &Namespace, plan: &Plan, facts: &Facts) -> Result<()> {
    // The server checks objects only in a namespace that exists.
    let exists = namespace.record().await?.is_some();
    let stand_in = if exists { &namespace.name } else { "default" };
    let api = &namespace.api;

    let mut problems = super::sharing::problems(plan, facts)?;
    for unit in &plan.units {
        if let Some(live) = facts.workloads.iter().find(|live| live.object == unit.workload.object) {
            problems.extend(super::sharing::lost_volume(live, &unit.workload, &facts.volumes));
            if revision(live) == revision(&unit.workload) {
                continue;
            }
        }
        // Other refusals can end during `up`: the old pod frees its quota, for example.
        if exists
            && let Err(PodRefusal::PodSecurity(why)) =
                try_workload(api, &namespace.name, &json!(unit.manifest)).await
        {
            problems.push(format!(
                "service {}: {why}. Change the service, or the label pod-security.kubernetes.io/enforce of the \
                 namespace {}",
                unit.service, namespace.name
            ));
        }
    }
    for object in plan.objects() {
        let live = find_live::<Object>(api, object).await?;
        let owner = match object.member() {
            "" => format!("volume {}", object.name()),
            service => format!("service {service}"),
        };
        // A claim that the user made is used as it is.
        let is_claim = object.kind == "PersistentVolumeClaim";
        if !is_claim && live.as_ref().is_some_and(|live| !namespace.owns(live)) {
            problems.push(format!("{owner}: {} exists, and is not the project's", object.id()));
        } else if is_claim && live.as_ref().is_some_and(Meta::is_being_deleted) {
            problems.push(format!(
                "{owner}: it is being deleted, and goes with its last pod. Save its files, then run down"
            ));
        } else if !(is_claim && live.is_some())
            && let Err(error) = changes::dry_run(api, stand_in, object).await
        {
            problems.push(format!("{owner}: {error:#}"));
        }
    }

    let mut ingresses = api.list_objects::<Ingress>(&Selection::all()).await?;
    ingresses.retain(|ingress| !namespace.owns(ingress));
    let planned = of_kind::<Ingress>(&plan.network)?;
    for host in BTreeSet::from_iter(planned.iter().flat_map(hosts)) {
        let other = ingresses.iter().find(|other| hosts(other).any(|taken| taken == host));
        problems.extend(other.map(|other| format!("--host: {} has {host}", place(other))));
    }
    problems.extend(port_conflicts(namespace, plan, facts, ingresses.first()).await?);

    ensure!(problems.is_empty(), "nothing was changed:\n  {}", problems.join("\n  "));
    Ok(())
}

/// Fails if files with these `services` would remove one of the `workloads`, which came from the other files at
/// `origin`. A command that `removes` nothing fails only if the files share no service.
///
/// Unrelated files get one project name if they are in the same directory, or in directories of the same name.
pub fn check_same_application(
    workloads: &[Workload],
    services: &[String],
    origin: &str,
    removes: bool,
) -> Result<()> {
    let mut orphans: Vec<&str> = workloads.iter().map(Meta::name).collect();
    orphans.retain(|name| services.iter().all(|service| object_name(service) != *name));

    let keeps_any = orphans.len() < workloads.len();
    ensure!(
        orphans.is_empty() || origin.is_empty() || keeps_any && !removes,
        "nothing was changed: a project of this name runs {} from {origin}. \
         Name all of its files with -f, choose another name with -p, or replace it with --remove-orphans",
        orphans.join(", ")
    );
    Ok(())
}

fn hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten()).filter_map(|rule| rule.host.as_deref())
}

fn place(object: &impl Meta) -> String {
    format!("{} in namespace {}", object.id(), object.namespace())
}

/// A port on all of the node's addresses.
fn on_node(number: i32, protocol: Option<String>) -> ContainerPort {
    ContainerPort { host_port: Some(number), protocol, ..ContainerPort::default() }
}

fn overlap(a: &ContainerPort, b: &ContainerPort) -> bool {
    a.host_port == b.host_port
        && a.protocol == b.protocol
        && (a.host_ip == b.host_ip || a.host_ip.is_none() || b.host_ip.is_none())
}

/// A host port is a rule in the firewall, which would silently take the traffic of whatever has that port.
async fn port_conflicts(
    namespace: &Namespace,
    plan: &Plan,
    facts: &Facts,
    ingress: Option<&Ingress>,
) -> Result<Vec<String>> {
    let api = &namespace.api;
    let node = facts.settings.node.as_deref().unwrap_or_default();
    let mut taken: Vec<(ContainerPort, String)> = Vec::new();
    for pod in api.list_objects::<Pod>(&Selection::all().with_fields(format!("spec.nodeName={node}"))).await?
    {
        if !has_ended(&pod) && !namespace.owns(&pod) {
            taken.extend(host_ports(&pod.spec).map(|port| (port.clone(), place(&pod))));
        }
    }

    let web_ports = [80, 443].map(|number| on_node(number, Some("TCP".into())));
    let is_web = |port: &ContainerPort| web_ports.iter().any(|web| overlap(web, port));
    let mut problems = Vec::new();
    let has_sites = plan.network.iter().any(|object| object.kind == "Ingress");
    if has_sites && super::https::builtin_class(api).await?.is_some() {
        for (port, holder) in taken.iter().filter(|(port, _)| is_web(port) && port.host_ip.is_none()) {
            problems.push(format!("--host: {holder} has port {}", port.host_port.unwrap_or_default()));
        }
    }

    if let Some(holder) = ingress.map(place) {
        taken.extend(web_ports.clone().map(|port| (port, format!("{holder}. Use --host to share it"))));
    }
    for service in api.list_objects::<v1::Service>(&Selection::all()).await? {
        let addresses =
            service.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        if addresses.flatten().any(|address| address.ip == facts.node_address) {
            let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
            taken.extend(ports.map(|port| (on_node(port.port, port.protocol.clone()), place(&service))));
        }
    }

    let shares_network =
        facts.node_address.as_deref().is_some_and(|address| UdpSocket::bind((address, 0)).is_ok());
    for unit in &plan.units {
        let ports: Vec<&ContainerPort> = host_ports(&unit.workload.template.spec).collect();
        for port in &ports {
            let holder =
                taken.iter().find(|(other, _)| overlap(port, other)).map(|(_, holder)| holder.as_str());
            let is_bound = shares_network && is_bound(port, is_web(port));
            if let Some(holder) =
                holder.or(is_bound.then_some("a program on this machine. Does Docker still run the project?"))
            {
                let number = port.host_port.unwrap_or_default();
                problems.push(format!("service {}: ports: {number} is taken by {holder}", unit.service));
            }
        }
        taken.extend(ports.into_iter().map(|port| (port.clone(), format!("the service {}", unit.service))));
    }
    Ok(problems)
}

/// The built-in Ingress listens on the web's ports even while it has no site, and then does not count.
fn is_bound(port: &ContainerPort, is_web: bool) -> bool {
    let ip: Option<IpAddr> = port.host_ip.as_ref().and_then(|ip| ip.parse().ok());
    let number = port.host_port.unwrap_or_default() as u16;
    match port.protocol.as_deref().unwrap_or_default() {
        "TCP" => match listeners::holder(ip, number) {
            Some(Holder::Isopod) if is_web => false,
            Some(Holder::Unknown) if is_web => {
                terminal::note!(
                    "note: port {number}: its listener is assumed to be the idle Ingress. Run up as root to check that"
                );
                false
            }
            holder => holder.is_some(),
        },
        "UDP" => UdpSocket::bind((ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), number))
            .is_err_and(|error| error.kind() == ErrorKind::AddrInUse),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn an_unrelated_file_does_not_replace_a_project() {
        let running = ["my-db", "web"].map(|name| testing::workload(json!({"metadata": {"name": name}})));
        for (services, may_up, may_run) in [
            (&["wiki"][..], false, false),
            (&["wiki", "my_db"], false, true),
            (&["wiki", "my_db", "web"], true, true),
        ] {
            let services: Vec<String> = services.iter().map(ToString::to_string).collect();
            assert_eq!(check_same_application(&running, &services, "/a.yaml", true).is_ok(), may_up);
            assert_eq!(check_same_application(&running, &services, "/a.yaml", false).is_ok(), may_run);
        }
        assert!(check_same_application(&[], &["wiki".into()], "/a.yaml", true).is_ok());
    }
}
