//! The inputs and the result of a conversion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use application::Workload;
use nix::sys::signal::Signal;

use crate::file::Dependencies;
use crate::machine::Machine;
use crate::names::object_name;
use crate::object::Object;

pub use application::compose::{EntryPoints, Image, Launch, Settings, Site};

/// The content of a secret or a config.
#[derive(Clone, Debug)]
pub struct File {
    pub bytes: Vec<u8>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// A claim of a project on the same node.
#[derive(Clone, Debug)]
pub struct KnownVolume {
    pub project: String,
    pub namespace: String,
    pub claim: String,
    /// The volume's name in Docker's terms. `None` if the claim records none: the name is then guessed from the claim's.
    pub docker_name: Option<String>,
    pub is_usable: bool,
}

impl KnownVolume {
    pub fn is_called(&self, name: &str) -> bool {
        match &self.docker_name {
            Some(known) => known == name,
            None => name
                .strip_prefix(&format!("{}_", self.project))
                .is_some_and(|key| object_name(key) == self.claim),
        }
    }
}

#[derive(Debug, Default)]
pub struct Facts {
    pub settings: Settings,
    /// Those of `--host`, or else those that the project has.
    pub sites: Vec<Site>,
    /// The sites that the project's Ingresses record now.
    pub served_sites: Vec<Site>,
    /// The names of the Ingresses that the project has now.
    pub ingresses: BTreeSet<String>,
    pub node_address: Option<String>,
    /// The address at which pods reach their node.
    pub host_gateway: Option<String>,
    pub node_architecture: Option<String>,
    /// The node's memory in bytes.
    pub node_memory: Option<u64>,
    /// The internal addresses of all nodes.
    pub node_addresses: Vec<String>,
    pub service_ranges: Vec<ipnet::IpNet>,
    /// Whether the node is on this machine.
    pub is_local: bool,
    pub has_nvidia_runtime: bool,
    pub volumes: Vec<KnownVolume>,
    /// The workloads of the node's other projects, by each of their names.
    pub containers: BTreeMap<String, Vec<Workload>>,
    /// The restrictions of the Traefik services that the node's other projects have or had.
    pub other_entry_points: Vec<EntryPoints>,
    /// By section and name, as `secrets.password`. Directories and large files are left out, and mounted instead.
    pub files: BTreeMap<String, File>,
    /// The sources of bind mounts that exist and are not directories.
    pub bound_files: BTreeSet<String>,
    /// By service: the pinned image that it keeps in place of its tag's.
    pub kept_images: BTreeMap<String, String>,
    /// The services that run the present image of their tag, without a pin.
    pub running_by_tag: BTreeSet<String>,
    /// The workloads that the project's services have now.
    pub workloads: Vec<Workload>,
    /// The IDs of the images that earlier commands have pinned, by their pins.
    pub earlier_pins: BTreeMap<String, String>,
}

impl Facts {
    /// The container runtime of the project's node, if that is on this machine and this user can reach it.
    pub fn runtime<M: Machine>(&self, machine: &M) -> Option<M::Runtime> {
        machine.runtime(self.settings.node.as_deref().filter(|_| self.is_local)?)
    }

    /// Whether the project in `namespace` has this claim now.
    pub fn has_claim(&self, namespace: &str, claim: &str) -> bool {
        self.volumes.iter().any(|volume| volume.namespace == namespace && volume.claim == claim)
    }

    /// Whether this Ingress of a Traefik label is missing although an earlier `up` may have created it. It may have had
    /// a password or other additions, which the labels do not bring back.
    pub fn is_deleted(&self, ingress: &str) -> bool {
        !self.ingresses.contains(ingress)
            && self.settings.label_ingresses.as_ref().is_none_or(|created| created.contains(ingress))
    }

    /// The image that a service is to run, if it was inspected. `reference` is its name in the file.
    pub fn image(&self, service: &str, reference: &str) -> Option<&Image> {
        let images = &self.settings.images;
        self.kept_images.get(service).and_then(|kept| images.get(kept)).or_else(|| images.get(reference))
    }

    /// The restrictions of the Traefik that has served the project's labels: its own, or else those of other projects.
    pub fn entry_points(&self) -> &[EntryPoints] {
        self.settings.entry_points.as_ref().map_or(self.other_entry_points.as_slice(), std::slice::from_ref)
    }

    /// The name that always means that image.
    pub fn pin(&self, service: &str, reference: &str) -> Option<&String> {
        self.kept_images.get(service).or_else(|| self.settings.pins.get(reference))
    }
}

/// A key that does not have its effect under Compose.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// As `service web` or `volume data`.
    pub owner: String,
    pub key: String,
    pub text: String,
    pub is_refusal: bool,
}

impl Finding {
    pub fn refusal(owner: String, key: &str, text: impl Into<String>) -> Finding {
        Finding { owner, key: key.into(), text: text.into(), is_refusal: true }
    }
}

/// A service with its objects.
#[derive(Debug)]
pub struct Unit {
    pub service: String,
    pub secrets: Vec<Object>,
    /// Its workload, as it is applied.
    pub manifest: Object,
    /// What the manifest says of the pods.
    pub workload: Workload,
    pub dependencies: Dependencies,
    /// How long a container may run without passing its health check.
    pub health_timeout: Duration,
    /// A digest of the settings for whose change Docker would recreate the containers. Unlike the revision, it leaves out
    /// the number of replicas and the content of the files of `secrets` and `configs`.
    pub configuration: String,
}

#[derive(Debug)]
pub struct Claim {
    pub object: Object,
    /// `None` for an anonymous volume.
    pub docker_name: Option<String>,
    /// `None` for a named volume.
    pub anonymous: Option<Anonymous>,
}

/// A volume without a name, from the file or from an image's `VOLUME`.
#[derive(Debug)]
pub struct Anonymous {
    pub service: String,
    /// Where the service mounts it.
    pub target: String,
    /// The ID of the service's image, or its name if it was not inspected.
    pub image: String,
    /// Whether each replica has a directory of its own in the claim.
    pub is_per_replica: bool,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub namespace: Object,
    pub claims: Vec<Claim>,
    /// Policies, Services and Ingresses, which are in place before any pod starts.
    pub network: Vec<Object>,
    /// The hosts in Traefik's labels that need a certificate.
    pub sites: Vec<Site>,
    /// The names of the Ingresses of Traefik's labels that stay deleted.
    pub deleted_ingresses: BTreeSet<String>,
    pub units: Vec<Unit>,
    pub findings: BTreeSet<Finding>,
}

impl Plan {
    /// All but the namespace.
    pub fn objects(&self) -> impl Iterator<Item = &Object> {
        let units = self.units.iter().flat_map(|unit| unit.secrets.iter().chain([&unit.manifest]));
        self.claims.iter().map(|claim| &claim.object).chain(&self.network).chain(units)
    }
}

pub fn parse_signal(name: &str) -> Option<Signal> {
    match name.parse::<i32>() {
        _ if name.is_empty() => Some(Signal::SIGTERM),
        Ok(number) => Signal::try_from(number).ok(),
        Err(_) => format!("SIG{}", name.to_uppercase().trim_start_matches("SIG")).parse().ok(),
    }
}
