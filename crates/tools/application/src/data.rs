//! Where an application keeps its files, under the names that its owner uses. Pure.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Volume};
use serde::Serialize;

use crate::compose::{Settings, VOLUME_NAME};
use crate::object_ref::{ObjectRef, annotation, name_of, namespace_of};
use crate::workload::Workload;

/// Pods mount these to work with the machine, not to keep their files.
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
/// Where desktops mount removable disks.
const MEDIA: &str = "/run/media";

/// Whether pods mount this path of a node to work with the machine, so that none keeps files there.
pub fn is_machine_interface(path: &str) -> bool {
    let is_listed = INTERFACES.iter().any(|interface| Path::new(path).starts_with(interface));
    is_listed && !Path::new(path).starts_with(MEDIA) || path.ends_with(".sock")
}

/// Where the files are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Storage {
    /// The namespace is not the application's if a Compose project uses the volume of another.
    Claim {
        namespace: String,
        name: String,
    },
    HostPath {
        path: String,
    },
}

impl Storage {
    /// Whether `other` is the same claim, or a path within this one.
    pub(crate) fn contains(&self, other: &Storage) -> bool {
        match (self, other) {
            (Storage::HostPath { path }, Storage::HostPath { path: other }) => {
                Path::new(other).starts_with(path)
            }
            _ => self == other,
        }
    }
}

/// One place at which a container sees the data.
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
    /// A Compose file's `db_data` or `./html`, a claim template's name, or else the claim's name or the absolute path.
    pub name: String,
    /// Its other names: the claim's, Docker's name of the volume, and other spellings of the path.
    pub aliases: Vec<String>,
    pub storage: Storage,
    /// Empty if no workload uses it now. Init containers are left out.
    pub mounts: Vec<Mount>,
}

impl Data {
    /// Data without mounts is that of a stopped project, or only init containers use it.
    pub fn is_written(&self) -> bool {
        self.mounts.is_empty() || self.mounts.iter().any(|mount| !mount.is_read_only)
    }
}

/// The claims of all namespaces.
pub(crate) struct Claims<'a> {
    by_name: HashMap<(&'a str, &'a str), &'a PersistentVolumeClaim>,
    /// The names that end in a number, as those of a StatefulSet do, by their namespace and what precedes the number.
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

    /// The claims that exist for a template, and those that the present pods have, in case claims cannot be read.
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

/// Collects the data of one application.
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

    /// At least one, and the owner's first. Docker puts the project's name before the name in the file.
    fn names_of_claim(&self, namespace: &str, claim: &str) -> Vec<String> {
        let Some(docker_name) = self.claims.docker_name(namespace, claim) else {
            return vec![claim.to_owned()];
        };
        let project = self.project.map_or(namespace, |settings| settings.project.as_str());
        let key = docker_name.strip_prefix(&format!("{project}_")).unwrap_or(&docker_name).to_owned();

        vec![key, claim.to_owned(), docker_name]
    }

    /// At least one, and the owner's first.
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
