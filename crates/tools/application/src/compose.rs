//! What `isopod compose` stores in a project's objects. Projects of earlier releases must stay readable.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::Path;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::object_ref::annotation;

/// On the namespace: its [`Settings`] as JSON.
pub const SETTINGS: &str = "compose.isopod.io/settings";
/// On the namespace: `up` or `down`, and when it began. Each new value starts a change that `isopod undo` takes back whole.
pub const LAST_COMMAND: &str = "compose.isopod.io/last-command";
/// On a workload: the ID of the image that the service's tag meant at its last `up`. `isopod undo` leaves it as it is,
/// so the next `up` sees that the tag has not moved, and keeps the image that has returned.
pub const TAGGED_IMAGE: &str = "compose.isopod.io/tagged-image";
/// On a stopped workload: the number of replicas to start again.
pub const STOPPED: &str = "compose.isopod.io/stopped";
/// On a pod: a digest of its template, its Secrets and its image.
pub const REVISION: &str = "compose.isopod.io/revision";
/// On a workload whose image `isopod update` has replaced: the pin and the ID of the image that its [`REVISION`] was
/// computed with, with a space between.
pub const REVISION_IMAGE: &str = "compose.isopod.io/revision-image";
/// On a workload of any deployer: the images that an update or an undo has taken back, with spaces between.
pub const FAILED_IMAGES: &str = "isopod.io/failed-images";
/// On the namespace, before the name of a workload: the [`FAILED_IMAGES`] that it had when `down` removed it.
pub const FAILED_IMAGES_PREFIX: &str = "failed-images.compose.isopod.io/";
/// Of the tags of images that no registry has.
pub const LOCAL_PREFIX: &str = "isopod.local/compose/";
/// The field manager with which `up` applies objects.
pub const FIELD_MANAGER: &str = "isopod-compose";
/// The field manager of what a user had added to an object, once `up` has created another object in its place.
pub const ADDITIONS_MANAGER: &str = "isopod-compose-additions";
/// On the Ingress of a `--host`: the flag's value, such as `web:8080=blog.lan`.
pub const SITE: &str = "compose.isopod.io/site";
/// On the pods of a service: its name as the file has it.
pub const SERVICE: &str = "compose.isopod.io/service";
/// The init container that fills a service's volumes from its image.
pub const SEED_CONTAINER: &str = "isopod-seed";
/// On a claim: the name by which all projects of its node know the volume.
pub const VOLUME_NAME: &str = "compose.isopod.io/volume";
/// A label on the objects of `run`: the workload of the service that was copied.
pub const ONE_OFF: &str = "compose.isopod.io/one-off";

/// What a project's namespace remembers between commands.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The name before it was made valid for a namespace.
    pub project: String,
    /// The files of the last `up`, or else its directory. Earlier releases store no other path.
    pub origin: String,
    /// The base of its relative paths. Backups save what services mount from there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The files on its node that define it, which backups save.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// The node on which those files have stayed when the project moved.
    #[serde(rename = "filesNode", skip_serializing_if = "Option::is_none")]
    pub files_node: Option<String>,
    /// The sources of the bind mounts that backups save while the project is down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<String>,
    /// The node to which all its pods are tied.
    pub node: Option<String>,
    /// The sites that 0.5.0 or earlier has stored here. Each stays only until its Ingress has the annotation [`SITE`].
    #[serde(rename = "sites", skip_serializing_if = "Vec::is_empty")]
    pub earlier_sites: Vec<Site>,
    /// Whether Traefik's labels become Ingresses.
    #[serde(rename = "traefikLabels", skip_serializing_if = "std::ops::Not::not")]
    pub traefik_labels: bool,
    pub images: BTreeMap<String, Image>,
    /// For each tag among the `images`, a name that always means that very image.
    pub pins: BTreeMap<String, String>,
    /// Earlier pins with the IDs of their images, until those are collected.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replaced: BTreeMap<String, String>,
}

impl Settings {
    /// The settings in a namespace's metadata. `None` if it has none.
    pub fn read(namespace: &ObjectMeta) -> serde_json::Result<Option<Settings>> {
        let stored = annotation(namespace, SETTINGS).filter(|text| !text.is_empty());
        stored.map(serde_json::from_str).transpose()
    }

    /// As [`Settings::read`], but also `None` if they are malformed. Whoever saves or restores data must report that.
    pub fn of(namespace: &ObjectMeta) -> Option<Settings> {
        Settings::read(namespace).ok().flatten()
    }

    /// As [`Settings::of`], for a whole namespace as JSON.
    pub fn of_object(namespace: &Value) -> Option<Settings> {
        serde_json::from_str(namespace["metadata"]["annotations"][SETTINGS].as_str()?).ok()
    }

    /// Where the relative paths in its Compose files begin.
    pub fn directory(&self) -> &Path {
        let first = Path::new(self.origin.split(", ").next().unwrap_or_default());
        let is_file = first.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
        let guessed = first.parent().filter(|_| is_file).unwrap_or(first);

        self.directory.as_deref().map_or(guessed, Path::new)
    }

    /// The first of its Compose files that is in its directory.
    pub fn compose_file(&self) -> Option<&str> {
        let is_compose_file = |file: &&str| {
            (file.ends_with(".yaml") || file.ends_with(".yml"))
                && Path::new(file).parent() == Some(self.directory())
        };
        self.files.iter().map(String::as_str).find(is_compose_file)
    }

    /// Whether the path is in the project's directory.
    pub fn contains(&self, path: &str) -> bool {
        let directory = self.directory();
        directory.parent().is_some() && Path::new(path).starts_with(directory)
    }
}

/// One `--host`.
#[derive(Clone, Debug, Serialize, Deserialize)]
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

/// What Docker takes from an image and Kubernetes does not.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Image {
    pub id: String,
    /// Its command, if that is one word.
    pub program: String,
    pub volumes: Vec<String>,
    /// As `80/tcp`.
    pub ports: Vec<String>,
    /// Whether the ports are those of a base image whose command it replaces.
    pub inherits_ports: bool,
    /// With Compose's keys.
    pub healthcheck: Value,
    /// Empty for the default, SIGTERM.
    pub stop_signal: String,
    pub users: BTreeMap<String, u32>,
    pub groups: BTreeMap<String, u32>,
    /// `None` if an earlier release inspected the image.
    pub launch: Option<Launch>,
}

/// How an image starts its program.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Launch {
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// Its `LD_PRELOAD`.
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
            r#""images":{},"pins":{"a":"a@sha256:1"},"replaced":{"a@sha256:0":"sha256:2"}}"#
        );
        let settings: Settings = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&settings).unwrap(), stored);
    }
}
