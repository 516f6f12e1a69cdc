//! Which services a command means. Pure.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::file::{Dependency, Project};
use crate::model::{Finding, Plan};
use crate::names::object_name;
use crate::object::{Meta, mounts_claim};

/// By their names in the file.
pub type Services = BTreeSet<String>;

/// Without names, all services of the project.
pub fn named(project: &Project, names: &[String]) -> Result<Services> {
    for name in names {
        ensure!(project.services.contains_key(name), "there is no service {name}");
    }
    Ok(project.services.keys().filter(|name| names.is_empty() || names.contains(name)).cloned().collect())
}

/// Adds each service to which `leads(chosen, other)` leads, directly or not.
fn closure(project: &Project, mut chosen: Services, leads: impl Fn(&str, &str) -> bool) -> Services {
    let mut unvisited: Vec<String> = chosen.iter().cloned().collect();
    while let Some(name) = unvisited.pop() {
        for other in project.services.keys() {
            if leads(&name, other) && chosen.insert(other.clone()) {
                unvisited.push(other.clone());
            }
        }
    }
    chosen
}

pub fn with_dependencies(project: &Project, chosen: Services) -> Services {
    closure(project, chosen, |name, other| project.services[name].depends_on.contains_key(other))
}

/// `counts` is asked about each entry of `depends_on`.
pub fn with_dependents(
    project: &Project,
    chosen: Services,
    counts: impl Fn(&Dependency) -> bool,
) -> Services {
    closure(project, chosen, |name, other| project.services[other].depends_on.get(name).is_some_and(&counts))
}

/// Adds the services that mount the volumes of these through `volumes_from`.
pub fn with_volume_borrowers(project: &Project, chosen: Services) -> Services {
    closure(project, chosen, |name, other| {
        project.services[other].volumes_from.iter().any(|lender| lender.split(':').next() == Some(name))
    })
}

/// The project without its other services.
pub fn part(project: &Project, chosen: &Services) -> Project {
    let mut part = project.clone();
    part.services.retain(|name, _| chosen.contains(name));
    part
}

/// Drops what belongs only to other services. A service's objects depend on the others, so all are converted first.
pub fn narrow(plan: &mut Plan, chosen: &Services) {
    plan.units.retain(|unit| chosen.contains(&unit.service));
    plan.network.retain(|object| chosen.iter().any(|service| object_name(service) == object.member()));
    plan.findings.retain(|Finding { owner, .. }| {
        owner.strip_prefix("service ").is_none_or(|name| chosen.contains(name))
    });
    plan.claims
        .retain(|claim| plan.units.iter().any(|unit| mounts_claim(&unit.workload, claim.object.name())));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::Facts;
    use crate::testing;

    fn project() -> Project {
        testing::project(json!({"name": "shop", "services": {
            "db": {"image": "a", "cpuset": "0", "volumes": [{"type": "volume", "target": "/data"}]},
            "app": {"image": "a", "depends_on": {"db": {"restart": true}}},
            "web": {"image": "a", "depends_on": {"app": {}, "absent": {"required": false}}}}}))
    }

    fn set(names: &str) -> Services {
        names.split(' ').map(String::from).collect()
    }

    #[test]
    fn dependencies_are_followed_in_both_directions() {
        assert_eq!(with_dependencies(&project(), set("web")), set("app db web"));
        assert_eq!(with_dependents(&project(), set("db"), |entry| entry.restart), set("app db"));
        assert!(named(&project(), &["absent".into()]).is_err());
    }

    #[test]
    fn other_services_add_neither_objects_nor_refusals() {
        let mut plan = crate::convert::convert(&project(), &Facts::default());
        narrow(&mut plan, &set("app"));

        assert_eq!(plan.objects().map(|object| object.member().to_owned()).collect::<Services>(), set("app"));
        assert!(plan.findings.is_empty());
    }
}
