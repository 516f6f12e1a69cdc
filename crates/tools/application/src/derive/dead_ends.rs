//! Finds the _dead ends_: the routes and published Services behind which no pod can answer, however ready the pods are.
//! Pure.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{Pod, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{LabelIndex, OwnedService, port_of};
use crate::addresses;
use crate::gateway_api::Backend;
use crate::object_ref::{ObjectRef, label, namespace_of};
use crate::objects::Objects;
use crate::routes::RoutedPath;
use crate::workload::Workload;

/// Finds the Ingresses, HTTPRoutes and published Services that lead to no pod, each with a sentence that says why. A
/// Service without pods is left out if it is not published. So is the Ingress of a Compose project. Empty if the
/// Services or pods could not be read. `served` has all Services, with their applications.
pub(super) fn find(
    objects: &Objects,
    paths: &[RoutedPath],
    served: &HashMap<ObjectRef, OwnedService<'_>>,
) -> HashMap<ObjectRef, String> {
    let mut found = HashMap::new();
    if objects.unread.iter().any(|unread| ["services", "pods"].contains(&unread.resource.as_str())) {
        return found;
    }

    let pods =
        LabelIndex::new(&objects.pods, |pod| (namespace_of(&pod.metadata), pod.metadata.labels.as_ref()));
    for (id, service) in served {
        let ports = service.service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        if !addresses::of_service(service.service, None).is_empty()
            && let Some(flaw) = flaw_behind(service, ports, &pods)
        {
            found.insert(id.clone(), format!("{id} is published, but {flaw}"));
        }
    }

    // `compose down` keeps the Ingress of a service that it removes.
    let ingresses = objects.ingresses.iter().map(|ingress| &ingress.metadata);
    let of_projects = ingresses.filter(|metadata| label(metadata, pod_options::GROUP_LABEL).is_some());
    let of_projects: HashSet<ObjectRef> =
        of_projects.map(|metadata| ObjectRef::of("Ingress", metadata)).collect();

    for RoutedPath { source, backends, .. } in paths.iter().filter(|path| !of_projects.contains(&path.source))
    {
        for backend in backends.iter().filter(|backend| backend.service.namespace == source.namespace) {
            if let Some(flaw) = flaw_of(backend, served.get(&backend.service), &pods) {
                found.insert(source.clone(), format!("{source} leads to {}, which {flaw}", backend.service));
            }
        }
    }
    found
}

/// Returns the reason why a route's backend leads to no pod, as a predicate such as `does not exist`. `None` if there
/// is no such flaw. `served` is the Service that the backend names, if it exists.
fn flaw_of<'a>(
    backend: &Backend,
    served: Option<&OwnedService<'a>>,
    pods: &LabelIndex<'a, Pod>,
) -> Option<&'static str> {
    let Some(served) = served else { return (backend.service.kind == "Service").then_some("does not exist") };

    if served.service.spec.as_ref()?.external_name.is_some() {
        None
    } else if let Some(port) = port_of(backend, served.service) {
        flaw_behind(served, [port], pods)
    } else {
        Some("lacks that port")
    }
}

/// Returns the reason why none of these ports of a Service leads to a pod, as a predicate such as `selects no pod`.
/// `None` if one of them leads to a pod or a workload's pod template, or if the Service has no selector.
fn flaw_behind<'a>(
    served: &OwnedService<'a>,
    ports: impl IntoIterator<Item = &'a ServicePort>,
    pods: &LabelIndex<'a, Pod>,
) -> Option<&'static str> {
    served.service.spec.as_ref()?.selector.as_ref().filter(|selector| !selector.is_empty())?;
    let selected = pods.selected_by(served.service);

    // The pods count too, because some databases add labels to their own pods, and webhooks add containers.
    let workloads: Vec<&Workload> = served.owners.values().flatten().copied().collect();
    let is_in_template =
        |port| workloads.iter().any(|workload| addresses::target_port(port, Some(workload)).is_some());
    let is_in_pod = |port| selected.iter().any(|pod| has_target(pod, port));

    if ports.into_iter().any(|port| is_in_template(port) || is_in_pod(port)) {
        None
    } else if workloads.is_empty() && selected.is_empty() {
        Some("selects no pod")
    } else {
        Some("names a target port that its pods lack")
    }
}

/// Whether the pod has the Service port's target port. A target port that is given by number always counts, because
/// only a named port must be declared.
fn has_target(pod: &Pod, port: &ServicePort) -> bool {
    let Some(IntOrString::String(name)) = &port.target_port else { return true };
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    containers
        .flat_map(|container| container.ports.iter().flatten())
        .any(|own| own.name.as_ref() == Some(name))
}
