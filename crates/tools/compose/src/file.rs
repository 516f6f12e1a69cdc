//! A project as `compose config --format json` prints it, in any release since 2.0.
//!
//! A key can take effect only through a field here. Decoding collects all other keys, which `convert::keys` reports.
//! Compose leaves out what is empty, so an empty text or list means that the key is not set.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use image_name::ImageName;
use serde::{Deserialize, Deserializer, Serialize};
use serde_ignored::Path;
use serde_json::Value;

use crate::names::object_name;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Project {
    pub name: String,
    pub services: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, FileDefinition>,
    pub configs: BTreeMap<String, FileDefinition>,
    /// The keys outside the services that no field reads, each after its owner, such as `volume data`.
    #[serde(skip)]
    pub unread_keys: BTreeSet<(String, String)>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    pub annotations: BTreeMap<String, String>,
    pub build: Option<Build>,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub command: Option<Vec<String>>,
    pub configs: Vec<FileReference>,
    pub container_name: Option<String>,
    pub cpu_period: Scalar,
    pub cpu_quota: Scalar,
    pub cpus: Scalar,
    pub depends_on: Dependencies,
    pub deploy: Deploy,
    pub device_cgroup_rules: Vec<String>,
    pub devices: Vec<Syntax<String, DeviceMapping>>,
    pub dns: Vec<String>,
    pub dns_opt: Vec<String>,
    pub dns_search: Vec<String>,
    pub domainname: Option<String>,
    pub entrypoint: Option<Vec<String>>,
    pub environment: BTreeMap<String, Option<Scalar>>,
    pub expose: Vec<Scalar>,
    pub external_links: Vec<String>,
    #[serde(deserialize_with = "hosts")]
    pub extra_hosts: Vec<(String, String)>,
    pub gpus: Option<Syntax<String, Vec<GpuRequest>>>,
    pub group_add: Vec<Scalar>,
    pub healthcheck: Healthcheck,
    pub hostname: Option<String>,
    pub image: String,
    pub init: bool,
    pub ipc: String,
    pub labels: BTreeMap<String, String>,
    pub links: Vec<String>,
    pub mem_limit: Scalar,
    pub network_mode: String,
    pub networks: BTreeMap<String, Option<Membership>>,
    pub pid: String,
    pub pids_limit: Scalar,
    pub platform: String,
    pub ports: Vec<PortMapping>,
    pub post_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
    pub privileged: bool,
    pub pull_policy: String,
    pub read_only: bool,
    pub restart: String,
    pub runtime: String,
    pub scale: Option<i32>,
    pub secrets: Vec<FileReference>,
    pub security_opt: Vec<String>,
    pub shm_size: Option<Scalar>,
    pub stdin_open: Option<bool>,
    pub stop_grace_period: Option<String>,
    pub stop_signal: Option<String>,
    pub sysctls: BTreeMap<String, Scalar>,
    pub tmpfs: Vec<String>,
    pub tty: Option<bool>,
    pub ulimits: BTreeMap<String, Syntax<Scalar, UlimitPair>>,
    pub user: String,
    pub userns_mode: String,
    pub volumes: Vec<Mount>,
    pub volumes_from: Vec<String>,
    pub working_dir: Option<String>,
    /// The keys that no field reads, as paths without list indexes and the names of dependencies and networks.
    #[serde(skip)]
    pub unread_keys: BTreeSet<String>,
}

/// A string or a number as text. Releases of Compose differ in which they print.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "Value")]
pub struct Scalar(pub String);

/// A key that can be written in two ways.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum Syntax<Short, Long> {
    Long(Long),
    Short(Short),
}

/// By the name of the service that is needed.
pub type Dependencies = BTreeMap<String, Dependency>;

