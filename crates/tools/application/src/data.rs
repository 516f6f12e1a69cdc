//! Where an application keeps its files, under the names that its owner uses. Pure.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Volume};
use serde::Serialize;

use crate::compose::{Settings, VOLUME_NAME};
use crate::object_ref::{ObjectRef, annotation, name_of, namespace_of};
use crate::workload::Workload;

/// The host paths that pods mount to work with the machine, not to keep their files.
const INTERFACES: [&str; 14] = [
    "/dev",
    "/etc/cni",
    "/etc/localtime",
    "/etc/timezone",
    "/lib/modules",
    "/opt/cni",
    "/proc",
    "/run",
    "/sys",
    "/tmp/.X11-unix",
    "/var/lib/cni",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];
/// The directory in which desktops mount removable disks. It can hold data, although it is below `/run`.
const MEDIA: &str = "/run/media";

/// Whether this host path is an interface to the machine, such as `/dev`, `/var/log` or a file `*.sock`, and so holds
/// no application's data.
pub fn is_machine_interface(path: &str) -> bool {
    let is_listed = INTERFACES.iter().any(|interface| Path::new(path).starts_with(interface));
    is_listed && !Path::new(path).starts_with(MEDIA) || path.ends_with(".sock")
}

/// Where an application's files are stored: in a PersistentVolumeClaim, or at a path on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Storage {
    /// A PersistentVolumeClaim. Its namespace differs from the application's if a Compose project uses the volume of
    /// another project.
    Claim {
        namespace: String,
        name: String,
    },
    HostPath {
        path: String,
    },
}

impl Storage {
    /// Whether `other` is the same claim, or a host path within this host path.
    pub(crate) fn contains(&self, other: &Storage) -> bool {
        match (self, other) {
            (Storage::HostPath { path }, Storage::HostPath { path: other }) => {
                Path::new(other).starts_with(path)
            }
            _ => self == other,
        }
    }
}

/// One mount of a claim or host path in a container of a workload.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub workload: ObjectRef,
    pub path: String,
    pub is_read_only: bool,
}

/// A claim or a path on a node that belongs to an application.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Data {
    /// The name by which users know the data: a Compose file's `db_data` or `./html`, a claim template's name, or else
    /// the claim's name or the absolute path.
    pub name: String,
    /// Other names of the data: the claim's name, Docker's name of the volume, and other spellings of the path.
    pub aliases: Vec<String>,
    pub storage: Storage,
    /// Where containers mount the data, without init containers. Empty if no workload uses the data now.
    pub mounts: Vec<Mount>,
}

impl Data {
    /// Whether the application may write to the data: some mount is writable, or there are no mounts. Data without
    /// mounts belongs to a stopped Compose project, or is used only by init containers.
    pub fn is_written(&self) -> bool {
        self.mounts.is_empty() || self.mounts.iter().any(|mount| !mount.is_read_only)
    }
}

/// An index of the PersistentVolumeClaims of all namespaces.
pub(crate) struct Claims<'a> {
    by_name: HashMap<(&'a str, &'a str), &'a PersistentVolumeClaim>,
    /// The names of the claims that end in a number, as a StatefulSet's do. The key is the namespace and the name
    /// without that number, such as `data-db` for `data-db-0`.
    by_stem: HashMap<(&'a str, &'a str), Vec<&'a str>>,
}

impl<'a> Claims<'a> {
    pub fn new(claims: &'a [PersistentVolumeClaim]) -> Claims<'a> {
        let mut index = Claims { by_name: HashMap::new(), by_stem: HashMap::new() };
        for claim in claims {
            let (namespace, name) = (namespace_of(&claim.metadata), name_of(&claim.metadata));
            index.by_name.insert((namespace, name), claim);
            if let Some((stem, _)) = name.rsplit_once('-').filter(|(_, end)| end.parse::<u32>().is_ok()) {
                index.by_stem.entry((namespace, stem)).or_default().push(name);
            }
        }
        index
    }

    /// Returns the names of a StatefulSet's claims for one claim template. Besides the existing claims, it has the
    /// names that follow from the present pods, in case the caller may not read claims.
    fn of_template(&self, workload: &Workload, template: &str) -> Vec<String> {
        let stem = format!("{template}-{}", workload.object.name);
        let existing = self.by_stem.get(&(workload.object.namespace.as_str(), stem.as_str()));

        let mut names: Vec<String> = existing.into_iter().flatten().map(|name| (*name).to_owned()).collect();
        names.extend(workload.pods.iter().map(|pod| format!("{template}-{pod}")));
        names.sort();
        names.dedup();
        names
    }

    fn docker_name(&self, namespace: &str, name: &str) -> Option<String> {
        annotation(&self.by_name.get(&(namespace, name))?.metadata, VOLUME_NAME).map(str::to_owned)
    }
}

/// Collects the claims and host paths in which one application keeps its files, each with its names and mounts.
pub(crate) struct Inventory<'a> {
    claims: &'a Claims<'a>,
    project: Option<&'a Settings>,
    found: BTreeMap<Storage, Data>,
}

