//! The routes and published Services behind which no pod can answer, however ready the pods are. Pure.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::Pod;

use super::{Served, port_of};
use crate::addresses;
use crate::gateway_api::Backend;
use crate::object_ref::{ObjectRef, label, namespace_of};
use crate::objects::Objects;
use crate::routes::RoutedPath;

/// A sentence for each such Ingress, HTTPRoute and Service. An empty Service that nothing leads to is not among them.
pub(super) fn find(
    objects: &Objects,
    paths: &[RoutedPath],
    served: &HashMap<ObjectRef, Served<'_>>,
) -> HashMap<ObjectRef, String> {
    let mut found = HashMap::new();
    if objects.unread.iter().any(|unread| ["services", "pods"].contains(&unread.resource.as_str())) {
        return found;
    }

    for (id, service) in served {
        if !addresses::of_service(service.service, None).is_empty() && is_empty(service, &objects.pods) {
            found.insert(id.clone(), format!("{id} is published, but selects no pod"));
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
            if let Some(flaw) = flaw_of(backend, served.get(&backend.service), &objects.pods) {
                found.insert(source.clone(), format!("{source} leads to {}, which {flaw}", backend.service));
            }
        }
    }
    found
}

fn flaw_of(backend: &Backend, served: Option<&Served<'_>>, pods: &[Pod]) -> Option<&'static str> {
    let Some(served) = served else { return (backend.service.kind == "Service").then_some("does not exist") };

    if served.service.spec.as_ref()?.external_name.is_some() {
        None
    } else if port_of(backend, served.service).is_none() {
        Some("lacks that port")
    } else {
        is_empty(served, pods).then_some("selects no pod")
    }
}

/// The pods count too, because some databases add labels to their own pods.
fn is_empty(Served { service, owners }: &Served<'_>, pods: &[Pod]) -> bool {
    let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return false };
    let is_selected = |pod: &Pod| {
        namespace_of(&pod.metadata) == namespace_of(&service.metadata)
            && selector.iter().all(|(key, value)| label(&pod.metadata, key) == Some(value))
    };
    owners.values().all(Option::is_none) && !pods.iter().any(is_selected)
}
