//! The IPAddress objects of cluster IPs. If servers race for an address, the one that creates its object wins.

use std::net::IpAddr;
use std::time::Duration;

use apimachinery::object::{Encoded, object_key};
use apimachinery::status::Status;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{NETWORKING, RESERVATION_TTL, service};
use crate::interfaces::Writer;

const RESOURCE: &str = "ipaddresses";
const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const MANAGER: &str = "ipallocator.k8s.io";

/// Claims `ip` for the Service `owner` (`namespace/name`). Returns false if the address belongs to something else.
pub(super) async fn claim(writer: &dyn Writer, ip: IpAddr, owner: &str) -> Result<bool, Status> {
    loop {
        match writer.create(NETWORKING, "v1", RESOURCE, object(ip, owner)).await {
            Ok(_) => return Ok(true),
            // The API of IPAddresses is turned off.
            Err(status) if status.code == 404 => return Ok(true),
            Err(status) if status.reason == "AlreadyExists" => {}
            Err(status) => return Err(status),
        }

        let Some(existing) = found(writer.read(NETWORKING, RESOURCE, "", &ip.to_string()).await)? else {
            continue;
        };
        // A leaked object is replaced even for the same Service, since others may delete it at any time.
        if !delete_if_leaked(writer, ip, &existing).await? {
            let holder = parent_service(&existing.to_value().map_err(Status::internal)?);
            return Ok(holder.as_deref() == Some(owner));
        }
    }
}

/// Whether an API server has made the object.
pub(super) fn is_managed(address: &Encoded) -> bool {
    address.attributes.label(MANAGED_BY) == Some(MANAGER)
}

/// Deletes the object of `ip` if it was left by a server that stopped between two writes, and returns whether it was.
pub(super) async fn delete_if_leaked(
    writer: &dyn Writer,
    ip: IpAddr,
    address: &Encoded,
) -> Result<bool, Status> {
    let value = address.to_value().map_err(Status::internal)?;
    if !is_managed(address) || address.attributes.deleting || is_recent(&value) {
        return Ok(false);
    }
    if let Some(holder) = parent_service(&value)
        && is_used_by(writer, ip, &holder).await?
    {
        return Ok(false);
    }

    delete(writer, address).await?;
    Ok(true)
}

/// Deletes the object of `ip` if it belongs to `owner`, unless another request has stored `owner` with that address.
pub(super) async fn release(writer: &dyn Writer, ip: IpAddr, owner: &str) -> Result<(), Status> {
    let Some(existing) = found(writer.read(NETWORKING, RESOURCE, "", &ip.to_string()).await)? else {
        return Ok(());
    };

    let holder = parent_service(&existing.to_value().map_err(Status::internal)?);
    if holder.as_deref() != Some(owner) || is_used_by(writer, ip, owner).await? {
        return Ok(());
    }
    delete(writer, &existing).await
}

fn object(ip: IpAddr, owner: &str) -> Value {
    let (namespace, name) = owner.split_once('/').unwrap_or(("", owner));
    let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IPAddress",
        "metadata": {
            "name": ip.to_string(),
            "labels": {
                "ipaddress.kubernetes.io/ip-family": family,
                MANAGED_BY: MANAGER,
            },
        },
        "spec": {"parentRef": {"group": "", "resource": "services", "namespace": namespace, "name": name}},
    })
}

fn parent_service(address: &Value) -> Option<String> {
    let text = |field: &str| address["spec"]["parentRef"][field].as_str().unwrap_or_default();
    let is_service = text("group").is_empty() && text("resource") == "services";
    is_service.then(|| object_key(text("namespace"), text("name")))
}

/// Whether the write of the address's Service may still be in flight.
fn is_recent(address: &Value) -> bool {
    let created =
        address["metadata"]["creationTimestamp"].as_str().and_then(|at| at.parse::<Timestamp>().ok());
    let age = created.and_then(|at| Duration::try_from(Timestamp::now().duration_since(at)).ok());
    age.is_none_or(|age| age < RESERVATION_TTL)
}

async fn is_used_by(writer: &dyn Writer, ip: IpAddr, owner: &str) -> Result<bool, Status> {
    let (namespace, name) = owner.split_once('/').unwrap_or(("", owner));
    let Some(stored) = found(writer.read("", "services", namespace, name).await)? else { return Ok(false) };
    Ok(service::values(&stored.to_value().map_err(Status::internal)?).addresses.contains(&ip))
}

async fn delete(writer: &dyn Writer, address: &Encoded) -> Result<(), Status> {
    match writer.delete_object(NETWORKING, RESOURCE, address).await {
        Err(status) if !matches!(status.code, 404 | 409) => Err(status),
        _ => Ok(()),
    }
}

fn found<T>(read: Result<T, Status>) -> Result<Option<T>, Status> {
    match read {
        Err(status) if status.code == 404 => Ok(None),
        other => other.map(Some),
    }
}
