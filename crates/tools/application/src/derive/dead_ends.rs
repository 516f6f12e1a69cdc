//! Finds the _dead ends_: the routes and published Services behind which no pod can answer, however ready the pods are.
//! Pure.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::Key;
use super::routing::{OwnedBackend, OwnedService, Routing};
use crate::addresses::{self, has_selector, is_external_name};
use crate::label_index::LabelIndex;
use crate::object_ref::{ObjectRef, annotation, label, namespace_of};
use crate::objects::Objects;
use crate::routes;
use crate::verdict::{IGNORE, ignores};
use crate::workload::Workload;

/// The cause under which `isopod why` reports an Ingress that no controller has given an address.
const UNSERVED_INGRESS_CAUSE: &str = "no-ingress-controller";
/// The cause under which `isopod why` reports an HTTPRoute that no Gateway has accepted.
const UNSERVED_ROUTE_CAUSE: &str = "route";
/// The ends of the annotations with which an Ingress only redirects. It has a backend because the API demands one.
const REDIRECTS: [&str; 2] = ["/permanent-redirect", "/temporal-redirect"];
/// The port name by which a backend stands for an action in the Ingress' annotations, and not for a Service.
const ACTION_PORT: &str = "use-annotation";

/// An Ingress, HTTPRoute or published Service by which visitors do not reach an application.
pub(super) struct DeadEnd<'a> {
    pub application: &'a Key,
    pub object: ObjectRef,
    /// A sentence that says why.
    pub text: String,
}

/// Finds the dead ends of all applications. Empty if the Services or pods could not be read.
pub(super) fn find<'a>(objects: &Objects, routing: &'a Routing<'_>) -> Vec<DeadEnd<'a>> {
    let mut found = Vec::new();
    if objects.unread.iter().any(|unread| ["services", "pods"].contains(&unread.resource.as_str())) {
        return found;
    }
    let mut add = |applications: BTreeSet<&'a Key>, object: &ObjectRef, text: String| {
        let dead_end = |application| DeadEnd { application, object: object.clone(), text: text.clone() };
        found.extend(applications.into_iter().map(dead_end));
    };

    let pods =
        LabelIndex::new(&objects.pods, |pod| (namespace_of(&pod.metadata), pod.metadata.labels.as_ref()));
    for (id, service) in &routing.services {
        let ports = service.service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        if !addresses::of_service(service.service, None).is_empty()
            && let Some(flaw) = flaw_behind(service, ports, &pods)
        {
            add(service.owners.keys().collect(), id, format!("{id} is published, but {flaw}"));
        }
    }

    let by_route = applications_by_route(routing);
    let applications_of = |route: &ObjectRef| by_route.get(route).cloned().unwrap_or_default();
    for (route, flaw) in unserved_routes(objects) {
        add(applications_of(&route), &route, format!("{route} {flaw}"));
    }

    let exempt = objects.route_metadata().filter(|(_, metadata)| needs_no_backend(metadata));
    let exempt: HashSet<ObjectRef> = exempt.map(|(route, _)| route).collect();
    for owned in routing.backends.iter().filter(|owned| !exempt.contains(&owned.path.source)) {
        let (route, service) = (&owned.path.source, &owned.backend.service);
        let Some(flaw) = flaw_of(owned, routing.services.get(service), &pods) else { continue };

        // Several applications may share a route, and one's backend is no concern of the others.
        let applications = match owned.is_stray {
            true => applications_of(route),
            false => owned.owners.keys().chain(routing.deployers.get(route)).collect(),
        };
        add(applications, route, format!("{route} leads to {service}, which {flaw}"));
    }
    found
}

fn applications_by_route<'a>(routing: &'a Routing<'_>) -> HashMap<&'a ObjectRef, BTreeSet<&'a Key>> {
    let mut applications: HashMap<_, BTreeSet<_>> = HashMap::new();
    for owned in &routing.backends {
        applications.entry(&owned.path.source).or_default().extend(owned.owners.keys());
    }
    for (route, key) in &routing.deployers {
        applications.entry(route).or_default().insert(key);
    }
    applications
}

/// Returns the routes that no controller serves, each with a predicate that says how that shows. Only the route's own
/// status counts, because few users may read classes and Gateways.
fn unserved_routes(objects: &Objects) -> Vec<(ObjectRef, &'static str)> {
    let mut found = Vec::new();

    // A machine without a network serves its Ingresses, but has no address to publish.
    let mut node_addresses = objects.pods.iter().filter_map(|pod| pod.status.as_ref()?.host_ip.as_ref());
    let is_offline = node_addresses.any(|text| text.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()));
    for ingress in objects.ingresses.iter().filter(|_| !is_offline) {
        if routes::published_address(ingress).is_none()
            && !is_silenced(&ingress.metadata, UNSERVED_INGRESS_CAUSE)
        {
            found.push((
                ObjectRef::of("Ingress", &ingress.metadata),
                "has no address, so no controller serves it",
            ));
        }
    }

    for route in &objects.routes {
        if route.lacks_gateway() && !is_silenced(&route.metadata, UNSERVED_ROUTE_CAUSE) {
            found.push((ObjectRef::of("HTTPRoute", &route.metadata), "is accepted by no Gateway"));
        }
    }
    found
}

fn is_silenced(metadata: &ObjectMeta, cause: &str) -> bool {
    annotation(metadata, IGNORE).is_some_and(|causes| ignores(causes, cause))
}

/// Whether a route may rightly lack its backends: it only redirects, or is of a Compose project, where `compose down`
/// keeps the Ingress of a service that it removes.
fn needs_no_backend(route: &ObjectMeta) -> bool {
    let mut annotations = route.annotations.iter().flat_map(|all| all.keys());
    label(route, pod_options::GROUP_LABEL).is_some()
        || annotations.any(|key| REDIRECTS.iter().any(|end| key.ends_with(end)))
}

/// Returns the reason why a route's backend leads to no pod, as a predicate such as `does not exist`. `None` if there
/// is no such flaw. `served` is the Service that the backend names, if it exists.
fn flaw_of<'a>(
    owned: &OwnedBackend<'_>,
    served: Option<&OwnedService<'a>>,
    pods: &LabelIndex<'a, Pod>,
) -> Option<&'static str> {
    if !owned.is_local() {
        return Some("is in a namespace that does not permit that");
    }
    if matches!(&owned.backend.port, IntOrString::String(name) if name == ACTION_PORT) {
        return None;
    }
    let Some(served) = served else { return Some("does not exist") };

    if is_external_name(served.service) {
        None
    } else if let Some(port) = owned.port_in(served.service) {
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
    if !has_selector(served.service) {
        return None;
    }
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