/// Workloads store it with the keys that Compose has printed, in this order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub condition: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub required: Option<bool>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restart: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Build {
    pub additional_contexts: BTreeMap<String, String>,
    pub args: BTreeMap<String, Option<String>>,
    pub cache_from: Vec<String>,
    pub cache_to: Vec<String>,
    pub context: String,
    pub dockerfile: String,
    pub dockerfile_inline: Option<String>,
    pub entitlements: Vec<String>,
    #[serde(deserialize_with = "hosts")]
    pub extra_hosts: Vec<(String, String)>,
    pub labels: BTreeMap<String, String>,
    pub network: Option<String>,
    pub no_cache: bool,
    pub pull: bool,
    /// Only a flag sets it.
    #[serde(skip)]
    pub quiet: bool,
    pub secrets: Vec<BuildSecret>,
    pub shm_size: Option<Scalar>,
    pub ssh: Vec<String>,
    pub tags: Vec<String>,
    pub target: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct BuildSecret {
    pub source: String,
    pub target: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Deploy {
    pub replicas: Option<i32>,
    pub resources: Resources,
    pub restart_policy: RestartPolicy,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub limits: Limits,
    pub reservations: Reservations,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Limits {
    pub cpus: Scalar,
    pub memory: Scalar,
    pub pids: Scalar,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Reservations {
    pub devices: Vec<GpuRequest>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct RestartPolicy {
    pub condition: Option<String>,
    pub max_attempts: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceMapping {
    pub source: String,
    pub target: String,
    pub permissions: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GpuRequest {
    pub capabilities: Vec<String>,
    pub count: Scalar,
    pub device_ids: Vec<Scalar>,
    pub driver: String,
    pub options: Option<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    pub disable: bool,
    pub interval: Option<String>,
    pub retries: Option<u64>,
    pub start_interval: Option<String>,
    pub start_period: Option<String>,
    pub test: Option<Vec<String>>,
    pub timeout: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Hook {
    pub command: Option<Vec<String>>,
}

/// A service's place in a network.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Membership {
    pub aliases: Vec<String>,
    pub ipv4_address: Option<String>,
    pub ipv6_address: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PortMapping {
    pub host_ip: Option<String>,
    pub protocol: Option<String>,
    /// A number or a range.
    pub published: Scalar,
    pub target: i64,
}

/// Compose leaves out a limit of 0.
#[derive(Clone, Debug, Deserialize)]
pub struct UlimitPair {
    pub soft: Option<Scalar>,
    pub hard: Option<Scalar>,
}

/// An entry of a service's `volumes`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Mount {
    #[serde(rename = "type")]
    pub kind: String,
    pub source: String,
    pub target: String,
    pub read_only: bool,
    pub bind: Option<BindOptions>,
    pub volume: VolumeOptions,
    pub tmpfs: TmpfsOptions,
}

#[derive(Clone, Debug, Deserialize)]
pub struct BindOptions {
    pub create_host_path: Option<bool>,
    pub propagation: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct VolumeOptions {
    pub nocopy: bool,
    pub subpath: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct TmpfsOptions {
    pub size: Option<Scalar>,
    /// A number, or a text of octal digits.
    pub mode: Option<Syntax<u32, String>>,
    /// Only the short syntax has an owner.
    #[serde(skip)]
    pub uid: Option<u32>,
    #[serde(skip)]
    pub gid: Option<u32>,
}

/// An entry of a service's `secrets` or `configs`.
#[derive(Clone, Debug, Deserialize)]
pub struct FileReference {
    pub source: String,
    pub target: Option<String>,
    pub uid: Option<Scalar>,
    pub gid: Option<Scalar>,
    /// As a text, it is octal.
    pub mode: Option<Syntax<u32, String>>,
}

/// An entry of the project's `secrets` or `configs`.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct FileDefinition {
    pub file: Option<String>,
    pub environment: Option<String>,
    pub content: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Network {
    pub name: Option<String>,
    pub driver: String,
    pub driver_opts: BTreeMap<String, Scalar>,
    pub internal: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Its name in Docker. It is empty for an anonymous volume.
    pub name: String,
    pub driver: String,
    pub driver_opts: BTreeMap<String, Scalar>,
    pub external: bool,
}

impl From<Value> for Scalar {
    fn from(value: Value) -> Scalar {
        Scalar(if let Value::String(text) = value { text } else { value.to_string() })
    }
}

/// Each host with its address. Older releases of Compose print a map, or separate by a colon.
fn hosts<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<(String, String)>, D::Error> {
    let pair = |entry: &String| entry.split_once(['=', ':']).map(|(host, ip)| (host.into(), ip.into()));
    Ok(match Syntax::<Vec<String>, BTreeMap<String, String>>::deserialize(input)? {
        Syntax::Short(entries) => entries.iter().filter_map(pair).collect(),
        Syntax::Long(addresses) => addresses.into_iter().collect(),
    })
}

/// The keys that lead to a place in `root`, and the value there.
fn locate<'a>(path: &Path<'_>, root: &'a Value) -> (Vec<String>, &'a Value) {
    match path {
        Path::Root => (Vec::new(), root),
        Path::Map { parent, key } => {
            let (keys, value) = locate(parent, root);
            ([keys, vec![key.clone()]].concat(), &value[key])
        }
        Path::Seq { parent, index } => {
            let (keys, value) = locate(parent, root);
            (keys, &value[*index])
        }
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            locate(parent, root)
        }
    }
}

impl Project {
    /// Fails if a key has a value of an unexpected type.
    pub fn decode(json: &Value) -> Result<Project> {
        let mut unread = Vec::new();
        let mut collect = |path: Path<'_>| {
            let (keys, value) = locate(&path, json);
            let is_unset = value.is_null() || *value == false || *value == serde_json::json!({});
            if !is_unset && !keys.last().is_some_and(|key| key.starts_with("x-")) {
                unread.push(keys);
            }
        };
        let decoded = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(json, &mut collect));
        let mut project: Project = decoded.context("read the output of compose config")?;

        for keys in unread {
            let [section, name, path @ ..] = &keys[..] else {
                project.unread_keys.insert(("project".into(), keys.concat()));
                continue;
            };
            let key = match path {
                [named, _, key] if named == "depends_on" || named == "networks" => format!("{named}.{key}"),
                _ => path.join("."),
            };
            match project.services.get_mut(name).filter(|_| section == "services") {
                Some(service) => service.unread_keys.insert(key),
                None => {
                    project.unread_keys.insert((format!("{} {name}", section.trim_end_matches('s')), key))
                }
            };
        }
        Ok(project)
    }

    /// The image of a service. Built images get their registry spelled out, which Docker and Podman would choose differently.
    pub fn image_of(&self, name: &str) -> String {
        let service = self.services.get(name);
        let image = match service.map_or("", |service| &service.image) {
            "" => format!("{}-{name}", self.name).to_lowercase(),
            image => image.to_owned(),
        };
        if service.is_none_or(|service| service.build.is_none()) || ImageName::new(&image).has_registry() {
            image
        } else if image.contains('/') {
            format!("docker.io/{image}")
        } else {
            format!("docker.io/library/{image}")
        }
    }

    /// An entry of `secrets` or `configs`.
    pub fn file(&self, section: &str, key: &str) -> FileDefinition {
        let definitions = if section == "secrets" { &self.secrets } else { &self.configs };
        definitions.get(key).cloned().unwrap_or_default()
    }

    /// The claim of the volume that has this name in Docker.
    pub fn claim_name(&self, docker_name: &str) -> String {
        object_name(docker_name.strip_prefix(&format!("{}_", self.name)).unwrap_or(docker_name))
    }

    /// The named volume that has this claim, with its key.
    pub fn volume_of_claim(&self, claim: &str) -> Option<(&String, &Volume)> {
        self.volumes.iter().find(|(_, volume)| self.claim_name(&volume.name) == claim)
    }
}

impl Service {
    /// Its secrets and configs, each after the name of its section.
    pub fn files(&self) -> impl Iterator<Item = (&'static str, &FileReference)> {
        let secrets = self.secrets.iter().map(|secret| ("secrets", secret));
        secrets.chain(self.configs.iter().map(|config| ("configs", config)))
    }

    pub fn bind_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.volumes.iter().filter(|mount| mount.kind == "bind")
    }

    /// Empty if it lacks the label.
    pub fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }

    pub fn replicas(&self) -> i32 {
        self.scale.or(self.deploy.replicas).unwrap_or(1)
    }
}

impl Mount {
    /// Whether Docker would create the missing source of this bind mount.
    pub fn creates_source(&self) -> bool {
        self.bind.as_ref().is_some_and(|bind| bind.create_host_path != Some(false))
            && !self.is_engine_socket()
    }

    pub fn is_engine_socket(&self) -> bool {
        self.source.ends_with("/docker.sock") || self.source.ends_with("/podman.sock")
    }
}
