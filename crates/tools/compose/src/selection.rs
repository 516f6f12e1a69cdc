//! Which services a command means. Pure.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use api::value::Read;
use serde_json::Value;

use crate::model::{Finding, Plan};
use crate::names::{SERVICE_LABEL, label, name_of, object_name};

/// By their names in the file.
pub type Services = BTreeSet<String>;

/// Without names, all services of the project.
pub fn named(project: &Value, names: &[String]) -> Result<Services> {
    for name in names {
        ensure!(project["services"][name].is_object(), "there is no service {name}");
    }
    let all = project.entries("services").map(|(name, _)| name);
    Ok(all.filter(|name| names.is_empty() || names.contains(name)).cloned().collect())
}

/// Adds each service to which `leads(chosen, other)` leads, directly or not.
fn closure(project: &Value, mut chosen: Services, leads: impl Fn(&str, &str) -> bool) -> Services {
    let mut unvisited: Vec<String> = chosen.iter().cloned().collect();
    while let Some(name) = unvisited.pop() {
        for (other, _) in project.entries("services") {
            if leads(&name, other) && chosen.insert(other.clone()) {
                unvisited.push(other.clone());
            }
        }
    }
    chosen
}

pub fn with_dependencies(project: &Value, chosen: Services) -> Services {
    closure(project, chosen, |name, other| project["services"][name]["depends_on"][other].is_object())
}

/// `counts` is asked about each entry of `depends_on`.
pub fn with_dependents(project: &Value, chosen: Services, counts: impl Fn(&Value) -> bool) -> Services {
    closure(project, chosen, |name, other| {
        project["services"][other]["depends_on"].get(name).is_some_and(&counts)
    })
}

/// Adds the services that mount the volumes of these through `volumes_from`.
pub fn with_volume_borrowers(project: &Value, chosen: Services) -> Services {
    closure(project, chosen, |name, other| {
        let mut lenders = project["services"][other].list("volumes_from").iter().filter_map(Value::as_str);
        lenders.any(|lender| lender.split(':').next() == Some(name))
    })
}

/// The project without its other services.
pub fn part(project: &Value, chosen: &Services) -> Value {
    let mut part = project.clone();
    if let Some(services) = part["services"].as_object_mut() {
        services.retain(|name, _| chosen.contains(name));
    }
    part
}

pub fn mounts_claim(workload: &Value, claim: &str) -> bool {
    let mut volumes = workload.list("spec.template.spec.volumes").iter();
    volumes.any(|volume| volume.text("persistentVolumeClaim.claimName") == claim)
}

/// Drops what belongs only to other services. A service's objects depend on the others, so all are converted first.
pub fn narrow(plan: &mut Plan, chosen: &Services) {
    let others: Vec<_> = plan.units.extract_if(.., |unit| !chosen.contains(&unit.service)).collect();

    plan.network.retain(|object| {
        others.iter().all(|other| object_name(&other.service) != label(object, SERVICE_LABEL))
    });
    plan.findings.retain(|Finding { owner, .. }| {
        owner.strip_prefix("service ").is_none_or(|name| chosen.contains(name))
    });
    plan.claims.retain(|claim| {
        others.is_empty()
            || plan.units.iter().any(|unit| mounts_claim(&unit.workload, name_of(&claim.object)))
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::Facts;

    fn project() -> Value {
        json!({"name": "shop", "services": {
            "db": {"image": "a", "cpuset": "0", "volumes": [{"type": "volume", "target": "/data"}]},
            "app": {"image": "a", "depends_on": {"db": {"restart": true}}},
            "web": {"image": "a", "depends_on": {"app": {}, "absent": {"required": false}}}}})
    }

    fn set(names: &str) -> Services {
        names.split(' ').map(String::from).collect()
    }

    #[test]
    fn dependencies_are_followed_in_both_directions() {
        assert_eq!(with_dependencies(&project(), set("web")), set("app db web"));
        assert_eq!(with_dependents(&project(), set("db"), |entry| entry.flag("restart")), set("app db"));
        assert!(named(&project(), &["absent".into()]).is_err());
    }

    #[test]
    fn other_services_add_neither_objects_nor_refusals() {
        let mut plan = crate::convert::convert(&project(), &Facts::default());
        narrow(&mut plan, &set("app"));

        assert_eq!(
            plan.objects().map(|object| label(object, SERVICE_LABEL).to_owned()).collect::<Services>(),
            set("app")
        );
        assert!(plan.findings.is_empty());
    }
}
