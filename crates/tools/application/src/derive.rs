//! Groups objects into applications. Pure, and every lookup goes through an index.

mod dead_ends;
mod routing;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::routing::{OwnedService, Routing};
use crate::compose::{LAST_COMMAND, Settings};
use crate::data::{Claims, Inventory, Storage, is_machine_interface};
use crate::deployer::{Deployer, DeployerKind, DeployerResources};
use crate::listing::Listing;
use crate::model::Application;
use crate::object_ref::{ObjectRef, annotation, name_of, namespace_of};
use crate::objects::Objects;
use crate::routes::{Endpoint, RoutedPath};
use crate::workload::{Readiness, Workload};
use crate::{addresses, references, routes, workload};

const CLAIM: &str = "PersistentVolumeClaim";

/// The identity of an application: its namespace, its name, and the kind of the deployer that it is named after. The
/// kind is `None` for an application that is named after its workload.
type Key = (String, String, Option<DeployerKind>);

/// Groups the objects into applications. This is a pure function.
pub fn derive(objects: &Objects) -> Listing {
    let mut grouping =
        Grouping { resources: DeployerResources::new(&objects.deployers), applications: BTreeMap::new() };
    let workloads = grouping.assign(workload::workloads(objects));

    grouping.add_marked_claims(objects);
    grouping.add_projects(objects);
    grouping.add_failed_deployers(objects);

    let paths = routes::paths(objects);
    let routing = Routing::new(&grouping, objects, &workloads, &paths);
    grouping.add_services(&routing);
    grouping.add_routes(&routing);
    for dead_end in dead_ends::find(objects, &routing) {
        grouping.entry(dead_end.application).dead_ends.insert(dead_end.object, dead_end.text);
    }

    for (key, workload) in workloads {
        grouping.entry(&key).workloads.push(workload);
    }

    let claims = Claims::new(&objects.claims);
    let mut applications: Vec<Application> = grouping.applications.into_values().collect();
    applications
        .retain(|application| objects.namespace.as_ref().is_none_or(|only| *only == application.namespace));

    for application in &mut applications {
        add_workload_details(application, &claims);
    }
    Listing { applications, unread: objects.unread.clone(), namespace: objects.namespace.clone() }
}

struct Grouping<'a> {
    resources: DeployerResources<'a>,
    /// The applications that have been found so far.
    applications: BTreeMap<Key, Application>,
}

/// Returns the key of the application that a deployer, such as a Helm release, has in a namespace. `None` if the
/// deployer has no name, as with the manifests directory.
fn key_of(namespace: &str, deployer: &Deployer) -> Option<Key> {
    Some((namespace.to_owned(), deployer.name.clone()?, Some(deployer.kind.clone())))
}

