//! The plugins. One that delegates to another of these calls it in the same process; others are executed from `CNI_PATH`.

pub mod bandwidth;
pub mod bridge;
pub mod capabilities;
mod external;
pub mod flannel;
pub mod host_local;
mod loopback;
pub mod masquerade;
pub mod portmap;
mod vlan;

use crate::request::{Command, Request};
use crate::types::{Doing, Error, Success};

/// Runs plugin `kind`: one of ours in this process, another one from `CNI_PATH`.
pub(crate) fn invoke(kind: &str, command: Command, request: &Request) -> Result<Option<Success>, Error> {
    use Command::*;
    let none = |r: Result<(), Error>| r.map(|()| None);
    match (kind, command) {
        ("flannel", command) => flannel::run(command, request),
        ("bridge", Add) => bridge::add(request).map(Some),
        ("bridge", Del) => none(bridge::del(request)),
        ("bridge", Check) => none(bridge::check(request)),
        ("bridge", Gc) => none(bridge::gc(request)),
        ("bridge", Status) => none(bridge::status(request)),
        ("host-local", Add) => host_local::add(request).map(Some),
        ("host-local", Del) => none(host_local::del(request)),
        ("host-local", Check) => none(host_local::check(request)),
        ("host-local", Gc) => none(host_local::gc(request)),
        ("host-local", Status) => Ok(None),
        ("portmap", Add) => portmap::add(request).map(Some),
        ("portmap", Del) => none(portmap::del(request)),
        ("portmap", Check) => none(portmap::check(request)),
        ("portmap", Gc) => none(portmap::gc(request)),
        ("portmap", Status) => none(portmap::status()),
        ("bandwidth", Add) => bandwidth::add(request).map(Some),
        ("bandwidth", Del) => none(bandwidth::del(request)),
        ("bandwidth", Check) => none(bandwidth::check(request)),
        ("bandwidth", Gc | Status) => Ok(None),
        ("loopback", Add) => loopback::add(request).map(Some),
        ("loopback", Del) => none(loopback::del(request)),
        ("loopback", Check) => none(loopback::check(request)),
        ("loopback", Gc | Status) => Ok(None),
        (other, command) => external::invoke(other, command, request),
    }
}

/// Calls the IPAM plugin the configuration names.
fn ipam(command: Command, request: &Request) -> Result<Option<Success>, Error> {
    match request.config["ipam"]["type"].as_str() {
        Some(kind) if !kind.is_empty() => invoke(kind, command, request),
        _ => Ok(None),
    }
}

/// Writes `value` to a sysctl of this thread's network namespace.
fn sysctl(key: &str, value: &str) -> Result<(), Error> {
    std::fs::write(format!("/proc/sys/{key}"), value).doing(|| format!("failed to set {key} to {value}"))
}
