//! Finds the workloads of an application that cannot migrate its data, so that their older images do no harm.

use std::collections::BTreeSet;

use image_name::ImageName;
use k8s_openapi::api::core::v1::Volume;

use crate::data::is_machine_interface;
use crate::databases::DATABASE_PORTS;
use crate::model::Application;
use crate::workload::Workload;

/// The last parts of the image names of web servers, proxies and tunnels, which keep nothing in a database.
const PROXIES: [&str; 11] = [
    "caddy",
    "cloudflared",
    "envoy",
    "haproxy",
    "httpd",
    "newt",
    "nginx",
    "nginx-unprivileged",
    "oauth2-proxy",
    "traefik",
    "varnish",
];

/// Returns the names of the workloads that write to no volume and can migrate no database. `databases` are the other
/// applications that this one uses as such.
///
/// A program may take a database's address from a mounted file or from its image, which no object shows. So where the
/// application has a database, every workload but a known proxy counts as its client.
pub fn workloads(application: &Application, databases: &[&Application]) -> BTreeSet<String> {
    let is_database = |workload| writes_files(workload) && may_serve_database(application, workload);
    let has_database = !databases.is_empty() || application.workloads.iter().any(is_database);

    let without_files = application.workloads.iter().filter(|workload| !writes_files(workload));
    let without_data = without_files.filter(|workload| !has_database || is_proxy(workload));
    without_data.map(|workload| workload.object.name.clone()).collect()
}

fn is_proxy(workload: &Workload) -> bool {
    let images = workload.images.iter().filter(|image| !image.is_isopods_own());
    let mut names = images.filter_map(|image| ImageName::new(&image.image).repository().rsplit('/').next());
    names.all(|name| PROXIES.contains(&name))
}

/// Whether a container of the workload can write files that outlast its pod.
fn writes_files(workload: &Workload) -> bool {
    let Some(spec) = &workload.template.spec else { return true };
    let holds_no_data = |volume: &Volume| {
        volume.empty_dir.is_some()
            || volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.projected.is_some()
            || volume.downward_api.is_some()
            || volume.host_path.as_ref().is_some_and(|host| is_machine_interface(&host.path))
    };

    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.filter(|mount| mount.read_only != Some(true)).any(|mount| {
        !spec.volumes.iter().flatten().any(|volume| volume.name == mount.name && holds_no_data(volume))
    })
}

/// Whether the workload has a database's port, or its ports are unknown.
fn may_serve_database(application: &Application, workload: &Workload) -> bool {
    let addresses = application.addresses.iter().chain(&application.inner_addresses);
    let mut ports = addresses
        .filter(|address| address.workload.as_ref() == Some(&workload.object))
        .filter_map(|address| address.target_port)
        .peekable();
    ports.peek().is_none() || ports.any(|port| DATABASE_PORTS.contains(&port))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{Objects, derive};

    /// A service of a Compose project, which mounts a directory.
    fn service(name: &str, image: &str, is_read_only: bool, ports: &[i32]) -> [Value; 2] {
        let metadata =
            json!({"namespace": "home", "name": name, "labels": {"compose.isopod.io/project": "home"}});
        let mount = json!({"name": "files", "mountPath": "/files", "readOnly": is_read_only});
        let spec = json!({"containers": [{"name": name, "image": image, "volumeMounts": [mount]}],
            "volumes": [{"name": "files", "hostPath": {"path": format!("/srv/{name}")}}]});
        let ports: Vec<Value> = ports.iter().map(|port| json!({"port": port})).collect();
        [
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
                "spec": {"template": {"metadata": {"labels": {"app": name}}, "spec": spec}}}),
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": {"selector": {"app": name}, "ports": ports}}),
        ]
    }

    #[test]
    fn beside_a_database_only_a_known_proxy_is_without_data() {
        for (case, image, is_read_only, ports, uses_outside_database, expected) in [
            ("any program before a site", "front:1", true, &[8000][..], false, true),
            ("a proxy before a database's client", "reg.test/library/nginx:1.26", true, &[5432], true, true),
            ("a proxy with a volume", "nginx:1.26", false, &[8000], false, false),
            ("only a mounted file names the database", "wiki:1", true, &[5432], false, false),
            ("a server with unknown ports", "wiki:1", true, &[], false, false),
            ("the database is another application", "wiki:1", true, &[8000], true, false),
            ("a name that only resembles a proxy's", "nginx/wiki-nginx:1", true, &[5432], false, false),
        ] {
            let objects =
                [service("first", image, is_read_only, &[80]), service("server", "server:1", false, ports)];
            let listing = derive(&Objects::from_values(objects.as_flattened()));
            let outside = Application::default();
            let databases = if uses_outside_database { vec![&outside] } else { Vec::new() };

            let found = workloads(listing.find("home").unwrap(), &databases);

            assert_eq!(Vec::from_iter(found), if expected { vec!["first"] } else { Vec::new() }, "{case}");
        }
    }
}