impl Grouping<'_> {
    fn entry(&mut self, key: &Key) -> &mut Application {
        let new = || Application { namespace: key.0.clone(), name: key.1.clone(), ..Application::default() };
        self.applications.entry(key.clone()).or_insert_with(new)
    }

    /// Returns the deployer's application in a namespace, and creates it if need be. `None` if the deployer has no
    /// name.
    fn application_of(&mut self, namespace: &str, deployer: Deployer) -> Option<&mut Application> {
        let application = self.entry(&key_of(namespace, &deployer)?);
        application.deployer.get_or_insert(deployer);
        Some(application)
    }

    /// Returns the key of the existing application whose deployer has labelled or annotated this object.
    fn key_by_marks(&self, metadata: &ObjectMeta) -> Option<Key> {
        let key = key_of(namespace_of(metadata), &self.resources.deployer_of(metadata)?)?;
        self.applications.contains_key(&key).then_some(key)
    }

    /// Assigns each workload to an application, which is created if need be, and returns each workload with its
    /// application's key. A completed Job or pod is dropped unless it has a named deployer, such as a Helm release.
    fn assign(&mut self, workloads: Vec<Workload>) -> Vec<(Key, Workload)> {
        let mut assigned = Vec::new();
        for workload in workloads {
            let ObjectRef { namespace, name, .. } = &workload.object;
            let deployer = self.resources.deployer_of(&workload.metadata);
            let key = match deployer.as_ref().and_then(|deployer| key_of(namespace, deployer)) {
                Some(key) => key,
                None if workload.readiness == Readiness::Completed => continue,
                None => (namespace.clone(), name.clone(), None),
            };

            let application = self.entry(&key);
            application.deployer = application.deployer.take().or(deployer);
            assigned.push((key, workload));
        }
        assigned
    }

    /// Adds each claim whose metadata names a deployer, such as a Helm release, to that deployer's application. The
    /// claims form an application even while it has no workload.
    fn add_marked_claims(&mut self, objects: &Objects) {
        for claim in &objects.claims {
            let Some(deployer) = self.resources.deployer_of(&claim.metadata) else { continue };
            if let Some(application) = self.application_of(namespace_of(&claim.metadata), deployer) {
                application.parts.insert(ObjectRef::of(CLAIM, &claim.metadata));
            }
        }
    }

    /// Adds the stored settings to each Compose project. A project that is down stays an application as long as it has
    /// claims or bind mounts.
    fn add_projects(&mut self, objects: &Objects) {
        for namespace in &objects.namespaces {
            let name = name_of(&namespace.metadata);
            let Some(settings) = Settings::of(&namespace.metadata) else { continue };
            let deployer = Deployer {
                kind: DeployerKind::Compose,
                name: Some(name.to_owned()),
                namespace: Some(name.to_owned()),
                status: None,
            };

            let exists = key_of(name, &deployer).is_some_and(|key| self.applications.contains_key(&key));
            if (exists || !settings.mounts.is_empty())
                && let Some(application) = self.application_of(name, deployer)
            {
                let last_command = annotation(&namespace.metadata, LAST_COMMAND).unwrap_or_default();
                application.is_brought_up = last_command.starts_with("up ");
                application.project = Some(settings);
            }
        }
    }

    /// Adds an application for each deploying controller's resource that reports an error and has no application yet,
    /// because the controller may never have created a workload.
    fn add_failed_deployers(&mut self, objects: &Objects) {
        let identity =
            |deployer: &Deployer| (deployer.kind.clone(), deployer.namespace.clone(), deployer.name.clone());
        let known: BTreeSet<_> = self
            .applications
            .values()
            .filter_map(|application| application.deployer.as_ref())
            .map(identity)
            .collect();

        for (deployer, target) in objects.deployers.iter().filter_map(Deployer::of_resource) {
            if deployer.error().is_some() && !known.contains(&identity(&deployer)) {
                self.application_of(&target, deployer);
            }
        }
    }

    /// Adds each Service and its addresses to its applications.
    fn add_services(&mut self, routing: &Routing<'_>) {
        for (object, OwnedService { service, owners }) in &routing.services {
            for (key, workload) in owners {
                let application = self.entry(key);
                application.parts.insert(object.clone());
                application.addresses.extend(addresses::of_service(service, *workload));
                application
                    .inner_addresses
                    .extend(workload.iter().flat_map(|own| addresses::inside(service, own)));
            }
        }
    }

    /// Adds each Ingress and HTTPRoute, with its addresses, to the applications of its backends. The application of its
    /// deployer gets the object too, but no address.
    fn add_routes(&mut self, routing: &Routing<'_>) {
        let mut by_application: BTreeMap<&Key, Vec<(&RoutedPath, Option<Endpoint<'_>>)>> = BTreeMap::new();
        for owned in &routing.backends {
            let service = routing.services.get(&owned.backend.service);
            let port = service.and_then(|own| owned.port_in(own.service));

            for (key, workload) in &owned.owners {
                let port = port.and_then(|port| addresses::target_port(port, *workload));
                let endpoint = workload.map(|workload| Endpoint { workload: &workload.object, port });
                by_application.entry(key).or_default().push((owned.path, endpoint));

                // The Service counts even if it does not exist, so that its deletion is in the application's history.
                let application = self.entry(key);
                application.parts.insert(owned.path.source.clone());
                application.parts.extend(owned.is_local().then(|| owned.backend.service.clone()));
                if let Some(Endpoint { workload, port: Some(port) }) = endpoint {
                    application.routed_ports.entry(workload.clone()).or_default().insert(port);
                }
            }
        }

        for (key, paths) in by_application {
            self.entry(key).addresses.extend(routes::entrances(paths));
        }
        for (route, key) in &routing.deployers {
            self.entry(key).parts.insert(route.clone());
        }
    }
}

/// Adds the details that follow from an application's workloads: published ports, ConfigMaps, Secrets, claims and host
/// paths.
fn add_workload_details(application: &mut Application, claims: &Claims<'_>) {
    application.workloads.sort_by(|one, other| one.object.name.cmp(&other.object.name));
    let mut inventory = Inventory::new(claims, application.project.as_ref());

    for workload in &application.workloads {
        application.addresses.extend(addresses::of_workload(workload));
        application.parts.extend(references::configuration_of(workload));
        inventory.add_workload(workload);
    }

    for claim in application.parts.iter().filter(|part| part.kind == CLAIM) {
        inventory.add(Storage::Claim { namespace: claim.namespace.clone(), name: claim.name.clone() });
    }
    for path in application.project.iter().flat_map(|settings| &settings.mounts) {
        if !is_machine_interface(path) {
            inventory.add(Storage::HostPath { path: path.clone() });
        }
    }

    application.data = inventory.finish();
    for data in &application.data {
        if let Storage::Claim { namespace, name } = &data.storage
            && *namespace == application.namespace
        {
            application.parts.insert(ObjectRef::new(CLAIM, namespace, name));
        }
    }

    application.addresses.sort();
    application.addresses.dedup();
}
