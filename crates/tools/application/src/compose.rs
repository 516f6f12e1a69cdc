//! The annotations, labels and settings that `isopod compose` stores in a project's objects. The projects of every
//! release must stay readable.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::path::Path;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
pub use pod_options::{ONE_OFF, REVISION};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::object_ref::annotation;

/// The annotation of a project's namespace that has the project's [`Settings`] as JSON.
pub const SETTINGS: &str = "compose.isopod.io/settings";
/// The annotation of a project's namespace that has the last command, `up` or `down`, and the time when it began. Each
/// new value starts a change that `isopod undo` undoes as a whole.
pub const LAST_COMMAND: &str = "compose.isopod.io/last-command";
/// The annotation of a workload that has the ID of the image to which the service's tag pointed at the last `up`.
/// `isopod undo` leaves the annotation as it is. So the next `up` sees that the tag has not moved, and keeps the older
/// image that the undo has set.
pub const TAGGED_IMAGE: &str = "compose.isopod.io/tagged-image";
/// The annotation of a stopped workload that has the number of replicas to start again.
pub const STOPPED: &str = "compose.isopod.io/stopped";
/// The annotation of a workload that names the image with which its [`REVISION`] was computed, after `isopod update`
/// has replaced that image. The value is the image's pin (see [`Settings::pins`]), a space, and the image's ID.
pub const REVISION_IMAGE: &str = "compose.isopod.io/revision-image";
/// The annotation of a workload that lists the images whose installation a failed update or an undo has undone,
/// separated by spaces. Workloads of any deployer can have it.
pub const FAILED_IMAGES: &str = "isopod.io/failed-images";
/// The prefix of the annotations in which a project's namespace preserves the [`FAILED_IMAGES`] of the workloads that
/// `down` has removed. The workload's name follows the prefix.
pub const FAILED_IMAGES_PREFIX: &str = "failed-images.compose.isopod.io/";
/// The prefix of the names of images that exist only on the node, and in no registry.
pub const LOCAL_PREFIX: &str = "isopod.local/compose/";
/// The field manager with which `up` applies objects.
pub const FIELD_MANAGER: &str = "isopod-compose";
/// The field manager that owns a user's additions to an object, after `up` has replaced the object with a new one and
/// copied the additions over.
pub const ADDITIONS_MANAGER: &str = "isopod-compose-additions";
/// The annotation of an Ingress that the flag `--host` has created. It has the flag's value, such as
/// `web:8080=blog.lan`.
pub const SITE: &str = "compose.isopod.io/site";
/// The annotation of a service's pods that has the service's name as the Compose file spells it.
pub const SERVICE: &str = "compose.isopod.io/service";
/// The name of the init container that fills a service's volumes from its image.
pub const SEED_CONTAINER: &str = "isopod-seed";
/// The annotation of a claim that has the volume's Docker name, by which all Compose projects on the node know the
/// volume.
pub const VOLUME_NAME: &str = "compose.isopod.io/volume";

