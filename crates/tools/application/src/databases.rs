//! Finds the databases of an application: the other applications whose data a new version of it may migrate.

use std::collections::{BTreeMap, BTreeSet};

use client::{ApiError, JsonApi};
use k8s_openapi::api::core::v1::Service;
use pod_options::{NETWORKS, Networks};
use serde_json::json;

use crate::dependencies::{Settings, hosts_of, leads_to, settings_among};
use crate::listing::Listing;
use crate::model::Application;
use crate::object_ref::{ObjectRef, annotation};

/// The usual ports of databases. A server on such a port is a database even if it is published.
pub(crate) const DATABASE_PORTS: [i32; 14] =
    [1433, 1521, 3306, 5432, 5433, 5984, 6379, 6432, 7687, 8086, 9042, 9200, 26257, 27017];

/// The facts outside of workloads that show which applications use each other.
#[derive(Default)]
pub struct Wiring {
    settings: Settings,
    /// The Compose networks of each Service, on which other projects can reach it by a plain name.
    networks: BTreeMap<ObjectRef, Networks>,
}

impl Wiring {
    /// The wiring that these values of ConfigMaps and Secrets show, without Compose's networks.
    pub fn of(settings: Settings) -> Wiring {
        Wiring { settings, networks: BTreeMap::new() }
    }

    /// Reads the ConfigMaps and Secrets of the `clients`, and the networks of all Compose projects if a client is one.
    /// Leaves out the objects that the user may not read.
    pub async fn read(&mut self, api: &JsonApi, clients: &[&Application]) -> Result<(), ApiError> {
        let parts: BTreeSet<&ObjectRef> = clients.iter().flat_map(|client| &client.parts).collect();
        for ObjectRef { kind, namespace, name } in parts {
            if matches!(kind.as_str(), "ConfigMap" | "Secret") {
                let metadata = json!({"namespace": namespace, "name": name});
                let object = api.live(&json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})).await;
                self.settings.extend(settings_among(&unless_forbidden(object)?));
            }
        }

        if self.networks.is_empty() && clients.iter().any(|client| client.project.is_some()) {
            for Service { metadata, .. } in unless_forbidden(api.list_all::<Service>().await)? {
                let networks =
                    annotation(&metadata, NETWORKS).and_then(|text| serde_json::from_str(text).ok());
                self.networks
                    .extend(networks.map(|networks| (ObjectRef::of("Service", &metadata), networks)));
            }
        }
        Ok(())
    }

    /// Whether the settings of `client` name a Service of `server` that is a database's.
    pub fn uses_database(&self, client: &Application, server: &Application) -> bool {
        let mut services =
            server.parts.iter().filter(|part| part.kind == "Service" && !client.parts.contains(*part));
        services.any(|service| {
            is_database(server, service)
                && hosts_of(client, &self.settings).any(|host| {
                    leads_to(host, &client.namespace, service) || self.is_on_network(client, host, service)
                })
        })
    }

    /// Whether the Compose project `client` knows the `service` of another project as `host`. A project's own service
    /// of that name hides the others.
    fn is_on_network(&self, client: &Application, host: &str, service: &ObjectRef) -> bool {
        let Some(theirs) = self.networks.get(service) else { return false };
        let mut own = client.parts.iter().filter_map(|part| self.networks.get(part)).flatten();

        !own.clone().any(|(_, names)| names.contains(host))
            && own.any(|(network, _)| theirs.get(network).is_some_and(|names| names.contains(host)))
    }

    /// The applications in `listing` that one of the `clients` uses as a database, other than the `clients`.
    fn servers<'a>(&self, listing: &'a Listing, clients: &[&Application]) -> Vec<&'a Application> {
        let others = listing
            .applications
            .iter()
            .filter(|other| clients.iter().all(|own| own.scope() != other.scope()));
        others.filter(|server| clients.iter().any(|client| self.uses_database(client, server))).collect()
    }
}

