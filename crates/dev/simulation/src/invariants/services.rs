//! No two Services have the same cluster IP or node port.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Judged;
use crate::object::{Object, items};
use crate::state::{Change, State};

pub fn check(state: &State, change: &Change<'_>, judged: &mut Judged) -> Result<()> {
    let Some(service) = change.new.filter(|new| new.kind == "Service") else { return Ok(()) };
    judged.count("allocations");

    let own = allocated(service);
    for other in state.all("Service").filter(|other| other.uid() != service.uid()) {
        for value in allocated(other) {
            ensure!(!own.contains(&value), "{service} was given {value}, which {other} has");
        }
    }
    Ok(())
}

fn allocated(service: &Object) -> Vec<&Value> {
    let node_ports = items(&service.spec["ports"]).iter().map(|port| &port["nodePort"]);
    let all = node_ports.chain([&service.spec["healthCheckNodePort"], &service.spec["clusterIP"]]);
    all.filter(|value| !value.is_null() && *value != "None" && *value != "").collect()
}