/// The state of a Compose project that is stored on its namespace between commands.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The project's name, before it was turned into a valid name for a namespace.
    pub project: String,
    /// The paths of the Compose files of the last `up`, separated by commas, or else the project's directory. Stored
    /// settings may have only this path, and neither `directory` nor `files`.
    pub origin: String,
    /// The directory against which the project's relative paths are resolved. Backups save the files that services
    /// mount from there. If this is `None`, [`Settings::directory()`] guesses the directory from `origin`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The paths of the files that define the project, such as its Compose files, on its node. Backups save these
    /// files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// The node on which `files` were left behind when the project moved to another node. `None` if they are on `node`.
    #[serde(rename = "filesNode", skip_serializing_if = "Option::is_none")]
    pub files_node: Option<String>,
    /// The sources of the bind mounts that backups save while the project is down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<String>,
    /// The node to which all pods of the project are tied.
    pub node: Option<String>,
    /// The values of `--host` in their earlier form. Compose's migration moves each to the annotation [`SITE`] of its
    /// Ingress.
    #[serde(rename = "sites", skip_serializing_if = "Vec::is_empty")]
    pub earlier_sites: Vec<Site>,
    /// Whether Traefik's labels become Ingresses.
    #[serde(rename = "traefikLabels", skip_serializing_if = "std::ops::Not::not")]
    pub traefik_labels: bool,
    /// The names of the Ingresses that `up` has made from Traefik's labels. Only `--host traefik` creates one of them
    /// again after a user has deleted it. `None` if Isopod 0.7.0 or earlier ran the last `up`, and so did not record them.
    #[serde(rename = "labelIngresses", skip_serializing_if = "Option::is_none")]
    pub label_ingresses: Option<BTreeSet<String>>,
    /// The inspected properties of the project's images, by image reference.
    pub images: BTreeMap<String, Image>,
    /// The pins of the project's images. The key is a tag among the `images`, and the value is its _pin_: a name that
    /// keeps referring to the same image even if the tag moves.
    pub pins: BTreeMap<String, String>,
    /// The image IDs of the pins (fixed image names; see `pins`) that are no longer current, by pin. An entry stays
    /// until its image is garbage-collected.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replaced: BTreeMap<String, String>,
    /// The restrictions of the project's Traefik service. They stay after that service has left the file, since the
    /// Ingress that replaces it must keep them. `None` if the project has had no such service.
    #[serde(rename = "traefikEntryPoints", skip_serializing_if = "Option::is_none")]
    pub entry_points: Option<EntryPoints>,
}

/// What Traefik's own configuration requires of all requests at its entry points. The keys of the maps are the names of
/// entry points in lower case, such as `websecure`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EntryPoints {
    /// The middlewares that precede those of each router, such as `auth@docker`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub middlewares: BTreeMap<String, Vec<String>>,
    /// The name of the TLS options, which may require clients' certificates.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tls_options: BTreeMap<String, String>,
    /// Why the configuration could not be read, so that any entry point may have further restrictions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
}

impl Settings {
    /// Parses the settings in a namespace's metadata. `None` if the namespace has none, and an error if they are
    /// malformed.
    pub fn read(namespace: &ObjectMeta) -> serde_json::Result<Option<Settings>> {
        let stored = annotation(namespace, SETTINGS).filter(|text| !text.is_empty());
        stored.map(serde_json::from_str).transpose()
    }

    /// Parses the settings in a namespace's metadata. `None` if they are missing or malformed. Code that saves or
    /// restores data must report malformed settings, and so uses [`Settings::read`].
    pub fn of(namespace: &ObjectMeta) -> Option<Settings> {
        Settings::read(namespace).ok().flatten()
    }

    /// Parses the settings of a namespace that is given whole, as JSON. `None` if they are missing or malformed.
    pub fn of_object(namespace: &Value) -> Option<Settings> {
        serde_json::from_str(namespace["metadata"]["annotations"][SETTINGS].as_str()?).ok()
    }

    /// Returns the directory against which the relative paths in the project's Compose files are resolved.
    pub fn directory(&self) -> &Path {
        let first = Path::new(self.origin.split(", ").next().unwrap_or_default());
        let is_file = first.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
        let guessed = first.parent().filter(|_| is_file).unwrap_or(first);

        self.directory.as_deref().map_or(guessed, Path::new)
    }

    /// Returns the path of the project's first Compose file that lies directly in the project's directory.
    pub fn compose_file(&self) -> Option<&str> {
        let is_compose_file = |file: &&str| {
            (file.ends_with(".yaml") || file.ends_with(".yml"))
                && Path::new(file).parent() == Some(self.directory())
        };
        self.files.iter().map(String::as_str).find(is_compose_file)
    }

    /// Whether the path is the project's directory or lies below it. Always false if that directory is `/` or unknown.
    pub fn contains(&self, path: &str) -> bool {
        let directory = self.directory();
        directory.parent().is_some() && Path::new(path).starts_with(directory)
    }
}

