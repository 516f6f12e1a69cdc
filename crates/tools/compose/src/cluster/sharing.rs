//! What the projects of one node share, as they do under one Docker engine: volumes, containers' names and addresses.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use application::Workload;
use client::{Resource, Selection};
use cluster_dns::names::ALIASES_ANNOTATION;
use k8s_openapi::api::core::v1::{self, PersistentVolumeClaim, Pod, PodSpec};
use pod_options::Options;
use terminal::command;

use super::project::{Namespace, all_projects, list_workloads};
use super::volumes::COPYING;
use crate::model::{Facts, KnownVolume, Plan};
use crate::names::{PROJECT_LABEL, VOLUME_NAME};
use crate::object::{Meta, claims_of, extras, service_of, volumes_in};

/// Selects the objects of all other projects, and others that only have such a label.
fn other_projects(namespace: &Namespace) -> Selection {
    Selection::all().with_labels(format!("{PROJECT_LABEL},{PROJECT_LABEL}!={}", namespace.name))
}

fn is_in_its_project(object: &impl Meta) -> bool {
    object.label(PROJECT_LABEL) == object.namespace()
}

/// Adds the volumes, containers and entry points of the projects on the node in `facts`.
pub async fn survey(namespace: &Namespace, facts: &mut Facts) -> Result<()> {
    let api = &namespace.api;
    let mut projects: BTreeMap<String, String> = BTreeMap::new();
    for (other, settings) in all_projects(api).await? {
        if settings.node == facts.settings.node && other.name != namespace.name {
            facts.other_entry_points.extend(settings.entry_points);
            projects.insert(other.name, other.project);
        }
    }
    projects.insert(namespace.name.clone(), namespace.project.clone());

    for claim in api.list_objects::<PersistentVolumeClaim>(&Selection::all()).await? {
        let Some(project) = projects.get(claim.namespace()) else { continue };
        facts.volumes.push(KnownVolume {
            project: project.clone(),
            namespace: claim.namespace().to_owned(),
            claim: claim.name().to_owned(),
            docker_name: claim.metadata.annotations.as_ref().and_then(|all| all.get(VOLUME_NAME)).cloned(),
            is_usable: claim.annotation(COPYING).is_empty() && !claim.is_being_deleted(),
        });
    }

    let services = api.list_objects::<v1::Service>(&other_projects(namespace)).await?;
    let mut workloads = list_workloads(api, &other_projects(namespace)).await?;
    workloads.retain(|workload| is_in_its_project(workload) && projects.contains_key(workload.namespace()));
    for workload in &workloads {
        let own = services.iter().filter(|service| service.namespace() == workload.namespace());
        let own = own.filter(|service| is_in_its_project(*service) && service.member() == workload.name());
        let names = own.flat_map(|service| {
            service.annotation(ALIASES_ANNOTATION).split_terminator(',').chain([service.name()])
        });
        for name in names.collect::<BTreeSet<&str>>() {
            facts.containers.entry(name.to_owned()).or_default().push(workload.clone());
        }
    }
    Ok(())
}

/// The claims of other projects that a pod mounts, each after its namespace.
fn borrowed_claims(spec: &Option<PodSpec>) -> impl Iterator<Item = (&str, &str)> {
    volumes_in(spec).filter_map(|volume| pod_options::claim_at(&volume.host_path.as_ref()?.path))
}

/// The project's claims that other projects' services mount, running or stopped, each with one of those projects.
pub async fn lent_claims(namespace: &Namespace) -> Result<BTreeMap<String, String>> {
    let selection = other_projects(namespace);
    let mut users = list_workloads(&namespace.api, &selection).await?;
    for pod in namespace.api.list_selected(&Resource::of::<Pod>(), &selection).await? {
        users.push(Workload::decode(&pod)?);
    }

    let mut lent = BTreeMap::new();
    for user in users.iter().filter(|user| is_in_its_project(*user)) {
        let own = borrowed_claims(&user.template.spec).filter(|(owner, _)| *owner == namespace.name);
        lent.extend(own.map(|(_, claim)| (claim.to_owned(), user.namespace().to_owned())));
    }
    Ok(lent)
}

/// Objects if a service would get a new, empty volume after another project's claim that it mounts was deleted.
pub fn lost_volume(live: &Workload, planned: &Workload, known: &[KnownVolume]) -> Option<String> {
    let exists = |owner: &str, claim: &str| {
        known.iter().any(|volume| volume.namespace == owner && volume.claim == claim)
    };
    let (owner, claim) = borrowed_claims(&live.template.spec).find(|(owner, claim)| !exists(owner, claim))?;

    let service = service_of(planned);
    claims_of(planned).any(|name| !exists(planned.namespace(), name)).then(|| {
        format!(
            "service {service}: volumes: {claim} of the project {owner} is gone from this node. \
             To restore it, run isopod compose stop in each project that mounts it, \
             and then {}, or {}. To start with an empty volume, first run {}",
            command!("isopod undo", format!("namespace/{owner}")),
            command!("isopod undo -n", owner, format!("pvc/{claim}")),
            command!("isopod compose down", service)
        )
    })
}

/// The devices that the node lacks, and the fixed addresses that are taken.
pub fn problems(plan: &Plan, facts: &Facts) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    let mut others: Vec<&Workload> = facts.containers.values().flatten().collect();
    for unit in &plan.units {
        let own = extras(&unit.workload)?;
        for device in own.devices.iter().filter(|_| facts.is_local) {
            if std::fs::exists(&device.source).is_ok_and(|exists| !exists) {
                problems.push(format!("service {}: devices: {} does not exist", unit.service, device.source));
            }
        }

        for (network, address) in
            own.addresses.iter().flat_map(|(network, all)| all.iter().map(move |one| (network, one)))
        {
            let has_it =
                |other: Options| other.addresses.get(network).is_some_and(|all| all.contains(address));
            if let Some(other) = others.iter().find(|other| extras(other).is_ok_and(has_it)) {
                let holder = format!("{} of the project {}", other.name(), other.namespace());
                problems.push(format!("service {}: networks: {address} is taken by {holder}", unit.service));
            }
        }
        others.push(&unit.workload);
    }
    Ok(problems)
}