impl<'a> Inventory<'a> {
    pub fn new(claims: &'a Claims<'a>, project: Option<&'a Settings>) -> Inventory<'a> {
        Inventory { claims, project, found: BTreeMap::new() }
    }

    pub fn add_workload(&mut self, workload: &Workload) {
        let namespace = &workload.object.namespace;
        for template in &workload.claim_templates {
            for name in self.claims.of_template(workload, template) {
                let data = self.add(Storage::Claim { namespace: namespace.clone(), name: name.clone() });
                data.name.clone_from(template);
                data.aliases = vec![name];
                data.mounts.extend(mounts(workload, template));
            }
        }

        let volumes = workload.template.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        for volume in volumes.filter(|volume| !workload.claim_templates.contains(&volume.name)) {
            if let Some(storage) = storage_of(namespace, volume) {
                self.add(storage).mounts.extend(mounts(workload, &volume.name));
            }
        }
    }

    pub fn add(&mut self, storage: Storage) -> &mut Data {
        let mut names = match &storage {
            Storage::Claim { namespace, name } => self.names_of_claim(namespace, name),
            Storage::HostPath { path } => self.names_of_path(path),
        };
        names.dedup();

        let name = names.remove(0);
        self.found.entry(storage.clone()).or_insert(Data {
            name,
            aliases: names,
            storage,
            mounts: Vec::new(),
        })
    }

    pub fn finish(self) -> Vec<Data> {
        self.found.into_values().collect()
    }

    /// Returns the names by which users may refer to a claim, at least one. The name that they know best comes first:
    /// for a Compose volume, that is the name in the Compose file, to which Docker adds the project's name as a prefix.
    fn names_of_claim(&self, namespace: &str, claim: &str) -> Vec<String> {
        let Some(docker_name) = self.claims.docker_name(namespace, claim) else {
            return vec![claim.to_owned()];
        };
        let project = self.project.map_or(namespace, |settings| settings.project.as_str());
        let key = docker_name.strip_prefix(&format!("{project}_")).unwrap_or(&docker_name).to_owned();

        vec![key, claim.to_owned(), docker_name]
    }

    /// Returns the names by which users may refer to a host path, at least one. The name that they know best comes
    /// first, such as `./html` for a path in a Compose project's directory.
    fn names_of_path(&self, path: &str) -> Vec<String> {
        let project = self.project.filter(|settings| settings.contains(path));
        let relative =
            project.and_then(|settings| Path::new(path).strip_prefix(settings.directory()).ok()?.to_str());

        match relative {
            None => vec![path.to_owned()],
            Some("") => vec![".".to_owned(), path.to_owned()],
            Some(relative) => vec![format!("./{relative}"), relative.to_owned(), path.to_owned()],
        }
    }
}

fn storage_of(namespace: &str, volume: &Volume) -> Option<Storage> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(Storage::Claim { namespace: namespace.to_owned(), name: source.claim_name.clone() });
    }

    let path = &volume.host_path.as_ref()?.path;
    match pod_options::claim_at(path) {
        Some((lender, name)) => Some(Storage::Claim { namespace: lender.to_owned(), name: name.to_owned() }),
        None => (!is_machine_interface(path)).then(|| Storage::HostPath { path: path.clone() }),
    }
}

fn mounts(workload: &Workload, volume: &str) -> Vec<Mount> {
    let containers = workload.template.spec.iter().flat_map(|spec| &spec.containers);
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());

    mounts
        .filter(|mount| mount.name == volume)
        .map(|mount| Mount {
            workload: workload.object.clone(),
            path: mount.mount_path.clone(),
            is_read_only: mount.read_only == Some(true),
        })
        .collect()
}