/// Returns the applications with data that the `clients` use as databases, in any namespace of `listing`, and whether
/// or not others use them too. A database behind a proxy such as PgBouncer counts as well.
pub async fn used_by<'a>(
    api: &JsonApi,
    listing: &'a Listing,
    clients: &[&'a Application],
) -> Result<Vec<&'a Application>, ApiError> {
    let mut wiring = Wiring::default();
    let mut known = clients.to_vec();
    let mut unread = known.clone();
    while !unread.is_empty() {
        wiring.read(api, &unread).await?;
        unread = wiring.servers(listing, &known);
        known.extend(&unread);
    }

    Ok(known.split_off(clients.len()).into_iter().filter(|server| server.writes_data()).collect())
}

/// Whether the `service` of `server` counts as a database's: it has a database's port, or only pods can reach its
/// workload. A site with an address of its own is a neighbour, whose data no other application migrates.
fn is_database(server: &Application, service: &ObjectRef) -> bool {
    let inner = server.inner_addresses.iter().filter(|address| address.source == *service);
    let namesake =
        server.workloads.iter().map(|workload| &workload.object).find(|own| own.name == service.name);
    let workload = inner.clone().find_map(|address| address.workload.as_ref()).or(namesake);

    let published = server.addresses.iter().filter(|address| {
        workload.zip(address.workload.as_ref()).is_none_or(|(wanted, serving)| wanted == serving)
    });
    let mut ports =
        inner.chain(published.clone()).flat_map(|address| [Some(address.port), address.target_port]);
    published.count() == 0 || ports.any(|port| port.is_some_and(|port| DATABASE_PORTS.contains(&port)))
}

fn unless_forbidden<T: Default>(answer: Result<T, ApiError>) -> Result<T, ApiError> {
    match answer {
        Err(error) if error.code() == Some(403) => Ok(T::default()),
        answer => answer,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::{Objects, derive};

    /// A Deployment with a Service, whose variable has the value `host`.
    fn application(namespace: &str, name: &str, host: &str, port: Value) -> [Value; 2] {
        let metadata = json!({"namespace": namespace, "name": name});
        let spec = json!({"containers": [{"env": [{"name": "A", "value": host}]}]});
        [
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
                "spec": {"template": {"metadata": {"labels": {"app": name}}, "spec": spec}}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": {"selector": {"app": name}, "ports": [port]}}),
        ]
    }

    fn listing(host: &str, port: Value) -> Listing {
        let objects =
            [application("home", "web", host, json!({"port": 80})), application("db", "postgres", "", port)];
        derive(&Objects::from_values(objects.as_flattened()))
    }

    #[test]
    fn a_server_is_a_database_unless_it_is_a_site_with_its_own_address() {
        for (case, host, port, expected) in [
            ("in another namespace", "postgres.db.svc", json!({"port": 5432}), 1),
            ("a name of the own namespace", "postgres", json!({"port": 5432}), 0),
            ("published", "postgres.db", json!({"port": 5432, "nodePort": 30000}), 1),
            ("only for pods", "http://postgres.db", json!({"port": 80}), 1),
            ("a site", "http://postgres.db", json!({"port": 80, "nodePort": 30000}), 0),
        ] {
            let listing = listing(host, port);
            let servers = Wiring::default().servers(&listing, &[listing.find("web").unwrap()]);
            assert_eq!(servers.len(), expected, "{case}");
        }
    }

    #[test]
    fn a_project_reaches_another_projects_database_on_a_shared_network() {
        let listing = listing("pg", json!({"port": 5432}));
        let theirs = (
            ObjectRef::new("Service", "db", "postgres"),
            serde_json::from_str(r#"{"back": ["pg"]}"#).unwrap(),
        );

        for (own, expected) in
            [(r#"{"back": ["web"]}"#, 1), (r#"{"front": ["web"]}"#, 0), (r#"{"back": ["pg"]}"#, 0)]
        {
            let ours = (ObjectRef::new("Service", "home", "web"), serde_json::from_str(own).unwrap());
            let wiring = Wiring { networks: [ours, theirs.clone()].into(), ..Wiring::default() };
            assert_eq!(wiring.servers(&listing, &[listing.find("web").unwrap()]).len(), expected, "{own}");
        }
    }
}
