//! A sandbox's configuration for CRI.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cri::api::*;
use k8s_openapi::api::core::v1::{Pod, SeccompProfile};

use super::network;
use super::user_namespace::Users;
use crate::config::Config;
use crate::model::{quantity, security_context, spec};
use crate::resources::cgroup::Cgroups;

/// The directory of a pod's container logs.
pub fn log_dir(config: &Config, pod: &Pod) -> PathBuf {
    config.pod_logs_dir.join(format!("{}_{}_{}", spec::namespace(pod), spec::name(pod), spec::uid(pod)))
}

/// Labels with which the runtime's objects are marked.
pub fn runtime_labels(pod: &Pod) -> BTreeMap<String, String> {
    BTreeMap::from([
        (cri::POD_NAME_LABEL.to_owned(), spec::name(pod).to_owned()),
        (cri::POD_NAMESPACE_LABEL.to_owned(), spec::namespace(pod).to_owned()),
        (cri::POD_UID_LABEL.to_owned(), spec::uid(pod).to_owned()),
    ])
}

pub fn namespaces(pod: &Pod, users: Users) -> NamespaceOption {
    let s = spec::spec(pod);
    let node_if = |host: Option<bool>| {
        if host == Some(true) { NamespaceMode::Node.into() } else { NamespaceMode::Pod.into() }
    };
    NamespaceOption {
        network: node_if(s.host_network),
        ipc: node_if(s.host_ipc),
        pid: if s.host_pid == Some(true) {
            NamespaceMode::Node.into()
        } else if s.share_process_namespace == Some(true) {
            NamespaceMode::Pod.into()
        } else {
            NamespaceMode::Container.into()
        },
        target_id: String::new(),
        userns_options: Some(users.options()),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SeccompError {
    #[error("localhostProfile must be set if seccompProfile type is Localhost.")]
    NoName,
    #[error("localhostProfile {0:?} is outside the directory of seccomp profiles")]
    OutsideDirectory(String),
    #[error("unknown seccompProfile type {0:?}")]
    UnknownType(String),
}

/// A profile that cannot be applied is an error, never "unconfined".
pub fn seccomp(profile: Option<&SeccompProfile>, root: &Path) -> Result<SecurityProfile, SeccompError> {
    let (profile_type, localhost_ref) = match profile.map(|p| p.type_.as_str()) {
        None | Some("Unconfined") => (ProfileType::Unconfined.into(), String::new()),
        Some("RuntimeDefault") => (ProfileType::RuntimeDefault.into(), String::new()),
        Some("Localhost") => {
            let name = profile.and_then(|p| p.localhost_profile.as_deref()).unwrap_or_default();
            if name.is_empty() {
                return Err(SeccompError::NoName);
            }
            if name.starts_with('/') || name.split('/').any(|part| part == "..") {
                return Err(SeccompError::OutsideDirectory(name.to_owned()));
            }
            (ProfileType::Localhost.into(), root.join("seccomp").join(name).to_string_lossy().into_owned())
        }
        Some(other) => return Err(SeccompError::UnknownType(other.to_owned())),
    };
    Ok(SecurityProfile { profile_type, localhost_ref })
}

pub fn supplemental_groups(pod: &Pod) -> Vec<i64> {
    let context = spec::spec(pod).security_context.as_ref();
    let mut groups: Vec<i64> = context.and_then(|c| c.fs_group).into_iter().collect();
    groups.extend(context.and_then(|c| c.supplemental_groups.as_ref()).into_iter().flatten());
    groups
}

pub fn groups_policy(pod: &Pod) -> SupplementalGroupsPolicy {
    let context = spec::spec(pod).security_context.as_ref();
    match context.and_then(|c| c.supplemental_groups_policy.as_deref()) {
        Some("Strict") => SupplementalGroupsPolicy::Strict,
        _ => SupplementalGroupsPolicy::Merge,
    }
}

fn annotations(pod: &Pod) -> BTreeMap<String, String> {
    let mut annotations = pod.metadata.annotations.clone().unwrap_or_default();
    if spec::spec(pod).share_process_namespace == Some(true) {
        annotations.insert(cri::SHARED_PROCESSES_ANNOTATION.into(), "true".into());
    }
    annotations
}

pub fn config(
    pod: &Pod,
    attempt: u32,
    users: Users,
    dns_config: Option<DnsConfig>,
    config: &Config,
    cgroups: &Cgroups,
) -> PodSandboxConfig {
    let s = spec::spec(pod);
    let (hostname, _) = network::hostname(pod, &config.cluster_domain);
    let mut labels = pod.metadata.labels.clone().unwrap_or_default();
    labels.extend(runtime_labels(pod));
    let context = s.security_context.as_ref();
    // Runtimes check a new container against this configuration, which it is created with, and not the sandbox's own.
    let contexts = spec::init_containers(pod).iter().chain(&s.containers).map(|c| &c.security_context);
    let privileged = contexts
        .chain(spec::ephemeral_containers(pod).iter().map(|c| &c.security_context))
        .any(|context| context.as_ref().and_then(|c| c.privileged) == Some(true));
    let mut sysctls = BTreeMap::new();
    for sysctl in context.and_then(|c| c.sysctls.as_ref()).into_iter().flatten() {
        sysctls.insert(crate::model::sysctls::dotted(&sysctl.name), sysctl.value.clone());
    }
    let port_mappings = s
        .containers
        .iter()
        .chain(spec::init_containers(pod).iter().filter(|c| spec::is_sidecar(c)))
        .flat_map(|c| c.ports.iter().flatten())
        .map(|p| PortMapping {
            protocol: match p.protocol.as_deref() {
                Some("UDP") => Protocol::Udp.into(),
                Some("SCTP") => Protocol::Sctp.into(),
                _ => Protocol::Tcp.into(),
            },
            container_port: p.container_port,
            host_port: p.host_port.unwrap_or(0),
            host_ip: p.host_ip.clone().unwrap_or_default(),
        })
        .collect();
    let totals = crate::model::totals::pod_totals(pod);
    // Runtimes that size a virtual machine get the overhead apart from what the containers need.
    let extra_cpu = quantity::milli_of(s.overhead.as_ref(), "cpu").unwrap_or(0);
    let extra_memory = quantity::of(s.overhead.as_ref(), "memory").unwrap_or(0);
    let resources = |cpu_request: i64, cpu_limit: i64, memory_limit: i64| LinuxContainerResources {
        cpu_period: 100_000,
        cpu_quota: cpu_limit * 100,
        cpu_shares: crate::resources::cgroup::milli_to_shares(cpu_request),
        memory_limit_in_bytes: memory_limit,
        ..LinuxContainerResources::default()
    };
    PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: spec::name(pod).into(),
            uid: spec::uid(pod).into(),
            namespace: spec::namespace(pod).into(),
            attempt,
        }),
        hostname: if spec::host_network(pod) { String::new() } else { hostname },
        log_directory: log_dir(config, pod).to_string_lossy().into_owned(),
        dns_config,
        port_mappings: if spec::host_network(pod) { vec![] } else { port_mappings },
        labels,
        annotations: annotations(pod),
        linux: Some(LinuxPodSandboxConfig {
            cgroup_parent: cgroups.parent(pod),
            security_context: Some(LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(pod, users)),
                selinux_options: security_context::selinux(pod, None),
                run_as_user: context.and_then(|c| c.run_as_user).map(|value| Int64Value { value }),
                run_as_group: context.and_then(|c| c.run_as_group).map(|value| Int64Value { value }),
                readonly_rootfs: false,
                supplemental_groups: supplemental_groups(pod),
                supplemental_groups_policy: groups_policy(pod).into(),
                privileged,
                // The pause process does nothing, so it gets the runtime's default seccomp profile.
                seccomp: Some(SecurityProfile {
                    profile_type: ProfileType::RuntimeDefault.into(),
                    localhost_ref: String::new(),
                }),
                apparmor: None,
            }),
            sysctls,
            overhead: s.overhead.as_ref().map(|_| resources(extra_cpu, extra_cpu, extra_memory)),
            resources: Some(resources(
                totals.cpu_request - extra_cpu,
                totals.cpu_limit.filter(|_| cgroups.has_cpu_quota(pod)).map_or(0, |l| l - extra_cpu),
                totals.memory_limit.map_or(0, |l| l - extra_memory),
            )),
        }),
    }
}
