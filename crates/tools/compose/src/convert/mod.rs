//! Turns a resolved project into objects. Pure.
//!
//! *Invariant:* a key either takes effect or becomes a [`Finding`]; `keys` refuses those that no part reads.

mod devices;
mod draft;
mod engine_socket;
mod keys;
mod network;
mod ports;
mod process;
mod resolver;
mod secret_labels;
mod security;
mod shared_network;
mod storage;
#[cfg(test)]
mod tests;
mod traefik;
mod volume_sources;
mod workload;

use std::collections::BTreeMap;

use serde_json::json;

use self::draft::Draft;
use crate::file::Project;
use crate::model::{Facts, Finding, Plan};
use crate::names::{PROJECT_LABEL, SETTINGS, object_name};
use crate::object::{Meta, Object};

pub use self::draft::{helper_container, helper_pod, literal};

pub fn convert(project: &Project, facts: &Facts) -> Plan {
    let name = object_name(&project.name);
    let mut namespace = Object::new("v1", "Namespace", "", &name, json!({}));
    namespace.set_label(PROJECT_LABEL, name);
    namespace.set_annotation(SETTINGS, json!(facts.settings).to_string());
    let mut plan = Plan { namespace, findings: keys::check(project), ..Plan::default() };
    let created = facts.settings.label_ingresses.iter().flatten();
    plan.deleted_ingresses = created.filter(|name| facts.is_deleted(name)).cloned().collect();

    for (name, service) in &project.services {
        let mut draft = Draft::new(project, facts, name, service, &mut plan);
        shared_network::add(&mut draft);
        process::add(&mut draft);
        security::add(&mut draft);
        storage::add(&mut draft);
        let open_ports = ports::add(&mut draft);
        network::add(&mut draft, &open_ports);
        workload::finish(draft);
    }

    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    plan.objects().for_each(|object| *counts.entry(object.id()).or_default() += 1);
    for (owner, _) in counts.into_iter().filter(|(_, count)| *count > 1) {
        let text = "several names of the project lead to this one. Rename one of them";
        plan.findings.insert(Finding::refusal(owner, "name", text));
    }
    plan
}
