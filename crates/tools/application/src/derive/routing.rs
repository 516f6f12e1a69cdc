//! Decides which applications each Service, and each backend of an Ingress or HTTPRoute, belongs to. Pure.
//!
//! Such a [link](crate::links) belongs to the applications of the workloads that it leads to. A link that leads to no
//! workload belongs to the applications that it last led to, and to none if these have been deleted. Only a link that
//! was never seen to work goes by its name.

use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Grouping, Key};
use crate::addresses::{has_selector, is_external_name};
use crate::gateway_api::Backend;
use crate::label_index::LabelIndex;
use crate::links::{BrokenLinks, Link};
use crate::object_ref::ObjectRef;
use crate::objects::Objects;
use crate::routes::RoutedPath;
use crate::workload::Workload;

/// The applications that a link belongs to. Each has the first of its workloads that the link leads to, if there is one.
pub(super) type Owners<'a> = BTreeMap<Key, Option<&'a Workload>>;

/// A Service, and the applications that it belongs to.
pub(super) struct OwnedService<'a> {
    pub service: &'a Service,
    pub owners: Owners<'a>,
}

/// One backend of a route, and the applications that it belongs to.
pub(super) struct OwnedBackend<'a> {
    pub path: &'a RoutedPath,
    pub backend: &'a Backend,
    pub owners: Owners<'a>,
    /// Whether the backend belongs to no application, and is not known to be left over from a deleted one.
    pub is_stray: bool,
}

impl OwnedBackend<'_> {
    /// Whether the Service is in the route's namespace.
    pub fn is_local(&self) -> bool {
        self.backend.service.namespace == self.path.source.namespace
    }

    /// Returns the port of the Service that the backend names. `None` if the Service has no such port.
    pub fn port_in<'s>(&self, service: &'s Service) -> Option<&'s ServicePort> {
        let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.find(|port| match &self.backend.port {
            IntOrString::Int(number) => port.port == *number,
            IntOrString::String(name) => port.name.as_ref() == Some(name),
        })
    }
}

/// All Services and routes, with their applications.
pub(super) struct Routing<'a> {
    pub services: BTreeMap<ObjectRef, OwnedService<'a>>,
    pub backends: Vec<OwnedBackend<'a>>,
    /// The application of each route's deployer, for the routes that have the marks of one.
    pub deployers: HashMap<ObjectRef, Key>,
}

impl<'a> Routing<'a> {
    pub fn new(
        grouping: &Grouping<'_>,
        objects: &'a Objects,
        workloads: &'a [(Key, Workload)],
        paths: &'a [RoutedPath],
    ) -> Routing<'a> {
        let deployers = objects
            .route_metadata()
            .filter_map(|(route, metadata)| Some((route, grouping.key_by_marks(metadata)?)));
        let mut routing =
            Routing { services: BTreeMap::new(), backends: Vec::new(), deployers: deployers.collect() };

        let fallback = Fallback::new(&objects.broken_links, workloads);
        routing.add_services(grouping, &objects.services, workloads, &fallback);
        routing.add_backends(paths, &fallback);
        routing.place_stray_routes(&fallback);
        routing
    }

    /// Gives each Service to the applications whose workloads it selects, and to the application of its deployer.
    fn add_services(
        &mut self,
        grouping: &Grouping<'_>,
        services: &'a [Service],
        workloads: &'a [(Key, Workload)],
        fallback: &Fallback<'_>,
    ) {
        let index = LabelIndex::new(workloads, |(_, workload)| {
            let labels = workload.template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
            (&workload.object.namespace, labels)
        });

        for service in services {
            let object = ObjectRef::of("Service", &service.metadata);
            let mut owners: Owners<'a> =
                grouping.key_by_marks(&service.metadata).into_iter().map(|key| (key, None)).collect();
            for (key, workload) in index.selected_by(service) {
                owners.entry(key.clone()).or_default().get_or_insert(workload);
            }

            if !has_workload(&owners) && !is_external_name(service) {
                match fallback.last_owners(&Link::of_service(&object)) {
                    Some(last) => owners.extend(last),
                    None if owners.is_empty() && has_selector(service) => {
                        owners = fallback.namesakes(&object)
                    }
                    None => {}
                }
            }
            self.services.insert(object, OwnedService { service, owners });
        }
    }

    /// Gives each backend to the applications of its Service.
    fn add_backends(&mut self, paths: &'a [RoutedPath], fallback: &Fallback<'_>) {
        for path in paths {
            for backend in &path.backends {
                // A route may name a Service in another namespace without being allowed to reach it. So such a backend
                // never joins that Service's applications, and matters only once it is refused.
                let mut owned = OwnedBackend { path, backend, owners: Owners::new(), is_stray: false };
                if !owned.is_local() && !path.has_refused_backend {
                    continue;
                }

                let service = self.services.get(&backend.service).filter(|_| owned.is_local());
                owned.owners = service.map(|service| service.owners.clone()).unwrap_or_default();
                if !has_workload(&owned.owners) {
                    match fallback.last_owners(&Link::of_backend(&path.source, backend)) {
                        Some(last) => owned.owners.extend(last),
                        None => {
                            if service.is_none() && owned.is_local() {
                                owned.owners = fallback.namesakes(&backend.service);
                            }
                            owned.is_stray = owned.owners.is_empty();
                        }
                    }
                }
                self.backends.push(owned);
            }
        }
    }

    /// Gives each route that has only stray backends and no deployer to the workload of the route's own name.
    fn place_stray_routes(&mut self, fallback: &Fallback<'_>) {
        let placed: HashSet<&ObjectRef> =
            self.backends.iter().filter(|own| !own.is_stray).map(|own| &own.path.source).collect();

        for owned in &mut self.backends {
            let route = &owned.path.source;
            let service = self.services.get(&owned.backend.service);
            if !placed.contains(route)
                && !self.deployers.contains_key(route)
                && service.is_none_or(|own| has_selector(own.service))
            {
                owned.owners = fallback.namesakes(route);
                owned.is_stray = owned.owners.is_empty();
            }
        }
    }
}

fn has_workload(owners: &Owners<'_>) -> bool {
    owners.values().any(Option::is_some)
}

/// Finds the applications of the links that lead to no workload.
struct Fallback<'a> {
    broken_links: &'a BrokenLinks,
    /// The applications of the workloads, by each workload's namespace and name.
    applications: HashMap<[&'a str; 2], Vec<&'a Key>>,
}

impl<'a> Fallback<'a> {
    fn new(broken_links: &'a BrokenLinks, workloads: &'a [(Key, Workload)]) -> Fallback<'a> {
        let mut applications: HashMap<_, Vec<_>> = HashMap::new();
        for (key, Workload { object, .. }) in workloads {
            applications.entry([object.namespace.as_str(), object.name.as_str()]).or_default().push(key);
        }
        Fallback { broken_links, applications }
    }

    /// Returns the applications of the workloads that the link last led to, as far as these still exist. A workload may
    /// have come back as another kind. `None` if the link was never seen to work.
    fn last_owners<'o>(&self, link: &Link) -> Option<Owners<'o>> {
        let last = self.broken_links.last_workloads(link)?;
        Some(last.iter().flat_map(|workload| self.namesakes(workload)).collect())
    }

    /// Returns the applications of the workloads that have this object's namespace and name.
    fn namesakes<'o>(&self, object: &ObjectRef) -> Owners<'o> {
        let found = self.applications.get(&[object.namespace.as_str(), object.name.as_str()]);
        found.into_iter().flatten().map(|&key| (key.clone(), None)).collect()
    }
}