/// One value of the flag `--host`, such as `web:8080=blog.lan`: a Compose service that is published under a host name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub service: String,
    pub port: Option<NonZeroU16>,
    pub host: String,
}

impl std::fmt::Display for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}:{port}={}", self.service, self.host),
            None => write!(f, "{}={}", self.service, self.host),
        }
    }
}

impl std::str::FromStr for Site {
    type Err = String;

    fn from_str(text: &str) -> Result<Site, String> {
        let (service, host) = text.split_once('=').ok_or("expected SERVICE=HOST or SERVICE:PORT=HOST")?;
        let host = host.to_ascii_lowercase();
        if !apimachinery::validation::is_dns1123_subdomain(&host) || host.parse::<std::net::IpAddr>().is_ok()
        {
            return Err(format!("{host:?} is not a host name"));
        }

        let (service, port) = match service.split_once(':') {
            Some((service, port)) => {
                (service, Some(port.parse().map_err(|_| format!("{port:?} is not a port"))?))
            }
            None => (service, None),
        };
        Ok(Site { service: service.to_owned(), port, host })
    }
}

/// The properties of an image that Docker applies to its containers and Kubernetes does not, such as volumes and health
/// checks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Image {
    pub id: String,
    /// The image's command, if that is a single word.
    pub program: String,
    pub volumes: Vec<String>,
    /// The ports that the image exposes, such as `80/tcp`.
    pub ports: Vec<String>,
    /// Whether `ports` are inherited from a base image, and this image replaces the base image's command.
    pub inherits_ports: bool,
    /// The image's health check, with the keys of `healthcheck` in a Compose file.
    pub healthcheck: Value,
    /// The signal that stops the image's containers. Empty for the default, SIGTERM.
    pub stop_signal: String,
    /// The numeric IDs of users in the image, by name.
    pub users: BTreeMap<String, u32>,
    /// The numeric IDs of groups in the image, by name.
    pub groups: BTreeMap<String, u32>,
    /// How the image starts its program. `None` if the stored settings do not record that.
    pub launch: Option<Launch>,
}

/// How an image starts its program.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Launch {
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// The value of the image's environment variable `LD_PRELOAD`.
    pub preload: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_of_an_earlier_releases_project_follows_from_its_origin() {
        for origin in ["/srv/shop", "/srv/shop/a.yaml, /b.yaml"] {
            let project = Settings { origin: origin.into(), ..Settings::default() };
            assert!(project.contains("/srv/shop/nginx.conf") && !project.contains("/srv/films"));
        }
    }

    #[test]
    fn stored_settings_are_written_back_unchanged() {
        let stored = concat!(
            r#"{"project":"shop","origin":"/srv/compose.yaml","directory":"/srv","files":["/srv/.env"],"#,
            r#""filesNode":"old","mounts":["/srv/html"],"node":"new","#,
            r#""sites":[{"service":"web","port":80,"host":"shop.test"}],"traefikLabels":true,"#,
            r#""labelIngresses":["blog.test"],"#,
            r#""images":{},"pins":{"a":"a@sha256:1"},"replaced":{"a@sha256:0":"sha256:2"}}"#
        );
        let settings: Settings = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&settings).unwrap(), stored);
    }

    #[test]
    fn the_released_records_of_traefiks_ingresses_and_entry_points_are_read() {
        let stored = include_str!("../released/compose-settings-with-traefik.json");
        let settings: Settings = serde_json::from_str(stored).unwrap();
        assert_eq!(settings.label_ingresses, Some(BTreeSet::from(["blog.test".to_owned()])));

        let entry_points = settings.entry_points.unwrap();
        assert_eq!(entry_points.middlewares["websecure"], ["auth@docker"]);
        assert_eq!(entry_points.tls_options["private"], "mtls@file");
        assert!(entry_points.unreadable.is_some());
    }
}
