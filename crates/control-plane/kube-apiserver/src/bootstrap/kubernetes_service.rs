//! The `default/kubernetes` Service and its endpoints: the live API servers.

use std::net::IpAddr;

use apimachinery::status::Status;
use serde_json::{Value, json};

use super::{Bootstrap, Options};

const NAME: &str = "kubernetes";
const NAMESPACE: &str = "default";

/// The address of the service: the first of the service range.
pub fn cluster_ip(options: &Options) -> Option<IpAddr> {
    let cidr = options.service_cidrs.first()?;
    // Skip the network address, which the `ipnet` crate includes for IPv6.
    cidr.hosts().find(|ip| *ip != cidr.network())
}

fn service(options: &Options) -> Option<Value> {
    let mut port =
        json!({"name": "https", "protocol": "TCP", "port": 443, "targetPort": options.secure_port});
    if options.node_port > 0 {
        port["nodePort"] = options.node_port.into();
    }
    Some(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": NAME,
            "namespace": NAMESPACE,
            "labels": {"provider": "kubernetes", "component": "apiserver"},
        },
        "spec": {
            "clusterIP": cluster_ip(options)?.to_string(),
            "ipFamilyPolicy": "SingleStack",
            "sessionAffinity": "None",
            "type": if options.node_port > 0 { "NodePort" } else { "ClusterIP" },
            "ports": [port],
        },
    }))
}

fn port(options: &Options) -> Value {
    json!({"name": "https", "port": options.secure_port, "protocol": "TCP"})
}

fn endpoints(options: &Options, servers: &[IpAddr]) -> Value {
    let addresses: Vec<Value> = servers.iter().map(|server| json!({"ip": server.to_string()})).collect();
    json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {
            "name": NAME,
            "namespace": NAMESPACE,
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
        },
        "subsets": [{"addresses": addresses, "ports": [port(options)]}],
    })
}

fn endpoint_slice(options: &Options, servers: &[IpAddr]) -> Value {
    let endpoints: Vec<Value> = servers
        .iter()
        .map(|server| json!({"addresses": [server.to_string()], "conditions": {"ready": true}}))
        .collect();
    let family = if options.advertise_address.is_ipv4() { "IPv4" } else { "IPv6" };
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": NAME,
            "namespace": NAMESPACE,
            "labels": {"kubernetes.io/service-name": NAME},
        },
        "addressType": family,
        "endpoints": endpoints,
        "ports": [port(options)],
    })
}

/// The stored object with the desired fields applied; `None` if it is up to date.
fn changed(stored: &Value, wanted: &Value, members: &[&str]) -> Option<Value> {
    let mut object = stored.clone();
    for member in members {
        object[*member] = wanted[*member].clone();
    }
    for (key, value) in wanted["metadata"]["labels"].as_object().into_iter().flatten() {
        if !object["metadata"]["labels"].is_object() {
            object["metadata"]["labels"] = json!({});
        }
        object["metadata"]["labels"][key] = value.clone();
    }
    (object != *stored).then_some(object)
}

impl Bootstrap {
    /// Returns false if a write has failed.
    pub(super) async fn ensure_kubernetes_service(&self) -> bool {
        let mut settled = true;
        for result in [self.ensure_service().await, self.ensure_endpoints().await] {
            match result {
                // After a conflict, the other write brings the next pass.
                Err(error) if !matches!(error.code, 404 | 409) => {
                    tracing::warn!(
                        %error,
                        "failed to update the Service default/kubernetes or its endpoints"
                    );
                    settled = false;
                }
                _ => {}
            }
        }
        settled
    }

    /// Gives the Service this server's type and ports. Only a start does so, since servers may have different flags.
    pub(super) async fn update_service_ports(&self) -> Result<(), Status> {
        let Some(wanted) = service(&self.options) else { return Ok(()) };
        let Some(stored) = self.objects.get("", "services", NAMESPACE, NAME) else { return Ok(()) };
        let stored = stored.to_value().map_err(Status::internal)?;

        let mut object = stored.clone();
        for field in ["type", "ports"] {
            object["spec"][field] = wanted["spec"][field].clone();
        }
        if object != stored {
            self.writer.update("", "v1", "services", object).await?;
        }
        Ok(())
    }

    async fn ensure_service(&self) -> Result<(), Status> {
        if self.objects.get("", "services", NAMESPACE, NAME).is_some() {
            return Ok(());
        }
        let Some(service) = service(&self.options) else { return Ok(()) };
        ignore_existing(self.writer.create("", "v1", "services", service).await)
    }

    async fn ensure_endpoints(&self) -> Result<(), Status> {
        let own = self.options.advertise_address;
        let mut servers = self.servers.borrow().clone();
        let is_only_family = servers.iter().all(|server| server.is_ipv4() == own.is_ipv4());
        // A slice has addresses of one family.
        servers.retain(|server| server.is_ipv4() == own.is_ipv4());
        if servers.is_empty() {
            // Do not remove other servers' endpoints before the server list is known.
            return Ok(());
        }
        type Wanted<'a> = (&'a str, &'a str, Value, &'a [&'a str], &'a str);
        let objects: [Wanted<'_>; 2] = [
            ("", "endpoints", endpoints(&self.options, &servers), &["subsets"], "/subsets/0/ports"),
            (
                "discovery.k8s.io",
                "endpointslices",
                endpoint_slice(&self.options, &servers),
                &["addressType", "endpoints", "ports"],
                "/ports",
            ),
        ];
        for (group, resource, mut wanted, members, ports) in objects {
            match self.objects.get(group, resource, NAMESPACE, NAME).and_then(|o| o.to_value().ok()) {
                None => ignore_existing(self.writer.create(group, "v1", resource, wanted).await)?,
                // The field is immutable. Live servers of both families would keep replacing each other's slice.
                Some(stored) if stored["addressType"] != wanted["addressType"] && is_only_family => {
                    self.writer.delete(group, resource, NAMESPACE, NAME).await?;
                    ignore_existing(self.writer.create(group, "v1", resource, wanted).await)?;
                }
                Some(stored) => {
                    // Servers with different ports would otherwise keep overwriting each other.
                    if let Some(kept) =
                        stored.pointer(ports).filter(|kept| servers.len() > 1 && kept.is_array())
                        && let Some(place) = wanted.pointer_mut(ports)
                    {
                        *place = kept.clone();
                    }
                    if let Some(object) = changed(&stored, &wanted, members) {
                        self.writer.update(group, "v1", resource, object).await?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn ignore_existing<T>(result: Result<T, Status>) -> Result<(), Status> {
    match result {
        Err(status) if status.reason != "AlreadyExists" => Err(status),
        _ => Ok(()),
    }
}
